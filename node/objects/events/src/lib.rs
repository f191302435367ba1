//! Sends events about changed objects to webhooks. The messages have the format that AWS S3 uses for notifications to
//! queues.
//!
//! ```text
//!   the log of a partition here ─▶ delivery (one for each rule; the leader runs it) ─▶ webhook ─▶ HTTP POST
//!   a row of the partition     ◀── progress, committed
//! ```
//!
//! `meridian_index` reads events from a partition's replication log, `meridian_replicator::EventDelivery` decides what
//! is sent when, and `meridian_admin_api::EventRule` describes which events a bucket's owner wants. This crate connects
//! these three parts with the network. `watch` streams events to a client, and `audit` sends the audit trail.
//!
//! Invariants: an event is sent at least once by the datacenter that accepted the write, and the events of a key are
//! sent in order (events-wait-for-accept); each webhook has a limit on concurrent requests; every request has a
//! deadline.

mod audit;
mod delivery;
mod message;
mod nats;
mod report;
mod watch;
mod webhook;
mod worker;

pub use audit::{Audit, AuditConfig, AuditEntry, AuditError, AuditRecord, AuditTarget};
pub use report::WebhookFigures;
pub use watch::{EventsMissed, Watch};
pub use webhook::{SecretHeader, WebhookConfig, WebhookError};
pub use worker::{Events, EventsConfig, EventsError};
