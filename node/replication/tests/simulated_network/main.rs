//! Tests the calls between datacenters over a simulated network in virtual time. The tests use the production code for
//! the gRPC services and channels, for the HTTP port that serves object data, and for the replication of logs and
//! bytes. This includes TLS, deadlines and keep-alives (docs/design/testing.md).
//!
//! Only the network causes failures; the data is stored on a real disk, in a temporary folder.

mod boots;
mod datacenter;
mod lanes;
mod network;
mod plan;
