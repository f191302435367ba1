//! Tests which requests are admitted and which are refused, based on their URI and headers.

use http::Request;

use super::*;

const SCOPE: &str = "Credential=AK/20260101/us-east-1/s3/aws4_request";

fn admission() -> Admission {
    admission_with(true)
}

fn admission_with(signature_v2: bool) -> Admission {
    Admission::new(&GatewayLimits::default(), signature_v2)
}

fn parts(method: &str, uri: &str, headers: &[(&str, &str)]) -> Parts {
    let mut request = Request::builder().method(method).uri(uri);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    request.body(()).unwrap().into_parts().0
}

fn code(parts: &Parts) -> (String, u16) {
    match admission().check_head(parts) {
        Ok(_) => ("ok".to_owned(), 200),
        Err(error) => (error.code().as_str().to_owned(), error.status_code().unwrap().as_u16()),
    }
}

fn authorized(signed: &str, headers: &[(&str, &str)]) -> Parts {
    let authorization = format!("AWS4-HMAC-SHA256 {SCOPE}, SignedHeaders={signed}, Signature=00");
    let mut all = vec![("host", "h"), ("authorization", authorization.as_str())];
    all.extend_from_slice(headers);
    parts("GET", "/b/k", &all)
}

#[test]
fn everything_that_changes_a_request_must_be_signed() {
    let amz =
        [("x-amz-date", "20260101T000000Z"), ("x-amz-content-sha256", "UNSIGNED-PAYLOAD"), ("range", "bytes=0-1")];
    let all = "host;x-amz-content-sha256;x-amz-date";
    assert_eq!(code(&authorized(all, &amz)).0, "ok");
    for signed in ["host;x-amz-date", "x-amz-content-sha256;x-amz-date", ""] {
        assert_eq!(code(&authorized(signed, &amz)), ("AccessDenied".to_owned(), 403), "{signed:?}");
    }
    let with_acl = [amz.as_slice(), &[("x-amz-acl", "public-read")]].concat();
    assert_eq!(code(&authorized(all, &with_acl)).0, "AccessDenied");
}

#[test]
fn signed_header_names_must_be_canonical_and_match_the_request() {
    let amz = [("x-amz-date", "20260101T000000Z"), ("x-amz-acl", "public-read")];
    let code = |signed: &str| code(&authorized(signed, &amz));
    assert_eq!(code("host;x-amz-acl;x-amz-date").0, "ok");
    for signed in ["host;X-Amz-Acl;x-amz-date", "host;x-amz-date;x-amz-acl ", "host;x-amz-date; x-amz-acl"] {
        assert_eq!(code(signed), ("AccessDenied".to_owned(), 403), "{signed:?}");
    }
    for signed in ["Host;host;x-amz-acl;x-amz-date", "host;range;x-amz-acl;x-amz-date", "host;x-amz-acl;x-amz-date;"] {
        assert_eq!(code(signed), ("SignatureDoesNotMatch".to_owned(), 403), "{signed:?}");
    }
    let mut unreadable = authorized("host;x-amz-acl;x-amz-date", &amz);
    unreadable.headers.insert("x-amz-acl", HeaderValue::from_bytes(b"\xff").unwrap());
    assert_eq!(self::code(&unreadable).0, "SignatureDoesNotMatch");
}

#[test]
fn a_well_formed_signature_is_parsed_once_and_still_gets_every_check() {
    let admit = |uri: &str, credential: &str, signed: &str| {
        let signature = "0".repeat(64);
        let value = format!("AWS4-HMAC-SHA256 Credential={credential}, SignedHeaders={signed}, Signature={signature}");
        let date = if signed.contains("x-amz-date") { "x-amz-date" } else { "date" };
        let time = if date == "date" { "Thu, 01 Jan 2026 00:00:00 GMT" } else { "20260101T000000Z" };
        let parts = parts("GET", uri, &[("host", "h"), ("authorization", &value), (date, time)]);
        match admission().admit_head(&parts, Resource::Object) {
            Ok((_, claim)) => claim.map_or("not parsed", |_| "parsed").to_owned(),
            Err(refused) => refused.code().as_str().to_owned(),
        }
    };
    let (credential, signed) = ("AK/20260101/r/s3/aws4_request", "host;x-amz-date");
    for (uri, credential, signed, expected) in [
        ("/b/k", credential, signed, "parsed"),
        ("/b/k", credential, "date;host", "not parsed"),
        ("/b/k", credential, "host", "AccessDenied"),
        ("/b/k", credential, "x-amz-date", "AccessDenied"),
        ("/b/k", credential, "host;range;x-amz-date", "SignatureDoesNotMatch"),
        ("/b/k", "AK/20260101/r/ec2/aws4_request", signed, "AuthorizationHeaderMalformed"),
        ("/b/k", "A/K/20260101/r/s3/aws4_request", signed, "AuthorizationHeaderMalformed"),
        ("/b/k?X-Amz-Signature=0", credential, signed, "InvalidArgument"),
        ("/b/k?Signature=0", credential, signed, "InvalidArgument"),
        ("/b/k?AWSAccessKeyId=AK", credential, signed, "InvalidArgument"),
    ] {
        assert_eq!(admit(uri, credential, signed), expected, "{uri} {credential} {signed}");
    }
}

#[test]
fn a_signature_needs_a_date() {
    let date = ("date", "Sun, 30 Aug 2015 12:36:00 GMT");
    assert_eq!(code(&authorized("host;date", &[date])).0, "ok");
    assert_eq!(code(&authorized("host;x-amz-date", &[("x-amz-date", "20150830T123600Z")])).0, "ok");
    let undated: [(&str, &[(&str, &str)]); 5] = [
        ("host", &[]),
        ("host", &[date]),
        ("host;date", &[("date", "yesterday")]),
        ("host;x-amz-date", &[("x-amz-date", "20150830")]),
        ("host;date;x-amz-date", &[("x-amz-date", ""), date]),
    ];
    for (signed, headers) in undated {
        assert_eq!(code(&authorized(signed, headers)), ("AccessDenied".to_owned(), 403), "{signed} {headers:?}");
    }
}

#[test]
fn an_empty_content_md5_is_refused() {
    let digest = |value| code(&parts("PUT", "/b/k", &[("host", "h"), ("content-md5", value)]));
    assert_eq!(digest(""), ("InvalidDigest".to_owned(), 400));
    // Any non-empty value passes here. It is compared with the body's digest later.
    assert_eq!(digest("anything"), ("ok".to_owned(), 200));
}

#[test]
fn unknown_signature_schemes_are_refused_and_version_two_must_be_enabled() {
    let head = |uri: &str, signature_v2| {
        let authorization = [("authorization", "AWS AK:signature")];
        let parts = parts("GET", uri, if uri.contains('?') { &[] } else { &authorization });
        admission_with(signature_v2)
            .admit_head(&parts, Resource::Object)
            .map(|_| ())
            .map_err(|refused| refused.code().as_str().to_owned())
    };
    for uri in ["/b/k", "/b/k?AWSAccessKeyId=a&Signature=b&Expires=1"] {
        assert_eq!((head(uri, true), head(uri, false)), (Ok(()), Err("InvalidRequest".to_owned())), "{uri}");
    }
    for uri in ["/b/k?AWSAccessKeyId=a&X-Amz-Signature=b", "/b/k?Signature=a&X-Amz-Signature=b"] {
        assert_eq!(head(uri, true), Err("InvalidArgument".to_owned()), "{uri}");
    }
    for authorization in ["Bearer x", "AWS4-ECDSA-P256-SHA256 Credential=a", "AWS4-HMAC-SHA256X a"] {
        let refused = code(&parts("GET", "/b/k", &[("host", "h"), ("authorization", authorization)]));
        assert_eq!(refused, ("InvalidRequest".to_owned(), 400), "{authorization}");
    }
    let bare = parts("GET", "/b/k", &[("authorization", "AWS4-HMAC-SHA256 Credential=a")]);
    assert_eq!(code(&bare).0, "AuthorizationHeaderMalformed");
}

fn presigned(expires: &str, signed: &str, headers: &[(&str, &str)]) -> Parts {
    let uri = format!("/b/k?X-Amz-Expires={expires}&X-Amz-SignedHeaders={signed}&X-Amz-Signature=00");
    parts("GET", &uri, headers)
}

#[test]
fn malformed_dates_in_credentials_and_presigned_urls_are_refused() {
    let host = [("host", "h"), ("x-amz-date", "20260101T000000Z")];
    for day in ["2 260101", "2026010", "202601011", "", "abcdefgh", "20260101/x"] {
        let signed = format!(
            "AWS4-HMAC-SHA256 Credential=AK/{day}/r/s3/aws4_request, SignedHeaders=host;x-amz-date, Signature=00"
        );
        let headers = [&host[..], &[("authorization", signed.as_str())]].concat();
        assert_eq!(code(&parts("GET", "/b/k", &headers)), ("AuthorizationHeaderMalformed".to_owned(), 400), "{day}");
        let day = day.replace(' ', "+");
        let uri = format!(
            "/b/k?X-Amz-Credential=AK%2F{day}%2Fr%2Fs3%2Faws4_request&X-Amz-SignedHeaders=host&X-Amz-Signature=00"
        );
        assert_eq!(
            code(&parts("GET", &uri, &host[..1])),
            ("AuthorizationQueryParametersError".to_owned(), 400),
            "{day}"
        );
    }
    for date in ["2 260101T000000Z", "20260101", ""] {
        let uri = format!("/b/k?X-Amz-Date={}&X-Amz-SignedHeaders=host&X-Amz-Signature=00", date.replace(' ', "%20"));
        assert_eq!(code(&parts("GET", &uri, &host[..1])).0, "AuthorizationQueryParametersError", "{date}");
    }
}

#[test]
fn presigned_urls_live_seven_days_at_most() {
    let host = [("host", "h")];
    assert_eq!(code(&presigned("604800", "host", &host)).0, "ok");
    for expires in ["604801", "0", "18446744073709551615"] {
        let refused = code(&presigned(expires, "host", &host));
        assert_eq!(refused, ("AuthorizationQueryParametersError".to_owned(), 403), "{expires}");
    }
}

#[test]
fn headers_sent_with_a_presigned_url_must_be_signed_too() {
    let headers = [("host", "h"), ("x-amz-meta-a", "b"), ("x-amz-content-sha256", "UNSIGNED-PAYLOAD")];
    assert_eq!(code(&presigned("60", "host%3Bx-amz-meta-a", &headers)).0, "ok");
    assert_eq!(code(&presigned("60", "host", &headers)).0, "AccessDenied");
    assert_eq!(code(&presigned("60", "", &headers)).0, "AccessDenied");
    let both = presigned("60", "host", &[("host", "h"), ("authorization", "AWS4-HMAC-SHA256 x")]);
    assert_eq!(code(&both).0, "InvalidArgument");
}

#[test]
fn large_headers_are_refused() {
    let large = "x".repeat(8 << 10);
    let refused = code(&parts("GET", "/b/k", &[("x-large", &large)]));
    assert_eq!(refused, ("RequestHeaderSectionTooLarge".to_owned(), 400));
}

#[test]
fn the_kind_of_a_body_is_determined_by_the_operation() {
    for (method, resource, query, expected) in [
        (Method::PUT, Resource::Object, "", BodyKind::Upload),
        (Method::PUT, Resource::Object, "partNumber=1&uploadId=x", BodyKind::Upload),
        (Method::PUT, Resource::Bucket, "", BodyKind::Xml),
        (Method::PUT, Resource::Object, "tagging", BodyKind::Xml),
        (Method::POST, Resource::Bucket, "delete=", BodyKind::Xml),
        (Method::POST, Resource::Object, "uploadId=x", BodyKind::Xml),
        (Method::GET, Resource::Object, "", BodyKind::Ignored),
        (Method::DELETE, Resource::Object, "", BodyKind::Ignored),
    ] {
        let operation = Operation::of(&method, resource, query).unwrap();
        assert_eq!(BodyKind::of(&method, operation), expected, "{operation:?}");
    }
}

#[test]
fn the_form_of_a_body_is_determined_by_its_headers() {
    let form = |claim: &str, length: Option<&str>| {
        let mut headers = vec![(PAYLOAD_HEADER, claim)];
        headers.extend(length.map(|length| ("x-amz-decoded-content-length", length)));
        form_of(&parts("PUT", "/b/k", &headers), None)
    };
    let hash = PayloadHash::of(b"").to_string();
    assert!(matches!(form(&hash, None), Ok(BodyForm::Hashed(..))));
    assert!(matches!(form("UNSIGNED-PAYLOAD", None), Ok(BodyForm::Plain)));
    assert!(matches!(form("STREAMING-UNSIGNED-PAYLOAD-TRAILER", Some("5")), Ok(BodyForm::Chunked(..))));
    let status = |form: S3Result<BodyForm>| form.err().and_then(|refused| refused.status_code()).unwrap().as_u16();
    assert_eq!(status(form("STREAMING-UNSIGNED-PAYLOAD-TRAILER", None)), 411);
    assert_eq!(status(form("STREAMING-AWS4-HMAC-SHA256-PAYLOAD", Some("5"))), 501, "the request has no signature");
}

#[test]
fn xml_bodies_must_announce_their_length() {
    assert_eq!(announced_length(&parts("POST", "/b?delete", &[("content-length", "5")])).unwrap(), 5);
    for headers in [&[][..], &[("content-length", "x")], &[("transfer-encoding", "chunked")]] {
        let refused = announced_length(&parts("POST", "/b?delete", headers)).unwrap_err();
        assert_eq!(refused.status_code().unwrap().as_u16(), 411);
    }
}

#[test]
fn a_path_with_invalid_percent_encoding_is_refused() {
    for path in ["/b/k", "/b/%25", "/b/a%2Bb%c3%A9"] {
        assert_eq!(code(&parts("GET", path, &[("host", "h")])).0, "ok", "{path}");
    }
    for path in ["/b/%", "/b/%2", "/b/100%", "/b/%zz", "/b/%+1"] {
        assert_eq!(code(&parts("GET", path, &[("host", "h")])), ("InvalidURI".to_owned(), 400), "{path}");
    }
}

#[test]
fn needless_percent_encoding_in_parameter_names_is_refused() {
    for uri in ["/b/k?versionId=%76", "/b/k?a%5B%5D=1&%C3%BC=2", "/b/k?%2576ersionId=1", "/b/k?a%", "/b/k?prefix=%zz"] {
        assert_eq!(code(&parts("GET", uri, &[("host", "h")])).0, "ok", "{uri}");
    }
    for uri in ["/b/k?%76ersionId=1", "/b/k?x-id=a&X-Amz-%53ignature=0", "/b/k?legal%2Dhold", "/b/k?%2576%6c"] {
        assert_eq!(code(&parts("GET", uri, &[("host", "h")])), ("InvalidURI".to_owned(), 400), "{uri}");
    }
}
