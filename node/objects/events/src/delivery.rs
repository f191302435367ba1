//! Sends the events of one event rule in one partition to the rule's webhook. The state machine `EventDelivery` decides
//! what to do, and this module performs the I/O.
//!
//! A delivery runs while this node leads the partition, and can be dropped at any point when the leadership ends. The
//! next delivery resumes from the committed progress, so events that were sent after the last commit are sent again.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use meridian_admin_api::EventRule;
use meridian_index::{BucketRow, EventMove, EventPage, EventTarget, IndexError, ObjectEvent, queries};
use meridian_object::{events_begin, wants_event};
use meridian_partitions::{Meta, MetaError};
use meridian_replicator::{DeliveryEffect, DeliveryEvent, DeliveryProgress, EventDelivery, OriginCursor};
use meridian_types::{DatacenterId, PartitionId, Timestamp};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::message::record;
use crate::report::{Figures, Running};
use crate::webhook::Webhook;

/// The inputs of a delivery.
pub(crate) struct Delivery {
    pub meta: Meta,
    pub own: DatacenterId,
    /// The name of this datacenter.
    pub region: String,
    pub partition: PartitionId,
    pub bucket: Arc<BucketRow>,
    pub rule: EventRule,
    /// `None` if this node has no such webhook that the bucket's owner may use. The events then wait until a node that
    /// has it leads the partition.
    pub webhook: Option<Arc<Webhook>>,
    pub figures: Arc<Figures>,
    /// Notified when the partition has applied new entries.
    pub advanced: Arc<Notify>,
}

/// Why a delivery ends early. The delivery is then restarted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DeliveryError {
    #[error(transparent)]
    Meta(#[from] MetaError),
    #[error(transparent)]
    Index(#[from] IndexError),
    #[error("the reading task has failed: {0}")]
    Task(#[from] tokio::task::JoinError),
}

impl Delivery {
    pub fn target(&self) -> EventTarget {
        EventTarget { bucket: self.bucket.id, id: self.rule.id.clone() }
    }

    /// Sends events until this future is dropped.
    pub async fn run(self) -> Result<(), DeliveryError> {
        let (began, mut reported) = (Instant::now(), self.committed().await?);
        let Some(webhook) = &self.webhook else {
            let name = &self.rule.webhook;
            let problem = format!("this node has no webhook {name:?} for this owner: correct node.toml and restart it");
            self.show(None, Some(&problem));
            // Never finish. The replication log keeps all entries after the committed progress, so a later leader that
            // has the webhook can still send the events.
            return std::future::pending().await;
        };
        let mut delivery = EventDelivery::new(reported);
        let (mut events, mut oldest, mut permit) = (Vec::new(), None, None);
        let mut event = DeliveryEvent::Tick;
        loop {
            let now_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
            let effect = delivery.step(now_ms, event);
            self.count(*delivery.progress(), &mut reported, &events);
            self.show(oldest, delivery.problem());
            event = match effect {
                DeliveryEffect::Read { after, events_max } => {
                    let mut page = self.read(after, events_max).await?;
                    oldest = page.events.first().map(|event| event.stamp.timestamp);
                    permit = oldest.and_then(|_| webhook.free_permit());
                    if oldest.is_some() && permit.is_none() {
                        // No permit to send is free. If the webhook is slow, many deliveries may wait here
                        // for a permit. To save memory, drop the events and read them again afterwards.
                        page.events = Vec::new();
                        events.clear();
                        self.show(oldest, delivery.problem());
                        permit = Some(webhook.permit().await);
                        page = self.read(after, events_max).await?;
                    }
                    events = page.events;
                    let (through, missed) = (page.through, page.missed);
                    DeliveryEvent::Read { after: page.after, through, events: events.len(), missed }
                }
                DeliveryEffect::Send => {
                    let permit = match permit.take() {
                        Some(permit) => permit,
                        None => webhook.permit().await,
                    };
                    let records = events.iter().map(|event| record(&self.bucket, &self.rule.id, &self.region, event));
                    let result = webhook.send(permit, records.collect()).await;
                    self.note_failure(&result, delivery.problem().is_none());
                    if result == DeliveryEvent::Accepted {
                        oldest = None;
                    }
                    result
                }
                DeliveryEffect::Commit { progress } => match self.commit(progress).await {
                    Ok(()) => DeliveryEvent::Committed,
                    Err(error) => {
                        tracing::debug!(%error, "the progress of a webhook is not committed yet");
                        DeliveryEvent::NotCommitted
                    }
                },
                DeliveryEffect::Wait { until_ms, for_entries } => {
                    // Free the events and the permit to send during the wait. The events are read again
                    // afterwards.
                    (events, permit) = (Vec::new(), None);
                    let due = tokio::time::sleep_until(began + Duration::from_millis(until_ms));
                    tokio::select! {
                        () = due => {}
                        () = self.advanced.notified(), if for_entries => {}
                    }
                    DeliveryEvent::Tick
                }
            };
        }
    }

    /// Returns the committed progress of the rule. For a new rule, this function first commits a starting position: the
    /// log position that corresponds to the time when the rule was added.
    async fn committed(&self) -> Result<DeliveryProgress, DeliveryError> {
        let progress = {
            let (view, target) = (self.meta.local_view(self.partition)?, self.target());
            let known = queries::event_progress(&view)?.into_iter().find(|(known, _)| *known == target);
            if let Some((_, progress)) = known {
                return Ok(progress);
            }
            let start = meridian_index::events_since(&view, self.own, events_begin(&self.rule))?;
            DeliveryProgress::starting(start)
        };
        self.commit(progress).await?; // from now on the log keeps all later entries
        Ok(progress)
    }

    async fn commit(&self, progress: DeliveryProgress) -> Result<(), MetaError> {
        let moves = vec![EventMove { target: self.target(), progress: Some(progress) }];
        self.meta.move_events(self.partition, moves).await
    }

    async fn read(&self, after: OriginCursor, events_max: usize) -> Result<EventPage, DeliveryError> {
        let (view, own) = (self.meta.local_view(self.partition)?, self.own);
        let (bucket, rule) = (self.bucket.id, self.rule.clone());
        let reading = meridian_env::spawn_blocking(move || {
            let wanted = |event: &ObjectEvent| event.bucket == bucket && wants_event(&rule, event);
            meridian_index::events_behind(&view, own, after, events_max, &wanted)
        });
        Ok(reading.await??)
    }

    /// Counts and logs a failed request. Of consecutive failures, only the first is logged at info level.
    fn note_failure(&self, result: &DeliveryEvent, is_first: bool) {
        let (DeliveryEvent::Refused { reason } | DeliveryEvent::Failed { reason }) = result else { return };
        if let Some(counts) = self.figures.counts.get(&self.rule.webhook) {
            counts.failed_requests.fetch_add(1, Ordering::Relaxed);
        }
        let (bucket, rule, webhook) = (self.bucket.name.as_str(), &self.rule.id, &self.rule.webhook);
        if is_first {
            tracing::info!(bucket, rule, webhook, reason, "events were not accepted; they are sent again");
        } else {
            tracing::debug!(bucket, rule, webhook, reason, "events are still not accepted");
        }
    }

    /// Adds the progress since the last call to the webhook's metrics. `events` are those that were sent last.
    fn count(&self, progress: DeliveryProgress, reported: &mut DeliveryProgress, events: &[ObjectEvent]) {
        if let Some(counts) = self.figures.counts.get(&self.rule.webhook) {
            counts.accepted.fetch_add(progress.accepted - reported.accepted, Ordering::Relaxed);
            counts.refused.fetch_add(progress.refused - reported.refused, Ordering::Relaxed);
            counts.missed.fetch_add(progress.missed - reported.missed, Ordering::Relaxed);
        }
        let (bucket, rule, webhook) = (self.bucket.name.as_str(), &self.rule.id, &self.rule.webhook);
        if progress.refused > reported.refused {
            let key = events.first().map(|event| event.key.as_str());
            tracing::warn!(bucket, rule, webhook, key, "an event is skipped: the receiver keeps refusing it");
        }
        if progress.missed > reported.missed {
            let entries = progress.missed - reported.missed;
            tracing::warn!(bucket, rule, webhook, entries, "a webhook was too far behind: unread entries were trimmed");
        }
        *reported = progress;
    }

    /// Reports the time of the oldest pending event, and why the last request failed.
    fn show(&self, oldest: Option<Timestamp>, problem: Option<&str>) {
        let running = Running { webhook: self.rule.webhook.clone(), oldest, problem: problem.map(str::to_owned) };
        self.figures.running.lock().insert((self.partition, self.target()), running);
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        self.figures.running.lock().remove(&(self.partition, self.target()));
    }
}
