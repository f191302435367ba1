//! What all parts of the object layer build on: reads of partitions and proposals to them (`Rows`), the record of what
//! a request has seen and written (`RequestTrace`), the interface to other datacenters, and the errors for clients.
//!
//! Invariant: a mutation that was proposed here has taken effect at most once, however often it was retried.

mod authorized_read;
mod error;
mod expiring;
mod foreign;
mod refusals;
mod request_trace;
mod rows;
mod version_name;
mod written_positions;

pub use authorized_read::AuthorizedRead;
pub use error::{ObjectError, index_error, meta_error, refusal, require, unexpected};
pub use expiring::{EXPIRY_METADATA, expires_unix_ms, expiry_in};
pub use foreign::{
    BudgetEvent, ForeignBytes, NAME_WAIT, NameReply, OtherDatacenters, WriteFreezePosition, WriteFreezeReport,
    WriteFreezeStep,
};
pub use refusals::{FailedCondition, RefusalCode};
pub use request_trace::{ACK_HEADER, AFTER_HEADER, Ack, BudgetOf, RequestSender, RequestTrace, Written};
pub use rows::deciders::{DECIDED_FOR_HEADER, decider_unreachable, hand_over, move_decider};
pub use rows::names::reserve_name;
pub use rows::propose::Proposed;
pub use rows::{Rows, on_blocking_thread};
pub use version_name::VersionName;
pub use written_positions::{WRITTEN_HEADER, WrittenPositions, WrittenPositionsError};
