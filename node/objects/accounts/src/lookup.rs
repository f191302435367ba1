//! Maps access keys, canonical ids and e-mail addresses to users. Every request needs these look-ups, so they are
//! cached.
//!
//! The catalog (the partition that stores buckets and users) counts the changes of users and groups, whichever node
//! made them. The cache is discarded when that count changes.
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
use crate::identity::{
    ADMINISTRATOR, ExplainedUser, Identity, KeyHolder, Members, UserDirectory, documents, identity, with_policies,
};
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

    /// All members and groups, as current as the result of `key_holder`.
    #[boxed]
    pub(crate) async fn current_members(&self) -> Result<Arc<Members>, ObjectError> {
        let changes = self.rows.look_up(query::UserChanges {}, |_| false).await?;
        if let Some(members) = self.identities.members_since(changes) {
            return Ok(members);
        }
        // Anonymous clients can cause this read, so concurrent callers share one.
        let _turn = self.identities.reading.lock().await;
        if let Some(members) = self.identities.members_since(changes) {
            return Ok(members);
        }
        let query = ((query::AllMembers {}, query::Groups {}), query::UserChanges {});
        let ((rows, groups), changes) = self.rows.look_up(query, |_| false).await?;
        let members = Arc::new(Members { rows, groups });
        self.identities.remember_members(changes, Arc::clone(&members));
        Ok(members)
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
        if let Some(found) = self.people()?.by_id.get(id) {
            return Ok(Some(Arc::clone(found)));
        }
        // The row of a member is stored under its id.
        let row = queries::user(&self.rows.local_view(PartitionId::CATALOG)?, id).map_err(index_error)?;
        let user = row.filter(|row| row.profile.is_member() && row.profile.kind == MemberKind::User);
        Ok(user.map(|user| Arc::new(with_policies(user, Vec::new()))))
    }

    /// All principals that a policy can name: active users and roles. Each role is represented as a session of that
    /// role. The fields `policies` and `tags` are left empty.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    #[boxed]
    pub async fn principals(&self) -> Result<Vec<Identity>, ObjectError> {
        let members = self.current_members().await?;
        let named = members.rows.iter().filter(|row| matches!(row.profile.kind, MemberKind::User | MemberKind::Role));
        let identity = |row: &UserRow| {
            let role_session = (row.profile.kind == MemberKind::Role).then(String::new);
            Identity { role_session, tags: Default::default(), ..with_policies(row.clone(), Vec::new()) }
        };
        Ok(std::iter::once(Identity::clone(self.administrator())).chain(named.map(identity)).collect())
    }

    /// The active user with an e-mail address.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    pub fn identity_by_email(&self, email: &str) -> Result<Option<Arc<Identity>>, ObjectError> {
        let people = self.people()?;
        Ok(people.id_by_email.get(&email.to_lowercase()).and_then(|id| people.by_id.get(id)).cloned())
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
        let people = self.people()?;
        let quota = |id: &str| Some((id.to_owned(), people.by_id.get(id)?.name.clone(), *people.quotas.get(id)?));
        let drivers = people.drivers.get(id).into_iter().flatten().map(String::as_str);
        Ok([id].into_iter().chain(drivers).filter_map(quota).collect())
    }

    /// The ids of the accounts that the quota of this one covers: itself, and for a driver those that it manages.
    pub fn covered_accounts(&self, id: &str) -> Result<BTreeSet<String>, ObjectError> {
        let people = self.people()?;
        let managed = people.drivers.iter().filter(|(_, drivers)| drivers.iter().any(|driver| driver == id));
        Ok(managed.map(|(account, _)| account.clone()).chain([id.to_owned()]).collect())
    }

    fn people(&self) -> Result<Arc<UserDirectory>, ObjectError> {
        let view = self.rows.local_view(PartitionId::CATALOG)?;
        let changes = queries::user_changes(&view).map_err(index_error)?;
        if let Some(people) = self.identities.at(changes, |remembered| remembered.people.clone()) {
            return Ok(people);
        }
        let mut people = UserDirectory::default();
        people.by_id.insert(self.administrator().id.clone(), Arc::clone(self.administrator()));
        let users = queries::users_of_administrator(&view).map_err(index_error)?;
        for driver in users.iter().filter(|user| user.profile.driver) {
            for account in users.iter().filter(|user| user.is_account_of_driver(&driver.name)) {
                people.drivers.entry(account.profile.id.clone()).or_default().push(driver.profile.id.clone());
            }
        }
        for user in users {
            let quota = Quota::of_user(&user);
            if quota != Quota::default() {
                people.quotas.insert(user.profile.id.clone(), quota);
            }
            let identity = Arc::new(with_policies(user, Vec::new())); // identity only, without rights
            if let Some(email) = &identity.email {
                people.id_by_email.insert(email.to_lowercase(), identity.id.clone());
            }
            people.by_id.insert(identity.id.clone(), identity);
        }
        let people = Arc::new(people);
        self.identities.at(changes, |remembered| remembered.people = Some(Arc::clone(&people)));
        Ok(people)
    }
}
