//! Support for `meridian drill`. The command closes the network links between one datacenter and the others for a
//! while. It then lists exactly those writes of that datacenter that the other datacenters have not received.
//!
//! The links are closed under a lease: they open again unless the command renews the lease. So if the command dies, the
//! datacenter stays cut off for at most `LINKS_CLOSED_MS_MAX`. The lease is not stored on disk. If a node restarts
//! during a drill, its links are open until the next renewal.
//!
//! Invariants: no setting of the machine's network is changed; the disconnected datacenter still serves its clients;
//! every node reports the log positions of the whole datacenter.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use meridian_admin_api::{DrillPosition, DrillWrite, LinksReport, LinksRequest, LogPoint, WritesReport, WritesRequest};
use meridian_index::{Mutation, VersionKind, query};
use meridian_replicator::{LogEntry, OriginCursor};
use meridian_types::{BucketId, DatacenterId, Incarnation, PartitionId, Sequence, Timestamp};
use meridian_wire::call;
use meridian_wire::replication::{CloseLinksReply, CloseLinksRequest};
use meridian_workers::Workers;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::ReplicationError;
use crate::local::Local;
use crate::peers::Peers;
use crate::progress::{Closing, Progress, Watermarks};

/// The longest time for which links stay closed without a renewal.
pub const LINKS_CLOSED_MS_MAX: u32 = 60_000;
/// The maximum number of writes in one response.
const WRITES_MAX: usize = 5_000;
/// The maximum number of log entries that are read at once, and their maximum total size in bytes.
const ENTRIES_MAX: usize = 500;
const ENTRIES_SIZE_MAX: usize = 4 << 20;

/// Closes and opens this datacenter's links, and reports its positions.
pub struct Drill {
    local: Arc<Local>,
    peers: Arc<Peers>,
    closing: Arc<Closing>,
    watermarks: Arc<Watermarks>,
    workers: Workers,
    /// The time until which this node's links to other datacenters are closed.
    closed_until: Mutex<Option<Instant>>,
}

impl Drill {
    pub(crate) fn new(local: &Arc<Local>, peers: &Arc<Peers>, progress: &Progress, workers: Workers) -> Arc<Self> {
        Arc::new(Self {
            local: Arc::clone(local),
            peers: Arc::clone(peers),
            closing: Arc::clone(&progress.closing),
            watermarks: Arc::clone(&progress.watermarks),
            workers,
            closed_until: Mutex::default(),
        })
    }
}

/// Closes the links of this node for a while, or opens them.
fn set_node_links(drill: &Arc<Drill>, for_ms: u32) {
    let for_ms = for_ms.min(LINKS_CLOSED_MS_MAX);
    let until = (for_ms > 0).then(|| Instant::now() + Duration::from_millis(for_ms.into()));
    let before = std::mem::replace(&mut *drill.closed_until.lock(), until);
    match until {
        Some(_) => drill.local.config.gate.close(drill.local.own()),
        None => open_links(drill),
    }
    if until.is_some() && before.is_none() {
        tracing::warn!(for_ms, "the links to other datacenters are closed for a drill");
        drill.workers.task("end of a drill", open_in_time(Arc::clone(drill)));
    }
}

/// Opens the links when the lease expires without a renewal.
async fn open_in_time(drill: Arc<Drill>) {
    loop {
        let until = *drill.closed_until.lock();
        let Some(until) = until else { return };
        tokio::time::sleep_until(until).await;
        let is_over = {
            let mut closed = drill.closed_until.lock();
            let is_over = *closed == Some(until);
            if is_over {
                *closed = None;
            }
            is_over
        };
        if is_over {
            open_links(&drill);
            return;
        }
    }
}

fn open_links(drill: &Drill) {
    if drill.local.config.gate.is_closed() {
        drill.local.config.gate.open();
        drill.peers.sources().all().iter().for_each(|source| source.retry_now());
        tracing::info!("the links to other datacenters are open again");
    }
}

impl Drill {
    /// Closes or opens the links to all other datacenters, on every node of this datacenter.
    ///
    /// # Errors
    /// Fails if the timestamp for `LinksReport::through` can't be established. The links are then opened again.
    pub async fn set_links(self: &Arc<Self>, request: &LinksRequest) -> Result<LinksReport, ReplicationError> {
        let silent = self.set_all_links(request.for_ms).await;
        let is_closed = request.for_ms > 0;
        let mut through = Timestamp::ZERO;
        if is_closed && !request.renews {
            through = match self.closing.close_now().await {
                Ok(through) => through,
                Err(error) => {
                    self.set_all_links(0).await;
                    return Err(error);
                }
            };
        }
        let datacenter = self.local.config.datacenter_name.to_string();
        Ok(LinksReport {
            datacenter,
            is_closed,
            through: through.raw(),
            at_ms: self.local.clock.wall().unix_ms(),
            silent,
        })
    }

    /// Closes or opens the links of every node here. Returns the names of the nodes that did not respond.
    async fn set_all_links(self: &Arc<Self>, for_ms: u32) -> Vec<String> {
        set_node_links(self, for_ms);
        let requests = self.peers.siblings().iter().map(|sibling| async move {
            let mut client = sibling.client();
            let request = CloseLinksRequest { caller: self.local.caller(), for_ms };
            let deadline = self.local.config.limits.call_deadline;
            let reply = call(deadline, request, |request| async move { client.close_links(request).await }).await;
            reply.is_err().then(|| sibling.name.to_string())
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Reports how far this datacenter has received the writes of the datacenter named `of`.
    ///
    /// # Errors
    /// `NoSuchDatacenter`; a partition can't be read.
    pub async fn drill_position(&self, of: &str) -> Result<DrillPosition, ReplicationError> {
        let of = self.peers.resolve(&[of.to_owned()])?[0].0;
        let mut position =
            DrillPosition { datacenter: self.local.config.datacenter_name.to_string(), ..DrillPosition::default() };
        let data = self.peers.sources().get(of).map_or(Timestamp::ZERO, |source| self.watermarks.of(&source).1);
        for partition in self.local.meta.partitions() {
            let (applied, whole) = if of == self.local.own() {
                let head = self.local.query(partition, "read a partition", query::Head { own: of }).await?;
                (head, head.sequence)
            } else {
                self.local
                    .query(partition, "read a partition", query::WholeThrough { origin: of, watermark: data })
                    .await?
            };
            position.applied.push((partition.0, applied.incarnation.0, applied.sequence.0));
            position.whole.push((partition.0, applied.incarnation.0, whole.0));
        }
        if of != self.local.own() {
            let mirrors = self.peers.mirrors_of(of, 0).mirrors.into_iter();
            position.volumes = mirrors.map(|mirror| (mirror.volume, mirror.length_bytes)).collect();
        }
        Ok(position)
    }

    /// The acknowledged writes of this datacenter after the given positions, one page at a time.
    ///
    /// # Errors
    /// A partition can't be read, or an entry is damaged.
    pub async fn drill_writes(&self, request: &WritesRequest) -> Result<WritesReport, ReplicationError> {
        let (own, through) = (self.local.own(), Timestamp::from_raw(request.through));

        let mut report = WritesReport::default();
        for position in &request.after {
            let mut last = *position;
            while report.writes.len() < WRITES_MAX {
                let found = writes_behind(&self.local, own, last, through).await?;
                let Some(write) = found.last() else { break };
                last = write.place;
                report.writes.extend(found);
            }
            if report.writes.len() >= WRITES_MAX {
                report.next.push(last);
            }
        }
        Ok(report)
    }
}

/// Reads the next writes after a position in this datacenter's log. Writes stamped after `through` are omitted.
async fn writes_behind(
    local: &Local,
    own: DatacenterId,
    (partition, incarnation, sequence): LogPoint,
    through: Timestamp,
) -> Result<Vec<DrillWrite>, ReplicationError> {
    // Start no earlier than the oldest entry that is kept. Older entries have reached every datacenter.
    let from = OriginCursor { incarnation: Incarnation(incarnation), sequence: Sequence(sequence + 1) };
    let entries = query::Entries { origin: own, from, entries_max: ENTRIES_MAX, bytes_max: ENTRIES_SIZE_MAX };
    let entries = local.query(PartitionId(partition), "read a partition", entries).await?;
    let (mut found, mut buckets) = (Vec::new(), BTreeSet::new());
    for entry in &entries {
        let unreadable = |reason: String| ReplicationError::Damaged { partition, reason };
        let entry = LogEntry::decode(entry).map_err(|error| unreadable(error.to_string()))?;
        if entry.stamp.timestamp > through {
            break;
        }
        let mutation = Mutation::decode(&entry.mutation).map_err(|error| unreadable(error.to_string()))?;
        let position = (partition, entry.incarnation.0, entry.sequence.0);
        described(mutation.clone(), |bucket| {
            buckets.insert(bucket);
            String::new()
        });
        found.push((position, entry.stamp.timestamp.unix_ms(), mutation));
    }
    let name_of = local.bucket_names(buckets, "read a partition").await?;
    Ok(found
        .into_iter()
        .map(|(position, at_ms, mutation)| DrillWrite { place: position, at_ms, ..described(mutation, &name_of) })
        .collect())
}

/// Describes a mutation. The caller fills in the log position and the time.
fn described(mutation: Mutation, mut name_of: impl FnMut(BucketId) -> String) -> DrillWrite {
    let write = |what: &str, bucket: String, key: String| DrillWrite {
        place: (0, 0, 0),
        at_ms: 0,
        what: what.to_owned(),
        bucket,
        key,
        size: 0,
        volumes: Vec::new(),
    };
    let with_body = |write, body: &meridian_index::ObjectBody| {
        let volumes = body.chunks.iter().map(|chunk| (chunk.fid.volume.get(), chunk.end_offset));
        DrillWrite { size: body.size, volumes: volumes.collect(), ..write }
    };
    match mutation {
        Mutation::Object { bucket, key, kind, .. } | Mutation::Imported { bucket, key, kind, .. } => match kind {
            VersionKind::Object(body) => with_body(write("write", name_of(bucket), key.to_string()), &body),
            VersionKind::DeleteMarker | VersionKind::Tombstone => write("delete", name_of(bucket), key.to_string()),
        },
        Mutation::Removed { bucket, key, .. } => write("delete version", name_of(bucket), key.to_string()),
        Mutation::Renamed { bucket, key, body, .. } | Mutation::Copied { bucket, key, body, .. } => {
            with_body(write("write", name_of(bucket), key.to_string()), &body)
        }
        Mutation::Derived { bucket, key, row, .. } => match row.body() {
            Some(body) => with_body(write("write", name_of(bucket), key.to_string()), body),
            None => write("delete", name_of(bucket), key.to_string()),
        },
        Mutation::Moved { bucket, key, .. } => write("rename", name_of(bucket), key.to_string()),
        Mutation::Annotated { bucket, key, .. } | Mutation::Stranded { bucket, key, .. } => {
            write("change", name_of(bucket), key.to_string())
        }
        Mutation::HandedOver { bucket, .. } => write("handover", name_of(bucket), String::new()),
        Mutation::Bucket(row) => write("bucket", row.name.to_string(), String::new()),
        Mutation::Table(row) => {
            let (kind, name) = row.kind_and_name();
            write(kind, String::new(), name.to_owned())
        }
        Mutation::Holds(rows) => write("hold", String::new(), meridian_index::holds_in_words(&rows)),
    }
}

impl Drill {
    /// Closes or opens this node's links at the request of another node of this datacenter.
    pub(crate) async fn close_node_links(self: &Arc<Self>, for_ms: u32) -> Result<CloseLinksReply, ReplicationError> {
        set_node_links(self, for_ms);
        Ok(CloseLinksReply { timestamp: self.local.clock.next_waiting().await?.raw() })
    }
}
