//! ListObjects and ListObjectsV2. Both return the same pages, in different response formats.
//!
//! Invariants: a page has at most 1000 entries, counting both keys and prefixes. The continuation tokens of
//! ListObjectsV2 are opaque. As in S3, the response repeats the request's parameters, even an empty prefix. They are
//! URL-encoded if the client requests URL encoding.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/API_ListObjectsV2.html>

use crate::auth::authorized::principal_of;
use http::{Extensions, Uri};
use meridian_object::{BucketRow, ChecksumAlgorithm, ListPage, ListRequest, ListedObject, ObjectInfo};
use meridian_sigv4::form_decoded;
use s3s::dto;
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result};

use crate::auth::acl_wire::owner_of;
use crate::auth::authorized::bucket_row;
use crate::auth::authorized::failed;
use crate::auth::row_access::ownership;
use crate::object::ObjectGateway;
use crate::object::attributes::STANDARD;
use crate::object::restore::restore_status;
use crate::protocol::error_details::with_details;
use crate::protocol::errors::{error, invalid_value};
use crate::protocol::wire_values::{PAGE_MAX, etag, event_time, open_token, page_size, token, url_encode};
use crate::protocol::xml::Document;

/// The request header that selects a listing with the POSIX attributes of each object.
const METADATA_HEADER: &str = "x-meridian-metadata";
/// The user metadata that a listing with `METADATA_HEADER` shows. Other metadata is omitted, because reading it needs
/// s3:GetObject, not only the permission to list the bucket.
const LISTED_METADATA: [&str; 8] = ["mode", "uid", "gid", "mtime", "ctime", "atime", "rdev", "meridian-file"];

impl ObjectGateway {
    /// The owner of an object, as S3 responses show it.
    pub(crate) fn object_owner(&self, row: &BucketRow, info: &ObjectInfo) -> dto::Owner {
        let writer = info.attributes.owner.as_deref().filter(|_| !is_enforced(row));
        owner_of(&self.objects, writer.unwrap_or(&row.owner))
    }

    /// The entries of a page. The bucket's owner, who owns most objects, is looked up once.
    fn contents(
        &self,
        encoding: Encoding,
        page: &ListPage,
        row: &BucketRow,
        with_owner: bool,
        headers: &http::HeaderMap,
    ) -> Vec<dto::Object> {
        let usual = with_owner.then(|| owner_of(&self.objects, &row.owner));
        let with_writer = with_owner && !is_enforced(row);
        let owner = |object: &ListedObject| match &object.owner {
            Some(other) if with_writer => Some(owner_of(&self.objects, other)),
            _ => usual.clone(),
        };
        let entry = |object: &ListedObject| dto::Object {
            restore_status: restore_status(headers, object.storage_class.as_deref()),
            ..encoding.object(object, owner(object))
        };
        page.entries.iter().map(|object| entry(object)).collect()
    }

    pub(crate) async fn on_list_objects(
        &self,
        request: S3Request<dto::ListObjectsInput>,
    ) -> S3Result<S3Response<dto::ListObjectsOutput>> {
        let S3Request { input, extensions, uri, headers, .. } = request;
        refuse_parameters_of_v2(&uri)?;
        let encoding = Encoding::of(input.encoding_type.as_ref())?;
        let limit = page_size("max-keys", input.max_keys, PAGE_MAX)?;
        let row = bucket_row(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let prefix = input.prefix.unwrap_or_default();
        let marker = input.marker.unwrap_or_default();
        let delimiter = input.delimiter.filter(|delimiter| !delimiter.is_empty());
        let after = Some(marker.clone()).filter(|marker| !marker.is_empty());
        let list = ListRequest {
            bucket: row.name.clone(),
            prefix: prefix.clone(),
            delimiter: delimiter.clone(),
            after,
            limit,
        };
        let page = self.page(&extensions, list).await?;
        // S3 sends `NextMarker` only with a delimiter. Without a delimiter, the client continues after the last key of
        // the page.
        let next_marker = page.next.as_deref().filter(|_| delimiter.is_some()).map(|next| encoding.text(next));
        let output = dto::ListObjectsOutput {
            name: Some(input.bucket),
            prefix: Some(encoding.text(&prefix)),
            marker: Some(encoding.text(&marker)),
            max_keys: Some(limit as i32),
            is_truncated: Some(page.truncated),
            contents: Some(self.contents(encoding, &page, &row, principal_of(&extensions).is_ok(), &headers)),
            common_prefixes: Some(encoding.prefixes(&page.common_prefixes)),
            delimiter: delimiter.map(|delimiter| encoding.text(&delimiter)),
            next_marker,
            encoding_type: input.encoding_type,
            ..Default::default()
        };
        Ok(Document::of("ListBucketResult", &output).with(Default::default()))
    }

    pub(crate) async fn on_list_objects_v2(
        &self,
        request: S3Request<dto::ListObjectsV2Input>,
    ) -> S3Result<S3Response<dto::ListObjectsV2Output>> {
        let S3Request { input, extensions, headers, .. } = request;
        let encoding = Encoding::of(input.encoding_type.as_ref())?;
        let limit = page_size("max-keys", input.max_keys, PAGE_MAX)?;
        let row = bucket_row(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let prefix = input.prefix.unwrap_or_default();
        let delimiter = input.delimiter.filter(|delimiter| !delimiter.is_empty());
        let after = start_of_page(input.continuation_token.as_deref(), input.start_after.as_deref())?;
        let list = ListRequest {
            bucket: row.name.clone(),
            prefix: prefix.clone(),
            delimiter: delimiter.clone(),
            after,
            limit,
        };
        let mut page = self.objects.list_page(list, true).await.map_err(failed(&extensions))?;
        page.next = page.next.filter(|_| page.truncated);
        if headers.contains_key(METADATA_HEADER) {
            return Ok(with_metadata(encoding, &page).with(Default::default()));
        }
        let start_after = input.start_after.filter(|_| input.continuation_token.as_ref().is_none_or(String::is_empty));
        let output = dto::ListObjectsV2Output {
            name: Some(input.bucket),
            prefix: Some(encoding.text(&prefix)),
            max_keys: Some(limit as i32),
            key_count: Some((page.entries.len() + page.common_prefixes.len()) as i32),
            continuation_token: input.continuation_token,
            is_truncated: Some(page.truncated),
            next_continuation_token: page.next.as_deref().map(token),
            contents: Some(self.contents(encoding, &page, &row, input.fetch_owner == Some(true), &headers)),
            common_prefixes: Some(encoding.prefixes(&page.common_prefixes)),
            delimiter: delimiter.map(|delimiter| encoding.text(&delimiter)),
            encoding_type: input.encoding_type,
            start_after: start_after.map(|start| encoding.text(&start)),
            ..Default::default()
        };
        Ok(Document::of("ListBucketResult", &output).with(Default::default()))
    }

    /// Reads one page. `next` is set only if the page is truncated.
    pub(crate) async fn page(&self, extensions: &Extensions, list: ListRequest) -> S3Result<ListPage> {
        let mut page = self.objects.list(list).await.map_err(failed(extensions))?;
        if !page.truncated {
            page.next = None;
        }
        Ok(page)
    }
}

/// Builds the listing that `METADATA_HEADER` requests. It has only the elements that a mount of the bucket needs, plus
/// the POSIX attributes of each object. The attribute values are URL-encoded, because they may contain any bytes that a
/// header allows.
fn with_metadata(encoding: Encoding, page: &ListPage) -> Document {
    Document::new("ListBucketResult", |xml| {
        xml.value("IsTruncated", page.truncated);
        xml.optional("NextContinuationToken", page.next.as_deref().map(token).as_deref());
        for object in &page.entries {
            xml.element("Contents", |xml| {
                xml.text("Key", &encoding.text(object.key.as_str()));
                xml.time("LastModified", object.modified_ms);
                xml.text("ETag", &format!("\"{}\"", object.etag));
                xml.value("Size", object.size);
                let is_listed = |(name, _): &&(String, String)| LISTED_METADATA.contains(&name.as_str());
                for (name, value) in object.user_metadata.iter().filter(is_listed) {
                    xml.element("Metadata", |xml| {
                        xml.text("Name", name);
                        xml.text("Value", &url_encode(value));
                    });
                }
            });
        }
        for prefix in &page.common_prefixes {
            xml.element("CommonPrefixes", |xml| xml.text("Prefix", &encoding.text(prefix)));
        }
    })
}

/// Refuses ListObjectsV2 parameters in ListObjects (V1). If they were ignored, the client would get the first page
/// again.
///
/// # Errors
/// `InvalidArgument`.
fn refuse_parameters_of_v2(uri: &Uri) -> S3Result<()> {
    let pairs = uri.query().unwrap_or_default().split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    for (name, value) in pairs {
        let shown = match name {
            "start-after" => "startAfter",
            "continuation-token" => name,
            _ => continue,
        };
        let text = format!("{shown} only supported in REST.GET.BUCKET with list-type=2");
        let refused = with_details(error(S3ErrorCode::InvalidArgument, text), [("ArgumentName", name)]);
        return Err(with_details(refused, [("ArgumentValue", &form_decoded(value).unwrap_or_default())]));
    }
    Ok(())
}

/// Whether the bucket's owner owns all objects in it.
fn is_enforced(row: &BucketRow) -> bool {
    ownership(row).is_ok_and(|ownership| ownership.is_enforced())
}

/// The key after which the page begins. A continuation token takes precedence over `start-after`. An empty token counts
/// as absent.
fn start_of_page(token: Option<&str>, start_after: Option<&str>) -> S3Result<Option<String>> {
    match token {
        Some(token) if !token.is_empty() => open_token(token).map(Some),
        _ => Ok(start_after.filter(|start| !start.is_empty()).map(str::to_owned)),
    }
}

/// The encoding of keys in a listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    Plain,
    Url,
}

impl Encoding {
    /// # Errors
    /// `InvalidArgument` for any type but `url`.
    pub fn of(requested: Option<&dto::EncodingType>) -> S3Result<Self> {
        match requested.map(|encoding| encoding.as_str()) {
            None => Ok(Self::Plain),
            Some(dto::EncodingType::URL) => Ok(Self::Url),
            Some(other) => Err(invalid_value("encoding-type", other, "Invalid Encoding Method specified in Request")),
        }
    }

    /// S3 encodes keys as in HTML forms (a space becomes `+`), but leaves the slash unchanged.
    pub fn text(self, text: &str) -> String {
        match self {
            Self::Plain => text.to_owned(),
            Self::Url => url_encode(text).replace("%20", "+").replace("%2A", "*").replace('~', "%7E"),
        }
    }

    pub fn prefixes(self, prefixes: &[String]) -> Vec<dto::CommonPrefix> {
        prefixes.iter().map(|prefix| dto::CommonPrefix { prefix: Some(self.text(prefix)) }).collect()
    }

    fn object(self, object: &ListedObject, owner: Option<dto::Owner>) -> dto::Object {
        let storage_class = match &object.storage_class {
            Some(class) => class.clone().into(),
            None => dto::ObjectStorageClass::from_static(STANDARD),
        };
        dto::Object {
            key: Some(self.text(object.key.as_str())),
            last_modified: Some(event_time(object.modified_ms)),
            e_tag: Some(etag(&object.etag)),
            size: i64::try_from(object.size).ok(),
            storage_class: Some(storage_class),
            owner,
            checksum_algorithm: algorithms(object.checksums.iter().map(|checksum| checksum.algorithm)),
            checksum_type: object.checksums.first().map(|first| crate::object::put::type_of(first.composite)),
            restore_status: None,
        }
    }
}

/// The algorithms of an object's checksums, as listings show them.
pub(crate) fn checksum_algorithms(info: &ObjectInfo) -> Option<Vec<dto::ChecksumAlgorithm>> {
    algorithms(info.checksums.iter().map(|checksum| checksum.algorithm))
}

fn algorithms(of: impl Iterator<Item = ChecksumAlgorithm>) -> Option<Vec<dto::ChecksumAlgorithm>> {
    let name = |algorithm| dto::ChecksumAlgorithm::from_static(crate::protocol::checksums::name(algorithm));
    let algorithms: Vec<_> = of.map(name).collect();
    (!algorithms.is_empty()).then_some(algorithms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_continuation_token_takes_precedence_over_start_after() {
        let start = |token: Option<&str>, after: Option<&str>| start_of_page(token, after).unwrap();
        assert_eq!(start(None, None), None);
        assert_eq!(start(None, Some("")), None);
        assert_eq!(start(Some(""), Some("a")).as_deref(), Some("a"));
        assert_eq!(start(Some(&token("k/é")), Some("a")).as_deref(), Some("k/é"));
        assert!(start_of_page(Some("k"), None).is_err());
    }

    #[test]
    fn url_is_the_only_valid_encoding_type() {
        let of = |text: &'static str| Encoding::of(Some(&dto::EncodingType::from_static(text)));
        assert_eq!(Encoding::of(None).unwrap(), Encoding::Plain);
        assert_eq!(of("url").unwrap(), Encoding::Url);
        assert!(of("base64").is_err() && of("").is_err());
        assert_eq!(Encoding::Url.prefixes(&["a b/".to_owned()])[0].prefix.as_deref(), Some("a+b/"));
        assert_eq!(Encoding::Plain.text("a b"), "a b");
        assert_eq!(Encoding::Url.text("a/b+c*(~)%.-_"), "a/b%2Bc*%28%7E%29%25.-_");
    }
}
