//! A bucket's default encryption. The bucket's row stores it as text in this format:
//!
//! ```text
//! AES256[ bucket-key] | aws:kms[ bucket-key][ key=KEY_ID]
//! ```
//!
//! The default applies to all write paths, not only to the S3 gateway. It is therefore stored in a format that can be
//! read without an XML parser.
//!
//! Invariants: a text that can't be parsed is reported as corruption. Such a text never causes an object to be stored
//! unencrypted.

use meridian_index::{BucketRow, DocumentKind};
use meridian_rows::ObjectError;

const MANAGED: &str = "AES256";
const KMS: &str = "aws:kms";
const BUCKET_KEY: &str = " bucket-key";
const KEY_ID: &str = " key=";

/// The encryption that applies when a write request specifies none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DefaultEncryption {
    pub method: DefaultMethod,
    /// The `BucketKeyEnabled` flag of S3. It is only stored and returned to clients.
    pub bucket_key: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DefaultMethod {
    /// SSE-S3.
    Managed,
    /// SSE-KMS. Without `key_id`, the built-in key `MANAGED_KEY_ID` is used.
    Kms { key_id: Option<String> },
}

impl DefaultEncryption {
    /// The default of a bucket, if it has one.
    ///
    /// # Errors
    /// `Storage` when the row's text can't be read.
    pub fn of(bucket: &BucketRow) -> Result<Option<Self>, ObjectError> {
        let Some(text) = bucket.settings.document(DocumentKind::Encryption) else { return Ok(None) };
        let unreadable = || ObjectError::Storage(format!("bucket {} has an unknown default encryption", bucket.name));
        Self::from_text(text).map(Some).ok_or_else(unreadable)
    }

    pub fn to_text(&self) -> String {
        let (method, key_id) = match &self.method {
            DefaultMethod::Managed => (MANAGED, None),
            DefaultMethod::Kms { key_id } => (KMS, key_id.as_ref()),
        };
        let bucket_key = if self.bucket_key { BUCKET_KEY } else { "" };
        let key_id = key_id.map_or_else(String::new, |id| format!("{KEY_ID}{id}"));
        format!("{method}{bucket_key}{key_id}")
    }

    pub fn from_text(text: &str) -> Option<Self> {
        let (is_kms, rest) = match text.strip_prefix(KMS) {
            Some(rest) => (true, rest),
            None => (false, text.strip_prefix(MANAGED)?),
        };
        let (bucket_key, rest) = match rest.strip_prefix(BUCKET_KEY) {
            Some(rest) => (true, rest),
            None => (false, rest),
        };
        let method = match (is_kms, rest.strip_prefix(KEY_ID)) {
            (true, Some(id)) if !id.is_empty() => DefaultMethod::Kms { key_id: Some(id.to_owned()) },
            (true, None) if rest.is_empty() => DefaultMethod::Kms { key_id: None },
            (false, None) if rest.is_empty() => DefaultMethod::Managed,
            _ => return None,
        };
        Some(Self { method, bucket_key })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_encryption_round_trips_as_text() {
        let kms = |key_id: Option<&str>| DefaultMethod::Kms { key_id: key_id.map(str::to_owned) };
        let key_id = Some("arn:aws:kms:dc-a:1:key/a b");
        for method in [DefaultMethod::Managed, kms(None), kms(key_id)] {
            for bucket_key in [false, true] {
                let default = DefaultEncryption { method: method.clone(), bucket_key };
                assert_eq!(DefaultEncryption::from_text(&default.to_text()), Some(default));
            }
        }
        let named = DefaultEncryption { method: kms(Some("reports")), bucket_key: true };
        assert_eq!(named.to_text(), "aws:kms bucket-key key=reports", "the stored format must not change");
    }

    #[test]
    fn invalid_default_encryption_texts_are_rejected() {
        for text in ["", "AES256 ", "AES256 key=a", "aws:kms key=", "aws:kms:dsse", "<Rule/>", "AES128"] {
            assert_eq!(DefaultEncryption::from_text(text), None, "{text:?}");
        }
    }
}
