//! Decides which changes of an object row must stay. `Changes::keeping` is the only place that does.
//!
//! Invariant: every protected moment shows the same with the kept changes as with all, and with any set in between. So
//! the others can be dropped one by one, and a full copy may bring them back.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use meridian_types::{BucketId, ObjectKey, Planted, Stamp, Timestamp};

use crate::error::IndexError;
use crate::history::fold::{Fold, Shown, counts};
use crate::history::row::{ChangeRow, Role};
use crate::history::{change, row_keys};
use crate::ids::{HoldId, VersionId};
use crate::kv::{KvRead, Step};
use crate::moment::{Moment, Protection};
use crate::objects::merge::{Merge, merge};
use crate::objects::row::{ObjectVersion, VersionKind};
use crate::record::scan;

/// The most changes of one row that are in memory. The newer ones wait for the next garbage collection.
const CHANGES_MAX: usize = 32_768;

/// The changes of one object row up to the floor.
pub(crate) struct Changes {
    pub version: VersionId,
    /// In descending order, as `outline`s.
    pub old: VecDeque<(Stamp, ChangeRow)>,
    /// When the oldest of the other changes was logged. They all stay.
    pub next: Option<Timestamp>,
    /// The timestamps of the versions whose chunks belong to another key.
    pub moved: BTreeSet<Timestamp>,
    has_locks: bool,
}

#[derive(Default)]
pub(crate) struct Keeping {
    /// The changes that stay, by the stamps of their log entries.
    pub kept: BTreeMap<Stamp, Keepers>,
    /// Whether the live row can stand for itself, so that even the `kept` changes may go, all at once.
    pub may_clear: bool,
    /// A hold that prevents this.
    pub blocker: Option<HoldId>,
}

/// Who may read the bytes of a change.
#[derive(Default)]
pub(crate) struct Keepers {
    pub window: bool,
    pub holds: Vec<HoldId>,
}

impl Changes {
    /// Visits the `Changes` of each row of a key. `each` first sees every single change of the row, whole.
    pub fn visit(
        kv: &dyn KvRead,
        (bucket, key): (BucketId, &ObjectKey),
        floor: Timestamp,
        mut each: impl FnMut(&ObjectVersion),
        mut visit: impl FnMut(Self) -> Result<(), IndexError>,
    ) -> Result<(), IndexError> {
        let (start, end) = row_keys::changes(&row_keys::rows_of(bucket, key));
        let mut current: Option<Self> = None;
        scan(kv, &start, &end, |row_key, value| {
            let (logged, ChangeRow { role, version }) = change(row_key, value)?;
            current.take_if(|row| row.version != version.version).map_or(Ok(()), &mut visit)?;
            each(&version);
            let (old, next, moved, has_locks) = Default::default();
            let row = current.get_or_insert(Self { version: version.version, old, next, moved, has_locks });
            row.has_locks |= version.has_guards();
            row.moved.extend((role == Role::OldName).then_some(version.stamp.timestamp));
            if logged.timestamp > floor {
                row.next = Some(logged.timestamp);
                return Ok(Step::Next);
            }
            if row.old.len() == CHANGES_MAX {
                row.next = row.old.pop_front().map(|(logged, _)| logged.timestamp);
            }
            row.old.push_back((logged, ChangeRow { role, version: outline(version) }));
            Ok(Step::Next)
        })?;
        current.map_or(Ok(()), visit)
    }

    fn shown(&self, moment: &Moment) -> Option<Shown> {
        let (mut fold, latest) = (Fold::new(moment, self.has_locks), moment.latest());
        for (logged, change) in self.old.range(self.old.partition_point(|(logged, _)| logged.timestamp > latest)..) {
            if fold.ends_before(*logged) {
                break;
            }
            fold.add(*logged, change.clone());
        }
        fold.finish()
    }

    /// `live` is the stored row. `queued` has the changes whose versions may still return from the reclaim queue.
    pub fn keeping(&self, protection: &Protection, live: Option<ObjectVersion>, queued: &[Stamp]) -> Keeping {
        let Keeping { mut kept, mut blocker, .. } = Keeping::default();
        let holds = || protection.holds.iter().filter(|_| !Planted::HoldIgnoredByReclaim.is_enabled());
        kept.extend(queued.iter().map(|logged| (*logged, Keepers::default())));
        // A moment that shows an old name reads the chunks of the new one, which may be in another partition.
        for (logged, change) in self.old.iter().filter(|_| !Planted::OldNameNotHeld.is_enabled()) {
            let Role::NewName { ended } = change.role else { continue };
            let is_open_at = |time| ended.is_none_or(|ended| time < ended);
            let holds = holds().filter(|(_, it)| is_open_at(it.earliest()) && it.includes_bytes(&change.version));
            let keepers = Keepers { window: is_open_at(protection.floor), holds: holds.map(|(id, _)| *id).collect() };
            if keepers.window || !keepers.holds.is_empty() {
                kept.insert(*logged, keepers);
            }
        }
        let (live, at_floor) = (live.map(outline), self.shown(&Moment::at(protection.floor)));
        // A copy can bring an annotation to the live row before its change arrives.
        let known = at_floor.as_ref().map(|shown| &shown.version);
        let is_ahead = live.as_ref().is_some_and(|live| matches!(merge(known, live), Merge::Joined(_)));
        let may_clear = kept.is_empty() && self.next.is_none() && !is_ahead;
        // A change that has lost at the floor loses at every later moment too.
        for logged in at_floor.into_iter().flat_map(|shown| shown.sources) {
            kept.entry(logged).or_default().window = true;
        }
        for (id, moment) in holds() {
            let shown = self.shown(moment);
            for logged in shown.iter().flat_map(|shown| &shown.sources) {
                kept.entry(*logged).or_default().holds.push(*id);
            }
            let shown = shown.map(|it| it.version).filter(|it| live.is_some() || it.kind != VersionKind::Tombstone);
            let standing = live.as_ref().filter(|live| counts(moment, live.stamp, live.stamp));
            if shown.as_ref().map(|it| (it.stamp, &it.kind)) != standing.map(|it| (it.stamp, &it.kind))
                && !self.old.iter().all(|(logged, change)| counts(moment, *logged, change.version.stamp))
            {
                blocker = Some(*id);
            }
        }
        // A lock can make any loser win. And `owns_chunks` needs the removal of each old name that stays.
        let is_kept = |(logged, it): &&(Stamp, ChangeRow)| kept.contains_key(logged) && it.version.kind.is_visible();
        let versions: BTreeSet<_> = self.old.iter().filter(is_kept).map(|(_, it)| it.version.stamp.timestamp).collect();
        for (logged, ChangeRow { role, version }) in &self.old {
            if self.has_locks || (*role == Role::OldName && versions.contains(&version.stamp.timestamp)) {
                kept.entry(*logged).or_default();
            }
        }
        Keeping { kept, may_clear: may_clear && blocker.is_none(), blocker }
    }
}

/// A version without its long lists. The first chunk is enough to tell versions apart.
fn outline(mut version: ObjectVersion) -> ObjectVersion {
    if let VersionKind::Object(body) = &mut version.kind {
        (body.chunks, body.parts) = (body.chunks.first().copied().into_iter().collect(), Vec::new());
        body.attributes.encryption = None;
        if let Some(moved) = body.annotations.as_mut().and_then(|it| it.transition.as_mut()) {
            moved.first_fids.truncate(1);
        }
    }
    version
}
