//! The XML comment before a stored lifecycle document. It holds what S3's document has no element for.

/// Begins the text if the minimum object size for transitions is not S3's default.
pub(crate) const SIZE_MIN_VARIES: &str = "<!--varies_by_storage_class-->";
