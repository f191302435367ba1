//! The setting `failover` of a bucket, and what operators see of it (docs/design/failover.md).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use meridian_boxed::boxed;
use meridian_index::{BucketRow, Capability, DocumentKind, Having, SettingChange, queries};
use meridian_replicator::{FAILOVER_MEMBERS_MIN, View};
use meridian_rows::{ObjectError, index_error, require};
use meridian_types::{BucketName, DatacenterId, FeatureLevel, PartitionId};
use tokio::time::{Instant, sleep};

use super::Buckets;

const ARGUMENT: &str = "failover";
/// How long a change of the setting waits for its effect.
const EFFECT_WAIT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const BEHIND: &str = "the other datacenters with its copies are behind, or can't be reached";

impl Buckets {
    /// Returns when the bucket has a standby, or when its writes wait for none.
    ///
    /// # Errors
    /// `InvalidArgument` if the bucket can't have failover; `Unavailable` if the setting has no effect yet.
    #[boxed]
    pub async fn set_failover(&self, name: &BucketName, is_on: bool) -> Result<Arc<BucketRow>, ObjectError> {
        let row = self.bucket_row_linearizable(name).await?;
        require(&row, Capability::Failover)?;
        if is_on && let Some(reason) = self.obstacle(&row)? {
            return Err(ObjectError::InvalidArgument { argument: ARGUMENT, reason: reason.to_owned() });
        }
        if row.has_failover() != is_on {
            self.change_bucket(name, SettingChange::failover(is_on)).await?;
        }
        let deadline = Instant::now() + EFFECT_WAIT;
        loop {
            let row = self.bucket_row_linearizable(name).await?;
            if if is_on { !self.standbys(&row)?.is_empty() } else { self.view(&row)?.is_none_or(|it| it.is_off()) } {
                return Ok(row);
            }
            if Instant::now() >= deadline {
                return Err(ObjectError::unavailable(
                    "the setting is stored, and takes effect when the datacenters are connected and have caught up: \
                     see `meridian replication status`",
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Why no datacenter can become a standby of the bucket.
    fn obstacle(&self, row: &BucketRow) -> Result<Option<&'static str>, ObjectError> {
        Ok(if self.rows.sites()?.taking_part().count() < FAILOVER_MEMBERS_MIN {
            Some("a majority needs three datacenters; one small node is enough for `meridian dc add --no-copies`")
        } else if self.rows.meta().feature_level() == FeatureLevel::FIRST {
            Some("it needs this release on all nodes of all datacenters")
        } else if self.rows.decider_of(row)?.is_none() {
            Some("each datacenter decides for itself; name one with `--conditions DATACENTER`")
        } else if self.sites_with_copies(row)?.len() < 2 {
            Some("a standby needs all bytes; choose a replica code with a copy in every datacenter that keeps copies")
        } else {
            None
        })
    }

    /// The view in this node's replica of the catalog.
    pub(super) fn view(&self, row: &BucketRow) -> Result<Option<View>, ObjectError> {
        queries::view_of(&self.rows.local_view(PartitionId::CATALOG)?, row.id).map_err(index_error)
    }

    fn standbys(&self, row: &BucketRow) -> Result<BTreeSet<DatacenterId>, ObjectError> {
        let (mut standbys, sites) = (self.view(row)?.map(|view| view.in_step).unwrap_or_default(), self.rows.sites()?);
        let decider = self.rows.decider_of(row)?;
        standbys.retain(|id| Some(*id) != decider && sites.is_member(*id));
        Ok(standbys)
    }

    /// `None` if the bucket has no failover.
    pub fn standby_names(&self, row: &BucketRow) -> Option<Vec<String>> {
        let names = || self.standbys(row).unwrap_or_default().into_iter().map(|id| self.rows.name_of(id)).collect();
        row.has_failover().then(names)
    }

    /// The buckets that have failover but no standby, and the cause for the first one.
    ///
    /// # Errors
    /// `Unavailable` while this node has no replica of the catalog.
    pub fn without_standby(&self) -> Result<Option<(Vec<BucketName>, &'static str)>, ObjectError> {
        let mut rows = self.with_failover_setting()?;
        rows.retain(|row| row.has_failover() && self.standbys(row).is_ok_and(|standbys| standbys.is_empty()));
        let Some(first) = rows.first() else { return Ok(None) };
        let cause = self.obstacle(first)?.unwrap_or(BEHIND);
        Ok(Some((rows.into_iter().map(|row| row.name).collect(), cause)))
    }

    pub(super) fn with_failover_setting(&self) -> Result<Vec<BucketRow>, ObjectError> {
        let catalog = self.rows.local_view(PartitionId::CATALOG)?;
        queries::buckets_with(&catalog, &[Having::Document(DocumentKind::Failover)]).map_err(index_error)
    }

    /// Returns when a failover has replaced `decider`, and otherwise never.
    pub async fn await_failover(&self, name: &BucketName, decider: DatacenterId) {
        while let Some(row) = self.last_known_bucket(name).filter(|row| row.has_failover()) {
            let is_deposed =
                || self.view(&row).is_ok_and(|it| it.is_some_and(|it| it.reign.deposed.contains(&decider)));
            if self.rows.decider_of(&row).is_ok_and(|present| present != Some(decider)) && is_deposed() {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
        std::future::pending().await
    }
}
