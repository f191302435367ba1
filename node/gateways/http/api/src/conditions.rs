//! Conditional and range headers of a read (RFC 9110 §13 and §14). Headers that can't be parsed are ignored, as the RFC
//! requires.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::http::HeaderMap;
use axum::http::header::{self, HeaderName};
use meridian_object::{EtagMatch, Preconditions, RangeSpec};

pub fn preconditions(headers: &HeaderMap) -> Preconditions {
    let etags = |name: HeaderName| etag_match(headers.get_all(name).iter().filter_map(|value| value.to_str().ok()));
    let time = |name| headers.get(name).and_then(|value| unix_ms(value.to_str().ok()?));
    Preconditions {
        if_match: etags(header::IF_MATCH),
        if_none_match: etags(header::IF_NONE_MATCH),
        if_modified_since_unix_ms: time(header::IF_MODIFIED_SINCE),
        if_unmodified_since_unix_ms: time(header::IF_UNMODIFIED_SINCE),
    }
}

/// Parses a single range. For several ranges the response is the whole body, which the RFC allows.
pub fn range(headers: &HeaderMap) -> Option<RangeSpec> {
    let text = headers.get(header::RANGE)?.to_str().ok()?;
    let (unit, spec) = text.split_once('=')?;
    let (first, last) = spec.trim().split_once('-').filter(|_| unit.trim().eq_ignore_ascii_case("bytes"))?;
    let number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse::<u64>().ok())?;
    match (first.trim(), last.trim()) {
        ("", last) => Some(RangeSpec::Suffix(number(last)?)),
        (first, "") => Some(RangeSpec::FromTo(number(first)?, None)),
        (first, last) => {
            let (first, last) = (number(first)?, number(last)?);
            (first <= last).then_some(RangeSpec::FromTo(first, Some(last)))
        }
    }
}

/// Whether a range may be sent: the request has no `If-Range`, or it names this version by a strong ETag or by its
/// exact date. Otherwise the client has the beginning of another version, and must get the whole body.
pub fn allows_range(headers: &HeaderMap, etag: &str, last_modified_unix_ms: u64) -> bool {
    let Some(value) = headers.get(header::IF_RANGE) else { return true };
    let text = value.to_str().unwrap_or_default().trim();
    text == format!("\"{etag}\"") || unix_ms(text).is_some_and(|date| date / 1000 == last_modified_unix_ms / 1000)
}

pub fn http_date(unix_ms: u64) -> String {
    // Clamp the time, because an HTTP date can't represent years after 9999.
    let seconds = (unix_ms / 1000).min(253_402_300_799);
    httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(seconds))
}

/// The time of an HTTP date.
pub fn unix_ms(text: &str) -> Option<u64> {
    let time: SystemTime = httpdate::parse_http_date(text).ok()?;
    u64::try_from(time.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok()
}

fn etag_match<'a>(values: impl Iterator<Item = &'a str>) -> Option<EtagMatch> {
    let mut etags = Vec::new();
    for etag in values.flat_map(|value| value.split(',')).map(str::trim) {
        if etag == "*" {
            return Some(EtagMatch::Any);
        }
        // Meridian sends only strong ETags, but a proxy may have marked an ETag as weak. The prefix `W/` is therefore
        // ignored.
        let etag = etag.strip_prefix("W/").unwrap_or(etag);
        etags.push(etag.trim_matches('"').to_owned());
    }
    (!etags.is_empty()).then_some(EtagMatch::OneOf(etags))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(name: HeaderName, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(name, value.parse().unwrap())])
    }

    #[test]
    fn a_single_byte_range_is_parsed() {
        let range = |text| range(&headers(header::RANGE, text));
        assert_eq!(range("bytes=5-9"), Some(RangeSpec::FromTo(5, Some(9))));
        assert_eq!(range("bytes=5-"), Some(RangeSpec::FromTo(5, None)));
        assert_eq!(range("Bytes = -5"), Some(RangeSpec::Suffix(5)));
        for text in ["bytes=9-5", "bytes=1-2,4-5", "rows=1-2", "bytes=+1-2", "bytes", "bytes=a-b"] {
            assert_eq!(range(text), None, "{text}");
        }
    }

    #[test]
    fn if_range_must_name_the_current_version() {
        let allows = |text: &str| allows_range(&headers(header::IF_RANGE, text), "a", 5_999);
        assert!(allows("\"a\"") && allows(&http_date(5_000)) && allows_range(&HeaderMap::new(), "a", 0));
        for text in ["\"b\"", "W/\"a\"", http_date(6_000).as_str(), ""] {
            assert!(!allows(text), "{text}");
        }
    }

    #[test]
    fn etags_and_dates_are_parsed() {
        let found = preconditions(&headers(header::IF_NONE_MATCH, "\"a\", W/\"b\""));
        assert_eq!(found.if_none_match, Some(EtagMatch::OneOf(vec!["a".into(), "b".into()])));
        assert_eq!(preconditions(&headers(header::IF_MATCH, "*")).if_match, Some(EtagMatch::Any));
        let date = http_date(784_111_777_999);
        assert_eq!(date, "Sun, 06 Nov 1994 08:49:37 GMT");
        let found = preconditions(&headers(header::IF_MODIFIED_SINCE, &date));
        assert_eq!(found.if_modified_since_unix_ms, Some(784_111_777_000));
        assert_eq!(preconditions(&headers(header::IF_MODIFIED_SINCE, "yesterday")), Preconditions::default());
        assert_eq!(http_date(u64::MAX), "Fri, 31 Dec 9999 23:59:59 GMT");
    }
}
