//! The loss budget of a bucket limits the recent writes that are lost if the datacenter that accepted them is destroyed
//! (`loss-within-budget`).
//!
//! The budget is a time span, such as 30 seconds. A write is acknowledged at once if another datacenter already has all
//! writes that are older than this time span. Otherwise the budget is *used up*, and the acknowledgement waits until
//! another datacenter has the write itself. Below, W_data is the data watermark: the time up to which the other
//! datacenter has all writes, including their bytes.
//!
//! ```text
//!        W_data of the other datacenter            now
//!   ─────────────┼───────────────────────────────────┼──▶ stamps
//!     has a copy │ would be lost: at most the budget │
//! ```
//!
//! So if a datacenter is destroyed, all acknowledged writes that are lost lie within a time span no longer than the
//! budget. The budget does not limit the age of a lost write. For example, a write is acknowledged just before the link
//! fails. If the link stays down and the datacenter is destroyed an hour later, the lost write is an hour old.
//!
//! Invariant: the budget is compared with the lag, which is the current time minus the last reported W_data. The
//! arrival time of the report is never used in place of the current time. So the lag grows while no report arrives.

use std::fmt;
use std::str::FromStr;

use meridian_types::{Planted, Timestamp};

/// What happens to a write while the budget is used up and no other datacenter can be reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum WhenUnreachable {
    /// The write is refused.
    #[default]
    Refuse,
    /// The write is acknowledged without a copy elsewhere, and the budget does not hold.
    Accept,
}

impl WhenUnreachable {
    pub fn name(self) -> &'static str {
        match self {
            Self::Refuse => "refuse",
            Self::Accept => "accept",
        }
    }
}

/// The text is not `refuse` or `accept`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected refuse or accept")]
pub struct WhenUnreachableError;

impl FromStr for WhenUnreachable {
    type Err = WhenUnreachableError;

    fn from_str(text: &str) -> Result<Self, WhenUnreachableError> {
        [Self::Refuse, Self::Accept].into_iter().find(|choice| choice.name() == text).ok_or(WhenUnreachableError)
    }
}

/// The setting of a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LossBudget {
    pub max_loss_ms: u64,
    pub when_unreachable: WhenUnreachable,
}

/// The text is not a loss budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a loss budget")]
pub struct LossBudgetError;

const MAX_LOSS: &str = "max-loss-ms";
const WHEN_UNREACHABLE: &str = "when-unreachable";

/// The form in which a budget is stored in the bucket's settings: `max-loss-ms=30000 when-unreachable=refuse`.
impl fmt::Display for LossBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{MAX_LOSS}={} {WHEN_UNREACHABLE}={}", self.max_loss_ms, self.when_unreachable.name())
    }
}

impl FromStr for LossBudget {
    type Err = LossBudgetError;

    /// Ignores words that it does not know: a newer release may have written them.
    fn from_str(text: &str) -> Result<Self, LossBudgetError> {
        let value = |name| text.split(' ').filter_map(|word| word.split_once('=')).find(|(of, _)| *of == name);
        let (_, max_loss) = value(MAX_LOSS).ok_or(LossBudgetError)?;
        let when_unreachable = value(WHEN_UNREACHABLE).map(|(_, choice)| choice.parse()).transpose();
        Ok(Self {
            max_loss_ms: max_loss.parse().map_err(|_| LossBudgetError)?,
            when_unreachable: when_unreachable.map_err(|_| LossBudgetError)?.unwrap_or_default(),
        })
    }
}

/// A report from another datacenter. It states the time up to which that datacenter has received the writes that were
/// accepted here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KnownCopy {
    /// The other datacenter's W_data for this datacenter. It only grows.
    pub durable_through: Timestamp,
    /// When the report arrived, by this datacenter's clock.
    pub reported_at: Timestamp,
    /// Whether calls between the two datacenters currently get responses.
    pub is_reachable: bool,
}

/// How a write that is durable here may be acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acknowledgement {
    /// At once: what would be lost is within the budget.
    Now,
    /// Once another datacenter has this write.
    WithCopy,
    /// The budget is used up, and no other datacenter can be reached. `LossBudget::when_unreachable` decides whether
    /// the write is acknowledged.
    Unreachable,
}

impl LossBudget {
    /// Decides when a write may be acknowledged. Set `needs_all` if the other datacenters mirror different volumes.
    /// Then all of them must be within the budget, and not just one.
    pub fn acknowledgement(&self, now: Timestamp, copies: &[KnownCopy], needs_all: bool) -> Acknowledgement {
        let lag_ms = |copy: &KnownCopy| match Planted::OldReportBelieved.is_enabled() {
            true => copy.reported_at.ms_since(copy.durable_through),
            false => now.ms_since(copy.durable_through),
        };
        let lags = copies.iter().map(lag_ms);
        let lag_ms = if needs_all { lags.max() } else { lags.min() };
        if lag_ms.is_some_and(|lag_ms| lag_ms <= self.max_loss_ms) {
            Acknowledgement::Now
        } else if copies.iter().any(|copy| copy.is_reachable) {
            Acknowledgement::WithCopy
        } else {
            Acknowledgement::Unreachable
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: LossBudget = LossBudget { max_loss_ms: 30_000, when_unreachable: WhenUnreachable::Accept };

    fn copy(durable_ms: u64, is_reachable: bool) -> KnownCopy {
        let at = Timestamp::from_unix_ms(durable_ms);
        KnownCopy { durable_through: at, reported_at: at, is_reachable }
    }

    #[test]
    fn the_text_format_of_budgets_in_the_catalog_is_stable() {
        assert_eq!(BUDGET.to_string(), "max-loss-ms=30000 when-unreachable=accept");
        assert_eq!(BUDGET.to_string().parse(), Ok(BUDGET));
        let refuse = LossBudget { when_unreachable: WhenUnreachable::Refuse, ..BUDGET };
        assert_eq!("later=x max-loss-ms=30000".parse(), Ok(refuse));
        for wrong in ["", "max-loss-ms=x", "when-unreachable=refuse", "max-loss-ms=1 when-unreachable=maybe"] {
            assert_eq!(wrong.parse::<LossBudget>(), Err(LossBudgetError), "{wrong}");
        }
    }

    #[test]
    fn writes_wait_when_every_copy_is_older_than_the_budget() {
        const START_MS: u64 = 1_795_170_475_000;
        let now = Timestamp::from_unix_ms(START_MS + 30_000);
        let decided = |copies: &[KnownCopy], needs_all| BUDGET.acknowledgement(now, copies, needs_all);
        let (recent, old, gone) = (copy(START_MS, true), copy(START_MS - 1, true), copy(START_MS - 1, false));
        assert_eq!(decided(&[old, recent], false), Acknowledgement::Now);
        assert_eq!(decided(&[old, recent], true), Acknowledgement::WithCopy);
        assert_eq!(decided(&[old, gone], false), Acknowledgement::WithCopy);
        assert_eq!(decided(&[gone], false), Acknowledgement::Unreachable);
        // The datacenter's progress is known, although it can't be reached at the moment.
        assert_eq!(decided(&[KnownCopy { is_reachable: false, ..recent }], false), Acknowledgement::Now);
        assert_eq!(decided(&[], false), Acknowledgement::Unreachable);
    }
}
