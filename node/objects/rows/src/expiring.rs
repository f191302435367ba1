//! Objects with a time to live of their own: files that were written with `ttl=`.
//!
//! The expiry time is part of the object's metadata, so it is replicated to every datacenter and is kept when the
//! object is copied. Reads no longer return the object after that time. The lifecycle worker then deletes the object,
//! but it looks for such objects only in buckets that are marked with the configuration document `ExpiringObjects`.
//!
//! Invariant: a bucket is marked before its first expiring object is written, so the worker misses none.

use futures::FutureExt;
use meridian_index::{Attributes, BucketRow, DocumentKind, SettingChange};
use meridian_types::FeatureLevel;

use crate::{ObjectError, Objects};

/// The metadata key of the expiry time, in milliseconds since the Unix epoch. S3 clients see it as
/// `x-amz-meta-meridian-expires-ms`.
const METADATA: &str = "meridian-expires-ms";
/// The content of the document that marks a bucket.
const MARK: &str = "true";
/// The lowest feature level (version of the formats that a release understands) at which expired objects are deleted.
const LEVEL: FeatureLevel = FeatureLevel(2);

/// When an object with these attributes expires, in milliseconds since the Unix epoch.
pub(crate) fn expires_unix_ms(attributes: &Attributes) -> Option<u64> {
    expiry_in(&attributes.user_metadata)
}

/// Like `expires_unix_ms`, for the user metadata alone.
pub(crate) fn expiry_in(user_metadata: &[(String, String)]) -> Option<u64> {
    let (_, value) = user_metadata.iter().find(|(name, _)| name == METADATA)?;
    value.parse().ok()
}

impl Objects {
    /// The attributes of a new object that expires after `ttl_ms`.
    pub fn expiring(&self, mut attributes: Attributes, ttl_ms: u64) -> Attributes {
        let expires = self.now_unix_ms().saturating_add(ttl_ms).to_string();
        attributes.user_metadata.retain(|(name, _)| name != METADATA);
        attributes.user_metadata.push((METADATA.to_owned(), expires));
        attributes
    }

    /// Marks the bucket if the new object has a time to live. The object can be a file written with `ttl=`, a copy of
    /// such a file, or an object on which an S3 client has set the expiry metadata.
    ///
    /// # Errors
    /// `NoSuchBucket`, `Busy`, `Unavailable`. `Unavailable` is also returned while a datacenter runs a release that
    /// does not delete expired objects.
    pub(crate) async fn mark_if_expiring(
        &self,
        bucket: &BucketRow,
        attributes: &Attributes,
    ) -> Result<(), ObjectError> {
        let is_marked = || bucket.settings.document(DocumentKind::ExpiringObjects).is_some();
        if expires_unix_ms(attributes).is_none() || is_marked() {
            return Ok(());
        }
        self.inner.require_level(LEVEL, "delete files with a ttl").await?;
        let mark = SettingChange::Document(DocumentKind::ExpiringObjects, Some(MARK.to_owned()));
        self.change_bucket(&bucket.name, mark).boxed().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_objects_with_a_valid_time_expire() {
        let of = |name: &str, value: &str| {
            let user_metadata = vec![("a".to_owned(), "5".to_owned()), (name.to_owned(), value.to_owned())];
            expires_unix_ms(&Attributes { user_metadata, ..Attributes::default() })
        };
        assert_eq!((of(METADATA, "77"), of(METADATA, "soon"), of("b", "77")), (Some(77), None, None));
    }
}
