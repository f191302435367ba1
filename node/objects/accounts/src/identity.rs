//! The identity and the policies of a user, and the cache of identities that `lookup` fills.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_env::Cache;
use meridian_index::query::{Group, Rights};
use meridian_index::{GroupRow, MemberKind, UserRow, present};
use meridian_rows::ObjectError;
use meridian_sigv4::SecretKey;
use parking_lot::Mutex;

use crate::managed_policies::managed_policy;
use crate::quota::Quota;

/// A tag with this prefix is a condition key, named by the rest. Clients can't set tags that begin with `aws:`.
pub const CONDITION_TAG: &str = "aws:Key/";

/// Why an identity from outside is not accepted.
#[derive(Debug, thiserror::Error)]
pub enum SignOnError {
    /// The token or the password is wrong.
    #[error("{0}")]
    Invalid(String),
    #[error("the token has expired")]
    Expired,
    /// The user is known, but has no rights here.
    #[error("{0}")]
    Denied(String),
    /// The provider or the directory can't be used now.
    #[error("{0}")]
    Unreachable(String),
    #[error(transparent)]
    Catalog(#[from] ObjectError),
}

/// The rows that the names of groups and policies from outside may refer to.
#[derive(Debug)]
pub(crate) struct Members {
    pub rows: Vec<UserRow>,
    pub groups: Vec<GroupRow>,
}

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
    pub(crate) fn administrator(account: String) -> Self {
        let name = ADMINISTRATOR.to_owned();
        Self {
            id: account.clone(),
            display_name: name.clone(),
            account,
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

    /// The name of the user or the role. For a user from single sign-on, it is the user's name there.
    pub fn audited_name(&self) -> &str {
        if self.role_session.is_some() && self.name.contains(':') { &self.display_name } else { &self.name }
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

/// The most entries in each cache.
const IDENTITIES_MAX: usize = 4096;

#[derive(Default)]
pub(crate) struct Remembered {
    /// The catalog's count of changes when these entries were cached. They are valid until that count changes.
    changes: u64,
    pub(crate) keys: Cache<String, KeyHolder, IDENTITIES_MAX>,
    /// By canonical id.
    pub(crate) users: Cache<String, Option<Arc<Identity>>, IDENTITIES_MAX>,
    pub(crate) quotas: Cache<String, Vec<(String, String, Quota)>, IDENTITIES_MAX>,
}

/// The look-ups cached since users last changed.
#[derive(Default)]
pub(crate) struct Identities {
    remembered: Mutex<Remembered>,
    /// The rows of all providers, with the catalog's count of changes when they were read.
    providers: Mutex<Option<(u64, Arc<[UserRow]>)>>,
    /// Locked while the providers are read.
    pub reading: tokio::sync::Mutex<()>,
}

impl Identities {
    /// The providers, if they were read at this count of changes or later.
    pub(crate) fn providers_since(&self, changes: u64) -> Option<Arc<[UserRow]>> {
        self.providers.lock().as_ref().filter(|(read, _)| *read >= changes).map(|(_, rows)| Arc::clone(rows))
    }

    pub(crate) fn remember_providers(&self, changes: u64, rows: Arc<[UserRow]>) {
        *self.providers.lock() = Some((changes, rows));
    }

    pub(crate) fn at<T>(&self, changes: u64, read: impl FnOnce(&mut Remembered) -> T) -> T {
        let mut remembered = self.remembered.lock();
        if remembered.changes != changes {
            *remembered = Remembered { changes, ..Remembered::default() };
        }
        read(&mut remembered)
    }
}

pub(crate) fn identity(rights: Rights) -> Identity {
    let policies = documents(&rights).into_iter().map(|(_, text)| text).collect();
    with_policies(rights.user, policies)
}

pub(crate) fn with_policies(user: UserRow, policies: Vec<Arc<str>>) -> Identity {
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
pub(crate) fn documents(rights: &Rights) -> Vec<(String, Arc<str>)> {
    documents_of(Some(&rights.user), &rights.groups, Vec::new(), &rights.policies)
}

/// Like `documents`. `attached` has the ARNs of further policies, and `custom` the rows of those that are not built in.
pub(crate) fn documents_of(
    row: Option<&UserRow>,
    groups: &[Group],
    mut attached: Vec<String>,
    custom: &[UserRow],
) -> Vec<(String, Arc<str>)> {
    let policy = |name: &str, text: &str| (format!("policy {name}"), Arc::from(text));
    let of_group = |group: &str, name: &str, text: &str| (format!("policy {name} of group {group}"), Arc::from(text));
    let mut policies: Vec<(String, Arc<str>)> = Vec::new();
    if let Some(row) = row {
        policies.extend(present(&row.policies).map(|(name, text)| policy(name, text)));
        attached.extend(present(&row.attached).map(|(arn, ())| arn.to_owned()));
    }
    for group in groups {
        match group {
            Group::Member(group) => {
                let shown = &group.profile.display_name;
                policies.extend(present(&group.policies).map(|(name, text)| of_group(shown, name, text)));
                attached.extend(present(&group.attached).map(|(arn, ())| arn.to_owned()));
            }
            Group::Plain(name, group) => {
                policies.extend(present(&group.policies).map(|(policy, text)| of_group(name, policy, text)));
            }
        }
    }
    let managed = attached.iter().filter_map(|arn| managed_policy(arn));
    policies.extend(managed.map(|managed| policy(managed.name, managed.document)));
    let custom = custom.iter().filter(|row| row.profile.kind == MemberKind::Policy);
    let wanted = custom.filter(|row| attached.contains(&policy_arn(row)));
    policies.extend(wanted.filter_map(|row| Some(policy(&row.profile.display_name, row.profile.document.as_deref()?))));
    policies
}

/// The name and id of the cluster's initial user. The access key of this user is stored in the nodes' secrets.
pub const ADMINISTRATOR: &str = "admin";
