//! Records who has sent a request: in the audit trail for administrative changes, and in the log entries of a bucket
//! that has event rules.

use std::collections::BTreeMap;

use meridian_events::{AuditError, AuditRecord};
use meridian_object::{BucketRow, DocumentKind, RequestKind, Requester};
use s3s::S3Result;

use super::Guard;
use crate::protocol::context::RequestContext;
use crate::protocol::errors::unavailable;
use crate::protocol::operation::Operation;

/// `Retry-After` while the audit trail can't be written.
const RETRY_AFTER_S: u32 = 5;

/// Whether an operation changes a bucket, an identity or their settings, or issues credentials.
pub(crate) fn is_administrative(operation: Operation) -> bool {
    let reads = ["Get", "List", "Head"].iter().any(|start| operation.name().starts_with(start));
    let is_of_objects = matches!(operation, Operation::DeleteObjects | Operation::PostObject)
        || operation.is_about_objects()
        || matches!(operation, Operation::CopyObject | Operation::UploadPartCopy);
    (!reads || operation == Operation::Iam("GetSessionToken")) && !is_of_objects
}

impl Guard {
    /// Begins the record of a request, if it is administrative. The response ends it.
    ///
    /// # Errors
    /// The request must then be refused.
    pub async fn audit(
        &self,
        operation: Operation,
        resource: &str,
        details: BTreeMap<String, String>,
        context: &RequestContext,
    ) -> Result<(), AuditError> {
        let Some(audit) = self.audit.as_ref().filter(|_| is_administrative(operation)) else { return Ok(()) };
        let record = AuditRecord {
            unix_ms: self.now_unix_ms(),
            account: context.principal().map(|it| it.owner().to_owned()).unwrap_or_default(),
            request_id: context.id.clone(),
            principal: context.principal().map(|it| it.identity.arn()),
            user: context.principal().map(|it| it.identity.audited_name().to_owned()),
            access_key: context.key_permit().map(|permit| permit.access_key().to_owned()),
            address: context.peer.map(|address| address.to_canonical()),
            service: if matches!(operation, Operation::Iam(_)) { "iam" } else { "s3" },
            action: operation.name().to_owned(),
            resource: resource.to_owned(),
            details,
        };
        let is_admin = context.principal().is_some_and(|it| it.is_admin());
        context.outcome.set_audited(Box::pin(audit.begin(record, is_admin)).await?);
        Ok(())
    }

    /// Like `audit`, for an operation of S3.
    pub async fn audit_bucket(&self, operation: Operation, bucket: &str, context: &RequestContext) -> S3Result<()> {
        let audited = self.audit(operation, bucket, BTreeMap::new(), context).await;
        audited.map_err(|failure| unavailable(failure.to_string(), RETRY_AFTER_S))
    }
}

pub(super) fn note_requester(operation: Operation, row: &BucketRow, context: &RequestContext) {
    let kind = match operation {
        _ if row.settings.document(DocumentKind::Notification).is_none() => return,
        Operation::CopyObject => RequestKind::Copy,
        Operation::PostObject => RequestKind::Form,
        Operation::PutObject
        | Operation::RenameObject
        | Operation::CompleteMultipartUpload
        | Operation::DeleteObject
        | Operation::DeleteObjects
        | Operation::PutObjectTagging
        | Operation::DeleteObjectTagging
        | Operation::PutObjectAcl => RequestKind::Other,
        _ => return,
    };
    let principal = context.principal().map(|it| it.identity.id.clone());
    let address = context.peer.map(|address| address.to_canonical());
    context.trace().note_requester(Requester { kind, principal, address, request_id: context.id.clone() });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_of_buckets_and_identities_are_administrative() {
        use Operation as Op;
        let changes = [Op::CreateBucket, Op::PutObjectLockConfiguration, Op::TagResource, Op::Iam("GetSessionToken")];
        assert!(changes.into_iter().all(is_administrative));
        let others = [Op::PutObject, Op::CopyObject, Op::DeleteObjects, Op::GetBucketAcl, Op::Iam("ListUsers")];
        assert!(!others.into_iter().any(is_administrative));
    }
}
