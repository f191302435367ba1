//! Access settings in the rows of buckets and objects: ACLs, ownership and the public access block.
//!
//! Invariants: a configuration that can't be read is an error and allows nothing.

use meridian_object::{Attributes, BucketRow, DocumentKind as Setting, SettingName};
use meridian_policy::{Acl, Grantee, Ownership, Permission, PublicAccessBlock};
use s3s::{S3ErrorCode, S3Result, dto};

use crate::protocol::document_xml::from_text;
use crate::protocol::errors::error;

/// # Errors
/// `InternalError` for a stored ACL that can't be read.
pub(crate) fn bucket_acl(row: &BucketRow) -> S3Result<Acl> {
    match row.settings.document(Setting::Acl) {
        None => Ok(Acl::private(&row.owner)),
        Some(text) => {
            let acl = Acl::from_text(text).map_err(|failure| unreadable(&failure.to_string()))?;
            let changed = |kind| row.changes.get(&SettingName::Document(kind)).map(|change| change.stamp);
            Ok(if changed(Setting::Acl) < changed(Setting::Owner) { handed_over(acl, row) } else { acl })
        }
    }
}

/// An ACL names its owner, even if it is `private`. The new owner of a bucket takes the place of the earlier ones.
fn handed_over(mut acl: Acl, row: &BucketRow) -> Acl {
    for grant in acl.grants.iter_mut().filter(|grant| grant.permission == Permission::FullControl) {
        if matches!(&grant.grantee, Grantee::User(id) if row.former_owners().any(|former| former == id)) {
            grant.grantee = Grantee::User(row.owner.clone());
        }
    }
    acl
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
    if !row.kind().traits().has_open_grants {
        // An ACL of the past can't be revoked, so it must not count (`history-is-private`).
        return Ok(Ownership::BucketOwnerEnforced);
    }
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
    Ok((owner.clone(), if owner == row.owner { handed_over(acl, row) } else { acl }))
}

fn unreadable(failure: &str) -> s3s::S3Error {
    tracing::error!(failure, "a stored access control list can't be read");
    error(S3ErrorCode::InternalError, "We encountered an internal error. Please try again.")
}
