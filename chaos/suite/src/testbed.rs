//! The machines on which the nodes run: simulated ones, or real processes.

pub mod processes;
pub mod simulated;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use futures::future::LocalBoxFuture;
use meridian_simulator::{Link, Simulator};

use crate::plan::NodeOption;

/// Faults that cut only the port of logs and raft, or only that of object data. Ports count from a node's first one.
pub const LOGS_CUT: Link = Link { lost_per_mille: 0, cut_port: Some(2), ..Link::CUT };
pub const BULK_CUT: Link = Link { cut_port: Some(3), ..LOGS_CUT };

/// The machine of a node.
#[derive(Debug, Clone)]
pub struct Machine {
    /// Machines are numbered from 1, in the order in which they are added.
    pub number: usize,
    pub name: String,
    /// The directory with `node.toml`.
    pub home: PathBuf,
    /// The first of the node's five ports: S3, REST, gRPC, bulk and gossip.
    pub port: u16,
    /// The directory of `meridian server`, if the node is started with that command.
    pub server: Option<PathBuf>,
}

impl Machine {
    /// Changes `node.toml`. That takes effect at the next start.
    pub fn configure(&self, change: impl FnOnce(&mut toml::Table)) -> Result<()> {
        let path = self.home.join("node.toml");
        let mut file = toml::from_str(&std::fs::read_to_string(&path)?)?;
        change(&mut file);
        Ok(std::fs::write(path, toml::to_string(&file)?)?)
    }

    pub fn set(&self, (section, key, value): NodeOption) -> Result<()> {
        self.configure(|file| {
            let section = file.entry(section).or_insert(toml::Table::new().into());
            section.as_table_mut().expect("a section").insert(key.to_owned(), (value as i64).into());
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// SIGTERM.
    Clean,
    Kill,
    PowerCut,
}

/// A change of the disk of a stopped node.
#[derive(Debug, Clone, Copy)]
pub enum DiskChange {
    Wipe,
    /// Empties the data directory, and leaves the added disks.
    WipeDataDirectory,
    Backup,
    /// Returns to the last backup.
    Restore,
}

/// After this time, a node that should stop by itself is killed.
pub const CLEAN_STOP_MAX: Duration = Duration::from_secs(30);

/// An error means that the testbed itself has failed.
pub trait Testbed {
    /// Prepares a machine with an empty disk.
    fn add(&self, machine: &Machine) -> Result<()>;

    fn start<'t>(&'t self, machine: &'t Machine) -> LocalBoxFuture<'t, Result<()>>;

    /// Returns when the node has ended. It may have ended before.
    fn stop<'t>(&'t self, machine: &'t Machine, how: Stop) -> LocalBoxFuture<'t, Result<()>>;

    fn is_running(&self, machine: &Machine) -> Result<bool>;

    /// Freezes the node's process, and returns when it runs again.
    fn pause<'t>(&'t self, machine: &'t Machine, duration: Duration) -> LocalBoxFuture<'t, ()>;

    /// Sets all links, each from the first machine to the second.
    fn set_links(&self, links: &[(&Machine, &Machine, Link)]) -> Result<()>;

    fn change_disk(&self, machine: &Machine, change: DiskChange) -> Result<()>;

    /// Inverts a bit in the first volume file that contains `bytes`, within these bytes. Returns whether there is one.
    fn flip_bit(&self, machine: &Machine, bytes: &[u8]) -> Result<bool>;

    /// The numbers of the node's tasks or threads, and of its connections or file descriptors.
    fn resources(&self, machine: &Machine) -> (usize, usize);

    /// For the faults that only the simulator has.
    fn simulator(&self) -> Option<&Simulator>;
}

/// Applies a change to the real files in a node's data directory. The directory itself stays, as it may be mounted.
fn change_files(home: &Path, change: DiskChange) -> Result<()> {
    let (data, backup) = (home.join("data"), home.join("backup"));
    match change {
        DiskChange::Wipe | DiskChange::WipeDataDirectory => make_empty(&data),
        DiskChange::Backup => copy_tree(&data, &backup),
        DiskChange::Restore => copy_tree(&backup, &data),
    }
}

fn make_empty(directory: &Path) -> Result<()> {
    std::fs::create_dir_all(directory)?;
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() { std::fs::remove_dir_all(path)? } else { std::fs::remove_file(path)? }
    }
    Ok(())
}

fn copy_tree(from: &Path, to: &Path) -> Result<()> {
    make_empty(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() { copy_tree(&from, &to)? } else { std::fs::copy(from, to).map(drop)? }
    }
    Ok(())
}

fn position_of(bytes: &[u8], content: &[u8]) -> Option<usize> {
    content.windows(bytes.len()).position(|window| window == bytes)
}
