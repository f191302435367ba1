//! Models of one subject each. They drive the shipped state machines directly, without a node around them, and so try
//! far more orders of events in a second than the simulation of whole clusters.

mod boots;
mod failover;
mod forgetting;
mod full_copy;
mod holds;
mod importing;
mod loss;
mod lost_disks;
mod mirrors;
mod renames;
mod repair;
mod seals;
mod webhooks;

use meridian_types::Planted;

use crate::{Checked, Tally};

pub struct Model {
    pub name: &'static str,
    /// Runs one seed, which determines everything.
    pub run: fn(u64, &mut Tally) -> Checked,
    /// Some seed fails with each of these bugs.
    pub catches: &'static [Planted],
}

macro_rules! model {
    ($name:ident $(, $bug:ident)*) => {
        Model { name: stringify!($name), run: $name::run, catches: &[$(Planted::$bug),*] }
    };
}

pub const MODELS: &[Model] = &[
    model!(boots, UnconfirmedDiskVotes, UnusedDiskConfirms),
    model!(failover, StandbyIgnoresEpoch, StandbyNotCaughtUp, MinorityChoosesView),
    model!(forgetting, SilentSurvivorIgnored),
    model!(
        full_copy,
        CopyWithoutTombstones,
        CursorBeforeCopiedRows,
        CutTombstonesForgotten,
        CopiedBeforeCounted,
        SilentMemberIgnored,
        TombstoneDroppedEarly,
        OverwrittenBytesCounted
    ),
    model!(holds, HoldsNotAwaited),
    model!(importing, ImportOverwritesWrites),
    model!(loss, OldReportBelieved),
    model!(lost_disks, SilentDiskTakenForLost, LostDisksCounted, RowsAfterReportIgnored),
    model!(mirrors, UnknownVolumeIgnored, ReclaimedAtStableMeta),
    model!(renames, LateMoveAccepted, MovedBytesReclaimed, OldNamesNotNoted, EarlierNamesForgotten, OldNameNotRestored),
    model!(repair, ReplacedFileDroppedEarly, StalePlanCommitted),
    model!(seals, WipedReplicaBelieved, FencedReplicaAppends),
    model!(webhooks, EventCursorBeforeAccept, EventLogTrimmed, StampOrderNotChecked),
];
