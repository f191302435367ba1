//! Authorises ListBuckets. As in S3, the permission `s3:ListAllMyBuckets` shows all buckets of the caller's account.
//! MinIO shows a caller without that permission the buckets that it may use. Imported users keep this behaviour through
//! the action `LIST_USABLE_BUCKETS` (docs/design/imports.md).

use std::collections::HashSet;

use meridian_policy::{Caller, LIST_USABLE_BUCKETS, UserCaller};
use s3s::S3Result;

use super::{Guard, bucket_arn, has_permission};
use crate::auth::actions::rule_of;
use crate::auth::policy_request::PolicyRequest;
use crate::protocol::context::RequestContext;
use crate::protocol::object_errors::object_error;
use crate::protocol::operation::Operation;

pub(crate) const LIST_ALL_BUCKETS: &str = "s3:ListAllMyBuckets";
pub(crate) const ALL_BUCKETS: &str = "arn:aws:s3:::*";

impl Guard {
    /// Checks a request that names no bucket. If the caller may see only some buckets, `context` gets their names.
    ///
    /// # Errors
    /// `AccessDenied` if the caller may see no bucket.
    pub(super) async fn check_bucket_list(
        &self,
        request: PolicyRequest<'_>,
        user: &Option<UserCaller>,
        context: &RequestContext,
    ) -> S3Result<()> {
        let Err(refusal) = self.check_account(request, user, LIST_ALL_BUCKETS, ALL_BUCKETS) else { return Ok(()) };
        let Some(member) = user.as_ref().filter(|user| !user.is_account()) else { return Err(refusal) };
        if request.operation != Operation::ListBuckets {
            return Err(refusal);
        }
        self.check_account(request, user, LIST_USABLE_BUCKETS, ALL_BUCKETS)?;
        let rows = self.objects.buckets().buckets_of(&member.account).await;
        let rows = rows.map_err(|failure| object_error(failure, Some(context)))?;
        // A policy that allows only a listing of the top folder makes its bucket usable too.
        let mut keys = self.all_keys(request, &member.account);
        keys.replace("s3:prefix", "");
        keys.replace("s3:delimiter", "/");
        let mut usable = HashSet::new();
        for row in &rows {
            let Ok(access) = self.bucket_access(row) else { continue };
            let mut rules = [Operation::ListObjects, Operation::GetBucketLocation]
                .into_iter()
                .filter_map(|operation| rule_of(operation, false));
            if rules.any(|rule| has_permission(Caller::User(member), rule, &bucket_arn(row), &keys, &access, None)) {
                usable.insert(row.name.to_string());
            }
            // Policies and the list of buckets can be long: let other tasks run in between.
            tokio::task::yield_now().await;
        }
        if usable.is_empty() {
            return Err(refusal);
        }
        context.granted.set_usable_buckets(usable);
        Ok(())
    }
}
