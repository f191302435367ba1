//! What checkers know about a request, and about the datacenters that were destroyed. Times count from the start of the
//! run.

use std::time::Duration;

use bytes::Bytes;
use meridian_env::Random;

/// A datacenter with one set of disks. A rebuilt datacenter is a new site.
pub type Site = usize;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Done,
    /// The request has changed nothing.
    Refused,
    /// The request may have taken effect, or may take effect at any later time.
    Unknown,
}

/// One request.
#[derive(Debug, Clone, Copy)]
pub struct Call {
    pub began: Duration,
    pub ended: Duration,
    pub outcome: Outcome,
    /// Where the request was served. `None` if it may have been forwarded.
    pub site: Option<Site>,
    /// The response has promised a copy in another datacenter.
    pub is_remote: bool,
}

impl Call {
    pub fn is_done(&self) -> bool {
        self.outcome == Outcome::Done
    }

    pub fn may_be_done(&self) -> bool {
        self.outcome != Outcome::Refused
    }
}

/// The destruction of a site.
#[derive(Debug, Clone, Copy)]
pub struct Loss {
    pub site: Site,
    /// At this time, the status showed that the site had no write without another copy.
    pub safe_until: Duration,
    /// At this time, it showed no such delete of a blob either.
    pub deletes_safe_until: Duration,
    pub at: Duration,
}

impl Loss {
    /// Whether a write may have been lost without breaking a promise (C12).
    pub fn excuses(&self, write: &Call) -> bool {
        let was_safe = write.is_done() && (write.is_remote || write.ended <= self.safe_until);
        write.site.is_none_or(|site| site == self.site) && write.began <= self.at && !was_safe
    }
}

/// The content of an object. No two values of a run have the same size, so a listing identifies them too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Value(pub usize);

impl Value {
    pub fn can_be_compressed(self) -> bool {
        self.0 % 4 == 3
    }

    pub fn bytes(self) -> Bytes {
        // The period is a prime number, so that a block in the wrong place does not look right.
        let period = if self.can_be_compressed() { 251 } else { 65_537 };
        let mut random = Random::new(self.0 as u64);
        let bytes = std::iter::repeat_with(|| random.next_u64().to_le_bytes()).flatten();
        let block: Vec<u8> = bytes.take(self.0.min(period)).collect();
        Bytes::from(block.repeat(self.0.div_ceil(period))).slice(..self.0)
    }
}
