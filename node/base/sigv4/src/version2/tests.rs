//! The published examples of AWS, and the results of tampering with a signed request.

use http::{HeaderValue, Request};

use super::*;
use crate::verify::SKEW_MS_MAX;

const SECRET: &str = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY";
const BUCKET: Option<&str> = Some("awsexamplebucket1");

fn parts(method: &str, uri: &str, headers: &[(&str, &str)]) -> Parts {
    let request = headers
        .iter()
        .fold(Request::builder().method(method).uri(uri), |request, (name, value)| request.header(*name, *value));
    request.body(()).unwrap().into_parts().0
}

fn unix_ms(date: &str) -> u64 {
    AmzDate::parse_http(date).unwrap().unix_ms().try_into().unwrap()
}

fn check(parts: &Parts, bucket: Option<&str>, now_unix_ms: u64) -> Result<(), VerifyError> {
    let claim = ClaimV2::parse(parts)?.expect("a signature");
    assert_eq!(claim.access_key(), "AKIAIOSFODNN7EXAMPLE");
    claim.verify(parts, bucket, &SecretKey::new(SECRET), now_unix_ms)
}

/// <https://docs.aws.amazon.com/AmazonS3/latest/userguide/RESTAuthentication.html#RESTAuthenticationExamples>
#[test]
fn the_published_examples_hold() {
    for (method, uri, bucket, content_type, date, signature) in [
        ("GET", "/photos/puppy.jpg", BUCKET, None, "Tue, 27 Mar 2007 19:36:42 +0000", "qgk2+6Sv9/oM7G3qLEjTH1a1l1g="),
        (
            "PUT",
            "/photos/puppy.jpg",
            BUCKET,
            Some("image/jpeg"),
            "Tue, 27 Mar 2007 21:15:45 +0000",
            "iqRzw+ileNPu1fhspnRs8nOjjIA=",
        ),
        (
            "GET",
            "/?prefix=photos&max-keys=50&marker=puppy",
            BUCKET,
            None,
            "Tue, 27 Mar 2007 19:42:41 +0000",
            "m0WP8eCtspQl5Ahe6L1SozdX9YA=",
        ),
        ("GET", "/?acl", BUCKET, None, "Tue, 27 Mar 2007 19:44:46 +0000", "82ZHiFIjc+WbcwFKGUVEQspPn+0="),
        ("GET", "/", None, None, "Wed, 28 Mar 2007 01:29:59 +0000", "qGdzdERIC03wnaRNKh6OqZehG9s="),
        (
            "GET",
            "/dictionary/fran%C3%A7ais/pr%c3%a9f%c3%a8re",
            None,
            None,
            "Wed, 28 Mar 2007 01:49:49 +0000",
            "DNEZGsoieTZ92F3bUfSPQcbGmlM=",
        ),
    ] {
        let authorization = format!("AWS AKIAIOSFODNN7EXAMPLE:{signature}");
        let mut headers = vec![("date", date), ("authorization", authorization.as_str())];
        headers.extend(content_type.map(|value| ("content-type", value)));
        let (parts, now) = (parts(method, uri, &headers), unix_ms(date));
        assert_eq!(check(&parts, bucket, now), Ok(()), "{method} {uri}");
        let late = check(&parts, bucket, now + SKEW_MS_MAX + 1000);
        assert_eq!(late, Err(VerifyError::Skewed { skew_ms: SKEW_MS_MAX + 1000 }));
        assert_eq!(check(&parts, Some("other"), now), Err(VerifyError::Mismatch));
        let mut moving = parts.clone();
        moving.headers.insert("x-meridian-move", HeaderValue::from_static("true"));
        assert_eq!(check(&moving, bucket, now), Err(VerifyError::Unsigned("x-meridian-move".to_owned())));
    }
}

/// Builds a presigned URL in the same way as boto3. The URL contains `query` unchanged. `signed` is the query as it
/// appears in the signed text, with its values decoded.
fn url(query: &str, signed: &str) -> String {
    let resource = format!("/b/k{query}");
    let text = format!("PUT\n\ntext/plain\n1175139620\nx-amz-meta-a:1 2\n/b/k{signed}");
    let signature = BASE64.encode(sign(&SecretKey::new(SECRET), &text)).replace('+', "%2B").replace('/', "%2F");
    let separator = if query.is_empty() { '?' } else { '&' };
    format!(
        "{resource}{separator}AWSAccessKeyId=AKIAIOSFODNN7EXAMPLE&Signature={signature}&content-type=text%2Fplain\
         &x-amz-meta-a=1%202&Expires=1175139620"
    )
}

#[test]
fn presigned_v2_urls_are_valid_for_their_request_until_they_expire() {
    let now = 1_175_139_620_000;
    let good = url("", "");
    let of_version = url("?x-id=a&versionId=a%2Bb&acl", "?acl&versionId=a+b");
    assert_eq!(check(&parts("PUT", &good, &[]), None, now), Ok(()));
    let repeated = [("content-type", "text/plain"), ("x-amz-meta-a", " 1 2 ")];
    assert_eq!(check(&parts("PUT", &good, &repeated), None, now), Ok(()), "repeated headers were refused");
    assert_eq!(check(&parts("PUT", &good, &[]), None, now + 1), Err(VerifyError::Expired));
    assert_eq!(check(&parts("PUT", &of_version, &[]), None, now), Ok(()));
    for (method, uri, header) in [
        ("GET", good.clone(), None),
        ("PUT", good.replace("/b/k?", "/b/j?"), None),
        ("PUT", good.replace("=1175139620", "=1175139621"), None),
        ("PUT", good.replace("meta-a=1", "meta-a=2"), None),
        ("PUT", format!("{good}&x-amz-acl=public-read"), None),
        ("PUT", format!("{good}&X-Amz-Meta-A=3"), None),
        ("PUT", good.clone(), Some(("x-amz-copy-source", "/b/secret"))),
        ("PUT", good.clone(), Some(("x-amz-meta-a", "2"))),
        ("PUT", good.clone(), Some(("content-type", "text/html"))),
        ("PUT", good.clone(), Some(("content-md5", "AAAA"))),
    ] {
        let parts = parts(method, &uri, header.as_slice());
        assert_eq!(check(&parts, None, now), Err(VerifyError::Mismatch), "{method} {uri} {header:?}");
    }
    let added = SUBRESOURCES.iter().chain(&SIGNED_TOO).chain(&["response-content-type"]);
    for name in added {
        for pair in [(*name).to_owned(), format!("{name}="), format!("{name}=1")] {
            let parts = parts("PUT", &format!("{good}&{pair}"), &[]);
            assert_eq!(check(&parts, None, now), Err(VerifyError::Mismatch), "{pair}");
        }
    }
    assert_eq!(
        check(&parts("PUT", &format!("{good}&_=1"), &[]), None, now),
        Ok(()),
        "an unknown parameter must not affect the signature"
    );
}

#[test]
fn missing_and_incomplete_v2_signatures_are_distinguished() {
    for (uri, authorization) in [("/b/k?versionId=1", None), ("/b/k", Some("AWS4-HMAC-SHA256 Credential=a"))] {
        let mut parts = parts("GET", uri, &[]);
        if let Some(value) = authorization {
            parts.headers.insert("authorization", HeaderValue::from_static(value));
        }
        assert!(ClaimV2::parse(&parts).unwrap().is_none(), "{uri}");
    }
    for uri in ["/?Signature=AAAA&AWSAccessKeyId=a", "/?AWSAccessKeyId=a&Expires=1", "/?Signature=A&Expires=1"] {
        assert_eq!(ClaimV2::parse(&parts("GET", uri, &[])).err(), Some(VerifyError::Malformed), "{uri}");
    }
    let undated = parts("GET", "/", &[("authorization", "AWS a:AAAA")]);
    assert_eq!(ClaimV2::parse(&undated).err(), Some(VerifyError::Date));
}

#[test]
fn v2_forms_are_signed_over_their_policy() {
    let (secret, policy) = (SecretKey::new(SECRET), "eyJleHBpcmF0aW9uIjoieCJ9");
    let signature = BASE64.encode(sign(&secret, policy));
    assert!(verify_policy_v2(&secret, policy, &signature));
    assert!(!verify_policy_v2(&SecretKey::new("x"), policy, &signature));
    assert!(!verify_policy_v2(&secret, "eyJleHBpcmF0aW9uIjoieSJ9", &signature));
    assert!(!verify_policy_v2(&secret, policy, "") && !verify_policy_v2(&secret, policy, "!"));
}
