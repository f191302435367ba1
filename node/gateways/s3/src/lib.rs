//! The S3 gateway: parses, authenticates and authorises S3 requests and turns them into operations of
//! `meridian-object`. The library s3s reads and writes the protocol of S3 (parameters, XML). This crate adds timeouts,
//! S3's error messages, and limits such as the memory limits for bodies. It also validates a request before any part of
//! the request is used.
//!
//! This crate does not use volumes, partitions or raft directly.
//!
//! Each module uses only those before it in this list: `protocol`, `auth`, `object`, `bucket`, `iam`, `server`.
//!
//! The path of a request: `meridian-http-listener` (connections, TLS, framing) → `server::respond` (ids, access log,
//! panics) → `server::admission` (checks head and body, and finds the operation) → `auth::authentication` (verifies the
//! signature) → `auth::access` (authorises the request) → `server::codec` (s3s reads the parameters) or
//! `object::plain` (most GETs and PUTs) → an operation in `object` or `bucket` → `meridian-object`.
//!
//! Invariants: no request has any effect before its signature is verified; memory per request and for the whole gateway
//! is bounded; invalid input causes a 4xx response and never a panic; no secret, signature or body is logged by this
//! crate. s3s itself logs whole requests, so a log filter must drop the events of the target `s3s`.

mod auth;
mod bucket;
mod iam;
mod object;
mod protocol;
mod server;

pub use auth::access_check::AccessCheck;
pub use auth::catalog_users::CatalogUsers;
pub use auth::credentials::{CredentialsError, CredentialsProvider};
pub use object::DurableEverywhere;
pub use object::lifecycle_rules::lifecycle_rules;
pub use protocol::operation::Operation as S3Operation;
pub use protocol::principal::{Principal, SessionLimits};
pub use server::config::{GatewayLimits, S3Config, WebsitePort};
pub use server::forward::{Forward, ForwardBody, ForwardedRequests};
pub use server::observe::{RequestObserver, RequestReport};
pub use server::serve;
