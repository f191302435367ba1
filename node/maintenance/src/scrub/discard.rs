//! Deletes needles that are damaged in every copy (`meridian volume discard-damaged`). Mirrors wait for such a needle,
//! and reclaim waits for the mirrors, so deleting its object does not remove it.
//!
//! Invariant: a needle is deleted only after a repair has failed, before and after which every node has responded.

use futures::future::join_all;
use meridian_replicas::{KEYS_IN_CALL_MAX, Replicas};
use meridian_replication::reason_of;
use meridian_types::VolumeId;
use meridian_wire::call;
use meridian_wire::replication::StatusRequest;

use crate::needle_objects::fid_prefix;
use crate::scrub::Scrub;

/// Returns the number of deleted needles. Leaves a mirror alone, because it gets the deletes of its volume.
///
/// # Errors
/// The reason, if a node does not respond or a delete fails.
pub(super) async fn discard_damaged(scrub: &Scrub, replicas: &Replicas, volume: VolumeId) -> Result<u64, String> {
    let damaged = || scrub.local.volumes.state(volume).filter(|it| !it.mirror).map_or_else(Vec::new, |it| it.damaged);
    let before = damaged();
    if before.is_empty() {
        return Ok(0);
    }
    all_respond(scrub).await?;
    replicas.repair(volume).await;
    all_respond(scrub).await?;
    let left = damaged().into_iter().filter(|range| before.contains(range));
    let needles: Vec<_> = left.filter_map(|range| range.key).take(KEYS_IN_CALL_MAX).collect();
    for needle in &needles {
        let (needle, object) = (fid_prefix(volume, *needle), scrub.objects.object_of((volume, *needle)));
        tracing::error!(%volume, needle, ?object, "a damaged needle is discarded");
    }
    let count = needles.len() as u64;
    replicas.delete_all(volume, needles, 0).await.map(|()| count).map_err(|error| error.to_string())
}

async fn all_respond(scrub: &Scrub) -> Result<(), String> {
    let siblings = scrub.peers.siblings().iter().map(|it| (it.name.to_string(), it.client()));
    let links = scrub.peers.sources().all().into_iter().flat_map(|source| source.links_in_turn());
    let nodes: Vec<_> = siblings.chain(links.map(|it| (it.peer.name.to_string(), it.client()))).collect();
    let mut requests = Vec::new();
    for (name, mut client) in nodes {
        let request = StatusRequest { caller: scrub.local.caller(), ..StatusRequest::default() };
        let deadline = scrub.local.config.limits.call_deadline;
        requests.push(async move {
            let reply = call(deadline, request, |request| async move { client.status(request).await }).await;
            reply.map(drop).map_err(|it| format!("{name} may have a copy, and does not respond: {}", reason_of(&it)))
        });
    }
    join_all(requests).await.into_iter().collect()
}
