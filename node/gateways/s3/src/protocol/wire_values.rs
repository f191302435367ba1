//! Converts small values between their wire form and their internal form: names, ETags, times, numbers, opaque tokens.

use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::{HeaderMap, HeaderName, HeaderValue};
use meridian_sigv4::{percent_decoded, percent_encoded};
use meridian_types::limits::LIST_PAGE_MAX;
use meridian_types::{BucketName, ObjectKey, UploadId};
use s3s::dto::{ETag, Timestamp, TimestampFormat};
use s3s::{S3Error, S3Result};

use crate::protocol::errors::{invalid_argument, invalid_request, invalid_value, name_error, no_such_upload};

/// Pages of objects hold at most this many keys and prefixes.
pub(crate) const PAGE_MAX: usize = LIST_PAGE_MAX;

/// The format version in the first byte of every token. With this byte, a token of a future format can be distinguished
/// from a malformed token.
const TOKEN_VERSION: u8 = b'1';

pub(crate) fn bucket_name(text: &str) -> S3Result<BucketName> {
    text.parse().map_err(|error| name_error(&error))
}

pub(crate) fn object_key(text: &str) -> S3Result<ObjectKey> {
    text.parse().map_err(|error| name_error(&error))
}

/// A malformed id is treated as an upload that does not exist.
pub(crate) fn upload_id(text: &str) -> S3Result<UploadId> {
    text.parse().map_err(|_| no_such_upload(text))
}

/// ETags have quotes only on the wire; s3s adds them.
pub(crate) fn etag(inside: &str) -> ETag {
    ETag::Strong(inside.to_owned())
}

pub(crate) fn timestamp(unix_ms: u64) -> Timestamp {
    Timestamp::from(UNIX_EPOCH + Duration::from_millis(unix_ms))
}

/// A time for an XML response. As in S3, it is truncated to whole seconds, like the `Last-Modified` header.
pub(crate) fn event_time(unix_ms: u64) -> Timestamp {
    timestamp(unix_ms - unix_ms % 1000)
}

/// Formats a time as an HTTP date, such as `Sun, 30 Aug 2015 12:36:00 GMT`
pub(crate) fn http_date(unix_ms: u64) -> String {
    format_timestamp(&timestamp(unix_ms), TimestampFormat::HttpDate).unwrap_or_default()
}

pub(crate) fn format_timestamp(timestamp: &Timestamp, format: TimestampFormat) -> Option<String> {
    let mut text = Vec::new();
    timestamp.format(format, &mut text).ok()?;
    String::from_utf8(text).ok()
}

/// Milliseconds since 1970; earlier times count as 1970.
pub(crate) fn unix_ms(timestamp: &Timestamp) -> u64 {
    let text = format_timestamp(timestamp, TimestampFormat::EpochSeconds).unwrap_or_default();
    let seconds: f64 = text.parse().unwrap_or_default();
    (seconds * 1000.0).round().max(0.0) as u64
}

/// The page size that the client requests, capped at `max`. The default is `max`.
///
/// # Errors
/// `InvalidArgument` for a negative size.
pub(crate) fn page_size(name: &'static str, value: Option<i32>, max: usize) -> S3Result<usize> {
    let Some(value) = value else { return Ok(max) };
    let negative = |_| {
        let text = format!("Argument {name} must be an integer between 0 and {}", i32::MAX);
        invalid_value(name, &value.to_string(), &text)
    };
    usize::try_from(value).map(|value| value.min(max)).map_err(negative)
}

/// A part number on the wire.
///
/// # Errors
/// `InvalidArgument` outside of 1..=10000.
pub(crate) fn part_number(value: i32) -> S3Result<u16> {
    let valid =
        u16::try_from(value).ok().filter(|number| (1..=meridian_types::limits::PART_NUMBER_MAX).contains(number));
    let text = "Part number must be an integer between 1 and 10000, inclusive";
    valid.ok_or_else(|| invalid_value("partNumber", &value.to_string(), text))
}

/// Encodes `text` as an opaque continuation token, so that clients do not build such tokens themselves.
pub(crate) fn token(text: &str) -> String {
    let mut bytes = vec![TOKEN_VERSION];
    bytes.extend_from_slice(text.as_bytes());
    URL_SAFE_NO_PAD.encode(bytes)
}

pub(crate) fn open_token(token: &str) -> S3Result<String> {
    let refused =
        || -> S3Error { invalid_argument("continuation-token", "The continuation token provided is incorrect") };
    let bytes = URL_SAFE_NO_PAD.decode(token).map_err(|_| refused())?;
    match bytes.split_first() {
        Some((&TOKEN_VERSION, text)) => String::from_utf8(text.to_vec()).map_err(|_| refused()),
        _ => Err(refused()),
    }
}

/// Percent-encodes a text. Unreserved characters and the slash are left unchanged.
pub(crate) fn url_encode(text: &str) -> String {
    percent_encoded(text.as_bytes(), true)
}

/// The source key of a RenameObject, from the header `x-amz-rename-source`. The value is `KEY` or `BUCKET/KEY`, with or
/// without a leading slash. If it begins with the name of this bucket and a slash, that prefix is removed.
///
/// # Errors
/// `InvalidArgument` if the header is missing or is not a valid key.
pub(crate) fn rename_source(headers: &http::HeaderMap, bucket: &BucketName) -> S3Result<ObjectKey> {
    const NAME: &str = "x-amz-rename-source";
    let value = single(headers, &http::HeaderName::from_static(NAME))?.map(header_text);
    let source = value.and_then(|value| percent_decoded(&value)).unwrap_or_default();
    let path = source.strip_prefix('/').unwrap_or(&source);
    match path.strip_prefix(bucket.as_str()).and_then(|rest| rest.strip_prefix('/')).unwrap_or(path) {
        "" => Err(crate::protocol::errors::invalid_argument(NAME, "must be the URL-encoded key of the object")),
        key => object_key(key),
    }
}

/// The value of a header that may appear once. A header with an empty value counts as absent.
///
/// # Errors
/// `InvalidRequest` if the header is repeated.
pub(crate) fn single<'h>(headers: &'h HeaderMap, name: &HeaderName) -> S3Result<Option<&'h HeaderValue>> {
    let mut values = headers.get_all(name).iter();
    match (values.next(), values.next()) {
        (value, None) => Ok(value.filter(|value| !value.is_empty())),
        _ => Err(invalid_request(format!("duplicate header: {name}"))),
    }
}

/// Decodes a header value as UTF-8, or as ISO-8859-1 if it is not valid UTF-8. Client libraries send UTF-8, and
/// browsers send ISO-8859-1.
pub(crate) fn header_text(value: &HeaderValue) -> String {
    let bytes = value.as_bytes();
    let text = std::str::from_utf8(bytes).map(str::to_owned);
    text.unwrap_or_else(|_| bytes.iter().copied().map(char::from).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn times_keep_their_milliseconds() {
        assert_eq!(unix_ms(&timestamp(1_440_938_160_123)), 1_440_938_160_123);
        assert_eq!(http_date(1_440_938_160_999), "Sun, 30 Aug 2015 12:36:00 GMT");
        let event = format_timestamp(&event_time(1_440_938_160_999), TimestampFormat::DateTime);
        assert_eq!(event.as_deref(), Some("2015-08-30T12:36:00.000Z"));
        let date = Timestamp::parse(TimestampFormat::HttpDate, "Sun, 30 Aug 2015 12:36:00 GMT").unwrap();
        assert_eq!(unix_ms(&date), 1_440_938_160_000);
        let early = Timestamp::parse(TimestampFormat::HttpDate, "Wed, 01 Jan 1969 00:00:00 GMT").unwrap();
        assert_eq!(unix_ms(&early), 0);
    }

    #[test]
    fn page_sizes_and_part_numbers_are_checked() {
        assert_eq!(page_size("max-keys", None, 1000).unwrap(), 1000);
        assert_eq!(page_size("max-keys", Some(0), 1000).unwrap(), 0);
        assert_eq!(page_size("max-keys", Some(i32::MAX), 1000).unwrap(), 1000);
        assert!(page_size("max-keys", Some(-1), 1000).is_err());
        assert_eq!((part_number(1).unwrap(), part_number(10_000).unwrap()), (1, 10_000));
        assert!([0, -1, 10_001, i32::MAX].iter().all(|number| part_number(*number).is_err()));
    }

    #[test]
    fn keys_are_encoded_as_s3_does() {
        assert_eq!(url_encode("foo+1/bar"), "foo%2B1/bar");
        assert_eq!(url_encode("quux ab/thud"), "quux%20ab/thud");
        assert_eq!(url_encode("é\u{1}~"), "%C3%A9%01~");
    }

    #[test]
    fn malformed_tokens_and_unknown_token_versions_are_refused() {
        for text in ["x", "MQ==", "Mg", "!", "a key"] {
            assert!(open_token(text).is_err(), "{text:?} opened");
        }
        assert_eq!(open_token("MQ").unwrap(), "");
    }

    proptest! {
        #[test]
        fn tokens_round_trip_and_contain_only_url_safe_characters(text in "\\PC{1,40}") {
            let opaque = token(&text);
            prop_assert_eq!(open_token(&opaque).unwrap(), text);
            prop_assert!(opaque.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_')));
        }

        #[test]
        fn decoding_arbitrary_text_as_a_token_never_panics(text in ".{0,60}") {
            let _ = open_token(&text);
        }
    }
}
