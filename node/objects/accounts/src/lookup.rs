//! Maps access keys, canonical ids and e-mail addresses to users. Every request needs these look-ups, so they are
//! cached.
//!
//! The catalog (the partition that stores buckets and users) counts the changes of users and groups, whichever node
//! made them. The cache is discarded when that count changes. Each entry returns with a few look-ups of rows.
//!
//! Invariants: access keys are looked up linearizably, so a revoked key stops working on all nodes of the datacenter
//! at once; at most `IDENTITIES_MAX` keys are cached.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_boxed::boxed;
use meridian_index::query::{self, Query, Rights};
use meridian_index::{AccessKey, MemberKind, UserRow, queries};
use meridian_rows::{ObjectError, index_error};
use meridian_sigv4::{Purpose, SealError, SecretKey};
use meridian_types::PartitionId;

use crate::accounts::Accounts;
use crate::disabling::Standings;
use crate::identity::{ADMINISTRATOR, ExplainedUser, Identity, KeyHolder, Members, documents, identity, with_policies};
use crate::key_format::check_key_version;
use crate::quota::Quota;
use crate::user::unsealed_text;

impl Accounts {
    /// The user of an access key; `None` when there is no such key, or when the key or its user is disabled.
    ///
    /// # Errors
    /// `Unavailable` when the catalog can't be read; `Storage` for a secret that was not sealed by this cluster.
    #[boxed]
    pub async fn key_holder(&self, access_key: &str) -> Result<Option<KeyHolder>, ObjectError> {
        check_key_version(&self.cluster_keys, access_key)?;
        if self.rows.meta().is_current(PartitionId::CATALOG) {
            let changes = queries::user_changes(&self.rows.local_view(PartitionId::CATALOG)?).map_err(index_error)?;
            if let Some(found) = self.identities.at(changes, |remembered| remembered.keys.get(access_key)) {
                return Ok(Some(found));
            }
        }
        let query = (query::KeyHolder { access_key: access_key.to_owned() }, query::UserChanges {});
        let (rights, changes) = self.rows.look_up(query, |(rights, _)| rights.is_some()).await?;
        let found = self.opened(rights, access_key)?;
        if let Some(found) = &found {
            self.identities.at(changes, |remembered| {
                remembered.keys.insert(access_key.to_owned(), found.clone());
            });
        }
        Ok(found)
    }

    /// The rows of all providers, as current as the result of `key_holder`.
    #[boxed]
    pub(crate) async fn provider_rows(&self) -> Result<Arc<[UserRow]>, ObjectError> {
        let changes = self.rows.look_up(query::UserChanges {}, |_| false).await?;
        if let Some(rows) = self.identities.providers_since(changes) {
            return Ok(rows);
        }
        // Anonymous clients can cause this read, so concurrent callers share one.
        let _turn = self.identities.reading.lock().await;
        if let Some(rows) = self.identities.providers_since(changes) {
            return Ok(rows);
        }
        let (rows, changes) = self.rows.look_up((query::Providers {}, query::UserChanges {}), |_| false).await?;
        let rows: Arc<[UserRow]> = rows.into();
        self.identities.remember_providers(changes, Arc::clone(&rows));
        Ok(rows)
    }

    /// The groups and policies with these names, as current as the result of `key_holder`.
    #[boxed]
    pub(crate) async fn named_members(
        &self,
        account: &str,
        groups: Vec<String>,
        policies: Vec<String>,
    ) -> Result<Members, ObjectError> {
        let named = query::Named { account: account.to_owned(), groups, policies };
        let (rows, groups) = self.rows.look_up(named, |_| false).await?;
        Ok(Members { rows, groups })
    }

    /// Like `key_holder`, but needs no quorum. The key may have been revoked since this node lost contact.
    ///
    /// # Errors
    /// As `key_holder`.
    pub fn last_known_key_holder(&self, access_key: &str) -> Result<Option<KeyHolder>, ObjectError> {
        let view = self.rows.local_view(PartitionId::CATALOG)?;
        self.opened(query::KeyHolder { access_key: access_key.to_owned() }.run(&view).map_err(index_error)?, access_key)
    }

    /// A user with all policies that apply to it.
    ///
    /// # Errors
    /// `UserRefused` if there is no user with this name; `Unavailable`, `Storage`.
    #[boxed]
    pub async fn explained_user(&self, name: &str) -> Result<ExplainedUser, ObjectError> {
        if name == ADMINISTRATOR {
            return Ok(ExplainedUser { identity: Arc::clone(self.administrator()), policies: Vec::new() });
        }
        let row = self.existing_user(name).await?;
        let rights = self.rows.query(PartitionId::CATALOG, query::RightsOf { name: row.name.clone() }).await?;
        let (policies, texts) = rights.as_ref().map(documents).unwrap_or_default().into_iter().unzip();
        Ok(ExplainedUser { identity: Arc::new(with_policies(row, texts)), policies })
    }

    /// The active user with this canonical id. It is read from this node's replica of the catalog, which may lag.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    pub fn identity_by_id(&self, id: &str) -> Result<Option<Arc<Identity>>, ObjectError> {
        if id == self.administrator().id {
            return Ok(Some(Arc::clone(self.administrator())));
        }
        let view = self.rows.local_view(PartitionId::CATALOG)?;
        let changes = queries::user_changes(&view).map_err(index_error)?;
        if let Some(found) = self.identities.at(changes, |remembered| remembered.users.get(id)) {
            return Ok(found);
        }
        let user = queries::user_by_id(&view, id).map_err(index_error)?;
        let found = user.map(|user| Arc::new(with_policies(user, Vec::new()))); // identity only, without rights
        self.identities.at(changes, |remembered| remembered.users.insert(id.to_owned(), found.clone()));
        Ok(found)
    }

    /// The active users and roles that these principals may name, in a policy of the account `owner`. Each role is
    /// represented as a session of that role. The fields `policies` and `tags` are left empty.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    #[boxed]
    pub async fn principals(&self, texts: BTreeSet<String>, owner: &str) -> Result<Vec<Identity>, ObjectError> {
        let rows = self.rows.look_up(query::Principals { texts, owner: owner.to_owned() }, |_| false).await?;
        let identity = |row: &UserRow| {
            let role_session = (row.profile.kind == MemberKind::Role).then(String::new);
            Identity { role_session, tags: Default::default(), ..with_policies(row.clone(), Vec::new()) }
        };
        Ok(std::iter::once(Identity::clone(self.administrator())).chain(rows.iter().map(identity)).collect())
    }

    /// The active user with an e-mail address.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    pub fn identity_by_email(&self, email: &str) -> Result<Option<Arc<Identity>>, ObjectError> {
        let user = queries::user_by_email(&self.rows.local_view(PartitionId::CATALOG)?, email).map_err(index_error)?;
        Ok(user.map(|user| Arc::new(with_policies(user, Vec::new()))))
    }

    /// The members of a deleted account have no rights.
    pub(crate) fn has_its_account(&self, rights: &Rights) -> bool {
        rights.account.is_some() || rights.user.account() == self.administrator().id
    }

    /// Opens the secret of an access key, if its holder was found and the key is active.
    fn opened(&self, rights: Option<Rights>, access_key: &str) -> Result<Option<KeyHolder>, ObjectError> {
        let Some(rights) = rights.filter(|it| it.user.profile.kind == MemberKind::User && self.has_its_account(it))
        else {
            return Ok(None);
        };
        let user = &rights.user;
        let key = user.access_keys.get(access_key).and_then(|register| register.value.as_ref());
        let Some(key) = key.filter(|key| key.active && Standings::of(&rights).admit_key(access_key, key)) else {
            return Ok(None);
        };
        let secret_key = SecretKey::new(self.unsealed(&user.name, access_key, key)?);
        Ok(Some(KeyHolder { identity: Arc::new(identity(rights)), secret_key }))
    }

    pub(crate) fn unsealed(&self, holder: &str, access_key: &str, key: &AccessKey) -> Result<String, ObjectError> {
        let damaged = |what: &str| ObjectError::Storage(format!("the secret of user {holder}: {what}"));
        let sealed = unsealed_text(&key.secret_key).ok_or_else(|| damaged("is not base64"))?;
        let opened = self.cluster_keys.open(Purpose::SecretKey, access_key, &sealed);
        let opened = opened.map_err(|error| match error {
            // The version of the cluster key that sealed this secret was retired. The secret has been sealed again with
            // another version, but the updated user row has not arrived here yet.
            SealError::UnknownKey(_) | SealError::RetiredKey(_) => ObjectError::unavailable(error.to_string()),
            _ => damaged(&error.to_string()),
        })?;
        Ok(std::str::from_utf8(&opened).map_err(|_| damaged("is not text"))?.to_owned())
    }

    /// The quotas that cover an account: its own, and that of its driver. Each has the id and the name of its account.
    pub fn quotas_of_account(&self, id: &str) -> Result<Vec<(String, String, Quota)>, ObjectError> {
        let view = self.rows.local_view(PartitionId::CATALOG)?;
        let changes = queries::user_changes(&view).map_err(index_error)?;
        if let Some(quotas) = self.identities.at(changes, |remembered| remembered.quotas.get(id)) {
            return Ok(quotas);
        }
        let mut covering = Vec::new();
        if let Some(account) = queries::user_by_id(&view, id).map_err(index_error)?.filter(|it| !it.profile.is_member())
        {
            for (end, _) in account.name.match_indices('.') {
                let driver = queries::user(&view, &account.name[..end]).map_err(index_error)?;
                covering.extend(driver.filter(|it| it.profile.driver && account.is_account_of_driver(&it.name)));
            }
            covering.insert(0, account);
        }
        let quotas = covering.into_iter().map(|row| (Quota::of_user(&row), row));
        let quotas = quotas.filter(|(quota, _)| *quota != Quota::default());
        let quotas: Vec<_> = quotas.map(|(quota, row)| (row.profile.id, row.name, quota)).collect();
        self.identities.at(changes, |remembered| remembered.quotas.insert(id.to_owned(), quotas.clone()));
        Ok(quotas)
    }

    /// The ids of the accounts that the quota of this one covers: itself, and for a driver those that it manages.
    pub fn covered_accounts(&self, id: &str) -> Result<BTreeSet<String>, ObjectError> {
        let (view, mut covered) = (self.rows.local_view(PartitionId::CATALOG)?, BTreeSet::from([id.to_owned()]));
        if let Some(driver) = queries::user_by_id(&view, id).map_err(index_error)?.filter(|it| it.profile.driver) {
            let named =
                queries::users_in(&view, &format!("{}.", driver.name), None, usize::MAX).map_err(index_error)?;
            let managed = named.into_iter().filter(|user| user.is_account_of_driver(&driver.name));
            covered.extend(managed.map(|user| user.profile.id));
        }
        Ok(covered)
    }
}
