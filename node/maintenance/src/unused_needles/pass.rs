//! Raises the horizons, and reads the rows of all partitions once for the doubts of all nodes.
//!
//! Invariant: the horizon and the references of a partition are read from the same view. So a result stays true, and it
//! does no harm if two nodes make a pass, or if a result arrives late.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use meridian_env::Backoff;
use meridian_index::{HORIZON_STEP, horizon_before, queries, query};
use meridian_replication::{Local, Peers, in_words, reason_of};
use meridian_types::{Incarnation, NeedleKey, NodeId, Timestamp, VolumeId};
use meridian_wire::call;
use meridian_wire::replication::{SweepReply, SweepRequest, UsedNeedles};
use meridian_workers::{Next, WorkError, Worker};
use tokio::time::Instant;

use super::{NEEDLES_IN_PASS_MAX, UnusedNeedles};

/// The deadline of a call, which may carry the keys of a whole volume.
const CALL_MAX: Duration = Duration::from_secs(30);

/// For each searched volume, the needles that rows refer to.
type Used = BTreeMap<VolumeId, Vec<NeedleKey>>;

pub(super) struct Passes {
    local: Arc<Local>,
    peers: Arc<Peers>,
    own: Arc<UnusedNeedles>,
    /// When the last scan of the rows began. The next scan is delayed until the needles written before this time are
    /// below the horizon.
    rows_read_at: Instant,
}

impl Worker for Passes {
    fn name(&self) -> String {
        "search of the rows".to_owned()
    }

    fn first_pause(&self) -> Option<Duration> {
        Some(self.own.interval())
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        if self.local.control.is_led() {
            self.raise_horizons().await;
        }
        if self.local.control.is_leader() && self.rows_read_at.elapsed() >= self.own.write_max + HORIZON_STEP {
            self.run().await?;
        }
        Ok(Next::After(self.own.interval()))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(self.own.interval(), self.own.interval())
    }
}

impl Passes {
    pub fn new(own: &Arc<UnusedNeedles>, peers: &Arc<Peers>) -> Self {
        let (local, peers) = (Arc::clone(&own.local), Arc::clone(peers));
        Self { local, peers, own: Arc::clone(own), rows_read_at: Instant::now() }
    }

    /// Raises the horizons in the partitions that this node leads.
    async fn raise_horizons(&self) {
        let meta = &self.local.meta;
        for partition in meta.partitions().filter(|partition| !partition.is_catalog() && meta.serving(*partition)) {
            let raised = async {
                let view = meta.local_view(partition).map_err(in_words)?;
                // Use the partition's committed closed timestamp, not the local clock. A clock that is far ahead would
                // raise the horizon so high that the partition refused all writes.
                let closed = queries::state(&view).map_err(in_words)?.closed;
                let write_max_ms = u64::try_from(self.own.write_max.as_millis()).unwrap_or(u64::MAX);
                let oldest = Timestamp::from_unix_ms(closed.unix_ms().saturating_sub(write_max_ms));
                let (to, now) = (horizon_before(oldest), queries::horizon(&view).map_err(in_words)?);
                drop(view);
                if to > now { meta.raise_horizon(partition, to).await.map_err(in_words) } else { Ok(()) }
            };
            if let Err(reason) = raised.await {
                tracing::debug!(%partition, reason, "can't raise the horizon; will retry");
            }
        }
    }

    async fn run(&mut self) -> Result<(), String> {
        let others: Vec<NodeId> = self.peers.siblings().iter().map(|sibling| sibling.node).collect();
        let nodes = others.into_iter().filter(|node| self.local.control.is_live(*node)).chain([self.local.node()]);
        let (began, mut doubts) = (Instant::now(), BTreeMap::new());
        for (node, reply) in join_all(nodes.map(|node| self.send(node, None))).await.into_iter().flatten() {
            doubts.extend(
                reply.doubts.into_iter().filter_map(|it| Some((VolumeId::from_raw(it.volume).ok()?, (node, it)))),
            );
        }
        if doubts.is_empty() {
            return Ok(());
        }
        while !doubts.is_empty() {
            let (mut needles, mut pass) = (0_u64, BTreeMap::new());
            while let Some((volume, (node, doubt))) = doubts.pop_first() {
                needles = needles.saturating_add(doubt.needles_count);
                if needles > NEEDLES_IN_PASS_MAX && !pass.is_empty() {
                    doubts.insert(volume, (node, doubt));
                    break;
                }
                pass.insert(volume, (node, NeedleKey(doubt.first_key)));
            }
            let firsts = pass.iter().map(|(volume, (_, first))| (*volume, *first)).collect();
            let (horizon, incarnation, mut used) = self.used(&firsts).await?;
            self.own.figures.read_rows();
            for (volume, (node, first)) in pass {
                let keys = used.remove(&volume).unwrap_or_default();
                let key_steps = keys.iter().scan(first.0, |last, key| Some(key.0 - std::mem::replace(last, key.0)));
                let (volume, first_key, horizon, incarnation) = (volume.get(), first.0, horizon.raw(), incarnation.0);
                let used = UsedNeedles { volume, first_key, horizon, incarnation, key_steps: key_steps.collect() };
                self.send(node, Some(used)).await;
            }
        }
        self.rows_read_at = began;
        Ok(())
    }

    /// A node that fails keeps its doubts for the next pass.
    async fn send(&self, node: NodeId, used: Option<UsedNeedles>) -> Option<(NodeId, SweepReply)> {
        let request = SweepRequest { caller: self.local.caller(), used };
        let reply = if node == self.local.node() {
            self.own.respond(request)
        } else {
            let mut client = self.peers.siblings().iter().find(|sibling| sibling.node == node)?.client();
            call(CALL_MAX, request, |request| async move { client.sweep(request).await }).await
        };
        let failed = |status: &_| tracing::debug!(%node, reason = reason_of(status), "a node is left out of a search");
        Some((node, reply.inspect_err(failed).ok()?))
    }

    /// Returns the lowest horizon, the greatest incarnation, and the sorted keys that rows refer to from `firsts` on.
    async fn used(&self, firsts: &BTreeMap<VolumeId, NeedleKey>) -> Result<(Timestamp, Incarnation, Used), String> {
        let meta = &self.local.meta;
        let (mut horizon, mut greatest, mut closed) = (Timestamp::MAX, Timestamp::ZERO, Timestamp::MAX);
        let mut incarnation = Incarnation(0);
        let mut used: Used = firsts.keys().map(|volume| (*volume, Vec::new())).collect();
        for partition in meta.partitions().filter(|partition| !partition.is_catalog()) {
            // A stale state is safe: its horizon is equally old.
            let found =
                meta.query_applied(partition, query::UsedIn { firsts: firsts.clone() }).await.map_err(in_words)?;
            if found.horizon == Timestamp::ZERO {
                return Err(format!("partition {partition} has no horizon yet"));
            }
            if found.is_incomplete {
                return Err(format!("partition {partition} is being copied: rows that refer to needles are missing"));
            }
            (horizon, greatest) = (horizon.min(found.horizon), greatest.max(found.horizon));
            (closed, incarnation) = (closed.min(found.closed), incarnation.max(found.incarnation));
            for (volume, keys) in found.needles {
                used.entry(volume).or_default().extend(keys);
            }
        }
        // The views are taken at different times, so an object that was renamed during the scan may be missing from the
        // view of its new partition. The old partition keeps a `MovedRow` that lists the object's needles, but only
        // until the horizon passes the time of the rename (one-owner-after-a-move). Such a rename is later than
        // `closed`, the closed timestamp of the oldest view. If any horizon is also later than `closed`, the `MovedRow`
        // may already be gone. The scan may then have missed needles that are in use, so abort.
        if greatest > closed {
            return Err("the scan of the rows took longer than the time limit of a write".to_owned());
        }
        for keys in used.values_mut() {
            keys.sort_unstable();
        }
        Ok((horizon, incarnation, used))
    }
}
