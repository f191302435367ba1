//! Random tests of the pure cores ([`MODELS`]), and [`link_proxy`] for tests of real processes. The simulation of whole
//! clusters is in `chaos/suite`. Checks are numbered as in docs/rules.md.

pub mod link_proxy;
mod models;
mod tally;

pub use models::{MODELS, Model};
pub use tally::Tally;

/// A failed check.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{checker}: {what}")]
pub struct Violation {
    checker: &'static str,
    what: String,
}

impl Violation {
    fn new(checker: &'static str, what: impl Into<String>) -> Self {
        Self { checker, what: what.into() }
    }
}

type Checked<T = ()> = Result<T, Violation>;

fn unreadable(error: meridian_index::IndexError) -> Violation {
    Violation::new("C2", format!("a row can't be read: {error}"))
}

/// The only source of randomness in a run. Mixing makes neighbouring seeds unrelated.
fn seeded(seed: u64) -> meridian_env::Random {
    meridian_env::Random::new(meridian_env::Random::mix(seed ^ 0x6d65_7269_6469_616e))
}
