//! Handles a rollback of this datacenter's disks, and looks up the last recorded boot of other nodes
//! (rollback-detected).
//!
//! A volume registry that was restored from an older copy would issue volume ids and needle keys (the ids of the
//! records in volumes) a second time. The restored volumes would also accept appends at offsets where the mirrors
//! already hold different bytes. A *renewal* prevents both problems. It seals (permanently closes) every volume that
//! could accept appends. It also raises the counters of volume ids and needle keys above all values that may have been
//! issued since the copy was made. That time span is called the *lost period*.
//!
//! Invariants: a renewal happens once per incarnation, however often it is requested; no counter decreases
//! (ids-issued-once). The incarnation is a number that increases when the datacenter starts a new replication log, as
//! it does after a rollback.

use meridian_index::kv::{KvRead, Overlay};
use meridian_types::{DatacenterId, Epoch, FeatureLevel, Incarnation, NeedleKey, NodeId, RequestId, VolumeId};

use super::command::{Refusal, Response};
use super::error::ControlError;
use super::machine::put;
use super::records::{ControlState, FEATURE_LEVEL_KEY, PEERS, Row, RowError, VOLUMES, VolumeState, node_key, peer_key};
use super::registry::Registry;

/// How many volume ids a renewal skips. The lost period cannot have used this many ids: 65,536 full volumes would hold
/// 2 PiB.
pub(crate) const VOLUMES_SKIPPED: u32 = 1 << 16;
/// How many needle keys a renewal skips. The lost period cannot have used this many keys: at one billion keys a day,
/// that would take about eight hundred years.
pub(crate) const KEYS_SKIPPED: u64 = 1 << 48;

/// Why a renewal was not done.
pub(crate) enum RenewalFailure {
    Refused(Refusal),
    Row(RowError),
}

impl From<RowError> for RenewalFailure {
    fn from(error: RowError) -> Self {
        Self::Row(error)
    }
}

pub(crate) fn renew(
    view: &mut Overlay<'_>,
    mut state: ControlState,
    node: NodeId,
    incarnation: Incarnation,
) -> Result<Response, RenewalFailure> {
    if incarnation <= state.renewed {
        return Ok(Response::Renewed);
    }
    let volume = state.next_volume.checked_add(VOLUMES_SKIPPED).filter(|next| *next <= VolumeId::COUNTER_MAX);
    let key = state.next_key.checked_add(KEYS_SKIPPED);
    let (Some(next_volume), Some(next_key)) = (volume, key) else {
        return Err(RenewalFailure::Refused(Refusal::IdsExhausted));
    };
    for row in Row::read_all(&*view, VOLUMES)? {
        let Row::Volume(mut record) = row else { continue };
        if record.primary == node && matches!(record.state, VolumeState::Creating | VolumeState::Open) {
            record.epoch = Epoch(record.epoch.0 + 1); // seal-keeps-acknowledged: fences the old epoch
            record.state = VolumeState::Sealing;
            put(view, Row::Volume(record));
        }
    }
    state.renewed = incarnation;
    (state.next_volume, state.next_key) = (next_volume, next_key);
    state.registry_version += 1;
    put(view, Row::State(state));
    Ok(Response::Renewed)
}

impl Registry {
    /// The lowest needle key of `incarnation`, or of a later one: all needles that were written before the last renewal
    /// have lower keys. `None` if the registry has not been renewed for `incarnation` yet.
    pub(crate) fn first_key_since(&self, incarnation: Incarnation) -> Option<NeedleKey> {
        // Keys are issued in order, and only a renewal moves them into the next range of `KEYS_SKIPPED` keys.
        let first = self.state.next_key - self.state.next_key % KEYS_SKIPPED;
        (self.state.renewed >= incarnation).then_some(NeedleKey(first))
    }
}

/// What a datacenter's control group remembers of a node: the node's last boot counter (its number of starts), and the
/// last incarnation that the node has reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RememberedBoot {
    pub boot_counter: u64,
    pub incarnation: Incarnation,
}

/// Reads the datacenter's feature level from the control rows in `view`. The level determines which formats may be
/// written.
///
/// # Errors
/// `Damaged` when the row can't be read.
pub fn feature_level(view: &dyn KvRead) -> Result<FeatureLevel, ControlError> {
    match Row::read(view, FEATURE_LEVEL_KEY) {
        Ok(Some(Row::FeatureLevel(level))) => Ok(level),
        Ok(_) => Ok(FeatureLevel::default()),
        Err(error) => Err(ControlError::Damaged { reason: error.to_string() }),
    }
}

/// The highest log incarnation that any node of the peer `datacenter` has reported.
///
/// # Errors
/// `Damaged` when a row can't be read.
pub fn remembered_incarnation(view: &dyn KvRead, datacenter: DatacenterId) -> Result<Incarnation, ControlError> {
    let rows = Row::read_all(view, PEERS).map_err(|error| ControlError::Damaged { reason: error.to_string() })?;
    let named = rows.into_iter().filter_map(|row| match row {
        Row::Peer(peer) if peer.datacenter == datacenter => Some(peer.incarnation),
        _ => None,
    });
    Ok(named.max().unwrap_or(Incarnation(0)))
}

/// Looks up the last recorded boot of a node. `view` holds the control rows of datacenter `own`. The node may belong to
/// `own` or to another datacenter.
///
/// # Errors
/// `Damaged` when a row can't be read.
pub fn remembered_boot(
    view: &dyn KvRead,
    own: DatacenterId,
    (datacenter, node): (DatacenterId, NodeId),
) -> Result<Option<RememberedBoot>, ControlError> {
    let key = if datacenter == own { node_key(node) } else { peer_key(datacenter, node) };
    let row = Row::read(view, &key).map_err(|error| ControlError::Damaged { reason: error.to_string() })?;
    Ok(match row {
        Some(Row::Node(node)) => Some(RememberedBoot { boot_counter: node.boot_counter, incarnation: Incarnation(0) }),
        Some(Row::Peer(peer)) => {
            Some(RememberedBoot { boot_counter: peer.boot_counter, incarnation: peer.incarnation })
        }
        _ => None,
    })
}

/// The session of the last recorded boot of a node of this datacenter. No two boots have the same.
///
/// # Errors
/// `Damaged` when the row can't be read.
pub fn remembered_session(view: &dyn KvRead, node: NodeId) -> Result<Option<RequestId>, ControlError> {
    let row = Row::read(view, &node_key(node)).map_err(|error| ControlError::Damaged { reason: error.to_string() })?;
    Ok(if let Some(Row::Node(node)) = row { Some(node.session) } else { None })
}
