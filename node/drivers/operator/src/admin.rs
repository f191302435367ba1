//! Calls to Meridian's admin API, and the accounts of namespaces.
//!
//! The account of a namespace is named `CLUSTER.NAMESPACE`, and the user of a key `CLUSTER.NAMESPACE.UID`. No part has
//! a dot, so names can't collide. The display name marks them, so that a user who merely has such a name is left alone.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, StatusCode};
use meridian_s3_client::Api;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::status::{Problem, Reason};

const CALL_DEADLINE: Duration = Duration::from_secs(20);
const CLUSTER_NAME_LENGTH_MAX: usize = 40;

pub(crate) struct Admin {
    pub api: Api,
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

#[derive(Deserialize)]
pub(crate) struct User {
    pub name: String,
    pub id: String,
    display_name: String,
    pub account: Option<String>,
    pub access_keys: Vec<Key>,
    pub policies: BTreeMap<String, String>,
}

#[derive(Deserialize)]
pub(crate) struct Key {
    pub access_key: String,
    pub active: bool,
}

impl User {
    pub fn key(&self, access_key: &str) -> Option<&Key> {
        self.access_keys.iter().find(|key| key.access_key == access_key)
    }

    fn is_marked(&self) -> bool {
        self.display_name == mark(&self.name)
    }
}

fn mark(name: &str) -> String {
    format!("{name} (Kubernetes operator)")
}

pub(crate) fn new_secret_key() -> String {
    hex::encode(meridian_env::entropy::secret::<20>())
}

impl Admin {
    async fn call<T: DeserializeOwned>(&self, method: Method, path: &str, body: Bytes) -> Result<T, Problem> {
        let response = self.api.call(method, &format!("/admin/v1/{path}"), body, CALL_DEADLINE).await;
        let response = response.map_err(|error| Reason::Unavailable.because(format!("Meridian: {error}")))?;
        let status = response.status();
        // The 404 of some other server must not count as proof that a key is gone.
        let strange = || Reason::Unavailable.because(format!("unexpected response {status}; is this a REST port?"));
        let reason = match status {
            StatusCode::OK => return serde_json::from_slice(response.body()).map_err(|_| strange()),
            StatusCode::BAD_REQUEST => Reason::Invalid,
            StatusCode::NOT_FOUND => Reason::NotFound,
            StatusCode::CONFLICT => Reason::Conflict,
            _ => Reason::Unavailable,
        };
        let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        Err(body["error"].as_str().map_or_else(strange, |error| reason.because(format!("Meridian: {error}"))))
    }

    async fn if_present<T: DeserializeOwned>(&self, method: Method, path: &str) -> Result<Option<T>, Problem> {
        match self.call(method, path, Bytes::new()).await {
            Err(problem) if problem.reason == Reason::NotFound => Ok(None),
            outcome => outcome.map(Some),
        }
    }

    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, Problem> {
        self.if_present(Method::GET, path).await
    }

    pub async fn post<T: DeserializeOwned>(&self, path: &str, body: Value) -> Result<T, Problem> {
        self.call(Method::POST, path, body.to_string().into()).await
    }

    pub async fn put(&self, path: &str, body: Value) -> Result<(), Problem> {
        self.call::<Value>(Method::PUT, path, body.to_string().into()).await.map(drop)
    }

    /// Succeeds also if there is nothing to delete.
    pub async fn delete(&self, path: &str) -> Result<(), Problem> {
        let response: Value = self.if_present(Method::DELETE, path).await?.unwrap_or_default();
        let datacenters = &response["not_confirmed_by"];
        if datacenters.get(0).is_some() {
            tracing::warn!(path, %datacenters, "deleted, but still valid in these datacenters until they learn of it");
        }
        Ok(())
    }

    /// Fails with `NotOwned` if the operator has not created this user.
    pub async fn user(&self, name: &str) -> Result<Option<User>, Problem> {
        match self.get::<User>(&format!("users/{name}")).await? {
            Some(user) if !user.is_marked() => Err(Reason::NotOwned
                .because(format!("the operator has not created the user {name}; an administrator must remove it"))),
            user => Ok(user),
        }
    }

    pub async fn create_user(&self, name: &str, account: Option<&str>, keys: [&str; 2]) -> Result<User, Problem> {
        let request = json!({
            "name": name, "display_name": mark(name), "account": account, "access_key": keys[0], "secret_key": keys[1],
        });
        self.post("users", request).await
    }

    pub fn account_name(&self, namespace: &str) -> String {
        format!("{}.{namespace}", self.cluster.0)
    }

    pub fn user_name(&self, namespace: &str, uid: &str) -> String {
        format!("{}.{uid}", self.account_name(namespace))
    }

    /// The names of all users that were created for an `AccessKey` of this Kubernetes cluster.
    pub async fn users_of_keys(&self) -> Result<Vec<String>, Problem> {
        let mut users: Vec<User> = self.call(Method::GET, "users", Bytes::new()).await?;
        let prefix = self.account_name("");
        users.retain(|user| user.is_marked() && user.account.is_some() && user.name.starts_with(&prefix));
        Ok(users.into_iter().map(|user| user.name).collect())
    }

    /// The account of a namespace, which is created if it is missing.
    pub async fn ensure_account(&self, namespace: &str) -> Result<User, Problem> {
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
        if account.key(&unused).is_some() {
            self.delete(&format!("users/{name}/keys/{unused}")).await?;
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
