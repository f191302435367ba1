//! Buckets: list, create, head, delete, location.

use http::header::AUTHORIZATION;
use http::{Extensions, HeaderMap};
use meridian_history::History;
use meridian_object::{
    BucketRange, BucketRow, BucketSettings, Capability, DocumentKind, ObjectError, ObjectLock, Objects, Quota,
    Versioning,
};
use meridian_types::{DatacenterId, DatacenterName, ReplicaCode};
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result, dto};

use crate::auth::authorized::{bucket_row, checked_bucket, failed, owner, principal_of};
use crate::auth::extra_rules::BUCKET_CREATION;
use crate::bucket::BucketGateway;
use crate::bucket::documents::checked_tagging;
use crate::bucket::headers::region_of;
use crate::protocol::context::context_of;
use crate::protocol::document_xml::{tags_in, to_text};
use crate::protocol::errors::{already_owned, error, invalid_argument, invalid_value};
use crate::protocol::object_errors::object_error;
use crate::protocol::target::host_of;
use crate::protocol::wire_values::{bucket_name, open_token, token};
use crate::protocol::xml::Document;

/// Prefixes and suffixes of names that S3 reserves.
///
/// Source: <https://docs.aws.amazon.com/AmazonS3/latest/userguide/bucketnamingrules.html>
const RESERVED_PREFIXES: [&str; 3] = ["xn--", "sthree-", "amzn-s3-demo-"];
const RESERVED_SUFFIXES: [&str; 5] = ["-s3alias", "--ol-s3", ".mrap", "--x-s3", "--table-s3"];

/// Refuses reserved names. Also refuses a name with a dash next to a dot, because that is not valid in a host name.
///
/// # Errors
/// `InvalidBucketName`.
fn check_new_name(name: &str) -> S3Result<()> {
    let is_reserved = RESERVED_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        || RESERVED_SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
    if is_reserved || name.contains(".-") || name.contains("-.") {
        return Err(error(S3ErrorCode::InvalidBucketName, "The specified bucket is not valid."));
    }
    Ok(())
}

/// Sets the home of a new bucket. The value is the name of a datacenter.
const HOME_HEADER: &str = "x-meridian-home";
/// Sets the replica code of a new bucket.
const REPLICATION_HEADER: &str = "x-meridian-replication";

/// With this request header, HeadBucket returns the bucket's usage in its response headers.
const USAGE_HEADER: &str = "x-meridian-usage";

impl BucketGateway {
    /// Lists the buckets of the caller's account. An administrator gets all buckets.
    pub(crate) async fn on_list_buckets(
        &self,
        request: S3Request<dto::ListBucketsInput>,
    ) -> S3Result<S3Response<dto::ListBucketsOutput>> {
        let principal = principal_of(&request.extensions)?;
        let input = request.input;
        let after =
            input.continuation_token.as_deref().filter(|token| !token.is_empty()).map(open_token).transpose()?;
        let limit = match input.max_buckets {
            None => usize::MAX,
            Some(count @ 1..=10_000) => usize::try_from(count).expect("it is above 0"),
            Some(count) => {
                let text = "Argument max-buckets must be an integer between 1 and 10000.";
                return Err(invalid_value("max-buckets", &count.to_string(), text));
            }
        };
        let usable = context_of(&request.extensions).and_then(|context| context.granted.usable_buckets());
        let is_wanted = |row: &BucketRow| {
            row.kind().supports(Capability::Listed)
                && input.bucket_region.as_ref().is_none_or(|wanted| self.region_of(row) == *wanted)
                && usable.is_none_or(|usable| usable.contains(row.name.as_str()))
        };
        let owner_id = (!principal.is_admin()).then(|| principal.owner().to_string());
        let range = BucketRange { owner: owner_id, prefix: input.prefix.clone().unwrap_or_default(), after };
        let rows = self.objects.buckets().list_buckets(range, limit.saturating_add(1), &is_wanted).await;
        let mut rows = rows.map_err(failed(&request.extensions))?;
        let next = (rows.len() > limit).then(|| rows[limit - 1].name.to_string());
        rows.truncate(limit);
        let document = Document::new("ListAllMyBucketsResult", |xml| {
            xml.part("Owner", &owner(&principal)); // first, because Java's SDK gives it to the buckets that follow
            xml.element("Buckets", |xml| {
                for row in &rows {
                    xml.element("Bucket", |xml| {
                        xml.text("Name", row.name.as_str());
                        xml.time("CreationDate", row.created.timestamp.unix_ms());
                        xml.text("BucketRegion", &self.region_of(row));
                        xml.text("BucketArn", &arn(&row.name));
                    });
                }
            });
            xml.optional("ContinuationToken", next.as_deref().map(token).as_deref());
            xml.optional("Prefix", input.prefix.as_deref());
        });
        Ok(document.with(Default::default()))
    }

    pub(crate) async fn on_create_bucket(
        &self,
        request: S3Request<dto::CreateBucketInput>,
    ) -> S3Result<S3Response<dto::CreateBucketOutput>> {
        let principal = principal_of(&request.extensions)?;
        let input = request.input;
        let name = bucket_name(&input.bucket)?;
        check_new_name(&input.bucket)?;
        let configuration = input.create_bucket_configuration.as_ref();
        let constraint = configuration.and_then(|configuration| configuration.location_constraint.as_ref());
        let region = constraint.map(|constraint| region_named(&self.objects, &request.headers, constraint.as_str()));
        let region = region.transpose()?.flatten();
        let code = replica_code(&self.objects, &request.headers)?;
        // Object Lock needs versioning from the first write on, so a bucket with Object Lock is created with versioning
        // enabled.
        let locks = input.object_lock_enabled_for_bucket == Some(true);
        let home = requested_home(&self.objects, &request.headers)?;
        let mut settings = BucketSettings {
            region,
            code,
            home,
            versioning: if locks { Versioning::Enabled } else { Versioning::Off },
            object_lock: locks.then(ObjectLock::default),
            ..BucketSettings::default()
        };
        self.set_access(&input, principal.owner(), &mut settings)?;
        let document = context_of(&request.extensions).and_then(|context| context.body.xml());
        let tags = document.map(|document| tags_in(BUCKET_CREATION, document)).transpose()?.flatten();
        if let Some(tag_set) = tags.filter(|tags| !tags.is_empty()) {
            let tagging = checked_tagging(dto::Tagging { tag_set })?;
            settings.documents.insert(DocumentKind::Tagging, to_text(&tagging)?);
        }
        let has_tags = settings.documents.contains_key(&DocumentKind::Tagging);
        // Clients create their bucket at each start, which must work at a limit too.
        if let Err(refusal) = self.objects.quotas().check_new_bucket(principal.owner()).await
            && self.objects.buckets().head_bucket(&name).await.is_err()
        {
            return Err(failed(&request.extensions)(refusal));
        }
        let outcome = self.objects.buckets().create_bucket(&name, settings, principal.owner()).await;
        let outcome = outcome.map_err(failed(&request.extensions))?;
        if outcome.existed {
            // If the home of the existing bucket differs from the requested home, report a name conflict.
            let same = home.is_none_or(|home| outcome.bucket.settings.home == Some(home));
            if !same {
                return Err(object_error(ObjectError::BucketAlreadyExists(name), None));
            }
            if constraint.is_some() || has_tags || !is_signed_for_oldest_region(&request.headers) {
                return Err(already_owned());
            }
        }
        let context = context_of(&request.extensions).filter(|it| it.target.is_virtual_host && constraint.is_some());
        let location = match context.map(|context| if context.secure { "https" } else { "http" }) {
            Some(scheme) => format!("{scheme}://{}/", host_of(&request.headers, &request.uri)),
            None => format!("/{name}"),
        };
        Ok(with_arn(dto::CreateBucketOutput { location: Some(location) }, &name))
    }

    pub(crate) async fn on_head_bucket(
        &self,
        request: S3Request<dto::HeadBucketInput>,
    ) -> S3Result<S3Response<dto::HeadBucketOutput>> {
        let expected = request.input.expected_bucket_owner.as_deref();
        let row = bucket_row(&self.objects, &request.extensions, &request.input.bucket, expected).await?;
        let bucket_region = Some(self.region_of(&row));
        let access_point_alias = Some(false);
        let output = dto::HeadBucketOutput { bucket_region, access_point_alias, ..Default::default() };
        let mut response = with_arn(output, &row.name);
        response.headers.insert(http::header::CONTENT_TYPE, http::HeaderValue::from_static("application/xml"));
        if let Some(past) =
            History::of(self.objects.buckets()).past_of(&row).await.map_err(failed(&request.extensions))?
        {
            response.headers.insert("x-meridian-moment-ms", past.moment.time.unix_ms().into());
        }
        // Computing the usage reads all partitions, so anonymous clients may not request it.
        if request.headers.contains_key(USAGE_HEADER) && principal_of(&request.extensions).is_ok() {
            self.add_usage(&row, &request.extensions, &mut response.headers).await?;
        }
        Ok(response)
    }

    /// Adds a bucket's usage and quota, so that `df` can show them for a mounted bucket.
    async fn add_usage(&self, row: &BucketRow, extensions: &Extensions, headers: &mut HeaderMap) -> S3Result<()> {
        let usage = self.objects.buckets().usage(&[row.id]).await.map_err(failed(extensions))?;
        let used = usage.buckets.get(&row.id).map_or(0, |stored| stored.versions.bytes + stored.parts.bytes);
        headers.insert("x-meridian-used-bytes", used.into());
        if let Some(limit) = Quota::of_bucket(row).bytes {
            headers.insert("x-meridian-quota-bytes", limit.into());
        }
        Ok(())
    }

    pub(crate) async fn on_delete_bucket(
        &self,
        request: S3Request<dto::DeleteBucketInput>,
    ) -> S3Result<S3Response<dto::DeleteBucketOutput>> {
        let expected = request.input.expected_bucket_owner.as_deref();
        let bucket = checked_bucket(&self.objects, &request.extensions, &request.input.bucket, expected).await?;
        self.objects.buckets().delete_bucket(&bucket).await.map_err(failed(&request.extensions))?;
        Ok(S3Response::new(dto::DeleteBucketOutput {}))
    }

    pub(crate) async fn on_get_bucket_location(
        &self,
        request: S3Request<dto::GetBucketLocationInput>,
    ) -> S3Result<S3Response<dto::GetBucketLocationOutput>> {
        let expected = request.input.expected_bucket_owner.as_deref();
        let row = bucket_row(&self.objects, &request.extensions, &request.input.bucket, expected).await?;
        // S3 has no name for its oldest region.
        let region = Some(self.region_of(&row)).filter(|region| region != "us-east-1");
        Ok(Document::of_text("LocationConstraint", region.as_deref()).with(Default::default()))
    }

    fn region_of(&self, row: &BucketRow) -> String {
        region_of(&self.objects, row)
    }
}

fn arn(name: &meridian_types::BucketName) -> String {
    format!("arn:aws:s3:::{name}")
}

fn with_arn<T>(output: T, name: &meridian_types::BucketName) -> S3Response<T> {
    let mut response = S3Response::new(output);
    response.headers.insert("x-amz-bucket-arn", arn(name).try_into().expect("the name of a bucket is plain"));
    response
}

/// Parses the replica code of a new bucket from a header such as `x-meridian-replication: 110`.
///
/// # Errors
/// `InvalidArgument` if the cluster is too small for the code; the message names what is missing (code-fits-machines).
fn replica_code(objects: &Objects, headers: &HeaderMap) -> S3Result<Option<ReplicaCode>> {
    let Some(value) = headers.get(REPLICATION_HEADER) else { return Ok(None) };
    let code = value.to_str().ok().and_then(|text| text.parse().ok());
    let code = code.ok_or_else(|| invalid_argument(REPLICATION_HEADER, "must be three digits, such as 110"))?;
    objects.buckets().check_code(code).map_err(|failure| object_error(failure, None))?;
    Ok(Some(code))
}

/// Parses the home of a new bucket from a header such as `x-meridian-home: dc-b`. The datacenter must be a member of
/// the cluster. The bucket has no home if the header is missing or its value is `none`.
///
/// # Errors
/// `InvalidArgument` for an unknown datacenter. The message lists the valid names.
fn requested_home(objects: &Objects, headers: &HeaderMap) -> S3Result<Option<DatacenterId>> {
    let Some(value) = headers.get(HOME_HEADER) else { return Ok(None) };
    let name = value.to_str().map_err(|_| invalid_argument(HOME_HEADER, "must be the name of a datacenter"))?;
    objects.buckets().home_named(name).map_err(|failure| object_error(failure, None))
}

/// Parses a location constraint. The bucket exists in every region, so the name has no effect: it is only stored and
/// returned to clients. The valid names are the cluster's datacenters, AWS's regions, and the region that the client
/// has signed this request for.
///
/// # Errors
/// `InvalidLocationConstraint` for any other name.
fn region_named(objects: &Objects, headers: &HeaderMap, constraint: &str) -> S3Result<Option<DatacenterName>> {
    let constraint = match constraint {
        "" => return Ok(None),
        "EU" => "eu-west-1", // the old name of this region, which s3cmd sends
        constraint => constraint,
    };
    let authorization = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let is_known = objects.buckets().home_named(constraint).is_ok_and(|home| home.is_some())
        || is_region_of_aws(constraint)
        || authorization.contains(&format!("/{constraint}/s3/"));
    let region = constraint.parse().ok().filter(|_| is_known);
    let is_regional = !is_signed_for_oldest_region(headers) && authorization.split('/').any(is_region_of_aws);
    let code = if is_regional {
        S3ErrorCode::IllegalLocationConstraintException
    } else {
        S3ErrorCode::InvalidLocationConstraint
    };
    region.map(Some).ok_or_else(|| error(code, "The specified location-constraint is not valid"))
}

/// Whether the request is signed for us-east-1. In that region, AWS lets CreateBucket succeed even if the caller
/// already owns the bucket. Clients that have no region configured sign for us-east-1.
fn is_signed_for_oldest_region(headers: &HeaderMap) -> bool {
    let authorization = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()).unwrap_or_default();
    authorization.contains("/us-east-1/s3/")
}

/// Whether a name has the format of an AWS region, such as `ap-southeast-2`.
fn is_region_of_aws(name: &str) -> bool {
    let parts: Vec<&str> = name.split('-').collect();
    let is_word = |part: &&str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_lowercase());
    let [area, places @ .., number] = &parts[..] else { return false };
    area.len() == 2
        && is_word(area)
        && !places.is_empty()
        && places.iter().all(is_word)
        && number.len() == 1
        && number.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aws_regions_are_recognised_by_their_format() {
        for (name, is_region) in [
            ("eu-west-1", true),
            ("us-gov-east-1", true),
            ("europe", false),
            ("moon-1", false),
            ("eu-west-", false),
            ("eu--1", false),
        ] {
            assert_eq!(is_region_of_aws(name), is_region, "{name}");
        }
    }
}
