//! Remote stores, which tiers, backups and cloud drives use (docs/design/remotes.md).

use std::sync::Arc;

pub use object_store;
use object_store::ObjectStore;

/// A failed use of a remote. The text contains no credentials, so clients may see it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the remote {remote} {cause}")]
pub struct RemoteError {
    pub remote: String,
    pub cause: String,
}

/// The remotes that an operator has registered.
#[async_trait::async_trait]
pub trait Remotes: Send + Sync + 'static {
    /// The client for a bucket of a remote. Without `bucket`, it is for the bucket and the prefix that the remote was
    /// registered with. Clients are kept, so the call is cheap.
    ///
    /// # Errors
    /// There is no such remote here, or its credentials can't be unsealed.
    async fn open(&self, remote: &str, bucket: Option<&str>) -> Result<Arc<dyn ObjectStore>, RemoteError>;
}
