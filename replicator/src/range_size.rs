//! Chooses how many bytes of a volume are in flight when its mirror is filled: as many as the link carries in under a
//! second. On a slow link, that is one small range, so that the mirror's durable offset advances steadily. On a fast or
//! long link, it is several large ranges, each on a connection of its own.
//!
//! This module reads no clock; the caller passes how long a range took. Invariant: the size stays within its two
//! bounds.

/// The smallest range worth a request.
pub const RANGE_BYTES_MIN: usize = 128 << 10;
/// The initial size for a link whose speed is unknown.
const RANGE_BYTES_START: usize = 1 << 20;
/// The largest of several ranges in flight. With Linux's default buffers, a connection carries it in one round trip.
const PIECE_BYTES_MAX: usize = 3 << 20;
/// The bytes in flight double with each round in which full responses take less than this.
const TOOK_MS_LOW: u64 = 500;
/// They are halved with each round in which responses take more than this.
const TOOK_MS_HIGH: u64 = 1000;

/// The bytes in flight for each volume of one link. They adapt to how long earlier requests took.
#[derive(Debug, Clone, Copy)]
pub struct RangeSize {
    bytes: usize,
    bytes_max: usize,
}

impl RangeSize {
    /// The size never exceeds `bytes_max`. A `bytes_max` below `RANGE_BYTES_MIN` is raised to that minimum.
    pub fn new(bytes_max: usize) -> Self {
        let bytes_max = bytes_max.max(RANGE_BYTES_MIN);
        Self { bytes: RANGE_BYTES_START.min(bytes_max), bytes_max }
    }

    /// The number of bytes to request at once.
    pub fn bytes(&self) -> usize {
        self.bytes.min(PIECE_BYTES_MAX)
    }

    /// The number of such requests to keep in flight.
    pub fn requests(&self) -> usize {
        self.bytes / self.bytes()
    }

    /// Records that a range of `received` bytes took `took_ms`.
    pub fn took(&mut self, received: usize, took_ms: u64) {
        if took_ms > TOOK_MS_HIGH {
            self.bytes = (self.bytes - self.bytes() / 2).max(RANGE_BYTES_MIN);
        } else if received >= self.bytes() && took_ms < TOOK_MS_LOW {
            self.bytes = (self.bytes + self.bytes()).min(self.bytes_max);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes in flight on a link that carries `bytes_per_second`, with a round trip of 150 ms.
    fn settled(bytes_per_second: u64) -> usize {
        let mut size = RangeSize::new(24 << 20);
        for _ in 0..20 {
            size.took(size.bytes(), 150 + (size.bytes() * size.requests()) as u64 * 1000 / bytes_per_second);
        }
        size.bytes() * size.requests()
    }

    #[test]
    fn range_sizes_adapt_to_the_link_speed() {
        assert_eq!(settled(1 << 30), 24 << 20);
        for bytes_per_second in [256 << 10, 1 << 20, 10 << 20] {
            let took_ms = settled(bytes_per_second) as u64 * 1000 / bytes_per_second;
            assert!((100..=TOOK_MS_HIGH).contains(&took_ms), "{bytes_per_second}: {took_ms} ms");
        }
        assert_eq!(settled(1000), RANGE_BYTES_MIN);
    }

    #[test]
    fn small_fast_responses_do_not_change_the_range_size() {
        let mut size = RangeSize::new(8 << 20);
        size.took(100, 1);
        assert_eq!(size.bytes(), RANGE_BYTES_START);
    }
}
