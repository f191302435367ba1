//! The worker that watches the other datacenters, and keeps the views of the buckets with failover. It runs on the
//! leader of the catalog. `meridian_replicator::Outlook` makes its decisions (docs/design/failover.md).
//!
//! Invariant: no datacenter is probed while no bucket has failover.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use meridian_env::Backoff;
use meridian_index::{BucketRow, SettingChange, query};
use meridian_replicator::{Outlook, Presence, View};
use meridian_rows::ObjectError;
use meridian_types::{BucketId, DatacenterId, PartitionId, Timestamp};
use meridian_workers::{Next, WorkError, Worker};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Buckets;
use super::views::{presence_of, probe};

const ROUND_INTERVAL: Duration = Duration::from_millis(500);
const PROBE_INTERVAL: Duration = Duration::from_millis(900);
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
/// A silence counts only so far beyond its last failed probe, because this node itself may have stood still.
const SILENCE_ASSUMED_MAX: Duration = Duration::from_secs(3);
const BUCKETS_AT_ONCE: usize = 32;
/// One round makes at most so many changes of a bucket's view.
const CHANGES_MAX: usize = 3;

/// The probes of one member.
#[derive(Default)]
struct Watch {
    /// `None` while a probe runs.
    due: Option<Instant>,
    /// When the first of the failed probes began, and when the last one ended.
    failed: Option<(Instant, Instant)>,
    last: Presence,
    /// Up to when it has the writes of this datacenter, and when that has last changed.
    arrived: Option<(Timestamp, Instant)>,
}

pub(crate) struct ViewKeeper {
    buckets: Buckets,
    watches: Arc<Mutex<BTreeMap<DatacenterId, Watch>>>,
    /// The reign of each bucket that is known to be agreed.
    agreed: Mutex<BTreeMap<BucketId, u64>>,
}

impl ViewKeeper {
    pub(crate) fn new(buckets: Buckets) -> Self {
        Self { buckets, watches: Arc::default(), agreed: Mutex::default() }
    }

    /// Starts the probes that are due, and returns what the earlier ones have found.
    fn observe(&self) -> Result<BTreeMap<DatacenterId, Presence>, ObjectError> {
        let (now, sites, mut presence) = (Instant::now(), self.buckets.rows.sites()?, BTreeMap::new());
        for member in sites.taking_part() {
            let mut watches = self.watches.lock();
            let watch = watches.entry(member).or_insert_with(|| Watch { due: Some(now), ..Watch::default() });
            let silence = watch.failed.map(|(first, last)| now.min(last + SILENCE_ASSUMED_MAX) - first);
            let silent_ms = silence.map_or(0, |silence| silence.as_millis().max(1) as u64);
            presence.insert(member, Presence { silent_ms, ..watch.last });
            if watch.due.take_if(|due| *due <= now).is_none() {
                continue;
            }
            let (rows, watches) = (self.buckets.rows.clone(), Arc::clone(&self.watches));
            meridian_env::spawn(async move {
                let found = probe(&rows, member).await.map(|reply| presence_of(&rows, member, &reply));
                if let Some(watch) = watches.lock().get_mut(&member) {
                    let first = watch.failed.map_or(now, |(first, _)| first);
                    watch.failed = found.is_none().then(|| (first, Instant::now()));
                    watch.due = Some(now + PROBE_INTERVAL);
                    if let Some((presence, arrived)) = found {
                        let since = watch.arrived.filter(|it| it.0 == arrived).map_or(now, |(_, since)| since);
                        watch.arrived = Some((arrived, since));
                        watch.last = Presence { stalled_ms: (now - since).as_millis() as u64, ..presence };
                    }
                }
            });
        }
        Ok(presence)
    }

    async fn keep(&self, row: &BucketRow, presence: &BTreeMap<DatacenterId, Presence>) -> Result<(), ObjectError> {
        let (buckets, mut view) = (&self.buckets, self.buckets.view(row)?);
        for _ in 0..CHANGES_MAX {
            let mut outlook = buckets.outlook(row, presence)?;
            if let Some(view) = view.as_ref().filter(|view| !view.is_off()) {
                let is_keeper = outlook.is_keeper(view);
                if is_keeper || view.reign.heir == outlook.own {
                    self.look_at_mandates(row, view, &mut outlook).await?;
                }
                if is_keeper {
                    if let Err(error) = self.replace_decider(row, view, &outlook).await {
                        tracing::warn!(bucket = %row.name, %error, "a failed decider is not replaced yet");
                    }
                    outlook.caught_up = self.caught_up(row.id, view, &outlook).await?;
                }
            }
            let Some(next) = outlook.next_view(view.as_ref()) else { break };
            let Some(chosen) = buckets.choose_view(row.id, &outlook, view.as_ref(), next).await? else { break };
            view = Some(chosen);
        }
        Ok(())
    }

    /// Begins the reign if this datacenter is its heir, and fills in `needed` and `is_agreed`.
    async fn look_at_mandates(&self, row: &BucketRow, view: &View, outlook: &mut Outlook) -> Result<(), ObjectError> {
        let (rows, own, number) = (&self.buckets.rows, outlook.own, view.reign.number);
        outlook.is_agreed = self.agreed.lock().get(&row.id) == Some(&number);
        if outlook.is_agreed && outlook.silent().is_empty() {
            return Ok(());
        }
        let asked = query::RelianceOf { succession: row.succession(&*rows.sites()?), own, now: rows.wall() };
        let partitions = || rows.meta().partitions().filter(|partition| !partition.is_catalog());
        let read = || try_join_all(partitions().map(|partition| rows.query(partition, asked.clone())));
        let mut all = read().await?;
        if view.reign.heir == own && all.iter().any(|it| it.reign < number) {
            // After a loss of its disks, it no longer has the writes for which it was chosen.
            let (_, incarnation) = rows.query(PartitionId::CATALOG, query::ViewOf { bucket: row.id }).await?;
            if view.knows(own, incarnation) {
                self.buckets.begin_reign(row.id, view).await?;
                all = read().await?;
            }
        }
        outlook.is_agreed = all.iter().all(|it| it.reign == number && it.missing.is_empty());
        if outlook.is_agreed {
            self.agreed.lock().insert(row.id, number);
        }
        for reliance in all {
            let holder = if reliance.reign < number { view.reign.heir } else { reliance.holder };
            outlook.needed.extend(reliance.missing.into_iter().chain([holder]));
        }
        outlook.needed.extend(Some(outlook.decider).filter(|decider| !view.reign.deposed.contains(decider)));
        Ok(())
    }

    /// Makes this datacenter the decider or the home, if that is deposed and still silent. An unfit one moves.
    async fn replace_decider(&self, row: &BucketRow, view: &View, outlook: &Outlook) -> Result<(), ObjectError> {
        let (silent, buckets) = (outlook.silent(), &self.buckets);
        match outlook.relief(view).filter(|_| outlook.is_agreed) {
            Some(to) if row.settings.home.is_none() => return buckets.name_decider(row, outlook.decider, to).await,
            // The move of a home needs all members.
            Some(to) if silent.is_empty() => return buckets.set_home(&row.name, Some(to)).await.map(drop),
            _ => {}
        }
        let is_replaced = |id| silent.contains(&id) && view.reign.deposed.contains(&id);
        if !outlook.needed.is_disjoint(&silent) || !is_replaced(row.settings.home.unwrap_or(outlook.decider)) {
            return Ok(());
        }
        let row = buckets.bucket_row_linearizable(&row.name).await?;
        match buckets.rows.decider_of(&row)?.filter(|decider| is_replaced(*decider)) {
            Some(home) if row.settings.home.is_some() => buckets.inherit_home(&row, home, silent.clone()).await,
            Some(_) => buckets.change_bucket(&row.name, SettingChange::decider(outlook.own)).await,
            None => Ok(()),
        }
    }

    /// See `Outlook::caught_up`.
    async fn caught_up(
        &self,
        bucket: BucketId,
        view: &View,
        outlook: &Outlook,
    ) -> Result<BTreeSet<DatacenterId>, ObjectError> {
        let (rows, own) = (&self.buckets.rows, outlook.own);
        let responds = |id: &DatacenterId| outlook.members.get(id).is_some_and(|it| it.responding().is_some());
        let mut joining: BTreeSet<_> = view.joining.iter().copied().filter(responds).collect();
        let wanted = if view.in_step.contains(&own) && !joining.is_empty() {
            let Some(probed) = probe(rows, own).await else { return Ok(BTreeSet::new()) };
            [probed.arrived, rows.stored_in([own].into(), true).await?].concat()
        } else if joining.contains(&own) && outlook.is_agreed {
            joining = [own].into();
            let others = &outlook.members.keys().copied().collect::<BTreeSet<_>>() - &view.reign.deposed;
            let Ok(stored) = rows.stored_in(others, true).await else { return Ok(BTreeSet::new()) };
            stored
        } else {
            return Ok(BTreeSet::new());
        };
        let unconfirmed = rows.unconfirmed(bucket, view, &joining, &wanted).await?;
        joining.retain(|id| !unconfirmed.contains_key(id));
        Ok(joining)
    }
}

impl Worker for ViewKeeper {
    fn name(&self) -> String {
        "failover".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let buckets = &self.buckets;
        let mut rows = match buckets.rows.meta().serving(PartitionId::CATALOG) {
            true => buckets.with_failover_setting()?,
            false => Vec::new(),
        };
        rows.retain(|row| row.has_failover() || buckets.view(row).is_ok_and(|it| it.is_some_and(|it| !it.is_off())));
        if rows.is_empty() {
            (self.watches, self.agreed) = Default::default();
            return Ok(Next::After(IDLE_INTERVAL));
        }
        let keeper = &*self;
        for rows in rows.chunks(BUCKETS_AT_ONCE) {
            let presence = keeper.observe()?;
            let kept: Vec<_> = rows.iter().map(|row| keeper.keep(row, &presence)).collect();
            // The check `no-standby` shows what stays wrong.
            for (row, error) in rows.iter().zip(join_all(kept).await).filter_map(|(row, it)| Some((row, it.err()?))) {
                tracing::info!(bucket = %row.name, %error, "a step of failover is repeated");
            }
        }
        Ok(Next::After(ROUND_INTERVAL))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(ROUND_INTERVAL, IDLE_INTERVAL)
    }
}
