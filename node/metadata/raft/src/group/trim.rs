//! Keeps the raft log small.
//!
//! openraft's own trim policy is disabled, because it trims entries that a member still needs. A log is trimmed once
//! enough entries or bytes have been appended since the last trim. An entry can be 3 MiB, so a limit on the number of
//! entries alone would let the log grow to gigabytes. openraft trims only what a snapshot covers. So each trim first
//! takes a snapshot, which is cheap because it is only a view of the store.
//!
//! Invariants: if a member of the group is responding to heartbeats or is being sent a snapshot, the entries that this
//! member needs are kept (held), up to a total size of `HELD_BYTES_MAX`. The leader requests that the other voters keep
//! these entries too, because any voter may become the next leader. The trim task does not wake while the group is
//! idle.

use std::sync::Arc;
use std::time::Duration;

use meridian_types::NodeId;
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;

use crate::group::network::Network;
use crate::group::preferred_leader::HEARTBEATS_FRESH;
use crate::storage::copies::Copies;
use crate::storage::log_size::LogSize;
use crate::storage::types::Raft;

/// The interval at which a trim is retried while entries are held for a member. At the same interval, the leader again
/// requests that the other voters hold these entries.
const HELD_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum bytes of log that are held for a member. A member that needs more is sent a new snapshot.
const HELD_BYTES_MAX: u64 = 4 << 30;

/// Trims the log of a group whenever a trim is due. Ends when the group stops.
pub(crate) async fn run(raft: Raft, size: Arc<LogSize>, copies: Arc<Copies>, network: Network, heartbeat: Duration) {
    let group = network.group;
    // `due`: the number of entries that the pending trim keeps. `held_bytes`: the bytes appended since the last
    // complete trim. A trim is incomplete if it keeps entries that a member still needs.
    let (mut due, mut held_bytes) = (None, 0);
    loop {
        let is_held = copies.drop_idle() || due.is_some();
        tokio::select! {
            () = size.reached.notified() => {}
            () = copies.changed.notified() => {}
            () = tokio::time::sleep(HELD_INTERVAL), if is_held => {}
        }
        if let Some((bytes, kept)) = size.take_due() {
            (due, held_bytes) = (Some(kept), held_bytes + bytes);
        }
        let followers = Followers::of(&raft, heartbeat);
        let needed =
            copies.needed_behind().into_iter().chain(followers.as_ref().and_then(|known| known.all_have)).min();
        let needed = needed.filter(|_| held_bytes <= HELD_BYTES_MAX);
        if held_bytes > HELD_BYTES_MAX {
            tracing::warn!(%group, held_bytes, "trimming entries that a member needs; the member will get a snapshot");
            copies.clear();
        }
        if let Some(kept) = due {
            match trim(&raft, kept, needed).await {
                Ok(true) => (due, held_bytes) = (None, 0),
                Ok(false) => {}
                Err(reason) => {
                    tracing::debug!(%group, reason, "log trimming has stopped");
                    return;
                }
            }
        }
        if let (Some(index), Some(Followers { voters, .. })) = (needed, followers)
            && (due.is_some() || copies.checkpoint().is_some())
        {
            futures::future::join_all(voters.into_iter().map(|voter| network.hold_log(voter, index, heartbeat))).await;
        }
    }
}

/// Removes the applied entries, except for the last `kept`. Entries after the index `needed` are never removed. Returns
/// false if `needed` limited the trim.
async fn trim(raft: &Raft, kept: u64, needed: Option<u64>) -> Result<bool, String> {
    let mut metrics = raft.data_metrics();
    let Some(target) = metrics.borrow_watched().last_applied else { return Ok(true) };
    raft.trigger().snapshot().await.map_err(|error| error.to_string())?;
    while metrics.borrow_watched().snapshot < Some(target) {
        metrics.changed().await.map_err(|_| "the group stopped".to_owned())?;
    }
    let wanted = target.index.saturating_sub(kept);
    let to = needed.map_or(wanted, |needed| needed.min(wanted));
    raft.trigger().purge_log(to).await.map_err(|error| error.to_string())?;
    Ok(to == wanted)
}

/// What a leader knows of the other members.
struct Followers {
    /// The last entry that all responding members have.
    all_have: Option<u64>,
    voters: Vec<NodeId>,
}

impl Followers {
    /// Returns `None` if this node is not the leader.
    fn of(raft: &Raft, heartbeat: Duration) -> Option<Self> {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let (matched, replied) = (metrics.replication.as_ref()?, metrics.heartbeat.as_ref()?);
        let responds = |id: &u64| {
            let replied = replied.get(id).and_then(|replied| replied.as_ref());
            *id != metrics.id && replied.is_some_and(|replied| replied.elapsed() <= heartbeat * HEARTBEATS_FRESH)
        };
        let matched = matched.iter().filter(|(id, _)| responds(id)).filter_map(|(_, matched)| matched.as_ref());
        let voters = metrics.membership_config.membership().voter_ids().filter(|id| *id != metrics.id);
        Some(Self {
            all_have: matched.map(|matched| matched.index).min(),
            voters: voters.filter_map(|id| u32::try_from(id).ok()).map(NodeId).collect(),
        })
    }
}
