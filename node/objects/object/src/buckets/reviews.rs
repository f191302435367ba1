//! The conflicts of this datacenter that no operator has seen yet (`no-quiet-loser`).

use std::collections::BTreeMap;

use futures::future::try_join_all;
use meridian_boxed::boxed;
use meridian_index::{BucketRow, Outcome, RecoveryOperation, query};
use meridian_rows::{ObjectError, unexpected};
use meridian_types::{BucketId, BucketName, FeatureLevel, PartitionId, Timestamp};

use super::Buckets;

impl Buckets {
    /// The number of such conflicts in each bucket that has some.
    ///
    /// # Errors
    /// `Unavailable`.
    #[boxed]
    pub async fn unreviewed_conflicts(&self) -> Result<BTreeMap<BucketName, u64>, ObjectError> {
        let mut counts = BTreeMap::<BucketId, u64>::new();
        for (_, bucket, count) in self.unreviewed().await? {
            *counts.entry(bucket).or_default() += count;
        }
        let lookups: Vec<_> = counts.keys().map(|id| query::BucketById { id: *id }).collect();
        let rows = self.rows.query(PartitionId::CATALOG, lookups).await?;
        let named = |(row, count): (Option<BucketRow>, u64)| Some((row.filter(BucketRow::is_active)?.name, count));
        Ok(rows.into_iter().zip(counts.into_values()).filter_map(named).collect())
    }

    /// Notes that an operator has seen the conflicts of a bucket, or of all, that are recorded so far.
    ///
    /// # Errors
    /// `NoSuchBucket`; `Unavailable`.
    #[boxed]
    pub async fn review_conflicts(&self, name: Option<&BucketName>) -> Result<(), ObjectError> {
        let bucket = match name {
            Some(name) => Some(self.bucket_row_linearizable(name).await?.id),
            None => None,
        };
        let found = self.unreviewed().await?.into_iter().filter(|(_, id, _)| bucket.is_none_or(|it| it == *id));
        let mut partitions: Vec<PartitionId> = found.map(|(partition, ..)| partition).collect();
        partitions.dedup();
        let review = |partition: PartitionId| async move {
            let operation = RecoveryOperation::ReviewConflicts { bucket, in_catalog: partition.is_catalog() };
            match self.rows.propose(partition, operation, Timestamp::ZERO).await.outcome? {
                Outcome::ConflictsReviewed => Ok(()),
                outcome => Err(unexpected("a review", &outcome)),
            }
        };
        try_join_all(partitions.into_iter().map(review)).await.map(drop)
    }

    /// The counts of all partitions, in their order.
    async fn unreviewed(&self) -> Result<Vec<(PartitionId, BucketId, u64)>, ObjectError> {
        if self.rows.meta().feature_level() == FeatureLevel::FIRST {
            return Ok(Vec::new());
        }
        let counts = self.rows.meta().partitions().map(|partition| async move {
            let counts = self.rows.query(partition, query::Unreviewed {}).await?;
            Ok::<_, ObjectError>(counts.into_iter().map(move |(bucket, count)| (partition, bucket, count)))
        });
        Ok(try_join_all(counts).await?.into_iter().flatten().collect())
    }
}
