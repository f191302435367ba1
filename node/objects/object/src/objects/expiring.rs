//! Writes objects with a time to live of their own.
//!
//! Invariant: a bucket is marked before its first expiring object is written, so the lifecycle worker misses none.

use meridian_index::{Attributes, BucketRow, DocumentKind, SettingChange};
use meridian_rows::{EXPIRY_METADATA, ObjectError, expires_unix_ms};

use super::Objects;

/// The content of the document that marks a bucket.
const MARK: &str = "true";

impl Objects {
    /// The attributes of a new object that expires after `ttl_ms`.
    pub fn expiring(&self, mut attributes: Attributes, ttl_ms: u64) -> Attributes {
        let expires = self.now_unix_ms().saturating_add(ttl_ms).to_string();
        attributes.user_metadata.retain(|(name, _)| name != EXPIRY_METADATA);
        attributes.user_metadata.push((EXPIRY_METADATA.to_owned(), expires));
        attributes
    }

    /// Marks the bucket if the new object has a time to live. The object can be a file written with `ttl=`, a copy of
    /// such a file, or an object on which an S3 client has set the expiry metadata.
    ///
    /// # Errors
    /// `NoSuchBucket`, `Busy`, `Unavailable`. `Unavailable` is also returned while a datacenter runs a release that
    /// does not delete expired objects.
    pub(super) async fn mark_if_expiring(
        &self,
        bucket: &BucketRow,
        attributes: &Attributes,
    ) -> Result<(), ObjectError> {
        let is_marked = || bucket.settings.document(DocumentKind::ExpiringObjects).is_some();
        if expires_unix_ms(attributes).is_none() || is_marked() {
            return Ok(());
        }
        let mark = SettingChange::Document(DocumentKind::ExpiringObjects, Some(MARK.to_owned()));
        self.buckets.change_bucket(&bucket.name, mark).await
    }
}
