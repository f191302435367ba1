//! A simulated machine with its clocks, its disk and at most one process. Times are in microseconds.
//!
//! A process has a tokio runtime of its own, so that a crash drops all of its tasks. Work for other threads is a job.
//! A job runs after a random delay, which stands for the disk, and nothing interleaves with it.
//!
//! Invariant: when a process ends, its disk stops before its destructors run, so that they can't save anything.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use futures::future::{BoxFuture, LocalBoxFuture};
use meridian_env::disk::{FaultFileSystem, SimulatedFileSystem};
use meridian_env::simulation::{self, Acceptor, Datagrams, JobId, Machine, Stream};
use meridian_env::{FileSystem, Random};
use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;
use tokio::task::{JoinHandle, LocalSet};

use crate::HostId;
use crate::interposition::{Readings, set_clocks};
use crate::scheduler::Timing;
use crate::sockets::{BoundPort, Connection, SharedNetwork};

/// The wall clock at the start of a simulation: 2030-01-01.
const START_UNIX_US: u64 = 1_893_456_000_000_000;
/// The monotonic clock at the start of a simulation.
const START_UPTIME_US: u64 = 1_000_000_000;
/// The free space of a disk, unless a fault changes it.
pub const FREE_BYTES: u64 = 1 << 40;

/// How a process ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// The kernel closes its connections, and keeps its unsynced writes.
    Kill,
    /// The machine falls silent, and loses a random part of its unsynced writes.
    PowerCut,
}

/// A change of a machine's clocks. The same change with the opposite sign ends it.
#[derive(Debug, Clone, Copy)]
pub enum ClockFault {
    /// The wall clock steps by this many milliseconds.
    Jump(i64),
    /// All clocks run faster by this many parts per million.
    Drift(i64),
}

#[derive(Default)]
pub(crate) struct Clocks {
    /// The true time. It is ahead of the simulation while the process blocks.
    pub now_us: u64,
    pub jump_ms: i64,
    pub drift_ppm: i64,
    drifted_ps: i64,
    /// The time that the monotonic clock has missed while the machine was suspended.
    pub suspended_us: u64,
}

impl Clocks {
    fn elapsed_us(&self) -> u64 {
        self.now_us.saturating_add_signed(self.drifted_ps / 1_000_000)
    }
}

/// What delays the work of a machine, each until a time.
#[derive(Default)]
pub(crate) struct Delays {
    pub paused_until_us: Cell<u64>,
    pub suspended_until_us: Cell<u64>,
    pub disk_stalled_until_us: Cell<u64>,
}

struct Process {
    main: JoinHandle<()>,
    tasks: LocalSet,
    runtime: Runtime,
    /// Notified whenever the runtime has no task to run.
    idle: Arc<Notify>,
}

#[derive(Default)]
struct Jobs {
    next: JobId,
    /// A job is missing here while it runs.
    futures: BTreeMap<JobId, BoxFuture<'static, ()>>,
    woken: Arc<Mutex<BTreeSet<JobId>>>,
    due_us: BTreeMap<JobId, u64>,
}

struct JobWaker(JobId, Arc<Mutex<BTreeSet<JobId>>>);

impl Wake for JobWaker {
    fn wake(self: Arc<Self>) {
        self.1.lock().insert(self.0);
    }
}

pub(crate) struct Host {
    pub id: HostId,
    pub name: String,
    pub clocks: RefCell<Clocks>,
    pub delays: Delays,
    /// When the process runs next, unless it is delayed. `None` if there is no process.
    pub due_us: Cell<Option<u64>>,
    /// How the process ends when its disk stops.
    pub ending: Cell<Ending>,
    /// The faults of the disk. They end with the process.
    pub faults: RefCell<Arc<FaultFileSystem>>,
    /// The number of tasks after the last step.
    pub tasks: Cell<usize>,
    process: RefCell<Option<Process>>,
    jobs: RefCell<Jobs>,
    network: SharedNetwork,
    random: RefCell<Random>,
    timing: Timing,
}

impl Host {
    pub fn new(id: HostId, name: String, network: SharedNetwork, seed: u64, timing: Timing) -> Rc<Self> {
        let (clocks, delays, due_us, tasks, process, jobs) = Default::default();
        let faults = RefCell::new(FaultFileSystem::new(network.lock().interfaces[id].disk.clone()));
        let (ending, random) = (Cell::new(Ending::Kill), RefCell::new(Random::new(seed)));
        Rc::new(Self {
            id,
            name,
            clocks,
            delays,
            due_us,
            ending,
            faults,
            tasks,
            process,
            jobs,
            network,
            random,
            timing,
        })
    }

    pub fn device(&self) -> Arc<SimulatedFileSystem> {
        Arc::clone(&self.network.lock().interfaces[self.id].disk)
    }

    /// When `step` must be called next.
    pub fn next_step_us(&self) -> Option<u64> {
        let delayed_us = self.delays.paused_until_us.get().max(self.delays.suspended_until_us.get());
        Some(self.due_us.get()?.max(delayed_us).max(self.clocks.borrow().now_us))
    }

    pub fn start(self: &Rc<Self>, now_us: u64, main: LocalBoxFuture<'static, ()>) {
        self.advance_to(now_us);
        self.faults.replace(FaultFileSystem::new(self.device()));
        self.faults.borrow().set_free(Some(FREE_BYTES));
        let (idle, tasks) = (Arc::new(Notify::new()), LocalSet::new());
        let on_idle = Arc::clone(&idle);
        let runtime =
            Builder::new_current_thread().enable_time().on_thread_park(move || on_idle.notify_waiters()).build();
        let runtime = runtime.expect("a runtime without I/O needs no resources");
        let earlier = self.process.replace(Some(Process { main: tasks.spawn_local(main), tasks, runtime, idle }));
        assert!(earlier.is_none(), "{} runs already", self.name);
        self.due_us.set(Some(now_us));
    }

    /// Runs a job that is due, and then the tasks until all of them wait.
    pub fn step(self: &Rc<Self>, now_us: u64) {
        self.advance_to(now_us);
        self.network.lock().interfaces[self.id].is_up = true;
        let has_ended = simulation::enter(self.clone(), || {
            let process = self.process.borrow();
            let process = process.as_ref().expect("only a machine with a process is due");
            let due = self.jobs.borrow().due_us.iter().find(|(_, due_us)| **due_us <= now_us).map(|(job, _)| *job);
            if let Some(job) = due {
                let _runtime = process.runtime.enter();
                self.run_now(job);
            }
            process.runtime.block_on(process.tasks.run_until(async {
                tokio::task::yield_now().await; // fires the timers
                process.idle.notified().await;
            }));
            self.tasks.set(process.runtime.metrics().num_alive_tasks());
            process.main.is_finished()
        });
        if has_ended || self.network.lock().has_crashed(self.id) {
            return self.end(now_us);
        }
        let (jobs, random) = (&mut *self.jobs.borrow_mut(), &mut *self.random.borrow_mut());
        let disk_free_us = now_us.max(self.delays.disk_stalled_until_us.get());
        for job in std::mem::take(&mut *jobs.woken.lock()) {
            // One job in a hundred is slow, as with a real disk.
            let longest_us = self.timing.job_us * if random.chance(10) { 30 } else { 1 };
            jobs.due_us.entry(job).or_insert(disk_free_us + random.between(10, longest_us));
        }
        self.due_us.set(Some(jobs.due_us.values().copied().fold(now_us + self.timing.tick_us, u64::min)));
    }

    /// Ends the process in the way that `ending` says. A power cut also affects a machine without a process.
    pub fn end(self: &Rc<Self>, now_us: u64) {
        self.advance_to(now_us.max(self.delays.suspended_until_us.get()));
        let (ending, device) = (self.ending.replace(Ending::Kill), self.device());
        device.cut_power();
        self.network.lock().interfaces[self.id].is_up &= ending == Ending::Kill;
        self.network.lock().close_all(self.id);
        if let Some(process) = self.process.take() {
            simulation::enter(self.clone(), || {
                let runtime = process.runtime.handle().clone();
                let _runtime = runtime.enter();
                let take_jobs = || std::mem::take(&mut self.jobs.borrow_mut().futures);
                let jobs = take_jobs();
                drop((process, jobs));
                // A destructor may start another job.
                while !take_jobs().is_empty() {}
            });
        }
        match ending {
            Ending::Kill => device.reconnect(),
            Ending::PowerCut => device.restore(self.random.borrow_mut().next_u64()),
        }
        self.due_us.set(None);
        self.delays.paused_until_us.set(0);
    }

    /// Moves the machine's clocks forward, and makes them those of the thread.
    fn advance_to(&self, now_us: u64) {
        let clocks = &mut *self.clocks.borrow_mut();
        let passed_us = now_us.saturating_sub(clocks.now_us);
        let suspended_us = passed_us.min(self.delays.suspended_until_us.get().saturating_sub(clocks.now_us));
        clocks.suspended_us += suspended_us;
        clocks.now_us += passed_us;
        clocks.drifted_ps += (passed_us - suspended_us) as i64 * clocks.drift_ppm;
        self.network.lock().now_us = clocks.now_us;
        set_clocks(Readings {
            monotonic: Duration::from_micros(START_UPTIME_US + clocks.elapsed_us() - clocks.suspended_us),
            wall: Duration::from_micros(
                (START_UNIX_US + clocks.elapsed_us()).saturating_add_signed(clocks.jump_ms * 1000),
            ),
        });
    }
}

impl Machine for Host {
    fn disk(&self) -> Arc<dyn FileSystem> {
        self.faults.borrow().new_handle()
    }

    fn monotonic_ms(&self) -> u64 {
        (START_UPTIME_US + self.clocks.borrow().elapsed_us()) / 1000
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        let mut random = self.random.borrow_mut();
        bytes.fill_with(|| random.next_u64() as u8);
    }

    fn spawn(&self, job: BoxFuture<'static, ()>) -> JobId {
        let jobs = &mut *self.jobs.borrow_mut();
        jobs.next += 1;
        jobs.futures.insert(jobs.next, job);
        jobs.woken.lock().insert(jobs.next);
        jobs.next
    }

    fn run_now(&self, job: JobId) -> bool {
        let (mut future, waker) = {
            let mut jobs = self.jobs.borrow_mut();
            let is_due = jobs.due_us.remove(&job).is_some();
            if !jobs.futures.contains_key(&job) || !(jobs.woken.lock().remove(&job) || is_due) {
                return false;
            }
            let waker = Waker::from(Arc::new(JobWaker(job, Arc::clone(&jobs.woken))));
            (jobs.futures.remove(&job).expect("it was just found"), waker)
        };
        if future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
            self.jobs.borrow_mut().futures.insert(job, future);
        }
        true
    }

    fn block_for(&self, duration: Duration) {
        let now_us = self.clocks.borrow().now_us;
        self.advance_to(now_us + duration.as_micros() as u64);
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
        Box::pin(Connection::open(Arc::clone(&self.network), self.id, address.to_owned()))
    }

    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Acceptor>> {
        Ok(Box::new(BoundPort::bind(&self.network, self.id, address.port())?))
    }

    fn bind_datagrams(&self, address: SocketAddr) -> io::Result<Box<dyn Datagrams>> {
        Ok(Box::new(BoundPort::bind(&self.network, self.id, address.port())?))
    }
}
