//! The caller of a request, and the context of the request.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::language::document::Policy;

/// The caller of a request.
#[derive(Debug, Clone, Copy)]
pub enum Caller<'a> {
    Anonymous,
    User(&'a UserCaller),
}

/// An authenticated user.
#[derive(Debug, Clone, Default)]
pub struct UserCaller {
    /// The canonical id.
    pub id: String,
    pub name: String,
    /// The canonical id of the user's account. It equals `id` if the user is an account itself.
    pub account: String,
    pub tenant: Option<String>,
    /// Has all permissions that no policy denies.
    pub admin: bool,
    /// Whether an account created this user through the IAM API. If so, the user's name is unique only within that
    /// account. False for users created through the admin API.
    pub is_member: bool,
    /// The policies of the user and of its groups.
    pub policies: Vec<Arc<Policy>>,
    /// The session policy, which limits what the session may do.
    pub session: Option<Arc<Policy>>,
    /// The session name, if the caller has assumed a role. In that case, `name` is the name of the role.
    pub role_session: Option<String>,
}

impl UserCaller {
    /// Whether the user is itself an account. An account has all permissions on its own resources.
    pub fn is_account(&self) -> bool {
        self.account == self.id
    }
}

impl<'a> From<&'a UserCaller> for Caller<'a> {
    fn from(user: &'a UserCaller) -> Self {
        Caller::User(user)
    }
}

impl<'a> Caller<'a> {
    pub fn user(self) -> Option<&'a UserCaller> {
        match self {
            Caller::Anonymous => None,
            Caller::User(user) => Some(user),
        }
    }

    /// Whether the caller belongs to the account with this canonical id.
    pub fn is_of(self, account: &str) -> bool {
        self.user().is_some_and(|user| user.account == account)
    }
}

/// The values of a request's condition keys, by lower-case name. A key without an entry counts as absent from the
/// request. A condition can test whether a key is absent.
#[derive(Debug, Clone, Default)]
pub struct Context(BTreeMap<String, Vec<String>>);

impl Context {
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a value to a key.
    pub fn add(&mut self, key: &str, value: impl Into<String>) {
        self.0.entry(key.to_lowercase()).or_default().push(value.into());
    }

    /// Replaces all values of a key with `value`.
    pub fn replace(&mut self, key: &str, value: impl Into<String>) {
        self.0.insert(key.to_lowercase(), vec![value.into()]);
    }

    pub fn get(&self, key: &str) -> Option<&[String]> {
        self.0.get(&key.to_lowercase()).map(Vec::as_slice)
    }

    /// The value of a key. `None` unless the key has exactly one value.
    pub(crate) fn single(&self, key: &str) -> Option<&str> {
        match self.get(key) {
            Some([value]) => Some(value),
            _ => None,
        }
    }
}
