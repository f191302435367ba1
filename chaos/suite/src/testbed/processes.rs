//! Nodes as real processes. This needs root, iptables and xfsprogs.
//!
//! Each node has an XFS file system on a loop device. A power cut shuts it down without flushing its log. Each node
//! also has a group id of its own, by which packet filters recognise its connections. Links have no added delay.
//!
//! Invariant: the run has its own namespaces for the network, mounts and processes. So the kernel removes all filters,
//! mounts and nodes when the run ends, however it ends.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::future::LocalBoxFuture;
use meridian_simulator::{Link, Simulator};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep};

use super::{CLEAN_STOP_MAX, DiskChange, Machine, Stop, Testbed, change_files, position_of};
use crate::journal::Violation;
use crate::plan::Fault;

/// The faults that real processes can have.
pub const FAULTS: &[Fault] = &[
    Fault::Restart,
    Fault::Kill,
    Fault::PowerCut,
    Fault::CrashLoop,
    Fault::Pause,
    Fault::CutOff,
    Fault::CutOneWay,
    Fault::CutOnePair,
    Fault::CutOnePort,
    Fault::Flap,
    Fault::Loss,
    Fault::Cloud,
];
/// The arguments of `unshare` for a run.
pub const NAMESPACES: [&str; 5] = ["--net", "--pid", "--fork", "--kill-child", "--mount-proc"];

/// The size of a disk. Its image is sparse.
const IMAGE_BYTES: u64 = 4 << 30;
/// A node's group id is this number plus the number of its machine.
const GROUP_BASE: u32 = 61_000;

pub struct Processes {
    program: PathBuf,
    running: RefCell<BTreeMap<usize, Child>>,
}

impl Processes {
    /// `program` is the binary `meridian`.
    pub fn new(program: PathBuf) -> Result<Self> {
        ensure!(std::process::id() == 1, "packet filters must not be set outside the namespaces of a run");
        run(Path::new("."), "ip link set lo up")?;
        Ok(Self { program, running: RefCell::default() })
    }

    fn signal(&self, machine: &Machine, signal: Signal) {
        if let Some(child) = self.running.borrow().get(&machine.number) {
            let _ = kill_process(Pid::from_child(child), signal); // it may have ended
        }
    }
}

impl Testbed for Processes {
    fn add(&self, machine: &Machine) -> Result<()> {
        File::create(machine.home.join("image"))?.set_len(IMAGE_BYTES)?;
        run(&machine.home, "mkfs.xfs -q image && mkdir -p data && mount -o loop image data")
    }

    fn start<'t>(&'t self, machine: &'t Machine) -> LocalBoxFuture<'t, Result<()>> {
        Box::pin(async move {
            let log = File::options().create(true).append(true).open(format!("{}.log", machine.name))?;
            let mut command = Command::new(&self.program);
            match &machine.server {
                Some(directory) => command.arg("server").arg(directory),
                None => command.args(["node", "--config"]).arg(machine.home.join("node.toml")),
            };
            command.gid(group(machine));
            let child = command.stdout(log.try_clone()?).stderr(log).spawn().context("start a node")?;
            self.running.borrow_mut().insert(machine.number, child);
            Ok(())
        })
    }

    fn stop<'t>(&'t self, machine: &'t Machine, how: Stop) -> LocalBoxFuture<'t, Result<()>> {
        Box::pin(async move {
            let until = Instant::now() + if how == Stop::Clean { CLEAN_STOP_MAX } else { Duration::ZERO };
            self.signal(machine, if how == Stop::Clean { Signal::TERM } else { Signal::STOP });
            if how == Stop::PowerCut {
                run(&machine.home, "xfs_io -x -c shutdown data")?;
            }
            while self.is_running(machine)? {
                if Instant::now() >= until {
                    self.signal(machine, Signal::KILL);
                }
                sleep(Duration::from_millis(20)).await;
            }
            if how == Stop::PowerCut {
                run(&machine.home, "umount data && mount -o loop image data")?;
            }
            Ok(())
        })
    }

    fn is_running(&self, machine: &Machine) -> Result<bool> {
        let mut running = self.running.borrow_mut();
        let Some(child) = running.get_mut(&machine.number) else { return Ok(false) };
        let Some(status) = child.try_wait()? else { return Ok(true) };
        running.remove(&machine.number);
        if status.signal().is_some_and(|signal| ![Signal::KILL, Signal::TERM].map(Signal::as_raw).contains(&signal)) {
            bail!(Violation::new("crash", "", format!("{} has ended with {status}", machine.name)));
        }
        Ok(false)
    }

    fn pause<'t>(&'t self, machine: &'t Machine, duration: Duration) -> LocalBoxFuture<'t, ()> {
        Box::pin(async move {
            self.signal(machine, Signal::STOP);
            sleep(duration).await;
            self.signal(machine, Signal::CONT);
        })
    }

    fn set_links(&self, links: &[(&Machine, &Machine, Link)]) -> Result<()> {
        let mut rules = "*filter\n".to_owned();
        // A connection is marked with the group of the node that has made it.
        for caller in links.iter().map(|(from, ..)| group(from)).collect::<std::collections::BTreeSet<_>>() {
            writeln!(rules, "-A OUTPUT -p tcp --syn -m owner --gid-owner {caller} -j CONNMARK --set-mark {caller}")?;
        }
        let ports = |machine: &Machine| format!("{}:{}", machine.port, machine.port + 4);
        for (from, to, link) in links.iter().filter(|(.., link)| link.lost_per_mille > 0) {
            let drop = match link.lost_per_mille {
                1000.. => "-j DROP".to_owned(),
                lost => format!("-m statistic --mode random --probability 0.{lost:03} -j DROP"),
            };
            writeln!(rules, "-A INPUT -p tcp --dport {} -m connmark --mark {} {drop}", ports(to), group(from))?;
            writeln!(rules, "-A INPUT -p tcp --sport {} -m connmark --mark {} {drop}", ports(from), group(to))?;
            writeln!(rules, "-A INPUT -p udp --sport {} --dport {} {drop}", ports(from), ports(to))?;
        }
        for (from, port) in links.iter().filter_map(|(from, _, link)| Some((group(from), link.cut_port?))) {
            for side in ["sport", "dport"] {
                writeln!(rules, "-A INPUT -p tcp --{side} {port} -m connmark --mark {from} -j DROP")?;
            }
        }
        std::fs::write("filters", rules + "COMMIT\n")?;
        run(Path::new("."), "iptables-restore -w 5 filters")
    }

    fn change_disk(&self, machine: &Machine, change: DiskChange) -> Result<()> {
        change_files(&machine.home, change)?;
        run(&machine.home, "sync -f data")
    }

    fn flip_bit(&self, machine: &Machine, bytes: &[u8]) -> Result<bool> {
        for entry in std::fs::read_dir(machine.home.join("data/volumes"))? {
            let path = entry?.path();
            // The node may remove a file at any time.
            if let Some(position) = position_of(bytes, &std::fs::read(&path).unwrap_or_default())
                && let Ok(file) = File::options().write(true).open(path)
            {
                file.write_all_at(&[bytes[0] ^ 1], position as u64)?;
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn resources(&self, machine: &Machine) -> (usize, usize) {
        let Some(id) = self.running.borrow().get(&machine.number).map(Child::id) else { return (0, 0) };
        ["task", "fd"].map(|kind| std::fs::read_dir(format!("/proc/{id}/{kind}")).map_or(0, Iterator::count)).into()
    }

    fn simulator(&self) -> Option<&Simulator> {
        None
    }
}

fn group(machine: &Machine) -> u32 {
    GROUP_BASE + machine.number as u32
}

fn run(directory: &Path, script: &str) -> Result<()> {
    let line = format!("PATH=$PATH:/usr/sbin:/sbin; {script}");
    let output = Command::new("sh").args(["-c", &line]).current_dir(directory).output()?;
    ensure!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
