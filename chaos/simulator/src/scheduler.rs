//! Advances virtual time from one event to the next, and lets the controlling future start, stop and disturb machines.
//!
//! Invariant: no time passes while code runs. A process runs when a message or a job is due, and at least once in each
//! tick, because tokio does not reveal its next timer.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use meridian_env::Random;
use meridian_env::disk::{FaultFileSystem, SimulatedFileSystem};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::HostId;
use crate::host::{ClockFault, Ending, Host};
use crate::interposition::seed_entropy;
use crate::network::{Interface, Link, Network};
use crate::sockets::SharedNetwork;

/// The speed of the simulated machines, in microseconds.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// A timer fires at most this late.
    pub tick_us: u64,
    /// The usual longest time of blocking work, such as a sync. At least 10.
    pub job_us: u64,
}

/// Work that can't be done inside a runtime. It gets the current time.
type Order = Box<dyn FnOnce(u64)>;

/// The methods that take a `HostId` panic if there is no such machine.
pub struct Simulator {
    hosts: RefCell<Vec<Rc<Host>>>,
    network: SharedNetwork,
    orders: RefCell<Vec<Order>>,
    now_us: Cell<u64>,
    running: Cell<HostId>,
    seed: u64,
    timing: Timing,
}

impl Simulator {
    /// Runs the future of `control` on machine 0, and returns its result. The calling thread must be new, because it
    /// would keep the seeds that it has drawn before. Its clocks stand still afterwards.
    pub fn run<T: 'static>(
        seed: u64,
        timing: Timing,
        control: impl FnOnce(Rc<Self>) -> LocalBoxFuture<'static, T>,
    ) -> T {
        seed_entropy(seed);
        let (hosts, orders, now_us, running) = Default::default();
        let network = Arc::new(Mutex::new(Network::new(Random::mix(seed))));
        let simulator = Rc::new(Self { hosts, network, orders, now_us, running, seed, timing });
        let (control, (sender, mut result)) = (control(Rc::clone(&simulator)), oneshot::channel());
        simulator.host(simulator.add_host("outside")).start(0, Box::pin(async { drop(sender.send(control.await)) }));
        while simulator.is_running(0) {
            simulator.step();
        }
        for host in simulator.hosts.borrow().iter() {
            host.end(simulator.now_us.get());
        }
        result.try_recv().expect("the controlling future has panicked")
    }

    fn step(&self) {
        let next = self.hosts.borrow().iter().filter_map(|host| Some((host.next_step_us()?, host.id))).min();
        let (due_us, host) = next.expect("machine 0 runs");
        let arrival_us = self.network.lock().next_arrival_us().filter(|arrival_us| *arrival_us <= due_us);
        let now_us = arrival_us.unwrap_or(due_us).max(self.now_us.get());
        self.now_us.set(now_us);
        if arrival_us.is_some() {
            let mut network = self.network.lock();
            network.now_us = now_us;
            network.deliver();
        } else {
            self.running.set(host);
            self.host(host).step(now_us);
            self.orders.take().into_iter().for_each(|order| order(now_us));
        }
        for woken in self.network.lock().woken.drain(..) {
            self.host(woken).due_us.update(|due_us| due_us.and(Some(now_us)));
        }
    }

    fn host(&self, host: HostId) -> Rc<Host> {
        Rc::clone(&self.hosts.borrow()[host])
    }

    async fn order(&self, host: HostId, order: impl FnOnce(Rc<Host>, u64) + 'static) {
        let (host, (sender, done)) = (self.host(host), oneshot::channel());
        self.orders.borrow_mut().push(Box::new(move |now_us| {
            order(host, now_us);
            let _ = sender.send(()); // the caller may have been dropped
        }));
        done.await.expect("every order is carried out");
    }

    /// Adds a machine with an empty disk.
    pub fn add_host(&self, name: &str) -> HostId {
        let id = self.hosts.borrow().len();
        self.network.lock().interfaces.push(Interface { is_up: true, disk: SimulatedFileSystem::new() });
        let seed = Random::mix(Random::mix(self.seed) ^ id as u64);
        self.hosts.borrow_mut().push(Host::new(id, name.to_owned(), Arc::clone(&self.network), seed, self.timing));
        id
    }

    /// Starts a process, which ends when `main` does. The machine must have no other.
    pub async fn start(&self, host: HostId, main: LocalBoxFuture<'static, ()>) {
        self.order(host, |host, now_us| host.start(now_us, main)).await;
    }

    /// Ends the process of a machine at once.
    pub async fn end(&self, host: HostId, ending: Ending) {
        self.order(host, move |host, now_us| {
            host.ending.set(ending);
            host.end(now_us);
        })
        .await;
    }

    /// Ends the process in the middle of a write or a sync, after `operations` others.
    pub fn end_during_write(&self, host: HostId, ending: Ending, operations: u64) {
        self.host(host).ending.set(ending);
        self.disk(host).cut_power_after(operations);
    }

    pub fn is_running(&self, host: HostId) -> bool {
        self.host(host).due_us.get().is_some()
    }

    /// Stops the process for a while, like SIGSTOP. Its kernel still accepts connections.
    pub fn pause(&self, host: HostId, duration: Duration) {
        self.extend(&self.host(host).delays.paused_until_us, duration);
    }

    /// Stops the whole machine for a while. Its monotonic clock misses that time.
    pub fn suspend(&self, host: HostId, duration: Duration) {
        self.network.lock().interfaces[host].is_up = false;
        self.extend(&self.host(host).delays.suspended_until_us, duration);
    }

    /// Holds back all blocking work of a machine for a while.
    pub fn stall_disk(&self, host: HostId, duration: Duration) {
        self.extend(&self.host(host).delays.disk_stalled_until_us, duration);
    }

    fn extend(&self, until_us: &Cell<u64>, duration: Duration) {
        until_us.update(|until_us| until_us.max(self.now_us.get() + duration.as_micros() as u64));
    }

    pub fn change_clock(&self, host: HostId, fault: ClockFault) {
        match fault {
            ClockFault::Jump(ms) => self.host(host).clocks.borrow_mut().jump_ms += ms,
            ClockFault::Drift(ppm) => self.host(host).clocks.borrow_mut().drift_ppm += ppm,
        }
    }

    pub fn set_link(&self, from: HostId, to: HostId, link: Link) {
        self.network.lock().links.entry((from, to)).or_default().0 = link;
    }

    /// The bytes that the connections to a port have carried so far. They differ a little between runs of one seed.
    pub fn transferred_bytes(&self, port: u16) -> u64 {
        self.network.lock().transferred.get(&port).copied().unwrap_or(0)
    }

    /// Breaks all connections of a machine.
    pub fn reset_connections(&self, host: HostId) {
        self.network.lock().reset_all(host);
    }

    pub fn disk(&self, host: HostId) -> Arc<SimulatedFileSystem> {
        self.host(host).device()
    }

    /// Gives another disk to a machine that has no process.
    pub fn replace_disk(&self, host: HostId, disk: Arc<SimulatedFileSystem>) {
        assert!(!self.is_running(host), "the disk is in use");
        self.network.lock().interfaces[host].disk = disk;
    }

    /// Injects errors into the disk of the machine's current process.
    pub fn disk_faults(&self, host: HostId) -> Arc<FaultFileSystem> {
        Arc::clone(&self.host(host).faults.borrow())
    }

    /// The numbers of tasks and of open connections of a machine's process.
    pub fn resources(&self, host: HostId) -> (usize, usize) {
        (self.host(host).tasks.get(), self.network.lock().ends_of(host).len())
    }

    /// The virtual time since the start.
    pub fn elapsed(&self) -> Duration {
        Duration::from_micros(self.now_us.get())
    }

    /// The name of the machine whose code is running.
    pub fn running_name(&self) -> String {
        self.host(self.running.get()).name.clone()
    }

    /// A hash of the time, the sender and the receiver of every message so far.
    pub fn trace_hash(&self) -> u64 {
        self.network.lock().trace
    }
}
