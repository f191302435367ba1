//! Tests the encryption headers of requests, and the S3 errors for invalid headers.

use super::*;

const SAFE: Sse = Sse { takes_customer_keys: true };

fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
    let parse = |(name, value): &(&str, &str)| {
        (HeaderName::try_from(format!("{PREFIX}{name}")).unwrap(), HeaderValue::from_str(value).unwrap())
    };
    pairs.iter().map(parse).collect()
}

fn customer(key: &[u8]) -> [(&'static str, String); 3] {
    [
        ("-customer-algorithm", AES256.to_owned()),
        ("-customer-key", BASE64.encode(key)),
        ("-customer-key-md5", BASE64.encode(Md5::digest(key))),
    ]
}

fn code(result: S3Result<RequestedEncryption>) -> String {
    result.unwrap_err().code().as_str().to_owned()
}

#[test]
fn requested_encryption_is_read_from_headers() {
    let requested = |pairs: &[(&str, &str)]| SAFE.requested_encryption(&headers(pairs)).unwrap();
    assert!(matches!(requested(&[]), RequestedEncryption::BucketDefault));
    assert!(matches!(requested(&[("", "AES256")]), RequestedEncryption::Managed));
    let kms =
        requested(&[("", "aws:kms"), ("-aws-kms-key-id", "k"), ("-context", "e30="), ("-bucket-key-enabled", "true")]);
    let RequestedEncryption::Kms { key_id, context, bucket_key } = kms else { panic!("{kms:?}") };
    assert_eq!((key_id.as_deref(), context.as_deref(), bucket_key), (Some("k"), Some("e30="), Some(true)));
    assert!(matches!(requested(&[("", "aws:kms")]), RequestedEncryption::Kms { key_id: None, bucket_key: None, .. }));
    let key = customer(&[7; 32]);
    let pairs: Vec<(&str, &str)> = key.iter().map(|(name, value)| (*name, value.as_str())).collect();
    assert!(matches!(requested(&pairs), RequestedEncryption::Customer(_)));
}

#[test]
fn invalid_encryption_headers_are_refused_with_s3_error_codes() {
    let refusal = |pairs: &[(&str, &str)]| code(SAFE.requested_encryption(&headers(pairs)));
    assert_eq!(refusal(&[("", "ROT13")]), "InvalidArgument");
    assert_eq!(refusal(&[("", "aws:kms:dsse")]), "NotImplemented");
    assert_eq!(refusal(&[("-aws-kms-key-id", "k")]), "InvalidArgument");
    assert_eq!(refusal(&[("", "AES256"), ("-aws-kms-key-id", "k")]), "InvalidArgument");
    assert_eq!(refusal(&[("", "aws:kms"), ("-context", "{}")]), "InvalidArgument");
    assert_eq!(refusal(&[("", "aws:kms"), ("-bucket-key-enabled", "yes")]), "InvalidArgument");
    assert_eq!(refusal(&[("", "aws:kms"), ("-aws-kms-key-id", "a b")]), "KMS.NotFoundException");
}

#[test]
fn customer_keys_are_validated_and_need_a_secure_connection() {
    let key = customer(&[7; 32]);
    let pairs: Vec<(&str, &str)> = key.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let refusal = |pairs: &[(&str, &str)]| code(SAFE.requested_encryption(&headers(pairs)));
    let plain = Sse { takes_customer_keys: false };
    assert_eq!(code(plain.requested_encryption(&headers(&pairs))), "InvalidRequest");
    assert!(plain.requested_encryption(&headers(&[("", "AES256")])).is_ok());
    for missing in 0..3 {
        let mut pairs = pairs.clone();
        pairs.remove(missing);
        assert_eq!(refusal(&pairs), "InvalidArgument");
    }
    let changed = |at: usize, value: &str| {
        let mut pairs: Vec<(&str, String)> = key.to_vec();
        pairs[at].1 = value.to_owned();
        let pairs: Vec<(&str, &str)> = pairs.iter().map(|(name, value)| (*name, value.as_str())).collect();
        refusal(&pairs)
    };
    assert_eq!(changed(0, "AES128"), "InvalidEncryptionAlgorithmError");
    assert_eq!(changed(1, "not base64"), "InvalidArgument");
    assert_eq!(changed(2, &BASE64.encode([0; 16])), "InvalidArgument");
    let short = customer(&[7; 16]);
    let pairs: Vec<(&str, &str)> = short.iter().map(|(name, value)| (*name, value.as_str())).collect();
    assert_eq!(refusal(&pairs), "InvalidArgument");
    let both: Vec<(&str, &str)> =
        key.iter().map(|(name, value)| (*name, value.as_str())).chain([("", "aws:kms")]).collect();
    assert_eq!(refusal(&both), "InvalidArgument");
}

#[test]
fn reads_accept_no_encryption_headers_except_a_customer_key() {
    assert!(SAFE.key_alone(&headers(&[])).unwrap().is_none());
    for name in ["", "-aws-kms-key-id", "-context", "-bucket-key-enabled"] {
        assert_eq!(SAFE.key_alone(&headers(&[(name, "x")])).unwrap_err().code().as_str(), "InvalidArgument");
    }
}

#[test]
fn responses_show_the_encryption() {
    let added = |method, request: &HeaderMap| {
        let encryption = Encryption { method, sealed_key: vec![1], positions: Vec::new() };
        with_encryption(S3Response::new(()), Some(&encryption), request).headers
    };
    let none = HeaderMap::new();
    assert!(with_encryption(S3Response::new(()), None, &none).headers.is_empty());
    assert_eq!(added(EncryptionMethod::Managed { version: 1 }, &none), headers(&[("", "AES256")]));
    let kms = || EncryptionMethod::Kms {
        key_id: "k".to_owned(),
        version: 3,
        context: Some("e30=".to_owned()),
        bucket_key: true,
    };
    let mut expected = headers(&[("", "aws:kms"), ("-aws-kms-key-id", "k"), ("-bucket-key-enabled", "true")]);
    assert_eq!(added(kms(), &none), expected);
    expected.extend(headers(&[("-context", "e30=")]));
    assert_eq!(added(kms(), &headers(&[("-context", "e30=")])), expected);
    let request = headers(&[("-customer-key-md5", "m")]);
    let expected = headers(&[("-customer-algorithm", "AES256"), ("-customer-key-md5", "m")]);
    assert_eq!(added(EncryptionMethod::Customer, &request), expected);
}

#[test]
fn the_default_encryption_of_a_bucket_is_returned_as_it_was_set() {
    let rule = |algorithm: &str, key_id: Option<&str>, bucket_key| {
        let by_default = dto::ServerSideEncryptionByDefault {
            kms_master_key_id: key_id.map(str::to_owned),
            sse_algorithm: algorithm.to_owned().into(),
        };
        let rule = dto::ServerSideEncryptionRule {
            apply_server_side_encryption_by_default: Some(by_default),
            bucket_key_enabled: bucket_key,
        };
        dto::ServerSideEncryptionConfiguration { rules: vec![rule] }
    };
    let malformed = || error(S3ErrorCode::MalformedXML, "");
    for configuration in [
        rule("AES256", None, Some(false)),
        rule("aws:kms", None, Some(true)),
        rule("aws:kms", Some("arn:aws:kms:a:1:key/k"), Some(false)),
    ] {
        let default = default_of(&configuration, malformed).unwrap();
        assert_eq!(configuration_of(default), configuration);
    }
    let refusal = |configuration| default_of(&configuration, malformed).unwrap_err().code().as_str().to_owned();
    assert_eq!(refusal(rule("ROT13", None, None)), "MalformedXML");
    assert_eq!(refusal(rule("AES256", Some("k"), None)), "InvalidArgument");
    assert_eq!(refusal(rule("aws:kms:dsse", None, None)), "NotImplemented");
    assert_eq!(refusal(dto::ServerSideEncryptionConfiguration { rules: vec![] }), "MalformedXML");
}
