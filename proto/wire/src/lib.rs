//! The internal protocol between nodes: the gRPC services generated from `proto/*.proto`, the checks that convert
//! messages to the program's types, and mutual TLS. Both gRPC and the HTTP/1.1 port for bulk data use this TLS layer.
//!
//! This crate makes no decisions: it does not retry or route requests, and it keeps no state. Bulk data is not sent
//! over gRPC.
//!
//! Invariants:
//! - A message of another cluster or of an unknown protocol version is refused (FAILED_PRECONDITION) before any other
//!   field is read; a field out of range is refused (INVALID_ARGUMENT), never truncated.
//! - No connection is made or accepted unless both sides present a certificate from the cluster's own certificate
//!   authority, and no request is served if its certificate does not name a member of the cluster. A
//!   connection breaks when the certificate of its peer is revoked.
//! - Every message size, flow-control window and waiting time has a named limit, in `limits` or `LinkTimings`.

mod admission;
mod caller;
mod channel;
mod codec;
mod dialer;
mod entries;
pub mod fields;
mod handshakes;
mod incoming;
pub mod limits;
mod link_gate;
mod member_verifier;
mod parts;
mod pipe;
mod revocation;
mod secured;
mod server;
pub mod tls;
mod trusted_stream;

pub use admission::{Admitted, gated};
pub use caller::{
    CallerError, LocalNode, Members, PROTOCOL_VERSION, PROTOCOL_VERSION_MIN, Peer, PeerCertificates, is_forgotten,
};
pub use channel::{ChannelError, LinkTimings, call, channel, comparison_client, raft_client, replication_client};
pub use dialer::Dialer;
pub use entries::{EntriesError, PackedEntries, pack_entries, unpack_entries};
pub use fields::FieldError;
pub use handshakes::Handshakes;
pub use incoming::{Connection, Incoming, incoming, incoming_limited};
pub use link_gate::{GatedStream, LinkGate};
pub use parts::{Parts, call_in_parts, in_parts};
pub use pipe::{BoxedPipe, Listener, Pipe};
pub use revocation::{Revocation, serial_number};
pub use secured::{Secured, secured};
pub use server::{comparison_server, raft_server, replication_server, serve, server};
pub use trusted_stream::{TrustedStream, Untrusted};

/// The generated code, in the package tree of the .proto files.
mod generated {
    pub mod common {
        pub mod v1 {
            tonic::include_proto!("meridian.common.v1");
        }
    }
    pub mod comparison {
        pub mod v1 {
            tonic::include_proto!("meridian.comparison.v1");
        }
    }
    pub mod introduction {
        pub mod v1 {
            tonic::include_proto!("meridian.introduction.v1");
        }
    }
    pub mod raft {
        pub mod v1 {
            tonic::include_proto!("meridian.raft.v1");
        }
    }
    pub mod replication {
        pub mod v1 {
            tonic::include_proto!("meridian.replication.v1");
        }
    }
    pub mod recovery {
        pub mod v1 {
            tonic::include_proto!("meridian.recovery.v1");
        }
    }
    pub mod secrets {
        pub mod v1 {
            tonic::include_proto!("meridian.secrets.v1");
        }
    }
    pub mod streams {
        pub mod v1 {
            tonic::include_proto!("meridian.streams.v1");
        }
    }
}

/// Messages that all services share.
pub use generated::common::v1 as common;
/// The comparison of datacenters: `comparison_client::ComparisonClient`,
/// `comparison_server::{Comparison, ComparisonServer}`.
pub use generated::comparison::v1 as comparison;
/// Calls to nodes that may have lost their disks: `introductions_client::IntroductionsClient`,
/// `introductions_server::{Introductions, IntroductionsServer}`.
pub use generated::introduction::v1 as introduction;
/// Raft between the nodes of a datacenter: `raft_client::RaftClient`, `raft_server::{Raft, RaftServer}`.
pub use generated::raft::v1 as raft;
/// The recovery of raft groups: `recovery_client::RecoveryClient`, `recovery_server::{Recovery, RecoveryServer}`.
pub use generated::recovery::v1 as recovery;
/// Replication between datacenters: `replication_client::ReplicationClient`,
/// `replication_server::{Replication, ReplicationServer}`.
pub use generated::replication::v1 as replication;
/// The rotation of secrets: `secrets_client::SecretsClient`, `secrets_server::{Secrets, SecretsServer}`.
pub use generated::secrets::v1 as secrets;
/// The stream between two nodes: `streams_client::StreamsClient`, `streams_server::{Streams, StreamsServer}`.
pub use generated::streams::v1 as streams;
