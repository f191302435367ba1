//! Lists and cancels the jobs of all kinds.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use meridian_admin_api::JobReport;
use meridian_index::{BucketRow, Having, query};
use meridian_object::Objects;
use meridian_rows::ObjectError;
use meridian_types::PartitionId;

/// `objects` is the handle of the request.
#[async_trait]
pub trait JobKind: Send + Sync {
    fn name(&self) -> &'static str;

    /// The jobs on these buckets that have not ended.
    async fn list(&self, objects: &Objects, buckets: &[BucketRow]) -> Result<Vec<JobReport>, ObjectError>;

    /// A job that follows from a setting returns `ended_by`, because it has to end with that setting.
    async fn cancel(&self, objects: &Objects, bucket: &BucketRow) -> Result<(), ObjectError>;

    fn ended_by(&self, how: &str) -> ObjectError {
        ObjectError::InvalidArgument { argument: "kind", reason: format!("this job can't be cancelled: {how}") }
    }
}

/// All kinds of job. Cheap to clone.
#[derive(Clone)]
pub struct Jobs(pub Arc<[Box<dyn JobKind>]>);

impl Jobs {
    /// Sorted by bucket and kind.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    pub async fn list(&self, objects: &Objects) -> Result<Vec<JobReport>, ObjectError> {
        let (buckets, mut all) = (buckets_with_jobs(objects).await?, Vec::new());
        for kind in self.0.iter() {
            let jobs = kind.list(objects, &buckets).await?;
            all.extend(jobs.into_iter().map(|job| JobReport { kind: kind.name().to_owned(), ..job }));
        }
        all.sort_by(|one, other| (&one.bucket, &one.kind).cmp(&(&other.bucket, &other.kind)));
        Ok(all)
    }

    /// # Errors
    /// `InvalidArgument` if there is no such job, or it can't be cancelled; `Unavailable`.
    pub async fn cancel(&self, objects: &Objects, kind: &str, bucket: &BucketRow) -> Result<(), ObjectError> {
        match self.0.iter().find(|it| it.name() == kind) {
            Some(kind) if !kind.list(objects, std::slice::from_ref(bucket)).await?.is_empty() => {
                kind.cancel(objects, bucket).await
            }
            _ => {
                let reason = format!("{} knows no such job on {}: see `meridian jobs`", objects.region(), bucket.name);
                Err(ObjectError::InvalidArgument { argument: "kind", reason })
            }
        }
    }
}

/// The buckets that may have a job: by their settings, their holds or a restore.
async fn buckets_with_jobs(objects: &Objects) -> Result<Vec<BucketRow>, ObjectError> {
    let settings = [&Having::BACKUPS[..], &Having::IMPORTS, &Having::LIFECYCLE, &[Having::FORK]].concat();
    let mut buckets = objects.buckets().buckets_with(&settings).await?;
    let (held, restores) =
        objects.rows().query(PartitionId::CATALOG, (query::HeldBuckets {}, query::OpenRestores {})).await?;
    let mut others: BTreeSet<_> = held.iter().map(|(_, id)| *id).chain(restores.iter().map(|job| job.bucket)).collect();
    buckets.iter().for_each(|bucket| _ = others.remove(&bucket.id));
    let asked: Vec<_> = others.into_iter().map(|id| query::BucketById { id }).collect();
    let others = objects.rows().query(PartitionId::CATALOG, asked).await?;
    buckets.extend(others.into_iter().flatten().filter(BucketRow::is_active));
    Ok(buckets)
}
