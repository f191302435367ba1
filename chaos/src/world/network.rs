//! The links between the datacenters: delay, loss, duplication, reordering, and cuts in either direction.
//!
//! The links carry the messages that real nodes would send: log pulls, volume reports and byte ranges for mirrors. The
//! links do not interpret the content. Invariant: whether a message arrives, when, and how often depends only on the
//! run's random numbers; a message is lost if the link is cut when it would arrive.

use meridian_env::Random;
use meridian_index::{WriteFreezeAttempt, WriteFreezeOutcome};
use meridian_replicator::{Batch, Cursor, MemberReport, RegistryReport};
use meridian_types::{Timestamp, VolumeId};

use crate::DATACENTERS;
use crate::world::bucket_deletion::WriteFreezeReport;

/// Minimum and maximum delay of a message on a link without faults, in milliseconds.
const DELAY_MS: (u64, u64) = (4, 40);
/// Maximum additional delay of a link that reorders messages.
const REORDERED_DELAY_MS_MAX: u64 = 1_200;

#[derive(Debug, Clone)]
pub enum Message {
    Pull {
        group: usize,
        cursor: Cursor,
        call: u64,
    },
    PullReply {
        /// The datacenter whose log was requested; the sender may be a relay.
        origin: usize,
        group: usize,
        call: u64,
        response: PullOutcome,
        /// The source's wall clock, and when it was read.
        wall: Timestamp,
        sent_ms: u64,
    },
    /// Checks whether an unreachable datacenter responds again. It is sent while a third datacenter relays the log of
    /// the unreachable datacenter.
    Hello {
        group: usize,
    },
    HelloReply {
        group: usize,
    },
    /// Reports how far the sender has replicated the changes of each of the other datacenters.
    Member(MemberReport),
    /// Starts or ends a write freeze, which blocks the writes to a bucket (freeze-bucket-everywhere).
    WriteFreeze {
        call: u64,
        bucket: usize,
        attempt: WriteFreezeAttempt,
        raised: bool,
    },
    WriteFreezeReply {
        call: u64,
        report: WriteFreezeReport,
    },
    /// Requests the outcome of a write freeze attempt from the coordinating datacenter.
    GetWriteFreezeOutcome {
        bucket: usize,
        attempt: WriteFreezeAttempt,
    },
    WriteFreezeOutcome {
        bucket: usize,
        attempt: WriteFreezeAttempt,
        outcome: WriteFreezeOutcome,
    },
    Volumes {
        call: u64,
    },
    VolumesReply {
        call: u64,
        report: RegistryReport,
        deletes: Vec<(VolumeId, Vec<u64>)>,
    },
    Range {
        volume: VolumeId,
        from: u64,
        to: u64,
        call: u64,
    },
    RangeReply {
        volume: VolumeId,
        from: u64,
        to: u64,
        call: u64,
        corrupt: bool,
    },
}

/// The response of a source to a pull.
#[derive(Debug, Clone)]
pub enum PullOutcome {
    News(Batch),
    /// The long poll ended without new entries.
    NoNews,
    NotServing,
    Refused(String),
    NeedsFullSync,
}

/// All links.
#[derive(Debug, Default)]
pub struct Network {
    /// Number of active cuts of each direction.
    cuts: [[u32; DATACENTERS]; DATACENTERS],
    pub loss_per_mille: u64,
    pub duplicate_per_mille: u64,
    pub reorder_per_mille: u64,
    pub corrupt_per_mille: u64,
}

/// What happens to a message.
#[derive(Debug, Default)]
pub struct Fate {
    /// The arrival times of the message. There are two if it is duplicated, and none if it is lost.
    pub arrivals_ms: Vec<u64>,
    pub reordered: bool,
}

impl Network {
    pub fn cut(&mut self, from: usize, to: usize) {
        self.cuts[from][to] += 1;
    }

    pub fn restore(&mut self, from: usize, to: usize) {
        self.cuts[from][to] = self.cuts[from][to].saturating_sub(1);
    }

    pub fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cuts[from][to] > 0
    }

    pub fn is_any_cut(&self) -> bool {
        self.cuts.iter().flatten().any(|cuts| *cuts > 0)
    }

    /// Draws what happens to a message that is sent now.
    pub fn send(&self, rng: &mut Random, now_ms: u64) -> Fate {
        let mut fate = Fate::default();
        let copies = 1 + u64::from(rng.chance(self.duplicate_per_mille));
        for _ in 0..copies {
            let mut delay_ms = rng.between(DELAY_MS.0, DELAY_MS.1);
            if rng.chance(self.reorder_per_mille) {
                fate.reordered = true;
                delay_ms += rng.below(REORDERED_DELAY_MS_MAX);
            }
            if !rng.chance(self.loss_per_mille) {
                fate.arrivals_ms.push(now_ms + delay_ms);
            }
        }
        fate
    }

    /// Removes all faults.
    pub fn heal(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_stays_cut_until_all_overlapping_cuts_have_ended() {
        let mut network = Network::default();
        network.cut(0, 2);
        network.cut(0, 2);
        network.restore(0, 2);
        assert!(network.is_cut(0, 2) && !network.is_cut(2, 0));
        network.restore(0, 2);
        assert!(!network.is_any_cut());
    }

    #[test]
    fn link_faults_drop_and_duplicate_messages() {
        let mut rng = crate::seeded(3);
        let lossy = Network { loss_per_mille: 1000, ..Network::default() };
        assert!(lossy.send(&mut rng, 5).arrivals_ms.is_empty());
        let doubling = Network { duplicate_per_mille: 1000, ..Network::default() };
        assert_eq!(doubling.send(&mut rng, 5).arrivals_ms.len(), 2);
    }
}
