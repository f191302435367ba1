//! Users and groups: creates, changes and lists them, and looks up users by name.
//!
//! Signatures and policies are checked by the gateways, not here. Secret keys are created and sealed (encrypted) here.
//! A secret key is returned in plain text only once, to the caller that creates it. The module `identity` looks up
//! access keys for requests.
//!
//! Invariants: a secret key is always sealed before it is written to the catalog, the partition that stores users.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use meridian_boxed::boxed;
use meridian_env::entropy;
use meridian_index::{
    AccessKey, CatalogOperation, GroupChange, GroupRow, MemberKind, Outcome, Profile, Secret, UserChange, UserRefusal,
    UserRow, query,
};
use meridian_rows::{ObjectError, unexpected};
use meridian_sigv4::{NONCE_LENGTH, Purpose};
use meridian_types::{PartitionId, Timestamp, is_aside_name};

use crate::accounts::Accounts;
use crate::disabling::Standings;
use crate::identity::ADMINISTRATOR;
use crate::key_format::is_session_key;
use crate::quota::{Quota, is_account};

/// The most users that one query of the catalog returns.
const USERS_IN_PAGE_MAX: usize = 256;

/// The maximum lengths, in characters, of an access key and a secret key that are supplied by the caller. Unlike IAM,
/// Meridian also accepts very short keys.
const ACCESS_KEY_LENGTH_MAX: usize = 128;
const SECRET_KEY_LENGTH_MAX: usize = 256;
/// The maximum length of names and ids, in bytes.
const TEXT_LENGTH_MAX: usize = 256;

/// A user to be created; missing values are generated.
#[derive(Debug, Clone, Default)]
pub struct NewUser {
    pub name: String,
    pub id: Option<String>,
    pub display_name: Option<String>,
    pub email: Option<String>,
    pub tenant: Option<String>,
    /// The account that the user belongs to. With `None`, the user is an account of its own.
    pub account: Option<String>,
    pub admin: bool,
    /// As in `Profile`.
    pub driver: bool,
    pub key: NewKey,
}

/// The access key that a user gets.
#[derive(Debug, Clone, Default)]
pub enum NewKey {
    #[default]
    Generated,
    Given(PlainKey),
    None,
}

/// An access key with its secret in plain text.
#[derive(Clone)]
pub struct PlainKey {
    pub access_key: String,
    pub secret_key: String,
}

impl fmt::Debug for PlainKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PlainKey").field("access_key", &self.access_key).finish_non_exhaustive()
    }
}

impl Accounts {
    /// # Errors
    /// `UserRefused` when the name, id, e-mail address or access key is already in use; `InvalidArgument`, `Busy`,
    /// `Unavailable`.
    #[boxed]
    pub async fn create_user(&self, new: NewUser) -> Result<(UserRow, Option<PlainKey>), ObjectError> {
        let key = new.key.chosen()?;
        let id = new.id.unwrap_or_else(|| match new.account {
            Some(_) => hex::encode(entropy::secret::<32>()),
            None => new_account_id(),
        });
        for (argument, text) in [("name", &new.name), ("id", &id)] {
            check_text(argument, text)?;
        }
        if is_aside_name(&new.name) {
            return Err(invalid("name", "the ending `--taken-` with twelve digits is reserved: choose another name"));
        }
        if new.name == ADMINISTRATOR || id == ADMINISTRATOR || id == self.administrator().id {
            return Err(ObjectError::UserRefused { name: new.name, refusal: UserRefusal::Exists });
        }
        let account = match new.account {
            Some(account) => Some(self.account_of(account).await?),
            None => None,
        };
        let of_account = match &account {
            Some(account) => Standings::new(&self.account(account).await?),
            None => Standings::default(),
        };
        let profile = Profile {
            id,
            display_name: new.display_name.unwrap_or_else(|| new.name.clone()),
            email: new.email,
            tenant: new.tenant,
            account,
            admin: new.admin,
            driver: new.driver,
            created_unix_ms: self.rows.now_unix_ms(),
            ..Profile::default()
        };
        let access_key = key.as_ref().map(|key| (key.access_key.clone(), self.sealed(key, &of_account)));
        self.change_user(&new.name, UserChange::Create { profile, access_key }).await?;
        Ok((self.existing_user(&new.name).await?, key))
    }

    /// Resolves an account id or a user name to an account id.
    ///
    /// # Errors
    /// `InvalidArgument` if there is no such user; `Unavailable`.
    pub async fn account_of(&self, text: String) -> Result<String, ObjectError> {
        if text == ADMINISTRATOR || text == self.administrator().id {
            return Ok(self.administrator().id.clone());
        }
        let both = (query::Account { id: text.clone() }, query::User { name: text });
        let (by_id, by_name) = self.rows.query(PartitionId::CATALOG, both).await?;
        let found = by_id.or(by_name.filter(|row| row.profile.kind == MemberKind::User));
        let found = found.map(|row| row.account().to_owned());
        found.ok_or_else(|| invalid("account", "no user has this name or id: see `meridian user list`"))
    }

    /// Adds an access key to a user.
    ///
    /// # Errors
    /// `UserRefused`, `InvalidArgument`, `Busy`, `Unavailable`.
    #[boxed]
    pub async fn create_access_key(&self, name: &str, key: NewKey) -> Result<PlainKey, ObjectError> {
        let key = key.chosen()?.ok_or_else(|| invalid("access_key", "no key was requested"))?;
        let standings = self.standings(&self.existing_user(name).await?).await?;
        let (access_key, sealed) = (key.access_key.clone(), self.sealed(&key, &standings));
        self.change_user(name, UserChange::PutAccessKey { access_key, key: sealed }).await?;
        Ok(key)
    }

    /// # Errors
    /// `UserRefused`, `Busy`, `Unavailable`.
    #[boxed]
    pub async fn change_user(&self, name: &str, change: UserChange) -> Result<(), ObjectError> {
        let operation = CatalogOperation::ChangeUser { name: name.to_owned(), change: Box::new(change) };
        self.propose_user(name, operation).await
    }

    /// # Errors
    /// `UserRefused`, `Busy`, `Unavailable`.
    #[boxed]
    pub async fn change_group(&self, name: &str, change: GroupChange) -> Result<(), ObjectError> {
        // Providers name groups by paths, such as `/staff/storage`.
        check_text("name", &name.replace('/', "_"))
            .map_err(|_| invalid("name", "must be 1 to 256 bytes without control characters"))?;
        self.propose_user(name, CatalogOperation::ChangeGroup { name: name.to_owned(), change }).await
    }

    /// # Errors
    /// `Unavailable`.
    #[boxed]
    pub async fn user(&self, name: &str) -> Result<Option<UserRow>, ObjectError> {
        self.rows.query(PartitionId::CATALOG, query::User { name: name.to_owned() }).await
    }

    /// # Errors
    /// `UserRefused` with `NotFound`; `Unavailable`.
    pub async fn existing_user(&self, name: &str) -> Result<UserRow, ObjectError> {
        let refusal = UserRefusal::NotFound;
        self.user(name).await?.ok_or_else(|| ObjectError::UserRefused { name: name.to_owned(), refusal })
    }

    /// The first `limit` wanted users whose names begin with `prefix` and follow `after`, sorted by name. They are read
    /// in pages.
    ///
    /// # Errors
    /// `Unavailable`.
    pub async fn list_users(
        &self,
        prefix: &str,
        after: Option<String>,
        limit: usize,
        is_wanted: &(dyn Fn(&UserRow) -> bool + Sync),
    ) -> Result<Vec<UserRow>, ObjectError> {
        let mut asked = query::Users { prefix: prefix.to_owned(), after, limit: limit.min(USERS_IN_PAGE_MAX) };
        let mut found = Vec::new();
        while found.len() < limit {
            let page = self.rows.query(PartitionId::CATALOG, asked.clone()).await?;
            let is_last = page.len() < asked.limit;
            asked.after = page.last().map(|row| row.name.clone());
            asked.limit = (2 * asked.limit).min(USERS_IN_PAGE_MAX);
            found.extend(page.into_iter().filter(is_wanted));
            if is_last {
                break;
            }
        }
        found.truncate(limit);
        Ok(found)
    }

    /// The users whose names begin with that of a driver and a dot, sorted by name.
    ///
    /// # Errors
    /// `Unavailable`.
    pub async fn users_of_driver(&self, driver: &str) -> Result<Vec<UserRow>, ObjectError> {
        self.list_users(&format!("{driver}."), None, usize::MAX, &|_| true).await
    }

    /// All active groups, sorted by name.
    ///
    /// # Errors
    /// `Unavailable`.
    #[boxed]
    pub async fn list_groups(&self) -> Result<Vec<GroupRow>, ObjectError> {
        self.rows.query(PartitionId::CATALOG, query::Groups {}).await
    }

    /// Limits the total usage of all buckets of a user.
    ///
    /// # Errors
    /// `UserRefused` with `NotFound`; `InvalidArgument` for a user that belongs to another account, and so can't own
    /// buckets; `Busy`, `Unavailable`.
    #[boxed]
    pub async fn set_user_quota(&self, name: &str, quota: Quota) -> Result<UserRow, ObjectError> {
        let profile = self.existing_user(name).await?.profile;
        if !is_account(&profile) {
            let account = profile.account.unwrap_or_default();
            let reason =
                format!("{name} belongs to the account {account}, which owns its buckets: set the quota there");
            return Err(ObjectError::InvalidArgument { argument: "quota", reason });
        }
        self.change_user(name, UserChange::Profile(Profile { document: quota.text(), ..profile })).await?;
        self.existing_user(name).await
    }

    async fn propose_user(&self, name: &str, operation: CatalogOperation) -> Result<(), ObjectError> {
        match self.rows.propose(PartitionId::CATALOG, operation, Timestamp::ZERO).await.outcome? {
            Outcome::User(Ok(())) => Ok(()),
            Outcome::User(Err(refusal)) => Err(ObjectError::UserRefused { name: name.to_owned(), refusal }),
            outcome => Err(unexpected("a change of a user", &outcome)),
        }
    }

    pub(crate) fn sealed(&self, key: &PlainKey, standings: &Standings) -> AccessKey {
        let plain = key.secret_key.as_bytes();
        let nonce = entropy::secret::<NONCE_LENGTH>();
        let sealed = self.cluster_keys.seal(Purpose::SecretKey, &key.access_key, plain, nonce);
        AccessKey {
            secret_key: Secret(BASE64.encode(sealed)),
            active: true,
            created_unix_ms: self.rows.now_unix_ms(),
            after: standings.ended(),
        }
    }
}

impl NewKey {
    fn chosen(self) -> Result<Option<PlainKey>, ObjectError> {
        let key = match self {
            NewKey::None => return Ok(None),
            NewKey::Generated => PlainKey {
                access_key: format!("MRDN{}", hex::encode_upper(entropy::secret::<8>())),
                secret_key: hex::encode(entropy::secret::<20>()),
            },
            NewKey::Given(key) => key,
        };
        let is_plain = |text: &str| text.bytes().all(|byte| byte.is_ascii_graphic());
        if key.access_key.is_empty() || key.access_key.len() > ACCESS_KEY_LENGTH_MAX || !is_plain(&key.access_key) {
            return Err(invalid("access_key", "must be 1 to 128 printable ASCII characters"));
        }
        if key.secret_key.is_empty() || key.secret_key.len() > SECRET_KEY_LENGTH_MAX || !is_plain(&key.secret_key) {
            return Err(invalid("secret_key", "must be 1 to 256 printable ASCII characters"));
        }
        if is_session_key(&key.access_key) {
            return Err(invalid("access_key", "looks like a temporary access key; choose another"));
        }
        if key.access_key.contains(['/', ',']) {
            return Err(invalid("access_key", "must not contain a slash or a comma"));
        }
        Ok(Some(key))
    }
}

/// Twelve random digits, because tools such as Terraform accept no other account in an ARN. The first is not zero.
pub fn new_account_id() -> String {
    (100_000_000_000 + u64::from_le_bytes(entropy::secret()) % 900_000_000_000).to_string()
}

fn check_text(argument: &'static str, text: &str) -> Result<(), ObjectError> {
    if text.is_empty() || text.len() > TEXT_LENGTH_MAX || text.chars().any(|c| c.is_control() || c == '/') {
        return Err(invalid(argument, "must be 1 to 256 bytes without control characters and slashes"));
    }
    Ok(())
}

fn invalid(argument: &'static str, reason: &str) -> ObjectError {
    ObjectError::InvalidArgument { argument, reason: reason.to_owned() }
}

pub(crate) fn unsealed_text(secret: &Secret) -> Option<Vec<u8>> {
    BASE64.decode(&secret.0).ok()
}
