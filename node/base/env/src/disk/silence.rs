//! Finds the directories whose disks hang without an error, and keeps this process away from them.
//!
//! A call that hangs in the kernel can't be cancelled, so each probe has a thread of its own, which nothing joins.
//!
//! Invariants: a directory counts as silent only while another one responds, so a frozen machine loses none. A probe
//! leaves no file behind. A directory is left out only until its probe returns.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};

use parking_lot::RwLock;
use rustix::fs::{Mode, OFlags};

/// A directory is silent if its probe has not returned in this many rounds in which another probe has.
pub const SILENT_ROUNDS_MIN: u32 = 20;
const ROUND: Duration = Duration::from_secs(1);

static LEFT_OUT: RwLock<Vec<Probe>> = RwLock::new(Vec::new());

struct Probe {
    directory: PathBuf,
    /// Whether the directory exists. Empty while the probe runs.
    outcome: Arc<OnceLock<bool>>,
}

impl Probe {
    fn start(directory: &Path, ended: &mpsc::Sender<()>) -> Self {
        let probe = Self { directory: directory.to_owned(), outcome: Arc::default() };
        let (directory, outcome, ended) = (directory.to_owned(), Arc::clone(&probe.outcome), ended.clone());
        let started = std::thread::Builder::new().name("disk-probe".to_owned()).spawn(move || {
            outcome.get_or_init(|| await_response(&directory));
            let _ = ended.send(()); // the search may have ended
        });
        if started.is_err() {
            probe.outcome.get_or_init(|| false);
        }
        probe
    }

    fn is_running(&self) -> bool {
        self.outcome.get().is_none()
    }

    fn has_succeeded(&self) -> bool {
        self.outcome.get() == Some(&true)
    }
}

/// Returns when the disk of `directory` has responded, also with an error. The result says whether it exists.
pub fn await_response(directory: &Path) -> bool {
    // The server of a network file system has to reply to this, although it may have no unnamed files.
    let exists = rustix::fs::statvfs(directory).is_ok();
    if let Ok(file) = rustix::fs::open(directory, OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::WUSR) {
        let _ = rustix::io::write(&file, &[0]).and_then(|_| rustix::fs::fdatasync(&file));
    }
    exists
}

/// Returns the probes that are still running after `rounds`. Blocks for as long as no directory responds.
fn silent_probes(directories: &[PathBuf], rounds: u32) -> Vec<Probe> {
    let (sender, ended) = mpsc::channel();
    let absolute = directories.iter().filter_map(|directory| std::path::absolute(directory).ok());
    let unknown = absolute.filter(|directory| check_responds(directory).is_ok());
    let mut probes: Vec<Probe> = unknown.map(|directory| Probe::start(&directory, &sender)).collect();
    let mut witness: Option<Probe> = None;
    let mut late_rounds = 0;
    while late_rounds < rounds && probes.iter().any(Probe::is_running) {
        if witness.as_ref().is_none_or(|witness| !witness.is_running()) {
            witness = probes.iter().find(|it| it.has_succeeded()).map(|it| Probe::start(&it.directory, &sender));
        }
        let end = Instant::now() + ROUND;
        while probes.iter().any(Probe::is_running)
            && ended.recv_timeout(end.saturating_duration_since(Instant::now())).is_ok()
        {}
        late_rounds += u32::from(witness.as_ref().is_some_and(Probe::has_succeeded));
    }
    probes.retain(Probe::is_running);
    probes
}

/// The absolute paths of the silent ones among `directories`, without those that are left out already. Blocks.
pub fn find_silent(directories: &[PathBuf]) -> Vec<PathBuf> {
    silent_probes(directories, SILENT_ROUNDS_MIN).into_iter().map(|probe| probe.directory).collect()
}

/// Makes `check_responds` fail below those of `directories` that are silent for `rounds`. Blocks.
pub fn leave_out_silent(directories: &[PathBuf], rounds: u32) {
    for probe in silent_probes(directories, rounds) {
        tracing::error!(directory = %probe.directory.display(), "its disk does not respond, and is left out");
        LEFT_OUT.write().push(probe);
    }
}

/// Call it before a call that may reach a disk which is not in use. `RealFileSystem` does so itself.
///
/// # Errors
/// `path` is in a directory that is left out.
pub fn check_responds(path: &Path) -> io::Result<()> {
    let is_inside = |probe: &Probe| std::path::absolute(path).is_ok_and(|path| path.starts_with(&probe.directory));
    match LEFT_OUT.read().iter().any(|probe| probe.is_running() && is_inside(probe)) {
        true => Err(io::Error::new(io::ErrorKind::TimedOut, "its disk does not respond")),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{FileSystem, RealFileSystem};

    #[test]
    fn a_missing_directory_is_not_silent_and_a_probe_leaves_no_file() {
        let directory = tempfile::tempdir().unwrap();
        assert!(find_silent(&[directory.path().to_owned(), directory.path().join("missing")]).is_empty());
        assert_eq!(directory.path().read_dir().unwrap().count(), 0);
    }

    #[test]
    fn a_directory_is_refused_until_its_probe_returns() {
        let top = tempfile::tempdir().unwrap();
        let outcome = Arc::new(OnceLock::new());
        LEFT_OUT.write().push(Probe { directory: top.path().join("d1"), outcome: Arc::clone(&outcome) });
        let create = |name: &str| RealFileSystem::new().create_directory(&top.path().join(name));
        assert!(create("d1/volumes").unwrap_err().to_string().contains("does not respond"));
        create("d10").unwrap();
        outcome.set(true).unwrap();
        create("d1/volumes").unwrap();
    }
}
