//! Decides which node of which datacenter runs a job on a bucket.

use meridian_index::BucketRow;
use meridian_rows::Rows;
use meridian_types::{DatacenterId, PartitionId};

/// Whether this node leads the catalog in its datacenter. Only that node runs the jobs that span all partitions.
pub fn leads_catalog(rows: &Rows) -> bool {
    rows.meta().serving(PartitionId::CATALOG)
}

/// The partitions of objects that this node leads. It runs their share of the other jobs.
pub fn led_partitions(rows: &Rows) -> Vec<PartitionId> {
    (0..rows.partitions()).map(PartitionId).filter(|partition| rows.meta().serving(*partition)).collect()
}

/// The datacenter that runs a job on `bucket` that was given to the datacenter `given`. If that one has left the
/// cluster, the job passes to the bucket's home, or to the member with the lowest id.
pub fn job_runner(given: DatacenterId, bucket: &BucketRow, own: DatacenterId, others: &[DatacenterId]) -> DatacenterId {
    let preferred = [given].into_iter().chain(bucket.settings.home).find(|it| *it == own || others.contains(it));
    preferred.unwrap_or_else(|| others.iter().copied().fold(own, Ord::min))
}

/// `job_runner`, with the members that this node knows.
pub fn runner_of(rows: &Rows, given: DatacenterId, bucket: &BucketRow) -> DatacenterId {
    let others: Vec<_> = rows.others().members().into_iter().map(|(id, _)| id).collect();
    job_runner(given, bucket, rows.datacenter(), &others)
}

pub fn runs_here(rows: &Rows, given: DatacenterId, bucket: &BucketRow) -> bool {
    runner_of(rows, given, bucket) == rows.datacenter()
}
