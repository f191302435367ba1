//! Why the store has failed. The node decides by this reason whether it starts again.

use std::sync::OnceLock;

/// What RocksDB returns to every other thread after one thread has failed to write the log. Both omit the cause.
const CONSEQUENCES: [&str; 2] = ["Seen error", "Writer has previous error"];

/// The first error that names a cause, even if another thread was faster to report its consequence.
#[derive(Default)]
pub(crate) struct Failure {
    cause: OnceLock<String>,
    consequence: OnceLock<String>,
}

impl Failure {
    /// Records an error, and returns the best reason that is known.
    pub(crate) fn record(&self, reason: String) -> &String {
        let is_consequence = CONSEQUENCES.iter().any(|text| reason.contains(text));
        let kind = if is_consequence { &self.consequence } else { &self.cause };
        let first = kind.get_or_init(|| reason);
        self.cause.get().unwrap_or(first)
    }

    /// `None` if the store has not failed.
    pub(crate) fn reason(&self) -> Option<&String> {
        self.cause.get().or_else(|| self.consequence.get())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_cause_wins_even_if_its_consequence_was_reported_earlier() {
        let (failure, consequence) = (Failure::default(), "IO error: Seen error. Skip writing buffer.".to_owned());
        failure.record(consequence.clone());
        assert_eq!(failure.reason(), Some(&consequence));
        for reason in ["No space left on device", "Input/output error", &consequence] {
            assert_eq!(failure.record(reason.to_owned()), "No space left on device");
            assert_eq!(failure.reason().unwrap(), "No space left on device");
        }
    }
}
