//! Objects with a time to live of their own: files that were written with `ttl=`.
//!
//! The expiry time is part of the object's metadata, so it is replicated to every datacenter and is kept when the
//! object is copied. Reads no longer return the object after that time. The lifecycle worker then deletes the object,
//! but it looks for such objects only in buckets that are marked with the configuration document `ExpiringObjects`.

use meridian_index::Attributes;

/// The metadata key of the expiry time, in milliseconds since the Unix epoch. S3 clients see it as
/// `x-amz-meta-meridian-expires-ms`.
pub const EXPIRY_METADATA: &str = "meridian-expires-ms";

/// When an object with these attributes expires, in milliseconds since the Unix epoch.
pub fn expires_unix_ms(attributes: &Attributes) -> Option<u64> {
    expiry_in(&attributes.user_metadata)
}

/// Like `expires_unix_ms`, for the user metadata alone.
pub fn expiry_in(user_metadata: &[(String, String)]) -> Option<u64> {
    let (_, value) = user_metadata.iter().find(|(name, _)| name == EXPIRY_METADATA)?;
    value.parse().ok()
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
        assert_eq!((of(EXPIRY_METADATA, "77"), of(EXPIRY_METADATA, "soon"), of("b", "77")), (Some(77), None, None));
    }
}
