//! DeleteObject and DeleteObjects.

use crate::protocol::conditions::unquoted;
use crate::protocol::version_ids::is_foreign;
use http::{HeaderMap, StatusCode};
use meridian_object::BucketSettings;
use meridian_object::{Condition, DELETES_IN_REQUEST_MAX, DeleteItem, DeleteOutcome, Wanted};
use s3s::dto;
use s3s::{S3Error, S3ErrorCode, S3Request, S3Response, S3Result};

use crate::auth::authorized::bucket_row;
use crate::auth::authorized::failed;
use crate::object::ObjectGateway;
use crate::object::put::note_generation;
use crate::protocol::checksums::{ALGORITHMS, header};
use crate::protocol::context::context_of;
use crate::protocol::errors::{access_denied, error, invalid_request, no_such_key};
use crate::protocol::logged_head::LoggedDeletion;
use crate::protocol::object_errors::object_error;
use crate::protocol::version_ids::{version_id, version_text};
use crate::protocol::wire_values::{object_key, unix_ms};
use crate::protocol::xml::Document;

impl ObjectGateway {
    pub(crate) async fn on_delete_object(
        &self,
        request: S3Request<dto::DeleteObjectInput>,
    ) -> S3Result<S3Response<dto::DeleteObjectOutput>> {
        note_generation(&request.headers, &request.extensions)?;
        let S3Request { input, extensions, .. } = request;
        let row = bucket_row(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let bypass_governance = input.bypass_governance_retention == Some(true);
        if bypass_governance && row.settings.object_lock.is_none() {
            let text = "x-amz-bypass-governance-retention is only applicable to Object Lock enabled buckets.";
            return Err(error(S3ErrorCode::InvalidArgument, text));
        }
        let etag = input.if_match.map(|condition| match condition {
            dto::ETagCondition::Any => "*".to_owned(),
            dto::ETagCondition::ETag(etag) => unquoted(&etag),
        });
        let item = DeleteItem {
            key: object_key(&input.key)?,
            version: version_id(input.version_id.as_deref())?,
            condition: delete_condition(etag, input.if_match_size, input.if_match_last_modified_time.as_ref()),
            bypass_governance,
        };
        let wants_object = wants_object(&item);
        let outcome = self.objects.delete(&row.name, item).await.map_err(failed(&extensions))?;
        found_if_wanted(wants_object, &outcome)?;
        Ok(S3Response::new(dto::DeleteObjectOutput {
            delete_marker: outcome.marker.then_some(true),
            version_id: version_text(outcome.version).map(|own| input.version_id.unwrap_or(own)),
            ..Default::default()
        }))
    }

    /// Returns a result for each key. In quiet mode, it returns only failures.
    pub(crate) async fn on_delete_objects(
        &self,
        request: S3Request<dto::DeleteObjectsInput>,
    ) -> S3Result<S3Response<dto::DeleteObjectsOutput>> {
        let S3Request { input, headers, extensions, .. } = request;
        check_digest_given(&headers)?;
        note_generation(&headers, &extensions)?;
        let count = input.delete.objects.len();
        if count == 0 || count > DELETES_IN_REQUEST_MAX {
            let text = "A delete must name between 1 and 1000 keys.";
            return Err(error(S3ErrorCode::MalformedXML, text));
        }
        let row = bucket_row(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let quiet = input.delete.quiet == Some(true);
        let bypass_governance = input.bypass_governance_retention == Some(true);
        let context = context_of(&extensions).map(AsRef::as_ref);
        let allowed = |(position, object)| {
            let (named, item) = parse(object, bypass_governance, &row.settings);
            let denied = context.is_some_and(|context| context.granted.is_denied(position));
            (named, if denied { Err(access_denied()) } else { item })
        };
        let parsed: Vec<(Named, S3Result<DeleteItem>)> =
            input.delete.objects.into_iter().enumerate().map(allowed).collect();
        let items = parsed.iter().filter_map(|(_, item)| item.as_ref().ok().cloned()).collect();
        let outcomes = self.objects.delete_many(&row.name, items).await.map_err(failed(&extensions))?;
        let mut outcomes = outcomes.into_iter();
        let (mut deleted, mut errors, mut logged) = (Vec::new(), Vec::new(), Vec::new());
        let is_logged = context.is_some_and(|context| context.log.head().is_some());
        for (named, item) in parsed {
            let outcome = match item {
                Err(refused) => Err(refused),
                Ok(item) => {
                    let outcome = outcomes.next().expect("one outcome per item");
                    let outcome = outcome.map_err(|failure| object_error(failure, context));
                    outcome.and_then(|outcome| found_if_wanted(wants_object(&item), &outcome).map(|()| outcome))
                }
            };
            if is_logged {
                logged.push(named.logged(outcome.as_ref().err()));
            }
            match outcome {
                Ok(_) if quiet => {}
                Ok(outcome) => deleted.push(named.deleted(&outcome)),
                Err(refused) => errors.push(named.failed(&refused)),
            }
        }
        if let Some(context) = context {
            context.log.set_deletions(logged);
        }
        let output = dto::DeleteObjectsOutput { deleted: Some(deleted), errors: Some(errors), ..Default::default() };
        Ok(Document::of("DeleteResult", &output).with(Default::default()))
    }
}

/// An object key and version id, exactly as the client sent them.
struct Named {
    key: String,
    version: Option<String>,
}

impl Named {
    fn deleted(self, outcome: &DeleteOutcome) -> dto::DeletedObject {
        let marker = outcome.version.filter(|_| outcome.marker);
        dto::DeletedObject {
            key: Some(self.key),
            version_id: self.version,
            delete_marker: marker.map(|_| true),
            delete_marker_version_id: version_text(marker),
        }
    }

    /// Returns the entry for this delete in the bucket's access log.
    fn logged(&self, refused: Option<&S3Error>) -> LoggedDeletion {
        let refused = refused.map(|refused| {
            let status = refused.status_code().unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
            (status, refused.code().as_str().to_owned())
        });
        LoggedDeletion { key: self.key.clone(), version: self.version.clone(), refused }
    }

    fn failed(self, refused: &S3Error) -> dto::Error {
        dto::Error {
            code: Some(refused.code().as_str().to_owned()),
            key: Some(self.key),
            message: refused.message().map(str::to_owned),
            version_id: self.version,
        }
    }
}

fn parse(
    object: dto::ObjectIdentifier,
    bypass_governance: bool,
    settings: &BucketSettings,
) -> (Named, S3Result<DeleteItem>) {
    let etag = object.e_tag.as_ref().map(unquoted);
    let condition = delete_condition(etag, object.size, object.last_modified_time.as_ref());
    let item = object_key(&object.key).and_then(|key| {
        let version = version_id(object.version_id.as_deref().filter(|version| !version.is_empty()));
        let version = version.ok().filter(|version| !version.as_ref().is_some_and(|it| is_foreign(it, settings)));
        let version =
            version.ok_or_else(|| error(S3ErrorCode::NoSuchVersion, "The specified version does not exist."))?;
        Ok(DeleteItem { key, version, condition, bypass_governance })
    });
    (Named { key: object.key, version: object.version_id }, item)
}

/// Checks that a DeleteObjects request has a digest of its body. Without a digest, a list of keys that was corrupted in
/// transit would delete the wrong objects.
///
/// # Errors
/// `InvalidRequest` without a digest of the body.
fn check_digest_given(headers: &HeaderMap) -> S3Result<()> {
    let is_given = headers.contains_key("content-md5")
        || ALGORITHMS.into_iter().any(|algorithm| headers.contains_key(header(algorithm)));
    let text = "Missing required header for this request: Content-MD5 OR x-amz-checksum-*";
    if is_given { Ok(()) } else { Err(invalid_request(text)) }
}

/// Whether a delete requires that the object exists. As in S3, this is the case if the delete names no version and its
/// condition has an ETag or `*`. If the condition has only a size or a time, the object need not exist.
fn wants_object(item: &DeleteItem) -> bool {
    item.version.is_none() && matches!(&item.condition, Condition::Matches(wanted) if wanted.etag.is_some())
}

/// Fails a conditional delete that found no object. It is safe to check this after the delete has run, because a
/// conditional delete that finds no object changes nothing.
///
/// # Errors
/// `NoSuchKey`, also if the current version is a delete marker.
fn found_if_wanted(wants_object: bool, outcome: &DeleteOutcome) -> S3Result<()> {
    if wants_object && !outcome.existed { Err(no_such_key()) } else { Ok(()) }
}

/// The preconditions of a delete.
fn delete_condition(etag: Option<String>, size: Option<i64>, last_modified: Option<&dto::Timestamp>) -> Condition {
    if etag.is_none() && size.is_none() && last_modified.is_none() {
        return Condition::None;
    }
    Condition::Matches(Wanted {
        etag,
        // A negative size becomes `u64::MAX`, which matches no object.
        size: size.map(|size| u64::try_from(size).unwrap_or(u64::MAX)),
        last_modified_unix_s: last_modified.map(|time| unix_ms(time) / 1000),
        stamp: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_object::VersionId;

    fn identifier(key: &str) -> dto::ObjectIdentifier {
        dto::ObjectIdentifier {
            e_tag: None,
            key: key.to_owned(),
            last_modified_time: None,
            size: None,
            version_id: None,
        }
    }

    #[test]
    fn an_invalid_key_is_reported_as_an_error_for_that_key() {
        let parse = |object| parse(object, false, &BucketSettings::default());
        assert_eq!(parse(identifier("../a//b")).1.unwrap().key.as_str(), "../a//b");
        let (named, refused) = parse(identifier(&"k".repeat(1025)));
        let failure = named.failed(&refused.unwrap_err());
        assert_eq!((failure.code.as_deref(), failure.key.unwrap().len()), (Some("KeyTooLongError"), 1025));
        assert!(parse(identifier("")).1.is_err());
    }

    #[test]
    fn versions_and_conditions_are_read() {
        let parse = |object| parse(object, true, &BucketSettings::default());
        let version =
            |version: &str| parse(dto::ObjectIdentifier { version_id: Some(version.to_owned()), ..identifier("k") }).1;
        assert_eq!(version("null").unwrap().version, Some(VersionId::Null.into()));
        assert!(version("").unwrap().version.is_none() && version("3").is_err());
        let etag = Some(dto::ETag::Strong("abc".to_owned()));
        let (_, item) = parse(dto::ObjectIdentifier { e_tag: etag, size: Some(5), ..identifier("k") });
        let wanted = Wanted { etag: Some("abc".to_owned()), size: Some(5), ..Wanted::default() };
        assert_eq!(item.unwrap().condition, Condition::Matches(wanted));
        assert_eq!(parse(identifier("k")).1.unwrap().condition, Condition::None);
    }
}
