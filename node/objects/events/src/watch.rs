//! Follows the events of one bucket for a client that stays connected, such as `mc watch`.
//!
//! Unlike a webhook, a watch also sees the writes of other datacenters, when they arrive. It stores no progress, and
//! keeps no entry in the logs.
//!
//! Invariant: a watch that has missed an event says so.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use meridian_admin_api::EventRule;
use meridian_index::{BucketRow, ChangePage, query};
use meridian_object::{Objects, event_name, wants_event};
use meridian_partitions::MetaError;
use meridian_replicator::CursorVector;
use meridian_types::PartitionId;
use serde_json::Value;

use crate::message::record;

/// The most partitions that are read at once.
const READS_MAX: usize = 8;

/// A log was trimmed before the watch had read it.
#[derive(Debug, thiserror::Error)]
#[error("events were missed, because they were read too slowly; list the bucket again")]
pub struct EventsMissed;

/// See the module.
pub struct Watch {
    objects: Objects,
    bucket: Arc<BucketRow>,
    rule: EventRule,
    positions: BTreeMap<PartitionId, CursorVector>,
}

impl Watch {
    /// Begins after all writes that this datacenter has acknowledged.
    ///
    /// # Errors
    /// A partition can't be read now.
    pub async fn begin(objects: Objects, bucket: Arc<BucketRow>, rule: EventRule) -> Result<Self, MetaError> {
        let partitions: Vec<_> = objects.rows().meta().partitions().filter(|it| !it.is_catalog()).collect();
        let watch = Self { objects, bucket, rule, positions: BTreeMap::new() };
        let reads = stream::iter(partitions).map(|partition| watch.read(partition)).buffered(READS_MAX);
        let positions = reads.map_ok(|(partition, page)| (partition, page.through)).try_collect().await?;
        Ok(Self { positions, ..watch })
    }

    async fn read(&self, partition: PartitionId) -> Result<(PartitionId, ChangePage), MetaError> {
        let (rows, after) = (self.objects.rows(), self.positions.get(&partition).cloned());
        let (prefix, suffix) = (self.rule.prefix.clone(), self.rule.suffix.clone());
        let changes = query::Changes { own: rows.datacenter(), after, bucket: self.bucket.id, prefix, suffix };
        Ok((partition, rows.meta().query(partition, changes).await?))
    }

    /// The next records, and whether more are waiting. A partition that can't be read now is left for the next call.
    ///
    /// # Errors
    /// `EventsMissed`.
    pub async fn next(&mut self) -> Result<(Vec<Value>, bool), EventsMissed> {
        let partitions: Vec<_> = self.positions.keys().copied().collect();
        let pages: Vec<_> = stream::iter(partitions).map(|it| self.read(it)).buffered(READS_MAX).collect().await;
        let (mut events, mut is_longer) = (Vec::new(), false);
        for (partition, page) in pages.into_iter().flatten() {
            if page.missed > 0 {
                return Err(EventsMissed);
            }
            self.positions.insert(partition, page.through);
            events.extend(page.events.into_iter().filter(|event| wants_event(&self.rule, event)));
            is_longer |= page.is_longer;
        }
        events.sort_by_key(|event| event.stamp);
        let records = events.into_iter().map(|mut event| {
            // The right to list a bucket does not include who has written to it.
            event.requester = None;
            let mut record =
                record(&self.bucket, "watch", &self.objects.rows().name_of(event.stamp.datacenter), &event);
            record["eventName"] = format!("s3:{}", event_name(event.kind)).into(); // as MinIO's clients expect it
            record["s3"]["object"]["key"] = event.key.as_str().into(); // not encoded, as in MinIO
            record
        });
        Ok((records.collect(), is_longer))
    }
}
