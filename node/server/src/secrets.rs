//! The secrets that all nodes of a cluster share, and their rotation while the cluster runs.
//!
//! A rotation adds a new version of a secret. Each node stores all versions in its data directory. A new version is
//! first sent to every node over mutual TLS, and is used only when all nodes have it. The module `versions` decides
//! which version is in use. `keeper` stores the versions and passes them to the components of the node. `exchange`
//! transfers them between nodes. `rotation` performs the steps of `meridian secrets rotate`. `sealed_search` finds data
//! that is still sealed (encrypted) under an old version of the cluster key, which is one of these secrets.
//!
//! Invariants: a node stores a version before it confirms receipt; secrets are sent only over mutual TLS or in sealed
//! form; the private key of a certificate never leaves its node.

mod certificates;
mod exchange;
mod keeper;
pub mod key_list;
pub mod pki;
mod rotation;
mod sealed_search;
pub(crate) mod users;
mod versions;

pub use certificates::{NodeCertificate, announce_expiry, expiry_of};
pub use exchange::SecretExchange;
pub use keeper::{SecretKeeper, admin_key_in_files};
pub use rotation::{change, list};
pub use sealed_search::SealedSearch;
