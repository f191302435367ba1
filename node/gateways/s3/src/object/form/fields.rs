//! Some fields of a browser upload form describe the uploaded object. This module converts these fields to request
//! headers and to object attributes. The headers are used for authorisation and encryption. The attributes are stored
//! with the object.
//!
//! Invariants: the signature fields become neither attributes nor `x-amz-` headers. The caller has already verified the
//! form's signature.

use std::collections::HashMap;

use http::header::{AUTHORIZATION, HOST, REFERER, USER_AGENT};
use http::{HeaderMap, HeaderName, HeaderValue};
use meridian_object::Attributes;
use meridian_sigv4::ALGORITHM;
use meridian_upload_bodies::Form;
use s3s::S3Result;
use s3s::dto::{self, Timestamp, TimestampFormat};

use crate::object::attributes::{AttributeHeaders, check_tags};
use crate::protocol::document_xml::from_text;
use crate::protocol::encoded_words;
use crate::protocol::errors::{error, invalid_argument, malformed_xml};
use crate::protocol::signature_fields::SCHEME_V2;
use crate::protocol::subresources::MINIO_HEADERS;
use crate::protocol::wire_values::url_encode;

const METADATA: &str = "x-amz-meta-";
const SYSTEM: [&str; 6] =
    ["content-type", "cache-control", "content-disposition", "content-encoding", "content-language", "expires"];
const SIGNING: [&str; 5] =
    ["x-amz-signature", "x-amz-credential", "x-amz-algorithm", "x-amz-date", "x-amz-security-token"];
/// The beginnings of headers that change what a PUT does. A form can't do that, but a policy would see the field.
const ONLY_FOR_PUT: [&str; 8] = [
    "if-match",
    "if-none-match",
    "x-amz-copy-source",
    "x-amz-write-offset-bytes",
    "x-meridian-edit",
    "x-meridian-in-place",
    "x-meridian-keep",
    "x-meridian-move",
];

/// Checks the `x-meridian-*` headers of a signed form. The signature covers only the policy, and through it the fields.
/// So each of these headers must be repeated in a field.
///
/// # Errors
/// `AccessDenied` for a header without a field of the same name and value.
pub(super) fn check_own_headers(form: &Form, request: &HeaderMap) -> S3Result<()> {
    let mut own = request.iter().filter(|(name, _)| name.as_str().starts_with(meridian_sigv4::OWN_HEADERS));
    match own.find(|(name, value)| form.field(name.as_str()).map(str::as_bytes) != Some(value.as_bytes())) {
        None => Ok(()),
        Some((name, _)) => Err(error(
            s3s::S3ErrorCode::AccessDenied,
            format!("The header {name} is not signed: repeat it in a form field that the policy allows."),
        )),
    }
}

/// Converts a form to the headers of an equivalent PUT. `Host`, `User-Agent` and `Referer` are copied from the HTTP
/// request. If several fields have the same name, the first one counts, both for authorisation and for the object's
/// attributes.
///
/// # Errors
/// `InvalidArgument` for a field whose name or value is not valid in a header, or that only a PUT supports.
pub(super) fn headers(form: &Form, request: &HeaderMap) -> S3Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for name in [HOST, USER_AGENT, REFERER] {
        if let Some(value) = request.get(&name) {
            headers.insert(name, value.clone());
        }
    }
    // Policies can have conditions on the signature's scheme, which is read from the `Authorization` header.
    let is_v4 = form.field("x-amz-signature").is_some();
    if is_v4 || form.field("signature").is_some() {
        headers.insert(AUTHORIZATION, HeaderValue::from_static(if is_v4 { ALGORITHM } else { SCHEME_V2 }));
    }
    for (name, value) in &form.fields {
        let (header, value) = match name.as_str() {
            "acl" => ("x-amz-acl", value.clone()),
            "tagging" => ("x-amz-tagging", tagging_text(&tags_of(value)?)),
            // S3 defines no such form field. Tags come from the field `tagging`.
            "x-amz-tagging" => continue,
            name if ONLY_FOR_PUT.iter().chain(&[MINIO_HEADERS]).any(|start| name.starts_with(start)) => {
                return Err(invalid_argument(name, "is not supported in a form"));
            }
            name if SIGNING.contains(&name) || !name.starts_with("x-amz-") => continue,
            name if name.starts_with(METADATA)
                && value.contains(|letter: char| letter.is_control() && letter != '\t') =>
            {
                (name, encoded_words::word(value))
            }
            name => (name, value.clone()),
        };
        let odd = || invalid_argument(name, "is not a valid header value");
        let header = HeaderName::try_from(header).map_err(|_| odd())?;
        headers.entry(header).or_insert(HeaderValue::from_bytes(value.as_bytes()).map_err(|_| odd())?);
    }
    Ok(headers)
}

/// # Errors
/// The same errors as for the corresponding headers of a PUT; `MalformedXML` if the `tagging` field can't be parsed.
pub(super) fn attributes(form: &Form) -> S3Result<Attributes> {
    // GET returns these fields as headers, so they must be valid header values.
    let is_odd = |(name, value): &&(String, String)| {
        SYSTEM.contains(&name.as_str()) && HeaderValue::from_bytes(value.as_bytes()).is_err()
    };
    if let Some((name, _)) = form.fields.iter().find(is_odd) {
        return Err(invalid_argument(name, "is not a valid header value"));
    }
    let field = |name: &str| form.field(name).map(str::to_owned);
    let date = |name: &str, format| {
        let odd = || invalid_argument(name, "is not a valid date");
        form.field(name).map(|text| Timestamp::parse(format, text).map_err(|_| odd())).transpose()
    };
    let metadata: HashMap<String, String> = form
        .fields
        .iter()
        // Insert in reverse order. If several fields have the same name, the first must win, but the map keeps the
        // value that is inserted last.
        .rev()
        .filter_map(|(name, value)| Some((name.strip_prefix(METADATA)?.to_owned(), value.clone())))
        .collect();
    let headers = AttributeHeaders {
        content_type: field("content-type"),
        cache_control: field("cache-control"),
        content_disposition: field("content-disposition"),
        content_encoding: field("content-encoding"),
        content_language: field("content-language"),
        expires: field("expires"),
        metadata: Some(metadata),
        tagging: None,
        website_redirect: field("x-amz-website-redirect-location"),
        storage_class: field("x-amz-storage-class"),
        lock_mode: field("x-amz-object-lock-mode"),
        lock_until: date("x-amz-object-lock-retain-until-date", TimestampFormat::DateTime)?,
        legal_hold: field("x-amz-object-lock-legal-hold"),
    };
    let mut attributes = headers.into_attributes()?;
    if let Some(tagging) = form.field("tagging") {
        attributes.tags = tags_of(tagging)?;
    }
    Ok(attributes)
}

/// Parses the `tagging` field. A form sends its tags as XML, whereas a PUT sends them URL-encoded in a header.
fn tags_of(xml: &str) -> S3Result<Vec<(String, String)>> {
    let tagging: dto::Tagging = from_text(xml)?;
    let pair = |tag: dto::Tag| Some((tag.key?, tag.value?));
    let tags: Option<Vec<_>> = tagging.tag_set.into_iter().map(pair).collect();
    let tags = tags.ok_or_else(malformed_xml)?;
    check_tags(&tags)?;
    Ok(tags)
}

fn tagging_text(tags: &[(String, String)]) -> String {
    let pairs: Vec<String> =
        tags.iter().map(|(name, value)| format!("{}={}", url_encode(name), url_encode(value))).collect();
    pairs.join("&")
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt, stream};

    use super::*;

    fn form(fields: &[(&str, &str)]) -> Form {
        let fields = fields.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Form { fields, file_name: String::new(), has_file_name: false, file: stream::empty().boxed() }
    }

    const TAGS: &str = "<Tagging><TagSet><Tag><Key>a b</Key><Value>1+2</Value></Tag></TagSet></Tagging>";

    #[test]
    fn fields_have_the_meaning_of_headers() {
        let form = form(&[
            ("key", "k"),
            ("acl", "public-read"),
            ("tagging", TAGS),
            ("content-type", "text/plain"),
            ("expires", "Sun, 30 Aug 2015 12:36:00 GMT"),
            ("x-amz-meta-colour", "blau é"),
            ("x-amz-storage-class", "GLACIER"),
            ("x-amz-server-side-encryption", "AES256"),
            ("x-amz-date", "20151229T000000Z"),
            ("x-amz-signature", "00"),
        ]);
        let request: HeaderMap = [(USER_AGENT, HeaderValue::from_static("browser"))].into_iter().collect();
        let headers = headers(&form, &request).unwrap();
        let value = |name: &str| headers.get(name).map(|value| value.as_bytes());
        assert_eq!(value("x-amz-acl"), Some(b"public-read".as_slice()));
        assert_eq!(value("x-amz-tagging"), Some(b"a%20b=1%2B2".as_slice()));
        assert_eq!(value("x-amz-server-side-encryption"), Some(b"AES256".as_slice()));
        assert_eq!(
            (value("user-agent"), value("x-amz-signature"), value("x-amz-date")),
            (Some(b"browser".as_slice()), None, None)
        );
        let attributes = attributes(&form).unwrap();
        assert_eq!(attributes.tags, [("a b".to_owned(), "1+2".to_owned())]);
        assert_eq!(attributes.user_metadata, [("colour".to_owned(), "blau é".to_owned())]);
        assert_eq!(
            (attributes.content_type.as_deref(), attributes.storage_class.as_deref()),
            (Some("text/plain"), Some("GLACIER"))
        );
        assert_eq!(attributes.expires.as_deref(), Some("Sun, 30 Aug 2015 12:36:00 GMT"));
    }

    #[test]
    fn only_the_first_of_several_fields_counts() {
        let form =
            form(&[("acl", "public-read"), ("x-amz-acl", "private"), ("x-amz-tagging", "a=b"), ("tagging", TAGS)]);
        let headers = headers(&form, &HeaderMap::new()).unwrap();
        let values = |name: &str| headers.get_all(name).iter().map(|value| value.to_str().unwrap()).collect::<Vec<_>>();
        assert_eq!((values("x-amz-acl"), values("x-amz-tagging")), (vec!["public-read"], vec!["a%20b=1%2B2"]));
    }

    #[test]
    fn invalid_field_values_are_refused() {
        let refusal = |fields: &[(&str, &str)]| {
            let form = form(fields);
            let refused = headers(&form, &HeaderMap::new()).map(drop).and_then(|()| attributes(&form).map(drop));
            refused.unwrap_err().code().as_str().to_owned()
        };
        assert_eq!(refusal(&[("tagging", "a=b")]), "MalformedXML");
        assert_eq!(refusal(&[("x-amz-acl", "two\r\nlines")]), "InvalidArgument");
        assert_eq!(refusal(&[("content-type", "two\nlines")]), "InvalidArgument");
        assert_eq!(refusal(&[("x-amz-object-lock-retain-until-date", "soon")]), "InvalidArgument");
        assert_eq!(refusal(&[("x-amz-storage-class", "NO NAME")]), "InvalidStorageClass");
    }
}
