//! Lets the account that owns a bucket use its history, although the admin interface is otherwise closed to it.
//!
//! Invariants: only the handlers of `OWNER_PATHS` are reached without the admin policy, and each gets its bucket from
//! `Permit::bucket`. A refusal does not reveal whether the bucket exists. The module `vdisks` is open too, and has
//! its own checks. Every user may ask for its own name.

use std::sync::Arc;

use axum::extract::{FromRequestParts, MatchedPath};
use axum::http::StatusCode;
use axum::http::request::Parts;
use meridian_history::History;
use meridian_object::BucketRow;

use crate::admin::AdminState;
use crate::admin::drivers::Driver;
use crate::admin::handlers::{Carries, Refusal};
use crate::openapi::Described;

/// What follows `buckets/{bucket}/` in the routes that owners may use.
const OWNER_PATHS: &[&str] = &["activity", "diff", "fork", "history", "restore", "schedule", "snapshots"];

/// The signer of a request.
#[derive(Clone)]
pub(super) enum Permit {
    Administrator,
    User {
        access_key: String,
        account: String,
        head: Arc<Parts>,
    },
    /// Only for the routes of `drivers`, which has checked the request.
    Driver(Driver),
}

impl FromRequestParts<AdminState> for Permit {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, _: &AdminState) -> Result<Self, Refusal> {
        parts.extensions.get().cloned().ok_or_else(|| Refusal::new(StatusCode::FORBIDDEN, "sign the request"))
    }
}

impl Described for Permit {}

impl Carries for Permit {
    type Document = ();
}

impl Permit {
    pub fn is_admin(&self) -> bool {
        matches!(self, Self::Administrator)
    }

    pub fn driver(&self) -> Option<&Driver> {
        if let Self::Driver(driver) = self { Some(driver) } else { None }
    }

    /// The bucket `NAME` or `NAME~ID`, which may be deleted, if the signer may perform `action` on it.
    pub async fn bucket(
        &self,
        state: &AdminState,
        text: &str,
        action: &'static str,
    ) -> Result<Arc<BucketRow>, Refusal> {
        let found = History::of(state.objects.buckets()).bucket_with_history(text).await.map_err(Refusal::from);
        match found {
            Ok(row) => self.check(state, &row, action).await.map(|()| row),
            Err(refusal) if refusal.status == StatusCode::NOT_FOUND && !self.is_admin() => Err(forbidden(action)),
            Err(refusal) => Err(refusal),
        }
    }

    /// Refuses a signer who may not perform `action` on `row`.
    pub async fn check(&self, state: &AdminState, row: &BucketRow, action: &'static str) -> Result<(), Refusal> {
        let Self::User { access_key, head, .. } = self else {
            return if self.is_admin() { Ok(()) } else { Err(forbidden(action)) };
        };
        if state.view.allows_owner(access_key, head, row, action).await? { Ok(()) } else { Err(forbidden(action)) }
    }
}

fn forbidden(action: &str) -> Refusal {
    let reason = format!(
        "use a key of the bucket's account that has the permissions {action} and s3:ListBucket; to fork it must be \
         allowed to read every object with its tags and to write it to the fork, and to restore it or change a disk \
         to read, write and delete every object, in a bucket also with any tags and ACL"
    );
    Refusal::new(StatusCode::FORBIDDEN, reason)
}

pub(super) fn is_for_owners(parts: &Parts) -> bool {
    let route = parts.extensions.get::<MatchedPath>().map(MatchedPath::as_str);
    let below = route.and_then(|route| route.strip_prefix("/admin/v1/buckets/{bucket}/")?.split('/').next());
    below.is_some_and(|below| OWNER_PATHS.contains(&below))
        || route.is_some_and(|route| route.starts_with("/admin/v1/vdisk") || route == "/admin/v1/signer")
}
