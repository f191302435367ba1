//! Finds and reseals the secret keys that are sealed under a given version of the cluster key.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use meridian_boxed::boxed;
use meridian_env::entropy;
use meridian_index::{Secret, UserChange, UserRefusal, UserRow, present};
use meridian_rows::ObjectError;
use meridian_sigv4::{NONCE_LENGTH, Purpose, key_version};

use crate::accounts::Accounts;
use crate::user::unsealed_text;

impl Accounts {
    /// Reseals users' secret keys that are sealed under `version` of the cluster key. They are sealed again under the
    /// current version.
    ///
    /// # Errors
    /// `Unavailable`, `Busy`; `Storage` for a secret that was not sealed by this cluster. The call is safe to repeat.
    #[boxed]
    pub async fn reseal_access_keys(&self, version: u32) -> Result<(), ObjectError> {
        let keys = &self.cluster_keys;
        let users = self.list_users("", None, usize::MAX, &|user| !keys_under(user, version).is_empty()).await?;
        // The client secret of a provider is an access key too.
        for user in users.into_iter().chain(self.provider_rows().await?.to_vec()) {
            for (access_key, from) in keys_under(&user, version) {
                let sealed = unsealed_text(&from).unwrap_or_default();
                let plain = keys
                    .open(Purpose::SecretKey, &access_key, &sealed)
                    .map_err(|error| ObjectError::Storage(format!("the secret of access key {access_key}: {error}")))?;
                let sealed = keys.seal(Purpose::SecretKey, &access_key, &plain, entropy::secret::<NONCE_LENGTH>());
                let to = Secret(BASE64.encode(sealed));
                match self.change_user(&user.name, UserChange::ResealAccessKey { access_key, from, to }).await {
                    // The access key was changed or deleted meanwhile.
                    Ok(()) | Err(ObjectError::UserRefused { refusal: UserRefusal::NoSuchAccessKey, .. }) => {}
                    Err(ObjectError::UserRefused { refusal: UserRefusal::NotFound, .. }) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }
}

/// The access keys of a user whose secrets are sealed under `version`.
pub fn keys_under(user: &UserRow, version: u32) -> Vec<(String, Secret)> {
    let keys = present(&user.access_keys).map(|(access_key, key)| (access_key.to_owned(), key.secret_key.clone()));
    keys.filter(|(_, secret)| unsealed_text(secret).is_some_and(|sealed| key_version(&sealed) == Ok(version))).collect()
}
