//! The Kubernetes operator for buckets and access keys (docs/operator.md).
//!
//! Each namespace is an account in Meridian, and each `AccessKey` is a user of that account. The operator keeps no
//! state: every pass compares one resource with what Meridian has, so it can be interrupted anywhere.
//!
//! Invariants:
//! - Ownership is read from Meridian, and never from a field that a namespace can write.
//! - A resource has its finalizer before anything is created for it.
//! - No object is ever deleted.
//!
//! `updater` is a separate program with rights of its own, which replaces the pods of the nodes.

mod admin;
mod buckets;
mod controller;
mod keys;
mod policy;
mod status;
mod updater;

pub use admin::ClusterName;
pub use controller::run;
pub use keys::SecretConfig;
pub use status::Problem;
pub use updater::Updater;
