//! The elements that S3 adds to an error document besides code and message. Examples are the name and value of a wrong
//! argument, or the actual and the allowed size.

use http::StatusCode;
use s3s::{S3Error, S3ErrorCode};

/// Longest value in an error, in bytes. Object keys always fit, but a long header value is truncated.
const VALUE_LENGTH_MAX: usize = 1024;

/// Elements of an error's document, after its message. They are stored in the `source` of the `S3Error`.
#[derive(Debug, thiserror::Error)]
#[error("{0:?}")]
struct Details(Vec<(&'static str, String)>);

/// Adds elements to an error's document, after the existing ones.
pub(crate) fn with_details<const N: usize>(mut error: S3Error, details: [(&'static str, &str); N]) -> S3Error {
    let mut all = details_of(&error).to_vec();
    all.extend(details.map(|(name, value)| (name, shortened(value).to_owned())));
    error.set_source(Box::new(Details(all)));
    error
}

pub(crate) fn details_of(error: &S3Error) -> &[(&'static str, String)] {
    let details = error.source().and_then(|source| source.downcast_ref::<Details>());
    details.map_or(&[], |details| &details.0)
}

/// The `source` of a server error, which has no details: what `outage_of` returns for it.
#[derive(Debug, thiserror::Error)]
#[error("{0:?}")]
struct Verdict(Option<String>);

/// Says whether a server error is an outage, and why. Clients do not see that. Other errors stay as they are.
pub(crate) fn with_outage(mut error: S3Error, cause: Option<String>) -> S3Error {
    if may_be_outage(&error) {
        error.set_source(Box::new(Verdict(cause)));
    }
    error
}

/// The cause of an error that shows that the cluster does not serve (green-means-served).
pub(crate) fn outage_of(error: &S3Error) -> Option<String> {
    match error.source().and_then(|source| source.downcast_ref::<Verdict>()) {
        Some(Verdict(cause)) => cause.clone(),
        None => may_be_outage(error).then(|| error.message().unwrap_or(error.code().as_str()).to_owned()),
    }
}

fn may_be_outage(error: &S3Error) -> bool {
    let status = error.status_code().unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED && *error.code() != S3ErrorCode::SlowDown
}

/// Rewrites the error that s3s returns when it can't parse a parameter. The new error has the message and the details
/// that S3 would send. `message` is the original message from s3s.
pub(crate) fn in_words_of_s3(mut failure: S3Error, message: String) -> S3Error {
    let rest = message.strip_prefix("invalid query: ").or_else(|| message.strip_prefix("invalid header: "));
    let Some((name, value)) = rest.and_then(|rest| rest.split_once(": ")) else {
        failure.set_message(message);
        return failure;
    };
    failure.set_message(match name {
        "x-amz-copy-source" => "Copy Source must mention the source bucket and key: sourcebucket/sourcekey".to_owned(),
        "x-amz-object-lock-retain-until-date" => "The retain until date must be provided in ISO 8601 format".to_owned(),
        "partNumber" => "Part number must be an integer between 1 and 10000, inclusive".to_owned(),
        _ if name.starts_with("max-") => format!("Provided {name} not an integer or within integer range"),
        _ => message.clone(),
    });
    with_details(failure, [("ArgumentName", name), ("ArgumentValue", value.trim_matches('"'))])
}

fn shortened(value: &str) -> &str {
    let end = (0..=value.len().min(VALUE_LENGTH_MAX)).rev().find(|end| value.is_char_boundary(*end));
    &value[..end.unwrap_or(0)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn details_keep_their_order() {
        let error = with_details(S3Error::new(S3ErrorCode::InvalidArgument), [("ArgumentName", "versionId")]);
        let error = with_details(error, [("ArgumentValue", "a<b")]);
        assert_eq!(details_of(&error), [("ArgumentName", "versionId".to_owned()), ("ArgumentValue", "a<b".to_owned())]);
        assert!(details_of(&S3Error::new(S3ErrorCode::NoSuchKey)).is_empty());
    }

    #[test]
    fn parse_errors_of_s3s_get_the_message_and_details_of_s3() {
        let refusal = |message: &str| {
            let failure = in_words_of_s3(S3Error::new(S3ErrorCode::InvalidArgument), message.to_owned());
            let value = details_of(&failure).get(1).map(|(_, value)| value.clone());
            (failure.message().unwrap().to_owned(), value)
        };
        let max_keys = "Provided max-keys not an integer or within integer range".to_owned();
        assert_eq!(refusal("invalid query: max-keys: abc"), (max_keys, Some("abc".to_owned())));
        let copy = refusal("invalid header: x-amz-copy-source: \"a&b\"");
        assert!(copy.0.starts_with("Copy Source must") && copy.1.as_deref() == Some("a&b"));
        for message in ["something else", "invalid query: "] {
            assert_eq!(refusal(message), (message.to_owned(), None));
        }
    }

    #[test]
    fn long_values_are_cut_between_characters() {
        assert_eq!(shortened(&"é".repeat(VALUE_LENGTH_MAX)).len(), VALUE_LENGTH_MAX);
        assert_eq!(shortened(&format!("a{}", "é".repeat(VALUE_LENGTH_MAX))).len(), VALUE_LENGTH_MAX - 1);
        assert_eq!(shortened(""), "");
    }
}
