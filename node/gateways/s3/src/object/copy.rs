//! CopyObject, and the parsing of the copy source, which UploadPartCopy also uses.

use http::Extensions;
use http::header::{CONTENT_LENGTH, IF_MATCH, IF_NONE_MATCH};
use meridian_object::{
    Condition, CopyRequest, CopySource, Directive, DocumentKind, EtagMatch, ObjectError, VersionName,
};
use s3s::dto;
use s3s::{S3Error, S3Request, S3Response, S3Result};

use crate::auth::authorized::checked_bucket;
use crate::auth::authorized::failed;
use crate::auth::kept::with_kept;
use crate::object::ObjectGateway;
use crate::object::attributes::{AttributeHeaders, REDIRECT};
use crate::object::moving::WithoutCopy;
use crate::protocol::checksums::{computed, named, type_name, write_elements};
use crate::protocol::conditions::{ReadConditions, etag_of, write_condition};
use crate::protocol::context::{context_of, set_working};
use crate::protocol::errors::{invalid_request, invalid_value, not_implemented};
use crate::protocol::sse::{is_requested, with_encryption};
use crate::protocol::version_ids::{self, version_text};
use crate::protocol::wire_values::object_key;
use crate::protocol::xml::Document;

impl ObjectGateway {
    pub(crate) async fn on_copy_object(
        &self,
        request: S3Request<dto::CopyObjectInput>,
    ) -> S3Result<S3Response<dto::CopyObjectOutput>> {
        let S3Request { input, headers, extensions, .. } = request;
        if headers.get(CONTENT_LENGTH).is_some_and(|length| length != "0") {
            // Refuse a body instead of ignoring it, because the client would expect it to be stored.
            let text = "The request included a body. Requests of this type must not include a non-empty body.";
            return Err(invalid_request(text));
        }
        let (encryption, source_key) =
            (self.sse.of(&extensions).requested_encryption(&headers)?, self.sse.of(&extensions).source_key(&headers)?);
        let bucket =
            checked_bucket(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let conditions = ReadConditions {
            if_match: input.copy_source_if_match,
            if_none_match: input.copy_source_if_none_match,
            if_modified_since: input.copy_source_if_modified_since,
            if_unmodified_since: input.copy_source_if_unmodified_since,
        };
        let expected_owner = input.expected_source_bucket_owner.as_deref();
        let source = self.copy_source(&extensions, &input.copy_source, conditions, expected_owner).await?;
        // An object may be copied onto itself only if the copy changes something. As in S3, a copy in a bucket with
        // default encryption always counts as a change, because the copy is encrypted.
        let row = context_of(&extensions).and_then(|context| context.granted.bucket());
        let encrypts = row.is_some_and(|row| row.settings.documents.contains_key(&DocumentKind::Encryption));
        let changes = input.storage_class.is_some() || headers.contains_key(REDIRECT) || is_requested(&headers);
        let attributes = AttributeHeaders::of(&headers, input.metadata)?;
        let copy = CopyRequest {
            source,
            bucket,
            key: object_key(&input.key)?,
            metadata: directive("metadata", input.metadata_directive.as_ref().map(|it| it.as_str()))?,
            tags: directive("tagging", input.tagging_directive.as_ref().map(|it| it.as_str()))?,
            attributes: self.with_access(&extensions, &headers, attributes.into_attributes()?).await?,
            changes,
            condition: write_condition(etag_of(&headers, &IF_MATCH)?, etag_of(&headers, &IF_NONE_MATCH)?)?,
            digest: input.checksum_algorithm.map(|name| named(name.as_str())).transpose()?.map(computed),
        };
        let without_copy = WithoutCopy::of(&copy, &headers);
        if let Some(request) = without_copy {
            return self.without_copy(request, &extensions).await;
        }
        let (attributes, encryption) = with_kept(&extensions, copy.attributes, encryption)?;
        let mut copy = CopyRequest { changes: changes || encrypts, attributes, ..copy };
        if context_of(&extensions).is_some_and(|context| context.granted.kept().is_some()) {
            copy.tags = Directive::Replace; // with the kept tags
            // An edit of the metadata must not replace a version that is written during the copy.
            if let (Condition::None, Some(EtagMatch::OneOf(etags))) =
                (&copy.condition, &copy.source.preconditions.if_match)
                && let [etag] = &etags[..]
                && (&copy.source.bucket, &copy.source.key, &copy.source.version) == (&copy.bucket, &copy.key, &None)
            {
                copy.condition = Condition::Etag(etag.clone());
            }
        }
        set_working(&extensions);
        let copied = self.objects.copy_with_keys(copy, source_key, encryption).await;
        let (outcome, source) = copied.map_err(source_failure(&extensions))?;
        let result = Document::new("CopyObjectResult", |xml| {
            xml.text("ETag", &format!("\"{}\"", outcome.etag));
            xml.time("LastModified", outcome.stamp.timestamp.unix_ms());
            xml.optional("ChecksumType", type_name(&outcome.checksums));
            write_elements(xml, &outcome.checksums, 0);
        });
        let response = result.with(dto::CopyObjectOutput {
            expiration: self.expiration_of_new(&extensions, &input.key).await,
            version_id: version_text(outcome.version),
            copy_source_version_id: version_ids::source_version(source.shown_version.as_ref()),
            ..Default::default()
        });
        Ok(with_encryption(response, outcome.encryption.as_deref(), &headers))
    }

    /// Converts `x-amz-copy-source` to a `CopySource`. Checks that the source bucket exists and has the expected owner.
    /// The permission to read the source has already been checked by `Guard`.
    pub(crate) async fn copy_source(
        &self,
        extensions: &Extensions,
        source: &dto::CopySource,
        conditions: ReadConditions,
        expected_owner: Option<&str>,
    ) -> S3Result<CopySource> {
        let (bucket, key, version) = source_names(source)?;
        let bucket = checked_bucket(&self.objects, extensions, bucket, expected_owner).await?;
        Ok(CopySource {
            bucket,
            key: object_key(key)?,
            version,
            preconditions: conditions.at(self.objects.now_unix_ms()),
        })
    }
}

/// Maps the error of a failed copy. S3 has a special error for a source whose version id names a delete marker.
pub(crate) fn source_failure(extensions: &Extensions) -> impl Fn(ObjectError) -> S3Error + use<> {
    let failed = failed(extensions);
    move |failure| match failure {
        ObjectError::DeleteMarker { named: true, .. } => {
            invalid_request("The source of a copy request may not specifically refer to a delete marker by version id.")
        }
        failure => failed(failure),
    }
}

fn source_names(source: &dto::CopySource) -> S3Result<(&str, &str, Option<VersionName>)> {
    match source {
        dto::CopySource::Bucket { bucket, key, version_id } => {
            Ok((bucket, key, version_ids::version_id(version_id.as_deref())?))
        }
        dto::CopySource::AccessPoint { .. } | dto::CopySource::Outpost { .. } => {
            Err(not_implemented("A copy source that is an access point"))
        }
    }
}

/// The value of `x-amz-metadata-directive` or `x-amz-tagging-directive`; `of` is `metadata` or `tagging`.
fn directive(of: &str, value: Option<&str>) -> S3Result<Directive> {
    match value {
        None | Some("COPY") => Ok(Directive::Copy),
        Some("REPLACE") => Ok(Directive::Replace),
        Some(other) => Err(invalid_value(&format!("x-amz-{of}-directive"), other, &format!("Unknown {of} directive."))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_source_names_a_bucket_a_key_and_optionally_a_version() {
        let parse = |header: &str| dto::CopySource::parse(header).unwrap();
        assert_eq!(source_names(&parse("/photos/a%20b/..")).unwrap(), ("photos", "a b/..", None));
        let (_, _, version) = source_names(&parse("photos/a?versionId=null")).unwrap();
        assert_eq!(version, Some(meridian_object::VersionId::Null.into()));
        assert!(source_names(&parse("photos/a?versionId=7")).is_err());
        let access_point = "arn:aws:s3:us-east-1:123456789012:accesspoint/point/object/a";
        assert!(source_names(&parse(access_point)).is_err());
    }

    #[test]
    fn directives_are_copy_or_replace() {
        assert_eq!(directive("x", None).unwrap(), Directive::Copy);
        assert_eq!(directive("x", Some("REPLACE")).unwrap(), Directive::Replace);
        assert!(directive("x", Some("replace")).is_err());
    }
}
