//! Lists the files of this node for its siblings.

use std::time::Duration;

use meridian_volume::{VolumeStates, VolumeStatus};
use tokio::time::Instant;

use crate::peers::file_list::{FileList, NodeFacts, NodeVolume, Volumes};
use crate::progress::VolumeChanges;

/// The figures of space change without a notification. A request gets them at most this old.
const AGE_MAX: Duration = Duration::from_secs(1);

/// The numbered list of this node's files. All requests share it, so the files are read once for each change.
pub(super) struct OwnFiles {
    list: FileList,
    sealed_token: u64,
    /// The value of `VolumeChanges::of_node` before the files were last read, and the time.
    read: (u64, Instant),
}

impl OwnFiles {
    pub fn new(boot_counter: u64) -> Self {
        Self { list: FileList::new(boot_counter), sealed_token: 0, read: (0, Instant::now()) }
    }

    /// With `has_lags`, each notification begins a new version, because lags travel only with changes.
    pub fn current(&mut self, volumes: &VolumeStates, changes: &VolumeChanges, has_lags: bool) -> &FileList {
        let notified = *changes.of_node().borrow();
        let is_notified = notified != self.read.0;
        if is_notified || self.read.1.elapsed() >= AGE_MAX {
            self.read = (notified, Instant::now());
            let Listed { files, sealed_token, has_failed_disk } = list_files(volumes, self.sealed_token);
            let is_whole = sealed_token != self.sealed_token;
            self.list.record(&files, is_whole, NodeFacts { has_failed_disk, deletes_token: changes.deletes_token() });
            // The token does not cover a file that was sealed after it was computed.
            self.sealed_token = if is_whole || files.values().all(|file| !file.sealed) { sealed_token } else { 0 };
        }
        if is_notified && has_lags {
            self.list.advance();
        }
        &self.list
    }
}

pub(super) struct Listed {
    pub files: Volumes,
    /// A hash (token) of the sealed files.
    pub sealed_token: u64,
    pub has_failed_disk: bool,
}

/// Lists this node's files. If `sealed_known` is the token of the sealed files, those are omitted.
pub(super) fn list_files(volumes: &VolumeStates, sealed_known: u64) -> Listed {
    let had_failed_disk = volumes.awaits_files();
    // Read the unsealed volumes before computing the token. If a volume is sealed between these two steps, it is
    // not missed: it appears in the list, or it changes the token.
    let growing = volumes.growing_lengths();
    let sealed_token = token(volumes.sealed_lengths().into_iter().map(|(volume, generation, length)| {
        let space = volumes.space(volume).unwrap_or_default();
        [volume.get().into(), generation.0.into(), length, space.live_bytes, space.occupied_bytes]
    }));
    let states = match sealed_known == sealed_token {
        true => growing.into_keys().filter_map(|volume| volumes.state(volume)).collect(),
        false => volumes.states(),
    };
    let file = |state: &VolumeStatus| NodeVolume {
        generation: state.header.generation,
        epoch: state.header.epoch,
        code: state.header.code,
        committed: state.committed,
        closed: state.closed,
        mirror: state.mirror,
        sealed: state.sealed,
        live_bytes: state.space.live_bytes,
        occupied_bytes: state.space.occupied_bytes,
        needles: state.needles,
        deletes: volumes.delete_count(state.header.volume),
    };
    let files = states.iter().map(|state| (state.header.volume, file(state))).collect();
    Listed { files, sealed_token, has_failed_disk: had_failed_disk || volumes.awaits_files() }
}

/// Identifies a list by a hash; never 0.
fn token<const N: usize>(entries: impl Iterator<Item = [u64; N]>) -> u64 {
    let mix = |token: u64, word: u64| (token.rotate_left(5) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    entries.flatten().fold(0, mix) | 1
}
