//! Returns S3's errors for signatures that are incomplete or have the wrong scope, such as another service or day. The
//! s3s library would return a less precise error, or none.
//!
//! Invariants: no response depends on secret keys or on which access keys exist; the signature itself is verified
//! elsewhere.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/sig-v4-authenticating-requests.html>

use http::StatusCode;
use http::header::AUTHORIZATION;
use http::request::Parts;
use meridian_sigv4::{ALGORITHM, DATE_HEADER, PAYLOAD_HEADER, PayloadHash, form_decoded};
use s3s::{S3ErrorCode, S3Result};

use crate::protocol::errors::{error, error_with_status, invalid_value};

pub(crate) const SERVICE: &str = "s3";
const TERMINAL: &str = "aws4_request";
/// The signature parameters of a presigned URL.
const PARAMETERS: [&str; 5] =
    ["X-Amz-Algorithm", "X-Amz-Credential", "X-Amz-Date", "X-Amz-SignedHeaders", "X-Amz-Expires"];

/// # Errors
/// `AuthorizationHeaderMalformed`, `AuthorizationQueryParametersError`, `InvalidArgument` for a value that is not a
/// payload hash.
pub(crate) fn check_scope(parts: &Parts) -> S3Result<()> {
    if let Some(authorization) = parts.headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()) {
        if !authorization.starts_with(ALGORITHM) {
            return Ok(()); // Version 2 has no scope
        }
        let date = parts.headers.get(DATE_HEADER).and_then(|value| value.to_str().ok());
        let wrong = wrong_header(authorization, date);
        if let Some(wrong) = wrong {
            let text = format!("The authorization header is malformed; {wrong}");
            return Err(error(S3ErrorCode::AuthorizationHeaderMalformed, text));
        }
        return check_payload(parts);
    }
    let pairs = parts.uri.query().unwrap_or_default().split('&');
    let pairs: Vec<(&str, &str)> = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, ""))).collect();
    let value = |wanted: &str| pairs.iter().find(|(name, _)| *name == wanted).map(|(_, value)| *value);
    if value("X-Amz-Signature").is_none() {
        return Ok(());
    }
    let refused = |text: &str| {
        Err(error_with_status("AuthorizationQueryParametersError", StatusCode::BAD_REQUEST, text.to_owned()))
    };
    if PARAMETERS.iter().any(|name| value(name).is_none()) {
        return refused(
            "Query-string authentication version 4 requires the X-Amz-Algorithm, X-Amz-Credential, X-Amz-Signature, \
             X-Amz-Date, X-Amz-SignedHeaders, and X-Amz-Expires parameters.",
        );
    }
    let credential = value("X-Amz-Credential").and_then(form_decoded).unwrap_or_default();
    match wrong_scope(&credential, value("X-Amz-Date")) {
        Some(wrong) => refused(&format!("Error parsing the X-Amz-Credential parameter; {wrong}")),
        None => Ok(()),
    }
}

fn wrong_header(authorization: &str, date: Option<&str>) -> Option<String> {
    let (_, fields) = authorization.split_once([' ', '\t'])?;
    let field = |name: &str| fields.split(',').find_map(|field| field.trim().strip_prefix(name)).unwrap_or_default();
    let [credential, signed, signature] = ["Credential=", "SignedHeaders=", "Signature="].map(field);
    if credential.is_empty() || signed.is_empty() || signature.is_empty() {
        let text =
            "the authorization header requires three components: Credential, SignedHeaders, and Signature.".to_owned();
        return Some(text);
    }
    wrong_scope(credential, date)
}

/// Returns an error text if the day, the service or the last field of a credential is wrong. The credential has the
/// format `KEY/DAY/REGION/SERVICE/aws4_request`; `server::admission` has already checked this format.
fn wrong_scope(credential: &str, date: Option<&str>) -> Option<String> {
    let mut fields = credential.split('/').skip(1);
    let (day, _, service, terminal) = (fields.next()?, fields.next()?, fields.next()?, fields.next()?);
    if service != SERVICE {
        return Some(format!("incorrect service \"{service}\". This endpoint belongs to \"{SERVICE}\"."));
    }
    if terminal != TERMINAL {
        return Some(format!("incorrect terminal \"{terminal}\". This endpoint uses \"{TERMINAL}\"."));
    }
    let date = date.filter(|date| !date.starts_with(day))?;
    Some(format!("Invalid credential date \"{day}\". This date is not the same as X-Amz-Date: \"{date}\"."))
}

fn check_payload(parts: &Parts) -> S3Result<()> {
    let Some(value) = parts.headers.get(PAYLOAD_HEADER) else { return Ok(()) };
    let text = value.to_str().unwrap_or_default();
    if text == "UNSIGNED-PAYLOAD" || text.starts_with("STREAMING-") || PayloadHash::from_hex(text).is_some() {
        return Ok(());
    }
    let words = "x-amz-content-sha256 must be UNSIGNED-PAYLOAD, STREAMING-UNSIGNED-PAYLOAD-TRAILER, \
                 STREAMING-AWS4-HMAC-SHA256-PAYLOAD, STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER or a valid \
                 sha256 value.";
    Err(invalid_value(PAYLOAD_HEADER, text, words))
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::Request;

    const HASH: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    fn refusal(authorization: &str, hash: &str) -> Option<(String, String)> {
        let request = Request::get("/b/k").header("authorization", format!("AWS4-HMAC-SHA256 {authorization}"));
        let request = request.header(DATE_HEADER, "20260101T000000Z").header(PAYLOAD_HEADER, hash);
        let refused = check_scope(&request.body(()).unwrap().into_parts().0).err()?;
        Some((refused.code().as_str().to_owned(), refused.message().unwrap_or_default().to_owned()))
    }

    #[test]
    fn signatures_for_another_scope_get_an_exact_error() {
        let signed = |scope: &str| refusal(&format!("Credential=AK/{scope},SignedHeaders=host, Signature=0"), HASH);
        assert_eq!(signed("20260101/any/s3/aws4_request"), None);
        for (scope, words) in [
            ("20260101/r/ec2/aws4_request", "incorrect service \"ec2\""),
            ("20260101/r/s3/aws5_request", "incorrect terminal \"aws5_request\""),
            ("20250101/r/s3/aws4_request", "Invalid credential date \"20250101\""),
        ] {
            let (code, message) = signed(scope).unwrap();
            assert!(code == "AuthorizationHeaderMalformed" && message.contains(words), "{message}");
        }
        for incomplete in ["Credential=a, SignedHeaders=b", "SignedHeaders=b, Signature=c", "Credential=a, Signature=c"]
        {
            assert!(refusal(incomplete, HASH).unwrap().1.contains("three components"), "{incomplete}");
        }
    }

    #[test]
    fn the_payload_header_must_be_a_hash_or_a_known_keyword() {
        let code = |hash| {
            let signed = "Credential=AK/20260101/r/s3/aws4_request, SignedHeaders=host, Signature=0";
            refusal(signed, hash).map(|(code, _)| code)
        };
        for good in [HASH, "UNSIGNED-PAYLOAD", "STREAMING-UNSIGNED-PAYLOAD-TRAILER"] {
            assert_eq!(code(good), None);
        }
        for bad in ["", "nonsense", &HASH[1..], "unsigned-payload"] {
            assert_eq!(code(bad).as_deref(), Some("InvalidArgument"), "{bad}");
        }
    }

    #[test]
    fn presigned_urls_with_missing_parameters_or_a_wrong_scope_are_refused() {
        let refusal = |query: &str| {
            let request = Request::get(format!("/b/k?{query}")).body(()).unwrap().into_parts().0;
            check_scope(&request).err().map(|refused| refused.message().unwrap_or_default().to_owned())
        };
        let all = "X-Amz-Algorithm=a&X-Amz-Credential=AK%2F20260101%2Fr%2Fs3%2Faws4_request&X-Amz-Date=20260101T000000Z\
                   &X-Amz-SignedHeaders=host&X-Amz-Expires=5&X-Amz-Signature=0";
        assert_eq!((refusal(all), refusal("x=y")), (None, None));
        for name in PARAMETERS {
            assert!(refusal(&all.replace(name, "x")).unwrap().contains("requires the"), "{name}");
        }
        assert!(refusal(&all.replace("s3", "sts")).unwrap().contains("incorrect service"));
    }
}
