//! Lifecycle rules: which objects a bucket's owner wants to be deleted, and when. The module `walk` evaluates the
//! rules for the versions of a key, without I/O. The module `worker` reads the rows and performs the resulting actions.
//! The modules `targets` and `mover` do the same for transitions between storage classes.
//!
//! A version is expired by the datacenter that wrote it. Another datacenter expires the version only when the expiry is
//! overdue by `Clock::grace_ms`. So an expiry leaves one delete marker instead of one per datacenter, and versions
//! still expire when a datacenter is lost.
//!
//! Invariants: each action carries the stamp (unique timestamp) of the version that was evaluated. The action is
//! refused if a newer version has been written since the evaluation. If the evaluation begins in the middle of a key's
//! versions, it does not know when the first version that it sees became noncurrent. So it takes no action on that
//! version.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/userguide/intro-lifecycle-rules.html>

mod marks;
mod mover;
mod rules;
mod targets;
mod walk;
mod worker;

pub use mover::Mover;
pub use rules::{
    DAY_MS, Expiry, LifecycleFilter, LifecycleRule, NoncurrentExpiry, TransitionRule, TransitionTime, expiry_of,
};
pub use worker::{Lifecycle, LifecycleConfig, LifecycleCounts, LifecycleJobs, ParseRules};
