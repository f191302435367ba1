//! Parses an object's metadata from the headers that the source of an import returns for GET or HEAD.
//!
//! Invariants: everything that clients set on the object is kept; a header that can't be understood is left out, never
//! changed.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use http::header::{
    CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_ENCODING, CONTENT_LANGUAGE, CONTENT_LENGTH, CONTENT_TYPE, ETAG,
    EXPIRES, LAST_MODIFIED,
};
use http::{HeaderMap, HeaderName, HeaderValue};
use meridian_backup::format::{decode_words, restore_backup_headers};
use meridian_object::{Attributes, Checksum, ChecksumAlgorithm, DefaultMethod, Retention, RetentionMode};

const METADATA_PREFIX: &str = "x-amz-meta-";
/// The name of a user metadata field. An import sets this field when it writes an object back, that is, when it copies
/// the object from Meridian to the source.
pub const WRITTEN_BACK: &str = "meridian-written-back";
pub const KMS_KEY_ID: &str = "x-amz-server-side-encryption-aws-kms-key-id";
const CHECKSUMS: [(&str, ChecksumAlgorithm); 5] = [
    ("x-amz-checksum-crc64nvme", ChecksumAlgorithm::Crc64Nvme),
    ("x-amz-checksum-crc32c", ChecksumAlgorithm::Crc32c),
    ("x-amz-checksum-crc32", ChecksumAlgorithm::Crc32),
    ("x-amz-checksum-sha256", ChecksumAlgorithm::Sha256),
    ("x-amz-checksum-sha1", ChecksumAlgorithm::Sha1),
];

/// What a response says about an object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObjectHead {
    /// The attributes do not include tags, because the headers contain only the number of tags.
    pub attributes: Attributes,
    pub tag_count: u32,
    /// The size of the object in bytes. In a response for one part, the size of that part.
    pub size: u64,
    /// Without quotes.
    pub etag: String,
    pub modified_ms: u64,
    pub version_id: Option<String>,
    /// One of the object's checksums. If it has several, this is the one that is fastest to verify.
    pub checksum: Option<Checksum>,
    /// The number of parts of a multipart object. Set only if a part was requested.
    pub parts: Option<u16>,
    /// True if the ETag is based on MD5: it is either the MD5 of the object's bytes, or the MD5 of the MD5s of the
    /// parts.
    pub has_md5: bool,
    /// How the source encrypts the object.
    pub encryption: Option<DefaultMethod>,
    /// The value of the `WRITTEN_BACK` metadata. It is set if a client wrote the object to Meridian and an import then
    /// copied it to the source. It is not included in `attributes`.
    pub written_back: Option<String>,
}

impl ObjectHead {
    pub fn of(headers: &HeaderMap) -> Self {
        let text = |name: &HeaderName| headers.get(name).map(text_of);
        let amz = |name: &'static str| text(&HeaderName::from_static(name));
        let number = |text: Option<String>| text.and_then(|text| text.parse().ok());
        let mode = match amz("x-amz-object-lock-mode").as_deref() {
            Some("GOVERNANCE") => Some(RetentionMode::Governance),
            Some("COMPLIANCE") => Some(RetentionMode::Compliance),
            _ => None,
        };
        let until_unix_ms = amz("x-amz-object-lock-retain-until-date").and_then(|date| unix_ms(&date));
        let mut user_metadata: Vec<(String, String)> = headers
            .iter()
            .filter_map(|(name, value)| {
                Some((name.as_str().strip_prefix(METADATA_PREFIX)?.to_owned(), decode_words(&text_of(value))))
            })
            .collect();
        user_metadata.sort(); // rows must not depend on the order of headers
        let mark = user_metadata.iter().position(|(name, _)| name == WRITTEN_BACK);
        let written_back = mark.map(|position| user_metadata.remove(position).1);
        let mut attributes = Attributes {
            content_type: text(&CONTENT_TYPE),
            cache_control: text(&CACHE_CONTROL),
            content_disposition: text(&CONTENT_DISPOSITION),
            content_encoding: text(&CONTENT_ENCODING),
            content_language: text(&CONTENT_LANGUAGE),
            expires: text(&EXPIRES),
            user_metadata,
            website_redirect: amz("x-amz-website-redirect-location"),
            storage_class: amz("x-amz-storage-class").filter(|class| class != "STANDARD"),
            retention: mode.zip(until_unix_ms).map(|(mode, until_unix_ms)| Retention { mode, until_unix_ms }),
            legal_hold: amz("x-amz-object-lock-legal-hold").map(|hold| hold == "ON"),
            ..Attributes::default()
        };
        restore_backup_headers(&mut attributes);
        let modified = headers.get(LAST_MODIFIED).and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
        let modified = modified.and_then(|date| date.duration_since(std::time::UNIX_EPOCH).ok());
        // The ETag is an MD5 only without encryption or with SSE-S3 (`AES256`).
        let encryption = amz("x-amz-server-side-encryption");
        let method = encryption.as_deref().map(|method| match method.starts_with("aws:kms") {
            true => DefaultMethod::Kms { key_id: amz(KMS_KEY_ID).filter(|id| !id.is_empty()) },
            false => DefaultMethod::Managed,
        });
        let has_parts = text(&ETAG).is_some_and(|etag| etag.contains('-'));
        Self {
            attributes,
            tag_count: number(amz("x-amz-tagging-count")).unwrap_or_default(),
            size: text(&CONTENT_LENGTH).and_then(|text| text.parse().ok()).unwrap_or_default(),
            etag: text(&ETAG).map(|etag| unquoted(&etag)).unwrap_or_default(),
            modified_ms: modified.map_or(0, |since| since.as_millis() as u64),
            version_id: amz("x-amz-version-id").filter(|id| id != "null"),
            checksum: CHECKSUMS.iter().find_map(|(name, algorithm)| checksum(*algorithm, &amz(name)?, has_parts)),
            parts: amz("x-amz-mp-parts-count").and_then(|text| text.parse().ok()),
            has_md5: encryption.is_none_or(|encryption| encryption == "AES256"),
            encryption: method,
            written_back,
        }
    }

    /// The MD5 of all bytes, if the ETag is that.
    pub fn md5(&self) -> Option<[u8; 16]> {
        hex::decode(&self.etag).ok().and_then(|md5| md5.try_into().ok()).filter(|_| self.has_md5)
    }
}

/// Decodes a header value as UTF-8, or as Latin-1 if it is not valid UTF-8.
fn text_of(value: &HeaderValue) -> String {
    let bytes = value.as_bytes();
    match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => bytes.iter().copied().map(char::from).collect(),
    }
}

/// An ETag without quotes and without the weak prefix `W/`.
pub fn unquoted(etag: &str) -> String {
    etag.trim().trim_start_matches("W/").trim_matches('"').to_owned()
}

/// Milliseconds since 1970 of a date such as `2026-12-24T05:27:06.060Z`.
pub fn unix_ms(date: &str) -> Option<u64> {
    let at: jiff::Timestamp = date.trim().parse().ok()?;
    u64::try_from(at.as_millisecond()).ok()
}

fn checksum(algorithm: ChecksumAlgorithm, text: &str, has_parts: bool) -> Option<Checksum> {
    let (value, composite) = match text.split_once('-') {
        Some((value, _)) => (value, true),
        // Garage omits the number of parts. A SHA of an upload in parts is always composite.
        None => (text, has_parts && matches!(algorithm, ChecksumAlgorithm::Sha1 | ChecksumAlgorithm::Sha256)),
    };
    Some(Checksum { algorithm, value: BASE64.decode(value).ok()?, composite })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(headers: &[(&'static str, &str)]) -> ObjectHead {
        let pairs = headers
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_bytes(value.as_bytes()).unwrap()));
        ObjectHead::of(&pairs.collect())
    }

    #[test]
    fn all_metadata_that_clients_have_set_is_parsed_from_the_headers() {
        let head = head(&[
            ("content-type", "text/x"),
            ("content-length", "5"),
            ("etag", "\"5d41402abc4b2a76b9719d911017c592-2\""),
            ("last-modified", "Thu, 24 Dec 2026 05:28:03 GMT"),
            ("x-amz-meta-b", "=?UTF-8?B?w6Q=?="),
            ("x-amz-meta-a", "=?utf-8?q?=C3=A4_5%?="),
            ("x-amz-tagging-count", "2"),
            ("x-amz-object-lock-mode", "GOVERNANCE"),
            ("x-amz-object-lock-retain-until-date", "2026-12-27T05:27:07.111Z"),
            ("x-amz-object-lock-legal-hold", "ON"),
            ("x-amz-checksum-crc32", "NhCmhg=="),
            ("x-amz-version-id", "null"),
            ("x-amz-mp-parts-count", "2"),
            ("x-amz-meta-meridian-written-back", "mark"),
        ]);
        let metadata = [("a", "ä 5%"), ("b", "ä")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!((&head.attributes.user_metadata[..], head.written_back.as_deref()), (&metadata[..], Some("mark")));
        assert_eq!(head.attributes.retention.unwrap().until_unix_ms % 1000, 111);
        assert_eq!((head.attributes.legal_hold, head.tag_count, head.size), (Some(true), 2, 5));
        assert_eq!((head.etag.len(), head.modified_ms, head.version_id), (34, 1_798_090_083_000, None));
        assert_eq!(
            (head.checksum.unwrap().value, head.parts, head.has_md5),
            (vec![0x36, 0x10, 0xa6, 0x86], Some(2), true)
        );
    }

    #[test]
    fn the_etag_of_a_kms_encrypted_object_is_not_an_md5() {
        assert!(head(&[("x-amz-server-side-encryption", "AES256")]).has_md5);
        assert!(!head(&[("x-amz-server-side-encryption", "aws:kms")]).has_md5);
        let composite = head(&[("x-amz-checksum-sha256", "AAAA-3")]).checksum.unwrap();
        assert_eq!((composite.value.len(), composite.composite), (3, true));
    }
}
