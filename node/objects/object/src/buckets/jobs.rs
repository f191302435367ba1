//! Decides which node of which datacenter runs a job on a bucket.

use meridian_index::BucketRow;
use meridian_types::{DatacenterId, PartitionId};

use super::Buckets;

impl Buckets {
    /// Whether this node is the raft leader of the catalog (the partition with buckets and users) in its datacenter.
    /// Only that node runs the jobs that span all partitions.
    pub fn leads_catalog(&self) -> bool {
        self.rows.meta().serving(PartitionId::CATALOG)
    }

    /// Whether this datacenter runs a job on `bucket` that was given to the datacenter `given`. If that datacenter has
    /// left the cluster, the job passes to the bucket's home, or to the member with the lowest id.
    pub fn runs_job_of(&self, given: DatacenterId, bucket: &BucketRow) -> bool {
        let others: Vec<_> = self.rows.others().members().into_iter().map(|(id, _)| id).collect();
        job_runner(given, bucket, self.rows.datacenter(), &others) == self.rows.datacenter()
    }
}

/// The member for which `Buckets::runs_job_of` is true.
pub fn job_runner(given: DatacenterId, bucket: &BucketRow, own: DatacenterId, others: &[DatacenterId]) -> DatacenterId {
    let preferred = [given].into_iter().chain(bucket.settings.home).find(|it| *it == own || others.contains(it));
    preferred.unwrap_or_else(|| others.iter().copied().fold(own, Ord::min))
}
