//! Starts and stops the deliveries of this node. A delivery is a task that reads the events of one event rule from one
//! partition and sends them to the rule's webhook. In each partition that it leads, the node runs one delivery per
//! rule.
//!
//! A rule has a delivery even if its webhook is not configured on this node. In that case the delivery sends nothing,
//! and only keeps the rule's pending events in the log.
//!
//! Invariants:
//! - On this node, a rule has at most one delivery per partition. The old delivery ends before the next one begins.
//! - Each partition stores how far the events of each rule are delivered. This progress is deleted only if the rule no
//!   longer exists. To check this, the node reads the rules from the leader of the catalog, the partition that stores
//!   buckets and their settings. That read must happen after the node has become the leader of the partition.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use meridian_admin_api::{EventRule, RuleReport};
use meridian_boxed::boxed;
use meridian_index::{BucketRow, DocumentKind, EventMove, EventTarget, Having, IndexError, queries, query};
use meridian_object::{backlog_query, event_rules};
use meridian_outside::{Dependency, DependencyKind, Watched};
use meridian_partitions::{Meta, MetaError};
use meridian_replicator::CursorVector;
use meridian_types::{DatacenterId, PartitionId, Sequence, Timestamp};
use meridian_workers::{Health, Workers};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::delivery::{Delivery, DeliveryError};
use crate::report::{Figures, WebhookFigures};
use crate::webhook::{Webhook, WebhookConfig, WebhookError};

/// How often partitions with rules are checked for new log entries. This polling delays an event by at most one
/// interval.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);
/// How often leaders and rules are checked.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The worker pauses between two reads of the rules. The pause is the duration of the last read multiplied by this
/// factor, and is limited to `RULES_PAUSE_MAX`.
const RULES_PAUSE_FACTOR: u32 = 20;
const RULES_PAUSE_MAX: Duration = Duration::from_secs(30);
/// After this time the rules are read even if the catalog's logs have no new entries, because repairs change rows
/// without a log entry.
const RULES_AGE_MAX: Duration = Duration::from_secs(60);
/// An event that has waited this long is reported as a problem, even if this node does not know the cause.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The maximum number of partitions that a report reads concurrently.
const READS_MAX: usize = 16;

/// The node settings that event delivery needs.
pub struct EventsConfig {
    pub datacenter: DatacenterId,
    /// The name of the datacenter.
    pub region: String,
    pub webhooks: Vec<WebhookConfig>,
}

/// The handle for event delivery on this node. Clones share the same state.
#[derive(Clone)]
pub struct Events {
    inner: Arc<Inner>,
}

struct Inner {
    config: EventsConfig,
    meta: Meta,
    webhooks: BTreeMap<String, Arc<Webhook>>,
    figures: Arc<Figures>,
}

/// Why events can't be reported or delivered now.
#[derive(Debug, thiserror::Error)]
pub enum EventsError {
    #[error(transparent)]
    Meta(#[from] MetaError),
    #[error(transparent)]
    Index(#[from] IndexError),
    #[error("the reading task has failed: {0}")]
    Task(#[from] tokio::task::JoinError),
}

/// The rules of all buckets.
type Rules = BTreeMap<EventTarget, (Arc<BucketRow>, EventRule)>;

/// A delivery that runs.
struct Started {
    rule: EventRule,
    owner: String,
    /// Notified when the partition has applied new entries.
    advanced: Arc<Notify>,
    task: JoinHandle<()>,
}

/// What this node delivers in one partition.
#[derive(Default)]
struct Led {
    /// The partition's state at the last check: the value of `Meta::applied`, and the end of the replication log.
    applied: u64,
    end: Sequence,
    started: BTreeMap<EventTarget, Started>,
}

impl Events {
    /// # Errors
    /// The CA certificates of a webhook can't be read.
    pub fn new(mut config: EventsConfig, meta: Meta) -> Result<Self, WebhookError> {
        let mut webhooks = BTreeMap::new();
        for webhook in std::mem::take(&mut config.webhooks) {
            let dependency = Dependency::new(DependencyKind::Webhook, format!("the webhook {}", webhook.name));
            webhooks.insert(webhook.name.clone(), Arc::new(Webhook::new(webhook, dependency)?));
        }
        let figures = Arc::new(Figures::new(webhooks.keys().cloned()));
        Ok(Self { inner: Arc::new(Inner { config, meta, webhooks, figures }) })
    }

    /// Starts the worker that delivers events.
    pub fn start_worker(&self, workers: &Workers) {
        let (rules, led, now) = (Rules::new(), BTreeMap::new(), Instant::now());
        let (inner, tasks) = (Arc::clone(&self.inner), workers.clone());
        let deliveries = Deliveries { inner, tasks, rules, catalog: None, rules_read: now, rules_due: now, led };
        workers.run("events", |health| deliveries.run(health));
    }

    /// The webhooks of this node that a rule names.
    ///
    /// # Errors
    /// The catalog can't be read.
    #[boxed]
    pub async fn watched_webhooks(&self) -> Result<Vec<Watched>, EventsError> {
        let Inner { meta, webhooks, .. } = &*self.inner;
        let rules = if webhooks.is_empty() { Rules::new() } else { read_rules(meta).await? };
        let names: BTreeSet<&String> = rules.values().map(|(_, rule)| &rule.webhook).collect();
        Ok(names.into_iter().filter_map(|name| webhooks.get(name)).map(Webhook::watched).collect())
    }

    /// The metrics of each webhook, keyed by the webhook's name. They cover the partitions that this node leads.
    pub fn figures(&self, now: Timestamp) -> BTreeMap<String, WebhookFigures> {
        self.inner.figures.of_webhooks(now)
    }

    /// All event rules, with the events that this datacenter has not delivered yet.
    ///
    /// # Errors
    /// A partition can't be read now.
    #[boxed]
    pub async fn report(&self, now: Timestamp) -> Result<Vec<RuleReport>, EventsError> {
        let inner = &self.inner;
        let rules = Arc::new(read_rules(&inner.meta).await?);
        let mut reports: BTreeMap<EventTarget, RuleReport> = rules
            .iter()
            .map(|(target, (bucket, rule))| {
                let report = RuleReport {
                    bucket: bucket.name.to_string(),
                    rule: rule.id.clone(),
                    webhook: rule.webhook.clone(),
                    problem: inner.figures.problem(target),
                    ..RuleReport::default()
                };
                (target.clone(), report)
            })
            .collect();
        if reports.is_empty() {
            return Ok(Vec::new());
        }
        let partitions: Vec<PartitionId> = inner.meta.partitions().filter(|one| !one.is_catalog()).collect();
        let reads = partitions.into_iter().map(|partition| self.read_partition(partition, Arc::clone(&rules)));
        let mut reads = stream::iter(reads).buffer_unordered(READS_MAX);
        while let Some(found) = reads.next().await {
            for (target, part) in found? {
                let Some(report) = reports.get_mut(&target) else { continue };
                report.waiting += part.waiting;
                report.is_longer |= part.is_longer;
                report.oldest_unix_ms = report.oldest_unix_ms.into_iter().chain(part.oldest_unix_ms).min();
                report.accepted += part.accepted;
                report.refused += part.refused;
                report.missed += part.missed;
            }
        }
        for report in reports.values_mut().filter(|report| report.problem.is_none()) {
            let waited_ms = now.unix_ms().saturating_sub(report.oldest_unix_ms.unwrap_or(u64::MAX));
            if u128::from(waited_ms) > WAIT_MAX.as_millis() {
                let text = "an event has waited for more than a minute: see the log of the sending node";
                report.problem = Some(text.to_owned());
            }
        }
        Ok(reports.into_values().collect())
    }

    async fn read_partition(
        &self,
        partition: PartitionId,
        rules: Arc<Rules>,
    ) -> Result<Vec<(EventTarget, RuleReport)>, EventsError> {
        let own = self.inner.config.datacenter;
        let backlogs: Vec<_> =
            rules.iter().map(|(target, (_, rule))| backlog_query(rule, own, target.clone())).collect();
        let backlogs = self.inner.meta.query(partition, backlogs).await?;
        let mut found = Vec::new();
        for (target, (progress, backlog)) in rules.keys().zip(backlogs) {
            let report = RuleReport {
                waiting: backlog.events,
                is_longer: backlog.is_longer,
                oldest_unix_ms: backlog.oldest.map(Timestamp::unix_ms),
                accepted: progress.accepted,
                refused: progress.refused,
                missed: progress.missed,
                ..RuleReport::default()
            };
            found.push((target.clone(), report));
        }
        Ok(found)
    }
}

/// Reads the rules of all buckets from the catalog's leader.
async fn read_rules(meta: &Meta) -> Result<Rules, EventsError> {
    let settings = vec![Having::Document(DocumentKind::Notification)];
    let buckets = meta.query(PartitionId::CATALOG, query::BucketsWith { settings }).await?;
    let reading = meridian_env::spawn_blocking(move || {
        let mut rules = Rules::new();
        for bucket in buckets {
            let of_bucket = event_rules(&bucket);
            if of_bucket.is_empty() {
                continue;
            }
            let bucket = Arc::new(bucket);
            for rule in of_bucket {
                let target = EventTarget { bucket: bucket.id, id: rule.id.clone() };
                rules.insert(target, (Arc::clone(&bucket), rule));
            }
        }
        Ok::<_, EventsError>(rules)
    });
    reading.await?
}

impl Inner {
    /// Returns the end of this datacenter's log of the partition, and how far the logs of the other datacenters are
    /// applied here.
    fn position(&self, partition: PartitionId) -> Option<(Sequence, CursorVector)> {
        let state = queries::state(&self.meta.local_view(partition).ok()?).ok()?;
        Some((state.next, state.cursors))
    }
}

/// The worker.
struct Deliveries {
    inner: Arc<Inner>,
    tasks: Workers,
    rules: Rules,
    /// How far this node had applied the catalog's logs when it last read the rules. `None` means that the rules must
    /// be read again.
    catalog: Option<(Sequence, CursorVector)>,
    rules_read: Instant,
    /// When the rules may be read again.
    rules_due: Instant,
    led: BTreeMap<PartitionId, Led>,
}

impl Deliveries {
    async fn run(mut self, health: Health) {
        loop {
            health.note(&self.round().await);
            if self.led.values().all(|led| led.started.is_empty()) {
                tokio::time::sleep(ROUND_INTERVAL).await;
                continue;
            }
            let looks = (ROUND_INTERVAL.as_millis() / LOOK_INTERVAL.as_millis()) as u32;
            for _ in 0..looks {
                tokio::time::sleep(LOOK_INTERVAL).await;
                self.notify();
            }
        }
    }

    /// Wakes the deliveries of each partition in which this datacenter has written new log entries.
    fn notify(&mut self) {
        for (partition, led) in self.led.iter_mut().filter(|(_, led)| !led.started.is_empty()) {
            let applied = self.inner.meta.applied(*partition).unwrap_or(led.applied);
            if applied == led.applied {
                continue;
            }
            led.applied = applied;
            let end = self.inner.position(*partition).map(|(end, _)| end);
            if end != Some(led.end) {
                led.end = end.unwrap_or(led.end);
                led.started.values().for_each(|started| started.advanced.notify_one());
            }
        }
    }

    /// Returns the last failure of the round.
    async fn round(&mut self) -> Result<(), EventsError> {
        let meta = &self.inner.meta;
        // Determine which partitions this node leads before reading the rules. A previous leader may have stored
        // progress for a new rule; with an older list of rules, `forget` would delete that progress.
        let serving: BTreeSet<PartitionId> =
            meta.partitions().filter(|one| !one.is_catalog() && meta.serving(*one)).collect();
        let left: Vec<PartitionId> = self.led.keys().filter(|one| !serving.contains(one)).copied().collect();
        for partition in left {
            if let Some(led) = self.led.remove(&partition) {
                end(led.started.into_values().collect()).await;
            }
        }
        if serving.iter().any(|partition| !self.led.contains_key(partition)) {
            self.catalog = None;
        }
        // If the rules can't be read now, the known ones apply.
        let read = self.read_rules().await;
        let (is_read, mut result) = (matches!(read, Ok(true)), read.map(drop));
        for partition in serving {
            self.adjust(partition).await;
            if is_read && let Err(error) = self.forget(partition).await {
                tracing::debug!(%error, %partition, "could not delete the progress of removed event rules");
                self.catalog = None; // retry with the next read of the rules
                result = Err(error);
            }
        }
        result
    }

    /// Reads the rules if they may have changed. Returns whether the rules were read.
    async fn read_rules(&mut self) -> Result<bool, EventsError> {
        let began = Instant::now();
        // Read the catalog's log position before the rules. If the rules change in between, the position is out of date
        // in the next round, and the rules are read again.
        let catalog = self.inner.position(PartitionId::CATALOG);
        let is_current = catalog.is_some() && catalog == self.catalog && self.rules_read.elapsed() < RULES_AGE_MAX;
        if is_current || began < self.rules_due {
            return Ok(false);
        }
        self.rules = read_rules(&self.inner.meta).await?;
        (self.catalog, self.rules_read) = (catalog, began);
        self.rules_due = Instant::now() + (began.elapsed() * RULES_PAUSE_FACTOR).min(RULES_PAUSE_MAX);
        Ok(true)
    }

    /// Ends the deliveries of rules that were removed or changed, and starts the deliveries that are not running.
    async fn adjust(&mut self, partition: PartitionId) {
        let led = self.led.entry(partition).or_default();
        let is_current = |(target, started): &(&EventTarget, &Started)| {
            let is_same = |(bucket, rule): &(Arc<BucketRow>, _)| *rule == started.rule && bucket.owner == started.owner;
            !started.task.is_finished() && self.rules.get(*target).is_some_and(is_same)
        };
        let outdated = led.started.iter().filter(|started| !is_current(started)).map(|(target, _)| target.clone());
        let outdated: Vec<EventTarget> = outdated.collect();
        end(outdated.iter().filter_map(|target| led.started.remove(target)).collect()).await;
        for (target, (bucket, rule)) in &self.rules {
            if led.started.contains_key(target) {
                continue;
            }
            let advanced = Arc::new(Notify::new());
            let delivery = Delivery {
                meta: self.inner.meta.clone(),
                own: self.inner.config.datacenter,
                region: self.inner.config.region.clone(),
                partition,
                bucket: Arc::clone(bucket),
                rule: rule.clone(),
                webhook: self.inner.webhooks.get(&rule.webhook).filter(|it| it.config.allows(&bucket.owner)).cloned(),
                figures: Arc::clone(&self.inner.figures),
                advanced: Arc::clone(&advanced),
            };
            let task = self.tasks.task("event delivery", async move {
                match delivery.run().await {
                    Ok(()) => {}
                    Err(error @ DeliveryError::Meta(_)) => {
                        tracing::debug!(%error, %partition, "event delivery has stopped; restarting it");
                    }
                    Err(error) => tracing::error!(%error, %partition, "events can't be read; will retry"),
                }
            });
            led.started
                .insert(target.clone(), Started { rule: rule.clone(), owner: bucket.owner.clone(), advanced, task });
        }
    }

    /// Deletes the progress of removed rules, so that their events need not be kept.
    async fn forget(&self, partition: PartitionId) -> Result<(), EventsError> {
        let known = queries::event_progress(&self.inner.meta.local_view(partition)?)?;
        let gone = known.into_iter().map(|(target, _)| target).filter(|target| !self.rules.contains_key(target));
        let moves: Vec<EventMove> = gone.map(|target| EventMove { target, progress: None }).collect();
        if !moves.is_empty() {
            self.inner.meta.move_events(partition, moves).await?;
        }
        Ok(())
    }
}

impl Drop for Deliveries {
    fn drop(&mut self) {
        let started = self.led.values().flat_map(|led| led.started.values());
        started.for_each(|started| started.task.abort());
    }
}

/// Aborts deliveries and waits until they have ended, so that an old delivery can't send a request after its
/// replacement has started.
async fn end(started: Vec<Started>) {
    started.iter().for_each(|started| started.task.abort());
    for Started { task, .. } in started {
        let _ = task.await; // an aborted task returns an error
    }
}
