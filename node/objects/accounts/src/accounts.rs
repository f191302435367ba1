//! `Accounts`, the handle through which gateways read and change users.

use std::sync::Arc;

use meridian_rows::{RequestTrace, Rows};
use meridian_sigv4::ClusterKeys;

use crate::identity::Identities;

/// Cheap to clone; clones share the cache of identities.
#[derive(Clone)]
pub struct Accounts {
    pub(crate) rows: Rows,
    pub(crate) cluster_keys: Arc<ClusterKeys>,
    pub(crate) identities: Arc<Identities>,
}

impl Accounts {
    /// `cluster_keys` seal secret keys and the tokens of sessions.
    pub fn new(rows: Rows, cluster_keys: ClusterKeys) -> Self {
        Self { rows, cluster_keys: Arc::new(cluster_keys), identities: Arc::default() }
    }

    /// Returns a handle for one request, which records its writes in `trace`.
    #[must_use]
    pub fn traced(&self, trace: &RequestTrace) -> Self {
        let (cluster_keys, identities) = (Arc::clone(&self.cluster_keys), Arc::clone(&self.identities));
        Self { rows: self.rows.traced(trace), cluster_keys, identities }
    }
}
