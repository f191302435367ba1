//! Nodes in the simulator. Volumes, metadata and the clock's bound are on the simulated disk. A node's configuration,
//! identity and secrets are real files, which are always replaced atomically.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::fmt::{Debug, Write};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures::future::LocalBoxFuture;
use meridian_env::disk::SimulatedFileSystem;
use meridian_env::{FileSystem, Random};
use meridian_server::config::NodeConfig;
use meridian_server::node::{ProcessMemory, RunningNode, await_introduction};
use meridian_server::setup::single_node::{ServerDirectory, ServerOptions};
use meridian_simulator::{Ending, Link, Simulator};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::filter::Targets;

use super::{CLEAN_STOP_MAX, DiskChange, Machine, Stop, Testbed, change_files, position_of};
use crate::journal::Journal;

const CRASH_WAIT_MAX: Duration = Duration::from_millis(300);
/// How often each node recomputes its indexes and counts from its rows.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(15);

thread_local! {
    /// Gives the lines of the log their time and their node.
    static SIMULATOR: OnceCell<Rc<Simulator>> = const { OnceCell::new() };
}

pub struct Simulated {
    simulator: Rc<Simulator>,
    journal: Journal,
    random: RefCell<Random>,
    stop_signals: RefCell<BTreeMap<usize, Rc<Notify>>>,
    backups: RefCell<BTreeMap<usize, Arc<SimulatedFileSystem>>>,
}

impl Simulated {
    pub fn new(simulator: Rc<Simulator>, journal: Journal, seed: u64) -> Self {
        SIMULATOR.with(|known| drop(known.set(Rc::clone(&simulator))));
        let (stop_signals, backups) = Default::default();
        Self { simulator, journal, random: RefCell::new(Random::new(seed)), stop_signals, backups }
    }
}

impl Testbed for Simulated {
    fn add(&self, machine: &Machine) -> Result<()> {
        assert_eq!(self.simulator.add_host(&machine.name), machine.number);
        Ok(())
    }

    fn start<'t>(&'t self, machine: &'t Machine) -> LocalBoxFuture<'t, Result<()>> {
        Box::pin(async move {
            let config = match &machine.server {
                Some(path) => match ServerDirectory::open(path, &ServerOptions::default())? {
                    directory if directory.awaits_cluster => {
                        let process = learn_cluster(directory, path.clone());
                        self.simulator.start(machine.number, Box::pin(process)).await;
                        return Ok(());
                    }
                    directory => directory.config,
                },
                None => NodeConfig::load(&machine.home.join("node.toml"))?,
            };
            // A crashed node may have leaked the file, and with it the lock.
            let _ = std::fs::remove_file(config.data.join("lock"));
            let (stop, journal, simulator) = (Rc::new(Notify::new()), self.journal.clone(), Rc::clone(&self.simulator));
            self.stop_signals.borrow_mut().insert(machine.number, Rc::clone(&stop));
            let process = async move {
                let memory = ProcessMemory::new(&config.limits);
                let started = tokio::select! {
                    started = RunningNode::start(config, memory) => started,
                    () = stop.notified() => return,
                };
                match started {
                    Ok(node) => {
                        let recovery = async {
                            while !node.stops_for_recovery() {
                                sleep(Duration::from_secs(1)).await;
                            }
                        };
                        let recount = async {
                            loop {
                                sleep(RECOUNT_INTERVAL).await;
                                assert_eq!(node.wrong_index(), None, "indexes-equal-rows");
                            }
                        };
                        tokio::select! { biased; () = stop.notified() => {}, () = recovery => {}, () = recount => {} }
                        node.stop().await;
                    }
                    Err(error) => journal.note(simulator.elapsed(), "", format!("error: {error:#}")),
                }
            };
            self.simulator.start(machine.number, Box::pin(process)).await;
            Ok(())
        })
    }

    fn stop<'t>(&'t self, machine: &'t Machine, how: Stop) -> LocalBoxFuture<'t, Result<()>> {
        Box::pin(async move {
            let (host, mut until) = (machine.number, Instant::now());
            let ending = if how == Stop::PowerCut { Ending::PowerCut } else { Ending::Kill };
            if how == Stop::Clean {
                self.stop_signals.borrow().get(&host).inspect(|stop| stop.notify_one());
                until += CLEAN_STOP_MAX;
            } else if self.random.borrow_mut().chance(700) {
                self.simulator.end_during_write(host, ending, self.random.borrow_mut().below(20));
                until += CRASH_WAIT_MAX;
            }
            while self.simulator.is_running(host) && Instant::now() < until {
                sleep(Duration::from_millis(20)).await;
            }
            self.simulator.end(host, ending).await;
            Ok(())
        })
    }

    fn is_running(&self, machine: &Machine) -> Result<bool> {
        Ok(self.simulator.is_running(machine.number))
    }

    fn pause<'t>(&'t self, machine: &'t Machine, duration: Duration) -> LocalBoxFuture<'t, ()> {
        self.simulator.pause(machine.number, duration);
        Box::pin(sleep(duration))
    }

    fn set_links(&self, links: &[(&Machine, &Machine, Link)]) -> Result<()> {
        links.iter().for_each(|(from, to, link)| self.simulator.set_link(from.number, to.number, *link));
        Ok(())
    }

    fn change_disk(&self, machine: &Machine, change: DiskChange) -> Result<()> {
        let (host, mut backups) = (machine.number, self.backups.borrow_mut());
        match change {
            DiskChange::Wipe => self.simulator.replace_disk(host, SimulatedFileSystem::new()),
            DiskChange::WipeDataDirectory => {
                self.simulator.disk(host).remount(&machine.home.join("data"), Path::new("/destroyed"));
            }
            DiskChange::Backup => drop(backups.insert(host, self.simulator.disk(host).duplicate())),
            DiskChange::Restore => self.simulator.replace_disk(host, backups[&host].duplicate()),
        }
        change_files(&machine.home, change)
    }

    fn flip_bit(&self, machine: &Machine, bytes: &[u8]) -> Result<bool> {
        let directory = NodeConfig::load(&machine.home.join("node.toml"))?.data.join("volumes");
        let disk = self.simulator.disk(machine.number);
        for path in disk.list(&directory)?.iter().map(|name| directory.join(name)) {
            if let Some(position) = position_of(bytes, &disk.content(&path).unwrap_or_default()) {
                disk.corrupt(&path, |content| content[position] ^= 1);
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn resources(&self, machine: &Machine) -> (usize, usize) {
        self.simulator.resources(machine.number)
    }

    fn simulator(&self) -> Option<&Simulator> {
        Some(&self.simulator)
    }
}

/// The process of a server that has only its keys left. It ends when a peer has completed its directory.
async fn learn_cluster(directory: ServerDirectory, path: PathBuf) {
    let said = await_introduction(&directory.config).await;
    said.and_then(|said| directory.adopt(&path, &said)).expect("a server returns from its keys");
}

/// Prints the logs of all simulated nodes. It draws no random numbers, so a seed runs the same with and without it.
pub struct NodeLogs(pub Targets);

impl Subscriber for NodeLogs {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && self.0.would_enable(metadata.target(), metadata.level())
    }

    fn event(&self, event: &Event<'_>) {
        let Some(simulator) = SIMULATOR.with(|known| known.get().cloned()) else { return };
        let (seconds, level) = (simulator.elapsed().as_secs_f64(), event.metadata().level());
        let mut line = format!("{seconds:9.3} [{}] {level}", simulator.running_name());
        event.record(&mut |field: &Field, value: &dyn Debug| {
            let _ =
                if field.name() == "message" { write!(line, " {value:?}") } else { write!(line, " {field}={value:?}") };
        });
        eprintln!("{line}");
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
