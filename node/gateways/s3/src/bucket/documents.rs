//! The documents of a bucket's configuration: CORS, tagging, lifecycle, encryption, replication, request payment (see
//! `auth::requester_pays`), website and accelerate. The accelerate document is stored but has no effect.
//! Every document except the encryption configuration is stored in S3's XML format.
//!
//! Invariants: a document is stored only if S3 would accept it; a read of an absent document returns the same default
//! or error as in S3.

use std::collections::HashSet;

use http::StatusCode;
use md5::{Digest, Md5};
use meridian_admin_api::BackupRequest;
use meridian_object::{BucketRow, DefaultEncryption, DocumentKind};
use s3s::xml::Deserialize;
use s3s::{S3Error, S3ErrorCode, S3Request, S3Response, S3Result, dto};

use crate::auth::authorized::{bucket_row, failed, principal_of};
use crate::bucket::BucketGateway;
use crate::bucket::website::checked_website;
use crate::object::attributes::is_tag_char;
use crate::object::replication_status::names_own_bucket;
use crate::protocol::document_xml::{from_text, to_text};
use crate::protocol::errors::{error, error_with_status, invalid_request, malformed_xml, not_implemented};
use crate::protocol::object_errors::object_error;
use crate::protocol::sse::{configuration_of, default_of};
use crate::protocol::xml::Document;

/// The maximum number of rules in a CORS configuration, as in S3.
const CORS_RULES_MAX: usize = 100;
/// The maximum length of a CORS rule's id in characters, as in S3.
const CORS_ID_LENGTH_MAX: usize = 255;
/// The maximum lengths of a tag's name and value in characters, as in S3.
const TAG_NAME_LENGTH_MAX: usize = 128;
const TAG_VALUE_LENGTH_MAX: usize = 256;
/// The maximum number of tags on a bucket, as in S3.
const BUCKET_TAGS_MAX: usize = 50;
/// In bytes. It is checked first, so that no backup begins for a document that is then refused.
const REPLICATION_SIZE_MAX: usize = 16 << 10;

macro_rules! documents {
    ($($method:ident, $input:ident, $output:ident, $kind:ident, |$document:ident, $row:ident| $take:expr;)*) => {
        impl BucketGateway {
            $(
                pub(crate) async fn $method(
                    &self,
                    request: S3Request<dto::$input>,
                ) -> S3Result<S3Response<dto::$output>> {
                    let S3Request { input: $document, extensions, .. } = request;
                    let expected = $document.expected_bucket_owner.as_deref();
                    let $row = bucket_row(&self.objects, &extensions, &$document.bucket, expected).await?;
                    let text: Option<String> = $take;
                    self.set_document(&extensions, &$row.name, DocumentKind::$kind, text).await?;
                    Ok(S3Response::new(dto::$output::default()))
                }
            )*
        }
    };
}

documents! {
    on_put_bucket_cors, PutBucketCorsInput, PutBucketCorsOutput, Cors,
        |input, row| Some(to_text(&checked_cors(input.cors_configuration)?)?);
    on_delete_bucket_cors, DeleteBucketCorsInput, DeleteBucketCorsOutput, Cors, |input, row| None;
    on_put_bucket_tagging, PutBucketTaggingInput, PutBucketTaggingOutput, Tagging,
        |input, row| Some(checked_tagging(input.tagging)?).filter(|it| !it.tag_set.is_empty()).as_ref().map(to_text)
            .transpose()?;
    on_delete_bucket_tagging, DeleteBucketTaggingInput, DeleteBucketTaggingOutput, Tagging, |input, row| None;
    on_put_bucket_encryption, PutBucketEncryptionInput, PutBucketEncryptionOutput, Encryption,
        |input, row| Some(default_of(&input.server_side_encryption_configuration, malformed_xml)?.to_text());
    on_delete_bucket_encryption, DeleteBucketEncryptionInput, DeleteBucketEncryptionOutput, Encryption,
        |input, row| None;
    on_delete_bucket_lifecycle, DeleteBucketLifecycleInput, DeleteBucketLifecycleOutput, Lifecycle, |input, row| None;
    on_put_bucket_website, PutBucketWebsiteInput, PutBucketWebsiteOutput, Website,
        |input, row| Some(to_text(&checked_website(input.website_configuration)?)?);
    on_delete_bucket_website, DeleteBucketWebsiteInput, DeleteBucketWebsiteOutput, Website, |input, row| None;
    on_put_bucket_accelerate_configuration, PutBucketAccelerateConfigurationInput,
        PutBucketAccelerateConfigurationOutput, Accelerate,
        |input, row| Some(to_text(&checked_accelerate(&row, input.accelerate_configuration)?)?);
    on_put_bucket_request_payment, PutBucketRequestPaymentInput, PutBucketRequestPaymentOutput, RequestPayment,
        |input, row| Some(to_text(&checked_payment(input.request_payment_configuration)?)?);
}

impl BucketGateway {
    pub(crate) async fn on_put_bucket_replication(
        &self,
        request: S3Request<dto::PutBucketReplicationInput>,
    ) -> S3Result<S3Response<dto::PutBucketReplicationOutput>> {
        let S3Request { input, extensions, .. } = request;
        let row = bucket_row(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let replication = checked_replication(&row, input.replication_configuration)?;
        replication.rules.iter().try_for_each(|rule| check_effect(&row, rule))?;
        let (own, remote): (Vec<_>, Vec<_>) =
            replication.rules.iter().partition(|it| names_own_bucket(it, row.name.as_str()));
        if !own.is_empty() && !self.objects.buckets().keeps_copies_elsewhere(&row) {
            return Err(invalid_request(
                "The replica code of this bucket keeps no copy in another datacenter. Change it with `meridian bucket \
                 set` first.",
            ));
        }
        let backups = remote.into_iter().filter(|rule| rule.status.as_str() == "Enabled").map(backup_of);
        let (backups, text) = (backups.collect::<S3Result<_>>()?, to_text(&replication)?);
        if text.len() > REPLICATION_SIZE_MAX && own.len() < replication.rules.len() {
            return Err(invalid_request("A replication configuration that names a remote is limited to 16 KiB."));
        }
        // Before any backup is begun or ended.
        DocumentKind::Replication.check_size(&text).map_err(|refusal| invalid_request(refusal.to_string()))?;
        let is_admin = principal_of(&extensions).is_ok_and(|sender| sender.is_unlimited());
        meridian_backup::set_backup_rules(&self.objects, &row.name, backups, is_admin).await.map_err(|failure| {
            match failure {
                meridian_object::ObjectError::InvalidArgument { reason, .. } => invalid_request(format!(
                    "The destination must be this bucket (arn:aws:s3:::{}) or a registered remote: {reason}",
                    row.name
                )),
                failure => failed(&extensions)(failure),
            }
        })?;
        self.set_document(&extensions, &row.name, DocumentKind::Replication, Some(text)).await?;
        Ok(S3Response::new(dto::PutBucketReplicationOutput::default()))
    }

    pub(crate) async fn on_delete_bucket_replication(
        &self,
        request: S3Request<dto::DeleteBucketReplicationInput>,
    ) -> S3Result<S3Response<dto::DeleteBucketReplicationOutput>> {
        let S3Request { input, extensions, .. } = request;
        let row = bucket_row(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        meridian_backup::set_backup_rules(&self.objects, &row.name, Vec::new(), false)
            .await
            .map_err(failed(&extensions))?;
        self.set_document(&extensions, &row.name, DocumentKind::Replication, None).await?;
        Ok(S3Response::new(dto::DeleteBucketReplicationOutput::default()))
    }
}

macro_rules! responses {
    ($($method:ident, $input:ident, $output:ident, |$row:ident| $response:expr;)*) => {
        impl BucketGateway {
            $(
                pub(crate) async fn $method(
                    &self,
                    request: S3Request<dto::$input>,
                ) -> S3Result<S3Response<dto::$output>> {
                    let expected = request.input.expected_bucket_owner.as_deref();
                    let $row = bucket_row(&self.objects, &request.extensions, &request.input.bucket, expected).await?;
                    Ok($response)
                }
            )*
        }
    };
}

responses! {
    on_get_bucket_cors, GetBucketCorsInput, GetBucketCorsOutput, |row| {
        let absent = || error(S3ErrorCode::NoSuchCORSConfiguration, "The CORS configuration does not exist");
        let cors: dto::CORSConfiguration = kept(&row, DocumentKind::Cors)?.ok_or_else(absent)?;
        S3Response::new(dto::GetBucketCorsOutput { cors_rules: Some(cors.cors_rules) })
    };
    on_get_bucket_tagging, GetBucketTaggingInput, GetBucketTaggingOutput, |row| {
        let absent = || error(S3ErrorCode::NoSuchTagSet, "The TagSet does not exist");
        let tagging: dto::Tagging = kept(&row, DocumentKind::Tagging)?.ok_or_else(absent)?;
        Document::of("Tagging", &tagging).with(dto::GetBucketTaggingOutput { tag_set: Vec::new() })
    };
    on_get_bucket_encryption, GetBucketEncryptionInput, GetBucketEncryptionOutput, |row| {
        let absent = || {
            absent(
                "ServerSideEncryptionConfigurationNotFoundError",
                "The server side encryption configuration was not found",
            )
        };
        let default = DefaultEncryption::of(&row).map_err(|failure| object_error(failure, None))?.ok_or_else(absent)?;
        Document::of("ServerSideEncryptionConfiguration", &configuration_of(default)).with(Default::default())
    };
    on_get_bucket_replication, GetBucketReplicationInput, GetBucketReplicationOutput, |row| {
        let absent =
            || absent("ReplicationConfigurationNotFoundError", "The replication configuration was not found");
        let replication: dto::ReplicationConfiguration = kept(&row, DocumentKind::Replication)?.ok_or_else(absent)?;
        Document::of("ReplicationConfiguration", &replication).with(Default::default())
    };
    on_get_bucket_website, GetBucketWebsiteInput, GetBucketWebsiteOutput, |row| {
        let absent = || {
            let text = "The specified bucket does not have a website configuration";
            error(S3ErrorCode::NoSuchWebsiteConfiguration, text)
        };
        let website: dto::WebsiteConfiguration = kept(&row, DocumentKind::Website)?.ok_or_else(absent)?;
        S3Response::new(dto::GetBucketWebsiteOutput {
            error_document: website.error_document,
            index_document: website.index_document,
            redirect_all_requests_to: website.redirect_all_requests_to,
            routing_rules: website.routing_rules,
        })
    };
    on_get_bucket_accelerate_configuration, GetBucketAccelerateConfigurationInput,
        GetBucketAccelerateConfigurationOutput, |row| {
        let found: Option<dto::AccelerateConfiguration> = kept(&row, DocumentKind::Accelerate)?;
        let status = found.and_then(|found| found.status);
        S3Response::new(dto::GetBucketAccelerateConfigurationOutput { status, ..Default::default() })
    };
    on_get_bucket_request_payment, GetBucketRequestPaymentInput, GetBucketRequestPaymentOutput, |row| {
        let found: Option<dto::RequestPaymentConfiguration> = kept(&row, DocumentKind::RequestPayment)?;
        let owner = || dto::Payer::from_static(dto::Payer::BUCKET_OWNER);
        let payer = Some(found.map_or_else(owner, |found| found.payer));
        S3Response::new(dto::GetBucketRequestPaymentOutput { payer })
    };
}

fn kept<T: for<'xml> Deserialize<'xml>>(row: &BucketRow, kind: DocumentKind) -> S3Result<Option<T>> {
    row.settings.document(kind).map(from_text).transpose()
}

/// Sixteen hex digits that depend only on `parts`, in every release. Generated ids of rules are made of them.
pub(crate) fn fingerprint<'p>(parts: impl IntoIterator<Item = &'p str>) -> String {
    let mut hasher = Md5::new();
    for part in parts {
        hasher.update((part.len() as u64).to_be_bytes());
        hasher.update(part);
    }
    hasher.finalize()[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Creates an error with status 404. Use this function if s3s does not know `code`, or maps `code` to another status.
fn absent(code: &'static str, message: &'static str) -> S3Error {
    error_with_status(code, StatusCode::NOT_FOUND, message)
}

fn checked_cors(cors: dto::CORSConfiguration) -> S3Result<dto::CORSConfiguration> {
    if cors.cors_rules.is_empty() || cors.cors_rules.len() > CORS_RULES_MAX {
        return Err(malformed_xml());
    }
    for rule in &cors.cors_rules {
        if rule.id.as_ref().is_some_and(|id| id.chars().count() > CORS_ID_LENGTH_MAX) {
            return Err(invalid_request("The ID of a CORS rule must have at most 255 characters."));
        }
        if rule.allowed_methods.is_empty() || rule.allowed_origins.is_empty() {
            return Err(malformed_xml());
        }
        if let Some(method) = rule
            .allowed_methods
            .iter()
            .find(|method| !["GET", "PUT", "POST", "DELETE", "HEAD"].contains(&method.as_str()))
        {
            let text = format!("Found unsupported HTTP method in CORS config. Unsupported method is {method}");
            return Err(invalid_request(text));
        }
        if let Some(origin) = rule.allowed_origins.iter().find(|origin| origin.matches('*').count() > 1) {
            return Err(invalid_request(format!("AllowedOrigin \"{origin}\" can not have more than one wildcard.")));
        }
        let headers = rule.allowed_headers.iter().flatten();
        if let Some(header) = headers.into_iter().find(|header| header.matches('*').count() > 1) {
            return Err(invalid_request(format!("AllowedHeader \"{header}\" can not have more than one wildcard.")));
        }
        if let Some(header) = rule.expose_headers.iter().flatten().find(|header| header.contains('*')) {
            let text = format!(
                "ExposeHeader \"{header}\" contains wildcard. We currently do not support wildcard for ExposeHeader."
            );
            return Err(invalid_request(text));
        }
    }
    Ok(cors)
}

/// # Errors
/// `InvalidTag` if a tag is invalid, or if there are more than `count_max` tags.
pub(crate) fn check_tag_texts(tags: &[(String, String)], count_max: usize) -> S3Result<()> {
    let invalid = |text: &str| Err(error(S3ErrorCode::InvalidTag, text));
    if tags.len() > count_max {
        return invalid(&format!("There can be at most {count_max} tags"));
    }
    for (position, (name, value)) in tags.iter().enumerate() {
        if name.is_empty() || name.chars().count() > TAG_NAME_LENGTH_MAX || !name.chars().all(is_tag_char) {
            return invalid("The TagKey you have provided is invalid");
        }
        if value.chars().count() > TAG_VALUE_LENGTH_MAX || !value.chars().all(is_tag_char) {
            return invalid("The TagValue you have provided is invalid");
        }
        if name.starts_with("aws:") {
            return invalid("System tags cannot be added/updated by requester");
        }
        if tags[..position].iter().any(|(other, _)| other == name) {
            return invalid("Cannot provide multiple Tags with the same key");
        }
    }
    Ok(())
}

pub(crate) fn checked_tagging(tagging: dto::Tagging) -> S3Result<dto::Tagging> {
    let pair = |tag: &dto::Tag| Some((tag.key.clone()?, tag.value.clone()?));
    let pairs: Option<Vec<(String, String)>> = tagging.tag_set.iter().map(pair).collect();
    check_tag_texts(&pairs.ok_or_else(malformed_xml)?, BUCKET_TAGS_MAX)?;
    Ok(tagging)
}

/// Validates a replication configuration as S3 does.
fn checked_replication(
    row: &BucketRow,
    replication: dto::ReplicationConfiguration,
) -> S3Result<dto::ReplicationConfiguration> {
    if replication.rules.is_empty() || replication.rules.len() > 1000 {
        return Err(malformed_xml());
    }
    if row.settings.versioning != meridian_object::Versioning::Enabled {
        let text = "Versioning must be 'Enabled' on the bucket to apply a replication configuration";
        return Err(invalid_request(text));
    }
    let (mut ids, mut priorities) = (HashSet::new(), HashSet::new());
    for rule in &replication.rules {
        let is_status = matches!(rule.status.as_str(), "Enabled" | "Disabled");
        if !is_status || rule.prefix.is_some() == rule.filter.is_some() {
            return Err(malformed_xml());
        }
        if !rule.destination.bucket.starts_with("arn:aws:s3:::") {
            return Err(error(S3ErrorCode::InvalidArgument, "Invalid bucket ARN"));
        }
        if rule.id.as_ref().is_some_and(|id| !id.is_empty() && !ids.insert(id)) {
            return Err(error(
                S3ErrorCode::InvalidArgument,
                "Rule Id must be unique. Found same Id for more than one rule",
            ));
        }
        if rule.filter.is_none() {
            continue; // the old form of the document needs no Priority or DeleteMarkerReplication
        }
        let newer = "must be specified for this version of Cross Region Replication configuration schema";
        let Some(priority) = rule.priority else { return Err(invalid_request(format!("Priority {newer}"))) };
        if !priorities.insert(priority) {
            return Err(invalid_request(format!("Found duplicate priority {priority}. Priority must be unique.")));
        }
        if rule.delete_marker_replication.is_none() {
            return Err(invalid_request(format!("DeleteMarkerReplication {newer}")));
        }
    }
    Ok(replication)
}

/// The backup for a rule whose destination is `arn:aws:s3:::REMOTE[/BUCKET[/PREFIX]]`.
fn backup_of(rule: &dto::ReplicationRule) -> S3Result<BackupRequest> {
    let (filter, and) = (rule.filter.as_ref(), rule.filter.as_ref().and_then(|it| it.and.as_ref()));
    if filter.is_some_and(|it| it.tag.is_some()) || and.is_some_and(|it| it.tags.iter().flatten().next().is_some()) {
        return Err(not_implemented("A filter by tags in a replication rule to a remote"));
    }
    let prefix = and.map(|it| &it.prefix).or(filter.map(|it| &it.prefix)).unwrap_or(&rule.prefix);
    let markers = rule.delete_marker_replication.as_ref().and_then(|it| it.status.as_ref());
    Ok(BackupRequest {
        to: rule.destination.bucket.trim_start_matches("arn:aws:s3:::").to_owned(),
        prefix: prefix.clone().unwrap_or_default(),
        deletes: markers.is_some_and(|status| status.as_str() == "Enabled"),
        overwrites: false,
    })
}

/// Refuses a rule that asks for something that Meridian's replication does not do (rule `accepted-has-effect`). That
/// replication copies every change of a bucket, unchanged, to the other datacenters. Only a backup can omit deletes.
fn check_effect(row: &BucketRow, rule: &dto::ReplicationRule) -> S3Result<()> {
    // No `..`, so that a field which s3s adds later has to be judged here.
    let dto::Destination {
        bucket: _,
        access_control_translation,
        account,
        encryption_configuration,
        metrics,
        replication_time,
        storage_class,
    } = &rule.destination;
    let markers = rule.delete_marker_replication.as_ref().filter(|_| names_own_bucket(rule, row.name.as_str()));
    let sources = rule.source_selection_criteria.as_ref();
    let always_on = [
        ("DeleteMarkerReplication", markers.and_then(|it| Some(it.status.as_ref()?.as_str()))),
        ("ExistingObjectReplication", rule.existing_object_replication.as_ref().map(|it| it.status.as_str())),
        ("ReplicaModifications", sources.and_then(|it| it.replica_modifications.as_ref()).map(|it| it.status.as_str())),
        (
            "SseKmsEncryptedObjects",
            sources.and_then(|it| it.sse_kms_encrypted_objects.as_ref()).map(|it| it.status.as_str()),
        ),
    ];
    if let Some((name, _)) = always_on.iter().find(|(_, status)| status.is_some_and(|status| status != "Enabled")) {
        return Err(invalid_request(format!(
            "{name} must be Enabled, because every change of a bucket is replicated."
        )));
    }
    let missing = [
        ("AccessControlTranslation", access_control_translation.is_some()),
        ("Account", account.is_some()),
        ("EncryptionConfiguration", encryption_configuration.is_some()),
        ("Metrics", metrics.as_ref().is_some_and(|it| it.status.as_str() != "Disabled")),
        ("ReplicationTime", replication_time.as_ref().is_some_and(|it| it.status.as_str() != "Disabled")),
        ("StorageClass", storage_class.is_some()),
    ];
    match missing.iter().find(|(_, is_asked)| *is_asked) {
        Some((name, _)) => Err(not_implemented(&format!("{name} in the destination of a replication rule"))),
        None => Ok(()),
    }
}

fn checked_accelerate(
    row: &BucketRow,
    accelerate: dto::AccelerateConfiguration,
) -> S3Result<dto::AccelerateConfiguration> {
    if row.name.as_str().contains('.') {
        let text = "S3 Transfer Acceleration is not supported for buckets with periods (.) in their names";
        return Err(invalid_request(text));
    }
    match accelerate.status.as_ref().map(|status| status.as_str()) {
        Some("Enabled" | "Suspended") => Ok(accelerate),
        _ => Err(malformed_xml()),
    }
}

fn checked_payment(payment: dto::RequestPaymentConfiguration) -> S3Result<dto::RequestPaymentConfiguration> {
    match payment.payer.as_str() {
        "BucketOwner" | "Requester" => Ok(payment),
        _ => Err(malformed_xml()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cors(method: &str, origin: &str) -> S3Result<dto::CORSConfiguration> {
        let text = format!(
            "<CORSConfiguration><CORSRule><AllowedMethod>{method}</AllowedMethod>\
             <AllowedOrigin>{origin}</AllowedOrigin></CORSRule></CORSConfiguration>"
        );
        checked_cors(from_text(&text)?)
    }

    #[test]
    fn cors_rules_are_checked_as_s3_does() {
        assert!(cors("GET", "*").is_ok());
        assert_eq!(cors("TRACE", "*").unwrap_err().code().as_str(), "InvalidRequest");
        assert_eq!(cors("GET", "*.*").unwrap_err().code().as_str(), "InvalidRequest");
        assert!(checked_cors(dto::CORSConfiguration { cors_rules: vec![] }).is_err());
    }

    #[test]
    fn tags_of_buckets_are_checked() {
        let tagging = |names: &[&str]| {
            let tag = |name: &&str| dto::Tag { key: Some((*name).to_owned()), value: Some("v".to_owned()) };
            checked_tagging(dto::Tagging { tag_set: names.iter().map(tag).collect() })
        };
        assert!(tagging(&["a", "b"]).is_ok());
        assert_eq!(tagging(&["a", "a"]).unwrap_err().code().as_str(), "InvalidTag");
        let many: Vec<String> = (0..51).map(|number| number.to_string()).collect();
        assert!(tagging(&many.iter().map(String::as_str).collect::<Vec<_>>()).is_err());
    }

    /// The cursor of a webhook is stored under the id of its rule, so these values must never change.
    #[test]
    fn golden_fingerprint() {
        assert_eq!(fingerprint(["ab", "c"]), "fa4f70db448765d5");
        assert_ne!(fingerprint(["a", "bc"]), fingerprint(["ab", "c"]));
    }
}
