//! Buckets as volumes. The capacity of such a volume is the bucket's quota.
//!
//! Invariant: only a bucket with a name that the driver gives is ever emptied.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use http::{Method, StatusCode};
use meridian_admin_api::{AdminApi, BucketInfo, BucketRequest, NewVdisk, QuotaInfo};
use meridian_admin_client::AdminClient;
use meridian_s3_client::Api;
use meridian_s3_client::xml::{self, Element};
use meridian_sigv4::percent_encoded;
use tonic::{Code, Status};

use crate::requests::{Kind, Sizes, found, is_provisioned, refused, status_of};

const CALL_DEADLINE: Duration = Duration::from_secs(30);
const DELETES_IN_FLIGHT_MAX: usize = 32;
/// How many pages of 1,000 versions one call deletes. A client that keeps writing must not keep it running for ever.
const PAGES_MAX: usize = 1000;

pub struct Buckets {
    pub admin: AdminClient,
    pub s3: Api,
}

impl Buckets {
    /// Keys that are neither a driver's nor an administrator's have no buckets as volumes.
    pub async fn list(&self) -> Result<Vec<BucketInfo>, Status> {
        let listed = self.admin.all_buckets().await.map_err(refused);
        listed.or_else(|status| if status.code() == Code::PermissionDenied { Ok(Vec::new()) } else { Err(status) })
    }

    pub async fn show(&self, name: &str) -> Result<BucketInfo, Status> {
        self.admin.show_bucket(name).await.map_err(refused)
    }

    /// Returns the capacity in bytes.
    pub async fn create(&self, new: &NewVdisk, sizes: Sizes) -> Result<u64, Status> {
        let size = sizes.or_default().choose(Kind::Bucket, 0)?;
        let (name, class, replication) = (new.name.clone(), new.class.clone(), new.replica_code.clone());
        let request = BucketRequest { name, class, replication, ..BucketRequest::default() };
        let bucket = match found(self.show(&new.name).await)? {
            Some(bucket) => bucket,
            None => self.admin.create_bucket(&request).await.map_err(refused)?,
        };
        if !bucket.is_own {
            return Err(Status::already_exists(format!("bucket {} belongs to another account", new.name)));
        }
        let is_alike = bucket.class == new.class && bucket.replication == new.replica_code;
        match bucket.quota.bytes {
            None if is_alike => self.set_quota(bucket, size).await,
            Some(size) if is_alike && sizes.contains(size) => Ok(size),
            _ => Err(Status::already_exists(format!("bucket {} has another size or other settings", new.name))),
        }
    }

    /// Never lowers a quota, and gives none to a bucket that has none.
    pub async fn expand(&self, name: &str, size: u64) -> Result<u64, Status> {
        let bucket = self.show(name).await?;
        match bucket.quota.bytes {
            Some(old) if old < size => self.set_quota(bucket, size).await,
            old => Ok(old.unwrap_or(size)),
        }
    }

    async fn set_quota(&self, bucket: BucketInfo, size: u64) -> Result<u64, Status> {
        let quota = QuotaInfo { bytes: Some(size), ..bucket.quota };
        self.admin.set_bucket_quota(&bucket.name, &quota).await.map(|_| size).map_err(refused)
    }

    pub async fn delete(&self, name: &str) -> Result<(), Status> {
        self.show(name).await?;
        if !is_provisioned(name) {
            return Err(Status::failed_precondition(format!("the driver has not created {name}; delete it yourself")));
        }
        for _ in 0..PAGES_MAX {
            let page = send(&self.s3, Method::GET, format!("/{name}?versions=")).await?;
            let page = Element::parse(&page).map_err(|error| Status::internal(error.to_string()))?;
            let path = |version: &Element| {
                let encoded = |field| percent_encoded(version.exact_text_of(field).as_bytes(), field == "Key");
                format!("/{name}/{}?versionId={}", encoded("Key"), encoded("VersionId"))
            };
            let paths: Vec<String> = page.all("Version").chain(page.all("DeleteMarker")).map(path).collect();
            if paths.is_empty() {
                return self.admin.delete_bucket(name).await.map(drop).map_err(refused);
            }
            let delete = |path| async { found(send(&self.s3, Method::DELETE, path).await).map(drop) };
            stream::iter(paths).map(Ok).try_for_each_concurrent(DELETES_IN_FLIGHT_MAX, delete).await?;
        }
        Err(Status::aborted(format!("{name} is not empty yet; repeat the call")))
    }
}

/// Tries each endpoint once.
async fn send(api: &Api, method: Method, path: String) -> Result<String, Status> {
    let mut outcome = api.call(method.clone(), &path, Bytes::new(), CALL_DEADLINE).await;
    for _ in 1..api.endpoints().len() {
        if !outcome.as_ref().is_ok_and(|response| response.status() != StatusCode::SERVICE_UNAVAILABLE) {
            outcome = api.call(method.clone(), &path, Bytes::new(), CALL_DEADLINE).await;
        }
    }
    let response = outcome.map_err(|error| Status::unavailable(error.to_string()))?;
    let (status, text) = (response.status(), String::from_utf8_lossy(response.body()).into_owned());
    if status.is_success() {
        return Ok(text);
    }
    // A 404 from a proxy or from the wrong port does not mean that the bucket is gone.
    Err(match xml::text(&text, "Message") {
        Some(message) => status_of(Some(status), message),
        None => Status::unavailable(format!("{path}: the response {status} is not from the expected port of a node")),
    })
}
