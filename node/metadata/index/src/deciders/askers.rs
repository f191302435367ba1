//! Where the conditional writes of a bucket come from, so that its decider can follow the writer.
//!
//! Invariant: these rows are local to a datacenter, and no result of a write depends on them.

use meridian_types::{DatacenterId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::record::row;

/// The decider moves to a datacenter that was the only one to write with conditions for this many milliseconds.
pub const FOLLOW_AFTER_MS: u64 = 20_000;
/// The row of a run is written at most this often.
const PRECISION_MS: u64 = 2_000;

/// The latest conditional writes of a bucket in one partition, which all came from one datacenter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AskerRun {
    pub asker: DatacenterId,
    pub since: Timestamp,
    pub last: Timestamp,
    /// The end of the run before.
    pub before: Timestamp,
}

row!(AskerRun, AskerRunRow);

impl AskerRun {
    /// The row after another write, unless `known` is good enough.
    pub(crate) fn after(known: Option<Self>, asker: DatacenterId, now: Timestamp) -> Option<Self> {
        match known {
            Some(run) if run.asker == asker => {
                (now >= run.last.plus_ms(PRECISION_MS)).then_some(Self { last: now, ..run })
            }
            _ => Some(Self { asker, since: now, last: now, before: known.map_or(Timestamp::ZERO, |run| run.last) }),
        }
    }
}

/// Whether `asker` alone has written for `FOLLOW_AFTER_MS`, counted from `named` at the earliest. `runs` are those of
/// all partitions.
pub fn is_only_writer(runs: &[AskerRun], asker: DatacenterId, named: Timestamp) -> bool {
    let of_others = runs.iter().map(|run| if run.asker == asker { run.before } else { run.last });
    let alone_from = of_others.fold(named, Timestamp::max);
    let own = runs.iter().filter(|run| run.asker == asker);
    let times = own.flat_map(|run| [run.since, run.last]).filter(|time| *time > alone_from);
    times.clone().min().zip(times.max()).is_some_and(|(first, last)| last >= first.plus_ms(FOLLOW_AFTER_MS))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::dc;

    /// The writes are partitions, datacenters and seconds.
    fn follows(writes: &[(usize, u8, u64)], named_s: u64) -> bool {
        let (mut runs, at) = ([None; 2], |seconds| Timestamp::ZERO.plus_ms(1000 * seconds));
        for (partition, asker, seconds) in writes {
            runs[*partition] = AskerRun::after(runs[*partition], dc(*asker), at(*seconds)).or(runs[*partition]);
        }
        is_only_writer(&runs.into_iter().flatten().collect::<Vec<_>>(), dc(2), at(named_s))
    }

    #[test]
    fn the_decider_follows_a_writer_that_was_alone_for_a_while() {
        assert!(follows(&[(0, 1, 5), (0, 2, 10), (1, 2, 30)], 0));
        assert!(follows(&[(0, 2, 10), (0, 2, 3600)], 0), "a rare writer");
        assert!(!follows(&[(0, 2, 10), (1, 2, 29)], 0), "too short");
        assert!(!follows(&[(0, 1, 5), (0, 2, 3600)], 0), "a single request");
        assert!(!follows(&[(0, 2, 10), (1, 1, 20), (0, 2, 35)], 0), "another writer in another partition");
        assert!(!follows(&[(0, 2, 10), (1, 1, 20), (1, 2, 35)], 0), "another writer in an earlier run");
        assert!(!follows(&[(0, 2, 10), (0, 2, 35)], 20), "the decider was named meanwhile");
    }
}
