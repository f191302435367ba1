//! A bucket as an export of NFS version 3 (RFC 1813), on top of the file layer. `meridian nfs` runs it, and
//! docs/design/nfs.md gives the reasons.
//!
//! ```text
//!   server     TCP connections, client networks, limits
//!   service    RPC, the MOUNT program, the cache of replies
//!   export     the procedures
//!   node       a file that clients use, in memory
//!   records    what an export keeps in its bucket
//!   handle · request · wire · failure      no I/O
//! ```
//!
//! Invariants: a handle stays valid while its file exists (`handles-survive`); COMMIT never confirms discarded bytes
//! (`verifier-follows-loss`); an outage of the store never looks like a missing file.

mod export;
mod failure;
mod handle;
mod node;
mod records;
mod request;
mod server;
mod service;
#[cfg(test)]
mod tests;
mod wire;

pub use export::{Export, ExportConfig, ExportMode};
pub use ipnet::IpNet;
pub use server::{ServeError, serve};
pub use service::{NOBODY, Service};
