//! All background work of a node runs under one supervisor, [`Workers`]. It paces each [`Worker`], pauses after its
//! failures, remembers its last error, lists it for the operator and stops it.
//!
//! Invariants: a panic in anything that was started here reaches the supervisor's panic handler, which ends the process
//! of a node. A worker is listed from its start until its future is dropped.

mod pacer;
mod panics;
mod report;
mod supervisor;
#[cfg(test)]
mod tests;
mod worker;

pub use pacer::Pacer;
pub use panics::{contain_blocking_panics, contain_panics, end_process, end_process_on_panic};
pub use report::{Health, WorkError, WorkerReport, WorkerState};
pub use supervisor::Workers;
pub use tokio_util::sync::DropGuard as StopOnDrop;
pub use worker::{Next, Worker};
