//! The client of the admin API, and the procedures that take many calls: `departure`, `rotation` and `drill`.
//!
//! Invariant: a procedure prints nothing, and opens no file. Its caller shows the progress and keeps the results. So a
//! command and a node can both run it.

mod client;
pub mod departure;
pub mod drill;
mod lists;
pub mod rotation;
pub mod stopping;

pub use client::{AdminClient, Retry};

/// Receives the progress of a procedure, one sentence at a time.
pub type Remark<'a> = &'a (dyn Fn(String) + Sync);
