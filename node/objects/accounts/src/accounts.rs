//! `Accounts`, the handle through which gateways read and change users.

use std::sync::Arc;

use meridian_rows::{RequestTrace, Rows};
use meridian_sigv4::ClusterKeys;

use crate::identity::{Identities, Identity};
use crate::ldap::{Directory, LdapConfig};
use crate::oidc::Issuers;

/// The part of single sign-on that is configured on each node.
#[derive(Debug, Clone, Default)]
pub struct SignOnConfig {
    /// The CAs of OIDC providers. `None`: those of the system.
    pub oidc_roots: Option<rustls::RootCertStore>,
    pub ldap: Option<LdapConfig>,
}

/// The clients of the servers that vouch for users.
pub(crate) struct Outside {
    pub oidc: Issuers,
    pub ldap: Option<Arc<Directory>>,
}

/// Cheap to clone; clones share the cache of identities.
#[derive(Clone)]
pub struct Accounts {
    pub(crate) rows: Rows,
    pub(crate) cluster_keys: Arc<ClusterKeys>,
    pub(crate) identities: Arc<Identities>,
    pub(crate) outside: Arc<Outside>,
    administrator: Arc<Identity>,
}

impl Accounts {
    /// `cluster_keys` seal secret keys and the tokens of sessions. `account` is the id of the administrator.
    pub fn new(rows: Rows, cluster_keys: ClusterKeys, account: String, sign_on: SignOnConfig) -> Self {
        let ldap = sign_on.ldap.map(Directory::new).map(Arc::new);
        let outside = Arc::new(Outside { oidc: Issuers::new(sign_on.oidc_roots), ldap });
        let administrator = Arc::new(Identity::administrator(account));
        Self { rows, cluster_keys: Arc::new(cluster_keys), identities: Arc::default(), outside, administrator }
    }

    /// The user that is created together with the cluster. It has no row.
    pub fn administrator(&self) -> &Arc<Identity> {
        &self.administrator
    }

    /// Returns a handle for one request, which records its writes in `trace`.
    #[must_use]
    pub fn traced(&self, trace: &RequestTrace) -> Self {
        let (cluster_keys, identities) = (Arc::clone(&self.cluster_keys), Arc::clone(&self.identities));
        let (outside, administrator) = (Arc::clone(&self.outside), Arc::clone(&self.administrator));
        Self { rows: self.rows.traced(trace), cluster_keys, identities, outside, administrator }
    }
}
