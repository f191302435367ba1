//! Tests of the parsers of responses.

use super::*;

#[test]
fn times_of_listings_are_read() {
    for (time, expected) in [
        ("1970-01-01T00:00:00.000Z", 0),
        ("2000-02-29T12:00:01.000Z", 951_825_601),
        ("2026-12-24T05:28:40Z", 1_798_090_120),
    ] {
        assert_eq!(unix_s(time), Some(expected), "{time}");
    }
    assert_eq!(unix_s("yesterday"), None);
}

#[test]
fn a_listing_page_is_parsed_into_objects_and_common_prefixes() {
    let xml = "<ListBucketResult><IsTruncated>true</IsTruncated><NextContinuationToken>t</NextContinuationToken>\
        <Contents><Key>a+b</Key><LastModified>1970-01-01T00:00:02.000Z</LastModified><ETag>&quot;e&quot;</ETag>\
        <Size>5</Size><Metadata><Name>mode</Name><Value>33188</Value></Metadata></Contents>\
        <CommonPrefixes><Prefix>d%C3%A9/</Prefix></CommonPrefixes></ListBucketResult>";
    let page = page_of(xml).unwrap();
    let metadata = vec![("mode".to_owned(), "33188".to_owned())];
    let head = ObjectHead { etag: "e".to_owned(), size: 5, stored_ns: 2_000_000_000, metadata };
    assert_eq!(page.objects, [("a b".to_owned(), head)]);
    assert_eq!((page.prefixes, page.next.as_deref()), (vec!["dé/".to_owned()], Some("t")));
}

#[test]
fn no_error_looks_like_an_empty_directory_or_a_missing_file() {
    assert_eq!((page_of(""), page_of("<html>Down for maintenance</html>")), (None, None));
    let error = |status, body: &'static str| {
        let response = Response::builder().status(status).body(Bytes::from(body)).unwrap();
        outcome_of(&Method::GET, response).and_then(|response| checked(&response)).unwrap_err()
    };
    assert_eq!(error(StatusCode::NOT_FOUND, "<Error><Code>NoSuchKey</Code></Error>"), FileError::NotFound);
    for body in ["<Error><Code>NoSuchUpload</Code></Error>", "<html>No such site</html>"] {
        assert!(matches!(error(StatusCode::NOT_FOUND, body), FileError::Failed(_)), "{body}");
    }
    assert_eq!(error(StatusCode::OK, "<Error><Code>PreconditionFailed</Code></Error>"), FileError::Changed);
}
