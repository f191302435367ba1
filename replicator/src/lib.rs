//! Replication between datacenters as pure logic: the log and its positions, cursors, pulled batches, conflict
//! resolution, the metadata stream as a state machine, the watermarks (the times up to which replication is complete),
//! and the checks on the hybrid logical clock, which issues the stamps of writes.
//!
//! This crate does no I/O and uses no clock, no randomness and no runtime: the calling code (the *shell*) passes in the
//! current time and the events, and performs the effects that are returned. Mutations are opaque bytes here; the index
//! interprets them.
//!
//! Invariants:
//! - A cursor moves only over a batch that starts at the cursor, has no gaps, and continues the cursor's hash chain
//!   (rollback-detected, entry-never-skipped).
//! - A watermark moves only forward, and it does not advance while any of its inputs is unknown
//!   (closed-before-watermark).
//! - Every issued stamp is at or below the clock's persisted upper bound. After a restart, every issued stamp is above
//!   the bound that was persisted before the restart (stamps-below-durable-bound).

mod batch;
mod clock;
mod comparison;
mod conflict;
mod copy;
mod cursors;
mod event_delivery;
mod exposure;
mod finished_reads;
mod log;
mod loss_budget;
mod pressure;
mod pull;
mod range_size;
mod rate;
mod relay;
mod site_time;
mod stable;
mod stream;
mod survivors;
mod views;
mod watermark;

pub use batch::{Batch, BatchError, CheckedBatch, check_batch};
pub use clock::{ClockConfig, ClockError, ClockGuard, PEERS_TO_JUDGE_MIN, RunAhead};
pub use comparison::{ComparisonPoint, Fingerprint, KeyRange, ROWS_LISTED_MAX, ReplicaPosition};
pub use conflict::{Precedence, is_concurrent, precedence};
pub use copy::{CopyEffect, CopyEvent, CopyNeeds, CopyStage, PartitionCopy};
pub use cursors::{Cursor, CursorVector, CursorVectorError, OriginCursor};
pub use event_delivery::{
    DeliveryEffect, DeliveryEvent, DeliveryProgress, EVENTS_IN_REQUEST_MAX, EventDelivery, REFUSALS_MAX,
};
pub use exposure::{Exposed, HeldCopies, HoldingReport, RebuildReport, Sequences, exposed};
pub use finished_reads::FinishedReads;
pub use log::{LogEntry, LogHead, RequestKind, Requester};
pub use loss_budget::{Acknowledgement, KnownCopy, LossBudget, LossBudgetError, WhenUnreachable, WhenUnreachableError};
pub use pressure::{LAG_MS_FREE, Turn, WriteDelay, WritePressure};
pub use pull::{PullDecision, PullRefusal, decide_pull};
pub use range_size::RangeSize;
pub use rate::RateCap;
pub use relay::{RelayCandidate, RelayChoice, Route, relayed_head};
pub use site_time::{ClockReading, DateDoubt, SharedTime, SiteTime, TimeNote, is_ambiguous_under};
pub use stable::{MemberReport, SourceReport, StableTimes, StableView};
pub use stream::{Effect, Event, HoldReason, Stream, StreamState};
pub use survivors::{Difference, Remains, Survivors};
pub use views::election::{Ballot, Count, Election, Motion, Vote, Votes};
pub use views::keeping::{FAILOVER_MEMBERS_MIN, Outlook, Presence};
pub use views::{Arrived, Confirmation, Probed, Reign, View};
pub use watermark::{DataWatermark, RegistryReport, VolumeReport, WatermarkHold, meta_watermark};
