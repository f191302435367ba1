//! Volumes for blobs with a time to live (TTL). Such a volume is dropped as a whole, without a delete for each blob.
//!
//! Each volume is created for one TTL. A client first requests a fid (the id of a new blob) in the volume, and then
//! writes the blob. Two times are fixed at the volume's creation: when it stops assigning fids, and when it expires.
//! Once no more blobs can be written, the volume's primary replica seals it (closes it for appends). After the volume
//! has expired, the leader of the control group (the raft group that stores the volume registry) drops it. Other
//! datacenters then drop their mirrors (`dropped_volumes`).
//!
//! Invariants:
//! - No blob expires after its volume. `node/objects/blobs` refuses a write that would violate this, so the guarantee
//!   does not depend on synchronized clocks.
//! - A volume is dropped only some time after its expiry, because the clocks of nodes differ. The leader gets the
//!   current time by issuing a new timestamp. A node whose clock is not trusted can't issue timestamps, so it drops
//!   nothing.
//! - A node deletes a file only after a committed row orders the deletion (`rows-delete-files`).
//! - The volumes that still assign fids have at most `TTLS_MAX` different TTLs.

use std::collections::BTreeSet;

use meridian_index::kv::Overlay;
use meridian_types::{Timestamp, VolumeId, WriteCode};
use serde::{Deserialize, Serialize};

use super::command::{Refusal, Response};
use super::dropped_volumes::drop_volume;
use super::machine::{Failure, read_volume};
use super::records::{ControlState, EXPIRIES, Row, VolumeRecord, VolumeState, copy_key, expiry_key};
use super::registry::Registry;
use super::repair_rows::{check_count, committed};

/// Maximum number of different TTLs in use at once. Each TTL needs an open volume on every node that assigns fids.
pub const TTLS_MAX: usize = 100;
/// The longest time to live, 50 years. A limit is needed because timestamps can't represent times after 2163.
pub const TTL_MS_MAX: u64 = 50 * 365 * 24 * 3600 * 1000;
/// A volume assigns fids only for a limited period after its creation. That period is its TTL divided by
/// `ASSIGNED_SHARE`, but at least `ASSIGNED_MS_MIN`. The period is short so that the space of a blob is freed soon
/// after the blob expires.
const ASSIGNED_SHARE: u64 = 4;
const ASSIGNED_MS_MIN: u64 = 10_000;
/// How long a client has to write a blob after its fid was assigned. This is the lifetime of the write token that
/// `/dir/assign` returns with the fid. If the blob's TTL is shorter, the TTL is the limit.
const WRITTEN_MS_MAX: u64 = 10 * 60 * 1000;
/// A volume is dropped this long after its expiry. This is twenty times the clock skew that is tolerated by default.
const DROPPED_AFTER_MS: u64 = 10_000;

/// The kind of data that a volume accepts: a replica code and an optional time to live.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct VolumeClass {
    pub(crate) code: WriteCode,
    /// The time to live of its blobs; `None` for objects, and for blobs that do not expire.
    pub(crate) ttl_ms: Option<u64>,
}

impl From<WriteCode> for VolumeClass {
    fn from(code: WriteCode) -> Self {
        Self { code, ttl_ms: None }
    }
}

/// The times at which a volume of expiring blobs stops assigning fids and expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeExpiry {
    pub volume: VolumeId,
    /// The time to live of its blobs.
    pub ttl_ms: u64,
    /// The volume's fids are assigned before this time.
    pub assigned_until: Timestamp,
    /// No blob in it expires later.
    pub expires: Timestamp,
}

impl VolumeExpiry {
    fn new(volume: VolumeId, ttl_ms: u64, created: Timestamp) -> Self {
        let assigned_until = created.plus_ms((ttl_ms / ASSIGNED_SHARE).max(ASSIGNED_MS_MIN));
        let expires = assigned_until.plus_ms(ttl_ms.min(WRITTEN_MS_MAX)).plus_ms(ttl_ms);
        Self { volume, ttl_ms, assigned_until, expires }
    }

    /// Whether a blob with this time to live can be written now.
    pub fn takes(&self, ttl_ms: u64, now: Timestamp) -> bool {
        ttl_ms <= self.ttl_ms && now.plus_ms(ttl_ms) <= self.expires
    }

    pub(crate) fn is_over(&self, now: Timestamp) -> bool {
        now >= self.expires.plus_ms(DROPPED_AFTER_MS)
    }
}

impl Registry {
    pub(crate) fn class_of(&self, record: &VolumeRecord) -> VolumeClass {
        VolumeClass { code: record.write_code(), ttl_ms: self.expiries.get(&record.id).map(|expiry| expiry.ttl_ms) }
    }

    /// Whether new fids may still be assigned in a volume. This checks only `assigned_until`, not the volume's state.
    pub(crate) fn is_assigned(&self, volume: VolumeId, now: Timestamp) -> bool {
        self.expiries.get(&volume).is_none_or(|expiry| now < expiry.assigned_until)
    }
}

/// Refuses a time to live if too many different ones are in use.
pub(crate) fn check_ttl(view: &Overlay<'_>, ttl_ms: u64, now: Timestamp) -> Result<(), Failure> {
    let ttls = Row::read_all(view, EXPIRIES)?.into_iter().filter_map(|row| match row {
        Row::Expiry(expiry) if now < expiry.assigned_until => Some(expiry.ttl_ms),
        _ => None,
    });
    let mut ttls: BTreeSet<u64> = ttls.collect();
    ttls.insert(ttl_ms);
    if ttls.len() > TTLS_MAX || ttl_ms > TTL_MS_MAX { Err(Refusal::TooManyTtls.into()) } else { Ok(()) }
}

/// The row of a new volume whose blobs expire.
pub(crate) fn expiry_row(volume: &VolumeRecord, ttl_ms: u64) -> Row {
    Row::Expiry(VolumeExpiry::new(volume.id, ttl_ms, volume.created))
}

/// Drops each listed volume that has expired by the time `at`.
pub(crate) fn drop_expired(
    view: &mut Overlay<'_>,
    state: ControlState,
    volumes: Vec<VolumeId>,
    at: Timestamp,
) -> Result<Response, Failure> {
    check_count(&volumes)?;
    for id in volumes {
        let is_over = matches!(Row::read(view, &expiry_key(id))?, Some(Row::Expiry(expiry)) if expiry.is_over(at));
        let Ok(volume) = read_volume(view, id) else { continue };
        // A volume is not dropped while it is being copied.
        if is_over && volume.state == VolumeState::Sealed && Row::read(view, &copy_key(id))?.is_none() {
            drop_volume(view, volume)?;
        }
    }
    Ok(committed(view, state))
}

#[cfg(test)]
mod tests {
    use meridian_index::kv::MemoryKv;
    use meridian_types::{DatacenterId, Epoch, NodeId, RequestId};

    use super::*;
    use crate::state::registry::tests::Follower;
    use crate::{Command, ControlMachine, NodeInfo};

    const TTL_MS: u64 = 60_000;

    struct Group(Follower, MemoryKv);

    impl Group {
        fn new() -> Self {
            let machine = ControlMachine::new(DatacenterId::new(3).unwrap());
            let mut group = Self(Follower::new(machine), MemoryKv::new());
            let address = "127.0.0.1:9000".to_owned();
            let info = NodeInfo {
                name: "a-1".parse().unwrap(),
                rack: "r1".to_owned(),
                s3: address.clone(),
                rest: address.clone(),
                grpc: address.clone(),
                bulk: address,
            };
            group.apply(Command::RegisterNode {
                node: NodeId(1),
                info,
                gossip: String::new(),
                boot_counter: 1,
                session: RequestId([1; 16]),
            });
            group
        }

        fn apply(&mut self, command: Command) -> Response {
            self.0.apply(&mut self.1, &command).unwrap()
        }

        fn create(&mut self, ttl_ms: u64, created: Timestamp) -> Response {
            let (code, primary) = ("000".parse().unwrap(), NodeId(1));
            let (secondaries, mirrors) = (vec![], vec![]);
            self.apply(Command::CreateVolume {
                code,
                primary,
                secondaries,
                mirrors,
                created,
                ttl_ms: Some(ttl_ms),
                is_default: false,
            })
        }

        fn registry(&self) -> Registry {
            Registry::load(&self.1).unwrap()
        }
    }

    fn at(ms: u64) -> Timestamp {
        Timestamp::from_unix_ms(1_790_000_000_000 + ms)
    }

    #[test]
    fn no_blob_outlives_its_volume_and_every_fid_can_be_written_for_a_while() {
        let volume = VolumeId::new(1, DatacenterId::new(3).unwrap()).unwrap();
        for ttl_ms in [1000, 5000, TTL_MS, 5 * 24 * 3600 * 1000, TTL_MS_MAX] {
            let expiry = VolumeExpiry::new(volume, ttl_ms, at(0));
            let last_write = expiry.assigned_until.plus_ms(ttl_ms.min(WRITTEN_MS_MAX));
            assert!(expiry.takes(ttl_ms, last_write) && !expiry.takes(ttl_ms, last_write.plus_ms(1)), "{ttl_ms}");
            assert!(!expiry.takes(ttl_ms + 1, at(0)), "a blob with a longer TTL than the volume's must be refused");
        }
    }

    #[test]
    fn a_volume_is_dropped_only_when_it_is_sealed_and_the_delay_after_its_expiry_has_passed() {
        let mut group = Group::new();
        let Response::Volume(record) = group.create(TTL_MS, at(0)) else { panic!("no volume") };
        let expiry = group.registry().expiries[&record.id];
        let over = expiry.expires.plus_ms(DROPPED_AFTER_MS);
        let drop = |at| Command::DropExpired { volumes: vec![record.id], at };
        group.apply(drop(over));
        assert_eq!(group.registry().volume(record.id).unwrap().state, VolumeState::Creating);
        group.apply(Command::OpenVolume { volume: record.id });
        group.apply(Command::BeginSeal { volume: record.id, epoch: Epoch(1) });
        group.apply(Command::FinishSeal { volume: record.id, epoch: Epoch(2), length: 4096 });
        group.apply(drop(Timestamp::from_raw(over.raw() - 1)));
        assert_eq!(group.registry().volume(record.id).unwrap().state, VolumeState::Sealed);
        group.apply(drop(over));
        let registry = group.registry();
        assert_eq!(registry.volume(record.id).unwrap().state, VolumeState::Dropped);
        assert!(registry.expiries.is_empty());
        assert!(registry.replaced_files.iter().any(|file| file.volume == record.id && file.dropped));
        assert_eq!(group.apply(drop(over)), Response::RepairCommitted, "the command must be idempotent");
    }

    #[test]
    fn the_number_of_different_times_to_live_is_limited() {
        let mut group = Group::new();
        for number in 1..=TTLS_MAX as u64 {
            assert!(matches!(group.create(number * TTL_MS, at(number)), Response::Volume(_)), "{number}");
        }
        let refused = Response::Refused(Refusal::TooManyTtls);
        assert_eq!(group.create(TTL_MS / 2, at(1000)), refused);
        assert!(matches!(group.create(TTL_MS, at(1001)), Response::Volume(_)), "a TTL in use was refused");
        // Volumes whose fids are no longer assigned do not count towards the limit.
        assert!(matches!(group.create(TTL_MS / 2, at(TTL_MS)), Response::Volume(_)));
        assert_eq!(group.create(TTL_MS_MAX + 1, at(TTL_MS * 1000)), refused);
    }
}
