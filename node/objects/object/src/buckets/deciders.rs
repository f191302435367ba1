//! The datacenter that decides the conditional writes of a bucket: its setting, and the workers that move it
//! (docs/design/conditions.md).
//!
//! Invariant: only the decider names the next one, except in a takeover. The setting says where the mandates should be,
//! and the datacenters that hold them follow it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use meridian_boxed::boxed;
use meridian_env::{Backoff, entropy};
use meridian_index::query::{self, Query};
use meridian_index::{
    BucketRow, Capability, Decided, DocumentKind, Draft, FOLLOW_AFTER_MS, HandOver, Having, Mandate, SettingChange,
    Succession, TakeoverOperation, queries,
};
use meridian_rows::{ObjectError, WrittenPositions, index_error, meta_error, move_decider, require};
use meridian_types::{BucketId, BucketName, DatacenterId, FeatureLevel, ObjectKey, PartitionId, Timestamp};
use meridian_workers::{Next, WorkError, Worker};
use tokio::time::{Instant, sleep};

use super::Buckets;

/// The argument that names a decider, and its value that means "each datacenter".
const ARGUMENT: &str = "conditions";
const LOCAL: &str = "local";
/// How long a change that the decider has made may take to arrive here.
const ARRIVAL_WAIT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(25);
const HAND_OVER_INTERVAL: Duration = Duration::from_secs(1);
const FOLLOW_INTERVAL: Duration = Duration::from_secs(10);

impl Buckets {
    /// The name of the datacenter that decides. `None` if each decides for itself, or if the catalog can't be read.
    pub fn decider_name(&self, bucket: &BucketRow) -> Option<String> {
        self.rows.decider_of(bucket).ok()?.map(|decider| self.rows.name_of(decider))
    }

    /// The buckets that have `--conditions local` and no home.
    ///
    /// # Errors
    /// `Unavailable` while this node has no replica of the catalog.
    pub fn with_local_conditions(&self) -> Result<Vec<BucketName>, ObjectError> {
        let (catalog, local) = (self.rows.local_view(PartitionId::CATALOG)?, DocumentKind::LocalConditions);
        let rows = queries::buckets_with(&catalog, &[Having::Document(local)]).map_err(index_error)?;
        Ok(rows.into_iter().filter(|row| row.settings.home.is_none()).map(|row| row.name).collect())
    }

    /// The other datacenter to which a conditional write should be sent with its bytes. Bytes that must stay in certain
    /// datacenters are not sent. `class` is the one that the request names.
    pub fn decider_elsewhere(&self, bucket: &BucketRow, class: Option<&str>) -> Option<DatacenterId> {
        let decider = self.rows.decider_of(bucket).ok()?.filter(|decider| *decider != self.rows.datacenter())?;
        self.may_store_anywhere(bucket, class).then_some(decider)
    }

    /// The ends of this datacenter's logs that `decider` needs for a write of `key`. A commit names files in all
    /// partitions. The list leaves out what the decider has reported, except for the key and the catalog.
    ///
    /// # Errors
    /// `Unavailable`.
    pub async fn positions_for(
        &self,
        decider: DatacenterId,
        bucket: BucketId,
        key: &ObjectKey,
    ) -> Result<WrittenPositions, ObjectError> {
        let (own, named) = (self.rows.datacenter(), [self.rows.partition(bucket, key), PartitionId::CATALOG]);
        let partitions: Vec<_> = self.rows.meta().partitions().collect();
        let ends = try_join_all(partitions.iter().map(|it| self.rows.query(*it, query::LastStamps { own }))).await?;
        let (mut positions, reported) =
            (WrittenPositions::default(), self.rows.others().reported_watermark(own, decider));
        for (partition, stamps) in partitions.into_iter().zip(ends) {
            if let Some(last) = stamps.iter().find(|stamp| stamp.datacenter == own)
                && (last.timestamp > reported || named.contains(&partition))
            {
                positions.note(partition, last.timestamp);
            }
        }
        Ok(positions)
    }

    /// Makes the datacenter `wanted` decide, or each one if it is `local`.
    ///
    /// # Errors
    /// `InvalidArgument`; `Unavailable` if the present decider can't be reached.
    #[boxed]
    pub async fn set_decider(&self, name: &BucketName, wanted: &str) -> Result<Arc<BucketRow>, ObjectError> {
        let (row, sites) = (self.bucket_row_linearizable(name).await?, self.rows.sites()?);
        require(&row, Capability::Decider)?;
        let refused = |reason: String| ObjectError::InvalidArgument { argument: ARGUMENT, reason };
        if let Some(home) = self.home_of(&row) {
            let reason = format!("{home} decides, because it is the home of {name}: use `--home none` first");
            return if home == wanted { Ok(row) } else { Err(refused(reason)) };
        }
        if wanted == LOCAL && row.has_failover() {
            return Err(refused(format!("{name} has failover, which needs a decider: use `--failover off` first")));
        }
        if wanted != LOCAL {
            let Some(to) = self.rows.datacenter_named(wanted).filter(|id| sites.is_member(*id)) else {
                let members = self.rows.members().into_iter().filter(|(id, _)| sites.is_member(*id));
                let names: Vec<String> = members.map(|(_, name)| name).collect();
                return Err(refused(format!(
                    "{wanted:?} is not a member: use one of {}, or {LOCAL}",
                    names.join(", ")
                )));
            };
            self.name_decider(&row, row.decider(&sites), to).await?;
        }
        if row.has_local_conditions() != (wanted == LOCAL) {
            self.change_bucket(name, SettingChange::local_conditions(wanted == LOCAL)).await?;
        }
        self.bucket_row_linearizable(name).await
    }

    pub(super) async fn name_decider(
        &self,
        row: &BucketRow,
        from: DatacenterId,
        to: DatacenterId,
    ) -> Result<(), ObjectError> {
        let is_moved = match from {
            _ if from == to => return Ok(()),
            _ if from == self.rows.datacenter() => {
                move_decider(self.rows.meta(), row, to, false).await.map_err(meta_error)?
            }
            _ => self.rows.others().move_decider(from, row.id, to, false).await.map_err(|error| {
                ObjectError::unavailable(format!(
                    "only the present decider can name another one, and {error}; if it stays away, use \
                     `meridian dc takeover`"
                ))
            })?,
        };
        let deadline = Instant::now() + ARRIVAL_WAIT;
        while is_moved && Instant::now() < deadline {
            if self.bucket_row_linearizable(&row.name).await?.decider(&*self.rows.sites()?) == to {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        let from = self.rows.name_of(from);
        Err(ObjectError::unavailable(format!("the latest change of the bucket in {from} has not arrived here: retry")))
    }

    /// Call this before the home is removed. The home has all writes, so it goes on deciding.
    pub(super) async fn keep_home_deciding(&self, row: &BucketRow) -> Result<(), ObjectError> {
        let (sites, has_deciders) = (self.rows.sites()?, self.rows.meta().feature_level() > FeatureLevel::FIRST);
        match row.settings.home.filter(|home| has_deciders && sites.is_member(*home) && *home != row.decider(&sites)) {
            Some(home) => self.change_bucket(&row.name, SettingChange::decider(home)).await,
            None => Ok(()),
        }
    }
}

/// The worker that gives mandates to the decider and agrees to takeovers, in the partitions that this node leads.
pub(crate) struct HandOvers {
    buckets: Buckets,
    /// The buckets with a named decider or a home, and the state of the catalog that they were read in.
    named: (Option<u64>, BTreeSet<BucketId>),
    /// The states of the catalog and of a partition's mandates in which nothing was left to do.
    settled: BTreeMap<PartitionId, (u64, u64)>,
}

impl HandOvers {
    pub(crate) fn new(buckets: Buckets) -> Self {
        Self { buckets, named: (None, BTreeSet::new()), settled: BTreeMap::new() }
    }

    /// Returns the state of the partition's mandates if nothing is left to do in it.
    async fn settle(&self, partition: PartitionId, catalog_state: u64) -> Result<Option<u64>, ObjectError> {
        let (rows, own) = (&self.buckets.rows, self.buckets.rows.datacenter());
        let view = rows.local_view(partition)?;
        let changes = query::MandateChanges {}.run(&view).map_err(index_error)?;
        if self.settled.get(&partition) == Some(&(catalog_state, changes)) {
            return Ok(Some(changes));
        }
        let (catalog, sites) = (rows.local_view(PartitionId::CATALOG)?, rows.sites()?);
        let mut buckets = self.named.1.clone();
        buckets.extend(query::MandatesConcerning { datacenter: own }.run(&view).map_err(index_error)?);
        let mut due = Vec::new();
        for bucket in buckets {
            let row = queries::bucket_by_id(&catalog, bucket).map_err(index_error)?;
            let Some(row) = row.filter(BucketRow::is_active) else { continue };
            let mandate = query::MandateOf { bucket }.run(&view).map_err(index_error)?;
            let decider =
                row.settings.home.filter(|home| sites.is_member(*home)).unwrap_or_else(|| row.decider(&sites));
            due.extend(steps_of(own, row.succession(&sites), decider, mandate.as_ref()));
        }
        drop((view, catalog));
        let steps =
            due.into_iter().map(|it| rows.meta().propose(partition, entropy::request_id(), it, Timestamp::ZERO));
        Ok(try_join_all(steps).await.map_err(meta_error)?.is_empty().then_some(changes))
    }
}

/// What the datacenter `own` must propose for the mandate of one bucket.
fn steps_of(own: DatacenterId, succession: Succession, decider: DatacenterId, mandate: Option<&Mandate>) -> Vec<Draft> {
    let (bucket, mut steps) = (succession.bucket, Vec::new());
    if mandate.is_some_and(|mandate| mandate.awaits(own)) {
        steps.push(TakeoverOperation::Agree { bucket }.into());
    }
    if succession.holder(mandate) == own {
        let decided =
            Some(Box::new(Decided { succession: succession.clone(), asker: own, reign: Mandate::reign(mandate) }));
        let last_steps = mandate.and_then(|it| it.takeover.as_ref()).into_iter().flat_map(|it| it.last_steps(bucket));
        steps.extend(last_steps.map(|step| Draft { decided: decided.clone(), ..step.into() }));
        steps.extend((decider != own).then(|| HandOver { succession, to: decider }.into()));
    }
    steps
}

impl Worker for HandOvers {
    fn name(&self) -> String {
        "handovers to deciders".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let rows = self.buckets.rows.clone();
        if rows.others().others_count() == 0 || rows.meta().feature_level() == FeatureLevel::FIRST {
            return Ok(Next::After(HAND_OVER_INTERVAL));
        }
        let state = rows.meta().applied(PartitionId::CATALOG).map_err(meta_error)?;
        if self.named.0 != Some(state) {
            let (catalog, named) = (rows.local_view(PartitionId::CATALOG)?, Having::Document(DocumentKind::Decider));
            let named = queries::buckets_with(&catalog, &[named, Having::Home]).map_err(index_error)?;
            self.named = (Some(state), named.into_iter().map(|row| row.id).collect());
        }
        let led: Vec<_> = rows.meta().partitions().filter(|it| !it.is_catalog() && rows.meta().serving(*it)).collect();
        let outcomes = join_all(led.iter().map(|partition| self.settle(*partition, state))).await;
        for (partition, outcome) in led.into_iter().zip(outcomes) {
            self.settled.extend(outcome?.map(|changes| (partition, (state, changes))));
        }
        Ok(Next::After(HAND_OVER_INTERVAL))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(HAND_OVER_INTERVAL, HAND_OVER_INTERVAL)
    }
}

/// The worker that asks other deciders to follow the writers of this node.
pub(crate) struct Following(pub(crate) Buckets);

impl Worker for Following {
    fn name(&self) -> String {
        "deciders that follow their writer".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let (rows, own) = (&self.0.rows, self.0.rows.datacenter());
        for bucket in rows.take_asked() {
            let row = queries::bucket_by_id(&rows.local_view(PartitionId::CATALOG)?, bucket).map_err(index_error)?;
            let Some(row) = row.filter(|row| row.is_active() && row.settings.home.is_none()) else { continue };
            let Some(decider) = rows.decider_of(&row)?.filter(|decider| *decider != own) else { continue };
            // Nobody could decide until this datacenter has caught up.
            let mut watermarks = rows.others().data_watermarks().into_iter();
            let is_close = watermarks.any(|(of, time)| of == decider && time.plus_ms(FOLLOW_AFTER_MS) >= rows.wall());
            if is_close
                && rows.sites()?.is_member(own)
                && let Err(error) = rows.others().move_decider(decider, bucket, own, true).await
            {
                tracing::debug!(bucket = %row.name, %error, "the decider could not be asked to follow");
            }
        }
        Ok(Next::After(FOLLOW_INTERVAL))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(FOLLOW_INTERVAL, FOLLOW_INTERVAL)
    }
}
