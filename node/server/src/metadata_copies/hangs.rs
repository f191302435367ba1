//! What a node needs to get past a disk that hangs without an error. It can't give that disk up while it runs, because
//! the waiting threads hold its locks. So it starts again, and leaves the disk out.
//!
//! Invariant: only `await_responses` takes a lock that is held during I/O.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Weak;

use meridian_env::disk::{await_response, leave_out_silent};
use meridian_volume::VolumeSet;

use super::{MetadataCopies, Second, hints, ledger, owner};
use crate::config::NodeConfig;
use crate::identity::METADATA;

/// The disks of a running node, for a thread that watches them. It does not keep them open after the node has stopped.
#[derive(Clone)]
pub struct WatchedDisks {
    pub(crate) copies: Weak<MetadataCopies>,
    pub(crate) volumes: Weak<VolumeSet>,
}

impl WatchedDisks {
    /// Blocks while a disk holds up the whole node: that of the first copy, one that gets the list of copies, or one
    /// that does not even report its free space. Returns the added disks.
    pub fn await_responses(&self) -> Vec<PathBuf> {
        let (Some(copies), Some(volumes)) = (self.copies.upgrade(), self.volumes.upgrade()) else { return Vec::new() };
        if !copies.seconds().is_empty() {
            await_response(&copies.first.join(METADATA));
        }
        let mut disks: BTreeSet<PathBuf> = volumes.data_disks().disks().into_iter().map(|disk| disk.path).collect();
        disks.remove(&copies.configured);
        disks.extend(copies.disk_paths());
        disks.into_iter().collect()
    }

    /// Everything that `await_responses` may wait for, if it has last returned `disks`.
    pub fn directories(&self, disks: &[PathBuf]) -> Vec<PathBuf> {
        let Some(copies) = self.copies.upgrade() else { return Vec::new() };
        let seconds = copies.seconds().into_iter().map(|second| second.directory);
        let own = [copies.first.join(METADATA), copies.first.clone(), copies.configured.clone()];
        own.into_iter().chain(seconds).chain(disks.iter().chain(&copies.ledger.hints).cloned()).collect()
    }

    /// Whether a start without the directories `silent` finds all metadata that was acknowledged.
    pub fn has_copy_outside(&self, silent: &[PathBuf]) -> bool {
        let Some(copies) = self.copies.upgrade() else { return false };
        let responds = |copy: &Path| {
            std::path::absolute(copy.join(METADATA)).is_ok_and(|store| !silent.iter().any(|it| store.starts_with(it)))
        };
        // A copy gets its mark when it is complete.
        let is_current = |second: &Second| {
            ledger::probe(&second.directory, &copies.ledger.owner).is_ok() && second.follower.failure().is_none()
        };
        responds(&copies.first) || copies.seconds().iter().any(|it| responds(&it.directory) && is_current(it))
    }
}

/// Lets the next start treat the disks that are silent for `rounds` like missing ones. Blocks.
pub fn leave_out_silent_disks(config: &NodeConfig, rounds: u32) {
    let listed_in = |directory: &Path| -> Vec<PathBuf> {
        let copies = ledger::read_list(directory, &owner(config)).into_iter().flat_map(|list| list.directories);
        copies.filter_map(|copy| Some(copy.parent()?.to_owned())).collect()
    };
    let probe = |disks: &[PathBuf]| {
        if !disks.is_empty() {
            let own = [config.data.clone(), config.data.join(METADATA)];
            leave_out_silent(&[disks, &own, &hints(config)].concat(), rounds);
        }
    };
    // A list is read only after the probe of its disk, unless nothing else names another disk.
    let declared = config.disks.iter().map(|disk| PathBuf::from(&disk.path));
    let mut disks: Vec<PathBuf> = declared.chain(config.earlier_disks.iter().cloned()).collect();
    probe(&disks);
    for directory in hints(config).iter().chain([&config.data]) {
        let further: Vec<PathBuf> = listed_in(directory).into_iter().filter(|disk| !disks.contains(disk)).collect();
        probe(&further);
        disks.extend(further);
    }
}
