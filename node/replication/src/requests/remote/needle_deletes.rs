//! Forwards a local client's request to delete a needle. The request goes to the datacenter that owns the needle's
//! volume. The mirrors of the volume in other datacenters fetch the delete later (`delete_sets`).
//!
//! Invariant: a delete succeeds only if every node of the owning datacenter has responded, because any of them may hold
//! a replica.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, join_all};
use http::StatusCode;
use meridian_object::ForeignError;
use meridian_replicas::{PeerClient, PeerError};
use meridian_types::{Fid, NodeId};
use meridian_volume::VolumeError;

use crate::peers::{Source, delete_path};
use crate::requests::Remote;

/// Deadline of one delete at one node.
const DELETE_DEADLINE: Duration = Duration::from_secs(5);
/// A delete fails if its mirror moves this many times meanwhile.
const MOVES_MAX: usize = 3;

/// The combined responses of a datacenter's nodes.
#[derive(Debug)]
struct DeleteOutcome {
    /// Some node had the needle.
    deleted: bool,
    /// Why a node could not be reached.
    failed: Option<String>,
}

impl Remote {
    pub(crate) async fn delete_needle_at_owner(&self, fid: Fid) -> Result<(), ForeignError> {
        let owner = fid.volume.datacenter();
        if self.peers.is_forgotten(owner) {
            return self.delete_at_survivors(fid).await;
        }
        let source = self.peers.sources().get(owner);
        let source = source.ok_or_else(|| ForeignError::NotFound { reason: format!("no datacenter {owner}") })?;
        match delete_in(&source, fid).await {
            DeleteOutcome { failed: Some(reason), .. } => {
                Err(ForeignError::Unreachable { datacenter: source.peer.name.to_string(), reason })
            }
            DeleteOutcome { deleted: true, .. } => Ok(()),
            DeleteOutcome { .. } => Err(ForeignError::NotFound { reason: "its owner has no such needle".to_owned() }),
        }
    }

    /// Deletes a needle in every mirror of a volume whose datacenter was forgotten.
    async fn delete_at_survivors(&self, fid: Fid) -> Result<(), ForeignError> {
        let unreachable = |datacenter, reason| ForeignError::Unreachable { datacenter, reason };
        let own = self.delete_in_own_files(fid).await;
        own.map_err(|reason| unreachable(self.local.config.datacenter_name.to_string(), reason))?;
        let others = self.peers.sources().all();
        for (outcome, source) in join_all(others.iter().map(|source| delete_in(source, fid))).await.iter().zip(&others)
        {
            if let Some(reason) = &outcome.failed {
                return Err(unreachable(source.peer.name.to_string(), reason.clone()));
            }
        }
        Ok(())
    }

    /// Deletes a needle in this datacenter's mirror and, while that moves, in the files of its former holders
    /// (`old-mirror-counts`). A move that begins after the last check gets the delete from its source.
    async fn delete_in_own_files(&self, fid: Fid) -> Result<(), String> {
        let current = || self.local.control.mirroring().mirror_node(fid.volume).unwrap_or(self.local.node());
        for _ in 0..MOVES_MAX {
            let holder = current();
            let former = self.peers.former_holders().remove(&fid.volume).into_iter().flatten();
            let former: Vec<NodeId> = former.filter(|node| self.peers.length_at(*node, fid.volume).is_some()).collect();
            for node in former.into_iter().chain([holder]) {
                self.delete_on(node, fid).await?;
            }
            self.local.control.catch_up().await.map_err(|error| error.to_string())?;
            if current() == holder {
                return Ok(());
            }
        }
        Err(format!("the mirror of volume {} is moving", fid.volume))
    }

    /// Deletes a needle in this datacenter's mirror of its volume, if there is one. Idempotent.
    pub async fn delete_in_mirror(&self, fid: Fid) -> Result<(), String> {
        let Some((node, _)) = self.peers.mirror_here(fid.volume) else { return Ok(()) };
        self.delete_on(node, fid).await
    }

    async fn delete_on(&self, node: NodeId, fid: Fid) -> Result<(), String> {
        if node == self.local.node() {
            return match self.layout.delete(fid).await {
                Ok(()) | Err(VolumeError::NoSuchNeedle(_) | VolumeError::NoSuchVolume(_)) => Ok(()),
                Err(error) => Err(error.to_string()),
            };
        }
        let Some(sibling) = self.peers.siblings().get(node) else {
            return Err(format!("node {node} is not known here"));
        };
        match sibling.bulk.delete(&delete_path(fid), DELETE_DEADLINE).await {
            Ok(()) | Err(PeerError::Status { status: StatusCode::NOT_FOUND, .. }) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }
}

async fn delete_in(source: &Source, fid: Fid) -> DeleteOutcome {
    let is_owner = source.peer.id == fid.volume.datacenter();
    let path = delete_path(fid) + if is_owner { "?owner" } else { "" };
    let delete = |bulk: Arc<PeerClient>| {
        let path = &path;
        async move { bulk.delete(path, DELETE_DEADLINE).await }
    };
    let links = source.links_in_turn();
    let first = join_all(links.iter().map(|link| delete(Arc::clone(&link.bulk)))).await;
    // A node without the needle may have copied it before its source deleted it. A later copy includes the delete.
    let not_yet = if is_owner { StatusCode::CONFLICT } else { StatusCode::NOT_FOUND };
    let second = links.iter().zip(first).map(|(link, response)| match response {
        Err(PeerError::Status { status, .. }) if status == not_yet => Either::Left(delete(Arc::clone(&link.bulk))),
        response => Either::Right(std::future::ready(response)),
    });
    combine(join_all(second).await)
}

fn combine(responses: Vec<Result<(), PeerError>>) -> DeleteOutcome {
    let mut combined = DeleteOutcome { deleted: responses.iter().any(Result::is_ok), failed: None };
    let is_missing = |response| matches!(response, &Err(PeerError::Status { status: StatusCode::NOT_FOUND, .. }));
    let has_whole_copy = combined.deleted || responses.iter().any(is_missing);
    for response in responses {
        match response {
            Ok(()) | Err(PeerError::Status { status: StatusCode::NOT_FOUND, .. }) => {}
            // A missing or unfinished copy gets the delete from a whole one (deletes-travel-first).
            Err(PeerError::Status { status: StatusCode::CONFLICT, .. }) if has_whole_copy => {}
            Err(error) => combined.failed = Some(error.to_string()),
        }
    }
    combined
}
