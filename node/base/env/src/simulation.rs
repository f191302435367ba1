//! The interface between a node and a simulator (docs/design/testing.md).
//!
//! A simulator runs many nodes on one thread. Before it runs the code of a node, it enters that node's `Machine`. The
//! other modules of this crate then use the machine's disk, network, threads, clock and entropy.
//!
//! Invariant: on a thread that has entered no machine, everything goes to the operating system.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::disk::{FileSystem, RealFileSystem};

/// Identifies work that `Machine::spawn` has started.
pub type JobId = u64;

/// A simulated computer, as its process sees it.
pub trait Machine {
    /// A new handle of the machine's disk, with a failure state of its own.
    fn disk(&self) -> Arc<dyn FileSystem>;

    /// See `Clock::monotonic_ms`.
    fn monotonic_ms(&self) -> u64;

    /// Fills `bytes` from the seeded generator.
    fn fill_random(&self, bytes: &mut [u8]);

    /// Starts work that would run on another thread. Whenever it is woken, the simulator polls it after a delay.
    fn spawn(&self, job: BoxFuture<'static, ()>) -> JobId;

    /// Polls a job at once, because the caller would otherwise block on it. Returns false if the job has ended, is not
    /// woken, or is the caller itself.
    fn run_now(&self, job: JobId) -> bool;

    /// Lets time pass while the caller blocks. The rest of the process stands still meanwhile.
    fn block_for(&self, duration: Duration);

    /// Connects to `address` (`HOST:PORT`).
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Stream>>>;

    /// Opens a port for connections. It closes when the result is dropped.
    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Acceptor>>;

    /// Opens a port for datagrams. It closes when the result is dropped.
    fn bind_datagrams(&self, address: SocketAddr) -> io::Result<Box<dyn Datagrams>>;
}

/// One end of a simulated connection.
pub trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

/// A simulated listening port.
pub trait Acceptor: Send + Sync {
    /// The next connection, and the address of its other end.
    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<(Box<dyn Stream>, SocketAddr)>>;
}

/// A simulated UDP socket.
pub trait Datagrams: Send + Sync {
    fn send_to(&self, datagram: &[u8], to: SocketAddr);

    /// The next datagram, and its sender.
    fn poll_receive(&self, context: &mut Context<'_>) -> Poll<(Vec<u8>, SocketAddr)>;
}

thread_local! {
    static CURRENT: RefCell<Option<Rc<dyn Machine>>> = const { RefCell::new(None) };
}

/// Runs `work` on `machine`.
pub fn enter<T>(machine: Rc<dyn Machine>, work: impl FnOnce() -> T) -> T {
    let outer = CURRENT.replace(Some(machine));
    let result = work();
    CURRENT.set(outer);
    result
}

/// Whether the caller runs on a simulated machine.
pub fn is_simulated() -> bool {
    current().is_some()
}

/// A new handle of the disk of the caller's machine. Each handle is a failure domain of its own.
pub fn local_disk() -> Arc<dyn FileSystem> {
    current().map_or_else(|| RealFileSystem::new() as Arc<dyn FileSystem>, |machine| machine.disk())
}

pub(crate) fn current() -> Option<Rc<dyn Machine>> {
    // A destructor may run after the thread's own variables are gone.
    CURRENT.try_with(|current| current.borrow().clone()).ok().flatten()
}
