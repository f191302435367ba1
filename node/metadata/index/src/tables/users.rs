//! The rows of users and groups in the catalog, the partition that stores buckets and users.
//!
//! A *register* is a value with the timestamp (stamp) of its last change. The row of a user has one register for the
//! profile, and one for each access key, policy, attached managed policy and group membership. Two rows merge register
//! by register, so access keys created concurrently in two datacenters are both kept. An account can create users,
//! groups, roles and policies with the IAM API. These are called members of the account. Each member is stored as a
//! `UserRow`, and `MemberKind` gives its kind. The key of such a row is the member's unique id, so the key does not
//! change when the member is renamed.
//!
//! Invariants: a row is never removed, because a merge could not distinguish a removed row from one that has not
//! arrived yet; secrets are stored only after the gateway has sealed (encrypted) them, and never appear in `Debug`
//! output.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use meridian_types::Stamp;
use meridian_types::encoding::{FieldSince, VariantSince};
use serde::{Deserialize, Serialize};

use crate::creations::Creation;
use crate::record::row;

/// The maximum number of registers of one kind (access keys, policies, memberships) per row. Removed registers count
/// too.
pub const REGISTERS_MAX: usize = 256;
/// The most bytes that the members of one account take in the catalog.
pub const ACCOUNT_SIZE_MAX: u64 = 4 << 20;

/// An encrypted secret key. `Debug` prints dots instead of the value.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// A value with the stamp of its last change; `None` means removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Register<T> {
    pub value: Option<T>,
    pub changed: Stamp,
}

/// Registers by name.
pub type Registers<T> = BTreeMap<String, Register<T>>;

/// The registers that have a value.
pub fn present<T>(registers: &Registers<T>) -> impl Iterator<Item = (&str, &T)> {
    registers.iter().filter_map(|(name, register)| Some((name.as_str(), register.value.as_ref()?)))
}

/// Copies each register of `other` that is missing from `registers` or has a newer stamp.
pub(crate) fn join<T: Clone>(registers: &mut Registers<T>, other: &Registers<T>) {
    for (name, theirs) in other {
        if registers.get(name).is_none_or(|ours| ours.changed < theirs.changed) {
            registers.insert(name.clone(), theirs.clone());
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessKey {
    pub secret_key: Secret,
    pub active: bool,
    pub created_unix_ms: u64,
    /// The disablings of its user and its account that had ended when it was created; see `Standing`.
    pub after: Vec<Stamp>,
}

/// The last disabling of a user. That of an account applies to everything in the account.
///
/// A *credential* is an access key, a role or a provider. One that existed during a disabling stays dead afterwards,
/// unless it is revived by name. So does one that a datacenter has created before it learnt of the disabling, because
/// the disabling is missing in its list `after` (`disabling-ends-credentials`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// False once the user is enabled again.
    pub is_disabled: bool,
    pub disabled: Stamp,
    /// Access keys, and the ids of roles and providers.
    pub revived: BTreeSet<String>,
}

impl Standing {
    /// Whether a credential works that was created after these disablings.
    pub fn admits(&self, credential: &str, after: &[Stamp]) -> bool {
        !self.is_disabled && (after.contains(&self.disabled) || self.revived.contains(credential))
    }

    /// Whether a session works that was issued at this time, in milliseconds since the Unix epoch.
    pub fn admits_session(&self, issued_unix_ms: u64) -> bool {
        !self.is_disabled && issued_unix_ms > self.disabled.timestamp.unix_ms()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum UserState {
    #[default]
    Active,
    /// The user or group is deleted. Its row is kept, because a removed row would look like a row that has not been
    /// replicated yet.
    Deleted,
}

/// The kind of a row. Discriminants are on disk: never reuse one, add new ones at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum MemberKind {
    #[default]
    User,
    /// A group of an account. It has policies and no access keys. Each user in the group has the group's id in
    /// `UserRow::groups`.
    Group,
    /// A role of an account. Its trust policy defines who may assume it.
    Role,
    /// A policy that an account manages.
    Policy,
    /// An OpenID Connect provider that an account trusts.
    Provider,
}

impl MemberKind {
    /// The most members of this kind that an account may have: the default quotas of IAM.
    pub fn in_account_max(self) -> usize {
        match self {
            Self::User => 5000,
            Self::Group => 300,
            Self::Role => 1000,
            Self::Policy => 1500,
            Self::Provider => 100,
        }
    }
}

/// The identity of a user.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Profile {
    /// The canonical id that S3 shows as the owner.
    pub id: String,
    pub display_name: String,
    pub email: Option<String>,
    pub tenant: Option<String>,
    /// The canonical id of the account that this user belongs to. `None` if the user is itself an account.
    pub account: Option<String>,
    /// May use the admin API.
    pub admin: bool,
    /// May manage the accounts whose names begin with its own and a dot, and their buckets.
    pub driver: bool,
    pub state: UserState,
    pub created_unix_ms: u64,
    pub kind: MemberKind,
    /// The IAM path: begins and ends with a slash. Empty for rows created through the admin API.
    pub path: String,
    pub tags: BTreeMap<String, String>,
    /// The description of a role or a managed policy.
    pub description: Option<String>,
    /// The trust policy of a role, the document of a managed policy, the settings of a provider, or the quota of an
    /// account.
    pub document: Option<String>,
    /// The maximum duration of a role's sessions, in seconds. It is 0 if the row is not a role.
    pub session_s_max: u32,
    /// Of a member: the disabling of its account that had ended when it was created; see `Standing`.
    pub after: Vec<Stamp>,
}

impl Profile {
    /// Whether `name` is this member's name within its account; names are case-insensitive.
    pub fn is_called(&self, name: &str) -> bool {
        self.display_name.to_lowercase() == name.to_lowercase()
    }

    /// Whether an account created this row with the IAM API.
    pub fn is_member(&self) -> bool {
        !self.path.is_empty()
    }
}

/// A user. For each register the greater stamp wins; `updated` is the greatest stamp of all registers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserRow {
    pub name: String,
    pub profile: Profile,
    /// The last change of the profile.
    pub profile_changed: Stamp,
    pub access_keys: Registers<AccessKey>,
    /// Policy documents by name.
    pub policies: Registers<String>,
    /// ARNs of managed policies.
    pub attached: Registers<()>,
    /// Names of groups, or ids of an account's groups.
    pub groups: Registers<()>,
    /// It has no value if the user was never disabled.
    pub standing: Register<Standing>,
    pub updated: Stamp,
    /// `None` for a member, whose row has a random name, and for a user of feature level 1.
    #[serde(with = "FieldSince::<2>")]
    pub creation: Option<Creation>,
}

impl UserRow {
    /// Whether another user has the name under which this one was created (`no-shared-name`).
    pub fn is_set_aside(&self) -> bool {
        self.creation.as_ref().is_some_and(|creation| creation.lost_to.is_some())
    }

    /// The turn of the user that is created under this name after this one.
    pub(crate) fn next_turn(&self) -> u32 {
        self.creation.as_ref().map_or(0, |creation| creation.turn).saturating_add(1)
    }

    /// Whether the driver of this name may manage the row, if it also manages its account.
    pub fn is_named_after_driver(&self, driver: &str) -> bool {
        let has_prefix = self.name.strip_prefix(driver).is_some_and(|rest| rest.starts_with('.'));
        has_prefix && !self.profile.admin && !self.profile.driver
    }

    /// Whether this is an account that the driver of this name manages.
    pub fn is_account_of_driver(&self, driver: &str) -> bool {
        self.account() == self.profile.id && self.is_named_after_driver(driver)
    }

    pub fn is_active(&self) -> bool {
        self.profile.state == UserState::Active
    }

    /// The canonical id of the user's account. This account owns everything that the user creates.
    pub fn account(&self) -> &str {
        self.profile.account.as_deref().unwrap_or(&self.profile.id)
    }
}

/// A group of users. The row holds the policies that apply to all users in the group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRow {
    pub name: String,
    pub state: UserState,
    pub state_changed: Stamp,
    pub policies: Registers<String>,
    pub updated: Stamp,
}

impl GroupRow {
    pub fn is_active(&self) -> bool {
        self.state == UserState::Active
    }
}

/// A change of one user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserChange {
    /// Refused while an active user has the name, the id or the e-mail. If a deleted user had the same name, the access
    /// keys and policies of the deleted user are removed.
    Create {
        profile: Profile,
        access_key: Option<(String, AccessKey)>,
    },
    /// Replaces the profile, except for the id, the state and the facts of its creation.
    Profile(Profile),
    /// Refused while another user has the access key.
    PutAccessKey {
        access_key: String,
        key: AccessKey,
    },
    SetAccessKeyActive {
        access_key: String,
        active: bool,
    },
    DeleteAccessKey {
        access_key: String,
    },
    /// Sets a policy. If `document` is `None`, removes the policy.
    Policy {
        name: String,
        document: Option<String>,
    },
    Group {
        name: String,
        member: bool,
    },
    Delete,
    Attach {
        arn: String,
        attached: bool,
    },
    /// Replaces the sealed secret key `from` with `to`. Both contain the same secret, sealed under different versions
    /// of the cluster key. Refused if the stored value is no longer `from`.
    ResealAccessKey {
        access_key: String,
        from: Secret,
        to: Secret,
    },
    /// Ends all credentials of the user, and of the account if the user is one.
    Disable,
    /// Ends a disabling, and revives these credentials in addition to those that are revived already.
    Enable {
        revived: Vec<String>,
    },
}

/// A change of one group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupChange {
    Create,
    /// Sets a policy. If `document` is `None`, removes the policy.
    Policy {
        name: String,
        document: Option<String>,
    },
    Delete,
}

/// Why a change of a user or group was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserRefusal {
    Exists,
    NotFound,
    AccessKeyTaken,
    NoSuchAccessKey,
    IdTaken,
    EmailTaken,
    NoSuchPolicy,
    NoSuchGroup,
    /// More registers than a row may have.
    TooMany,
    /// A name, id or access key is empty or contains a NUL byte.
    Malformed,
    /// The account has too many members of this kind, or they are too large.
    AccountFull,
    /// The row would exceed `USER_ROW_SIZE_MAX`.
    #[serde(serialize_with = "VariantSince::<2>::unit")]
    TooLarge,
}

row!(UserRow, UserRow);
row!(GroupRow, GroupRow);

/// Merges two rows of one user. The profile and each access key, inline policy, attached policy and group membership
/// have a stamp of their own. For each of them, the value with the greater stamp wins. But the deletion of a user
/// with a creation is final. Both rows must have the same creation, or none.
pub fn merge_user(existing: Option<&UserRow>, incoming: &UserRow) -> UserRow {
    let mut merged = incoming.clone();
    let Some(existing) = existing else { return merged };
    merged.creation = Creation::joined(existing.creation.as_ref(), incoming.creation.as_ref());
    let rank = |row: &UserRow| (row.creation.is_some() && !row.is_active(), row.profile_changed);
    if rank(existing) > rank(incoming) {
        merged.profile = existing.profile.clone();
        merged.profile_changed = existing.profile_changed;
    }
    if existing.standing.changed > incoming.standing.changed {
        merged.standing = existing.standing.clone();
    }
    join(&mut merged.access_keys, &existing.access_keys);
    join(&mut merged.policies, &existing.policies);
    join(&mut merged.attached, &existing.attached);
    join(&mut merged.groups, &existing.groups);
    merged.updated = merged.updated.max(existing.updated);
    merged
}

/// Merges two rows of one group. For the group's state and for each policy, the value with the greater stamp wins.
pub fn merge_group(existing: Option<&GroupRow>, incoming: &GroupRow) -> GroupRow {
    let mut merged = incoming.clone();
    let Some(existing) = existing else { return merged };
    if existing.state_changed > incoming.state_changed {
        (merged.state, merged.state_changed) = (existing.state, existing.state_changed);
    }
    join(&mut merged.policies, &existing.policies);
    merged.updated = merged.updated.max(existing.updated);
    merged
}
