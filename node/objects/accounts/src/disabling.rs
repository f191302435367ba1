//! Disables and enables users and accounts (docs/design/security.md#disabling).

use meridian_admin_api::Revived;
use meridian_boxed::boxed;
use meridian_index::query::{self, Rights};
use meridian_index::{AccessKey, MemberKind, Standing, UserChange, UserRow};
use meridian_rows::ObjectError;
use meridian_types::{PartitionId, Stamp};

use crate::accounts::Accounts;
use crate::providers::Provider;

/// The disablings that apply to a user: its own, and that of its account.
#[derive(Debug, Clone, Default)]
pub struct Standings(Vec<Standing>);

impl Standings {
    pub fn new<'r>(rows: impl IntoIterator<Item = &'r UserRow>) -> Self {
        let mut all: Vec<Standing> = rows.into_iter().filter_map(|row| row.standing.value.clone()).collect();
        all.dedup();
        Self(all)
    }

    pub(crate) fn of(rights: &Rights) -> Self {
        Self::new(rights.account.iter().chain([&rights.user]))
    }

    pub fn is_disabled(&self) -> bool {
        self.0.iter().any(|standing| standing.is_disabled)
    }

    /// Whether no disabling has ended this key. It may still be inactive.
    pub fn admit_key(&self, access_key: &str, key: &AccessKey) -> bool {
        self.0.iter().all(|standing| standing.admits(access_key, &key.after))
    }

    /// Whether no disabling has ended this role or provider.
    pub(crate) fn admit_member(&self, row: &UserRow) -> bool {
        self.0.iter().all(|standing| standing.admits(&row.name, &row.profile.after))
    }

    pub(crate) fn admit_session(&self, issued_unix_ms: u64) -> bool {
        self.0.iter().all(|standing| standing.admits_session(issued_unix_ms))
    }

    /// The list `after` of a new credential. It must be read before the sender is checked for the proposal. Otherwise
    /// a stolen key could create one that counts as newer than the disabling of that key.
    pub(crate) fn ended(&self) -> Vec<Stamp> {
        self.0.iter().filter(|standing| !standing.is_disabled).map(|standing| standing.disabled).collect()
    }
}

impl Accounts {
    /// # Errors
    /// `Unavailable`.
    #[boxed]
    pub async fn standings(&self, user: &UserRow) -> Result<Standings, ObjectError> {
        Ok(Standings::new(self.account(user.account()).await?.iter().chain([user])))
    }

    /// Makes a key active or inactive.
    ///
    /// # Errors
    /// `InvalidArgument` if the key would still not work, because of a disabling; those of `change_user`.
    #[boxed]
    pub async fn set_key_active(&self, user: &UserRow, access_key: String, active: bool) -> Result<(), ObjectError> {
        if let Some(key) = user.access_keys.get(&access_key).and_then(|key| key.value.as_ref()).filter(|_| active)
            && !self.standings(user).await?.admit_key(&access_key, key)
        {
            let reason = format!(
                "it has ended with the disabling of its user or account; an administrator can revive it with \
                 `meridian user enable NAME --key {access_key}`"
            );
            return Err(ObjectError::InvalidArgument { argument: "access_key", reason });
        }
        self.change_user(&user.name, UserChange::SetAccessKeyActive { access_key, active }).await
    }

    /// Ends the disabling of a user. Of its earlier credentials, only those work again that this call or an earlier
    /// one since the disabling has named.
    ///
    /// # Errors
    /// `InvalidArgument` for a credential that the user or its account does not have; those of `change_user`.
    #[boxed]
    pub async fn enable_user(&self, name: &str, named: Revived) -> Result<(), ObjectError> {
        let user = self.existing_user(name).await?;
        let id = user.profile.id.as_str();
        let missing = |argument, text: &str| ObjectError::InvalidArgument {
            argument,
            reason: format!("{text} does not belong to {name}"),
        };
        let mut revived = Vec::new();
        for access_key in named.keys {
            let query = query::KeyHolder { access_key: access_key.clone() };
            let holder = self.rows.query(PartitionId::CATALOG, query).await?;
            if !holder.is_some_and(|holder| holder.user.name == user.name || holder.user.account() == id) {
                return Err(missing("key", &access_key));
            }
            revived.push(access_key);
        }
        let roles = self.members(id, MemberKind::Role).await?;
        for role in &named.roles {
            let found = roles.iter().find(|row| row.profile.is_called(role));
            revived.push(found.ok_or_else(|| missing("role", role))?.name.clone());
        }
        let providers = self.members(id, MemberKind::Provider).await?;
        for url in &named.providers {
            let found = providers.iter().filter_map(Provider::of).find(|it| it.settings.is_issuer(url));
            revived.push(found.ok_or_else(|| missing("provider", url))?.row.name);
        }
        self.change_user(name, UserChange::Enable { revived }).await
    }
}
