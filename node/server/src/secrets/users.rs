//! The users of the cluster. The administrator is created by `meridian init`, and the administrator's keys are stored
//! in each node's secrets. All other users are stored in the catalog, the replicated partition for buckets and users.
//!
//! Invariants: the administrator's keys work before there is a catalog, and no other user can have an access key of the
//! administrator.

use std::sync::Arc;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use meridian_boxed::boxed;
use meridian_object::{Identity, Objects, SessionError};
use meridian_rest::AdminKeys;
use meridian_s3::{CatalogUsers, CredentialsError, CredentialsProvider, Principal};
use meridian_sigv4::SecretKey;

use crate::secrets::SecretKeeper;

/// Looks up the user that an access key belongs to.
pub struct Users {
    secrets: SecretKeeper,
    administrator: Arc<Identity>,
    objects: Objects,
    catalog: CatalogUsers,
}

impl Users {
    pub fn new(secrets: SecretKeeper, objects: Objects) -> Self {
        let catalog = CatalogUsers::new(objects.clone());
        Self { secrets, administrator: Arc::clone(objects.accounts().administrator()), objects, catalog }
    }

    /// Returns the administrator if `access_key` is one of the administrator's keys and has not expired.
    fn administrator(&self, access_key: &str) -> Option<Principal> {
        let keys = self.secrets.admin_keys();
        let key = keys
            .iter()
            .find(|key| verify_slices_are_equal(key.access_key.as_bytes(), access_key.as_bytes()).is_ok())?;
        let is_valid = key.ends_unix_ms.is_none_or(|ends| self.objects.now_unix_ms() < ends);
        let (secret_key, identity) = (key.secret_key.clone(), Arc::clone(&self.administrator));
        is_valid.then_some(Principal { secret_key, identity, session: None })
    }
}

#[boxed]
impl AdminKeys for Users {
    async fn secret_of(&self, access_key: &str) -> Result<Option<SecretKey>, String> {
        let principal = self.principal(access_key).await.map_err(|CredentialsError(reason)| {
            format!("the users can't be read ({reason}); try another node, or use the keys from `meridian init`")
        })?;
        Ok(principal.filter(Principal::is_admin).map(|principal| principal.secret_key))
    }

    fn last_known_secret_of(&self, access_key: &str) -> Option<SecretKey> {
        let holder = self.objects.accounts().last_known_key_holder(access_key).ok()??;
        let principal = Principal { secret_key: holder.secret_key, identity: holder.identity, session: None };
        principal.is_admin().then_some(principal.secret_key)
    }

    fn is_administrators(&self, access_key: &str) -> bool {
        self.administrator(access_key).is_some()
    }
}

#[boxed]
impl CredentialsProvider for Users {
    async fn principal(&self, access_key: &str) -> Result<Option<Principal>, CredentialsError> {
        if let Some(administrator) = self.administrator(access_key) {
            return Ok(Some(administrator));
        }
        self.catalog.principal(access_key).await
    }

    fn session_secret(&self, access_key: &str) -> Option<SecretKey> {
        self.catalog.session_secret(access_key)
    }

    async fn session(&self, access_key: &str, token: &str) -> Result<Principal, SessionError> {
        self.catalog.session(access_key, token).await
    }
}
