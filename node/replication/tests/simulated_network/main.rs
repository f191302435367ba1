//! Tests the calls between datacenters over a simulated network in virtual time. The tests use the production services,
//! channels, bulk port and lanes, with their TLS, deadlines and keep-alives (docs/adr/0095).
//!
//! Only the network causes failures; the data is stored on a real disk, in a temporary folder.

mod boots;
mod datacenter;
mod lanes;
mod network;
mod plan;
