//! Authorises a request: finds the bucket and object that it accesses, and checks the caller's permissions.
//!
//! Invariants: a caller who may not list a bucket learns nothing about its content. So for a missing object, such a
//! caller gets `AccessDenied` instead of `NoSuchKey`. A policy that can't be read allows nothing.

mod effects;
pub(crate) mod obstacles;
mod owners;
mod past;
pub(crate) mod trails;
pub(crate) mod usable_buckets;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use futures::FutureExt;
use http::HeaderMap;
use meridian_object::{
    AFTER_HEADER, Attributes, BucketRow, DELETES_IN_REQUEST_MAX, DocumentKind as Setting, ListPartsRequest,
    ObjectError, Objects,
};
use meridian_policy::{
    Acl, Caller, Context, DocumentKind, Need, Ownership, Permission, Policy, PublicAccessBlock, Question, Target,
    UserCaller, decide,
};
use meridian_types::BucketName;
use parking_lot::Mutex;
use s3s::S3Result;
use s3s::dto;

use self::effects::{Source, check_bucket_effects, check_kept, conceal_attributes, is_unrestricted, tests_etag};
use crate::auth::actions::{Rule, attributes_rule, rule_of};
use crate::auth::extra_rules::{actions_of_creation, copies_tags, rules_of_headers};
use crate::auth::kept::{add_keys_of_kept, headers_with_kept, keeps, read_kept, sets_attributes};
use crate::auth::kms_rights::{DECRYPT, GENERATE, check_key, key_of, key_of_new};
use crate::auth::policy_request::PolicyRequest;
use crate::auth::principals::as_caller;
use crate::auth::requester_pays::{agrees_to_pay, requester_pays};
use crate::auth::row_access::{access_block, bucket_acl, object_acl, ownership};
use crate::auth::side_keys::original_key;
use crate::auth::upload_keys::{add_keys_of_upload, continues_upload};
use crate::protocol::context::RequestContext;
use crate::protocol::document_xml::from_text;
use crate::protocol::errors::{access_denied, malformed_xml, method_not_allowed};
use crate::protocol::logged_head::{LoggedHead, is_logged};
use crate::protocol::object_errors::object_error;
use crate::protocol::operation::Operation;
use crate::protocol::principal::Principal;
use crate::protocol::version_ids::plain_read;
use crate::protocol::wire_values::{bucket_name, object_key, rename_source};

/// Size limit of the cache of parsed policies, in bytes. The cache is cleared when it is full.
const POLICIES_SIZE_MAX: usize = 4 << 20;
/// The estimated memory overhead of a cached policy, in bytes. It is added to the length of the policy text.
const POLICY_SIZE_MIN: usize = 512;
/// Prefix of the condition keys for the tags of an existing object, in lower case.
const EXISTING_TAG: &str = "s3:existingobjecttag/";

/// A client sends this header to bypass governance retention. The bypass needs a separate permission.
const BYPASS_HEADER: &str = "x-amz-bypass-governance-retention";
/// With this header, a copy request also deletes its source.
pub(crate) const MOVE_HEADER: &str = "x-meridian-move";
const LIST_RULE: Rule = Rule { action: "s3:ListBucket", need: Need::Bucket(Permission::Read) };
const BYPASS_RULE: Rule = Rule { action: "s3:BypassGovernanceRetention", need: Need::Owner };

/// The cache key of a policy: the bucket's name (empty for a user's policy) and the policy text.
type PolicyId = (String, Arc<str>);

/// Proof that the guard has authorised an operation. Only the guard creates it.
#[derive(Debug)]
pub(crate) struct Authorized(Operation);

impl Authorized {
    pub fn operation(&self) -> Operation {
        self.0
    }

    /// For tests that run operations without a catalog, and therefore without a guard.
    #[cfg(test)]
    pub fn without_guard(operation: Operation) -> Self {
        Self(operation)
    }
}

/// Authorises requests. Clones share the parsed policies.
#[derive(Clone)]
pub(crate) struct Guard {
    objects: Objects,
    policies: Arc<Mutex<Policies>>,
    pub audit: Option<Arc<meridian_events::Audit>>,
}

/// Parsed policies.
#[derive(Default)]
struct Policies {
    parsed: HashMap<PolicyId, Arc<Policy>>,
    size: usize,
}

/// The access settings of a bucket.
#[derive(Clone)]
pub(crate) struct BucketAccess {
    pub owner: String,
    pub policy: Option<Arc<Policy>>,
    pub acl: Acl,
    pub block: PublicAccessBlock,
    pub ownership: Ownership,
}

/// The access settings of an object.
pub(crate) struct ObjectAccess {
    pub owner: String,
    pub acl: Acl,
    pub tags: Vec<(String, String)>,
    pub kms_key: Option<String>,
}

impl Guard {
    pub fn new(objects: Objects) -> Self {
        Self { objects, policies: Arc::default(), audit: None }
    }

    /// A copy of the guard that records its reads in the trace of one request.
    pub fn for_request(&self, context: &RequestContext) -> Self {
        Self {
            objects: self.objects.traced(&context.trace()),
            policies: Arc::clone(&self.policies),
            audit: self.audit.clone(),
        }
    }

    pub fn now_unix_ms(&self) -> u64 {
        self.objects.now_unix_ms()
    }

    /// Waits until this datacenter has the writes that the client has seen in other datacenters, including changes of
    /// the catalog. The client identifies these writes with a token in `AFTER_HEADER`. This runs before the request is
    /// authorised.
    ///
    /// # Errors
    /// `InvalidArgument` for an invalid token, `ServiceUnavailable` if the writes do not arrive before the
    /// timeout.
    pub async fn await_session(&self, headers: &HeaderMap, context: &RequestContext) -> S3Result<()> {
        let Some(token) = headers.get(AFTER_HEADER) else { return Ok(()) };
        // A header value that is not valid text is treated as an invalid token.
        let awaited = self.objects.await_seen(token.to_str().unwrap_or_default()).await;
        awaited.map_err(|failure| {
            if let ObjectError::SessionBehind { origin: Some(origin), .. } = &failure {
                context.outcome.set_behind(*origin);
            }
            object_error(failure, Some(context))
        })
    }

    /// Authorises a request or returns the reason for the refusal. Rows read for the decision are kept in `context`.
    ///
    /// # Errors
    /// `AccessDenied`, `NoSuchBucket`, `InvalidBucketName`.
    pub async fn check(
        &self,
        request: PolicyRequest<'_>,
        path: Option<(&str, Option<&str>)>,
        context: &RequestContext,
    ) -> S3Result<Authorized> {
        let sender = request.headers.get(meridian_object::SENDER_HEADER);
        if sender.is_some_and(|id| id == self.objects.buckets().remote_stores().cluster_id()) {
            let (status, text) = (http::StatusCode::MISDIRECTED_REQUEST, "A cluster can't be its own remote");
            return Err(crate::protocol::errors::error_with_status("MisdirectedRequest", status, text));
        }
        let authorized = Authorized(request.operation);
        let Some((bucket, key)) = path else {
            self.check_bucket_list(request, &self.caller(request.principal)?, context).boxed().await?;
            return Ok(authorized);
        };
        let name = bucket_name(bucket)?;
        if request.operation == Operation::CreateBucket {
            let user = self.caller(request.principal)?;
            for action in actions_of_creation(request.headers, request.body) {
                self.check_account(request, &user, action, &format!("arn:aws:s3:::{name}"))?;
            }
            return Ok(authorized);
        }
        let row = self.bucket_of(request, &name, context).await?;
        // An administrator needs no `Allow`, and can remove a policy even if it can't be read.
        let has_no_deny = row.settings.document(Setting::Policy).is_none()
            && !matches!(request.operation, Operation::CopyObject | Operation::UploadPartCopy);
        if request.principal.is_some_and(is_admin_without_policies)
            && (has_no_deny || request.operation == Operation::DeleteBucketPolicy)
        {
            return Ok(authorized);
        }
        self.check_bucket(request, &self.caller(request.principal)?, &row, key, context).await.map(|()| authorized)
    }

    /// Reads the row of the bucket that a request names, and keeps the row in `context`. Does the same for the
    /// attributes that a write keeps.
    async fn bucket_of(
        &self,
        request: PolicyRequest<'_>,
        name: &BucketName,
        context: &RequestContext,
    ) -> S3Result<Arc<BucketRow>> {
        let row = match past::reads_past(request.operation) {
            true => self.objects.buckets().bucket_or_past(name).await,
            false => self.objects.buckets().head_bucket(name).await,
        };
        let row = row.map_err(|failure| object_error(failure, Some(context)))?;
        if is_logged(&row) {
            let is_signed = request.principal.is_some() && request.operation != Operation::PostObject;
            context.log.set_head(LoggedHead::of(request.uri, request.headers, is_signed));
        }
        trails::note_requester(request.operation, &row, context);
        context.granted.set_bucket(Arc::clone(&row));
        if keeps(request) {
            read_kept(&self.objects, request.headers, &row, context.target.key(), context).boxed().await?;
        }
        Ok(row)
    }

    /// Checks an anonymous request before its XML body is read, in order to refuse the request early. If the decision
    /// may depend on the body, the request passes, and `check` decides after the body has been read.
    ///
    /// # Errors
    /// The same errors as `check`.
    pub async fn check_unread(
        &self,
        request: PolicyRequest<'_>,
        path: Option<(&str, Option<&str>)>,
        context: &RequestContext,
    ) -> S3Result<()> {
        let (Some((bucket, _)), Operation::DeleteObjects | Operation::PutObjectTagging) = (path, request.operation)
        else {
            return self.check(request, path, context).await.map(|_| ());
        };
        let row = self.objects.buckets().head_bucket(&bucket_name(bucket)?).await;
        let row = row.map_err(|failure| object_error(failure, Some(context)))?;
        let access = self.bucket_access(&row)?;
        if access.policy.is_some() {
            return Ok(()); // a policy may have conditions on the object keys or tags in the body
        }
        if request.operation != Operation::DeleteObjects {
            return self.check(request, path, context).await.map(|_| ());
        }
        // Without a policy, all object keys have the same permissions, so checking one arbitrary key is enough.
        let rule = rule_of(Operation::DeleteObject, false).ok_or_else(access_denied)?;
        let allowed = has_permission(
            Caller::Anonymous,
            rule,
            &format!("{}/any", bucket_arn(&row)),
            &Context::new(),
            &access,
            None,
        );
        if allowed { Ok(()) } else { Err(access_denied()) }
    }

    async fn check_bucket(
        &self,
        request: PolicyRequest<'_>,
        user: &Option<UserCaller>,
        row: &BucketRow,
        key: Option<&str>,
        context: &RequestContext,
    ) -> S3Result<()> {
        let access = self.bucket_access(row)?;
        let caller = caller_of(user);
        if is_charged(request, caller, row)? {
            context.granted.set_charged();
        }
        let headers = context.granted.kept().map(|kept| headers_with_kept(request.headers, kept)).transpose()?;
        let request = PolicyRequest { headers: headers.as_deref().unwrap_or(request.headers), ..request };
        let mut keys = self.keys(request, caller, &access);
        past::check_history(caller, row, &keys, &access)?;
        if let Some((kept, key)) = context.granted.kept().zip(key) {
            // Only a caller who may read an object can edit it.
            self.check_read_and_delete(request, user, row, key, None, false).boxed().await?;
            add_keys_of_kept(kept, &row.owner, &mut keys);
            check_kept(caller, row, key, kept, &keys, &access)?;
        }
        let version = request.version();
        let rule = rule_of(request.operation, version.is_some());
        let rule = rule.unwrap_or(Rule { action: "s3:Unknown", need: Need::Owner });
        if request.operation == Operation::DeleteObjects {
            context.granted.set_denied(self.denied_deletes(request, caller, row, &access, &keys).boxed().await?);
            return Ok(());
        }
        match key {
            None if has_permission(caller, rule, &bucket_arn(row), &keys, &access, None) => {
                check_bucket_effects(request, caller, row, &keys, &access)?
            }
            None => return Err(access_denied()),
            Some(key) => self.check_object(request, caller, rule, row, key, version.as_deref(), &keys, &access).await?,
        }
        if !may_bypass(request, caller, row, key.unwrap_or_default(), &keys, &access) {
            return Err(access_denied());
        }
        match request.operation {
            // As in S3, a caller from another account gets 405 here, even if it has the permission.
            Operation::GetBucketPolicy | Operation::PutBucketPolicy | Operation::DeleteBucketPolicy
                if !is_owner_or_admin(caller, row) =>
            {
                Err(method_not_allowed())
            }
            Operation::CopyObject | Operation::UploadPartCopy => {
                let has_own_tags = context.granted.kept().is_some() || !copies_tags(request.operation, request.headers);
                self.check_source(request, user, row, key.unwrap_or_default(), has_own_tags).boxed().await
            }
            Operation::RenameObject => {
                let from = rename_source(request.headers, &row.name)?;
                self.check_read_and_delete(request, user, row, from.as_str(), None, true).boxed().await?;
                let source = Source { row, key: from.as_str(), version: None, is_renamed: true };
                self.check_carried(request, user, source, row, key.unwrap_or_default()).boxed().await
            }
            Operation::GetObject | Operation::HeadObject if !is_unrestricted(caller, &access) => {
                let object = (row, key.unwrap_or_default(), version.is_some());
                conceal_attributes(user.clone(), access, keys, object, context);
                Ok(())
            }
            Operation::PutBucketLogging => self.check_log_target(request, caller, row).boxed().await,
            _ => Ok(()),
        }
    }

    /// Checks the permission for an operation on an object, and the further permissions that the operation needs.
    async fn check_object(
        &self,
        request: PolicyRequest<'_>,
        caller: Caller<'_>,
        rule: Rule,
        row: &BucketRow,
        key: &str,
        version: Option<&str>,
        keys: &Context,
        access: &BucketAccess,
    ) -> S3Result<()> {
        let (arn, decrypts) = (format!("{}/{key}", bucket_arn(row)), decrypts(request));
        let is_allowed = self.may_use_object(caller, rule, row, (key, version), keys, access, decrypts).await?;
        // A caller that is the account itself (not one of its users) and has no policies may use all KMS keys of the
        // account. Skip the KMS checks for such a caller.
        let uses_keys = !caller.user().is_some_and(|user| user.is_account() && !has_policies(user));
        let begun = match continues_upload(request.operation) && (!is_allowed || uses_keys) {
            true => self.begun(request, row, key).boxed().await,
            false => None,
        };
        // A policy may have conditions on the headers of CreateMultipartUpload. Later requests of the upload do not
        // repeat these headers. If a later request was denied above, check it again with the condition keys of these
        // headers.
        let continues = begun.as_ref().filter(|_| !is_allowed).is_some_and(|begun| {
            let mut keys = keys.clone();
            add_keys_of_upload(begun, &row.owner, &mut keys);
            has_permission(caller, rule, &arn, &keys, access, None)
        });
        if !is_allowed && !continues {
            return Err(access_denied());
        }
        // GetObjectAttributes needs two permissions.
        if let Some(rule) = attributes_rule(request.operation, version.is_some())
            && !self.may_use_object(caller, rule, row, (key, version), keys, access, false).await?
        {
            return Err(access_denied());
        }
        let mut also = rules_of_headers(request.operation, request.headers).into_iter();
        if !also.all(|rule| has_permission(caller, rule, &arn, keys, access, None)) {
            return Err(access_denied());
        }
        if tests_etag(request) && !self.may_test_etag(caller, row, key, keys, access).boxed().await? {
            return Err(access_denied());
        }
        if !uses_keys {
            return Ok(());
        }
        let (action, key_id) = match request.operation {
            Operation::PutObject
            | Operation::PostObject
            | Operation::CopyObject
            | Operation::RenameObject
            | Operation::CreateMultipartUpload => (GENERATE, key_of_new(request.headers, row)?),
            _ => (DECRYPT, begun.and_then(|begun| key_of(begun.encryption.as_deref()).map(str::to_owned))),
        };
        match key_id {
            Some(id) => check_key(caller, action, &id, row, key, self.objects.region(), keys),
            None => Ok(()),
        }
    }

    /// Returns the attributes that the client set when it began the multipart upload. Returns `None` if the upload is
    /// not found in this datacenter.
    async fn begun(&self, request: PolicyRequest<'_>, row: &BucketRow, key: &str) -> Option<Attributes> {
        let upload = request.query("uploadId").and_then(|text| text.parse().ok())?;
        let key = object_key(key).ok()?;
        let request = ListPartsRequest { bucket: row.name.clone(), key, upload, after: 0, limit: 0 };
        self.objects.uploads().list_parts(request).await.ok().map(|begun| begun.attributes)
    }

    /// Returns the condition keys of a request to a bucket. They are empty if neither the bucket nor the caller has a
    /// policy.
    fn keys(&self, request: PolicyRequest<'_>, caller: Caller<'_>, access: &BucketAccess) -> Context {
        if access.policy.is_none() && !caller.user().is_some_and(has_policies) {
            return Context::new();
        }
        self.all_keys(request, &access.owner)
    }

    /// Returns all condition keys of a request to a bucket that belongs to `owner`.
    pub fn all_keys(&self, request: PolicyRequest<'_>, owner: &str) -> Context {
        let mut keys = request.context();
        keys.add("aws:RequestedRegion", self.objects.region().to_string());
        keys.add("aws:ResourceAccount", owner);
        keys.add("s3:ResourceAccount", owner);
        keys
    }

    async fn may_use_object(
        &self,
        caller: Caller<'_>,
        rule: Rule,
        row: &BucketRow,
        (key, version): (&str, Option<&str>),
        keys: &Context,
        access: &BucketAccess,
        decrypts: bool,
    ) -> S3Result<bool> {
        let arn = format!("{}/{key}", bucket_arn(row));
        if !uses_tags(caller, access) && !rule.need.concerns_object() {
            return Ok(has_permission(caller, rule, &arn, keys, access, None));
        }
        if past::is_past(row)
            && uses_tags(caller, access)
            && !self.present_tags_allow(caller, rule, row, key, version, keys, access).boxed().await?
        {
            return Ok(false);
        }
        let object = self.object_access(rule, row, key, version, uses_tags(caller, access)).boxed().await?;
        let mut keys = keys.clone();
        for (name, value) in object.iter().flat_map(|object| &object.tags) {
            keys.add(&format!("s3:ExistingObjectTag/{name}"), value.clone());
        }
        if object.is_some() || !rule.need.concerns_object() {
            let allows = |arn: &str| has_permission(caller, rule, arn, &keys, access, object.as_ref());
            let original = original_key(key).filter(|_| rule.need.concerns_object());
            let allowed = allows(&arn) && original.is_none_or(|key| allows(&format!("{}/{key}", bucket_arn(row))));
            if let Some(key_id) = object.and_then(|object| object.kms_key).filter(|_| allowed && decrypts) {
                check_key(caller, DECRYPT, &key_id, row, key, self.objects.region(), &keys)?;
            }
            return Ok(allowed);
        }
        // The object does not exist. Reveal that only to a caller who may list the bucket and could read the object if
        // it existed.
        let need = if matches!(rule.need, Need::Object(_)) { LIST_RULE.need } else { Need::Owner };
        Ok(may_list_key(caller, row, key, &keys, access)
            && has_permission(caller, Rule { need, ..rule }, &arn, &keys, access, None))
    }

    /// Checks the source of a copy to the key `to` of the bucket `target`.
    async fn check_source(
        &self,
        request: PolicyRequest<'_>,
        user: &Option<UserCaller>,
        target: &BucketRow,
        to: &str,
        has_own_tags: bool,
    ) -> S3Result<()> {
        let source = request.headers.get("x-amz-copy-source").and_then(|value| value.to_str().ok()).unwrap_or_default();
        let Ok(dto::CopySource::Bucket { bucket, key, version_id }) = dto::CopySource::parse(source) else {
            return Ok(()); // the operation reports the error
        };
        let row = self
            .objects
            .buckets()
            .bucket_or_past(&bucket_name(&bucket)?)
            .await
            .map_err(|failure| object_error(failure, None))?;
        let deletes = request.headers.contains_key(MOVE_HEADER);
        self.check_read_and_delete(request, user, &row, &key, version_id.as_deref(), deletes).await?;
        let is_beside = row.name == target.name && version_id.is_none();
        if has_own_tags || (is_beside && *key == *to) {
            return Ok(());
        }
        let is_renamed = deletes && is_beside && !sets_attributes(request.headers);
        let source = Source { row: &row, key: &key, version: version_id.as_deref(), is_renamed };
        self.check_carried(request, user, source, target, to).boxed().await
    }

    /// Checks the permissions for the source of a copy or a rename.
    async fn check_read_and_delete(
        &self,
        request: PolicyRequest<'_>,
        user: &Option<UserCaller>,
        row: &BucketRow,
        key: &str,
        version: Option<&str>,
        deletes: bool,
    ) -> S3Result<()> {
        let access = self.bucket_access(row)?;
        let Some(rule) = rule_of(Operation::GetObject, version.is_some()) else { return Err(access_denied()) };
        let caller = caller_of(user);
        is_charged(request, caller, row)?;
        let keys = with_version(
            &self.keys(PolicyRequest { operation: Operation::GetObject, ..request }, caller, &access),
            version,
        );
        past::check_history(caller, row, &keys, &access)?;
        if !self.may_use_object(caller, rule, row, (key, version), &keys, &access, true).await? {
            return Err(access_denied());
        }
        if !deletes {
            return Ok(());
        }
        let Some(rule) = rule_of(Operation::DeleteObject, version.is_some()) else { return Err(access_denied()) };
        match self.may_use_object(caller, rule, row, (key, version), &keys, &access, false).await? {
            true => Ok(()),
            false => Err(access_denied()),
        }
    }

    /// Checks the target bucket of PutBucketLogging. Access logs are written as objects into that bucket, so the caller
    /// needs the permission to write there. An invalid target passes this check, because the operation itself refuses
    /// it later.
    async fn check_log_target(
        &self,
        request: PolicyRequest<'_>,
        caller: Caller<'_>,
        logged: &BucketRow,
    ) -> S3Result<()> {
        let Some(body) = request.body.filter(|body| !body.is_empty()) else { return Ok(()) };
        let status: dto::BucketLoggingStatus = from_text(std::str::from_utf8(body).map_err(|_| malformed_xml())?)?;
        let Some(enabled) = status.logging_enabled else { return Ok(()) };
        let Ok(name) = bucket_name(&enabled.target_bucket) else { return Ok(()) };
        let row = match self.objects.buckets().head_bucket(&name).await {
            Ok(row) if row.owner == logged.owner => row,
            Ok(_) | Err(ObjectError::NoSuchBucket(_)) => return Ok(()),
            Err(failure) => return Err(object_error(failure, None)),
        };
        let (access, rule) =
            (self.bucket_access(&row)?, rule_of(Operation::PutObject, false).ok_or_else(access_denied)?);
        let keys = self.keys(PolicyRequest { operation: Operation::PutObject, ..request }, caller, &access);
        let arn = format!("{}/{}", bucket_arn(&row), enabled.target_prefix);
        if has_permission(caller, rule, &arn, &keys, &access, None) { Ok(()) } else { Err(access_denied()) }
    }

    /// Returns the indexes of the objects in a DeleteObjects request that the caller may not delete.
    ///
    /// # Errors
    /// `MalformedXML` if the body can't be parsed. Such a body must not reach s3s: if s3s accepted it, the
    /// objects would be deleted without a permission check.
    async fn denied_deletes(
        &self,
        request: PolicyRequest<'_>,
        caller: Caller<'_>,
        row: &BucketRow,
        access: &BucketAccess,
        keys: &Context,
    ) -> S3Result<HashSet<usize>> {
        // A request without a body needs no check, because s3s refuses it later.
        let Some(body) = request.body.filter(|body| !body.is_empty()) else { return Ok(HashSet::new()) };
        let delete: dto::Delete = from_text(std::str::from_utf8(body).map_err(|_| malformed_xml())?)?;
        if delete.objects.len() > DELETES_IN_REQUEST_MAX {
            return Err(malformed_xml());
        }
        let mut denied = HashSet::new();
        for (position, object) in delete.objects.iter().enumerate() {
            let version = object.version_id.as_deref();
            let Some(rule) = rule_of(Operation::DeleteObject, version.is_some()) else { return Err(access_denied()) };
            let versioned = version.map(|version| with_version(keys, Some(version)));
            let (keys, named) = (versioned.as_ref().unwrap_or(keys), (object.key.as_str(), version));
            let names_etag = object.e_tag.as_ref().is_some_and(|etag| etag.value() != "*");
            let is_allowed = self.may_use_object(caller, rule, row, named, keys, access, false).await?
                && (!names_etag || self.may_test_etag(caller, row, &object.key, keys, access).await?);
            if !is_allowed || !may_bypass(request, caller, row, &object.key, keys, access) {
                denied.insert(position);
            }
            // Policies and the list of keys can be long: let other tasks run in between.
            tokio::task::yield_now().await;
        }
        Ok(denied)
    }

    /// Checks an operation on the caller's own account, without a bucket.
    fn check_account(
        &self,
        request: PolicyRequest<'_>,
        user: &Option<UserCaller>,
        action: &str,
        resource: &str,
    ) -> S3Result<()> {
        let Some(user) = user else { return Err(access_denied()) };
        let (mut context, acl) = (request.context(), Acl::default());
        context.add("aws:RequestedRegion", self.objects.region().to_string());
        let target = Target {
            bucket_owner: &user.account,
            policy: None,
            acl: &acl,
            object: None,
            block: PublicAccessBlock::default(),
            ownership: Ownership::default(),
        };
        let question = Question { action, resource, context: &context, need: Need::Owner };
        if decide(Caller::User(user), question, target) { Ok(()) } else { Err(access_denied()) }
    }

    /// # Errors
    /// `AccessDenied` when one of the caller's policies can't be parsed.
    pub fn caller(&self, principal: Option<&Principal>) -> S3Result<Option<UserCaller>> {
        let Some(principal) = principal else { return Ok(None) };
        let identity = &principal.identity;
        let parse = |text: &Arc<str>| self.policy(text, DocumentKind::Identity);
        let session = principal.session.as_ref().and_then(|session| session.policy.as_ref());
        Ok(Some(UserCaller {
            policies: identity.policies.iter().map(parse).collect::<S3Result<_>>()?,
            session: session.map(parse).transpose()?,
            ..as_caller(identity)
        }))
    }

    /// # Errors
    /// `AccessDenied` when the configuration can't be read.
    pub fn bucket_access(&self, row: &BucketRow) -> S3Result<BucketAccess> {
        let policy = row.policy().map(|text| self.policy(&Arc::from(text), DocumentKind::Bucket(row.present_name())));
        let counted = |all: Arc<Policy>| {
            if row.kind().traits().has_open_grants { all } else { Arc::new(all.for_named_callers()) }
        };
        Ok(BucketAccess {
            owner: row.owner.clone(),
            policy: policy.transpose()?.map(counted),
            acl: bucket_acl(row)?,
            block: access_block(row)?,
            ownership: ownership(row)?,
        })
    }

    /// Reads the object that `rule` is decided on. A request that reads or annotates it is bound to the result.
    async fn object_access(
        &self,
        rule: Rule,
        row: &BucketRow,
        key: &str,
        version: Option<&str>,
        uses_tags: bool,
    ) -> S3Result<Option<ObjectAccess>> {
        let read = plain_read(row.name.clone(), key, version)?;
        let found = match rule.need.concerns_object() {
            true => self.objects.attributes_to_authorize(read, uses_tags).await,
            false => self.objects.attributes(read).await,
        };
        let Some(attributes) = found.map_err(|failure| object_error(failure, None))? else { return Ok(None) };
        let (owner, acl) = object_acl(row, &attributes)?;
        let kms_key = key_of(attributes.encryption.as_deref()).map(str::to_owned);
        Ok(Some(ObjectAccess { owner, acl, tags: attributes.tags, kms_key }))
    }

    fn policy(&self, text: &Arc<str>, kind: DocumentKind<'_>) -> S3Result<Arc<Policy>> {
        let bucket = match kind {
            DocumentKind::Bucket(name) => name.to_owned(),
            DocumentKind::Identity | DocumentKind::Trust => String::new(),
        };
        let id = (bucket, Arc::clone(text));
        if let Some(found) = self.policies.lock().parsed.get(&id) {
            return Ok(Arc::clone(found));
        }
        let policy = Policy::parse(text, kind).map_err(|failure| {
            tracing::error!(%failure, "a stored policy can't be read, and so allows nothing");
            access_denied()
        })?;
        let policy = Arc::new(policy);
        let mut policies = self.policies.lock();
        let size = text.len() + POLICY_SIZE_MIN;
        if policies.size + size > POLICIES_SIZE_MAX {
            *policies = Policies::default();
        }
        if policies.parsed.insert(id, Arc::clone(&policy)).is_none() {
            policies.size += size;
        }
        Ok(policy)
    }
}

fn is_admin_without_policies(Principal { identity, session, .. }: &Principal) -> bool {
    identity.admin && identity.policies.is_empty() && session.as_ref().is_none_or(|session| session.policy.is_none())
}

fn is_owner_or_admin(caller: Caller<'_>, row: &BucketRow) -> bool {
    caller.is_of(&row.owner) || caller.user().is_some_and(|user| user.admin)
}

fn has_policies(user: &UserCaller) -> bool {
    !user.policies.is_empty() || user.session.is_some()
}

/// Whether the caller may bypass governance retention. Also `true` if the request does not attempt a bypass.
fn may_bypass(
    request: PolicyRequest<'_>,
    caller: Caller<'_>,
    row: &BucketRow,
    key: &str,
    keys: &Context,
    access: &BucketAccess,
) -> bool {
    let bypasses =
        request.headers.get(BYPASS_HEADER).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"true"));
    !bypasses || has_permission(caller, BYPASS_RULE, &format!("{}/{key}", bucket_arn(row)), keys, access, None)
}

/// Whether a request has to decrypt an encrypted object. GET does. As in S3, HEAD does only if the client requests the
/// object's checksum.
fn decrypts(request: PolicyRequest<'_>) -> bool {
    match request.operation {
        Operation::GetObject => true,
        Operation::HeadObject => request.headers.contains_key("x-amz-checksum-mode"),
        _ => false,
    }
}

/// Whether any policy that applies here uses the tags of an existing object.
fn uses_tags(caller: Caller<'_>, access: &BucketAccess) -> bool {
    access.policy.as_ref().is_some_and(|policy| policy.mentions(EXISTING_TAG))
        || caller
            .user()
            .is_some_and(|user| user.policies.iter().chain(&user.session).any(|policy| policy.mentions(EXISTING_TAG)))
}

/// Whether the requester pays for a request instead of the bucket's owner.
///
/// # Errors
/// `AccessDenied` if the requester would have to pay and has not agreed to it.
fn is_charged(request: PolicyRequest<'_>, caller: Caller<'_>, row: &BucketRow) -> S3Result<bool> {
    if is_owner_or_admin(caller, row) || !requester_pays(row)? {
        return Ok(false);
    }
    if caller.user().is_some() && agrees_to_pay(request) { Ok(true) } else { Err(access_denied()) }
}

/// Adds the condition key `s3:VersionId` for a version that is named in a copy source or a DeleteObjects body. Without
/// this call, `s3:VersionId` is set only for a version that is named in the query string.
fn with_version(keys: &Context, version: Option<&str>) -> Context {
    let mut keys = keys.clone();
    if let Some(version) = version {
        keys.add("s3:VersionId", version);
    }
    keys
}

/// Whether the caller could see the object key in a listing. Two listing prefixes are tried: the key's folder and the
/// key itself. A `prefix` parameter in the current request is ignored.
fn may_list_key(caller: Caller<'_>, row: &BucketRow, key: &str, keys: &Context, access: &BucketAccess) -> bool {
    let folder = &key[..key.rfind('/').map_or(0, |slash| slash + 1)];
    [folder, key].into_iter().any(|prefix| {
        let mut keys = keys.clone();
        keys.replace("s3:prefix", prefix);
        has_permission(caller, LIST_RULE, &bucket_arn(row), &keys, access, None)
    })
}

fn caller_of(user: &Option<UserCaller>) -> Caller<'_> {
    user.as_ref().map_or(Caller::Anonymous, Caller::User)
}

fn has_permission(
    caller: Caller<'_>,
    rule: Rule,
    resource: &str,
    context: &Context,
    access: &BucketAccess,
    object: Option<&ObjectAccess>,
) -> bool {
    let question = Question { action: rule.action, resource, context, need: rule.need };
    decide(caller, question, target_of(access, object))
}

/// Whether a statement denies the action of `rule`.
fn is_denied(caller: Caller<'_>, rule: Rule, resource: &str, context: &Context, access: &BucketAccess) -> bool {
    let question = Question { action: rule.action, resource, context, need: rule.need };
    meridian_policy::is_denied(caller, question, target_of(access, None))
}

fn target_of<'a>(access: &'a BucketAccess, object: Option<&'a ObjectAccess>) -> Target<'a> {
    Target {
        bucket_owner: &access.owner,
        policy: access.policy.as_deref(),
        acl: &access.acl,
        object: object.map(|object| (object.owner.as_str(), &object.acl)),
        block: access.block,
        ownership: access.ownership,
    }
}

fn bucket_arn(row: &BucketRow) -> String {
    format!("arn:aws:s3:::{}", row.present_name())
}
