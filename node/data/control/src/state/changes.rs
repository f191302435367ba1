//! Tracks which volume and mirror rows were changed by the commands of the control group. To update its in-memory copy
//! of the rows, a node rereads only the changed ones, because a full read would be too slow: there may be 100,000 rows,
//! and commands are applied every second.
//!
//! Tracking relies on `ControlState::registry_version`, which increases whenever a volume or mirror row changes. The
//! version in the stored rows is compared with the last version that was tracked. The two versions differ if the state
//! was replaced by a copy from another node. In that case this node did not apply the commands itself, so it does not
//! know which rows they changed.
//!
//! Invariant: the changes between two versions are either known completely or reported as unknown.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use meridian_index::kv::{KvRead, Overlay};
use meridian_index::{Machine, MachineError};
use meridian_types::VolumeId;
use parking_lot::Mutex;

use super::machine::ControlMachine;
use super::records::{DROPPED_RANGES, LAYOUTS, MIRRORS, Row, RowError, STATE_KEY, VOLUMES};

/// The prefixes of the rows that are tracked.
pub(crate) const NOTED: [u8; 4] = [VOLUMES, MIRRORS, LAYOUTS, DROPPED_RANGES];
/// Maximum number of tracked changes. Above this limit, tracking is reset, because rereading all rows is then no more
/// expensive than rereading the changed rows.
const CHANGES_MAX: usize = 10_000;

/// Reads `ControlState::registry_version` from `kv`.
pub(crate) fn registry_version(kv: &dyn KvRead) -> Result<u64, RowError> {
    Ok(match Row::read(kv, STATE_KEY)? {
        Some(Row::State(state)) => state.registry_version,
        _ => 0,
    })
}

/// A `ControlMachine` that records which rows its commands change.
pub(crate) struct NotingMachine {
    machine: ControlMachine,
    changes: Arc<Changes>,
}

impl NotingMachine {
    pub(crate) fn new(machine: ControlMachine, changes: Arc<Changes>) -> Self {
        Self { machine, changes }
    }
}

impl Machine for NotingMachine {
    fn apply(&self, view: &mut Overlay<'_>, command: &[u8]) -> Result<Bytes, MachineError> {
        let before = registry_version(view);
        let response = self.machine.apply(view, command)?;
        if let (Ok(before), Ok(after)) = (before, registry_version(view)) {
            // `view.writes()` also contains the writes of earlier commands of the same batch. Their rows are recorded
            // as changed again, which only causes an additional read.
            let written = NOTED.iter().flat_map(|prefix| view.writes().range(vec![*prefix]..vec![*prefix + 1]));
            self.changes.note(before, after, written.map(|(key, _)| key));
        }
        Ok(response)
    }
}

/// The latest changes.
#[derive(Default)]
pub(crate) struct Changes(Mutex<Noted>);

#[derive(Default)]
struct Noted {
    /// The pair `(from, through)`. `rows` holds all changes after version `from`, up to and including `through`.
    versions: Option<(u64, u64)>,
    /// For each change: the version after the change, and the key of the changed row.
    rows: VecDeque<(u64, Vec<u8>)>,
}

impl Changes {
    fn note<'a>(&self, before: u64, after: u64, keys: impl Iterator<Item = &'a Vec<u8>>) {
        let mut noted = self.0.lock();
        let from = match noted.versions {
            Some((from, through)) if through == before => from,
            _ => {
                noted.rows.clear(); // the state was replaced, or this is the first command
                before
            }
        };
        noted.versions = Some((from, after));
        if after > before {
            let room = CHANGES_MAX + 1 - noted.rows.len();
            noted.rows.extend(keys.take(room).map(|key| (after, key.clone())));
        }
        if noted.rows.len() > CHANGES_MAX {
            *noted = Noted { versions: Some((after, after)), rows: VecDeque::new() };
        }
    }

    /// The keys of the rows that changed after version `known`, up to and including version `now`. Returns `None` if
    /// these changes were not tracked. Discards the changes up to version `known`.
    pub(crate) fn between(&self, known: u64, now: u64) -> Option<BTreeSet<Vec<u8>>> {
        if known == now {
            return Some(BTreeSet::new());
        }
        let mut noted = self.0.lock();
        let (from, through) = noted.versions?;
        if known < from || now < known || through < now {
            return None;
        }
        while noted.rows.front().is_some_and(|(version, _)| *version <= known) {
            noted.rows.pop_front();
        }
        noted.versions = Some((known, through));
        Some(noted.rows.iter().take_while(|(version, _)| *version <= now).map(|(_, key)| key.clone()).collect())
    }
}

/// The state of the registry that a reader has seen. The default has seen none.
#[derive(Debug, Clone, Copy, Default)]
pub struct RegistryCursor(Option<u64>);

/// The volumes whose rows a registry has reread last, so that its readers need not look at all volumes either.
#[derive(Debug, Clone, Default)]
pub(crate) struct ChangedVolumes {
    /// `volumes` has every change after this version.
    from: u64,
    volumes: VecDeque<(u64, VolumeId)>,
}

/// Registries with the same rows are equal, however they have come to them.
impl PartialEq for ChangedVolumes {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for ChangedVolumes {}

impl ChangedVolumes {
    pub(crate) fn after(version: u64) -> Self {
        Self { from: version, volumes: VecDeque::new() }
    }

    pub(crate) fn add(&mut self, version: u64, volume: VolumeId) {
        self.volumes.push_back((version, volume));
        if self.volumes.len() > CHANGES_MAX {
            self.from = self.volumes.pop_front().map_or(version, |(oldest, _)| oldest);
        }
    }

    /// Moves `cursor` to the version `now`, and returns the volumes that have changed on the way, if they are known.
    pub(crate) fn read(&self, cursor: &mut RegistryCursor, now: u64) -> Option<BTreeSet<VolumeId>> {
        let known = cursor.0.replace(now).filter(|known| (self.from..=now).contains(known))?;
        Some(self.volumes.iter().rev().take_while(|(version, _)| *version > known).map(|(_, volume)| *volume).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(names: &[u8]) -> Vec<Vec<u8>> {
        names.iter().map(|name| vec![*name]).collect()
    }

    fn between(changes: &Changes, known: u64, now: u64) -> Option<Vec<Vec<u8>>> {
        changes.between(known, now).map(|keys| keys.into_iter().collect())
    }

    #[test]
    fn changes_are_tracked_until_the_state_is_replaced() {
        let changes = Changes::default();
        assert_eq!((between(&changes, 3, 3), between(&changes, 3, 4)), (Some(keys(b"")), None));
        changes.note(3, 4, keys(b"a").iter());
        changes.note(4, 4, keys(b"a").iter());
        changes.note(4, 5, keys(b"bc").iter());
        assert_eq!(between(&changes, 2, 5), None);
        assert_eq!(between(&changes, 3, 4), Some(keys(b"a")), "version 5 must not be included");
        assert_eq!(between(&changes, 4, 5), Some(keys(b"bc")));
        assert_eq!(between(&changes, 5, 9), None, "version 9 was copied from another node");
        changes.note(9, 10, keys(b"d").iter());
        assert_eq!((between(&changes, 5, 10), between(&changes, 9, 10)), (None, Some(keys(b"d"))));
    }

    #[test]
    fn too_many_changes_are_not_kept() {
        let changes = Changes::default();
        changes.note(0, 1, keys(b"a").iter());
        changes.note(1, 2, vec![vec![7]; 2 * CHANGES_MAX].iter());
        assert_eq!((between(&changes, 0, 2), changes.0.lock().rows.len()), (None, 0));
        changes.note(2, 3, keys(b"b").iter());
        assert_eq!(between(&changes, 2, 3), Some(keys(b"b")));
    }
}
