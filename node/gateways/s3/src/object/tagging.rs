//! Gets, sets and deletes the tags of an object. A request can name any version of the object.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/userguide/object-tagging.html>

use meridian_object::{Change, ChangeRequest};
use s3s::dto;
use s3s::{S3Request, S3Response, S3Result};

use crate::auth::authorized::checked_bucket;
use crate::auth::authorized::failed_for_settings;
use crate::object::ObjectGateway;
use crate::object::attributes::{check_tags, tag_set};
use crate::protocol::errors::malformed_xml;
use crate::protocol::version_ids::{plain_read, version_id, version_text};
use crate::protocol::wire_values::object_key;
use crate::protocol::xml::Document;

impl ObjectGateway {
    pub(crate) async fn on_get_object_tagging(
        &self,
        request: S3Request<dto::GetObjectTaggingInput>,
    ) -> S3Result<S3Response<dto::GetObjectTaggingOutput>> {
        let S3Request { input, extensions, .. } = request;
        let bucket =
            checked_bucket(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let read = plain_read(bucket, &input.key, input.version_id.as_deref())?;
        let info = self.objects.head(read).await.map_err(failed_for_settings(&extensions))?.info;
        let (tag_set, version_id) = (tag_set(&info.attributes), version_text(info.shown_version.as_ref()));
        let document = Document::of("Tagging", &dto::Tagging { tag_set });
        Ok(document.with(dto::GetObjectTaggingOutput { tag_set: Vec::new(), version_id }))
    }

    pub(crate) async fn on_put_object_tagging(
        &self,
        request: S3Request<dto::PutObjectTaggingInput>,
    ) -> S3Result<S3Response<dto::PutObjectTaggingOutput>> {
        let S3Request { input, extensions, .. } = request;
        let bucket =
            checked_bucket(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let tags = tags(input.tagging.tag_set)?;
        let change = ChangeRequest {
            bucket,
            key: object_key(&input.key)?,
            version: version_id(input.version_id.as_deref())?,
            change: Change::Tags(tags),
            bypass_governance: false,
        };
        let version = self.objects.edits().change(change).await.map_err(failed_for_settings(&extensions))?;
        Ok(S3Response::new(dto::PutObjectTaggingOutput { version_id: version_text(version) }))
    }

    pub(crate) async fn on_delete_object_tagging(
        &self,
        request: S3Request<dto::DeleteObjectTaggingInput>,
    ) -> S3Result<S3Response<dto::DeleteObjectTaggingOutput>> {
        let S3Request { input, extensions, .. } = request;
        let bucket =
            checked_bucket(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let change = ChangeRequest {
            bucket,
            key: object_key(&input.key)?,
            version: version_id(input.version_id.as_deref())?,
            change: Change::Tags(Vec::new()),
            bypass_governance: false,
        };
        let version = self.objects.edits().change(change).await.map_err(failed_for_settings(&extensions))?;
        Ok(S3Response::new(dto::DeleteObjectTaggingOutput { version_id: version_text(version) }))
    }
}

/// # Errors
/// `MalformedXML` for a tag without a name or value, `InvalidTag`.
fn tags(tag_set: Vec<dto::Tag>) -> S3Result<Vec<(String, String)>> {
    let pairs = tag_set.into_iter().map(|tag| tag.key.zip(tag.value).ok_or_else(malformed_xml));
    let tags = pairs.collect::<S3Result<Vec<_>>>()?;
    check_tags(&tags)?;
    Ok(tags)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tag(key: Option<&str>, value: Option<&str>) -> dto::Tag {
        dto::Tag { key: key.map(str::to_owned), value: value.map(str::to_owned) }
    }

    #[test]
    fn each_tag_needs_a_unique_name_and_a_value() {
        assert_eq!(tags(vec![tag(Some("a"), Some(""))]).unwrap(), [("a".to_owned(), String::new())]);
        assert!(tags(Vec::new()).unwrap().is_empty());
        let many = (0..11).map(|n| tag(Some(&n.to_string()), Some("v"))).collect();
        for (set, code) in [
            (vec![tag(Some("a"), None)], "MalformedXML"),
            (vec![tag(None, Some("a"))], "MalformedXML"),
            (vec![tag(Some("a"), Some("1")), tag(Some("a"), Some("2"))], "InvalidTag"),
            (vec![tag(Some(&"k".repeat(129)), Some("1"))], "InvalidTag"),
            (vec![tag(Some("k"), Some(&"v".repeat(257)))], "InvalidTag"),
            (many, "BadRequest"),
        ] {
            assert_eq!(tags(set).unwrap_err().code().as_str(), code);
        }
    }
}
