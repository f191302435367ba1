//! Binds a request to the objects that it was authorised for (`served-as-authorised`).
//!
//! A gateway reads an object to decide about a request, because the decision depends on the object's owner, ACL, KMS
//! key and tags. The operation then reads the key again, and may find another object. So the first read records these
//! attributes in the request's trace, and every later read of the request compares them.
//!
//! Invariant: a request neither reads nor annotates an object whose attributes differ from those that were checked.

use meridian_index::{Attributes, EncryptionMethod};
use meridian_types::{BucketName, ObjectKey};

use crate::error::ObjectError;
use crate::version_name::VersionName;

/// What a gateway found under a name when it authorised a request.
#[derive(Debug)]
pub struct AuthorizedRead {
    pub bucket: BucketName,
    pub key: ObjectKey,
    pub version: Option<VersionName>,
    /// `None`: there was no object.
    pub found: Option<Attributes>,
    /// Whether the decision used the tags.
    pub uses_tags: bool,
}

impl AuthorizedRead {
    /// Checks an object that a later read of the request has found.
    ///
    /// # Errors
    /// `NoSuchKey` or `NoSuchVersion` if the first read found nothing. `Busy` if the request must be authorised again.
    pub(crate) fn check(
        &self,
        (bucket, key, version): (&BucketName, &ObjectKey, Option<&VersionName>),
        now: &Attributes,
    ) -> Result<(), ObjectError> {
        if (&self.bucket, &self.key, self.version.as_ref()) != (bucket, key, version) {
            return Ok(());
        }
        let Some(found) = &self.found else {
            return Err(match version {
                Some(version) => ObjectError::NoSuchVersion { key: key.clone(), version: version.clone() },
                None => ObjectError::NoSuchKey { bucket: bucket.clone(), key: key.clone() },
            });
        };
        let is_same = (&found.owner, &found.acl, kms_key(found)) == (&now.owner, &now.acl, kms_key(now))
            && (!self.uses_tags || found.tags == now.tags);
        if is_same { Ok(()) } else { Err(ObjectError::Busy("the object was changed while the request was authorised")) }
    }
}

fn kms_key(attributes: &Attributes) -> Option<&str> {
    match &attributes.encryption.as_deref()?.method {
        EncryptionMethod::Kms { key_id, .. } => Some(key_id),
        EncryptionMethod::Managed { .. } | EncryptionMethod::Customer => None,
    }
}
