//! End-to-end tests with real processes. They are all in one program, because linking one program per file would take
//! most of the build time. `.config/nextest.toml` says which of them run together.

mod cluster;
mod gateways;
mod operations;
mod replication;
mod s3;
mod storage;
mod traces;
