//! Media types by file extension, for blobs and files that were stored without a media type.

/// The media type of unknown extensions.
const UNKNOWN: &str = "application/octet-stream";

/// The media type of a file name, or of an extension with its dot.
pub fn type_of(name: &str) -> &'static str {
    meridian_files::media_type(name).unwrap_or(UNKNOWN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_extensions_are_recognized_in_any_case() {
        assert_eq!((type_of("a.b.JPG"), type_of(".png"), type_of("x")), ("image/jpeg", "image/png", UNKNOWN));
    }
}
