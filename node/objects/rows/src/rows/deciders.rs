//! Gets the mandate for a conditional write, and gives it to others (docs/design/conditions.md).
//!
//! Invariant (`one-winner`): only `apply` decides whether this datacenter holds a mandate. A stale catalog or a lost
//! call can delay a write, or make it fail with `Unavailable`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use meridian_boxed::boxed;
use meridian_chunks::ForeignError;
use meridian_env::entropy;
use meridian_index::{
    BucketOperation, BucketOutcome, BucketRow, Capability, Decided, HandOver, Mandate, Outcome, SettingChange, Sites,
    Succession, is_only_writer, query,
};
use meridian_partitions::{Meta, MetaError};
use meridian_types::{BucketId, BucketName, DatacenterId, FeatureLevel, PartitionId, Stamp, Timestamp};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Rows;
use crate::error::{ObjectError, index_error, meta_error};
use crate::request_trace::MandateNeed;

/// In a request that is forwarded to a decider, this header names the sender and its last writes.
pub const DECIDED_FOR_HEADER: &str = "meridian-decided-for";
/// How long a datacenter that has borrowed a mandate may take to return it, before it is asked to.
const RETURN_WAIT: Duration = Duration::from_secs(1);
const LOOK_INTERVAL: Duration = Duration::from_millis(20);

/// The state of the catalog, and the number of other datacenters.
type ReadAt = (u64, usize);

/// What the requests of a node share.
#[derive(Default)]
pub(super) struct Deciders {
    sites: Mutex<Option<(ReadAt, Arc<Sites>)>>,
    /// The buckets whose conditional writes needed another datacenter.
    asked: Mutex<BTreeSet<BucketId>>,
}

/// The message for a conditional write whose decider does not respond.
pub fn decider_unreachable(bucket: &str, datacenter: &str, reason: &str) -> String {
    format!(
        "Datacenter {datacenter} decides the conditional writes of this bucket, and can't be reached ({reason}). Other \
         writes continue. Retry when it is back, or let another datacenter decide: \
         `meridian dc takeover {datacenter} --bucket {bucket}`. If it is lost, run `meridian dc forget {datacenter}`."
    )
}

/// Gives the mandate of a partition to `to`. Returns false if this datacenter does not hold it, or must keep it for a
/// moment.
///
/// # Errors
/// `MetaError` if the partition does not respond.
#[boxed]
pub async fn hand_over(
    meta: &Meta,
    partition: PartitionId,
    succession: Succession,
    to: DatacenterId,
) -> Result<bool, MetaError> {
    let outcome = meta.propose(partition, entropy::request_id(), HandOver { succession, to }, Timestamp::ZERO).await?;
    Ok(outcome == Outcome::HandedOver)
}

/// Names `to` as the decider of a bucket that this datacenter decides. With `if_only_writer`, it does so only if no
/// other datacenter has written with conditions for a while. Returns whether it has.
///
/// # Errors
/// `MetaError` if a partition does not respond.
#[boxed]
pub async fn move_decider(
    meta: &Meta,
    bucket: &BucketRow,
    to: DatacenterId,
    if_only_writer: bool,
) -> Result<bool, MetaError> {
    if if_only_writer {
        let partitions = meta.partitions().filter(|partition| !partition.is_catalog());
        let runs = partitions.map(|partition| meta.query(partition, query::AskerRunOf { bucket: bucket.id }));
        let runs: Vec<_> = try_join_all(runs).await?.into_iter().flatten().collect();
        if !is_only_writer(&runs, to, bucket.decider_since()) {
            return Ok(false);
        }
    }
    let change = BucketOperation::Change { bucket: bucket.id, change: SettingChange::decider(to) };
    let outcome = meta.propose(PartitionId::CATALOG, entropy::request_id(), change, Timestamp::ZERO).await?;
    Ok(outcome == Outcome::Bucket(BucketOutcome::Updated))
}

impl Rows {
    /// The datacenters in this node's replica of the catalog.
    ///
    /// # Errors
    /// `Unavailable` while this node has no replica.
    pub fn sites(&self) -> Result<Arc<Sites>, ObjectError> {
        let state = (self.meta().applied(PartitionId::CATALOG).map_err(meta_error)?, self.others().others_count());
        let mut cached = self.node.deciders.sites.lock();
        if let Some((_, sites)) = cached.as_ref().filter(|(read_at, _)| *read_at == state) {
            return Ok(Arc::clone(sites));
        }
        let members = self.members().into_iter().map(|(id, _)| id);
        let sites = Arc::new(Sites::read(&self.local_view(PartitionId::CATALOG)?, members).map_err(index_error)?);
        *cached = Some((state, Arc::clone(&sites)));
        Ok(sites)
    }

    /// The datacenter that decides the conditional writes of a bucket. `None` if each one decides for itself.
    ///
    /// # Errors
    /// Those of `sites`.
    pub fn decider_of(&self, bucket: &BucketRow) -> Result<Option<DatacenterId>, ObjectError> {
        let has_one = self.meta().feature_level() > FeatureLevel::FIRST
            && !bucket.has_local_conditions()
            && bucket.kind().supports(Capability::Decider);
        match bucket.settings.home {
            None if has_one => Ok(Some(bucket.decider(&*self.sites()?))),
            home => Ok(home),
        }
    }

    /// Makes the proposals of the request to this bucket depend on the mandate, if the request is conditional, or if
    /// another datacenter may replace the bucket's home.
    ///
    /// # Errors
    /// Those of `sites`.
    pub fn require_mandate(&self, bucket: &BucketRow) -> Result<(), ObjectError> {
        let is_for_all = bucket.settings.home.is_some() && bucket.has_failover();
        let asker = self.trace.asker().or(is_for_all.then(|| self.datacenter()));
        let Some(asker) = asker.filter(|_| self.meta().feature_level() > FeatureLevel::FIRST) else {
            return Ok(());
        };
        if let Some(decider) = self.decider_of(bucket)? {
            let decided = Decided { succession: bucket.succession(&*self.sites()?), asker, reign: 0 };
            let (name, may_have_view) = (bucket.name.clone(), bucket.may_have_view());
            self.trace.note_mandate(MandateNeed { name, decided, decider, may_have_view, is_for_all });
        }
        Ok(())
    }

    /// Notes that a conditional write of a client here has needed another datacenter.
    pub fn note_asked(&self, bucket: BucketId) {
        self.node.deciders.asked.lock().insert(bucket);
    }

    /// The buckets of `note_asked` since the last call.
    pub fn take_asked(&self) -> BTreeSet<BucketId> {
        std::mem::take(&mut self.node.deciders.asked.lock())
    }

    /// Returns when this datacenter seems to hold the mandate.
    #[boxed]
    pub(super) async fn fetch_mandate(
        &self,
        partition: PartitionId,
        need: &MandateNeed,
        deadline: Instant,
    ) -> Result<(), ObjectError> {
        let (succession, began) = (&need.decided.succession, Instant::now());
        let (mut advanced, mut lent_after) = (self.meta().advanced(), None::<Option<Stamp>>);
        loop {
            advanced.mark_unchanged();
            let mandate = self.meta().query_applied(partition, query::MandateOf { bucket: succession.bucket });
            let mandate: Option<Mandate> = mandate.await.map_err(meta_error)?;
            let (holder, given) = (succession.holder(mandate.as_ref()), mandate.map(|mandate| mandate.given));
            if holder == self.datacenter() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(self.no_mandate(&need.name, holder, "its log does not arrive"));
            }
            if lent_after != Some(given) && (holder == need.decider || began.elapsed() >= RETURN_WAIT) {
                let borrowing =
                    timeout_at(deadline, self.others().borrow_mandate(holder, partition, succession.bucket));
                match borrowing.await {
                    Ok(Ok(true)) => lent_after = Some(given),
                    Ok(Ok(false)) => sleep(LOOK_INTERVAL).await,
                    Ok(Err(ForeignError::Unreachable { reason, .. } | ForeignError::NotFound { reason })) => {
                        return Err(self.no_mandate(&need.name, holder, &reason));
                    }
                    Err(_) => return Err(self.no_mandate(&need.name, holder, "it does not respond")),
                }
            } else if let Ok(Err(_closed)) = timeout(LOOK_INTERVAL, advanced.changed()).await {
                sleep(LOOK_INTERVAL).await;
            }
        }
    }

    fn no_mandate(&self, bucket: &BucketName, holder: DatacenterId, reason: &str) -> ObjectError {
        ObjectError::unavailable(decider_unreachable(bucket.as_str(), &self.name_of(holder), reason))
    }

    /// Gives a borrowed mandate back without delaying the response. If this fails, a worker does it.
    pub(super) fn return_mandate(&self, partition: PartitionId, need: MandateNeed) {
        let (meta, own, succession) = (self.meta().clone(), self.datacenter(), need.decided.succession);
        self.note_asked(succession.bucket);
        meridian_env::spawn(async move {
            let mandate = meta.query(partition, query::MandateOf { bucket: succession.bucket }).await?;
            if succession.holder(mandate.as_ref()) == own {
                hand_over(&meta, partition, succession, need.decider).await?;
            }
            Ok::<(), MetaError>(())
        });
    }
}
