//! The past of one node's requests and used space, at three resolutions, and the sums of such pasts. No I/O.
//!
//! Invariants: each resolution has at most `steps_max` samples, in the order of time. Latencies are counted in ranges,
//! so that those of several nodes can be added.

use std::collections::{BTreeMap, VecDeque};

use meridian_admin_api::{TrafficRange, TrafficRates};
use meridian_types::{RecordError, RecordKind, decode_record, encode_record};
use serde::{Deserialize, Serialize};

use crate::metrics::{LATENCY_BUCKETS_SECONDS, RequestCounts};

const DAY_MS: u64 = 86_400_000;
/// The growth is the average of at least and at most this time.
const GROWTH_MS_MIN: u64 = 600_000;
const GROWTH_MS_MAX: u64 = 7 * DAY_MS;
const RANGES: [TrafficRange; 3] = [TrafficRange::Hour, TrafficRange::Day, TrafficRange::Month];

/// The length of a step in milliseconds, and the number of steps.
pub(super) const fn steps_of(range: TrafficRange) -> (u64, u64) {
    match range {
        TrafficRange::Hour => (10_000, 360),
        TrafficRange::Day => (300_000, 288),
        TrafficRange::Month => (7_200_000, 360),
    }
}

/// One step.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sample {
    /// The last millisecond that it includes, since the Unix epoch.
    pub until_ms: u64,
    pub counts: RequestCounts,
    /// At `until_ms`.
    pub used_bytes: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Recording([VecDeque<Sample>; RANGES.len()]);

/// One range of a node, or the sum of several nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub samples: Vec<Sample>,
    /// The last samples of the finest resolution.
    pub latest: Vec<Sample>,
    pub bytes_per_day: Option<i64>,
}

impl Recording {
    pub fn add(&mut self, sample: &Sample) {
        for (range, series) in RANGES.into_iter().zip(&mut self.0) {
            let (step_ms, steps_max) = steps_of(range);
            let step = sample.until_ms / step_ms;
            // Later samples are those of a clock that was set back since.
            series.retain(|it| (step.saturating_sub(steps_max - 1)..=step).contains(&(it.until_ms / step_ms)));
            match series.back_mut() {
                Some(last) if last.until_ms / step_ms == step => {
                    *last = Sample { counts: last.counts.plus(&sample.counts), ..*sample };
                }
                _ => series.push_back(sample.clone()),
            }
        }
    }

    pub fn report(&self, range: TrafficRange) -> Report {
        let finest = &self.0[0];
        let bytes_per_day = finest.back().and_then(|now| {
            let recent = self.0.iter().flatten().filter(|it| it.until_ms + GROWTH_MS_MAX >= now.until_ms);
            let then = recent.min_by_key(|it| it.until_ms).filter(|it| it.until_ms + GROWTH_MS_MIN <= now.until_ms)?;
            let grown = i128::from(now.used_bytes) - i128::from(then.used_bytes);
            i64::try_from(grown * i128::from(DAY_MS) / i128::from(now.until_ms - then.until_ms)).ok()
        });
        let latest = finest.iter().skip(finest.len().saturating_sub(3)).cloned().collect();
        Report { samples: self.0[range as usize].iter().cloned().collect(), latest, bytes_per_day }
    }

    pub fn encode(&self) -> Vec<u8> {
        encode_record(RecordKind::Traffic, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        decode_record(RecordKind::Traffic, bytes)
    }
}

impl Report {
    pub fn sum<'r>(reports: impl Iterator<Item = &'r Self> + Clone, range: TrafficRange) -> Self {
        Self {
            samples: summed(reports.clone().map(|it| &it.samples[..]).collect(), steps_of(range).0),
            latest: summed(reports.clone().map(|it| &it.latest[..]).collect(), steps_of(TrafficRange::Hour).0),
            bytes_per_day: reports.filter_map(|it| it.bytes_per_day).reduce(i64::saturating_add),
        }
    }
}

/// A node without a sample in a step was down, and still had the bytes of its last sample.
fn summed(all: Vec<&[Sample]>, step_ms: u64) -> Vec<Sample> {
    let mut sums: BTreeMap<u64, Sample> = BTreeMap::new();
    for sample in all.iter().copied().flatten() {
        let sum = sums.entry(sample.until_ms / step_ms).or_default();
        (sum.until_ms, sum.counts) = (sum.until_ms.max(sample.until_ms), sum.counts.plus(&sample.counts));
    }
    for (step, sum) in &mut sums {
        let last = |samples: &&[Sample]| {
            let before = samples.partition_point(|it| it.until_ms / step_ms <= *step);
            samples[..before].last().map(|it| it.used_bytes)
        };
        sum.used_bytes = all.iter().filter_map(last).fold(0, u64::saturating_add);
    }
    sums.into_values().collect()
}

impl Sample {
    /// The figures have three significant digits, which keeps the document short.
    pub fn rates(&self, step_ms: u64) -> TrafficRates {
        let (counts, seconds) = (&self.counts, (self.until_ms % step_ms + 1) as f64 / 1000.0);
        let short = |value: f64| format!("{value:.2e}").parse().unwrap_or(0.0);
        let rate = |count: u64| short(count as f64 / seconds);
        TrafficRates(
            rate(counts.latencies.iter().sum()),
            rate(counts.refused),
            rate(counts.failed),
            rate(counts.received_bytes),
            rate(counts.sent_bytes),
            short(self.latency_ms(0.5)),
            short(self.latency_ms(0.99)),
        )
    }

    /// Interpolates within a range. The last range has no end, and counts as its beginning.
    fn latency_ms(&self, share: f64) -> f64 {
        let (mut rank, mut from) = (share * self.counts.latencies.iter().sum::<u64>() as f64, 0.0);
        for (count, to) in self.counts.latencies.iter().map(|count| *count as f64).zip(LATENCY_BUCKETS_SECONDS) {
            if rank <= count {
                return 1000.0 * (from + (to - from) * rank / count.max(1.0));
            }
            (rank, from) = (rank - count, to);
        }
        1000.0 * from
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(step: u64, requests: u64, used_bytes: u64) -> Sample {
        let mut counts = RequestCounts::default();
        counts.latencies[2] = requests;
        Sample { until_ms: step * 10_000 + 9999, counts, used_bytes }
    }

    #[test]
    fn a_day_is_kept_with_its_rates_and_its_growth() {
        let mut recording = Recording::default();
        (0..2 * 8640 + 3).for_each(|step| recording.add(&sample(step, 50, 7 * step)));
        let report = recording.report(TrafficRange::Day);
        assert_eq!((report.samples.len(), recording.0[0].len(), report.bytes_per_day), (288, 360, Some(7 * 8640)));
        // The last step has only begun.
        for sample in [&report.samples[0], &report.samples[287]] {
            assert_eq!(sample.rates(300_000), TrafficRates(5.0, 0.0, 0.0, 0.0, 0.0, 0.75, 0.995));
        }
        assert_eq!(Recording::decode(&recording.encode()).unwrap(), recording);
        recording.add(&sample(5, 1, 0));
        assert!(recording.0.iter().all(|series| series.len() <= 1), "the clock was set back");
    }

    #[test]
    fn a_node_that_was_down_has_served_nothing_and_kept_its_bytes() {
        let all = [&[sample(0, 1, 10), sample(1, 1, 10)][..], &[sample(0, 2, 5)]];
        assert_eq!(summed(all.to_vec(), 10_000), [sample(0, 3, 15), sample(1, 1, 15)]);
    }

    #[test]
    fn golden_bytes() {
        let mut recording = Recording::default();
        recording.0[1].push_back(sample(0, 2, 3));
        let mut bytes = recording.encode();
        assert_eq!(hex::encode(&bytes[..bytes.len() - 4]), "be0100018f4e000000000000020000000000000000000000000300");
        bytes[5] ^= 1;
        assert!(Recording::decode(&bytes).is_err() && Recording::decode(&bytes[..9]).is_err());
    }
}
