//! Access control lists of objects: GetObjectAcl, PutObjectAcl, and the ACL of a new object.

use crate::auth::authorized::failed_for_settings;
use meridian_object::{Attributes, Change, ChangeRequest};
use s3s::{S3Request, S3Response, S3Result, dto};

use crate::auth::acl_wire::{AclRequest, acls_off, check_acl, grants, owner_of, written_access};
use crate::auth::authorized::bucket_row;
use crate::auth::authorized::{failed, principal_of};
use crate::auth::row_access::{object_acl, ownership};
use crate::object::ObjectGateway;
use crate::object::locks::check_future;
use crate::protocol::context::context_of;
use crate::protocol::errors::{error_with_status, header_not_implemented};
use crate::protocol::version_ids::{plain_read, version_id};
use crate::protocol::wire_values::object_key;

impl ObjectGateway {
    /// Adds the owner and the ACL to the attributes of a new object. Also refuses a request whose retention date is not
    /// in the future, and a request with the unsupported header `x-amz-object-lock-event-hold`.
    ///
    /// # Errors
    /// The errors of `check_future` and `written_access`; `NotImplemented` for an event hold header.
    pub(crate) async fn with_access(
        &self,
        extensions: &http::Extensions,
        headers: &http::HeaderMap,
        mut attributes: Attributes,
    ) -> S3Result<Attributes> {
        check_future(attributes.retention, self.objects.lifetimes_from_unix_ms())?;
        // Event holds are not supported. If their header were ignored, the client would assume that the hold is set.
        if let Some(name) = headers.keys().find(|name| name.as_str().starts_with("x-amz-object-lock-event-hold")) {
            return Err(header_not_implemented(name.as_str()));
        }
        let context = context_of(extensions);
        let Some(row) = context.and_then(|context| context.granted.bucket()) else { return Ok(attributes) };
        let writer = principal_of(extensions).ok().filter(|principal| !principal.is_admin());
        let writer = writer.as_ref().map(|principal| principal.owner());
        let requested = AclRequest::of_headers(headers);
        (attributes.owner, attributes.acl) = written_access(&self.objects, row, writer, &requested)?;
        Ok(attributes)
    }

    pub(crate) async fn on_get_object_acl(
        &self,
        request: S3Request<dto::GetObjectAclInput>,
    ) -> S3Result<S3Response<dto::GetObjectAclOutput>> {
        let S3Request { input, extensions, .. } = request;
        let row = bucket_row(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let outcome = self
            .objects
            .head(plain_read(row.name.clone(), &input.key, input.version_id.as_deref())?)
            .await
            .map_err(failed(&extensions))?;
        let (owner, acl) = object_acl(&row, &outcome.info.attributes)?;
        let (grants, owner) = (Some(grants(&self.objects, &acl)), Some(owner_of(&self.objects, &owner)));
        Ok(S3Response::new(dto::GetObjectAclOutput { grants, owner, request_charged: None }))
    }

    pub(crate) async fn on_put_object_acl(
        &self,
        request: S3Request<dto::PutObjectAclInput>,
    ) -> S3Result<S3Response<dto::PutObjectAclOutput>> {
        let S3Request { input, extensions, .. } = request;
        let row = bucket_row(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        if ownership(&row)?.is_enforced() {
            return Err(acls_off());
        }
        let version = version_id(input.version_id.as_deref())?;
        let read = plain_read(row.name.clone(), &input.key, input.version_id.as_deref())?;
        let found = self.objects.head(read).await.map_err(failed_for_settings(&extensions))?;
        let (owner, _) = object_acl(&row, &found.info.attributes)?;
        let requested = AclRequest {
            canned: input.acl.as_ref().map(|acl| acl.as_str()),
            headers: [
                input.grant_full_control.as_deref(),
                input.grant_read.as_deref(),
                input.grant_read_acp.as_deref(),
                input.grant_write.as_deref(),
                input.grant_write_acp.as_deref(),
            ],
            document: input.access_control_policy.as_ref(),
        };
        let Some(acl) = requested.resolve(&self.objects, &owner, &row.owner)? else {
            let text = "Your request was missing a required header: x-amz-acl";
            return Err(error_with_status("MissingSecurityHeader", http::StatusCode::BAD_REQUEST, text));
        };
        check_acl(&row, &acl)?;
        let change = Change::Acl(Some(acl.to_text()));
        let (bucket, key) = (row.name.clone(), object_key(&input.key)?);
        let change = ChangeRequest { bucket, key, version, change, bypass_governance: false };
        self.objects.edits().change(change).await.map_err(failed_for_settings(&extensions))?;
        Ok(S3Response::new(dto::PutObjectAclOutput::default()))
    }
}
