//! `replication wait`: blocks until other datacenters have the metadata and bytes of every write acknowledged so far.
//! This includes changes of the catalog (buckets, users and policies).
//!
//! An *origin* is a datacenter whose writes are awaited. Each origin determines its own "now". It takes a new timestamp
//! and closes its partitions, its volumes and its volume registry at that timestamp. That timestamp covers every write
//! that the origin has acknowledged so far, and closing guarantees that every later write gets a greater timestamp.
//! Instead of "now", the caller can pass the causal token of a client session, which records the latest timestamp that
//! the client has seen from each origin. Nothing is closed then, because the wait uses these timestamps. If a
//! datacenter is both an origin and a destination, it does not wait for its own writes. The wait fails if an origin or
//! a destination does not respond for `SILENCE_MAX`. Use `WaitRequest::from` to exclude an unreachable origin.

pub(crate) mod ack;
pub(crate) mod causal_token;
mod owed_mirrors;
pub(crate) mod written_positions;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use meridian_admin_api::{OriginPoint, WaitFailure, WaitReport, WaitRequest};
use meridian_index::FALL_BACK_DATACENTER;
use meridian_types::{CausalToken, DatacenterId, Timestamp};
use meridian_wire::call;
use meridian_wire::replication::{AwaitRequest, CloseRequest};
use tokio::time::Instant;

use crate::error::{ReplicationError, reason_of};
use crate::local::Local;
use crate::peers::Peers;
use crate::progress::{Closing, Watermarks};

/// The longest wait within one request to a destination. A longer wait sends several requests.
const AWAIT_CALL_MAX: Duration = Duration::from_secs(20);

/// Extra time that is added to the timeout of a request, so that the destination can still report why it is behind. If
/// no response arrives by then, the destination is reported as not responding.
const RESPONSE_GRACE: Duration = Duration::from_secs(2);

/// How long requests to a datacenter may fail before a wait is abandoned. This leaves enough time to elect a leader or
/// to detect a dead connection, even on a busy machine.
const SILENCE_MAX: Duration = Duration::from_secs(20);

/// The code with which an origin responds that it can't close its partitions now, for example during an election.
pub(crate) const NOT_CLOSED: tonic::Code = tonic::Code::Aborted;

/// The pause before the next request to a datacenter that did not respond to the last one.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Waits for writes to arrive in this or another datacenter.
pub struct Waits {
    local: Arc<Local>,
    peers: Arc<Peers>,
    closing: Arc<Closing>,
    watermarks: Arc<Watermarks>,
}

impl Waits {
    pub(super) fn new(
        local: &Arc<Local>,
        peers: &Arc<Peers>,
        closing: &Arc<Closing>,
        watermarks: &Arc<Watermarks>,
    ) -> Arc<Self> {
        Arc::new(Self {
            local: Arc::clone(local),
            peers: Arc::clone(peers),
            closing: Arc::clone(closing),
            watermarks: Arc::clone(watermarks),
        })
    }

    /// # Errors
    /// Fails if a datacenter name is unknown, if the token is invalid, or if an origin can't be reached to determine
    /// its "now". A timeout is not an error: it returns a report in which `met` is false.
    pub async fn wait(&self, request: &WaitRequest) -> Result<WaitReport, ReplicationError> {
        let started = Instant::now();
        let destinations = self.peers.resolve(&request.destinations)?;
        let mut origins =
            if request.from.is_empty() { self.peers.members() } else { self.peers.resolve(&request.from)? };
        let until = started + Duration::from_millis(request.timeout_ms);
        let points = if request.until == "now" {
            try_join_all(origins.iter().map(|(id, name)| self.now_at(*id, name, until))).await?
        } else {
            let seen = self.token(&request.until)?;
            origins.retain(|(id, _)| seen.contains_key(id));
            origins.iter().map(|(id, _)| seen[id]).collect()
        };
        let pairs = origins.iter().zip(&points).flat_map(|((origin, from), point)| {
            let others = destinations.iter().filter(move |(destination, _)| destination != origin);
            others.map(move |(destination, to)| {
                self.wait_for((*origin, from), (*destination, to), *point, until, SILENCE_MAX, false)
            })
        });
        let mut failures: Vec<WaitFailure> = join_all(pairs).await.into_iter().flatten().collect();
        // Only an origin whose writes have arrived is sure to know of a new destination.
        if failures.is_empty() {
            let owed = origins.iter().map(|(id, name)| self.wait_for_owed_mirrors((*id, name), &destinations, until));
            failures = join_all(owed).await.into_iter().flatten().collect();
        }
        let is_of_all = request.from.is_empty() && request.until == "now";
        if failures.is_empty() && is_of_all && origins.len() > 1 {
            failures = self.wait_for_inheritance(&destinations, until).await;
        }
        Ok(WaitReport {
            met: failures.is_empty(),
            waited_ms: started.elapsed().as_millis() as u64,
            origins: origins
                .iter()
                .zip(points)
                .map(|((_, name), point)| OriginPoint { origin: name.clone(), timestamp: point.raw() })
                .collect(),
            failures,
        })
    }

    /// Decodes a session's token. Returns, for each datacenter, the latest timestamp that the session has seen.
    fn token(&self, text: &str) -> Result<BTreeMap<DatacenterId, Timestamp>, ReplicationError> {
        let bad = |reason| ReplicationError::BadUntil { text: text.to_owned(), reason };
        let seen = CausalToken::from_text(text).map_err(|error| bad(error.to_string()))?;
        let members = self.peers.members();
        // Do not wait for a datacenter that was removed from the cluster. All of its surviving writes are already
        // replicated, and the rest will never arrive.
        let is_gone = |origin: DatacenterId| origin.get() == FALL_BACK_DATACENTER || self.peers.is_forgotten(origin);
        let seen = seen.iter().filter(|(origin, _)| !is_gone(*origin));
        let seen: BTreeMap<DatacenterId, Timestamp> = seen.collect();
        match seen.iter().find(|(origin, _)| !members.iter().any(|(member, _)| member == *origin)) {
            Some((origin, _)) => Err(bad(format!("datacenter {origin} is not a member of this cluster"))),
            None => Ok(seen),
        }
    }

    /// Queries `origin` for its "now". Retries until the deadline, because a request may have been sent over a dead
    /// connection, or a proposal may have timed out. The retries end early if `origin` has not responded for
    /// `SILENCE_MAX`.
    pub(crate) async fn now_at(
        &self,
        origin: DatacenterId,
        name: &str,
        until: Instant,
    ) -> Result<Timestamp, ReplicationError> {
        retry_until(until, SILENCE_MAX, || self.query_now(origin, name)).await
    }

    async fn query_now(&self, origin: DatacenterId, name: &str) -> Result<Timestamp, Failed<ReplicationError>> {
        let Some(source) = self.peers.sources().get(origin) else {
            return self.closing.close_now().await.map_err(|error| Failed { error, has_responded: true });
        };
        let mut client = source.client();
        let request = CloseRequest { caller: self.local.caller() };
        let deadline = self.local.config.limits.call_deadline + RESPONSE_GRACE;
        let response = call(deadline, request, |request| async move { client.close(request).await }).await;
        response.map(|reply| Timestamp::from_raw(reply.timestamp)).map_err(|status| {
            let reason = format!("{}; leave it out with --from to wait for the others", reason_of(&status));
            let error = ReplicationError::Unreachable { datacenter: name.to_owned(), reason };
            Failed { error, has_responded: status.code() == NOT_CLOSED }
        })
    }

    /// Waits until the destination has what the origin wrote up to `point`. Returns `None` on success. Returns a
    /// failure if the deadline `until` passes, or if requests to the destination have failed continuously for
    /// `silence_max`. If the wait is `urgent`, another datacenter reports its progress early.
    pub(crate) async fn wait_for(
        &self,
        (origin, from): (DatacenterId, &str),
        (destination, to): (DatacenterId, &str),
        point: Timestamp,
        until: Instant,
        silence_max: Duration,
        urgent: bool,
    ) -> Option<WaitFailure> {
        let failure = |reason: String| Some(WaitFailure { from: from.to_owned(), to: to.to_owned(), reason });
        let mut failing_since = None;
        loop {
            let left = until.saturating_duration_since(Instant::now()).min(AWAIT_CALL_MAX);
            let response = match self.peers.sources().get(destination) {
                None => self.watermarks.await_watermark(origin, point, left, false).await,
                Some(source) => {
                    let mut client = source.client();
                    let request = AwaitRequest {
                        caller: self.local.caller(),
                        source: u32::from(origin.get()),
                        timestamp: point.raw(),
                        timeout_ms: left.as_millis() as u32,
                        meta_only: false,
                        urgent,
                    };
                    let deadline = left + RESPONSE_GRACE;
                    call(deadline, request, |request| async move { client.await_watermark(request).await }).await
                }
            };
            match response {
                Ok(reply) if reply.met => return None,
                Ok(reply) if Instant::now() >= until => return failure(reply.reason),
                Ok(_) => failing_since = None,
                Err(status) => {
                    let since = *failing_since.get_or_insert_with(Instant::now);
                    if Instant::now() + RETRY_PAUSE >= until.min(since + silence_max) {
                        return failure(reason_of(&status));
                    }
                }
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

/// A failed attempt, and whether the called datacenter has reported the failure itself.
struct Failed<E> {
    error: E,
    has_responded: bool,
}

/// Repeats `attempt` until it succeeds, `until` has passed, or no attempt has got a response for `silence_max`.
async fn retry_until<T, E, F>(until: Instant, silence_max: Duration, attempt: impl Fn() -> F) -> Result<T, E>
where
    F: Future<Output = Result<T, Failed<E>>>,
{
    let mut responded = Instant::now();
    loop {
        let began = Instant::now();
        let Failed { error, has_responded } = match attempt().await {
            Ok(value) => return Ok(value),
            Err(failed) => failed,
        };
        if has_responded {
            responded = Instant::now();
        }
        if began >= until.min(responded + silence_max) {
            return Err(error);
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// The first three attempts fail, which takes longer than the silence that is tolerated.
    async fn fourth_attempt(has_responded: bool) -> Result<u32, u32> {
        let attempts = Cell::new(0);
        let attempt = || {
            attempts.set(attempts.get() + 1);
            let number = attempts.get();
            std::future::ready(if number > 3 { Ok(number) } else { Err(Failed { error: number, has_responded }) })
        };
        retry_until(Instant::now() + Duration::from_secs(600), RETRY_PAUSE, attempt).await
    }

    #[tokio::test]
    async fn an_origin_that_responds_without_a_leader_is_awaited_and_a_silent_one_is_not() {
        assert_eq!(fourth_attempt(true).await, Ok(4));
        assert!(fourth_attempt(false).await.is_err());
    }
}
