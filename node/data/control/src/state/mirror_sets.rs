//! Updates which datacenters mirror each local volume after the cluster has changed. A datacenter that leaves or is
//! lost is replaced by other datacenters. A volume whose replica code could not be met gets the missing mirrors when
//! there are enough datacenters again.
//!
//! This module fetches nothing. Each datacenter learns from the list of volumes which volumes it has to mirror.
//!
//! Invariants:
//! - A mirror is never removed from a datacenter that is still a member.
//! - A mirror is not removed from a leaving datacenter while the volume has no complete replica here, because the
//!   replicas are then copied from the mirrors.
//! - When this datacenter leaves, each of its volumes gets one more mirror than the volume's replica code requires.
//!   Each volume gets at least two mirrors, if there are enough datacenters.
//! - A new mirror counts as empty at first. So until its bytes have been fetched, it holds back the mirroring
//!   datacenter's data watermark (W_data), the time up to which that datacenter has all bytes
//!   (closed-before-watermark).

use std::collections::BTreeSet;

use meridian_index::kv::Overlay;
use meridian_types::{DatacenterId, ReplicaCode, VolumeId};

use crate::command::{Command, MIRRORS_IN_COMMAND_MAX, Refusal, Response};
use crate::datacenters::KnownDatacenters;
use crate::machine::{Failure, put, put_state, read_volume};
use crate::records::{ControlState, Row};
use crate::repair::REPAIR_LEVEL;
use crate::shell::Control;
use crate::{ControlError, VolumeRecord, VolumeState};

/// The minimum number of mirrors of each volume of a leaving datacenter, provided that enough datacenters remain.
const MIRRORS_LEFT_MIN: usize = 2;

impl KnownDatacenters {
    /// Returns the replica code to use for new volumes. If `code` can't be met because datacenters have left or were
    /// lost, the result has fewer mirrors. If `code` requires more datacenters than the cluster ever had, `code` is
    /// returned unchanged, and volume placement then refuses it.
    pub(crate) fn possible(&self, code: ReplicaCode) -> ReplicaCode {
        let others = u8::try_from(self.members.len().saturating_sub(1)).unwrap_or(u8::MAX);
        match code.other_datacenters() {
            x if x > others && x <= others.saturating_add(self.departed) => code.with_other_datacenters(others),
            _ => code,
        }
    }

    /// Returns the datacenters that should mirror a volume of the datacenter `own`. Returns `None` if the volume's
    /// current list of mirrors needs no change. `has_replica` is true if the volume has a complete replica in `own`.
    fn mirrors_for(&self, own: DatacenterId, record: &VolumeRecord, has_replica: bool) -> Option<Vec<DatacenterId>> {
        let is_departing = |mirror: &DatacenterId| self.all.contains(mirror) && !self.members.contains(mirror);
        if !has_replica && record.mirrors.iter().any(is_departing) {
            return None;
        }
        let others: Vec<DatacenterId> = self.members.iter().copied().filter(|member| *member != own).collect();
        let mut mirrors: BTreeSet<DatacenterId> =
            record.mirrors.iter().copied().filter(|mirror| others.contains(mirror)).collect();
        let copied_to = usize::from(record.code.other_datacenters());
        // One more mirror replaces the copy in the leaving datacenter. Keep at least two, because each mirror is on
        // only one disk.
        let wanted = if self.is_leaving { (copied_to + 1).max(MIRRORS_LEFT_MIN) } else { copied_to };
        let first = record.id.get() as usize % others.len().max(1);
        for other in others.iter().cycle().skip(first).take(others.len()) {
            if mirrors.len() >= wanted {
                break;
            }
            mirrors.insert(*other);
        }
        let before: BTreeSet<DatacenterId> = record.mirrors.iter().copied().collect();
        (mirrors != before).then(|| mirrors.into_iter().collect())
    }
}

impl Control {
    /// Updates the list of mirrors of each volume of this datacenter to match the current members. The leader of the
    /// control group calls this periodically. `has_replica` returns whether a volume has a complete replica in this
    /// datacenter. Returns how many volumes were changed.
    ///
    /// # Errors
    /// The errors of any control command. The call is safe to retry after any error.
    pub async fn renew_mirror_sets(&self, has_replica: impl Fn(&VolumeRecord) -> bool) -> Result<usize, ControlError> {
        if self.feature_level() < REPAIR_LEVEL {
            return Ok(0);
        }
        let (known, own) = (self.inner.writable.place.datacenters(), self.inner.config.datacenter);
        let registry = self.registry();
        let present = registry.volumes().iter().filter(|volume| volume.state != VolumeState::Dropped);
        let changed: Vec<(VolumeId, Vec<DatacenterId>)> = present
            .filter_map(|volume| Some((volume.id, known.mirrors_for(own, volume, has_replica(volume))?)))
            .collect();
        for volumes in changed.chunks(MIRRORS_IN_COMMAND_MAX) {
            self.inner.commit_repair(Command::SetMirrors { volumes: volumes.to_vec() }).await?;
        }
        Ok(changed.len())
    }
}

/// Applies `SetMirrors` in the state machine. All checks happen before the first write.
pub(crate) fn set_mirrors(
    view: &mut Overlay<'_>,
    state: ControlState,
    own: DatacenterId,
    volumes: Vec<(VolumeId, Vec<DatacenterId>)>,
) -> Result<Response, Failure> {
    if volumes.len() > MIRRORS_IN_COMMAND_MAX {
        return Err(Refusal::TooManyMirrors.into());
    }
    if volumes.iter().any(|(_, mirrors)| mirrors.contains(&own)) {
        return Err(Refusal::WrongCopies.into());
    }
    let records =
        volumes.into_iter().map(|(volume, mirrors)| Ok(VolumeRecord { mirrors, ..read_volume(view, volume)? }));
    for record in records.collect::<Result<Vec<_>, Failure>>()? {
        put(view, Row::Volume(record));
    }
    put_state(view, state);
    Ok(Response::RepairCommitted)
}

#[cfg(test)]
mod tests {
    use meridian_types::{Epoch, FileGeneration, NodeId, Timestamp};

    use super::*;

    fn dc(id: u8) -> DatacenterId {
        DatacenterId::new(id).unwrap()
    }

    fn known(members: &[u8], departed: u8, is_leaving: bool) -> KnownDatacenters {
        let members: BTreeSet<DatacenterId> = members.iter().map(|id| dc(*id)).collect();
        KnownDatacenters { all: members.clone(), members, departed, is_leaving }
    }

    fn mirrors(known: &KnownDatacenters, code: &str, mirrors: &[u8]) -> Option<Vec<DatacenterId>> {
        known.mirrors_for(dc(1), &record(code, mirrors), true)
    }

    fn record(code: &str, mirrors: &[u8]) -> VolumeRecord {
        VolumeRecord {
            id: VolumeId::new(5, dc(1)).unwrap(),
            code: code.parse().unwrap(),
            state: VolumeState::Sealed,
            epoch: Epoch(2),
            generation: FileGeneration(1),
            primary: NodeId(1),
            secondaries: Vec::new(),
            mirrors: mirrors.iter().map(|id| dc(*id)).collect(),
            sealed_length: Some(100),
            created: Timestamp::from_raw(1),
        }
    }

    #[test]
    fn a_leaving_datacenter_keeps_the_mirror_of_a_volume_without_a_replica() {
        let known = KnownDatacenters { all: [1, 2, 3].map(dc).into(), ..known(&[1, 3], 1, false) };
        assert_eq!(known.mirrors_for(dc(1), &record("100", &[2]), false), None);
        assert_eq!(known.mirrors_for(dc(1), &record("100", &[2]), true), Some(vec![dc(3)]));
    }

    #[test]
    fn a_code_is_met_as_far_as_possible_while_a_datacenter_is_gone() {
        let possible = |known: &KnownDatacenters, code: &str| known.possible(code.parse().unwrap()).to_string();
        assert_eq!(possible(&known(&[1, 2, 3], 0, false), "200"), "200");
        assert_eq!(possible(&known(&[1, 2], 1, false), "201"), "101");
        assert_eq!(possible(&known(&[1, 2], 1, false), "300"), "300", "there were never enough datacenters");
        assert_eq!(possible(&known(&[1, 2], 0, false), "200"), "200");
    }

    #[test]
    fn a_datacenter_that_is_gone_is_replaced_and_others_keep_their_mirrors() {
        assert_eq!(mirrors(&known(&[1, 2, 3], 0, false), "200", &[2, 3]), None);
        assert_eq!(mirrors(&known(&[1, 2, 3], 1, false), "100", &[4]).map(|mirrors| mirrors.len()), Some(1));
        assert_eq!(mirrors(&known(&[1, 2], 1, false), "200", &[2, 3]), Some(vec![dc(2)]));
        assert_eq!(mirrors(&known(&[1, 2, 4], 1, false), "200", &[2]), Some(vec![dc(2), dc(4)]), "4 has joined");
        assert_eq!(mirrors(&known(&[1, 2, 3], 0, false), "000", &[]), None);
        let of_a_leaving_one =
            |members, code, before| mirrors(&known(members, 1, true), code, before).map(|mirrors| mirrors.len());
        assert_eq!(of_a_leaving_one(&[1, 2, 3, 4], "000", &[]), Some(2));
        assert_eq!(of_a_leaving_one(&[1, 2, 3, 4], "200", &[2, 3]), Some(3));
        assert_eq!(of_a_leaving_one(&[1, 2], "100", &[2]), None, "no further datacenter is available");
    }
}
