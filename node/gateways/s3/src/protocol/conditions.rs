//! Converts conditional headers and range headers to the types of `meridian-object`.
//!
//! A read ignores a range or date that can't be parsed, as in S3 and RFC 9110 §13.1.3 and §14.2. The library s3s would
//! refuse such a request, so these headers are parsed here.

use http::header::RANGE;
use http::{HeaderMap, HeaderName};
use meridian_object::{Condition, EtagMatch, Preconditions, RangeSpec};
use s3s::S3Result;
use s3s::dto::{ETag, ETagCondition, Range, Timestamp, TimestampFormat};

use crate::protocol::errors::{header_not_implemented, invalid_argument, invalid_value};
use crate::protocol::wire_values::{single, unix_ms};

/// The headers of a conditional read, or of a copy's source.
#[derive(Default)]
pub(crate) struct ReadConditions {
    pub if_match: Option<ETagCondition>,
    pub if_none_match: Option<ETagCondition>,
    pub if_modified_since: Option<Timestamp>,
    pub if_unmodified_since: Option<Timestamp>,
}

impl ReadConditions {
    /// Converts the headers to preconditions. As in S3, an `If-Modified-Since` later than `now_unix_ms` is ignored.
    pub fn at(self, now_unix_ms: u64) -> Preconditions {
        let modified_since = self.if_modified_since.as_ref().map(unix_ms);
        Preconditions {
            if_match: self.if_match.map(etag_match),
            if_none_match: self.if_none_match.map(etag_match),
            if_modified_since_unix_ms: modified_since.filter(|since| *since <= now_unix_ms),
            if_unmodified_since_unix_ms: self.if_unmodified_since.as_ref().map(unix_ms),
        }
    }
}

fn etag_match(condition: ETagCondition) -> EtagMatch {
    match condition {
        ETagCondition::Any => EtagMatch::Any,
        ETagCondition::ETag(etag) => EtagMatch::OneOf(listed(&etag)),
    }
}

/// s3s parses `"a", "b"` as one ETag with quotes inside; RFC 9110 defines this value as a list.
fn listed(etag: &ETag) -> Vec<String> {
    let trimmed = |part: &str| part.trim().trim_start_matches("W/").trim_matches('"').to_owned();
    etag.value().split("\",").map(trimmed).collect()
}

/// An ETag that a client has sent. As in S3, either quote may be missing.
pub(crate) fn unquoted(etag: &ETag) -> String {
    etag.value().trim_matches('"').to_owned()
}

/// The condition of a write.
///
/// # Errors
/// `NotImplemented`, as in S3, if `If-None-Match` has an ETag or if both headers are present.
pub(crate) fn write_condition(
    if_match: Option<ETagCondition>,
    if_none_match: Option<ETagCondition>,
) -> S3Result<Condition> {
    match (if_match, if_none_match) {
        (None, None) => Ok(Condition::None),
        (None, Some(ETagCondition::Any)) => Ok(Condition::Absent),
        (Some(ETagCondition::Any), None) => Ok(Condition::Etag("*".to_owned())),
        (Some(ETagCondition::ETag(etag)), None) => Ok(Condition::Etag(unquoted(&etag))),
        (None, Some(ETagCondition::ETag(_))) | (Some(_), Some(_)) => Err(header_not_implemented("If-None-Match")),
    }
}

/// Parses an ETag condition from the header `name`. This is for headers that s3s does not parse.
///
/// # Errors
/// `InvalidRequest` for a repeated header, `InvalidArgument` for a value that is neither an ETag nor `*`.
pub(crate) fn etag_of(headers: &HeaderMap, name: &HeaderName) -> S3Result<Option<ETagCondition>> {
    let parsed = single(headers, name)?.map(|value| ETagCondition::parse_http_header(lenient_etag(value).as_bytes()));
    parsed.transpose().map_err(|_| invalid_argument(name.as_str(), "must be an ETag or *"))
}

/// Puts quotes around a condition that s3s would refuse. S3 takes any text for an ETag.
pub(crate) fn lenient_etag(value: &http::HeaderValue) -> http::HeaderValue {
    if value.is_empty() || ETagCondition::parse_http_header(value.as_bytes()).is_ok() {
        return value.clone();
    }
    http::HeaderValue::from_bytes(&[b"\"", value.as_bytes(), b"\""].concat()).expect("quotes are valid in a header")
}

/// The range of a read.
///
/// # Errors
/// `InvalidRequest` for a repeated header.
pub(crate) fn range_of(headers: &HeaderMap) -> S3Result<Option<RangeSpec>> {
    let text = single(headers, &RANGE)?.and_then(|value| value.to_str().ok());
    // Ignore `bytes=-`, which s3s would parse as a suffix of zero bytes.
    let text = text.filter(|text| text.bytes().any(|byte| byte.is_ascii_digit()));
    Ok(text.and_then(|text| Range::parse(text).ok()).map(range_spec))
}

/// Parses the date in a conditional header of a read. An invalid date counts as absent.
///
/// # Errors
/// `InvalidRequest` for a repeated header.
pub(crate) fn date_of(headers: &HeaderMap, name: &HeaderName) -> S3Result<Option<Timestamp>> {
    let text = single(headers, name)?.and_then(|value| value.to_str().ok());
    Ok(text.and_then(|text| Timestamp::parse(TimestampFormat::HttpDate, text).ok()))
}

fn range_spec(range: Range) -> RangeSpec {
    match range {
        Range::Int { first, last } => RangeSpec::FromTo(first, last),
        Range::Suffix { length } => RangeSpec::Suffix(length),
    }
}

/// Parses `x-amz-copy-source-range`. As in S3, it must give both the first and the last byte offset.
///
/// # Errors
/// `InvalidArgument` for any other form.
pub(crate) fn copy_range(text: &str) -> S3Result<RangeSpec> {
    match Range::parse(text) {
        Ok(Range::Int { first, last: Some(last) }) => Ok(RangeSpec::FromTo(first, Some(last))),
        _ => {
            let words = "The x-amz-copy-source-range value must be of the form bytes=first-last where first and \
                         last are the zero-based offsets of the first and last bytes to copy";
            Err(invalid_value("x-amz-copy-source-range", text, words))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::wire_values::timestamp;
    use http::header::IF_MODIFIED_SINCE;

    fn condition(header: &str) -> ETagCondition {
        ETagCondition::parse_http_header(header.as_bytes()).unwrap()
    }

    fn one_of(etags: &[&str]) -> EtagMatch {
        EtagMatch::OneOf(etags.iter().map(|etag| (*etag).to_owned()).collect())
    }

    #[test]
    fn etags_are_unquoted_and_etag_lists_are_split() {
        for (header, expected) in [
            ("*", EtagMatch::Any),
            ("\"abc\"", one_of(&["abc"])),
            ("abc-2", one_of(&["abc-2"])),
            ("\"a\", \"b\",W/\"c\"", one_of(&["a", "b", "c"])),
        ] {
            assert_eq!(etag_match(condition(header)), expected, "{header}");
        }
    }

    #[test]
    fn a_future_date_is_ignored_only_in_if_modified_since() {
        let at = |now_unix_ms| {
            let date = Some(timestamp(5000));
            let conditions =
                ReadConditions { if_modified_since: date.clone(), if_unmodified_since: date, ..Default::default() };
            let conditions = conditions.at(now_unix_ms);
            (conditions.if_modified_since_unix_ms, conditions.if_unmodified_since_unix_ms)
        };
        assert_eq!((at(4999), at(5000)), ((None, Some(5000)), (Some(5000), Some(5000))));
    }

    #[test]
    fn writes_take_one_condition() {
        let write = |if_match: Option<&str>, if_none_match: Option<&str>| {
            write_condition(if_match.map(condition), if_none_match.map(condition))
        };
        assert_eq!(write(None, None).unwrap(), Condition::None);
        assert_eq!(write(None, Some("*")).unwrap(), Condition::Absent);
        assert_eq!(write(Some("\"a\""), None).unwrap(), Condition::Etag("a".to_owned()));
        assert_eq!(write(Some("*"), None).unwrap(), Condition::Etag("*".to_owned()));
        assert_eq!(write(None, Some("\"a\"")).unwrap_err().code().as_str(), "NotImplemented");
        assert_eq!(write(Some("\"a\""), Some("*")).unwrap_err().code().as_str(), "NotImplemented");
    }

    #[test]
    fn invalid_ranges_and_dates_are_ignored() {
        let of = |name: HeaderName, value: &'static str| {
            let headers = HeaderMap::from_iter([(name.clone(), value.parse().unwrap())]);
            (range_of(&headers).unwrap().is_some(), date_of(&headers, &name).unwrap().is_some())
        };
        for value in ["bytes=0-5", "bytes=-5", "bytes=5-"] {
            assert_eq!(of(RANGE, value), (true, false), "{value}");
        }
        assert_eq!(of(IF_MODIFIED_SINCE, "Sun, 30 Aug 2015 12:36:00 GMT"), (false, true));
        for value in ["bytes=x-", "bytes=-", "bytes=5-2", "bytes=0-1,3-4", "lines=1-2", "", "yesterday", "2015-08-30"] {
            assert_eq!(of(RANGE, value), (false, false), "{value}");
        }
    }

    #[test]
    fn ranges_keep_their_form() {
        assert_eq!(range_spec(Range::parse("bytes=0-4").unwrap()), RangeSpec::FromTo(0, Some(4)));
        assert_eq!(range_spec(Range::parse("bytes=5-").unwrap()), RangeSpec::FromTo(5, None));
        assert_eq!(range_spec(Range::parse("bytes=-5").unwrap()), RangeSpec::Suffix(5));
        assert_eq!(copy_range("bytes=0-9").unwrap(), RangeSpec::FromTo(0, Some(9)));
        for bad in ["bytes=5-", "bytes=-5", "0-9", "bytes=9-0", ""] {
            assert!(copy_range(bad).is_err(), "{bad:?}");
        }
    }
}
