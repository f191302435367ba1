//! Makes the late writes of a deposed decider lose, before they are merged (docs/design/conditions.md#takeover).
//!
//! Invariant (`late-decisions-never-apply`): only the holder of the mandate does so.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use meridian_env::entropy;
use meridian_index::{CopiedRow, Decided, Draft, LateWrite, Mandate, Outcome, TakeoverOperation, queries, query};
use meridian_partitions::MetaError;
use meridian_types::{BucketId, DatacenterId, PartitionId, Timestamp};

use crate::local::Local;
use crate::peers::Peers;

const PROPOSALS_AT_ONCE: usize = 64;

/// Passes the writes of the log of `origin`, in the buckets that this datacenter decides. Returns whether there were
/// any.
pub(crate) async fn pass_all(
    node: (&Local, &Peers),
    partition: PartitionId,
    origin: DatacenterId,
    writes: &[LateWrite],
) -> Result<bool, MetaError> {
    let mut has_passed = false;
    for (bucket, writes) in by_bucket(writes) {
        let Some(mut mandate) = Holding::read(node, partition, bucket).await? else { continue };
        if mandate.holder == origin {
            // A deposed datacenter that inherits the mandate has its writes already, so they take effect.
            mandate.decided = None;
        } else if mandate.holder != node.0.own() || !mandate.void(&writes).await? {
            continue;
        }
        let Some(last) = writes.iter().max_by_key(|write| write.position) else { continue };
        has_passed |=
            mandate.step(TakeoverOperation::Pass { bucket, origin, through: last.position }, last.logged).await?;
    }
    Ok(has_passed)
}

/// Call this before the rows of a full copy are merged. Other datacenters than the holder do not wait for it, because
/// they may be able to reach its log only through another copy.
///
/// # Errors
/// The reason why the rows must not be merged yet.
pub(crate) async fn void_copied(
    node: (&Local, &Peers),
    partition: PartitionId,
    rows: &[CopiedRow],
) -> Result<(), String> {
    let view = node.0.meta.local_view(partition).map_err(|error| error.to_string())?;
    let writes = queries::late_rows(&view, rows).map_err(|error| error.to_string())?;
    drop(view);
    for (bucket, writes) in by_bucket(&writes) {
        let mandate = Holding::read(node, partition, bucket).await.map_err(|error| error.to_string())?;
        let Some(mandate) = mandate.filter(|mandate| mandate.holder == node.0.own()) else { continue };
        // If it is refused after the agreement, the holder needs this copy before it decides anything.
        if !mandate.void(&writes).await.map_err(|error| error.to_string())? && !mandate.is_agreed {
            return Err("it has late writes, and the takeover waits for another datacenter".to_owned());
        }
    }
    Ok(())
}

fn by_bucket(writes: &[LateWrite]) -> BTreeMap<BucketId, Vec<&LateWrite>> {
    let mut by_bucket = BTreeMap::<BucketId, Vec<&LateWrite>>::new();
    writes.iter().for_each(|write| by_bucket.entry(write.bucket).or_default().push(write));
    by_bucket
}

/// The mandate of a bucket in one partition.
struct Holding<'l> {
    local: &'l Local,
    partition: PartitionId,
    holder: DatacenterId,
    is_agreed: bool,
    decided: Option<Box<Decided>>,
}

impl<'l> Holding<'l> {
    async fn read(
        (local, peers): (&'l Local, &Peers),
        partition: PartitionId,
        bucket: BucketId,
    ) -> Result<Option<Self>, MetaError> {
        let Some(row) = local.meta.query(PartitionId::CATALOG, query::BucketById { id: bucket }).await? else {
            return Ok(None);
        };
        // A datacenter is forgotten only when all logs advance, so nobody waits for one that was given up.
        let succession = row.succession(&local.sites(peers.sources().ids())?.without_lost());
        let mandate = local.meta.query(partition, query::MandateOf { bucket }).await?;
        let (holder, reign) = (succession.holder(mandate.as_ref()), Mandate::reign(mandate.as_ref()));
        let takeover = mandate.and_then(|mandate| mandate.takeover);
        let is_agreed = takeover.is_none_or(|takeover| takeover.missing(&succession.forgotten).next().is_none());
        let decided = Some(Box::new(Decided { succession, asker: local.own(), reign }));
        Ok(Some(Self { local, partition, holder, is_agreed, decided }))
    }

    /// Returns false if a step was refused.
    async fn void(&self, writes: &[&LateWrite]) -> Result<bool, MetaError> {
        for writes in writes.chunks(PROPOSALS_AT_ONCE) {
            let void = |write: &LateWrite| self.step(TakeoverOperation::Void(Box::new(write.clone())), write.logged);
            let voids: Vec<_> = writes.iter().map(|write| void(write)).collect();
            if try_join_all(voids).await?.contains(&false) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn step(&self, operation: TakeoverOperation, above: Timestamp) -> Result<bool, MetaError> {
        let draft = Draft { decided: self.decided.clone(), ..operation.into() };
        Ok(self.local.meta.propose(self.partition, entropy::request_id(), draft, above).await? == Outcome::HandedOver)
    }
}
