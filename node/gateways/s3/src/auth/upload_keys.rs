//! The policy condition keys of a multipart upload. They come from the headers of its CreateMultipartUpload request.
//!
//! UploadPart and CompleteMultipartUpload do not repeat these headers. A policy may require that every object is
//! encrypted, or belongs to the bucket's owner. Without the original headers, such a policy would deny all multipart
//! uploads.

use meridian_object::{Attributes, EncryptionMethod};
use meridian_policy::{Acl, CannedAcl, Context};

use crate::protocol::operation::Operation;

const CANNED: [&str; 7] = [
    "private",
    "public-read",
    "public-read-write",
    "authenticated-read",
    "aws-exec-read",
    "bucket-owner-read",
    "bucket-owner-full-control",
];

/// Whether a request continues an upload that another request began.
pub(crate) fn continues_upload(operation: Operation) -> bool {
    matches!(operation, Operation::UploadPart | Operation::UploadPartCopy | Operation::CompleteMultipartUpload)
}

/// Adds the condition keys of the request that began the upload. An upload stores the grants of its ACL, but not the
/// name of the canned ACL that the client sent. Therefore this function adds the name of every canned ACL that results
/// in the same grants.
pub(crate) fn add_keys_of_upload(attributes: &Attributes, bucket_owner: &str, keys: &mut Context) {
    match attributes.encryption.as_ref().map(|encryption| &encryption.method) {
        Some(EncryptionMethod::Managed { .. }) => keys.add("s3:x-amz-server-side-encryption", "AES256"),
        Some(EncryptionMethod::Kms { key_id, .. }) => {
            keys.add("s3:x-amz-server-side-encryption", "aws:kms");
            crate::auth::policy_request::add_kms_key(keys, key_id);
        }
        Some(EncryptionMethod::Customer) | None => {} // the customer's key comes with every part
    }
    if let Some(class) = &attributes.storage_class {
        keys.add("s3:x-amz-storage-class", class.clone());
    }
    let owner = attributes.owner.as_deref().unwrap_or(bucket_owner);
    let acl = attributes.acl.as_deref().and_then(|text| Acl::from_text(text).ok());
    let acl = acl.unwrap_or_else(|| Acl::private(owner));
    for name in CANNED {
        if CannedAcl::from_name(name).is_some_and(|canned| Acl::canned(canned, owner, bucket_owner) == acl) {
            keys.add("s3:x-amz-acl", name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_canned_acl_names_with_the_same_grants_are_added() {
        let names = |owner: Option<&str>, canned: &str| {
            let acl = Acl::canned(CannedAcl::from_name(canned).unwrap(), owner.unwrap_or("b"), "b").to_text();
            let attributes = Attributes { owner: owner.map(str::to_owned), acl: Some(acl), ..Attributes::default() };
            let mut keys = Context::new();
            add_keys_of_upload(&attributes, "b", &mut keys);
            keys.get("s3:x-amz-acl").unwrap().join(" ")
        };
        assert_eq!(names(Some("o"), "bucket-owner-full-control"), "bucket-owner-full-control");
        assert_eq!(names(Some("o"), "private"), "private aws-exec-read");
        assert_eq!(names(None, "private"), "private aws-exec-read bucket-owner-read bucket-owner-full-control");
    }
}
