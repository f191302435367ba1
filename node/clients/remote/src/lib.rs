//! Remote stores, which tiers, backups and cloud drives use (docs/design/remotes.md).

mod error;
mod in_class;
mod listing;
mod probe;
mod settings;
mod transport;

use std::sync::Arc;

pub use object_store;
use object_store::ObjectStore;
use object_store::list::PaginatedListStore;

pub use self::error::{ErrorResponse, RemoteError};
pub use self::probe::{PROBE_FOLDER, Quirks, learn, probe, probe_reads, refuses_checksums};
pub use self::settings::{Client, RemoteSettings};
pub use self::transport::{SENDER_HEADER, Traffic};

/// The remotes that an operator has registered.
#[async_trait::async_trait]
pub trait Remotes: Send + Sync + 'static {
    /// The client for a bucket of a remote. Without `bucket`, it is for the bucket and the prefix that the remote was
    /// registered with. Clients are kept, so the call is cheap.
    ///
    /// # Errors
    /// There is no such remote here, or its credentials can't be unsealed.
    async fn open(&self, remote: &str, bucket: Option<&str>) -> Result<Arc<dyn ObjectStore>, RemoteError>;

    /// Like `open`, for listings page by page.
    async fn open_pages(&self, remote: &str, bucket: &str) -> Result<Arc<dyn PaginatedListStore>, RemoteError>;

    /// Like `open`, with both interfaces and the quirks of the store.
    async fn open_client(&self, remote: &str, bucket: Option<&str>) -> Result<Client, RemoteError>;
}

#[cfg(test)]
mod tests;
