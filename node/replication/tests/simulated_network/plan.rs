//! Derives the plan of a test run from a seed. The plan lists the writes of each datacenter and the faults of the
//! links, with their times.
//!
//! Invariants: each kind of fault occurs once per run, with its link and length chosen at random; two writes of one key
//! are far enough apart in time that a slow disk sync can't change their order.

use std::time::Duration;

use crate::network::NAMES;

pub const KEYS: [&str; 5] = ["a", "b/1", "b/2", "c", "d"];
/// The time between two consecutive operations of the plan, regardless of their datacenters.
const PAUSE_MS: u64 = 260;
pub const OPERATIONS: u64 = 130;
/// The length of a time slot. Each fault gets its own slot, so that faults do not overlap.
const SLOT_MS: u64 = 5_500;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Act {
    /// The size of the object; its content is derived from the operation's number.
    Put(usize),
    Delete,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Operation {
    pub at: Duration,
    pub number: u64,
    pub datacenter: usize,
    pub key: &'static str,
    pub act: Act,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Fault {
    /// No message passes in either direction. Messages in transit are lost, and the connections break.
    Cut(usize, usize),
    /// Nothing passes in one direction.
    CutOneWay(usize, usize),
    /// A datacenter is disconnected from both others.
    Isolated(usize),
    /// Messages are held back, and all arrive when the fault ends. Until then the peer seems connected but silent.
    Held(usize, usize),
    /// A message takes up to this many milliseconds.
    Slow(usize, usize, u64),
    /// Cut and repaired every few hundred milliseconds.
    Flapping(usize, usize),
}

impl Fault {
    pub fn is_flapping(self) -> bool {
        matches!(self, Self::Flapping(..))
    }

    /// Whether the link is silent long enough for both replication lanes to detect the fault. One lane carries
    /// metadata, and the other carries the bytes of volumes.
    pub fn silences(self) -> bool {
        matches!(self, Self::Cut(..) | Self::CutOneWay(..) | Self::Isolated(_))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Strike {
    pub from: Duration,
    pub to: Duration,
    pub fault: Fault,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    pub operations: Vec<Operation>,
    pub strikes: Vec<Strike>,
}

/// SplitMix64.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }
}

impl Plan {
    pub fn of(seed: u64) -> Self {
        let mut random = Random(seed);
        let mut kinds: Vec<u32> = (0..6).collect();
        let mut strikes = Vec::new();
        for slot in 0..kinds.len() as u64 {
            let kind = kinds.swap_remove(random.below(kinds.len() as u64) as usize);
            let place = random.below(NAMES.len() as u64) as usize;
            let other = (place + 1 + random.below(2) as usize) % NAMES.len();
            let from = slot * SLOT_MS + 500 + random.below(400);
            let to = from + 3_600 + random.below(900);
            let fault = match kind {
                0 => Fault::Cut(place, other),
                1 => Fault::CutOneWay(place, other),
                2 => Fault::Isolated(place),
                3 => Fault::Held(place, other),
                4 => Fault::Slow(place, other, 200 + random.below(600)),
                _ => Fault::Flapping(place, other),
            };
            strikes.push(Strike { from: Duration::from_millis(from), to: Duration::from_millis(to), fault });
        }
        let operations = (0..OPERATIONS).map(|number| Operation {
            at: Duration::from_millis(number * PAUSE_MS + random.below(40)),
            number,
            datacenter: random.below(NAMES.len() as u64) as usize,
            key: KEYS[random.below(KEYS.len() as u64) as usize],
            act: match random.below(10) {
                0 | 1 => Act::Delete,
                2 => Act::Put(150_000 + random.below(250_000) as usize),
                _ => Act::Put(random.below(6_000) as usize),
            },
        });
        Self { operations: operations.collect(), strikes }
    }

    /// The time at which the last operation has started and the last fault has ended.
    pub fn length(&self) -> Duration {
        let operations = self.operations.iter().map(|operation| operation.at);
        operations.chain(self.strikes.iter().map(|strike| strike.to)).max().unwrap_or_default()
    }
}

/// The content of an operation's object.
pub fn content(number: u64, size: usize) -> Vec<u8> {
    let mut random = Random(number ^ 0x5eed);
    let mut content: Vec<u8> = (0..size.div_ceil(8)).flat_map(|_| random.below(u64::MAX).to_le_bytes()).collect();
    content.truncate(size);
    content
}
