//! The role of the CSI driver and of the operator. A driver manages its own buckets, and the accounts whose names begin
//! with its name and a dot, with their users, keys and buckets.
//!
//! Invariant: a driver reaches only the routes of `ROUTES`, and each is checked here before its handler runs.

use std::collections::BTreeSet;

use axum::extract::{FromRequestParts, MatchedPath, RawPathParams};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use meridian_admin_api::{BucketRequest, UserRequest};
use meridian_object::{Identity, ObjectError, UserRow};

use super::AdminState;
use super::buckets::bucket_named;
use super::handlers::Refusal;

/// The most accounts that one driver may create.
const ACCOUNTS_MAX: usize = 1000;

/// What a route acts on.
#[derive(Clone, Copy)]
enum Target {
    /// The handler shows only what belongs to the driver.
    Filtered,
    User,
    Bucket,
    NewUser,
    NewBucket,
}

const ROUTES: [(&str, &str, Target); 15] = [
    ("GET", "users", Target::Filtered),
    ("POST", "users", Target::NewUser),
    ("GET", "users/{user}", Target::User),
    ("DELETE", "users/{user}", Target::User),
    ("POST", "users/{user}/keys", Target::User),
    ("DELETE", "users/{user}/keys/{key}", Target::User),
    ("PUT", "users/{user}/policies/{policy}", Target::User),
    ("DELETE", "users/{user}/policies/{policy}", Target::User),
    ("GET", "buckets", Target::Filtered),
    ("POST", "buckets", Target::NewBucket),
    ("GET", "buckets/{bucket}", Target::Filtered),
    ("PUT", "buckets/{bucket}", Target::Bucket),
    ("DELETE", "buckets/{bucket}", Target::Bucket),
    ("PUT", "buckets/{bucket}/quota", Target::Bucket),
    ("PUT", "buckets/{bucket}/class", Target::Bucket),
];

#[derive(Clone)]
pub(in crate::admin) struct Driver {
    pub name: String,
    /// The id of its own account.
    pub account: String,
}

fn target_of(parts: &Parts) -> Option<Target> {
    let route = parts.extensions.get::<MatchedPath>()?.as_str().strip_prefix("/admin/v1/")?;
    ROUTES.iter().find(|(method, path, _)| parts.method == *method && *path == route).map(|(.., target)| *target)
}

pub(super) fn is_for_drivers(parts: &Parts) -> bool {
    target_of(parts).is_some() && !parts.headers.contains_key("x-amz-security-token")
}

impl Driver {
    pub async fn of(state: &AdminState, signer: &Identity) -> Result<Option<Self>, ObjectError> {
        let row = state.objects.accounts().account(&signer.account).await?;
        let own = row.filter(|row| row.profile.driver && row.profile.id == signer.id);
        Ok(own.map(|row| Self { name: row.name, account: row.profile.id }))
    }

    pub fn owns_name(&self, name: &str) -> bool {
        name.strip_prefix(&self.name).is_some_and(|rest| rest.starts_with('.'))
    }

    /// The ids of the accounts that it manages, without its own.
    pub fn accounts_among(&self, users: &[UserRow]) -> BTreeSet<String> {
        let accounts = users.iter().filter(|row| row.is_account_of_driver(&self.name));
        accounts.map(|row| row.profile.id.clone()).collect()
    }

    async fn manages(&self, state: &AdminState, account: &str) -> Result<bool, ObjectError> {
        Ok(state.objects.accounts().account(account).await?.is_some_and(|row| row.is_account_of_driver(&self.name)))
    }

    /// Whether the buckets of this account are its business.
    pub async fn has_buckets_of(&self, state: &AdminState, account: &str) -> Result<bool, ObjectError> {
        Ok(account == self.account || self.manages(state, account).await?)
    }

    /// # Errors
    /// 403 if the request reaches beyond what the driver manages; 404 for a missing user or bucket.
    pub async fn check(&self, state: &AdminState, parts: &mut Parts, body: &[u8]) -> Result<(), Refusal> {
        let parameters = RawPathParams::from_request_parts(parts, &()).await.map_err(Refusal::bad_request)?;
        let first = parameters.iter().next().map_or("", |(_, value)| value);
        let accounts = state.objects.accounts();
        let is_allowed = match target_of(parts) {
            None => false,
            Some(Target::Filtered) => true,
            Some(Target::User) if !self.owns_name(first) => false,
            Some(Target::User) => {
                let user = accounts.existing_user(first).await?;
                // The buckets of a deleted account stay, and would no longer count for the driver's quota.
                let deletes_account = parts.method == Method::DELETE && parameters.iter().count() == 1;
                if deletes_account
                    && user.is_account_of_driver(&self.name)
                    && state.objects.quotas().owns_storage(user.account()).await?
                {
                    let reason = format!("{first} still has buckets or their history; delete them first");
                    return Err(Refusal::new(StatusCode::CONFLICT, reason));
                }
                user.is_named_after_driver(&self.name) && self.manages(state, user.account()).await?
            }
            Some(Target::Bucket) => {
                let bucket = state.objects.buckets().head_bucket(&bucket_named(first)?).await?;
                self.has_buckets_of(state, &bucket.owner).await?
            }
            Some(Target::NewUser) => {
                let UserRequest {
                    name,
                    id,
                    display_name: _,
                    email,
                    tenant,
                    account,
                    admin,
                    driver,
                    access_key: _,
                    secret_key: _,
                } = serde_json::from_slice(body).map_err(Refusal::bad_request)?;
                let is_plain = !admin && !driver && [id, email, tenant].iter().all(Option::is_none);
                match account {
                    _ if !is_plain || !self.owns_name(&name) => false,
                    Some(account) => self.manages(state, &account).await?,
                    None if self.accounts_among(&accounts.users_of_driver(&self.name).await?).len() >= ACCOUNTS_MAX => {
                        let reason = format!("a driver has at most {ACCOUNTS_MAX} accounts; delete one first");
                        return Err(Refusal::new(StatusCode::FORBIDDEN, reason));
                    }
                    None => true,
                }
            }
            Some(Target::NewBucket) => {
                let BucketRequest { name: _, owner, replication: _, class: _, home, remote, drive } =
                    serde_json::from_slice(body).map_err(Refusal::bad_request)?;
                let owner = owner.unwrap_or_else(|| self.name.clone());
                let is_plain = home.is_none() && remote.is_none() && drive.is_none();
                is_plain && (owner == self.name || self.owns_name(&owner)) && {
                    let owner = accounts.existing_user(&owner).await?;
                    state.objects.quotas().check_new_bucket(owner.account()).await?;
                    self.has_buckets_of(state, owner.account()).await?
                }
            }
        };
        let name = &self.name;
        let reason =
            format!("the driver {name} manages only its own buckets, and the accounts that begin with `{name}.`");
        if is_allowed { Ok(()) } else { Err(Refusal::new(StatusCode::FORBIDDEN, reason)) }
    }
}
