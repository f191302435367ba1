//! The checks that run at every step of the simulation. Commits and LIST results are compared with the oracle, a model
//! that computes the expected state. Stamps (the timestamps of writes) are compared with the true time of the
//! simulation. The numbers of the checks, such as C2, are explained in docs/rules.md.
//!
//! Invariant: the expected state comes from the oracle and from the requests, never from the state that is checked.

use std::collections::BTreeSet;

use meridian_index::{Condition, Operation as IndexOperation, Outcome};
use meridian_replicator::OriginCursor;
use meridian_types::limits::CLOCK_SKEW_MS_MAX_DEFAULT;
use meridian_types::{Sequence, Stamp, Timestamp};

use crate::group::Request;
use crate::node::START_UNIX_MS;
use crate::oracle::{KeyIndex, Mutation};
use crate::world::World;
use crate::world::bucket_deletion::MORTAL;
use crate::world::datacenter::Place;
use crate::world::homes::HOMELY;
use crate::world::workload::etag_of;
use crate::{Checked, DATACENTERS, Violation};

/// How far a stamp may be ahead of the most advanced wall clock. Only clocks that a `ClockGuard` has accepted as
/// correct are considered. The value is the sum of three terms, each based on the limit for clock skew:
/// - A clock may jump by the limit.
/// - A node stores an upper bound for its stamps on disk. This bound is ahead of the node's clock by half the limit.
/// - A clock may differ from the clocks of its peers by the limit.
const STAMP_AHEAD_MS_MAX: i64 = 2 * CLOCK_SKEW_MS_MAX_DEFAULT as i64 + CLOCK_SKEW_MS_MAX_DEFAULT as i64 / 2;

impl World {
    /// C11: a new stamp is at most `STAMP_AHEAD_MS_MAX` ahead of the most advanced clock that was accepted as correct.
    pub fn check_stamp(&mut self, stamp: Timestamp) -> Checked {
        self.tally.add("C11 stamp monotone and bounded", 1);
        let limit =
            (START_UNIX_MS + self.now_ms).saturating_add_signed(self.believed_offset_ms_max + STAMP_AHEAD_MS_MAX);
        if stamp.unix_ms() > limit {
            let ahead_ms = stamp.unix_ms() - START_UNIX_MS - self.now_ms;
            return Err(Violation::new("C11", format!("stamp {stamp} is {ahead_ms} ms ahead of true time")));
        }
        Ok(())
    }

    /// C11: a stamp from another datacenter is merged only if it is not ahead of the receiver's clock by more than the
    /// permitted skew (promise 7 in docs/rules.md).
    pub fn check_remote_stamp(&mut self, last: Option<Stamp>, wall: Timestamp) -> Checked {
        let Some(last) = last else { return Ok(()) };
        self.tally.add("C11 remote stamp within the skew", 1);
        let ahead_ms = last.timestamp.ms_since(wall);
        if ahead_ms > CLOCK_SKEW_MS_MAX_DEFAULT {
            return Err(Violation::new("C11", format!("{last} is merged {ahead_ms} ms ahead of the receiver's clock")));
        }
        Ok(())
    }

    /// Checks that the datacenter's own log contains each mutation exactly once. The length of the log must match the
    /// oracle's count of mutations.
    pub fn check_log(&self, place: Place) -> Checked {
        let state = self.state(place)?;
        let expected = self.oracle.datacenters[place.datacenter].groups[place.group].own_count + 1;
        if state.next != Sequence(expected) {
            return Err(Violation::new("C2", format!("{place:?} has {state:?}, expected next = {expected}")));
        }
        Ok(())
    }

    /// C2 and C4: each key shows the mutation with the greatest stamp that this datacenter has applied, and no deleted
    /// row reappears.
    pub fn check_rows(&mut self, datacenter: usize, keys: &[KeyIndex]) -> Checked {
        for key in keys {
            self.tally.add("C2 row is the greatest applied, each commit", 1);
            let shown = self.row(datacenter, *key)?;
            let model = &self.oracle.datacenters[datacenter];
            if let Some(tombstone) = model.tombstones.get(key) {
                self.tally.add("C4 nothing below a seen tombstone", 1);
                if let Some(back) = shown.as_ref().filter(|row| row.kind.is_visible() && row.stamp <= *tombstone) {
                    let what = format!("{} of {key:?} reappeared in {datacenter} after delete {tombstone}", back.stamp);
                    return Err(Violation::new("C4", what));
                }
            }
            let expected = model.rows.get(key);
            let is_deleted = expected.is_none_or(|mutation| mutation.etag.is_none());
            let shown_etag = shown.as_ref().and_then(|row| row.body()).map(|body| &body.etag);
            let annotations = shown.as_ref().and_then(|row| row.body()).and_then(|body| body.annotations.as_ref());
            let shown_tags = annotations.and_then(|annotations| annotations.tags.as_ref()).map(|tags| tags.stamp);
            let is_right = match (&shown, expected) {
                (None, _) => is_deleted, // a tombstone may be removed once every datacenter has it
                (Some(row), Some(mutation)) => {
                    row.stamp == mutation.stamp
                        && shown_etag == mutation.etag.as_ref()
                        && shown_tags == model.tags.get(&(*key, row.stamp)).copied()
                }
                (Some(_), None) => false,
            };
            if !is_right {
                let what = format!("datacenter {datacenter} shows {shown:?} of {key:?}, expected {expected:?}");
                return Err(Violation::new("C2", what));
            }
        }
        Ok(())
    }

    /// Runs when a proposal is applied for the first time. Compares its outcome with the oracle, and records the
    /// mutation in the oracle.
    pub fn record_commit(&mut self, place: Place, request: &Request, stamp: Stamp, outcome: &Outcome) -> Checked {
        let operation_index = request.operation_index;
        self.check_needles(place.datacenter, operation_index, outcome)?;
        let key = self.operations[operation_index].key;
        let write = self.oracle.visible(place.datacenter, key).cloned();
        let visible = write.as_ref().and_then(|write| write.etag.clone());
        let unexpected = |expected: &str| {
            let what = format!("{:?} got {outcome:?}, expected {expected}", request.operation);
            Err(Violation::new("C2 (conditions)", what))
        };
        if stamp.timestamp <= request.seen {
            let what = format!("{stamp} is not above its chunks' stamp {}", request.seen);
            return Err(Violation::new("C11 (closed-before-watermark)", what));
        }
        // If the bucket is frozen, or its home is another datacenter, the operation is refused before any condition is
        // evaluated.
        let is_object = matches!(request.operation, IndexOperation::Put { .. } | IndexOperation::Delete { .. });
        match outcome {
            Outcome::Frozen if is_object && key.0 >= MORTAL => return Ok(()),
            Outcome::HomeElsewhere { .. } if is_object && key.0 == HOMELY => return Ok(()),
            Outcome::TookTooLong | Outcome::Incomplete => return Ok(()),
            _ => {}
        }
        if let IndexOperation::Put { condition, .. } | IndexOperation::Delete { condition, .. } = &request.operation
            && *condition != Condition::None
        {
            self.tally.add("C2 condition decided as the oracle does", 1);
            let is_met = match condition {
                Condition::None => true,
                Condition::Absent => visible.is_none(),
                Condition::Etag(wanted) => visible.as_ref().is_some_and(|etag| wanted == "*" || wanted == etag),
                Condition::Matches(_) => return unexpected("only conditions that the workload generates"),
            };
            if matches!(request.operation, IndexOperation::Delete { .. }) && visible.is_none() {
                // A conditional delete of a missing key succeeds and changes nothing.
                let is_nothing = matches!(outcome, Outcome::Deleted { existed: false, version: None, .. });
                return if is_nothing { Ok(()) } else { unexpected("nothing") };
            }
            if is_met == (*outcome == Outcome::PreconditionFailed) {
                return unexpected(if is_met { "a change" } else { "a refusal" });
            }
        }
        let etag = match (&request.operation, outcome) {
            (_, Outcome::PreconditionFailed) => return Ok(()),
            (IndexOperation::Put { .. }, Outcome::Stored { stamp: given, replaced, .. })
                if *given == stamp && *replaced == visible.is_some() =>
            {
                Some(etag_of(operation_index, 0))
            }
            (IndexOperation::Delete { .. }, Outcome::Deleted { stamp: given, existed, .. })
                if *given == stamp && *existed == visible.is_some() =>
            {
                None
            }
            (IndexOperation::CompleteUpload { .. }, Outcome::Completed { stamp: given, etag, .. })
                if *given == stamp =>
            {
                Some(etag.clone())
            }
            (IndexOperation::Annotate { .. }, Outcome::Annotated { .. }) if visible.is_some() => visible.clone(),
            (IndexOperation::Annotate { .. }, Outcome::NoSuchVersion) if visible.is_none() => return Ok(()),
            (IndexOperation::CreateBucket { .. }, Outcome::BucketCreated { existed: false, .. })
            | (IndexOperation::UnderWriteFreeze { .. }, Outcome::BucketDeleted)
            | (IndexOperation::UpdateBucket { .. }, Outcome::BucketUpdated) => None,
            (IndexOperation::UnderWriteFreeze { .. }, Outcome::BucketUpdated) => {
                self.home_committed();
                None
            }
            (
                IndexOperation::UnderWriteFreeze { .. },
                Outcome::Frozen | Outcome::BucketGone | Outcome::NoSuchBucket,
            ) => {
                return Ok(());
            }
            (IndexOperation::CreateBucket { .. }, Outcome::BucketCreated { existed: true, .. })
            | (IndexOperation::UpdateBucket { .. }, Outcome::NoSuchBucket)
            | (IndexOperation::CreateUpload { .. }, Outcome::UploadCreated)
            | (IndexOperation::PutPart { .. }, Outcome::PartStored)
            | (IndexOperation::AbortUpload { .. }, Outcome::Aborted) => return Ok(()),
            _ => return unexpected(&format!("a change stamped {stamp}, over the existing object {visible:?}")),
        };
        if place.group != self.partitions {
            self.check_home(place.datacenter, key, stamp)?;
        }
        let own_count = self.oracle.datacenters[place.datacenter].groups[place.group].own_count;
        let incarnation = self.datacenters[place.datacenter].incarnation;
        let mutation = Mutation {
            operation_index,
            key: (place.group != self.partitions).then_some(key),
            stamp,
            origin: place.datacenter,
            etag,
            versioned: self.buckets[key.0].versioned,
            tagged: write.filter(|_| matches!(request.operation, IndexOperation::Annotate { .. })),
            known: [Timestamp::ZERO; DATACENTERS],
        };
        let entry = OriginCursor { incarnation, sequence: Sequence(own_count + 1) };
        let mutation = self.oracle.commit(place.group, entry, mutation)?;
        self.note(mutation.stamp.timestamp.raw(), u64::from(mutation.etag.is_some()));
        Ok(())
    }

    /// C7: a LIST returns every visible object of the bucket that matches the requested prefix, and nothing else.
    pub fn check_list(
        &mut self,
        datacenter: usize,
        bucket: usize,
        (prefix, delimiter): (&str, Option<&str>),
        listed: Vec<(String, Option<String>)>,
    ) -> Checked {
        self.tally.add("C7 LIST complete, no phantoms", 1);
        let mut expected: BTreeSet<(String, Option<String>)> = BTreeSet::new();
        for (key_index, key) in self.keys.iter().enumerate() {
            let Some(rest) = key.as_str().strip_prefix(prefix) else { continue };
            let Some(mutation) = self.oracle.visible(datacenter, (bucket, key_index)) else { continue };
            match delimiter.and_then(|delimiter| rest.find(delimiter)) {
                Some(found) => expected.insert((key.as_str()[..prefix.len() + found + 1].to_owned(), None)),
                None => expected.insert((key.as_str().to_owned(), mutation.etag.clone())),
            };
        }
        let expected: Vec<_> = expected.into_iter().collect();
        if listed != expected {
            let what = format!("datacenter {datacenter} lists {listed:?} under {prefix:?}, expected {expected:?}");
            return Err(Violation::new("C7", what));
        }
        Ok(())
    }
}
