//! Reads needles (the blobs in a volume), from the local replica if possible, and otherwise from another node. If that
//! node is slow, the same request is also sent to the next replica.
//!
//! Invariants: bytes that fail their checksum are never returned. The needle is read from another replica instead, and
//! the local replica is repaired. Only a replica that has all needles of its volume can report that a needle does not
//! exist.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use meridian_types::{Fid, NodeId, VolumeId};
use meridian_volume::{ReplicaRole, VolumeError, VolumeLayout, VolumeStatus};

use crate::call::Verb;
use crate::directory::{Placement, Stage};
use crate::error::{PeerError, Refusal, ReplicaError};
use crate::peers::SMALL_RESPONSE_SIZE_MAX;
use crate::replicas::{Inner, Replicas};

impl Replicas {
    /// Returns the given `range` of a needle's data, after verifying the checksum.
    ///
    /// # Errors
    /// `is_no_such_needle` is true if the needle certainly does not exist, and also for a wrong cookie. After other
    /// errors, try another datacenter or retry later.
    pub async fn read(&self, fid: Fid, range: Range<u32>) -> Result<Bytes, ReplicaError> {
        let inner = &self.inner;
        let error = match inner.volumes.read(fid, range.clone()).await {
            Ok(bytes) => return Ok(bytes),
            Err(error) => error,
        };
        let is_final = matches!(error, VolumeError::NoSuchNeedle(_) | VolumeError::RangeOutside { .. });
        let placement = inner.elsewhere(fid, &error);
        // Boxed, so that the future of a local read stays small.
        let from_segments = || Box::pin(inner.layouts.read_needle(fid, range.clone()));
        if matches!(error, VolumeError::Stub(_))
            || (inner.layouts.wants_stub(fid.volume) && (placement.is_some() || !is_final))
        {
            return Ok(from_segments().await?);
        }
        let Some(placement) = placement else {
            // A mirror that is being filled again does not know which needles exist.
            let may_exist = !is_final || inner.volumes.state(fid.volume).is_some_and(|status| !has_all(&status));
            let is_in_segments = may_exist && inner.layouts.is_returning(fid.volume);
            return if is_in_segments { Ok(from_segments().await?) } else { Err(error.into()) };
        };
        let Range { start, end } = range;
        let verb = Verb::Read { key: fid.key, cookie: fid.cookie, start, end };
        let bytes = match Box::pin(inner.request_hedged(fid, &placement, verb, range.len())).await {
            Err(ReplicaError::Unreadable { .. }) if inner.layouts.has_segments(fid.volume) => from_segments().await?,
            outcome => outcome?,
        };
        if bytes.len() != range.len() {
            let reason = format!("received {} bytes, expected {}", bytes.len(), range.len());
            return Err(ReplicaError::Unreadable { volume: fid.volume, reason });
        }
        if let VolumeError::CorruptNeedle { .. } | VolumeError::MaybeDamaged(_) = error {
            let replicas = self.clone();
            self.inner.workers.task("repair after a read", async move { _ = replicas.repair(fid.volume).await });
        }
        Ok(bytes)
    }

    /// Returns the first `size_max` bytes of a needle's data, or all of the data if it is shorter, with the checksum
    /// verified. Also returns the full size of the data.
    ///
    /// # Errors
    /// As `read`.
    pub async fn read_prefix(&self, fid: Fid, size_max: u32) -> Result<(Bytes, u32), ReplicaError> {
        if !self.inner.is_unfinished_move(fid.volume)
            && let Ok(found) = self.inner.layouts.read_prefix(fid, size_max).await
        {
            return Ok(found);
        }
        let length = self.needle_size(fid).await?;
        Ok((self.read(fid, 0..length.min(size_max)).await?, length))
    }

    /// Returns the size of a needle's data in bytes, after checking its cookie.
    ///
    /// # Errors
    /// As `read`.
    pub async fn needle_size(&self, fid: Fid) -> Result<u32, ReplicaError> {
        let may_miss_deletes = self.inner.is_unfinished_move(fid.volume);
        let error = match self.inner.layouts.needle_size(fid).await {
            Ok(_) if may_miss_deletes => VolumeError::Filling(fid.volume),
            Ok(size) => return Ok(size),
            Err(error) => error,
        };
        let Some(placement) = self.inner.elsewhere(fid, &error) else { return Err(error.into()) };
        let verb = Verb::Size { key: fid.key, cookie: fid.cookie };
        let response = self.inner.request_hedged(fid, &placement, verb, SMALL_RESPONSE_SIZE_MAX).await?;
        serde_json::from_slice(&response)
            .map_err(|error| ReplicaError::Unreadable { volume: fid.volume, reason: error.to_string() })
    }

    /// Whether this node can read the volume up to `end_offset`.
    pub fn is_here(&self, volume: VolumeId, end_offset: u64) -> bool {
        self.inner.volumes.state(volume).is_some_and(|state| state.committed >= end_offset && !state.space.is_stub)
    }
}

impl Inner {
    /// Called after a local read has failed with `error`. If another replica may succeed, returns the volume's
    /// placement, which names the nodes that have replicas.
    fn elsewhere(&self, fid: Fid, error: &VolumeError) -> Option<Placement> {
        let status = self.volumes.state(fid.volume);
        if status.as_ref().is_some_and(|status| !status.role.is_replicated()) {
            // A sole replica or a mirror has no other copy in this datacenter.
            return None;
        }
        let useless = match error {
            VolumeError::NoSuchNeedle(_) => status.is_some_and(|status| has_all(&status)),
            VolumeError::RangeOutside { .. } => true,
            _ => false,
        };
        if useless { None } else { self.peers.placement(fid.volume) }
    }

    /// Requests the data from the other replicas in turn. The next replica is called when the previous one fails or is
    /// slow. Returns the first valid response.
    async fn request_hedged(
        &self,
        fid: Fid,
        placement: &Placement,
        verb: Verb,
        size_max: usize,
    ) -> Result<Bytes, ReplicaError> {
        if placement.stage == Stage::Dropped {
            return Err(ReplicaError::NoSuchNeedle(fid));
        }
        let timings = self.config.timings;
        let mut next = self.others(placement).into_iter();
        let mut requested = FuturesUnordered::new();
        let mut reasons = Vec::new();
        let request = |node: NodeId| async move {
            self.peers.request(node, placement, verb, &[], (size_max, timings.call_max)).await
        };
        requested.extend(next.next().map(request));
        loop {
            let wait = if next.len() > 0 { timings.hedge_after } else { timings.call_max + Duration::from_secs(1) };
            match tokio::time::timeout(wait, requested.next()).await {
                Ok(Some(Ok(bytes))) => return Ok(bytes),
                Ok(Some(Err(PeerError::Refused { refusal: Refusal::NoSuchNeedle, .. }))) => {
                    return Err(ReplicaError::NoSuchNeedle(fid));
                }
                Ok(Some(Err(error))) => {
                    reasons.push(error.to_string());
                    requested.extend(next.next().map(request));
                }
                Ok(None) => {
                    if reasons.is_empty() {
                        reasons.push("it has no other replica".to_owned());
                    }
                    return Err(ReplicaError::Unreadable { volume: fid.volume, reason: reasons.join("; ") });
                }
                Err(_) => requested.extend(next.next().map(request)),
            }
        }
    }
}

/// Whether the replica is complete. If a needle is missing from a complete replica, the needle does not exist.
pub(crate) fn has_all(status: &VolumeStatus) -> bool {
    match status.role {
        ReplicaRole::Sole => true,
        ReplicaRole::Mirror => false,
        ReplicaRole::Primary => !status.filling && (status.sealed || status.committed == status.durable),
        ReplicaRole::Secondary => !status.filling && status.sealed,
    }
}
