//! Decides when a dependency is probed, and whether it fails. No I/O.
//!
//! Calls and probes are counted apart, because each sees faults that the other can't: only a call finds a webhook that
//! responds with 500, and only a probe finds a token that is about to end.

use std::time::Duration;

use tokio::time::Instant;

/// Failed calls are forgotten after this time. It is longer than the longest pause between two retries.
const CALLS_KEPT: Duration = Duration::from_secs(90);

/// How closely a dependency is watched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pace {
    /// The time between two probes while it works.
    pub working: Duration,
    /// The same after a call or a probe has failed.
    pub failing: Duration,
    /// Failures are a problem once they have lasted this long.
    pub tolerated: Duration,
}

#[derive(Debug)]
pub(crate) struct Outcomes {
    calls: Option<Failures>,
    probes: Option<Failures>,
    /// When the last probe began, or else when the dependency was added.
    probed_at: Instant,
    is_probing: bool,
}

/// Failures without a success between them.
#[derive(Debug)]
struct Failures {
    first: Instant,
    last: Instant,
    cause: String,
}

impl Outcomes {
    pub fn new(now: Instant) -> Self {
        Self { calls: None, probes: None, probed_at: now, is_probing: false }
    }

    pub fn call_has_ended(&mut self, now: Instant, fault: Option<String>) {
        let first = self.recent_calls(now).map_or(now, |calls| calls.first);
        self.calls = fault.map(|cause| Failures { first, last: now, cause });
    }

    /// Whether a probe is due. If so, it counts as running.
    pub fn begin_probe(&mut self, now: Instant, pace: Pace) -> bool {
        let is_failing = self.probes.is_some() || self.recent_calls(now).is_some();
        let pause = if is_failing { pace.failing } else { pace.working };
        if self.is_probing || now - self.probed_at < pause {
            return false;
        }
        self.probed_at = now;
        self.is_probing = true;
        true
    }

    pub fn probe_has_ended(&mut self, now: Instant, fault: Option<String>) {
        if self.probes.is_some() && fault.is_none() {
            // The fault that the probes have seen has ended, and it explains the failed calls.
            self.calls = None;
        }
        let first = self.probes.as_ref().map_or(self.probed_at, |probes| probes.first);
        self.probes = fault.map(|cause| Failures { first, last: now, cause });
        self.is_probing = false;
    }

    pub fn problem(&self, now: Instant, pace: Pace) -> Option<&str> {
        let mut failures = self.probes.iter().chain(self.recent_calls(now));
        failures.find(|it| it.last - it.first >= pace.tolerated).map(|it| it.cause.as_str())
    }

    fn recent_calls(&self, now: Instant) -> Option<&Failures> {
        self.calls.as_ref().filter(|calls| now - calls.last < CALLS_KEPT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACE: Pace =
        Pace { working: Duration::from_secs(15), failing: Duration::from_secs(5), tolerated: Duration::from_secs(8) };

    fn clock() -> impl Fn(u64) -> Instant {
        let began = Instant::now();
        move |seconds| began + Duration::from_secs(seconds)
    }

    fn fault(cause: &str) -> Option<String> {
        Some(cause.to_owned())
    }

    #[test]
    fn only_calls_that_keep_failing_are_a_problem_and_it_is_forgotten_without_calls() {
        let at = clock();
        let mut outcomes = Outcomes::new(at(0));
        outcomes.call_has_ended(at(1), fault("once"));
        outcomes.call_has_ended(at(5), None);
        outcomes.call_has_ended(at(10), fault("again"));
        assert_eq!(outcomes.problem(at(20), PACE), None);
        outcomes.call_has_ended(at(20), fault("still"));
        assert!(outcomes.begin_probe(at(21), PACE));
        outcomes.probe_has_ended(at(21), None);
        assert_eq!(outcomes.problem(at(109), PACE), Some("still"), "a probe that sees no fault must not hide one");
        assert_eq!(outcomes.problem(at(110), PACE), None);
        outcomes.call_has_ended(at(111), fault("much later"));
        assert_eq!(outcomes.problem(at(111), PACE), None);
    }

    #[test]
    fn probes_follow_a_failure_closely_and_their_success_ends_the_problem() {
        let at = clock();
        let mut outcomes = Outcomes::new(at(0));
        assert!(!outcomes.begin_probe(at(14), PACE) && outcomes.begin_probe(at(15), PACE));
        assert!(!outcomes.begin_probe(at(99), PACE), "one is still running");
        outcomes.probe_has_ended(at(16), fault("down"));
        assert_eq!(outcomes.problem(at(16), PACE), None);
        assert!(outcomes.begin_probe(at(20), PACE));
        outcomes.probe_has_ended(at(25), fault("late"));
        outcomes.call_has_ended(at(26), None);
        assert_eq!(outcomes.problem(at(26), PACE), Some("late"), "a call that works must not hide what a probe sees");
        outcomes.call_has_ended(at(27), fault("down"));
        outcomes.call_has_ended(at(37), fault("down"));
        assert!(outcomes.begin_probe(at(38), PACE));
        outcomes.probe_has_ended(at(38), None);
        assert_eq!(outcomes.problem(at(38), PACE), None);
        assert!(!outcomes.begin_probe(at(45), PACE));
    }
}
