//! Seals a volume on all replicas, which closes it for appends and fixes its length. Also updates the replicas that
//! missed the seal.
//!
//! The control group (the raft group that stores the datacenter's volume registry) runs three steps, each of which may
//! be repeated after a crash. First, `seal` fences the replicas, so that they accept no more appends, and returns the
//! volume's final length. Then the control group commits that length to the volume registry. Finally, `end` sends the
//! length to the replicas. A replica that was unreachable catches up with `reconcile`: it truncates any bytes beyond
//! the final length (committed-bytes-only), or copies the bytes that it is missing (see `copying`).
//!
//! Invariants: the final length includes every acknowledged append (seal-keeps-acknowledged). `protocol::sealing`
//! ensures this. No replica is truncated before the final length is committed to the registry.

use futures::future::join_all;
use meridian_types::{Epoch, NodeId, VolumeId};
use meridian_volume::{FenceReport, VolumeError};

use crate::call::Verb;
use crate::directory::{Placement, Stage};
use crate::error::{PeerError, Refusal, ReplicaError};
use crate::protocol::sealing::{Decision, FenceResponse, Sealing};
use crate::replicas::{Inner, Replicas};

impl Replicas {
    /// Fences every replica of a volume at `epoch`, so that it refuses appends of older epochs. Then decides the
    /// volume's final length (seal-keeps-acknowledged). The registry must already have raised the volume's epoch to
    /// `epoch`. `known_committed` is the greatest committed length known outside the replicas, for example by mirrors.
    ///
    /// No replica is truncated yet: the caller commits the length to the registry, and then calls `end`.
    ///
    /// # Errors
    /// `Sealing` when no complete replica responded: the volume stays *sealing*, and the caller retries.
    pub async fn seal(&self, volume: VolumeId, epoch: Epoch, known_committed: u64) -> Result<Decision, ReplicaError> {
        let inner = &self.inner;
        let placement = inner.peers.placement(volume).ok_or(ReplicaError::NoSuchVolume(volume))?;
        let placement = Placement { epoch, ..placement };
        let mut sealing = Sealing::new(epoch, placement.replicas(), known_committed);
        let responses = join_all(placement.replicas().map(|node| inner.fence_at(&placement, node))).await;
        for (node, response) in placement.replicas().zip(responses) {
            sealing.responded(node, response);
        }
        sealing.decide().map_err(|source| ReplicaError::Sealing { volume, source })
    }

    /// Sends the final length, as recorded in the registry, to every replica of a sealed volume. Returns the replicas
    /// that could not be sealed at that length. They catch up later with `reconcile`.
    ///
    /// # Errors
    /// `NoSuchVolume` unless the volume is sealed in the registry.
    pub async fn end(&self, volume: VolumeId) -> Result<Vec<(NodeId, String)>, ReplicaError> {
        let inner = &self.inner;
        let placement = inner.peers.placement(volume).ok_or(ReplicaError::NoSuchVolume(volume))?;
        let Stage::Sealed { length } = placement.stage else { return Err(ReplicaError::NoSuchVolume(volume)) };
        let ended = placement.replicas().map(|node| {
            let placement = &placement;
            async move {
                if node == inner.config.local.node {
                    return inner.end_here(placement, length).await.map_err(|error| (node, error.to_string()));
                }
                let (verb, deadline) = (Verb::End { length }, inner.config.timings.fence_max);
                let sent: Result<(), PeerError> = inner.peers.request_from(node, placement, verb, &[], deadline).await;
                sent.map_err(|error| (node, error.to_string()))
            }
        });
        Ok(join_all(ended).await.into_iter().filter_map(Result::err).collect())
    }

    /// If the volume is sealed in the registry, seals this node's replica at the final length and copies any missing
    /// bytes from the other replicas. Returns true when the replica is complete. Returns false if the volume is not
    /// sealed, or if this node has no replica of the volume in the registry. May be repeated.
    ///
    /// # Errors
    /// `Unreadable` when no other replica has the bytes; `Volume`.
    pub async fn reconcile(&self, volume: VolumeId) -> Result<bool, ReplicaError> {
        let inner = &self.inner;
        let placement = inner.peers.placement(volume).ok_or(ReplicaError::NoSuchVolume(volume))?;
        let is_here = placement.replicas().any(|node| node == inner.config.local.node);
        if !is_here || !matches!(placement.stage, Stage::Sealed { .. }) {
            return Ok(false);
        }
        self.copy_here(volume).await?;
        Ok(true)
    }

    /// Calls `reconcile` for every volume with a replica on this node. If a volume fails, the failure is logged, and
    /// the next call retries that volume.
    pub async fn reconcile_all(&self) {
        let Some(directory) = self.inner.peers.directory().cloned() else { return };
        for placement in directory.volumes_on(self.inner.config.local.node) {
            if let Err(error) = self.reconcile(placement.volume).await {
                tracing::warn!(volume = %placement.volume, %error, "a replica is not complete yet");
            }
        }
    }
}

impl Inner {
    pub(crate) async fn fence_at(&self, placement: &Placement, node: NodeId) -> FenceResponse {
        let is_live = self.peers.directory().is_none_or(|directory| directory.is_live(node));
        // Waiting for a dead node delays the seal. Until the volume is sealed, the data watermark (W_data, the time up
        // to which object bytes are replicated) can't advance (closed-before-watermark). So a node that gossip
        // considers dead gets a shorter deadline.
        let deadline = if is_live { self.config.timings.fence_max } else { self.config.timings.fence_silent_max };
        let report = if node == self.config.local.node {
            match tokio::time::timeout(deadline, self.fence_here(placement.volume, placement.epoch)).await {
                Ok(report) => report.map_err(|error| Refusal::from(&error)),
                Err(_) => return FenceResponse::Unreachable { reason: "its disk does not respond".to_owned() },
            }
        } else {
            match self.peers.request_from::<FenceReport>(node, placement, Verb::Fence, &[], deadline).await {
                Ok(report) => Ok(report),
                Err(PeerError::Refused { refusal, .. }) => Err(refusal),
                Err(error) => return FenceResponse::Unreachable { reason: error.to_string() },
            }
        };
        match report {
            Ok(FenceReport { epoch, length, committed }) => FenceResponse::Report { epoch, length, committed },
            Err(Refusal::Lost) => FenceResponse::Lost,
            Err(refusal) => FenceResponse::Incomplete { reason: refusal.to_string() },
        }
    }

    /// Makes `epoch` durable on the local replica, and stops that replica from acting as the volume's primary or
    /// secondary.
    pub(crate) async fn fence_here(&self, volume: VolumeId, epoch: Epoch) -> Result<FenceReport, VolumeError> {
        let report = self.volumes.fence_report(volume, epoch).await?;
        self.fenced(volume, epoch);
        Ok(report)
    }

    /// Seals the local replica at `length`. A replica that missed the fence is fenced first.
    pub(crate) async fn end_here(&self, placement: &Placement, length: u64) -> Result<(), VolumeError> {
        let Placement { volume, epoch, .. } = *placement;
        let status = self.volumes.state(volume).ok_or(VolumeError::NoSuchVolume(volume))?;
        if !status.sealed && !status.filling {
            self.fence_here(volume, epoch).await?;
        }
        self.volumes.seal_at(volume, epoch, length).await
    }
}

impl From<&VolumeError> for Refusal {
    fn from(error: &VolumeError) -> Self {
        match error {
            VolumeError::NoSuchVolume(volume) => Self::NoSuchVolume(*volume),
            VolumeError::WrongGeneration { current, .. } => Self::WrongGeneration { current: *current },
            VolumeError::StaleEpoch { current, requested, .. } => {
                Self::WrongEpoch { current: *current, requested: *requested }
            }
            VolumeError::Incomplete { .. } | VolumeError::Filling(_) => Self::Incomplete(error.to_string()),
            VolumeError::Lost(_) => Self::Lost,
            error if error.take_another() => Self::TakeAnother(error.to_string()),
            error => Self::Failed(error.to_string()),
        }
    }
}
