//! The secret with which the console's client proves itself to an OpenID Connect provider.
//!
//! It is stored as an inactive access key of the provider's row. So it is sealed, merged and resealed after a rotation
//! like every other secret key. Only the access keys of users sign requests.

use meridian_index::{AccessKey, UserChange, present};
use meridian_rows::ObjectError;

use crate::accounts::Accounts;
use crate::disabling::Standings;
use crate::providers::Provider;
use crate::user::PlainKey;

/// In bytes.
const LENGTH_MAX: usize = 1024;

impl Provider {
    fn sealed_secret(&self) -> Option<(&str, &AccessKey)> {
        present(&self.row.access_keys).next()
    }

    pub fn has_client_secret(&self) -> bool {
        self.sealed_secret().is_some()
    }
}

pub(crate) fn check(secret: &str, has_client: bool) -> Result<(), (&'static str, &'static str)> {
    match secret.len() {
        0 => Ok(()),
        _ if !has_client => Err(("client_secret", "only the client of the console uses one")),
        length if length > LENGTH_MAX || secret.contains(char::is_control) => {
            Err(("client_secret", "give one line of at most 1024 bytes"))
        }
        _ => Ok(()),
    }
}

impl Accounts {
    /// An empty secret removes the stored one.
    pub(crate) async fn set_client_secret(&self, provider: &Provider, secret: &str) -> Result<(), ObjectError> {
        // No user can choose a key with a slash.
        let access_key = format!("client/{}", provider.row.name);
        let change = match (secret.is_empty(), provider.has_client_secret()) {
            (true, false) => return Ok(()),
            (true, true) => UserChange::DeleteAccessKey { access_key },
            (false, _) => {
                let plain = PlainKey { access_key: access_key.clone(), secret_key: secret.to_owned() };
                let key = AccessKey { active: false, ..self.sealed(&plain, &Standings::default()) };
                UserChange::PutAccessKey { access_key, key }
            }
        };
        self.change_user(&provider.row.name, change).await
    }

    pub(crate) fn client_secret(&self, provider: &Provider) -> Result<Option<String>, ObjectError> {
        provider.sealed_secret().map(|(name, key)| self.unsealed(&provider.row.name, name, key)).transpose()
    }
}
