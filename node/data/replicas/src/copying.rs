//! Copies sealed volumes (volumes that are closed for appends) to this node. The bytes come from the other replicas of
//! this datacenter. If no replica can provide the bytes, they are read from mirrors in other datacenters.
//!
//! Higher layers decide which node gets a copy. A volume contains blobs, called needles, and has a list of the needles
//! that were deleted (its "deletes"). Invariants: the deletes of a volume are copied before its bytes, and once more
//! after the bytes have arrived (`deletes-travel-first`); only whole, verified needles are kept; an unfinished copy
//! never counts as a replica.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_types::{NeedleKey, NodeId, VolumeId};
use meridian_volume::{DELETES_IN_MESSAGE_MAX, NEEDLE_SPAN_MAX, VOLUME_HEADER_SIZE, VolumeError, decode_deletes};
use tokio::time::Instant;

use crate::call::Verb;
use crate::directory::{MirrorReader, Placement, Stage};
use crate::error::{PeerError, Refusal, ReplicaError};
use crate::primary_replica::BATCH_SIZE_MAX;
use crate::protocol::WINDOW_BYTES_MAX;
use crate::protocol::sealing::FenceResponse;
use crate::replicas::{Inner, Replicas};

/// A volume is copied in pieces of at most this size. The largest needle fits into one piece.
const PIECE_SIZE_MAX: usize = 2 * NEEDLE_SPAN_MAX as usize;
/// The request for a piece may take this much longer than the usual timeout of a call (`call_max`).
const PIECE_GRACE: Duration = Duration::from_secs(20);

/// A source from which a volume can be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    Node(NodeId),
    Mirrors,
    /// The segments, which have no deletes. They are the last resort.
    Segments,
}

impl Replicas {
    /// Sets the reader of mirrors. Call this function only once. Before that call, volumes are copied only from
    /// replicas of this datacenter.
    pub fn attach_mirrors(&self, mirrors: Arc<dyn MirrorReader>) {
        if self.inner.mirrors.set(mirrors).is_err() {
            tracing::error!("a mirror reader is already attached");
        }
    }

    /// Seals the local replica at the length that the volume registry records, and copies any missing bytes. If there
    /// is no local replica, the whole volume is copied. This also works if the registry does not list this node as a
    /// holder of the volume yet. May be repeated.
    ///
    /// # Errors
    /// `NoSuchVolume` unless the volume is sealed in the registry; `Unreadable` when no source has the bytes; `Volume`.
    pub async fn copy_here(&self, volume: VolumeId) -> Result<(), ReplicaError> {
        let inner = &self.inner;
        let placement = inner.peers.placement(volume).ok_or(ReplicaError::NoSuchVolume(volume))?;
        let Stage::Sealed { length } = placement.stage else { return Err(ReplicaError::NoSuchVolume(volume)) };
        if !inner.volumes.state(volume).is_some_and(|status| status.sealed) {
            if inner.volumes.stubs().is_stub(volume) && !inner.layouts.has_segments(volume) {
                inner.volumes.remove(volume).await?; // it is unfinished, and can't be completed any more
            }
            match inner.end_here(&placement, length).await {
                Err(VolumeError::Incomplete { .. } | VolumeError::NoSuchVolume(_) | VolumeError::Filling(_)) => {
                    inner.copy(&placement, length).await?;
                }
                outcome => outcome?,
            }
        }
        // The volume may have returned to whole files since this node had it.
        if inner.volumes.stubs().is_stub(volume) && !inner.layouts.wants_stub(volume) {
            let restored = inner.layouts.restore(volume, &|_| {}).await;
            restored.map_err(|reason| ReplicaError::Unreadable { volume, reason })?;
        }
        Ok(())
    }

    /// Completes the local replica with a gap if at most `lost` nodes have the rest of the volume (`lost-node-seals`).
    /// Returns whether it did. `mirrored` is the length of the longest mirror. Call it after `copy_here` has failed.
    ///
    /// A seal that does not reach a replica may include appends that the replica never received. They were not
    /// acknowledged, because that takes all replicas. This holds only for the file that took the appends, and not for
    /// an unfinished copy, which can end anywhere.
    ///
    /// # Errors
    /// As `copy_here`.
    pub async fn give_up_rest(&self, volume: VolumeId, lost: &[NodeId], mirrored: u64) -> Result<bool, ReplicaError> {
        let inner = &self.inner;
        let placement = inner.peers.placement(volume).ok_or(ReplicaError::NoSuchVolume(volume))?;
        let Stage::Sealed { length } = placement.stage else { return Err(ReplicaError::NoSuchVolume(volume)) };
        // A file that has lost committed bytes counts as failed.
        let intact = inner.volumes.state(volume).filter(|status| status.fenced && status.failed.is_none());
        let end = intact.map(|status| status.durable);
        // A replica that misses more than can be in flight has lost acknowledged bytes, and must stay reported.
        let end_min = mirrored.max(length.saturating_sub(WINDOW_BYTES_MAX + BATCH_SIZE_MAX as u64));
        let Some(end) = end.filter(|end| (end_min..length).contains(end)) else { return Ok(false) };
        for node in inner.others(&placement).into_iter().filter(|node| !lost.contains(node)) {
            let has_no_more = match inner.fence_at(&placement, node).await {
                FenceResponse::Report { length, .. } => length <= end,
                _ => inner.has_nothing_from(node, &placement, end).await,
            };
            if !has_no_more {
                return Ok(false);
            }
        }
        tracing::warn!(%volume, end, length, "no node has the end of a volume; it is replaced by a gap");
        inner.begin_filling(&placement).await?;
        inner.volumes.fill_with_gap(volume, end..length).await?;
        inner.volumes.seal_at(volume, placement.epoch, length).await?;
        Ok(true)
    }

    /// Fetches the volume's deletes from the nodes in `holders` and applies them to the local replica. Nodes that do
    /// not respond are skipped.
    pub async fn take_deletes(&self, volume: VolumeId, holders: &[NodeId]) {
        let Some(placement) = self.inner.peers.placement(volume) else { return };
        for node in holders.iter().filter(|node| **node != self.node()) {
            match self.inner.take_deletes_of(Source::Node(*node), &placement).await {
                Ok(Ok(())) => {}
                Ok(Err(reason)) => tracing::debug!(%volume, %node, reason, "could not fetch a replica's deletes"),
                Err(error) => tracing::warn!(%volume, %error, "could not apply the deletes of another replica"),
            }
        }
    }
}

impl Inner {
    /// Whether the local file is an unfinished copy on a node that is not a replica yet. Such a file may miss
    /// acknowledged deletes. It fetches them after its last byte (deletes-travel-first).
    pub(crate) fn is_unfinished_move(&self, volume: VolumeId) -> bool {
        let is_replica = |placement: Placement| placement.replicas().any(|node| node == self.config.local.node);
        self.volumes.state(volume).is_some_and(|status| status.filling)
            && !self.peers.placement(volume).is_some_and(is_replica)
    }

    /// Whether a node confirms that it has no byte from `offset` on. After the failure of a disk, it may have no file.
    async fn has_nothing_from(&self, node: NodeId, placement: &Placement, offset: u64) -> bool {
        let limits = (1, self.config.timings.call_max + PIECE_GRACE);
        match self.peers.request(node, placement, Verb::Range { offset, length: 1 }, &[], limits).await {
            Ok(more) => more.is_empty(),
            Err(error) => matches!(error, PeerError::Refused { refusal: Refusal::NoSuchVolume(_), .. }),
        }
    }

    /// Returns the offset of the first missing byte.
    async fn begin_filling(&self, placement: &Placement) -> Result<u64, VolumeError> {
        let (volumes, header) = (Arc::clone(&self.volumes), placement.header());
        let wants_stub = self.layouts.wants_stub(placement.volume);
        let begun = meridian_env::spawn_blocking(move || {
            wants_stub.then(|| volumes.stubs().create_stub(header, false)).transpose()?;
            volumes.begin_filling(header)
        });
        let begun = begun.await;
        begun.map_err(|_| VolumeError::ShuttingDown)?
    }

    /// Replaces an empty stub whose segments can't be read for `reason`, if a whole file has the bytes. The volume
    /// needs a replica before it can give up these segments. Returns the offset of the first missing byte.
    async fn begin_whole_file(&self, placement: &Placement, length: u64, reason: String) -> Result<u64, ReplicaError> {
        let (volumes, volume, header) = (Arc::clone(&self.volumes), placement.volume, placement.header());
        let is_empty = volumes.state(volume).is_some_and(|stub| stub.committed <= VOLUME_HEADER_SIZE);
        let size = (length - VOLUME_HEADER_SIZE).min(PIECE_SIZE_MAX as u64);
        let mut has_source = false;
        for source in self.sources(placement) {
            if is_empty && !has_source && !matches!(source, Source::Segments) {
                has_source =
                    self.piece(source, placement, VOLUME_HEADER_SIZE, size).await.is_ok_and(|bytes| !bytes.is_empty());
            }
        }
        if !has_source {
            return Err(ReplicaError::Unreadable { volume, reason });
        }
        tracing::warn!(%volume, reason, "the segments of a volume can't be read; copying it from a whole file");
        volumes.remove(volume).await?;
        let begun = meridian_env::spawn_blocking(move || volumes.begin_filling(header)).await;
        Ok(begun.map_err(|_| VolumeError::ShuttingDown)??)
    }

    /// Fails unless a source has bytes after `end`, where the fenced local replica ends. Until then, the replica stays
    /// fenced, which is how `give_up_rest` recognises the file that took the appends.
    async fn check_rest(&self, placement: &Placement, end: u64, length: u64) -> Result<(), ReplicaError> {
        let (volumes, volume, mut reasons) = (Arc::clone(&self.volumes), placement.volume, Vec::new());
        let committed = meridian_env::spawn_blocking(move || volumes.commit_prefix(volume, length)).await;
        committed.map_err(|_| VolumeError::ShuttingDown)??;
        for source in self.sources(placement) {
            match self.piece(source, placement, end, (length - end).min(PIECE_SIZE_MAX as u64)).await {
                Ok(bytes) if !bytes.is_empty() => return Ok(()),
                Ok(_) => reasons.push(format!("{source:?} has only {end} bytes")),
                Err(reason) => reasons.push(reason),
            }
        }
        Err(ReplicaError::Unreadable { volume, reason: reasons.join("; ") })
    }

    /// Copies a sealed volume to this node, starting at the end of the local replica.
    async fn copy(&self, placement: &Placement, length: u64) -> Result<(), ReplicaError> {
        let Placement { volume, epoch, generation, .. } = *placement;
        if let Some(status) = self.volumes.state(volume).filter(|status| status.fenced && status.durable < length) {
            self.check_rest(placement, status.durable, length).await?;
        }
        let mut offset = self.begin_filling(placement).await?;
        self.fenced(volume, epoch);
        if offset < length && self.volumes.stubs().is_stub(volume) {
            self.take_deletes_for_stub(placement, length).await?;
            offset = match self.layouts.fill_stub(volume).await {
                Ok(()) => length,
                Err(reason) => self.begin_whole_file(placement, length, reason).await?,
            };
        }
        if offset < length {
            tracing::info!(%volume, from = offset, length, "copying a replica from the others");
            self.take_deletes(placement).await?;
        }
        let (mut reasons, mut previous) = (Vec::new(), None);
        let mut sources = self.sources(placement).into_iter().peekable();
        while offset < length {
            let Some(source) = sources.peek().copied() else {
                return Err(ReplicaError::Unreadable { volume, reason: reasons.join("; ") });
            };
            // The deletes must come from where the bytes come from. Other sources may be as empty as this copy.
            if previous.replace(source) != Some(source)
                && let Err(reason) = self.take_deletes_of(source, placement).await?
            {
                reasons.push(reason);
                sources.next();
                continue;
            }
            let (size, began) = ((length - offset).min(PIECE_SIZE_MAX as u64), Instant::now());
            let progress = match self.piece(source, placement, offset, size).await {
                Ok(bytes) => self.volumes.fill(volume, generation, offset, bytes).await.map_err(|e| e.to_string()),
                Err(reason) => Err(reason),
            };
            match progress {
                Ok(end) if end > offset => {
                    offset = end;
                    self.copy_pace.pause(began).await;
                }
                Ok(_) => {
                    reasons.push(format!("{source:?} has only {offset} bytes"));
                    sources.next();
                }
                Err(reason) => {
                    reasons.push(reason);
                    sources.next();
                    // A `fill` that fails may have kept some needles. So continue at the end of the
                    // durable data.
                    offset = self.volumes.state(volume).map_or(offset, |status| status.durable);
                }
            }
        }
        if self.is_unfinished_move(volume) {
            let taken = self.take_deletes(placement).await;
            // If all replicas have died, this file may be the last copy.
            if self.peers.directory().is_some_and(|nodes| placement.replicas().any(|node| nodes.is_live(node))) {
                taken?;
            }
        }
        Ok(self.volumes.seal_at(volume, epoch, length).await?)
    }

    /// Returns the sources in the order in which they are tried: first the other replicas of this datacenter, then the
    /// mirrors.
    pub(crate) fn sources(&self, placement: &Placement) -> Vec<Source> {
        let has_mirrors = placement.code.may_have_mirrors() && self.mirrors.get().is_some();
        let nodes = self.others(placement).into_iter().map(Source::Node);
        let is_only_holder = || self.peers.directory().is_some_and(|it| it.is_only_holder(placement.volume));
        let is_last = self.layouts.has_segments(placement.volume)
            && is_only_holder()
            && !self.volumes.data_disks().has_failed_disk();
        nodes.chain(has_mirrors.then_some(Source::Mirrors)).chain(is_last.then_some(Source::Segments)).collect()
    }

    pub(crate) async fn piece(
        &self,
        source: Source,
        placement: &Placement,
        offset: u64,
        size: u64,
    ) -> Result<Bytes, String> {
        match (source, self.mirrors.get()) {
            (Source::Node(node), _) => {
                let limits = (size as usize, self.config.timings.call_max + PIECE_GRACE);
                let range = Verb::Range { offset, length: size };
                self.peers.request(node, placement, range, &[], limits).await.map_err(|error| error.to_string())
            }
            (Source::Mirrors, Some(mirrors)) => {
                mirrors.range(placement.volume, placement.generation, offset, size as usize).await
            }
            (Source::Mirrors, None) => Err("no mirror can be read".to_owned()),
            (Source::Segments, _) => {
                self.layouts.stream_segments(placement.volume, offset, size).await.map_err(|error| error.to_string())
            }
        }
    }

    /// Applies the deletes of all complete replicas, or else of a complete mirror. An unfinished one may have none yet.
    async fn take_deletes_for_stub(&self, placement: &Placement, length: u64) -> Result<(), ReplicaError> {
        let (volume, mut reasons, mut is_known) = (placement.volume, Vec::new(), false);
        for source in self.sources(placement) {
            if is_known && !matches!(source, Source::Node(_)) {
                break;
            }
            let taken = match self.piece(source, placement, length, 1).await {
                Ok(_) => self.take_deletes_of(source, placement).await?,
                Err(reason) => Err(reason),
            };
            taken.map_or_else(|reason| reasons.push(reason), |()| is_known = true);
        }
        if is_known { Ok(()) } else { Err(ReplicaError::Unreadable { volume, reason: reasons.join("; ") }) }
    }

    /// Applies the union of the deletes of all other replicas. The mirrors are queried if no replica responds.
    async fn take_deletes(&self, placement: &Placement) -> Result<(), ReplicaError> {
        let (volume, mut reasons, mut is_known) = (placement.volume, Vec::new(), false);
        for source in self.sources(placement) {
            if is_known && source == Source::Mirrors {
                break;
            }
            match self.take_deletes_of(source, placement).await? {
                Ok(()) => is_known = true,
                Err(reason) => reasons.push(reason),
            }
        }
        if is_known { Ok(()) } else { Err(ReplicaError::Unreadable { volume, reason: reasons.join("; ") }) }
    }

    /// One message of the deletes of a source, after its first `skip`.
    pub(crate) async fn deletes_of(
        &self,
        source: Source,
        placement: &Placement,
        skip: usize,
    ) -> Result<Vec<(NeedleKey, u64)>, String> {
        let encoded = match (source, self.mirrors.get()) {
            (Source::Node(node), _) => {
                let limits = (DELETES_IN_MESSAGE_MAX * 16, self.config.timings.call_max);
                let deletes = Verb::Deletes { skip: skip as u64 };
                self.peers.request(node, placement, deletes, &[], limits).await.map_err(|error| error.to_string())
            }
            (Source::Mirrors, Some(mirrors)) => mirrors.deletes(placement.volume, placement.generation, skip).await,
            (Source::Mirrors, None) => Err("no mirror can be read".to_owned()),
            (Source::Segments, _) => {
                let volume = placement.volume;
                tracing::error!(%volume, "the only stub of a volume is lost; its deleted blobs may exist again");
                return Ok(Vec::new());
            }
        };
        decode_deletes(&encoded?).ok_or_else(|| format!("{source:?} sent no list of deletes"))
    }

    /// Fetches and applies the deletes of one source. The inner `Result` reports a failure of the source. The outer
    /// `Result` reports a failure on this node.
    async fn take_deletes_of(&self, source: Source, placement: &Placement) -> Result<Result<(), String>, ReplicaError> {
        let mut skip = 0;
        loop {
            let deletes = match self.deletes_of(source, placement, skip).await {
                Ok(deletes) => deletes,
                Err(reason) => return Ok(Err(reason)),
            };
            let count = deletes.len();
            if count > 0 {
                self.volumes.delete_all(placement.volume, &deletes).await?;
            }
            if count < DELETES_IN_MESSAGE_MAX {
                return Ok(Ok(()));
            }
            skip += count;
        }
    }
}
