//! Access settings in the rows of buckets and objects: ACLs, ownership and the public access block.
//!
//! Invariants: a configuration that can't be read is an error and allows nothing.

use meridian_object::{Attributes, BucketRow, DocumentKind as Setting};
use meridian_policy::{Acl, Ownership, PublicAccessBlock};
use s3s::{S3ErrorCode, S3Result, dto};

use crate::protocol::document_xml::from_text;
use crate::protocol::errors::error;

/// # Errors
/// `InternalError` for a stored ACL that can't be read.
pub(crate) fn bucket_acl(row: &BucketRow) -> S3Result<Acl> {
    match row.settings.document(Setting::Acl) {
        None => Ok(Acl::private(&row.owner)),
        Some(text) => Acl::from_text(text).map_err(|failure| unreadable(&failure.to_string())),
    }
}

pub(crate) fn access_block(row: &BucketRow) -> S3Result<PublicAccessBlock> {
    let Some(text) = row.settings.document(Setting::PublicAccessBlock) else { return Ok(PublicAccessBlock::default()) };
    let block: dto::PublicAccessBlockConfiguration = from_text(text)?;
    Ok(PublicAccessBlock {
        block_public_acls: block.block_public_acls == Some(true),
        ignore_public_acls: block.ignore_public_acls == Some(true),
        block_public_policy: block.block_public_policy == Some(true),
        restrict_public_buckets: block.restrict_public_buckets == Some(true),
    })
}

pub(crate) fn ownership(row: &BucketRow) -> S3Result<Ownership> {
    let Some(text) = row.settings.document(Setting::OwnershipControls) else { return Ok(Ownership::default()) };
    Ok(Ownership::from_name(text).unwrap_or_default())
}

/// The owner and the ACL of an object. If the bucket's object ownership is `BucketOwnerEnforced`, the bucket's owner
/// owns all objects, and their stored ACLs are ignored.
///
/// # Errors
/// `InternalError` for a stored ACL that can't be read.
pub(crate) fn object_acl(row: &BucketRow, attributes: &Attributes) -> S3Result<(String, Acl)> {
    if ownership(row)?.is_enforced() {
        return Ok((row.owner.clone(), Acl::private(&row.owner)));
    }
    let owner = attributes.owner.as_deref().unwrap_or(&row.owner).to_owned();
    let acl = match attributes.acl.as_deref() {
        None => Acl::private(&owner),
        Some(text) => Acl::from_text(text).map_err(|failure| {
            tracing::error!(%failure, "an object's access control list can't be read");
            error(S3ErrorCode::InternalError, "We encountered an internal error. Please try again.")
        })?,
    };
    Ok((owner, acl))
}

fn unreadable(failure: &str) -> s3s::S3Error {
    tracing::error!(failure, "a stored access control list can't be read");
    error(S3ErrorCode::InternalError, "We encountered an internal error. Please try again.")
}
