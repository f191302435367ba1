//! Makes this datacenter the decider and the home in place of another one (docs/design/conditions.md#takeover).
//!
//! Invariants: a datacenter that responds is not deposed, but asked. Nothing begins unless all other datacenters
//! respond. A repeated call continues an unfinished one.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use meridian_boxed::boxed;
use meridian_index::{
    BucketRange, BucketRow, Capability, Mandate, Outcome, SettingChange, Sites, TakeoverOperation, query,
};
use meridian_rows::ObjectError;
use meridian_types::{BucketId, BucketName, DatacenterId, PartitionId, Timestamp};
use tokio::time::{Instant, sleep, timeout};

use super::Buckets;
use super::takeover::PROBE_WAIT;

const AGREEMENT_WAIT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const BUCKETS_AT_ONCE: usize = 32;

/// What a takeover has done, or would do.
#[derive(Debug, Default)]
pub struct Succeeded {
    /// Whether the other datacenter did not respond.
    pub is_forced: bool,
    pub buckets: Vec<SucceededIn>,
}

#[derive(Debug)]
pub struct SucceededIn {
    pub name: BucketName,
    pub is_home: bool,
    pub error: Option<ObjectError>,
}

impl Buckets {
    /// Takes over all buckets that depend on the datacenter `from`, or one of them.
    ///
    /// # Errors
    /// `InvalidArgument` if it is no other member; `Unavailable` if a third datacenter does not respond.
    #[boxed]
    pub async fn succeed(
        &self,
        from: &str,
        only: Option<&BucketName>,
        is_dry_run: bool,
    ) -> Result<Succeeded, ObjectError> {
        let (sites, own) = (self.rows.sites()?, self.rows.datacenter());
        let others: BTreeSet<DatacenterId> = sites.accepted().filter(|id| *id != own).collect();
        let Some(from) = self.rows.datacenter_named(from).filter(|id| others.contains(id) && sites.is_member(own))
        else {
            let reason = format!("{from:?} and {} must be two members: see `meridian dc list`", self.rows.region());
            return Err(ObjectError::InvalidArgument { argument: "datacenter", reason });
        };
        let mut silent = self.silent_among(&others).await;
        let is_forced = silent.remove(&from);
        if !silent.is_empty() {
            let names = self.listed(&silent);
            return Err(ObjectError::unavailable(format!(
                "a takeover needs all other datacenters, and {names} can't be reached. Nothing was changed. Retry, or \
                 give up the lost datacenters with `meridian dc forget`"
            )));
        }
        let rows = match only {
            Some(name) => vec![BucketRow::clone(&*self.bucket_row_linearizable(name).await?)],
            None => self.list_buckets(BucketRange::default(), usize::MAX, &|_| true).await?,
        };
        let rows: Vec<_> = rows.into_iter().filter(|row| row.kind().supports(Capability::Decider)).collect();
        let plan = Plan { buckets: self, sites: &sites, others, from, is_forced, is_dry_run };
        let mut buckets = Vec::new();
        for rows in rows.chunks(BUCKETS_AT_ONCE) {
            let bucket_by_bucket: Vec<_> = rows.iter().map(|row| plan.succeed_in(row)).collect();
            buckets.extend(join_all(bucket_by_bucket).await.into_iter().flatten());
        }
        Ok(Succeeded { is_forced, buckets })
    }

    /// A request to follow a bucket that does not exist changes nothing, and needs the catalog of its datacenter.
    async fn silent_among(&self, datacenters: &BTreeSet<DatacenterId>) -> BTreeSet<DatacenterId> {
        let probe = |id: DatacenterId| async move {
            let reply = self.rows.others().move_decider(id, BucketId([0; 16]), self.rows.datacenter(), true);
            (!matches!(timeout(PROBE_WAIT, reply).await, Ok(Ok(_)))).then_some(id)
        };
        join_all(datacenters.iter().copied().map(probe)).await.into_iter().flatten().collect()
    }

    fn listed(&self, datacenters: &BTreeSet<DatacenterId>) -> String {
        datacenters.iter().map(|id| self.rows.name_of(*id)).collect::<Vec<_>>().join(" and ")
    }
}

struct Plan<'p> {
    buckets: &'p Buckets,
    sites: &'p Sites,
    /// All datacenters but this one.
    others: BTreeSet<DatacenterId>,
    from: DatacenterId,
    is_forced: bool,
    is_dry_run: bool,
}

impl Plan<'_> {
    /// `None` if the bucket does not depend on the other datacenter.
    async fn succeed_in(&self, row: &BucketRow) -> Option<SucceededIn> {
        let is_affected = match row.settings.home {
            None => self.take_mandates(row).await,
            Some(home) if home != self.from || self.is_dry_run => Ok(home == self.from),
            Some(_) => self.buckets.take_over_home(&row.name).await.map(|_| true),
        };
        let (name, is_home) = (row.name.clone(), row.settings.home.is_some());
        (!matches!(is_affected, Ok(false))).then(|| SucceededIn { name, is_home, error: is_affected.err() })
    }

    /// Also takes the mandates that were borrowed from another decider. Returns whether the bucket is affected.
    async fn take_mandates(&self, row: &BucketRow) -> Result<bool, ObjectError> {
        let (rows, from) = (&self.buckets.rows, self.from);
        let Some(decider) = rows.decider_of(row)? else { return Ok(false) };
        if !self.is_forced {
            if decider == from && !self.is_dry_run {
                self.buckets.name_decider(row, from, rows.datacenter()).await?;
            }
            return Ok(decider == from);
        }
        let (succession, mandates) = (row.succession(self.sites), self.mandates(row.id).await?);
        let is_due = |mandate: Option<&Mandate>| {
            let is_taken = mandate.and_then(|it| it.takeover.as_ref()).is_some_and(|it| it.excludes(from));
            succession.holder(mandate) == from || (decider == from && !is_taken)
        };
        let due: Vec<_> = mandates.iter().filter(|(_, mandate)| is_due(mandate.as_ref())).map(|it| it.0).collect();
        let is_affected = decider == from || !due.is_empty() || !self.missing(row, &mandates).is_empty();
        if is_affected && !self.is_dry_run {
            try_join_all(due.into_iter().map(|partition| self.begin(row, partition))).await?;
            if decider == from {
                self.buckets.change_bucket(&row.name, SettingChange::decider(rows.datacenter())).await?;
            }
            self.await_agreement(row).await?;
        }
        Ok(is_affected)
    }

    async fn mandates(&self, bucket: BucketId) -> Result<Vec<(PartitionId, Option<Mandate>)>, ObjectError> {
        let rows = &self.buckets.rows;
        let read = |it| async move { rows.query(it, query::MandateOf { bucket }).await.map(|mandate| (it, mandate)) };
        try_join_all(rows.meta().partitions().filter(|partition| !partition.is_catalog()).map(read)).await
    }

    async fn begin(&self, row: &BucketRow, partition: PartitionId) -> Result<(), ObjectError> {
        // The late writes of a cloud drive may have reached its remote, so they are merged like any others.
        let deposed = (!row.kind().traits().is_cache).then_some(self.from);
        let awaited = self.others.iter().copied().filter(|id| deposed.is_some() || *id != self.from).collect();
        let operation = TakeoverOperation::Begin { bucket: row.id, deposed, awaited };
        match self.buckets.rows.propose(partition, operation, Timestamp::ZERO).await.outcome? {
            Outcome::HandedOver => Ok(()),
            refused => Err(ObjectError::unavailable(format!("partition {partition} is not ready ({refused:?})"))),
        }
    }

    fn missing(&self, row: &BucketRow, mandates: &[(PartitionId, Option<Mandate>)]) -> BTreeSet<DatacenterId> {
        let forgotten = row.succession(self.sites).forgotten;
        let takeovers = mandates.iter().filter_map(|(_, mandate)| mandate.as_ref()?.takeover.as_ref());
        takeovers.flat_map(|takeover| takeover.missing(&forgotten)).collect()
    }

    async fn await_agreement(&self, row: &BucketRow) -> Result<(), ObjectError> {
        let deadline = Instant::now() + AGREEMENT_WAIT;
        loop {
            let missing = self.missing(row, &self.mandates(row.id).await?);
            if missing.is_empty() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let names = self.buckets.listed(&missing);
                return Err(ObjectError::unavailable(format!(
                    "the takeover has begun, and ends when {names} has agreed: see `meridian replication status`"
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
