//! Decides in which order and at what pace a node rereads its volumes, to find bytes that its disks have changed or
//! lost. The module does no I/O.
//!
//! The files are read in rounds, in the order of their volume ids. Each byte must be read again within the verification
//! period. So a round is spread over `ROUND_PERCENT` of this period, and the next round begins as soon as it ends. The
//! pace is computed from the round's start time and progress, so a round speeds up after downtime or after data was
//! added.
//!
//! Invariants: a round ends only when every file was read to its end; the same position, files and time give the same
//! step.

use meridian_types::VolumeId;

/// The percentage of the verification period that one round takes. The rest is a margin for downtime.
const ROUND_PERCENT: u64 = 90;
/// The longest wait for the next step. Files may grow during a wait, so the pace must be computed again regularly.
const WAIT_MS_MAX: u64 = 60_000;

/// The file of a volume on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileToVerify {
    pub volume: VolumeId,
    /// Its committed length, in bytes.
    pub length: u64,
}

/// The verification progress of a node. Times are in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VerifyRound {
    pub began_ms: u64,
    /// The file that is being read, and how many of its bytes were read.
    pub position: Option<(VolumeId, u64)>,
    /// The start and end of the previous round.
    pub last: Option<(u64, u64)>,
}

/// What is to be done now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VerifyStep {
    Read {
        volume: VolumeId,
        offset: u64,
    },
    /// The round is ahead of schedule.
    Wait {
        ms: u64,
    },
    /// Everything was read, and it is time for the next round.
    End,
}

impl VerifyRound {
    pub fn new(now_ms: u64) -> Self {
        Self { began_ms: now_ms, position: None, last: None }
    }

    /// Returns the next step. `files` must be sorted by volume id. Each byte must be read again within `period_ms`.
    pub fn next(&self, files: &[FileToVerify], now_ms: u64, period_ms: u64) -> VerifyStep {
        let (done, total) = self.progress(files);
        let round_ms = period_ms / 100 * ROUND_PERCENT;
        let due_ms = u128::from(round_ms) * u128::from(done) / u128::from(total.max(1));
        // Once everything is read, wait until the round's scheduled end. This also keeps a node without files from
        // ending rounds in a busy loop.
        let due_ms = if done == total { round_ms } else { due_ms as u64 };
        let early_ms = (self.began_ms + due_ms).saturating_sub(now_ms);
        if early_ms > 0 {
            return VerifyStep::Wait { ms: early_ms.min(WAIT_MS_MAX) };
        }
        match files.iter().find(|file| self.read_of(file) < file.length) {
            Some(file) => VerifyStep::Read { volume: file.volume, offset: self.read_of(file) },
            None => VerifyStep::End,
        }
    }

    /// Begins the next round.
    pub fn end(&mut self, now_ms: u64) {
        *self = Self { began_ms: now_ms, position: None, last: Some((self.began_ms, now_ms)) };
    }

    /// Bytes that were read in this round, and the total.
    pub fn progress(&self, files: &[FileToVerify]) -> (u64, u64) {
        let done = files.iter().map(|file| self.read_of(file)).sum();
        (done, files.iter().map(|file| file.length).sum())
    }

    /// Returns the time of the oldest verification: every byte was verified or written at this time or later. It is
    /// estimated as the time at which the previous round passed the current position. Without a previous round, it is
    /// the start of the first round.
    pub fn verified_since_ms(&self, files: &[FileToVerify]) -> u64 {
        let Some((began_ms, ended_ms)) = self.last else { return self.began_ms };
        let (done, total) = self.progress(files);
        let took_ms = u128::from(ended_ms.saturating_sub(began_ms));
        began_ms + (took_ms * u128::from(done) / u128::from(total.max(1))) as u64
    }

    fn read_of(&self, file: &FileToVerify) -> u64 {
        match self.position {
            Some((volume, _)) if file.volume < volume => file.length,
            Some((volume, offset)) if file.volume == volume => offset.min(file.length),
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::DatacenterId;
    use proptest::prelude::*;

    use super::*;

    const DAY_MS: u64 = 24 * 3600 * 1000;
    const PERIOD_MS: u64 = 30 * DAY_MS;

    fn files(lengths: &[u64]) -> Vec<FileToVerify> {
        let volume = |counter: usize| VolumeId::new(counter as u32 + 1, DatacenterId::new(1).unwrap()).unwrap();
        lengths
            .iter()
            .enumerate()
            .map(|(counter, length)| FileToVerify { volume: volume(counter), length: *length })
            .collect()
    }

    /// Simulates verification until `until_ms`. Each read covers `piece` bytes and takes no time. Returns, for each
    /// file, all times at which a read of it began.
    fn work(
        round: &mut VerifyRound,
        files: &[FileToVerify],
        mut now_ms: u64,
        until_ms: u64,
        piece: u64,
    ) -> Vec<Vec<u64>> {
        let mut read_at = vec![Vec::new(); files.len()];
        while now_ms < until_ms {
            match round.next(files, now_ms, PERIOD_MS) {
                VerifyStep::Read { volume, offset } => {
                    let place = files.iter().position(|file| file.volume == volume).unwrap();
                    assert!(offset < files[place].length);
                    if offset == 0 {
                        read_at[place].push(now_ms);
                    }
                    round.position = Some((volume, (offset + piece).min(files[place].length)));
                }
                VerifyStep::Wait { ms } => now_ms += ms,
                VerifyStep::End => round.end(now_ms),
            }
        }
        read_at
    }

    #[test]
    fn a_round_waits_whenever_it_is_ahead_of_schedule() {
        let files = files(&[100, 0, 300]);
        let mut round = VerifyRound::new(0);
        assert_eq!(round.next(&files, 0, PERIOD_MS), VerifyStep::Read { volume: files[0].volume, offset: 0 });
        round.position = Some((files[0].volume, 100));
        assert_eq!(round.next(&files, 0, PERIOD_MS), VerifyStep::Wait { ms: WAIT_MS_MAX });
        let quarter = PERIOD_MS / 100 * ROUND_PERCENT / 4;
        assert_eq!(round.next(&files, quarter - 7, PERIOD_MS), VerifyStep::Wait { ms: 7 });
        assert_eq!(round.next(&files, quarter, PERIOD_MS), VerifyStep::Read { volume: files[2].volume, offset: 0 });
        assert_eq!(round.progress(&files), (100, 400));
        round.position = Some((files[2].volume, 300));
        assert!(matches!(round.next(&files, quarter, PERIOD_MS), VerifyStep::Wait { .. }), "it must not end early");
        assert_eq!(round.next(&files, 4 * quarter, PERIOD_MS), VerifyStep::End);
        assert!(matches!(VerifyRound::new(0).next(&[], 1, PERIOD_MS), VerifyStep::Wait { .. }));
    }

    #[test]
    fn the_age_of_the_oldest_verification_follows_the_position() {
        let files = files(&[100, 100]);
        let mut round = VerifyRound::new(1000);
        assert_eq!(round.verified_since_ms(&files), 1000);
        round.end(3000);
        assert_eq!(round.verified_since_ms(&files), 1000);
        round.position = Some((files[1].volume, 0));
        assert_eq!(round.verified_since_ms(&files), 2000);
    }

    proptest! {
        #[test]
        fn every_file_is_read_again_within_the_period(
            lengths in prop::collection::vec(0u64..5000, 1..8),
            piece in 1u64..600,
            stop_ms in 0..3 * DAY_MS,
        ) {
            let files = files(&lengths);
            let mut round = VerifyRound::new(0);
            let half = PERIOD_MS * 2;
            let mut read_at = work(&mut round, &files, 0, half, piece);
            // The node is away for a while: this round is late, and catches up.
            let later = work(&mut round, &files, half + stop_ms, half * 2, piece);
            read_at.iter_mut().zip(later).for_each(|(all, later)| all.extend(later));
            for (file, times) in files.iter().zip(read_at).filter(|(file, _)| file.length > 0) {
                prop_assert!(times.len() >= 4, "{file:?} was read at {times:?}");
                let longest = times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
                prop_assert!(longest <= PERIOD_MS, "{file:?} was not read for {longest} ms");
            }
        }
    }
}
