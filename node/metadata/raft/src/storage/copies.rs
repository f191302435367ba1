//! Tracks snapshot transfers, which are called "copies" here. A member receives a copy of the group's state when it
//! needs entries that were already trimmed from the log. This module also retains the log for such members.
//!
//! A copy is read in parts from one checkpoint, which is a point-in-time view of the state (see `snapshot`). The sender
//! keeps the checkpoint, and the receiver keeps the parts that it has received, so a copy resumes after a broken link.
//! After a change of leader, the rows that have arrived are compared with the new checkpoint.
//! Entries after the checkpoint stay in the log until the receiver has them. The leader also asks the other voters to
//! keep these entries, because any voter may become the next leader.
//!
//! Invariants: a group sends one checkpoint and receives one copy at a time. As long as a checkpoint exists,
//! overwritten rows of all groups stay on disk, so a copy that is idle for `IDLE_MAX` is dropped. A part's rows are
//! used only after its checksum is verified. A part may leave rows out only in response to digests of the rows that are
//! there now.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_store::{GroupId, Store};
use meridian_wire::raft::StatePart;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::storage::record::Extent;
use crate::storage::snapshot::{Rows, SnapshotError, add_rows, checksum, digests};
use crate::storage::states::{StatesInstallation, StatesView};
use crate::storage::types::SnapshotMeta;

/// How long a copy may make no progress before both sides drop it.
const IDLE_MAX: Duration = Duration::from_secs(600);
/// How long a voter retains its log entries after the leader last asked it to keep them.
const HOLD_MAX: Duration = Duration::from_secs(60);

/// A group's state at one point in time, with a unique id.
#[derive(Clone)]
pub(crate) struct Checkpoint {
    pub id: u64,
    pub view: StatesView,
    pub extent: Extent,
    pub meta: SnapshotMeta,
}

/// The snapshot transfers of one group that are in progress on this node.
#[derive(Default)]
pub(crate) struct Copies {
    outgoing: Mutex<Option<Outgoing>>,
    incoming: Mutex<Option<Incoming>>,
    /// The leader's request to keep the log (the "log hold"). It consists of the index after which entries must be
    /// kept, and the time when the request arrived.
    hold: Mutex<Option<(u64, Instant)>>,
    /// Notified when a copy begins, or when the leader requests this voter to keep its log.
    pub changed: Notify,
}

struct Outgoing {
    checkpoint: Checkpoint,
    /// The members that receive the checkpoint, each with the last key that it has received.
    members: BTreeMap<u64, Bytes>,
    used: Instant,
}

struct Incoming {
    checkpoint: u64,
    /// The term of the leader that sends it.
    term: u64,
    /// The last reply for this checkpoint had digests.
    has_digests: bool,
    /// The last key that has arrived.
    after: Bytes,
    /// Up to this key, the installation may have rows of earlier checkpoints.
    older_through: Bytes,
    /// The size of the rows that have arrived.
    bytes: u64,
    installation: StatesInstallation,
    used: Instant,
}

/// The result of receiving a part.
pub(crate) enum Taken {
    /// The next part begins after the key `after`. See `StateReply::digests`.
    Part {
        after: Bytes,
        digests: Bytes,
    },
    Whole(StatesInstallation),
}

impl Copies {
    /// The checkpoint of the copy in progress.
    pub fn checkpoint(&self) -> Option<Checkpoint> {
        self.outgoing.lock().as_ref().map(|outgoing| outgoing.checkpoint.clone())
    }

    /// Records that a member is receiving `checkpoint`, and has received it up to the key `after`.
    pub fn sending(&self, checkpoint: &Checkpoint, member: u64, after: &Bytes) {
        let mut outgoing = self.outgoing.lock();
        match &mut *outgoing {
            Some(known) if known.checkpoint.id == checkpoint.id => {
                known.members.insert(member, after.clone());
                known.used = Instant::now();
            }
            _ => {
                let members = [(member, after.clone())].into();
                *outgoing = Some(Outgoing { checkpoint: checkpoint.clone(), members, used: Instant::now() });
                self.changed.notify_one();
            }
        }
    }

    /// The last key that a member has received in the copy that is in progress.
    pub fn last_key(&self, member: u64) -> Option<Bytes> {
        self.outgoing.lock().as_ref()?.members.get(&member).cloned()
    }

    /// Records that a member has received the whole state.
    pub fn sent(&self, member: u64) {
        let mut outgoing = self.outgoing.lock();
        if let Some(known) = &mut *outgoing {
            known.members.remove(&member);
            if known.members.is_empty() {
                *outgoing = None;
            }
        }
    }

    /// Accepts a part of a copy. A part that does not begin where the previous one ended is refused, and the result
    /// names the correct position. Only the rows of the first `states` states are kept. Blocks.
    ///
    /// # Errors
    /// `Checksum` and `CutShort` for a part that was damaged in transit, `Store` when the store fails. `Deposed` if
    /// a leader of a later term than `term` is sending.
    pub fn take(
        &self,
        store: &Store,
        (group, states): (GroupId, u32),
        (part, term): (&StatePart, u64),
    ) -> Result<Taken, SnapshotError> {
        if checksum(&part.rows, &part.kept) != part.crc32c {
            return Err(SnapshotError::Checksum);
        }
        let mut incoming = self.incoming.lock();
        if incoming.as_ref().is_some_and(|known| term < known.term) {
            return Err(SnapshotError::Deposed);
        }
        let mut copy = match incoming.take().filter(|known| known.installation.states() == states) {
            Some(known) if known.checkpoint == part.checkpoint => known,
            Some(known) => {
                tracing::info!(%group, "a snapshot continues from another checkpoint");
                let older_through = known.older_through.max(known.after);
                Incoming {
                    checkpoint: part.checkpoint,
                    has_digests: false,
                    after: Bytes::new(),
                    older_through,
                    ..known
                }
            }
            None => {
                self.changed.notify_one();
                tracing::info!(%group, "receiving a snapshot");
                let (checkpoint, installation) = (part.checkpoint, StatesInstallation::begin(store, group, states)?);
                let (after, older_through, has_digests) = Default::default();
                Incoming {
                    checkpoint,
                    term,
                    has_digests,
                    after,
                    older_through,
                    bytes: 0,
                    installation,
                    used: Instant::now(),
                }
            }
        };
        (copy.term, copy.used) = (term, Instant::now());
        if part.after == copy.after && (part.kept.is_empty() || copy.has_digests) {
            let rows = Rows { encoded: part.rows.clone(), kept: part.kept.clone(), last: part.last };
            let through = add_rows(&mut copy.installation, &copy.after, &rows, copy.after < copy.older_through)?;
            copy.after = Bytes::copy_from_slice(&through);
            copy.bytes += part.rows.len() as u64;
            if part.last {
                tracing::info!(%group, bytes = copy.bytes, "received a snapshot");
                return Ok(Taken::Whole(copy.installation));
            }
        }
        let (after, has_older) = (copy.after.clone(), copy.after < copy.older_through);
        let digests = if has_older { digests(&mut copy.installation, copy.checkpoint, &after)? } else { Bytes::new() };
        copy.has_digests = !digests.is_empty();
        *incoming = Some(copy);
        Ok(Taken::Part { after, digests })
    }

    /// Drops the rows that have arrived.
    pub fn drop_incoming(&self) {
        *self.incoming.lock() = None;
    }

    /// Records that the leader needs this voter's log entries after `index`.
    pub fn hold(&self, index: u64) {
        *self.hold.lock() = Some((index, Instant::now()));
        self.changed.notify_one();
    }

    /// The index after which log entries must be kept for a copy. `None` if no member is known to need entries.
    pub fn needed_behind(&self) -> Option<u64> {
        let held = self.hold.lock().map(|(index, _)| index);
        let sent = self.checkpoint().map(|checkpoint| checkpoint.meta.last_log_id.map_or(0, |last| last.index));
        held.into_iter().chain(sent).min()
    }

    /// Drops copies and log holds that have been idle too long. Returns whether any are left.
    pub fn drop_idle(&self) -> bool {
        let keep = |used: &Instant, age_max: Duration| used.elapsed() < age_max;
        let (mut outgoing, mut incoming, mut hold) = (self.outgoing.lock(), self.incoming.lock(), self.hold.lock());
        outgoing.take_if(|outgoing| !keep(&outgoing.used, IDLE_MAX));
        incoming.take_if(|incoming| !keep(&incoming.used, IDLE_MAX));
        hold.take_if(|(_, since)| !keep(since, HOLD_MAX));
        outgoing.is_some() || incoming.is_some() || hold.is_some()
    }

    /// Drops all copies and the log hold. Called when the retained log has grown too large, and when the group stops.
    pub fn clear(&self) {
        (*self.outgoing.lock(), *self.incoming.lock(), *self.hold.lock()) = (None, None, None);
    }
}
