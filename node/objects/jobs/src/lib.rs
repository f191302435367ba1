//! A *job* is long work on one bucket, such as a restore, an import or a backup (docs/design/jobs.md).
//!
//! A kind of job implements [`JobKind`] to appear in `meridian jobs`, and [`Dispatch`] to have its tasks started and
//! stopped. `runner` decides where a job runs, and [`Turns`] lets the accounts share a worker.
//!
//! Invariant: a job keeps its position in replicated rows, so that any of its tasks can be dropped at any time.

mod dispatch;
mod report;
mod runner;
mod turns;

pub use dispatch::{Dispatch, dispatch};
pub use report::{JobKind, Jobs};
pub use runner::{job_runner, leads_catalog, led_partitions, runner_of, runs_here};
pub use turns::{Turns, by_account};
