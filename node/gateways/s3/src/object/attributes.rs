//! Converts an object's headers, user metadata and tags between the wire format and `Attributes`.
//!
//! Invariants: stored attributes are returned unchanged.

use std::collections::HashMap;

use http::header::{CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_ENCODING, CONTENT_LANGUAGE, CONTENT_TYPE, EXPIRES};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use meridian_object::Attributes;
use meridian_sigv4::form_decoded;
use s3s::S3Result;
use s3s::dto::{Tag, Timestamp, TimestampFormat};

use crate::object::locks::{legal_hold, retention_of_headers};
use crate::protocol::error_details::with_details;
use crate::protocol::errors::{error, error_with_status, invalid_value};
use crate::protocol::wire_values::{format_timestamp, header_text, single};

/// The maximum number of tags on an object (S3).
const TAGS_MAX: usize = 10;
/// Longest tag name and value, in characters (S3).
const TAG_NAME_LENGTH_MAX: usize = 128;
const TAG_VALUE_LENGTH_MAX: usize = 256;
/// Longest website redirect location, in bytes (S3).
const REDIRECT_LENGTH_MAX: usize = 2048;

pub(crate) const REDIRECT: HeaderName = HeaderName::from_static("x-amz-website-redirect-location");

/// The attributes of an object from the headers of PutObject, CopyObject or CreateMultipartUpload.
#[derive(Default)]
pub(crate) struct AttributeHeaders {
    pub content_type: Option<String>,
    pub cache_control: Option<String>,
    pub content_disposition: Option<String>,
    pub content_encoding: Option<String>,
    pub content_language: Option<String>,
    /// Usually a date, but S3 accepts any text.
    pub expires: Option<String>,
    pub metadata: Option<HashMap<String, String>>,
    pub tagging: Option<String>,
    pub website_redirect: Option<String>,
    pub storage_class: Option<String>,
    pub lock_mode: Option<String>,
    pub lock_until: Option<Timestamp>,
    pub legal_hold: Option<String>,
}

impl AttributeHeaders {
    /// Reads the attributes from the headers of a write. The user metadata comes from s3s, which decodes it.
    ///
    /// # Errors
    /// `InvalidRequest` for a repeated header.
    pub fn of(headers: &HeaderMap, metadata: Option<HashMap<String, String>>) -> S3Result<Self> {
        let text = |name: HeaderName| -> S3Result<Option<String>> { Ok(single(headers, &name)?.map(header_text)) };
        let amz = |name| text(HeaderName::from_static(name));
        let lock_until = amz("x-amz-object-lock-retain-until-date")?;
        Ok(Self {
            content_type: text(CONTENT_TYPE)?,
            cache_control: text(CACHE_CONTROL)?,
            content_disposition: text(CONTENT_DISPOSITION)?,
            content_encoding: text(CONTENT_ENCODING)?,
            content_language: text(CONTENT_LANGUAGE)?,
            expires: text(EXPIRES)?,
            metadata,
            tagging: amz("x-amz-tagging")?,
            website_redirect: text(REDIRECT)?,
            storage_class: amz("x-amz-storage-class")?,
            lock_mode: amz("x-amz-object-lock-mode")?,
            lock_until: lock_until.and_then(|text| Timestamp::parse(TimestampFormat::DateTime, &text).ok()),
            legal_hold: amz("x-amz-object-lock-legal-hold")?,
        })
    }

    /// # Errors
    /// `InvalidTag`, `InvalidArgument` for a tagging header that does not parse.
    pub fn into_attributes(self) -> S3Result<Attributes> {
        let mut user_metadata: Vec<(String, String)> = self.metadata.unwrap_or_default().into_iter().collect();
        // The order of a `HashMap` is random. Sort the pairs, so that equal metadata gives equal rows.
        user_metadata.sort();
        Ok(Attributes {
            content_type: self.content_type,
            cache_control: self.cache_control,
            content_disposition: self.content_disposition,
            content_encoding: self.content_encoding.and_then(|encoding| stored_encoding(&encoding)),
            content_language: self.content_language,
            expires: self.expires.map(|text| {
                let date = Timestamp::parse(TimestampFormat::HttpDate, &text).ok();
                date.and_then(|date| format_timestamp(&date, TimestampFormat::HttpDate)).unwrap_or(text)
            }),
            user_metadata,
            tags: self.tagging.map_or(Ok(Vec::new()), |tagging| parse_tagging(&tagging))?,
            website_redirect: self.website_redirect.map(checked_redirect).transpose()?,
            storage_class: self.storage_class.map(checked_storage_class).transpose()?.flatten(),
            retention: retention_of_headers(self.lock_mode.as_deref(), self.lock_until.as_ref())?,
            legal_hold: self.legal_hold.as_deref().map(legal_hold).transpose()?,
            ..Attributes::default()
        })
    }
}

/// Removes `aws-chunked` from a `Content-Encoding` header, because this value describes the transfer and not the
/// object.
fn stored_encoding(header: &str) -> Option<String> {
    if !header.to_ascii_lowercase().contains("aws-chunked") {
        return Some(header.to_owned());
    }
    let kept: Vec<&str> = header
        .split(',')
        .map(str::trim)
        .filter(|coding| !coding.is_empty() && !coding.eq_ignore_ascii_case("aws-chunked"))
        .collect();
    if kept.is_empty() { None } else { Some(kept.join(",")) }
}

/// Parses a header such as `x-amz-tagging: a=b&c=d`. Names and values are URL-encoded.
fn parse_tagging(header: &str) -> S3Result<Vec<(String, String)>> {
    let text = "The header 'x-amz-tagging' shall be encoded as UTF-8 then URLEncoded URL query parameters without tag \
                name duplicates.";
    let malformed = || invalid_value("x-amz-tagging", header, text);
    let mut tags: Vec<(String, String)> = Vec::new();
    for pair in header.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        if value.contains(',') && value.contains('=') {
            return Err(malformed()); // pairs that are joined by commas
        }
        let (name, value) = form_decoded(name).zip(form_decoded(value)).ok_or_else(malformed)?;
        if name.is_empty() || tags.iter().any(|(other, _)| *other == name) {
            return Err(malformed());
        }
        tags.push((name, value));
    }
    check_tags(&tags)?;
    Ok(tags)
}

/// # Errors
/// `InvalidTag`; `BadRequest` for too many tags.
pub(crate) fn check_tags(tags: &[(String, String)]) -> S3Result<()> {
    let invalid = |message: &str| error(s3s::S3ErrorCode::InvalidTag, message);
    if tags.len() > TAGS_MAX {
        return Err(error_with_status("BadRequest", StatusCode::BAD_REQUEST, "Object tags cannot be greater than 10"));
    }
    for (index, (name, value)) in tags.iter().enumerate() {
        if name.is_empty() || name.chars().count() > TAG_NAME_LENGTH_MAX || !name.chars().all(is_tag_char) {
            return Err(with_details(invalid("The TagKey you have provided is invalid"), [("TagKey", name)]));
        }
        if value.chars().count() > TAG_VALUE_LENGTH_MAX || !value.chars().all(is_tag_char) {
            let invalid = invalid("The TagValue you have provided is invalid");
            return Err(with_details(invalid, [("TagKey", name), ("TagValue", value)]));
        }
        if name.starts_with("aws:") {
            return Err(invalid("System tags cannot be added/updated by requester"));
        }
        if tags[..index].iter().any(|(other, _)| other == name) {
            return Err(with_details(invalid("Cannot provide multiple Tags with the same key"), [("TagKey", name)]));
        }
    }
    Ok(())
}

/// Whether a tag may contain this character. S3 allows Unicode letters, digits and spaces, and a few symbols.
pub(crate) fn is_tag_char(char: char) -> bool {
    char.is_alphanumeric() || char.is_whitespace() || "+-=._:/@".contains(char)
}

/// The `Expires` header of an object, in the form in which the client sent it.
pub(crate) fn expires(attributes: &Attributes) -> Option<HeaderValue> {
    HeaderValue::from_bytes(attributes.expires.as_deref()?.as_bytes()).ok()
}

pub(crate) fn metadata(attributes: &Attributes) -> Option<HashMap<String, String>> {
    let pairs = &attributes.user_metadata;
    (!pairs.is_empty()).then(|| pairs.iter().cloned().collect())
}

pub(crate) fn tag_set(attributes: &Attributes) -> Vec<Tag> {
    let tag = |(name, value): &(String, String)| Tag { key: Some(name.clone()), value: Some(value.clone()) };
    attributes.tags.iter().map(tag).collect()
}

/// Validates the form of a class's name. Returns `None` for the default class, which responses omit.
fn checked_storage_class(class: String) -> S3Result<Option<String>> {
    if !meridian_object::is_class_name(&class) {
        return Err(error(s3s::S3ErrorCode::InvalidStorageClass, "The storage class you specified is not valid"));
    }
    Ok((class != "STANDARD").then_some(class))
}

/// The default storage class.
pub(crate) const STANDARD: &str = "STANDARD";

/// The storage class that listings show for an object.
pub(crate) fn storage_class(attributes: &Attributes) -> &str {
    attributes.storage_class.as_deref().unwrap_or(STANDARD)
}

/// # Errors
/// `InvalidRedirectLocation`.
fn checked_redirect(location: String) -> S3Result<String> {
    let starts = ["/", "http://", "https://"];
    if starts.iter().any(|start| location.starts_with(start)) && location.len() <= REDIRECT_LENGTH_MAX {
        return Ok(location);
    }
    let text = "The website redirect location must have a prefix of 'http://' or 'https://' or '/'.";
    Err(error_with_status("InvalidRedirectLocation", StatusCode::BAD_REQUEST, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tags(header: &str) -> S3Result<Vec<(String, String)>> {
        let headers = AttributeHeaders { tagging: Some(header.to_owned()), ..Default::default() };
        headers.into_attributes().map(|attributes| attributes.tags)
    }

    #[test]
    fn aws_chunked_is_not_stored() {
        for (header, stored) in [
            ("aws-chunked", None),
            ("gzip,aws-chunked", Some("gzip")),
            ("AWS-Chunked, br", Some("br")),
            ("gzip", Some("gzip")),
            ("gzip, br", Some("gzip, br")),
        ] {
            let headers = AttributeHeaders { content_encoding: Some(header.to_owned()), ..Default::default() };
            assert_eq!(headers.into_attributes().unwrap().content_encoding.as_deref(), stored);
        }
    }

    #[test]
    fn metadata_and_expires_are_returned_unchanged() {
        let pairs = [("b", "2"), ("a", "1 é")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        let date = "Sun, 30 Aug 2015 12:36:00 GMT";
        let headers = AttributeHeaders {
            metadata: Some(pairs.clone().into_iter().collect()),
            expires: Some(date.to_owned()),
            ..Default::default()
        };
        let attributes = headers.into_attributes().unwrap();
        assert_eq!(attributes.user_metadata[0].0, "a", "the metadata is not sorted");
        assert_eq!(metadata(&attributes).unwrap(), pairs.into_iter().collect());
        assert_eq!(expires(&attributes).unwrap(), date);
        assert_eq!(metadata(&Attributes::default()), None);
    }

    #[test]
    fn headers_in_utf8_or_latin1_are_stored_as_utf8() {
        let names =
            [CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_ENCODING, CONTENT_LANGUAGE, CONTENT_TYPE, EXPIRES, REDIRECT];
        for value in [b"/\xc3\xbc.txt".as_slice(), b"/\xfc.txt"] {
            let mut headers: HeaderMap =
                names.iter().map(|name| (name.clone(), HeaderValue::from_bytes(value).unwrap())).collect();
            let Attributes {
                cache_control,
                content_disposition,
                content_encoding,
                content_language,
                content_type,
                expires,
                website_redirect,
                ..
            } = AttributeHeaders::of(&headers, None).unwrap().into_attributes().unwrap();
            let kept = [cache_control, content_disposition, content_encoding, content_language, content_type];
            assert!(kept.iter().chain([&expires, &website_redirect]).all(|text| text.as_deref() == Some("/ü.txt")));
            headers.append(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
            assert!(AttributeHeaders::of(&headers, None).is_err(), "a repeated header was accepted");
        }
    }

    #[test]
    fn tagging_headers_are_decoded_and_checked() {
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(tags("a=b&c=d%2B+e&f").unwrap(), [pair("a", "b"), pair("c", "d+ e"), pair("f", "")]);
        assert_eq!(tags("").unwrap(), []);
        let many: Vec<String> = (0..11).map(|n| format!("k{n}=v")).collect();
        for bad in [
            "a=1&a=2",
            "=b",
            "a=b%26",
            "aws:a=b",
            "a=%zz",
            "a=%ff",
            "a=%2",
            &format!("{}=v", "k".repeat(129)),
            &many.join("&"),
        ] {
            assert!(tags(bad).is_err(), "{bad:?}");
        }
        assert_eq!(tag_set(&Attributes { tags: vec![pair("a", "b")], ..Default::default() }).len(), 1);
    }

    #[test]
    fn storage_classes_and_redirects_are_validated_as_in_s3() {
        let class = |class: &str| checked_storage_class(class.to_owned());
        assert_eq!((class("STANDARD").unwrap(), class("GLACIER").unwrap().as_deref()), (None, Some("GLACIER")));
        assert_eq!(class("NO NAME").unwrap_err().code().as_str(), "InvalidStorageClass");
        assert!(checked_redirect("/a".to_owned()).is_ok() && checked_redirect("https://a/b".to_owned()).is_ok());
        assert_eq!(checked_redirect("a".to_owned()).unwrap_err().code().as_str(), "InvalidRedirectLocation");
    }
}
