//! Calls to Meridian's admin API, and the accounts of namespaces.
//!
//! The account of a namespace is named `CLUSTER.NAMESPACE`, and the user of a key `CLUSTER.NAMESPACE.UID`. No part has
//! a dot, so names can't collide. The display name marks them, so that a user who merely has such a name is left alone.

use std::str::FromStr;

use http::StatusCode;
use meridian_admin_api::{AdminApi, AdminError, KeyInfo, Pending, RightsChanged, UserInfo, UserRequest};
use meridian_admin_client::AdminClient;

use crate::status::{Problem, Reason};

const CLUSTER_NAME_LENGTH_MAX: usize = 40;

pub(crate) struct Admin {
    pub client: AdminClient,
    pub cluster: ClusterName,
}

/// Distinguishes the Kubernetes clusters that use one Meridian cluster: 1 to 40 small letters, digits and hyphens.
#[derive(Debug, Clone)]
pub struct ClusterName(String);

impl FromStr for ClusterName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_plain = text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
        if !is_plain || !(1..=CLUSTER_NAME_LENGTH_MAX).contains(&text.len()) {
            return Err(format!("use 1 to {CLUSTER_NAME_LENGTH_MAX} small letters, digits and hyphens"));
        }
        Ok(Self(text.to_owned()))
    }
}

pub(crate) fn key_of<'u>(user: &'u UserInfo, access_key: &str) -> Option<&'u KeyInfo> {
    user.access_keys.iter().find(|key| key.access_key == access_key)
}

fn is_marked(user: &UserInfo) -> bool {
    user.display_name == mark(&user.name)
}

fn mark(name: &str) -> String {
    format!("{name} (Kubernetes operator)")
}

pub(crate) fn new_secret_key() -> String {
    hex::encode(meridian_env::entropy::secret::<20>())
}

impl From<AdminError> for Problem {
    fn from(error: AdminError) -> Self {
        let reason = match error.status {
            Some(StatusCode::BAD_REQUEST) => Reason::Invalid,
            Some(StatusCode::NOT_FOUND) => Reason::NotFound,
            Some(StatusCode::CONFLICT) => Reason::Conflict,
            _ => Reason::Unavailable,
        };
        reason.because(format!("Meridian: {error}"))
    }
}

pub(crate) async fn if_present<T>(call: Pending<'_, T>) -> Result<Option<T>, Problem> {
    match call.await {
        Err(error) if error.status == Some(StatusCode::NOT_FOUND) => Ok(None),
        outcome => Ok(Some(outcome?)),
    }
}

/// Awaits the deletion of a right of `user`. Succeeds also if there is nothing to delete.
pub(crate) async fn revoke(user: &str, deletion: Pending<'_, RightsChanged>) -> Result<(), Problem> {
    let datacenters = if_present(deletion).await?.map(|done| done.not_confirmed_by).unwrap_or_default();
    if !datacenters.is_empty() {
        tracing::warn!(user, ?datacenters, "deleted, but still valid in these datacenters until they learn of it");
    }
    Ok(())
}

impl Admin {
    /// Fails with `NotOwned` if the operator has not created this user.
    pub async fn user(&self, name: &str) -> Result<Option<UserInfo>, Problem> {
        match if_present(self.client.show_user(name)).await? {
            Some(user) if !is_marked(&user) => Err(Reason::NotOwned
                .because(format!("the operator has not created the user {name}; an administrator must remove it"))),
            user => Ok(user),
        }
    }

    pub async fn create_user(&self, name: &str, account: Option<&str>, keys: [&str; 2]) -> Result<UserInfo, Problem> {
        let ([access_key, secret_key], account) = (keys.map(|key| Some(key.to_owned())), account.map(str::to_owned));
        let (name, display_name) = (name.to_owned(), Some(mark(name)));
        let request = UserRequest { name, display_name, account, access_key, secret_key, ..UserRequest::default() };
        let created = self.client.create_user(&request).await?.user;
        created.ok_or_else(|| Reason::Unavailable.because("the response has no user; is this a REST port?"))
    }

    pub async fn delete_user(&self, name: &str) -> Result<(), Problem> {
        revoke(name, self.client.delete_user(name)).await
    }

    pub fn account_name(&self, namespace: &str) -> String {
        format!("{}.{namespace}", self.cluster.0)
    }

    pub fn user_name(&self, namespace: &str, uid: &str) -> String {
        format!("{}.{uid}", self.account_name(namespace))
    }

    /// The names of all users that were created for an `AccessKey` of this Kubernetes cluster.
    pub async fn users_of_keys(&self) -> Result<Vec<String>, Problem> {
        let mut users = self.client.all_users().await?;
        let prefix = self.account_name("");
        users.retain(|user| is_marked(user) && user.account.is_some() && user.name.starts_with(&prefix));
        Ok(users.into_iter().map(|user| user.name).collect())
    }

    /// The account of a namespace, which is created if it is missing.
    pub async fn ensure_account(&self, namespace: &str) -> Result<UserInfo, Problem> {
        let name = self.account_name(namespace);
        // The admin API creates no user without a key. The secret of this one is never stored.
        let unused = format!("unused.{name}");
        let account = match self.user(&name).await? {
            Some(account) => account,
            None => match self.create_user(&name, None, [&unused, &new_secret_key()]).await {
                Err(problem) if problem.reason == Reason::Conflict => self.user(&name).await?.ok_or(problem)?,
                created => created?,
            },
        };
        if key_of(&account, &unused).is_some() {
            revoke(&name, self.client.delete_key(&name, &unused)).await?;
        }
        Ok(account)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_name_can_not_reach_into_the_names_of_another() {
        assert!("east-1".parse::<ClusterName>().is_ok());
        for name in ["", "east.shop", "a/b", &"a".repeat(41)] {
            assert!(name.parse::<ClusterName>().is_err(), "{name}");
        }
    }
}
