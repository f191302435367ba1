//! Makes this datacenter the decider and the home in place of another one (docs/design/conditions.md#takeover).
//!
//! Invariants: a datacenter that responds is not deposed, but asked. Nothing begins unless all other datacenters
//! respond. A repeated call continues an unfinished one.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use meridian_boxed::boxed;
use meridian_index::{
    BucketRange, BucketRow, Capability, Mandate, Outcome, SettingChange, Sites, Succession, TakeoverOperation, query,
};
use meridian_rows::ObjectError;
use meridian_types::{BucketId, BucketName, DatacenterId, FeatureLevel, PartitionId, Timestamp};
use tokio::time::{Instant, sleep, timeout};

use super::Buckets;
use super::takeover::PROBE_WAIT;
use super::views::probe;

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
        let others = self.other_sites()?;
        let Some(from) = self.rows.datacenter_named(from).filter(|id| others.contains(id) && sites.is_member(own))
        else {
            let reason = format!("{from:?} and {} must be two members: see `meridian dc list`", self.rows.region());
            return Err(ObjectError::InvalidArgument { argument: "datacenter", reason });
        };
        let mut silent = self.silent_among(&others).await;
        let has_probes = self.rows.meta().feature_level() > FeatureLevel::FIRST;
        // With a full disk it responds, but can't hand over.
        let is_forced = silent.remove(&from) || (has_probes && probe(&self.rows, from).await.is_none());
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
        let plan = Plan { buckets: self, sites: &sites, from, is_forced, is_dry_run };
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

    /// Takes the mandates of `from` at the word of an operator: in these partitions, or in all if the bucket has a
    /// view.
    pub(super) async fn depose(
        &self,
        row: &BucketRow,
        from: DatacenterId,
        partitions: Vec<PartitionId>,
    ) -> Result<(), ObjectError> {
        if self.force_reign(row, from).await? {
            return Ok(());
        }
        // The late writes of a cloud drive may have reached its remote, so they are merged like any others.
        let (is_cache, mut awaited) = (row.kind().traits().is_cache, self.other_sites()?);
        awaited.retain(|id| !is_cache || *id != from);
        let deposed = (!is_cache).then_some(from).into_iter().collect();
        self.begin(partitions, TakeoverOperation::Begin { bucket: row.id, reign: None, deposed, awaited }).await
    }

    pub(super) fn other_sites(&self) -> Result<BTreeSet<DatacenterId>, ObjectError> {
        Ok(self.rows.sites()?.accepted().filter(|id| *id != self.rows.datacenter()).collect())
    }

    pub(super) async fn begin(
        &self,
        partitions: Vec<PartitionId>,
        begin: TakeoverOperation,
    ) -> Result<(), ObjectError> {
        let begin = &begin;
        let begin_in = |partition| async move {
            match self.rows.propose(partition, begin.clone(), Timestamp::ZERO).await.outcome? {
                Outcome::HandedOver => Ok(()),
                refused => Err(ObjectError::unavailable(format!("partition {partition} is not ready ({refused:?})"))),
            }
        };
        try_join_all(partitions.into_iter().map(begin_in)).await.map(drop)
    }

    async fn mandates(&self, bucket: BucketId) -> Result<Vec<(PartitionId, Option<Mandate>)>, ObjectError> {
        let rows = &self.rows;
        let read = |it| async move { rows.query(it, query::MandateOf { bucket }).await.map(|mandate| (it, mandate)) };
        try_join_all(rows.meta().partitions().filter(|partition| !partition.is_catalog()).map(read)).await
    }

    pub(super) async fn await_agreement(&self, row: &BucketRow) -> Result<(), ObjectError> {
        let (deadline, succession) = (Instant::now() + AGREEMENT_WAIT, row.succession(&*self.rows.sites()?));
        loop {
            let missing = missing(&succession, &self.mandates(row.id).await?);
            if missing.is_empty() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let names = self.listed(&missing);
                return Err(ObjectError::unavailable(format!(
                    "the takeover has begun, and ends when {names} has agreed: see `meridian replication status`"
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) fn listed(&self, datacenters: &BTreeSet<DatacenterId>) -> String {
        datacenters.iter().map(|id| self.rows.name_of(*id)).collect::<Vec<_>>().join(" and ")
    }
}

struct Plan<'p> {
    buckets: &'p Buckets,
    sites: &'p Sites,
    from: DatacenterId,
    is_forced: bool,
    is_dry_run: bool,
}

impl Plan<'_> {
    /// `None` if the bucket does not depend on the other datacenter.
    async fn succeed_in(&self, row: &BucketRow) -> Option<SucceededIn> {
        let is_affected = match row.settings.home {
            None => self.take_mandates(row).await,
            Some(home) if home != self.from => self.take_mandates(row).await,
            Some(_) if self.is_dry_run => Ok(true),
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
        let (succession, mandates) = (row.succession(self.sites), self.buckets.mandates(row.id).await?);
        let is_due = |mandate: Option<&Mandate>| {
            let takeover = mandate.and_then(|it| it.takeover.as_ref());
            // A home needs no mandate before its first takeover.
            (row.settings.home.is_none() || takeover.is_some())
                && (succession.holder(mandate) == from
                    || takeover.is_some_and(|it| it.missing(&succession.forgotten).any(|missing| missing == from))
                    || (decider == from && takeover.is_none_or(|it| !it.excludes(from))))
        };
        let due: Vec<_> = mandates.iter().filter(|(_, mandate)| is_due(mandate.as_ref())).map(|it| it.0).collect();
        let (view, _) = rows.query(PartitionId::CATALOG, query::ViewOf { bucket: row.id }).await?;
        // Another standby would drop it from the view.
        let is_awaited =
            view.is_some_and(|view| view.in_step.iter().all(|it| *it == from) && view.awaited().any(|it| it == from));
        let is_deposed = !due.is_empty() || is_awaited;
        let is_affected = decider == from || is_deposed || !missing(&succession, &mandates).is_empty();
        if is_affected && !self.is_dry_run {
            if is_deposed {
                self.buckets.depose(row, from, due).await?;
            }
            if decider == from {
                self.buckets.change_bucket(&row.name, SettingChange::decider(rows.datacenter())).await?;
            }
            self.buckets.await_agreement(row).await?;
        }
        Ok(is_affected)
    }
}

fn missing(succession: &Succession, mandates: &[(PartitionId, Option<Mandate>)]) -> BTreeSet<DatacenterId> {
    let takeovers = mandates.iter().filter_map(|(_, mandate)| mandate.as_ref()?.takeover.as_ref());
    takeovers.flat_map(|takeover| takeover.missing(&succession.forgotten)).collect()
}
