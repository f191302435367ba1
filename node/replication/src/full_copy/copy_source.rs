//! The source's side of a full copy, in which another datacenter reads all rows of a partition. The source takes a
//! view, which is a snapshot of the partition's state. The other datacenter then reads that view in parts.
//!
//! Invariants:
//! - A view contains every write that was acknowledged here before the view was taken.
//! - A datacenter that is new or has lost its disks first sends `count_as_empty`, which makes this datacenter assume
//!   that the sender has no data. Only then does it request a view. So the view is never older than the
//!   `count_as_empty` request (silent-member-counts-zero).
//! - A partition that is still receiving a full copy is not used as a source.
//! - At most `VIEWS_MAX` views are kept, and a view is dropped after `VIEW_IDLE_MAX` without a read. These limits are
//!   needed because an open view keeps the overwritten rows of all raft groups on disk, not only those of its own
//!   partition.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use meridian_index::{COPY_END, CopiedRow, IndexError, queries, query};
use meridian_store::GroupView;
use meridian_types::limits::LOG_BATCH_SIZE_MAX;
use meridian_types::{DatacenterId, EntryHash, PartitionId};
use meridian_wire::replication::{
    CopiedLog, CopyPartitionReply, CopyPartitionRequest, CountAsEmptyRequest, PartitionBatch,
};
use meridian_wire::{call, fields, pack_entries};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use crate::full_copy::FullCopy;

/// The maximum number of views that are kept for other datacenters, over all partitions.
const VIEWS_MAX: usize = 64;
/// How long a view is kept after the last read from it.
const VIEW_IDLE_MAX: Duration = Duration::from_secs(120);

/// The views that other datacenters read.
#[derive(Default)]
pub(crate) struct CopyViews(Mutex<BTreeMap<u64, Held>>);

struct Held {
    reader: DatacenterId,
    partition: PartitionId,
    view: GroupView,
    used: Instant,
}

impl CopyViews {
    /// Keeps a view under a random name; the view that was idle for longest is evicted to make room.
    fn hold(&self, reader: DatacenterId, partition: PartitionId, view: GroupView) -> u64 {
        let name = u64::from_be_bytes(*meridian_env::entropy::request_id().0.first_chunk().expect("16 bytes")).max(1);
        let mut views = self.0.lock();
        while views.len() >= VIEWS_MAX {
            let oldest = views.iter().min_by_key(|(_, held)| held.used).map(|(name, _)| *name);
            oldest.and_then(|name| views.remove(&name));
        }
        views.insert(name, Held { reader, partition, view, used: Instant::now() });
        name
    }

    fn get(&self, reader: DatacenterId, partition: PartitionId, name: u64) -> Option<GroupView> {
        let mut views = self.0.lock();
        let held = views.get_mut(&name).filter(|held| (held.reader, held.partition) == (reader, partition))?;
        held.used = Instant::now();
        Some(held.view.clone())
    }

    fn release(&self, name: u64) {
        self.0.lock().remove(&name);
    }

    pub fn drop_idle(&self) {
        self.0.lock().retain(|_, held| held.used.elapsed() < VIEW_IDLE_MAX);
    }

    pub fn clear(&self) {
        self.0.lock().clear();
    }
}

/// What is read from a view for one part.
struct Part {
    rows: Vec<CopiedRow>,
    through: Bytes,
    logs: Vec<meridian_index::CopiedLog>,
}

/// The hash of the rows of a part.
pub(crate) fn hash_of(entries: &[Bytes]) -> EntryHash {
    entries.iter().fold(EntryHash::START, |hash, entry| hash.chain(entry))
}

impl FullCopy {
    /// Reads one part of a partition for the datacenter `reader`.
    pub(crate) async fn copy_part(
        &self,
        reader: DatacenterId,
        request: CopyPartitionRequest,
    ) -> Result<CopyPartitionReply, Status> {
        let partition = fields::partition("partition", request.partition)?;
        if self.local.clock.is_given_up() {
            return Err(Status::failed_precondition(
                "the other datacenters have declared this datacenter lost, and they have newer rows",
            ));
        }
        if !self.local.meta.is_here(partition) {
            return Err(Status::failed_precondition(format!("partition {partition} has no replica on this node")));
        }
        let (name, view) = match request.view {
            0 => {
                let reading = self.local.meta.read(partition, query::FullCopy {}).await;
                let reading = reading.map_err(|error| Status::unavailable(error.to_string()))?;
                let Some(view) = reading.view().cloned() else {
                    return Err(Status::failed_precondition(format!("partition {partition} has left this node")));
                };
                let copy = reading.reply().await.map_err(|error| Status::internal(error.to_string()))?;
                if copy.is_some_and(|copy| copy.is_incomplete()) {
                    let reason = format!("this datacenter is still receiving its own copy of partition {partition}");
                    return Err(Status::unavailable(reason));
                }
                (self.views.hold(reader, partition, view.clone()), view)
            }
            name => {
                let view = self.views.get(reader, partition, name);
                (name, view.ok_or_else(|| Status::not_found("the view was released; request a new one"))?)
            }
        };
        let (own, size_max) = (self.local.own(), (request.size_max as usize).min(LOG_BATCH_SIZE_MAX));
        let after = request.after;
        let read = meridian_env::spawn_blocking(move || {
            let (rows, through) = queries::copied_rows(&view, &after, size_max)?;
            Ok::<_, IndexError>(Part { rows, through, logs: queries::copied_logs(&view, own)? })
        });
        let part = read.await.map_err(|error| Status::internal(error.to_string()))?;
        let Part { rows, through, logs } = part.map_err(|error| Status::internal(error.to_string()))?;
        if through == COPY_END {
            self.views.release(name);
        }
        let entries: Vec<Bytes> = rows.into_iter().flat_map(|row| [row.key, row.value]).collect();
        let hash = hash_of(&entries);
        let mut rows = PartitionBatch { partition: request.partition, ..PartitionBatch::default() };
        pack_entries(entries, request.accept_zstd)
            .map_err(|error| Status::internal(error.to_string()))?
            .fill(&mut rows);
        let logs = logs.into_iter().map(|log| CopiedLog {
            position: Some(log.cursor.position.into()),
            applied_through: log.cursor.applied_through.raw(),
            last: log.last.raw(),
        });
        Ok(CopyPartitionReply {
            view: name,
            rows: Some(rows),
            through,
            logs: logs.collect(),
            hash: hash.0.to_vec().into(),
        })
    }

    /// Makes all live nodes of this datacenter assume that `member` has no data, until `member` reports again.
    pub(crate) async fn count_as_empty(&self, member: DatacenterId, node_only: bool) -> Result<(), Status> {
        if !self.stable.count_as_empty(member) {
            let reason = format!("datacenter {member} is not known as a member on node {} yet", self.local.node());
            return Err(Status::failed_precondition(reason));
        }
        self.peers.known_copies().forget(member); // the copies that it reported earlier may be lost
        if let Some(source) = self.peers.sources().get(member) {
            source.update(crate::peers::SourceFacts::source_is_empty);
        }
        if node_only {
            return Ok(());
        }
        let requests = self.peers.siblings().iter().map(|sibling| async move {
            let mut client = sibling.client();
            let (caller, datacenter) = (self.local.caller(), u32::from(member.get()));
            let request = CountAsEmptyRequest { caller, datacenter, node_only: true };
            let deadline = self.local.config.limits.sibling_deadline;
            let reply = call(deadline, request, |request| async move { client.count_as_empty(request).await }).await;
            // A node that is down can be ignored. After a restart, that node assumes that a member has no data until
            // the member has reported.
            (reply.is_err() && self.local.control.is_live(sibling.node)).then(|| sibling.name.to_string())
        });
        let silent: Vec<String> = join_all(requests).await.into_iter().flatten().collect();
        if !silent.is_empty() {
            return Err(Status::unavailable(format!("node {} does not respond", silent.join(", "))));
        }
        Ok(())
    }
}
