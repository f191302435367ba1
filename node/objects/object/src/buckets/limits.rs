//! Sets the quota and the loss budget of a bucket, and reports its usage. `quotas` and `acks` enforce these limits.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_accounts::Quota;
use meridian_admin_api::OwnerLimits;
use meridian_boxed::boxed;
use meridian_index::{BucketRow, DocumentKind, Having, Retention, SettingChange, Usage, query};
use meridian_replicator::LossBudget;
use meridian_rows::{BudgetOf, ObjectError};
use meridian_types::{BucketId, BucketName, PartitionId};

use super::Buckets;
use super::retainer::BucketEvent;
use crate::owner_limits::{EnforcedLimits, own_limits};

/// The smallest budget. With a smaller budget, most writes would wait, because other datacenters report their progress
/// only about once a second.
const MAX_LOSS_MS_MIN: u64 = 1_000;
const ARGUMENT: &str = "max-loss";
/// The most accounts that may own one bucket, one after another.
const OWNERS_MAX: usize = 256;

const USAGES_IN_QUERY_MAX: usize = 4096;

/// The usage of the buckets in this datacenter.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UsageReport {
    /// Buckets that store nothing are omitted.
    pub buckets: BTreeMap<BucketId, Usage>,
}

impl Buckets {
    /// The usage of these buckets in this datacenter, including everything that was acknowledged before the call.
    ///
    /// # Errors
    /// `Unavailable` when a partition can't be read.
    #[boxed]
    pub async fn usage(&self, buckets: &[BucketId]) -> Result<UsageReport, ObjectError> {
        let mut report = UsageReport::default();
        for buckets in buckets.chunks(USAGES_IN_QUERY_MAX) {
            let asked = query::UsageOf { buckets: buckets.to_vec() };
            for usages in self.rows.query_all(vec![asked; self.rows.partitions().into()]).await? {
                for (bucket, usage) in buckets.iter().zip(usages).filter(|(_, usage)| *usage != Usage::default()) {
                    let sum = report.buckets.entry(*bucket).or_default();
                    *sum = *sum + usage;
                }
            }
        }
        Ok(report)
    }

    /// The number of buckets, the number of virtual disks, and what all of them store.
    ///
    /// # Errors
    /// `Unavailable` when the catalog or a partition can't be read.
    #[boxed]
    pub async fn totals(&self) -> Result<(u64, u64, Usage), ObjectError> {
        let counts = (query::BucketCount { owner: None }, query::CountWith { setting: Having::VDISK });
        let (all, vdisks) = self.rows.query(PartitionId::CATALOG, counts).await?;
        let usages = self.rows.query_all(vec![query::TotalUsage {}; self.rows.partitions().into()]).await?;
        Ok((all.saturating_sub(vdisks), vdisks, usages.into_iter().fold(Usage::default(), |sum, it| sum + it)))
    }

    /// # Errors
    /// `NoSuchBucket`, `Busy`, `Unavailable`.
    #[boxed]
    pub async fn set_bucket_quota(&self, name: &BucketName, quota: Quota) -> Result<Arc<BucketRow>, ObjectError> {
        self.change_bucket(name, SettingChange::Document(DocumentKind::Quota, quota.text())).await?;
        self.bucket_row_linearizable(name).await
    }

    /// The floors and ceilings of the bucket's owner, with those of the cluster.
    pub fn owner_limits(&self, bucket: &BucketRow) -> OwnerLimits {
        own_limits(bucket).or(self.node.owner_limits)
    }

    /// Replaces the limits that are set for this bucket. Existing windows and locks stay.
    ///
    /// # Errors
    /// `InvalidArgument` for a floor above its ceiling; `NoSuchBucket`, `Busy`, `Unavailable`.
    #[boxed]
    pub async fn set_owner_limits(
        &self,
        name: &BucketName,
        limits: OwnerLimits,
    ) -> Result<Arc<BucketRow>, ObjectError> {
        let all = limits.or(self.node.owner_limits);
        if all.retention_ms_min.zip(all.retention_ms_max).is_some_and(|(least, most)| least > most) {
            let reason = "the shortest retention is longer than the longest".to_owned();
            return Err(ObjectError::InvalidArgument { argument: "limits", reason });
        }
        let text = serde_json::to_string(&limits).ok().filter(|_| limits != OwnerLimits::default());
        self.change_bucket(name, SettingChange::Document(DocumentKind::OwnerLimits, text)).await?;
        self.bucket_row_linearizable(name).await
    }

    /// The limits for the request of this handle.
    pub(crate) fn limits_of_sender(&self, bucket: &BucketRow) -> EnforcedLimits {
        if self.rows.trace().is_of_user() {
            EnforcedLimits(self.owner_limits(bucket))
        } else {
            EnforcedLimits::default()
        }
    }

    /// Checks a retention that a request names. `None` removes or bypasses one.
    pub(crate) fn check_retention(&self, bucket: &BucketRow, retention: Option<Retention>) -> Result<(), ObjectError> {
        let length = retention.map(|it| (it.mode, it.until_unix_ms.saturating_sub(self.rows.now_unix_ms())));
        self.limits_of_sender(bucket).check_retention(length)
    }

    /// Gives a bucket to another account, with the objects that its owner has written.
    ///
    /// # Errors
    /// `NoSuchBucket`, `Busy`; `Unavailable`.
    #[boxed]
    pub async fn set_owner(&self, name: &BucketName, account: String) -> Result<Arc<BucketRow>, ObjectError> {
        let row = self.bucket_row_linearizable(name).await?;
        let former = [&*row.owner].into_iter().chain(row.former_owners()).filter(|id| *id != account);
        let owners: Vec<&str> = [&*account].into_iter().chain(former).collect();
        if owners.len() > OWNERS_MAX {
            let reason = format!("the bucket has had {OWNERS_MAX} owners; copy its objects to a new one");
            return Err(ObjectError::InvalidArgument { argument: "owner", reason });
        }
        self.change_bucket(name, SettingChange::Document(DocumentKind::Owner, Some(owners.join("\n")))).await?;
        let row = self.bucket_row_linearizable(name).await?;
        self.announce(&row, BucketEvent::OwnerChanged).await?;
        Ok(row)
    }

    /// The loss budget of a bucket, if it has one.
    pub fn loss_budget(bucket: &BucketRow) -> Option<LossBudget> {
        BudgetOf::bucket(bucket).map(|of| of.budget)
    }

    /// Changes or removes the loss budget of a bucket.
    ///
    /// # Errors
    /// `InvalidArgument` if the budget is less than a second, or if no other datacenter stores the bucket.
    /// `NoSuchBucket`, `Busy`, `Unavailable`.
    #[boxed]
    pub async fn set_loss_budget(
        &self,
        name: &BucketName,
        budget: Option<LossBudget>,
    ) -> Result<Arc<BucketRow>, ObjectError> {
        let refused = |reason: &str| ObjectError::InvalidArgument { argument: ARGUMENT, reason: reason.to_owned() };
        let bucket = self.bucket_row_linearizable(name).await?;
        if let Some(budget) = budget {
            if budget.max_loss_ms < MAX_LOSS_MS_MIN {
                return Err(refused(
                    "must be at least 1s; to lose no writes, send the header `x-meridian-ack: remote`",
                ));
            }
            if self.code_of(&bucket).other_datacenters() == 0 {
                return Err(refused("the bucket's replica code keeps no copy in another datacenter: change it first"));
            }
        }
        let text = budget.map(|budget| budget.to_string());
        self.change_bucket(name, SettingChange::Document(DocumentKind::LossBudget, text)).await?;
        self.bucket_row_linearizable(name).await
    }
}
