//! Clients that expect every request to be served quickly, whatever happens to other datacenters.
//! `TrafficClient::served` describes the only exception. The clients send at a steady rate, so that their own load does
//! not distort the latencies that they measure.
//!
//! The clients of each datacenter are numbered. Each client has its own keys. It also shares some keys with the clients
//! that have the same number in the other datacenters, so a key has at most one writer per datacenter. Outcomes are
//! recorded in a `Ledger`, which checks what the clients read. The mutations are also recorded with their real times in
//! a shared history. The final value of each key can be predicted from this history. This works because the whole test
//! runs on one machine, with one clock: a later write gets a greater stamp (timestamp) than an earlier write, even if
//! the two writes go to different datacenters.
//!
//! Invariants: a response is a fault if it is not a success or takes longer than `LATENCY_MAX`; a mutation enters the
//! history before its request is sent.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use crate::body::{BODY_SIZE_MIN, describing_body};
use crate::checks::ledger::{Ledger, Moment, Outcome, Reader};
use crate::cluster::Cluster;
use crate::load::found_in;
use crate::random::Random;
use crate::s3::{HttpResponse, S3, object_path};

/// Each client has `OWN_KEYS` object keys of its own. It shares `SHARED_KEYS` more keys with the clients that have the
/// same number in the other datacenters.
const OWN_KEYS: u64 = 24;
const SHARED_KEYS: u64 = 12;
/// A response that takes longer is a fault. The limit is high, because the disk is shared with other tests.
const LATENCY_MAX: Duration = Duration::from_secs(5);
/// If two writes in different datacenters are at least this far apart, the later write has the greater stamp. A small
/// margin is enough, because a stamp is the wall-clock time plus a counter that only orders the writes within one
/// millisecond.
const CLOCK_MARGIN: Duration = Duration::from_millis(5);

/// The records of all clients.
#[derive(Default)]
pub struct Journal {
    pub ledger: Arc<Ledger>,
    history: Mutex<BTreeMap<String, Vec<Interval>>>,
    responded: AtomicU64,
    unreachable: AtomicU64,
    latencies: Mutex<BTreeMap<String, Vec<(Instant, Duration)>>>,
}

/// A mutation, with the times of its request and its response.
struct Interval {
    value: Option<u64>,
    datacenter: String,
    began: Instant,
    ended: Option<Instant>,
}

impl Journal {
    /// Number of requests with a response.
    pub fn responded(&self) -> u64 {
        self.responded.load(Ordering::Relaxed)
    }

    /// Number of GETs that received 503, because the bytes are in datacenters that can't be reached.
    pub fn unreachable(&self) -> u64 {
        self.unreachable.load(Ordering::Relaxed)
    }

    /// A latency percentile of the requests sent to a datacenter between `from` and `to`; `share` is 0.99 for p99.
    pub fn latency(&self, datacenter: &str, from: Instant, to: Instant, share: f64) -> Duration {
        let latencies = self.latencies.lock().expect("no holder panics");
        let all = latencies.get(datacenter).into_iter().flatten();
        let mut within: Vec<Duration> =
            all.filter(|(sent, _)| *sent >= from && *sent < to).map(|(_, latency)| *latency).collect();
        within.sort_unstable();
        assert!(!within.is_empty(), "nothing was sent to {datacenter} in that time");
        within[(within.len() as f64 * share) as usize]
    }

    /// Checks that the final value of a key was set by the key's last mutation. If the last mutations overlap in time,
    /// any of them may win.
    ///
    /// # Errors
    /// The value was never written, or another mutation began after the value's write had ended.
    pub fn judge_winner(&self, key: &str, found: Option<u64>) -> Result<(), String> {
        let history = self.history.lock().expect("no holder panics");
        let Some(mutations) = history.get(key) else {
            return found.map_or(Ok(()), |number| Err(format!("{key} holds {number}, which nobody wrote")));
        };
        let later_than = |ended: Instant| mutations.iter().find(|later| later.began > ended + CLOCK_MARGIN);
        let mut overtaken_by = None;
        for mutation in mutations.iter().filter(|mutation| mutation.value == found) {
            match mutation.ended.and_then(later_than) {
                None => return Ok(()),
                Some(later) => overtaken_by = Some((mutation, later)),
            }
        }
        match overtaken_by {
            None => Err(format!("{key} holds {found:?}, which nobody wrote")),
            Some((mutation, later)) => Err(format!(
                "{key} holds {found:?} of {}, but {:?} of {} began {:?} after it had ended",
                mutation.datacenter,
                later.value,
                later.datacenter,
                mutation.ended.map(|ended| later.began - ended)
            )),
        }
    }

    fn begin(&self, datacenter: &str, key: &str, value: Option<u64>) -> usize {
        let mut history = self.history.lock().expect("no holder panics");
        let mutations = history.entry(key.to_owned()).or_default();
        mutations.push(Interval { value, datacenter: datacenter.to_owned(), began: Instant::now(), ended: None });
        mutations.len() - 1
    }

    fn end(&self, key: &str, index: usize) {
        let mut history = self.history.lock().expect("no holder panics");
        history.get_mut(key).expect("`begin` has added the key")[index].ended = Some(Instant::now());
    }

    fn note_latency(&self, datacenter: &str, sent: Instant) {
        self.responded.fetch_add(1, Ordering::Relaxed);
        let mut latencies = self.latencies.lock().expect("no holder panics");
        latencies.entry(datacenter.to_owned()).or_default().push((sent, sent.elapsed()));
    }
}

/// The behaviour of a set of clients.
#[derive(Debug, Clone, Copy)]
pub struct TrafficPlan {
    pub bucket: &'static str,
    pub clients_per_datacenter: u64,
    /// Interval between two requests of one client. If a response takes longer, the next request is delayed.
    pub pause: Duration,
}

/// The running clients.
pub struct Traffic {
    stop: Arc<AtomicBool>,
    failed: Arc<AtomicBool>,
    clients: JoinSet<Result<()>>,
}

impl Traffic {
    /// Starts clients in these datacenters; each set of clients needs its own journal.
    pub fn start(
        cluster: &Cluster,
        datacenters: &[&str],
        plan: TrafficPlan,
        journal: &Arc<Journal>,
        random: &Random,
    ) -> Self {
        let (stop, failed) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        let mut clients = JoinSet::new();
        for datacenter in datacenters {
            for number in 0..plan.clients_per_datacenter {
                let client = TrafficClient {
                    s3: cluster.s3(datacenter),
                    plan,
                    datacenter: (*datacenter).to_owned(),
                    datacenters: cluster.datacenters(),
                    number,
                    random: random.split(),
                    journal: Arc::clone(journal),
                };
                let (stop, failed) = (Arc::clone(&stop), Arc::clone(&failed));
                clients.spawn(async move {
                    let ran = client.run(&stop).await;
                    failed.fetch_or(ran.is_err(), Ordering::Relaxed);
                    ran
                });
            }
        }
        Self { stop, failed, clients }
    }

    /// Whether a client has found a fault, which `finish` returns. Callers use this to stop waiting early.
    pub fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Relaxed)
    }

    /// Stops the clients after their pending requests.
    ///
    /// # Errors
    /// The first fault that a client found.
    pub async fn finish(mut self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.clients.join_next().await {
            ended.context("a client panicked")??;
        }
        Ok(())
    }
}

struct TrafficClient {
    s3: S3,
    plan: TrafficPlan,
    datacenter: String,
    /// All datacenters of the cluster.
    datacenters: Vec<String>,
    number: u64,
    random: Random,
    journal: Arc<Journal>,
}

impl TrafficClient {
    async fn run(&self, stop: &AtomicBool) -> Result<()> {
        let mut pace = tokio::time::interval(self.plan.pause);
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while !stop.load(Ordering::Relaxed) {
            pace.tick().await;
            self.step().await.with_context(|| format!("client {} of {}", self.number, self.datacenter))?;
        }
        Ok(())
    }

    async fn step(&self) -> Result<()> {
        match self.random.below(100) {
            0..40 => self.put(self.own_key()).await,
            40..56 => self.put(self.shared_key()).await,
            56..66 => self.delete(self.own_key()).await,
            66..72 => self.delete(self.shared_key()).await,
            72..90 => self.get(self.own_key()).await,
            90..94 => self.get(self.shared_key()).await,
            94..97 => self.get(self.key_of_any()).await,
            _ => self.list().await,
        }
    }

    fn own_key(&self) -> String {
        self.key_of(&self.datacenter)
    }

    /// Picks a random datacenter, and in it the client that has this client's number. Returns one of that client's own
    /// object keys.
    fn key_of_any(&self) -> String {
        self.key_of(&self.datacenters[self.random.below(self.datacenters.len() as u64) as usize])
    }

    fn key_of(&self, datacenter: &str) -> String {
        format!("{datacenter}/{}/{:02}", self.number, self.random.below(OWN_KEYS))
    }

    fn shared_key(&self) -> String {
        format!("shared/{}/{:02}", self.number, self.random.below(SHARED_KEYS))
    }

    fn size(&self) -> usize {
        let (from, to) = match self.random.below(100) {
            0..80 => (BODY_SIZE_MIN, 2000),
            80..97 => (2000, 40_000),
            _ => (60_000, 200_000),
        };
        from + self.random.below((to - from) as u64) as usize
    }

    async fn put(&self, key: String) -> Result<()> {
        let number = self.journal.ledger.number();
        let body = describing_body(&key, number, self.size());
        self.mutate(Method::PUT, key, Some(number), body).await
    }

    async fn delete(&self, key: String) -> Result<()> {
        self.mutate(Method::DELETE, key, None, Bytes::new()).await
    }

    async fn mutate(&self, method: Method, key: String, value: Option<u64>, body: Bytes) -> Result<()> {
        let ticket = self.journal.ledger.begin(&self.datacenter, &key, value);
        let index = self.journal.begin(&self.datacenter, &key, value);
        self.served(method, &object_path(self.plan.bucket, &key), body).await?;
        self.journal.end(&key, index);
        self.journal.ledger.finish(&ticket, Outcome::Acknowledged);
        Ok(())
    }

    async fn get(&self, key: String) -> Result<()> {
        let ledger = &self.journal.ledger;
        let reader = Reader { datacenter: &self.datacenter, began: ledger.now(), replicated: Moment::default() };
        let response = self.served(Method::GET, &object_path(self.plan.bucket, &key), Bytes::new()).await;
        let response = response?;
        if response.status == StatusCode::SERVICE_UNAVAILABLE {
            self.journal.unreachable.fetch_add(1, Ordering::Relaxed);
            return Ok(());
        }
        let found = found_in(&key, &Ok(response))?.context("the response is inconclusive")?;
        ledger.judge(&key, found, reader).map_err(anyhow::Error::msg)
    }

    async fn list(&self) -> Result<()> {
        let path = format!("/{}?list-type=2&prefix=shared", self.plan.bucket);
        self.served(Method::GET, &path, Bytes::new()).await?.ok().map(drop)
    }

    /// Sends a request that must be served. Only a GET may get a 503, and only with Retry-After: a link may have been
    /// cut after the object's log entry arrived, but before its bytes did.
    async fn served(&self, method: Method, path: &str, body: Bytes) -> Result<HttpResponse> {
        let sent = Instant::now();
        let (what, is_get) = (format!("{method} {path}"), method == Method::GET);
        let response = self.s3.call(method, path, &[], body).await;
        let latency = sent.elapsed();
        let response = response.with_context(|| format!("{what} after {latency:?}"))?;
        let is_excused = is_get
            && match response.status {
                StatusCode::NOT_FOUND => true,
                StatusCode::SERVICE_UNAVAILABLE => response.header("retry-after").is_some(),
                _ => false,
            };
        if !response.status.is_success() && !is_excused {
            bail!("{what} was not served: {} {} after {latency:?}", response.status, response.text());
        }
        ensure!(latency < LATENCY_MAX, "{what} took {latency:?}");
        self.journal.note_latency(&self.datacenter, sent);
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mutation(journal: &Journal, datacenter: &str, value: Option<u64>) {
        let index = journal.begin(datacenter, "k", value);
        journal.end("k", index);
    }

    /// Waits until the order of stamps is certain.
    fn later() {
        std::thread::sleep(CLOCK_MARGIN * 2);
    }

    #[test]
    fn the_last_write_wins_in_any_datacenter() {
        let journal = Journal::default();
        mutation(&journal, "dc-a", Some(1));
        later();
        mutation(&journal, "dc-b", Some(2));
        assert!(journal.judge_winner("k", Some(2)).is_ok());
        assert!(journal.judge_winner("k", Some(1)).is_err());
        assert!(journal.judge_winner("k", None).is_err());
        later();
        mutation(&journal, "dc-a", None);
        assert!(journal.judge_winner("k", None).is_ok());
        assert!(journal.judge_winner("k", Some(2)).is_err(), "a deleted key is back");
    }

    #[test]
    fn one_of_two_overlapping_writes_wins() {
        let journal = Journal::default();
        let (first, second) = (journal.begin("dc-a", "k", Some(1)), journal.begin("dc-b", "k", None));
        journal.end("k", first);
        later();
        journal.end("k", second);
        assert!(journal.judge_winner("k", Some(1)).is_ok() && journal.judge_winner("k", None).is_ok());
    }
}
