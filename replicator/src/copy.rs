//! A state machine that copies one partition from another datacenter (absence-is-merged).
//!
//! The shell (the code that does the I/O) performs one effect at a time and returns one event for each effect. In this
//! module, a member is another datacenter of the cluster, and a part is a batch of rows. The current `CopyStage` is
//! committed in the partition and determines the next step. So a new leader or a restarted node can continue the copy.
//! A cursor is the position up to which this datacenter has applied the replication log of another datacenter.
//!
//! ```text
//!   Rows ──────────────────▶ Merged ─────────▶ Logs ───────────────▶ Done
//!   1. every member counts   the cursors       what others have of
//!      this datacenter as    move to what      the own log is taken
//!      having nothing        the rows contain  back, if it was lost
//!   2. parts are read and
//!      merged
//! ```
//!
//! In step 1, every member records that this datacenter has received nothing yet. This step comes first because of
//! tombstones. A member drops a tombstone once every datacenter known to that member has confirmed the tombstone. But
//! the member may not know this datacenter yet, or may still rely on reports from before this datacenter lost its
//! state. If a key is deleted after its row was copied, such a member could drop the tombstone before this datacenter
//! has received the deletion. The deleted key would then remain here permanently (silent-member-counts-zero). A
//! datacenter that has kept its state skips step 1, because its reported positions are still correct.
//!
//! Invariants: no part is read before all members have confirmed step 1. The cursors move only after the last part.
//! Each part begins after the last committed key, even if the previous part came from a different member. After a
//! failure, the copy moves on to the next member, and the failure is shown until there is progress.

use std::collections::BTreeSet;

use bytes::Bytes;
use meridian_types::{DatacenterId, Planted};

/// The wait after the first failure. The wait doubles with each further failure.
const BACKOFF_MS_MIN: u64 = 200;
/// The longest wait between retries.
const BACKOFF_MS_MAX: u64 = 3_000;

/// The committed progress of a partition's copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CopyStage {
    /// The rows up to and including the key `after` are merged. `after` is empty before the first part.
    Rows {
        after: Bytes,
    },
    /// All rows are merged.
    Merged,
    /// The cursors have moved to the log positions that the copied rows cover. If this datacenter's own log was lost,
    /// it is recovered in this stage.
    Logs,
    Done,
}

/// What a copy needs in addition to the rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyNeeds {
    /// Whether step 1 is needed. It is needed if this datacenter is new to the other members or has lost its state.
    /// Without that step, the members would not keep the tombstones that this datacenter needs.
    pub to_be_counted: bool,
    /// This datacenter's own log was lost.
    pub own_log: bool,
}

/// An input of the state machine. Every event except `Started`, `Tick` and `Stopped` completes the effect in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CopyEvent {
    /// This node leads the partition.
    Started {
        stage: CopyStage,
    },
    /// The member has confirmed that it counts this datacenter as having no data (step 1).
    Counted,
    /// A part was read from a member and merged. `view` is the id of the snapshot from which the part was read. `stage`
    /// is the stage that is now committed.
    Merged {
        view: u64,
        stage: CopyStage,
    },
    /// The end of a stage was committed.
    Committed {
        stage: CopyStage,
    },
    /// This datacenter has recovered its own log from the member, as far as the member has that log.
    TookBack,
    /// This datacenter still needs entries of its own log that the member has applied, but the member has already
    /// trimmed the first of these entries. The changes in the trimmed entries can only be recovered from the member's
    /// rows.
    TookTooLate,
    /// The effect in progress failed, but may have been performed anyway.
    Failed {
        reason: String,
    },
    Tick,
    /// This node does not lead the partition any more.
    Stopped,
}

/// What the shell has to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CopyEffect {
    /// Asks the member to record, on all of the member's nodes, that this datacenter has received nothing yet (step 1).
    RequestCount { member: DatacenterId },
    /// Reads the rows after the key `after` and merges them. `view` is the id of a snapshot that the member `from`
    /// already holds. With `None`, the member opens a new snapshot.
    CopyPart { from: DatacenterId, view: Option<u64>, after: Bytes },
    /// Commits the end of `stage`. The end of `Merged` moves the cursors, and the end of `Logs` completes the copy.
    EndStage { stage: CopyStage },
    /// Recovers this datacenter's own log by pulling its entries from the member.
    TakeBack { member: DatacenterId },
    /// Commits a reset to the start of the `Rows` stage. The shell then reports `Committed`.
    StartAgain,
    /// Send `Tick` after this time.
    Retry { after_ms: u64 },
}

/// The copy of one partition.
#[derive(Debug)]
pub struct PartitionCopy {
    needs: CopyNeeds,
    /// The other members, the nearest first.
    members: Vec<DatacenterId>,
    /// The members that have confirmed step 1.
    counted: BTreeSet<DatacenterId>,
    /// The members from which the local log has been recovered.
    returned: BTreeSet<DatacenterId>,
    stage: Option<CopyStage>,
    /// The member that has trimmed entries of this datacenter's lost log. The rows must be copied from that member.
    source: Option<DatacenterId>,
    starts_again: bool,
    /// The snapshot that is being read, and the member that holds it.
    view: Option<(DatacenterId, u64)>,
    /// Failures since the last progress.
    failures: u32,
    in_progress: Option<CopyEffect>,
    problem: Option<String>,
}

impl PartitionCopy {
    /// `members` are the other datacenters, the nearest first.
    pub fn new(needs: CopyNeeds, members: Vec<DatacenterId>) -> Self {
        Self {
            needs,
            members,
            counted: BTreeSet::new(),
            returned: BTreeSet::new(),
            stage: None,
            source: None,
            starts_again: false,
            view: None,
            failures: 0,
            in_progress: None,
            problem: None,
        }
    }

    /// Replaces the list of the other members.
    pub fn set_members(&mut self, members: Vec<DatacenterId>) {
        self.members = members;
    }

    /// Processes one event, and appends the effects to perform.
    pub fn step(&mut self, event: CopyEvent, effects: &mut Vec<CopyEffect>) {
        match event {
            CopyEvent::Started { stage } => (self.stage, self.in_progress) = (Some(stage), None),
            CopyEvent::Stopped => {
                (self.stage, self.in_progress, self.view) = (None, None, None);
                return;
            }
            CopyEvent::Tick if self.in_progress.is_some() => return,
            CopyEvent::Tick => {}
            CopyEvent::Failed { reason } => {
                self.fail(reason, effects);
                return;
            }
            event => {
                let Some(effect) = self.in_progress.take() else { return };
                self.complete(effect, event);
            }
        }
        self.go_on(effects);
    }

    /// Why the copy is stalled; `None` while it makes progress.
    pub fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    pub fn is_done(&self) -> bool {
        self.stage == Some(CopyStage::Done)
    }

    fn complete(&mut self, effect: CopyEffect, event: CopyEvent) {
        (self.failures, self.problem) = (0, None);
        match (effect, event) {
            (CopyEffect::RequestCount { member }, CopyEvent::Counted) => drop(self.counted.insert(member)),
            (CopyEffect::TakeBack { member }, CopyEvent::TookBack) => drop(self.returned.insert(member)),
            (CopyEffect::TakeBack { member }, CopyEvent::TookTooLate) => {
                (self.source, self.starts_again) = (Some(member), true);
            }
            (CopyEffect::StartAgain, CopyEvent::Committed { stage }) => {
                (self.stage, self.starts_again, self.view) = (Some(stage), false, None);
                self.returned.clear();
            }
            (CopyEffect::CopyPart { from, .. }, CopyEvent::Merged { view, stage }) => {
                self.view = Some((from, view));
                let is_early = Planted::CursorBeforeCopiedRows.is_enabled();
                self.stage = Some(if is_early { CopyStage::Merged } else { stage });
            }
            (CopyEffect::EndStage { .. }, CopyEvent::Committed { stage }) => self.stage = Some(stage),
            (effect, event) => self.problem = Some(format!("{event:?} does not complete {effect:?}")),
        }
    }

    fn fail(&mut self, reason: String, effects: &mut Vec<CopyEffect>) {
        if self.in_progress.take().is_none() {
            return;
        }
        // Drop the snapshot. The retry opens a new snapshot, perhaps at another member, and continues after the last
        // committed key.
        self.view = None;
        self.problem = Some(reason);
        let after_ms = (BACKOFF_MS_MIN << self.failures.min(8)).min(BACKOFF_MS_MAX);
        self.failures = self.failures.saturating_add(1);
        effects.push(CopyEffect::Retry { after_ms });
    }

    fn go_on(&mut self, effects: &mut Vec<CopyEffect>) {
        let Some(stage) = self.stage.clone() else { return };
        let next = match stage {
            _ if self.starts_again => CopyEffect::StartAgain,
            CopyStage::Done => return,
            CopyStage::Merged => CopyEffect::EndStage { stage },
            CopyStage::Logs => match self.missing(&self.returned).filter(|_| self.needs.own_log) {
                Some(member) => CopyEffect::TakeBack { member },
                None => CopyEffect::EndStage { stage },
            },
            CopyStage::Rows { after } => {
                let counts = self.needs.to_be_counted && !Planted::CopiedBeforeCounted.is_enabled();
                match self.missing(&self.counted).filter(|_| counts) {
                    Some(member) => CopyEffect::RequestCount { member },
                    None => {
                        let only = self.source.filter(|source| self.members.contains(source));
                        let nearest = only.or_else(|| self.turn(self.members.iter().copied()));
                        let Some(nearest) = nearest else {
                            self.problem = Some("there is no other datacenter to copy from".to_owned());
                            effects.push(CopyEffect::Retry { after_ms: BACKOFF_MS_MAX });
                            return;
                        };
                        let held = self.view.filter(|(member, _)| self.members.contains(member));
                        let (from, view) = held.map_or((nearest, None), |(member, view)| (member, Some(view)));
                        CopyEffect::CopyPart { from, view, after }
                    }
                }
            }
        };
        self.in_progress = Some(next.clone());
        effects.push(next);
    }

    /// A member that is not in `done`. After a failure, a different member is chosen.
    fn missing(&self, done: &BTreeSet<DatacenterId>) -> Option<DatacenterId> {
        self.turn(self.members.iter().copied().filter(|member| !done.contains(member)))
    }

    fn turn(&self, members: impl Iterator<Item = DatacenterId>) -> Option<DatacenterId> {
        let members: Vec<DatacenterId> = members.collect();
        members.get(self.failures as usize % members.len().max(1)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dc(id: u8) -> DatacenterId {
        DatacenterId::new(id).unwrap()
    }

    fn rows(after: &'static str) -> CopyStage {
        CopyStage::Rows { after: Bytes::from_static(after.as_bytes()) }
    }

    fn part(from: u8, view: Option<u64>, after: &'static str) -> CopyEffect {
        CopyEffect::CopyPart { from: dc(from), view, after: Bytes::from_static(after.as_bytes()) }
    }

    const LOST: CopyNeeds = CopyNeeds { to_be_counted: true, own_log: true };
    const AWAY: CopyNeeds = CopyNeeds { to_be_counted: false, own_log: false };

    /// The only effect of an event.
    fn next(copy: &mut PartitionCopy, event: CopyEvent) -> CopyEffect {
        let mut effects = Vec::new();
        copy.step(event, &mut effects);
        assert_eq!(effects.len(), 1, "{effects:?}");
        effects.remove(0)
    }

    #[test]
    fn a_lost_datacenter_notifies_all_members_then_copies_rows_then_recovers_its_log() {
        let mut copy = PartitionCopy::new(LOST, vec![dc(2), dc(3)]);
        let started = CopyEvent::Started { stage: rows("") };
        assert_eq!(next(&mut copy, started), CopyEffect::RequestCount { member: dc(2) });
        assert_eq!(next(&mut copy, CopyEvent::Counted), CopyEffect::RequestCount { member: dc(3) });
        assert_eq!(next(&mut copy, CopyEvent::Counted), part(2, None, ""));
        assert_eq!(next(&mut copy, CopyEvent::Merged { view: 7, stage: rows("k") }), part(2, Some(7), "k"));
        let merged = CopyEvent::Merged { view: 7, stage: CopyStage::Merged };
        assert_eq!(next(&mut copy, merged), CopyEffect::EndStage { stage: CopyStage::Merged });
        let moved = CopyEvent::Committed { stage: CopyStage::Logs };
        assert_eq!(next(&mut copy, moved), CopyEffect::TakeBack { member: dc(2) });
        assert_eq!(next(&mut copy, CopyEvent::TookBack), CopyEffect::TakeBack { member: dc(3) });
        assert_eq!(next(&mut copy, CopyEvent::TookBack), CopyEffect::EndStage { stage: CopyStage::Logs });
        copy.step(CopyEvent::Committed { stage: CopyStage::Done }, &mut Vec::new());
        assert!(copy.is_done());
    }

    #[test]
    fn if_a_member_has_trimmed_the_lost_log_the_rows_are_copied_from_that_member() {
        let mut copy = PartitionCopy::new(LOST, vec![dc(2), dc(3)]);
        assert_eq!(
            next(&mut copy, CopyEvent::Started { stage: CopyStage::Logs }),
            CopyEffect::TakeBack { member: dc(2) }
        );
        assert_eq!(next(&mut copy, CopyEvent::TookBack), CopyEffect::TakeBack { member: dc(3) });
        assert_eq!(next(&mut copy, CopyEvent::TookTooLate), CopyEffect::StartAgain);
        assert_eq!(
            next(&mut copy, CopyEvent::Committed { stage: rows("") }),
            CopyEffect::RequestCount { member: dc(2) }
        );
        next(&mut copy, CopyEvent::Counted);
        assert_eq!(next(&mut copy, CopyEvent::Counted), part(3, None, ""));
    }

    #[test]
    fn after_a_failure_the_copy_resumes_from_another_member_after_the_committed_key() {
        let mut copy = PartitionCopy::new(AWAY, vec![dc(2), dc(3)]);
        assert_eq!(next(&mut copy, CopyEvent::Started { stage: rows("") }), part(2, None, ""));
        assert_eq!(next(&mut copy, CopyEvent::Merged { view: 7, stage: rows("k") }), part(2, Some(7), "k"));
        let failed = || CopyEvent::Failed { reason: "dc-b does not respond".to_owned() };
        assert_eq!(next(&mut copy, failed()), CopyEffect::Retry { after_ms: BACKOFF_MS_MIN });
        assert_eq!(copy.problem(), Some("dc-b does not respond"));
        assert_eq!(next(&mut copy, CopyEvent::Tick), part(3, None, "k"));
        assert_eq!(next(&mut copy, failed()), CopyEffect::Retry { after_ms: 2 * BACKOFF_MS_MIN });
        assert_eq!(next(&mut copy, CopyEvent::Tick), part(2, None, "k"));
        assert_eq!(next(&mut copy, CopyEvent::Merged { view: 9, stage: rows("m") }), part(2, Some(9), "m"));
        assert_eq!(copy.problem(), None);
    }

    #[test]
    fn a_new_datacenter_does_not_start_copying_until_an_unreachable_member_is_removed() {
        let mut copy = PartitionCopy::new(CopyNeeds { own_log: false, ..LOST }, vec![dc(2), dc(3)]);
        next(&mut copy, CopyEvent::Started { stage: rows("") });
        assert_eq!(next(&mut copy, CopyEvent::Counted), CopyEffect::RequestCount { member: dc(3) });
        for _ in 0..20 {
            let retry = next(&mut copy, CopyEvent::Failed { reason: "no route".to_owned() });
            assert!(matches!(retry, CopyEffect::Retry { after_ms } if after_ms <= BACKOFF_MS_MAX));
            assert_eq!(next(&mut copy, CopyEvent::Tick), CopyEffect::RequestCount { member: dc(3) });
        }
        next(&mut copy, CopyEvent::Failed { reason: "no route".to_owned() });
        copy.set_members(vec![dc(2)]);
        assert_eq!(next(&mut copy, CopyEvent::Tick), part(2, None, ""));
    }

    #[test]
    fn late_events_and_timers_change_nothing() {
        let mut copy = PartitionCopy::new(AWAY, vec![dc(2)]);
        let mut effects = Vec::new();
        for event in [CopyEvent::Tick, CopyEvent::Counted, CopyEvent::Failed { reason: String::new() }] {
            copy.step(event, &mut effects);
        }
        assert_eq!(effects, []);
        next(&mut copy, CopyEvent::Started { stage: rows("a") });
        copy.step(CopyEvent::Tick, &mut effects);
        copy.step(CopyEvent::Stopped, &mut effects);
        copy.step(CopyEvent::Merged { view: 1, stage: rows("b") }, &mut effects);
        assert_eq!(effects, []);
    }
}
