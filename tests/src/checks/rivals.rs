//! Writers that mutate the same keys on both sides of a network partition (a cut), and a model of the expected result.
//!
//! A mutation of a key begins at least `MARGIN` after the previous mutation of that key has ended. This also holds if
//! the two mutations are sent to different datacenters. All writers share one process and one clock, so the order of
//! their requests is also the order of the stamps (timestamps) that the cluster assigns. The model therefore knows
//! which write of each key wins, and which conflicts each datacenter detects, without relying on anything that the
//! cluster reports.
//!
//! Each key has two writers: the datacenter that is cut off, and one of the others. Invariants: a request that is not
//! served immediately is a fault; a read on one side returns exactly the last write of that side.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use tokio::task::JoinSet;

use crate::body::{BODY_SIZE_MIN, describing_body};
use crate::cluster::Cluster;
use crate::load::found_in;
use crate::random::Random;
use crate::s3::{HttpResponse, S3, object_path};

/// Minimum time between two mutations of one key. It is far more than the difference between a stamp and the wall clock
/// on one machine.
const MARGIN: Duration = Duration::from_millis(10);
/// A response that takes longer than this is a fault.
const LATENCY_MAX: Duration = Duration::from_secs(5);
/// How far a stamp may lie outside the interval from request to response. It allows for rounding, because stamps are
/// compared in whole milliseconds.
const STAMP_MARGIN_MS: u64 = 1;

/// One acknowledged mutation of a shared key.
#[derive(Debug, Clone)]
pub struct Mutation {
    pub datacenter: String,
    /// The number of the write; `None` for a delete.
    pub value: Option<u64>,
    /// The ETag without quotes; empty for a delete.
    pub etag: String,
    /// The wall clock at the request and at the response, in milliseconds since the Unix epoch.
    pub began_ms: u64,
    pub ended_ms: u64,
}

impl Mutation {
    /// Whether a stamp that `datacenter` assigned at the time `at_ms` belongs to this mutation.
    pub fn was_at(&self, datacenter: &str, at_ms: u64) -> bool {
        let within = self.began_ms.saturating_sub(STAMP_MARGIN_MS)..=self.ended_ms + STAMP_MARGIN_MS;
        self.datacenter == datacenter && within.contains(&at_ms)
    }
}

/// A write that was replaced by a concurrent one.
#[derive(Debug, Clone)]
pub struct Loss {
    pub key: String,
    pub loser: Mutation,
    pub winner: Mutation,
}

struct SharedKey {
    name: String,
    /// Two datacenters write this key: `rival`, and the datacenter that is cut off.
    rival: String,
    is_busy: bool,
    quiet_since: Instant,
    /// The mutations in the order of their stamps. The first one was replicated everywhere before the cut.
    mutations: Vec<Mutation>,
}

/// The keys that are written on both sides of a cut.
pub struct Rivalry {
    bucket: &'static str,
    /// The datacenter that is cut off.
    alone: String,
    keys: Mutex<Vec<SharedKey>>,
    numbers: AtomicU64,
    responded: AtomicU64,
    slowest_us: AtomicU64,
}

impl Rivalry {
    /// Writes the first version of every key, in the key's `rival` datacenter. The caller must wait until these writes
    /// are replicated before it cuts the links.
    ///
    /// # Errors
    /// A write is not served.
    pub async fn prepare(
        cluster: &Cluster,
        bucket: &'static str,
        alone: &str,
        rivals: &[&str],
        keys: usize,
    ) -> Result<Arc<Self>> {
        let rivalry = Arc::new(Self {
            bucket,
            alone: alone.to_owned(),
            keys: Mutex::default(),
            numbers: AtomicU64::new(0),
            responded: AtomicU64::new(0),
            slowest_us: AtomicU64::new(0),
        });
        for index in 0..keys {
            let (name, rival) = (format!("shared/{index:04}"), rivals[index % rivals.len()].to_owned());
            let first = rivalry.mutate(&cluster.s3(&rival), &rival, &name, Some(500)).await?;
            let key = SharedKey { name, rival, is_busy: false, quiet_since: Instant::now(), mutations: vec![first] };
            rivalry.keys().push(key);
        }
        Ok(rivalry)
    }

    fn keys(&self) -> std::sync::MutexGuard<'_, Vec<SharedKey>> {
        self.keys.lock().expect("no holder panics")
    }

    /// The number of mutations and reads that were served.
    pub fn responded(&self) -> u64 {
        self.responded.load(Ordering::Relaxed)
    }

    pub fn slowest(&self) -> Duration {
        Duration::from_micros(self.slowest_us.load(Ordering::Relaxed))
    }

    /// The expected final state of every datacenter: each key with its last mutation.
    pub fn winners(&self) -> Vec<(String, Mutation)> {
        let last = |key: &SharedKey| (key.name.clone(), key.mutations.last().expect("a key has a write").clone());
        self.keys().iter().map(last).collect()
    }

    /// The conflicts that `datacenter` detects. The model assumes that the writes from the other side of the cut arrive
    /// in order. It also assumes that they arrive only after the last write on this side.
    pub fn losses_seen_in(&self, datacenter: &str) -> Vec<Loss> {
        let mut losses = Vec::new();
        for key in self.keys().iter() {
            let of_side = |alone: bool| -> Vec<(usize, &Mutation)> {
                let later = key.mutations.iter().enumerate().skip(1);
                later.filter(|(_, mutation)| (mutation.datacenter == self.alone) == alone).collect()
            };
            let here_alone = datacenter == self.alone;
            let (Some(mut shown), coming) = (of_side(here_alone).pop(), of_side(!here_alone)) else { continue };
            for incoming in coming {
                let (winner, loser) = if incoming.0 > shown.0 { (incoming, shown) } else { (shown, incoming) };
                shown = winner;
                let are_rivals = winner.1.datacenter != loser.1.datacenter;
                // Two concurrent deletes are not a conflict, because no data is lost.
                if are_rivals && (winner.1.value.is_some() || loser.1.value.is_some()) {
                    let (loser, winner) = (loser.1.clone(), winner.1.clone());
                    losses.push(Loss { key: key.name.clone(), loser, winner });
                }
            }
        }
        losses
    }

    /// The conflicts that at least one of `datacenters` detects. Each losing write appears once, with the newest write
    /// that it lost to.
    pub fn losses(&self, datacenters: &[&str]) -> Vec<Loss> {
        let mut greatest: BTreeMap<(String, u64), Loss> = BTreeMap::new();
        for loss in datacenters.iter().flat_map(|datacenter| self.losses_seen_in(datacenter)) {
            // Mutations of one key are at least `MARGIN` apart, so the start time identifies a mutation.
            match greatest.entry((loss.key.clone(), loss.loser.began_ms)) {
                Entry::Vacant(place) => drop(place.insert(loss)),
                Entry::Occupied(mut known) if known.get().winner.began_ms < loss.winner.began_ms => {
                    known.insert(loss);
                }
                Entry::Occupied(_) => {}
            }
        }
        greatest.into_values().collect()
    }

    /// Sends one mutation, which must be served.
    async fn mutate(&self, s3: &S3, datacenter: &str, key: &str, size: Option<usize>) -> Result<Mutation> {
        let began_ms = unix_ms();
        let path = object_path(self.bucket, key);
        let (value, response) = match size {
            Some(size) => {
                let number = self.numbers.fetch_add(1, Ordering::Relaxed) + 1;
                let body = describing_body(key, number, size);
                (Some(number), self.served(s3, Method::PUT, &path, body).await?)
            }
            None => (None, self.served(s3, Method::DELETE, &path, Bytes::new()).await?),
        };
        let etag = response.header("etag").unwrap_or_default().trim_matches('"').to_owned();
        Ok(Mutation { datacenter: datacenter.to_owned(), value, etag, began_ms, ended_ms: unix_ms() })
    }

    async fn served(&self, s3: &S3, method: Method, path: &str, body: Bytes) -> Result<HttpResponse> {
        let sent = Instant::now();
        let what = format!("{method} {path}");
        let is_get = method == Method::GET;
        let response = s3.call(method, path, &[], body).await.with_context(|| what.clone())?;
        let latency = sent.elapsed();
        let is_definite = response.status.is_success() || is_get && response.status == StatusCode::NOT_FOUND;
        if !is_definite {
            bail!("{what} was not served: {} {}", response.status, response.text());
        }
        ensure!(latency < LATENCY_MAX, "{what} took {latency:?}");
        self.slowest_us.fetch_max(latency.as_micros() as u64, Ordering::Relaxed);
        self.responded.fetch_add(1, Ordering::Relaxed);
        Ok(response)
    }

    /// Picks a random key and reserves it. Returns `None` if `datacenter` may not write the key, if the key is already
    /// reserved, or if the key was last used less than `MARGIN` ago.
    fn take(&self, datacenter: &str, random: &Random) -> Option<usize> {
        let mut keys = self.keys();
        let index = random.below(keys.len() as u64) as usize;
        let key = &mut keys[index];
        let is_mine = datacenter == self.alone || datacenter == key.rival;
        if !is_mine || key.is_busy || key.quiet_since.elapsed() < MARGIN {
            return None;
        }
        key.is_busy = true;
        Some(index)
    }

    fn give_back(&self, index: usize, mutation: Option<Mutation>) {
        let mut keys = self.keys();
        let key = &mut keys[index];
        key.mutations.extend(mutation);
        (key.is_busy, key.quiet_since) = (false, Instant::now());
    }

    async fn step(&self, s3: &S3, datacenter: &str, random: &Random) -> Result<()> {
        let Some(index) = self.take(datacenter, random) else { return Ok(()) };
        let name = self.keys()[index].name.clone();
        let mutation = match random.below(100) {
            0..60 => {
                let size = match random.below(20) {
                    0 => 40_000 + random.below(40_000),
                    _ => BODY_SIZE_MIN as u64 + random.below(2000),
                };
                Some(self.mutate(s3, datacenter, &name, Some(size as usize)).await?)
            }
            60..80 => Some(self.mutate(s3, datacenter, &name, None).await?),
            _ => {
                self.read(s3, datacenter, index, &name).await?;
                None
            }
        };
        self.give_back(index, mutation);
        Ok(())
    }

    /// Checks that a read returns the last write of this side. No other value is possible, because the key is reserved
    /// and no writes cross the cut.
    async fn read(&self, s3: &S3, datacenter: &str, index: usize, name: &str) -> Result<()> {
        let expected = {
            let keys = self.keys();
            let mut all = keys[index].mutations.iter().enumerate();
            let last = all.rfind(|(number, mutation)| *number == 0 || mutation.datacenter == datacenter);
            last.and_then(|(_, mutation)| mutation.value)
        };
        let response = self.served(s3, Method::GET, &object_path(self.bucket, name), Bytes::new()).await?;
        let found = found_in(name, &Ok(response))?.context("the response is inconclusive")?;
        ensure!(found == expected, "{name} in {datacenter} is write {found:?}; this side wrote {expected:?} last");
        Ok(())
    }
}

fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_millis() as u64)
}

/// The running writers.
pub struct Rivals {
    stop: Arc<AtomicBool>,
    failed: Arc<AtomicBool>,
    clients: JoinSet<Result<()>>,
}

impl Rivals {
    /// Starts the given number of clients in each datacenter; each pauses for `pause` between two requests.
    pub fn start(
        cluster: &Cluster,
        rivalry: &Arc<Rivalry>,
        clients_per_datacenter: usize,
        pause: Duration,
        random: &Random,
    ) -> Self {
        let (stop, failed) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        let mut clients = JoinSet::new();
        for datacenter in cluster.datacenters() {
            for _ in 0..clients_per_datacenter {
                let (s3, random, rivalry) = (cluster.s3(&datacenter), random.split(), Arc::clone(rivalry));
                let (stop, failed, datacenter) = (Arc::clone(&stop), Arc::clone(&failed), datacenter.clone());
                clients.spawn(async move {
                    while !stop.load(Ordering::Relaxed) {
                        let stepped = rivalry.step(&s3, &datacenter, &random).await;
                        failed.fetch_or(stepped.is_err(), Ordering::Relaxed);
                        stepped.with_context(|| format!("a rival in {datacenter}"))?;
                        tokio::time::sleep(pause).await;
                    }
                    Ok(())
                });
            }
        }
        Self { stop, failed, clients }
    }

    /// Whether a client has found a fault, which `finish` returns.
    pub fn have_failed(&self) -> bool {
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the conflicts that `datacenter` detects, as `loser<winner` positions in `history`. `history` has one
    /// letter per mutation, in stamp order. The letter names the datacenter (`a` or `b`). Upper case means a write, and
    /// lower case means a delete.
    fn losers(history: &str, datacenter: &str) -> String {
        let mutation = |(at, side): (usize, char)| Mutation {
            datacenter: format!("dc-{}", side.to_ascii_lowercase()),
            value: side.is_ascii_uppercase().then_some(at as u64),
            etag: String::new(),
            began_ms: at as u64,
            ended_ms: at as u64,
        };
        let key = SharedKey {
            name: "k".to_owned(),
            rival: "dc-b".to_owned(),
            is_busy: false,
            quiet_since: Instant::now(),
            mutations: history.chars().enumerate().map(mutation).collect(),
        };
        let rivalry = Rivalry {
            bucket: "bucket",
            alone: "dc-a".to_owned(),
            keys: Mutex::new(vec![key]),
            numbers: AtomicU64::new(0),
            responded: AtomicU64::new(0),
            slowest_us: AtomicU64::new(0),
        };
        let lost = rivalry.losses_seen_in(datacenter);
        lost.iter().map(|loss| format!("{}<{} ", loss.loser.began_ms, loss.winner.began_ms)).collect()
    }

    #[test]
    fn a_write_loses_only_to_a_newer_write_from_the_other_side() {
        assert_eq!(losers("B", "dc-a") + &losers("BAA", "dc-b"), "", "one side alone must cause no conflict");
        assert_eq!(losers("BAB", "dc-a"), "1<2 ");
        assert_eq!(losers("BAB", "dc-b"), "1<2 ");
        assert_eq!(losers("BABA", "dc-b"), "1<2 2<3 ");
        assert_eq!(losers("BABA", "dc-a"), "2<3 ");
        assert_eq!(losers("BABB", "dc-a"), "1<2 ", "an overwrite on the same side must not count as a loss");
    }

    #[test]
    fn concurrent_deletes_are_no_conflict() {
        assert_eq!(losers("Bab", "dc-a"), "");
        assert_eq!(losers("BaB", "dc-a"), "1<2 ");
        assert_eq!(losers("BAb", "dc-b"), "1<2 ");
    }
}
