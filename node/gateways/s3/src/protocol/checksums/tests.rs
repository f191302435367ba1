//! Tests that known checksums are accepted, and that wrong or malformed checksums are refused.

use bytes::Bytes;
use futures::TryStreamExt;
use http::HeaderValue;

use super::*;

/// The checksums of the text `123456789`. For a CRC, this is the check value in its specification.
const KNOWN: [(ChecksumAlgorithm, &str); 9] = [
    (ChecksumAlgorithm::Crc32, "y/Q5Jg=="),
    (ChecksumAlgorithm::Crc32c, "4waSgw=="),
    (ChecksumAlgorithm::Crc64Nvme, "rosUhgp5mIg="),
    (ChecksumAlgorithm::Sha1, "98O8HYCOBHMq32eZZczDTKeuNEE="),
    (ChecksumAlgorithm::Sha256, "FeKw08M4keuw8e9gnsQZQgwg4yDOlMZfvIwzEkSOsiU="),
    (ChecksumAlgorithm::Md5, "JfnnlDI7RTiF9RgfG2JNCw=="),
    (ChecksumAlgorithm::Xxhash64, "jLhB20DmroM="),
    (ChecksumAlgorithm::Xxhash3, "ctyxi2ehff8="),
    (ChecksumAlgorithm::Xxhash128, "MxGUd+3l3NXpcWQnaB1YYA=="),
];

fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
    pairs
        .iter()
        .map(|(name, value)| (http::HeaderName::from_static(name), HeaderValue::from_str(value).unwrap()))
        .collect()
}

fn blob(pieces: &'static [&'static [u8]]) -> StreamingBlob {
    let pieces = pieces.iter().map(|piece| Ok::<_, std::io::Error>(Bytes::from_static(piece)));
    StreamingBlob::wrap(futures::stream::iter(pieces))
}

async fn drain(mut body: VerifiedBody) -> Result<Vec<Checksum>, ObjectError> {
    while let Some(piece) = body.stream.next().await {
        piece.map_err(ObjectError::Body)?;
    }
    body.finish.map_or(Ok(Vec::new()), |finish| finish())
}

#[tokio::test]
async fn known_checksums_are_verified_and_given_back() {
    for (algorithm, value) in KNOWN {
        let promised = promised(&headers(&[(header(algorithm), value)])).unwrap();
        let body = verified(Some(blob(&[b"1234", b"", b"56789"])), promised.clone(), None);
        let checksums = drain(body).await.unwrap();
        assert_eq!((checksums.len(), text(&checksums[0], 0)), (1, value.to_owned()));
        let wrong = verified(Some(blob(&[b"1234", b"56780"])), promised, None);
        let error = drain(wrong).await.unwrap_err();
        assert!(matches!(error, ObjectError::ChecksumMismatch { algorithm: named } if named == name(algorithm)));
    }
}

#[tokio::test]
async fn an_absent_body_is_verified_as_an_empty_body() {
    let of_nothing = promised(&headers(&[("x-amz-checksum-crc32", "AAAAAA==")])).unwrap();
    assert_eq!(drain(verified(None, of_nothing, None)).await.unwrap().len(), 1);
    let of_something = promised(&headers(&[("x-amz-checksum-crc32", "y/Q5Jg==")])).unwrap();
    assert!(drain(verified(None, of_something, None)).await.is_err());
    assert!(drain(verified(None, None, None)).await.unwrap().is_empty());
}

#[tokio::test]
async fn a_body_without_its_announced_trailer_is_refused() {
    let promised = promised(&headers(&[("x-amz-trailer", "x-amz-checksum-crc32")])).unwrap();
    assert_eq!(promised, Some(Promised { algorithm: ChecksumAlgorithm::Crc32, value: None }));
    let error = drain(verified(Some(blob(&[b"123456789"])), promised, None)).await.unwrap_err();
    assert!(matches!(error, ObjectError::Refused { code: RefusalCode::MalformedTrailer, .. }));
}

#[test]
fn checksums_that_can_not_be_verified_are_refused() {
    let code = |pairs: &[(&'static str, &str)]| promised(&headers(pairs)).unwrap_err().code().as_str().to_owned();
    assert_eq!(code(&[("x-amz-checksum-crc16", "AAAA")]), "InvalidRequest");
    assert_eq!(code(&[("x-amz-trailer", "x-amz-checksum-crc16")]), "InvalidRequest");
    let none =
        [("x-amz-checksum-mode", "ENABLED"), ("x-amz-checksum-algorithm", "CRC32"), ("x-amz-checksum-type", "x")];
    assert_eq!(promised(&headers(&none)).unwrap(), None);
}

#[test]
fn malformed_or_conflicting_checksum_headers_are_refused() {
    for pairs in [
        &[("x-amz-checksum-crc32", "AAAA")][..],
        &[("x-amz-checksum-crc32", "not base64")],
        &[("x-amz-checksum-sha256", "y/Q5Jg==")],
        &[("x-amz-checksum-crc32", "y/Q5Jg=="), ("x-amz-checksum-crc32c", "4waSgw==")],
        &[("x-amz-checksum-crc32", "y/Q5Jg=="), ("x-amz-trailer", "x-amz-checksum-crc32c")],
        &[("x-amz-trailer", "x-amz-meta-a")],
        &[("x-amz-trailer", "x-amz-checksum-crc32, x-amz-checksum-sha1")],
        &[("x-amz-sdk-checksum-algorithm", "CRC32")],
        &[("x-amz-sdk-checksum-algorithm", "CRC32C"), ("x-amz-checksum-crc32", "y/Q5Jg==")],
        &[("x-amz-sdk-checksum-algorithm", "MD4"), ("x-amz-checksum-crc32", "y/Q5Jg==")],
    ] {
        assert!(promised(&headers(pairs)).is_err(), "{pairs:?}");
    }
    let announced = [("x-amz-sdk-checksum-algorithm", "crc32"), ("x-amz-trailer", "x-amz-checksum-crc32")];
    assert!(promised(&headers(&announced)).unwrap().is_some_and(|promised| promised.value.is_none()));
}

#[test]
fn composite_checksums_carry_the_count_of_parts() {
    let given = [("x-amz-checksum-crc32", "y/Q5Jg==-3"), ("x-amz-checksum-crc64nvme", "rosUhgp5mIg=")];
    for (one, composite) in given.iter().zip([true, false]) {
        let checksums = of_whole_object(&headers(&[*one])).unwrap();
        assert_eq!((checksums.len(), checksums[0].composite), (1, composite));
        assert_eq!(text(&checksums[0], 3), one.1);
    }
    assert!(of_whole_object(&headers(&given)).is_err());
    assert!(of_text(ChecksumAlgorithm::Crc32, "y/Q5Jg==-x").is_err());
}

#[tokio::test]
async fn copies_get_the_requested_checksum() {
    let pieces = [Ok(Bytes::from_static(b"1234")), Ok(Bytes::from_static(b"56789"))];
    let (body, finish) = computed(named("CRC32").unwrap())(Box::pin(futures::stream::iter(pieces)));
    assert_eq!(body.try_collect::<Vec<_>>().await.unwrap().concat(), b"123456789");
    assert_eq!(text(&finish().unwrap()[0], 0), "y/Q5Jg==");
}

#[test]
fn uploads_accept_only_valid_pairs_of_checksum_algorithm_and_type() {
    for (algorithm, kind) in [
        (None, None),
        (Some("SHA1"), None),
        (Some("SHA256"), Some("COMPOSITE")),
        (Some("CRC32"), Some("COMPOSITE")),
        (Some("CRC32C"), Some("FULL_OBJECT")),
        (Some("CRC64NVME"), Some("FULL_OBJECT")),
        (Some("SHA512"), None),
        (Some("XXHASH128"), Some("COMPOSITE")),
    ] {
        assert!(upload_checksum(algorithm, kind).is_ok(), "{algorithm:?} {kind:?}");
    }
    for (algorithm, kind) in [
        (Some("MD4"), None),
        (Some("MD5"), Some("FULL_OBJECT")),
        (None, Some("FULL_OBJECT")),
        (Some("SHA1"), Some("FULL_OBJECT")),
        (Some("CRC64NVME"), Some("COMPOSITE")),
        (Some("CRC32"), Some("HALF")),
    ] {
        let refused = upload_checksum(algorithm, kind).unwrap_err();
        assert_eq!(refused.code().as_str(), "InvalidRequest", "{algorithm:?} {kind:?}");
    }
}
