//! The `CredentialsProvider` that a node's gateway uses. It reads the users from the catalog, the partition that stores
//! buckets, users, keys and policies.

use meridian_boxed::boxed;
use meridian_object::{KeyHolder, Objects, SessionError, SessionHolder};
use meridian_sigv4::SecretKey;

use crate::auth::credentials::{CredentialsError, CredentialsProvider};
use crate::protocol::principal::{Principal, SessionLimits};

/// Looks up access keys in the catalog. Every datacenter has a copy of the catalog.
pub struct CatalogUsers(Objects);

impl CatalogUsers {
    pub fn new(objects: Objects) -> Self {
        Self(objects)
    }
}

#[boxed]
impl CredentialsProvider for CatalogUsers {
    async fn principal(&self, access_key: &str) -> Result<Option<Principal>, CredentialsError> {
        let holder = self.0.accounts().key_holder(access_key).await;
        let holder = holder.map_err(CredentialsError)?;
        Ok(holder.map(|KeyHolder { identity, secret_key }| Principal { secret_key, identity, session: None }))
    }

    fn session_secret(&self, access_key: &str) -> Option<SecretKey> {
        self.0.accounts().session_secret(access_key)
    }

    async fn session(&self, access_key: &str, token: &str) -> Result<Principal, SessionError> {
        let SessionHolder { identity, secret_key, policy, source, .. } =
            self.0.accounts().session_holder(access_key, token).await?;
        Ok(Principal { secret_key, identity, session: Some(SessionLimits { policy, source }) })
    }
}
