//! The state file of a volume. It stores the state that must survive a restart and can't be derived from the volume's
//! blobs (needles).
//!
//! The file contains one record (`RecordKind::VolumeState`, version 1). The whole file is written when the volume is
//! created, fenced or sealed (see `Phase`), and at a clean shutdown. See docs/formats/volume.md.

use std::path::Path;

use meridian_env::disk::{read_file, replace_file};
use meridian_env::{DiskError, FileSystem};
use meridian_types::{
    Epoch, FileGeneration, RecordError, RecordKind, ReplicaCode, VolumeId, decode_record, encode_record,
};
use serde::{Deserialize, Serialize};

use crate::ReplicaRole;

/// The stage of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Phase {
    /// Accepts appends.
    Open,
    /// Accepts no more appends; its final length is not decided yet (seal-keeps-acknowledged).
    Fenced,
    /// The volume has its final length and never grows again.
    Sealed { length: u64 },
    /// A sealed volume is being copied from another replica into this file. The copy does not count as a replica until
    /// the copy itself is sealed.
    Filling,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VolumeState {
    pub(crate) volume: VolumeId,
    pub(crate) generation: FileGeneration,
    pub(crate) epoch: Epoch,
    pub(crate) code: ReplicaCode,
    pub(crate) role: ReplicaRole,
    pub(crate) phase: Phase,
    /// The committed length that was known when the state file was written. The actual committed length may be greater.
    pub(crate) committed: u64,
}

impl VolumeState {
    pub(crate) fn encode(&self) -> Vec<u8> {
        encode_record(RecordKind::VolumeState, self)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        decode_record(RecordKind::VolumeState, bytes)
    }

    /// Writes the state file. The file is durable when the call returns.
    pub(crate) fn write(&self, disk: &dyn FileSystem, path: &Path) -> Result<(), DiskError> {
        replace_file(disk, path, &self.encode())
    }

    pub(crate) fn read(disk: &dyn FileSystem, path: &Path) -> Result<Result<Self, RecordError>, DiskError> {
        Ok(Self::decode(&read_file(disk, path)?))
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::DatacenterId;

    use super::*;

    fn state() -> VolumeState {
        VolumeState {
            volume: VolumeId::new(3, DatacenterId::new(1).unwrap()).unwrap(),
            generation: FileGeneration(2),
            epoch: Epoch(4),
            code: "200".parse().unwrap(),
            role: ReplicaRole::Mirror,
            phase: Phase::Sealed { length: 300 },
            committed: 300,
        }
    }

    #[test]
    fn golden_bytes() {
        let bytes = state().encode();
        let (content, _crc) = bytes.split_at(bytes.len() - 4);
        assert_eq!(content, b"\x17\x01\x81\x06\x02\x04\x03200\x01\x02\xac\x02\xac\x02");
        assert_eq!(VolumeState::decode(&bytes).unwrap(), state());
    }

    #[test]
    fn golden_numbers_of_roles_and_phases() {
        let roles = [ReplicaRole::Sole, ReplicaRole::Mirror, ReplicaRole::Primary, ReplicaRole::Secondary];
        for (number, role) in roles.into_iter().enumerate() {
            assert_eq!(VolumeState { role, ..state() }.encode()[10], number as u8);
        }
        let phases = [Phase::Open, Phase::Fenced, Phase::Sealed { length: 300 }, Phase::Filling];
        for (number, phase) in phases.into_iter().enumerate() {
            assert_eq!(VolumeState { phase, ..state() }.encode()[11], number as u8);
        }
    }

    #[test]
    fn every_flipped_bit_of_the_state_is_rejected() {
        let bytes = state().encode();
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(VolumeState::decode(&flipped).is_err(), "flipped bit {bit} was not detected");
        }
    }
}
