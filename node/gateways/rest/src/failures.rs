//! Finds out whether the requests at this node keep failing (green-means-served). The gateways report each outage, and
//! nothing for a request that succeeds. So successes cost nothing, and hide no failure of a single key.

use std::time::Duration;

use axum::response::Response;
use meridian_types::short_duration;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A series of failures is a problem when it has lasted this long. It ends after a pause of the same length.
const SERIES_TIME: Duration = Duration::from_secs(30);
/// A series without longer pauses than `STEADY_PAUSE_MAX` is a problem earlier, so that all nodes know it in time.
const STEADY_TIME: Duration = Duration::from_secs(20);
/// A request may wait ten seconds before it fails.
const STEADY_PAUSE_MAX: Duration = Duration::from_secs(11);
/// When a likely cause has ended, this pause ends the problem. Requests that began earlier may fail for as long.
const RECOVERY_TIME: Duration = Duration::from_secs(5);
/// A failure within this time of the last one continues its series even then: the cause was another one.
const RESUMPTION_TIME: Duration = Duration::from_secs(15);
/// In bytes. The cause matters more, and the text of a check is short.
const REQUEST_LENGTH_MAX: usize = 80;

/// The failed requests of all client ports of a node.
#[derive(Default)]
pub struct RequestFailures(Mutex<Option<Series>>);

struct Series {
    first: Instant,
    /// The first failure after the last pause of more than `STEADY_PAUSE_MAX`.
    steady_since: Instant,
    last: Instant,
    /// When it ends, unless another request fails.
    ends: Instant,
    recovered_at: Option<Instant>,
    is_problem: bool,
    /// The last request, and why it has failed.
    example: String,
}

impl RequestFailures {
    pub fn note(&self, now: Instant, request: &str, cause: &str) {
        let mut open = self.0.lock();
        let continues = |series: &Series| now <= series.ends || now - series.last <= RESUMPTION_TIME;
        let mut series = open.take().filter(continues).unwrap_or_else(|| Series::beginning(now));
        if now - series.last > STEADY_PAUSE_MAX {
            series.steady_since = now;
        }
        let is_recovering = series.recovered_at.is_some_and(|at| now - at < RECOVERY_TIME);
        series.last = now;
        series.ends = now + if is_recovering { RECOVERY_TIME } else { SERIES_TIME };
        series.is_problem |= now - series.first >= SERIES_TIME || now - series.steady_since >= STEADY_TIME;
        series.example = format!("{}: {cause}", &request[..request.floor_char_boundary(REQUEST_LENGTH_MAX)]);
        *open = Some(series);
    }

    /// Whether a request has failed lately.
    pub fn has_any(&self, now: Instant) -> bool {
        self.0.lock().as_ref().is_some_and(|series| now <= series.ends)
    }

    /// Says that a fault has ended which may have caused the failures, for example that a node is back.
    pub fn note_recovery(&self, now: Instant) {
        if let Some(series) = &mut *self.0.lock() {
            series.recovered_at = Some(now);
            series.ends = series.ends.min(now + RECOVERY_TIME);
        }
    }

    /// The text of the check `requests-fail`.
    pub fn problem(&self, now: Instant) -> Option<String> {
        let open = self.0.lock();
        let series = open.as_ref().filter(|series| series.is_problem && now <= series.ends)?;
        let lasted = short_duration((series.last - series.first).as_millis() as u64);
        Some(format!("REQUESTS FAIL for {lasted}, such as {}", series.example))
    }
}

impl Series {
    fn beginning(now: Instant) -> Self {
        Self {
            first: now,
            steady_since: now,
            last: now,
            ends: now,
            recovered_at: None,
            is_problem: false,
            example: String::new(),
        }
    }
}

/// An extension of a response of the REST port, whose status shows that the cluster does not serve.
#[derive(Clone)]
pub(crate) struct Outage {
    pub request: String,
    pub cause: String,
}

/// `cause` is `None` if the client or overload is to blame.
pub(crate) fn with_outage(mut response: Response, request: &str, cause: Option<String>) -> Response {
    if let Some(cause) = cause {
        response.extensions_mut().insert(Outage { request: request.to_owned(), cause });
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Requests fail at these seconds, and a recovery happens after those at or before `recovery`.
    fn is_problem(seconds: &[u64], recovery: Option<u64>, asked: u64) -> bool {
        let began = Instant::now();
        let at = |second: u64| began + Duration::from_secs(second);
        let failures = RequestFailures::default();
        let (before, after) = seconds.split_at(seconds.partition_point(|second| Some(*second) <= recovery));
        before.iter().for_each(|second| failures.note(at(*second), "GetObject b/k", "why"));
        recovery.into_iter().for_each(|second| failures.note_recovery(at(second)));
        after.iter().for_each(|second| failures.note(at(*second), "GetObject b/k", "why"));
        failures.problem(at(asked)).is_some()
    }

    #[test]
    fn failures_are_a_problem_once_they_have_lasted_and_until_they_pause() {
        assert!(is_problem(&[0, 10, 20], None, 20) && is_problem(&[0, 30], None, 60));
        assert!(!is_problem(&[0, 10, 20], None, 51));
        assert!(!is_problem(&[0, 1, 2, 3, 22, 23, 24], None, 25), "two elections are no outage");
        assert!(!is_problem(&[0, 31, 62], None, 62));
    }

    #[test]
    fn a_recovery_ends_the_problem_early_unless_requests_go_on_failing() {
        assert!(!is_problem(&[0, 10, 20, 22], Some(21), 28));
        assert!(is_problem(&[0, 10, 20, 24, 28], Some(21), 50));
        assert!(is_problem(&[0, 12, 24, 36], Some(13), 36) && !is_problem(&[0, 12, 28, 36], Some(13), 36));
    }
}
