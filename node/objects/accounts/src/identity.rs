//! Maps access keys, canonical ids and e-mail addresses to users. Every request needs these look-ups, so they are
//! cached.
//!
//! The catalog (the partition that stores buckets and users) counts the changes of users and groups, whichever node
//! made them. The cache is discarded when that count changes.
//!
//! Invariants: an access key that is absent from this node's replica of the catalog is looked up linearizably before it
//! is reported as unknown; at most `IDENTITIES_MAX` keys are cached.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use meridian_index::kv::KvRead;
use meridian_index::{MemberKind, UserRow, present, queries};
use meridian_partitions::ReadView;
use meridian_sigv4::{Purpose, SealError, SecretKey};
use meridian_types::PartitionId;
use parking_lot::Mutex;

use crate::managed_policies::managed_policy;
use crate::objects::Inner;
use crate::propose::meta_error;
use crate::quota::Quota;
use crate::read_row::index_error;
use crate::session::check_key_version;
use crate::user::{ADMINISTRATOR, unsealed_text};
use crate::{ObjectError, Objects};

/// The maximum number of cached access keys. If the cache is full when a key is added, all cached keys are removed
/// first.
const IDENTITIES_MAX: usize = 4096;

/// The data of a user that is needed to process and authorize a request.
#[derive(Debug, Clone)]
pub struct Identity {
    pub name: String,
    /// The canonical id.
    pub id: String,
    pub display_name: String,
    pub email: Option<String>,
    pub tenant: Option<String>,
    /// The canonical id of the account that owns what the user creates.
    pub account: String,
    pub admin: bool,
    /// The user's IAM path within the account, with slashes at both ends; empty for users created by the administrator.
    pub path: String,
    /// The policy documents that apply to the user: its inline policies, its attached policies, and the policies of its
    /// groups.
    pub policies: Vec<Arc<str>>,
    pub created_unix_ms: u64,
    /// The tags of the user and of its session.
    pub tags: BTreeMap<String, String>,
    /// The session name, if the caller has assumed a role. `name` and `path` are then those of the role.
    pub role_session: Option<String>,
}

impl Identity {
    /// The administrator, a user that is created together with the cluster.
    pub fn administrator() -> Self {
        let name = ADMINISTRATOR.to_owned();
        Self {
            id: name.clone(),
            display_name: name.clone(),
            account: name.clone(),
            name,
            email: None,
            tenant: None,
            admin: true,
            path: String::new(),
            policies: Vec::new(),
            created_unix_ms: 0,
            tags: BTreeMap::new(),
            role_session: None,
        }
    }

    /// Whether this user is itself an account. An account has all rights to its own resources.
    pub fn is_account(&self) -> bool {
        self.account == self.id
    }

    /// Whether this user was created by an account through the IAM API.
    pub fn is_member(&self) -> bool {
        !self.path.is_empty()
    }

    /// The user's ARN in policies and IAM responses.
    pub fn arn(&self) -> String {
        if let Some(session) = &self.role_session {
            return format!("arn:aws:sts::{}:assumed-role/{}/{session}", self.account, self.name);
        }
        match self.is_account() {
            true => format!("arn:aws:iam::{}:root", self.account),
            false if self.path.is_empty() => format!("arn:aws:iam::{}:user/{}", self.account, self.name),
            false => format!("arn:aws:iam::{}:user{}{}", self.account, self.path, self.name),
        }
    }
}

/// The ARN of a policy that an account manages.
pub fn policy_arn(row: &UserRow) -> String {
    format!("arn:aws:iam::{}:policy{}{}", row.account(), row.profile.path, row.profile.display_name)
}

/// The user and the secret of a currently valid access key.
#[derive(Debug, Clone)]
pub struct KeyHolder {
    pub identity: Arc<Identity>,
    pub secret_key: SecretKey,
}

/// A user with the names of its policies. It is used to explain why a request is allowed or denied.
#[derive(Debug, Clone)]
pub struct ExplainedUser {
    pub identity: Arc<Identity>,
    /// The name of each document in `identity.policies`.
    pub policies: Vec<String>,
}

/// All users by canonical id and by e-mail address.
#[derive(Debug, Default)]
struct UserDirectory {
    by_id: HashMap<String, Arc<Identity>>,
    id_by_email: HashMap<String, String>,
    /// The quotas of the accounts that have one, by canonical id.
    quotas: HashMap<String, Quota>,
}

#[derive(Default)]
struct Remembered {
    /// The catalog's count of changes when these entries were cached. They are valid until that count changes.
    changes: u64,
    keys: HashMap<String, KeyHolder>,
    people: Option<Arc<UserDirectory>>,
}

/// The look-ups cached since users last changed.
#[derive(Default)]
pub(crate) struct Identities(Mutex<Remembered>);

impl Identities {
    fn at<T>(&self, changes: u64, read: impl FnOnce(&mut Remembered) -> T) -> T {
        let mut remembered = self.0.lock();
        if remembered.changes != changes {
            *remembered = Remembered { changes, ..Remembered::default() };
        }
        read(&mut remembered)
    }
}

impl Objects {
    /// The user of an access key; `None` when there is no such key, or when the key or its user is disabled.
    ///
    /// # Errors
    /// `Unavailable` when the catalog can't be read; `Storage` for a secret that was not sealed by this cluster.
    pub async fn key_holder(&self, access_key: &str) -> Result<Option<KeyHolder>, ObjectError> {
        let inner = &self.inner;
        check_key_version(&inner.config.cluster_keys, access_key)?;
        let view = inner.meta.local_view(PartitionId::CATALOG).map_err(meta_error)?;
        let changes = queries::user_changes(&view).map_err(index_error)?;
        if let Some(found) = inner.identities.at(changes, |remembered| remembered.keys.get(access_key).cloned()) {
            return Ok(Some(found));
        }
        let (view, found) = match inner.look_up(&view, access_key)? {
            Some(found) => (ReadView::Here(view), Some(found)),
            None => {
                let view = inner.read(PartitionId::CATALOG).await?;
                let found = inner.look_up(&view, access_key)?;
                (view, found)
            }
        };
        if let Some(found) = &found {
            let changes = queries::user_changes(&view).map_err(index_error)?;
            inner.identities.at(changes, |remembered| {
                if remembered.keys.len() >= IDENTITIES_MAX {
                    remembered.keys.clear();
                }
                remembered.keys.insert(access_key.to_owned(), found.clone());
            });
        }
        Ok(found)
    }

    /// A user with all policies that apply to it.
    ///
    /// # Errors
    /// `UserRefused` if there is no user with this name; `Unavailable`, `Storage`.
    pub async fn explained_user(&self, name: &str) -> Result<ExplainedUser, ObjectError> {
        if name == ADMINISTRATOR {
            return Ok(ExplainedUser { identity: Arc::new(Identity::administrator()), policies: Vec::new() });
        }
        let row = self.existing_user(name).await?;
        let view = self.inner.read(PartitionId::CATALOG).await?;
        let (policies, texts) = documents(&view, &row)?.into_iter().unzip();
        Ok(ExplainedUser { identity: Arc::new(with_policies(row, texts)), policies })
    }

    /// The active user with this canonical id. It is read from this node's replica of the catalog, which may lag.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    pub fn identity_by_id(&self, id: &str) -> Result<Option<Arc<Identity>>, ObjectError> {
        Ok(self.inner.people()?.by_id.get(id).cloned())
    }

    /// All principals that a policy can name: active users and roles. Each role is represented as a session of that
    /// role. The field `policies` is left empty.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    pub async fn principals(&self) -> Result<Vec<Identity>, ObjectError> {
        let rows = self.all_members().await?;
        let named = rows.into_iter().filter(|row| matches!(row.profile.kind, MemberKind::User | MemberKind::Role));
        let identity = |row: UserRow| {
            let role_session = (row.profile.kind == MemberKind::Role).then(String::new);
            Identity { role_session, ..with_policies(row, Vec::new()) }
        };
        Ok(std::iter::once(Identity::administrator()).chain(named.map(identity)).collect())
    }

    /// The active user with an e-mail address.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    pub fn identity_by_email(&self, email: &str) -> Result<Option<Arc<Identity>>, ObjectError> {
        let people = self.inner.people()?;
        Ok(people.id_by_email.get(&email.to_lowercase()).and_then(|id| people.by_id.get(id)).cloned())
    }
}

impl Inner {
    fn look_up(&self, view: &impl KvRead, access_key: &str) -> Result<Option<KeyHolder>, ObjectError> {
        let Some(user) = queries::user_by_access_key(view, access_key).map_err(index_error)? else { return Ok(None) };
        if !has_account(view, &user)? {
            return Ok(None); // its account was deleted
        }
        let key = user.access_keys.get(access_key).and_then(|register| register.value.as_ref());
        let Some(key) = key.filter(|key| key.active) else { return Ok(None) };
        let damaged = |what: &str| ObjectError::Storage(format!("the secret of user {}: {what}", user.name));
        let sealed = unsealed_text(&key.secret_key).ok_or_else(|| damaged("is not base64"))?;
        let opened = self.config.cluster_keys.open(Purpose::SecretKey, access_key, &sealed);
        let opened = opened.map_err(|error| match error {
            // The version of the cluster key that sealed this secret was retired. The secret has been sealed again with
            // another version, but the updated user row has not arrived here yet.
            SealError::UnknownKey(_) | SealError::RetiredKey(_) => ObjectError::unavailable(error.to_string()),
            _ => damaged(&error.to_string()),
        })?;
        let secret = std::str::from_utf8(&opened).map_err(|_| damaged("is not text"))?;
        let secret_key = SecretKey::new(secret);
        let identity = Arc::new(identity(view, user)?);
        Ok(Some(KeyHolder { identity, secret_key }))
    }

    /// The name of an account and its quota, if it has one.
    pub(crate) fn quota_of_account(&self, id: &str) -> Result<Option<(String, Quota)>, ObjectError> {
        let people = self.people()?;
        let Some(quota) = people.quotas.get(id) else { return Ok(None) };
        Ok(people.by_id.get(id).map(|identity| (identity.name.clone(), *quota)))
    }

    fn people(&self) -> Result<Arc<UserDirectory>, ObjectError> {
        let view = self.meta.local_view(PartitionId::CATALOG).map_err(meta_error)?;
        let changes = queries::user_changes(&view).map_err(index_error)?;
        if let Some(people) = self.identities.at(changes, |remembered| remembered.people.clone()) {
            return Ok(people);
        }
        let mut people = UserDirectory::default();
        people.by_id.insert(ADMINISTRATOR.to_owned(), Arc::new(Identity::administrator()));
        for user in queries::users(&view).map_err(index_error)? {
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

/// Whether the account that a user belongs to still exists.
fn has_account(view: &impl KvRead, user: &UserRow) -> Result<bool, ObjectError> {
    let account = user.account();
    if account == user.profile.id || account == ADMINISTRATOR || !user.profile.is_member() {
        return Ok(true);
    }
    let users = queries::users(view).map_err(index_error)?;
    Ok(users.iter().any(|other| other.profile.id == account))
}

pub(crate) fn identity(view: &impl KvRead, user: UserRow) -> Result<Identity, ObjectError> {
    let policies = documents(view, &user)?.into_iter().map(|(_, text)| text).collect();
    Ok(with_policies(user, policies))
}

fn with_policies(user: UserRow, policies: Vec<Arc<str>>) -> Identity {
    let account = user.account().to_owned();
    let profile = user.profile;
    // A user that was created through the IAM API is stored under its unique id, not its name. Its name within the
    // account is stored as the display name.
    let name = if profile.is_member() { profile.display_name.clone() } else { user.name };
    Identity {
        name,
        id: profile.id,
        display_name: profile.display_name,
        email: profile.email,
        tenant: profile.tenant,
        account,
        admin: profile.admin,
        path: profile.path,
        policies,
        created_unix_ms: profile.created_unix_ms,
        tags: profile.tags,
        role_session: None,
    }
}

/// Returns the name and the document of each policy of a user or role. This includes attached policies and the policies
/// of the user's groups. An attached policy that does not exist has no effect.
fn documents(view: &impl KvRead, row: &UserRow) -> Result<Vec<(String, Arc<str>)>, ObjectError> {
    let policy = |name: &str, text: &str| (format!("policy {name}"), Arc::from(text));
    let of_group = |group: &str, name: &str, text: &str| (format!("policy {name} of group {group}"), Arc::from(text));
    let mut policies: Vec<(String, Arc<str>)> = present(&row.policies).map(|(name, text)| policy(name, text)).collect();
    let mut attached: Vec<String> = present(&row.attached).map(|(arn, ())| arn.to_owned()).collect();
    for (name, ()) in present(&row.groups) {
        if let Some(group) = queries::user(view, name).map_err(index_error)? {
            let shown = &group.profile.display_name;
            policies.extend(present(&group.policies).map(|(name, text)| of_group(shown, name, text)));
            attached.extend(present(&group.attached).map(|(arn, ())| arn.to_owned()));
        } else if let Some(group) = queries::group(view, name).map_err(index_error)? {
            policies.extend(present(&group.policies).map(|(policy, text)| of_group(name, policy, text)));
        }
    }
    let managed = attached.iter().filter_map(|arn| managed_policy(arn));
    policies.extend(managed.map(|managed| policy(managed.name, managed.document)));
    if attached.iter().any(|arn| managed_policy(arn).is_none()) {
        let rows = queries::all_members(view).map_err(index_error)?;
        let managed = rows.iter().filter(|row| row.profile.kind == MemberKind::Policy);
        let wanted = managed.filter(|row| attached.contains(&policy_arn(row)));
        policies
            .extend(wanted.filter_map(|row| Some(policy(&row.profile.display_name, row.profile.document.as_deref()?))));
    }
    Ok(policies)
}
