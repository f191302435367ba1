//! A linearizable view of a raft group's state. The view reads the local replica. If this node has no replica, the view
//! reads a snapshot that is pinned at the leader.
//!
//! Reads are synchronous, because the queries that use a view are synchronous. A remote read blocks the calling thread
//! for a round trip inside the datacenter. If that thread is a tokio worker, the read first moves the worker's other
//! tasks to another thread.
//!
//! Invariants: all reads of one view see the same point in time. Each round trip has a deadline. Reading a view that
//! the leader has released is an error, never an empty result.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_index::kv::{KvError, KvRead, Step, Visit};
use meridian_store::GroupView;
use meridian_types::NodeId;
use meridian_wire::raft::read_view_request::Read;
use meridian_wire::raft::{ReadViewReply, ReadViewRequest, RowRange};
use meridian_wire::{LocalNode, call, raft_client};
use tokio::runtime::Handle;
use tonic::transport::Channel;

/// Deadline of one round trip to a remote state.
const READ_DEADLINE: Duration = Duration::from_secs(3);
/// The number of rows in the first request of a scan. Each further request doubles the number, up to `ROWS_MAX`.
const ROWS_FIRST: u32 = 32;
/// The maximum number of rows in one reply.
pub(crate) const ROWS_MAX: u32 = 512;

/// A state that contains everything that was acknowledged before the view was requested.
#[derive(Clone)]
pub enum ReadView {
    Here(GroupView),
    There(RemoteView),
}

/// A state pinned at another node; released when the last clone is dropped.
#[derive(Clone)]
pub struct RemoteView {
    inner: Arc<Inner>,
}

struct Inner {
    local: LocalNode,
    channel: Channel,
    node: NodeId,
    view: u64,
    runtime: Handle,
}

impl RemoteView {
    /// To be called within a tokio runtime.
    pub(crate) fn new(local: LocalNode, channel: Channel, node: NodeId, view: u64) -> Self {
        Self { inner: Arc::new(Inner { local, channel, node, view, runtime: Handle::current() }) }
    }

    fn read(&self, read: Read) -> Result<ReadViewReply, KvError> {
        let inner = &self.inner;
        let request = inner.request(false, Some(read));
        let mut client = raft_client(inner.channel.clone());
        let exchange =
            async { call(READ_DEADLINE, request, |request| async move { client.read_view(request).await }).await };
        let reply = match Handle::try_current() {
            // The other tasks of this thread continue on another thread meanwhile.
            Ok(runtime) => tokio::task::block_in_place(|| runtime.block_on(exchange)),
            Err(_) => inner.runtime.block_on(exchange),
        };
        reply.map_err(|status| KvError(format!("read the state at node {}: {}", inner.node, status.message())))
    }

    fn walk(&self, start: &[u8], end: &[u8], reverse: bool, visit: &mut Visit<'_>) -> Result<(), KvError> {
        let (mut start, mut end) = (start.to_vec(), end.to_vec());
        let mut rows_max = ROWS_FIRST;
        while start < end {
            let range = RowRange { start: start.clone().into(), end: end.clone().into(), reverse, rows_max };
            let reply = self.read(Read::Range(range))?;
            let mut target: Option<Vec<u8>> = None;
            for row in &reply.rows {
                let ahead = target
                    .as_ref()
                    .is_some_and(|target| if reverse { row.key[..] > target[..] } else { row.key[..] < target[..] });
                if ahead {
                    // The callback `visit` has requested a seek beyond this row.
                    continue;
                }
                target = None;
                match visit(&row.key, &row.value) {
                    Step::Next => {}
                    Step::Seek(key) => target = Some(key),
                    Step::Stop => return Ok(()),
                }
            }
            let Some(last) = reply.rows.last().filter(|_| reply.more) else { return Ok(()) };
            if reverse {
                // `end` is exclusive, but the key of a seek must be included. So end the range at the successor of that
                // key, which is the key followed by a zero byte.
                end = last.key.to_vec();
                if let Some(key) = target {
                    end = end.min([key.as_slice(), &[0]].concat());
                }
            } else {
                start = [&last.key[..], &[0]].concat();
                if let Some(key) = target {
                    start = start.max(key);
                }
            }
            rows_max = (rows_max * 2).min(ROWS_MAX);
        }
        Ok(())
    }
}

impl Inner {
    fn request(&self, close: bool, read: Option<Read>) -> ReadViewRequest {
        ReadViewRequest { caller: self.local.caller(), to: self.node.0, view: self.view, close, read }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        let request = self.request(true, None);
        let mut client = raft_client(self.channel.clone());
        self.runtime.spawn(async move {
            // If this request is lost, the leader releases the view after the view has been unused for too long.
            let _ = call(READ_DEADLINE, request, |request| async move { client.read_view(request).await }).await;
        });
    }
}

impl KvRead for RemoteView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        let reply = self.read(Read::Key(Bytes::copy_from_slice(key)))?;
        Ok(reply.rows.into_iter().next().map(|row| row.value))
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<(), KvError> {
        self.walk(start, end, false, visit)
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<(), KvError> {
        self.walk(start, end, true, visit)
    }
}

impl KvRead for ReadView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        match self {
            ReadView::Here(view) => view.get(key),
            ReadView::There(view) => view.get(key),
        }
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<(), KvError> {
        match self {
            ReadView::Here(view) => view.scan(start, end, visit),
            ReadView::There(view) => view.scan(start, end, visit),
        }
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<(), KvError> {
        match self {
            ReadView::Here(view) => view.scan_reverse(start, end, visit),
            ReadView::There(view) => view.scan_reverse(start, end, visit),
        }
    }
}
