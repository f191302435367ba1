//! The parameters of a run of the simulation.

use crate::planted::PlantedBug;

/// Duration of the phase with faults, in virtual milliseconds.
pub const SAFETY_MS: u64 = 12_000;

/// Parameters of a run, besides its seed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// Number of partitions, not counting the catalog; if `None`, a random number from 1 to 3 is used.
    pub partitions: Option<usize>,
    /// Probability, per thousand runs, that a datacenter's disks are restored from an older copy.
    pub restore_per_mille: u64,
    /// Probability, per thousand runs, that the third datacenter joins late.
    pub join_per_mille: u64,
    /// A deliberate bug that the checkers must find. It is in the production code or in the simulation's I/O code.
    pub bug: Option<PlantedBug>,
}

impl Default for Options {
    fn default() -> Self {
        Self { partitions: None, restore_per_mille: 120, join_per_mille: 150, bug: None }
    }
}
