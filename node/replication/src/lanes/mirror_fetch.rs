//! Copies a volume of another datacenter (the source) into its local mirror, range by range, up to the volume's
//! committed length. A needle counts as replicated only when it is verified and durable. When the mirror has caught up,
//! the fetch sends a request that waits at the source for the next append. New bytes then arrive after one network
//! transit instead of a round trip.
//!
//! `blob_lane` decides which volumes are fetched.
//!
//! Invariants: The ranges of a volume are appended in order. The requests of a link stay within its byte budget
//! (`LinkBudget`). At most `mirror_waits_max` requests per source wait for bytes that are not written yet. A range that
//! repeatedly fails its checks is *parked*: it is reported and retried slowly (ask-replicas-before-parking). Meanwhile
//! the data watermark (W_data) does not advance (closed-before-watermark). After a restart, the node no longer knows
//! which ranges were parked, but no range is skipped. A mirror is written in order, so the fetch resumes at the failing
//! range and soon parks it again.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use meridian_replicas::FetchedRange;
use meridian_types::limits::CHUNK_SIZE_MAX;
use meridian_types::{FileGeneration, NodeId, VolumeId};
use meridian_volume::{VOLUME_HEADER_SIZE, VolumeError};
use parking_lot::Mutex;
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::lanes::{Lanes, take_deletes};
use crate::peers::{Link, RANGE_BYTES_MAX, Source, range_path};

/// Deadline of one range. Bytes that arrive before a stall are kept, so a slow link still makes progress.
const RANGE_DEADLINE: Duration = Duration::from_secs(300);
/// How long a request waits at the source for the next bytes. A broken link is detected soon after this time.
const WAIT: Duration = Duration::from_secs(4);
/// The maximum size of the response to a waiting request. Any further bytes are fetched as an ordinary range.
const WAIT_BYTES: usize = 256 << 10;
/// A range that continues another one begins this many bytes early, which are discarded. The source may replace the
/// first 32 bytes of a range with the header of a gap. The number is odd, so that the source need not look for one.
const OVERLAP: usize = 33;
/// After this time, a fetch returns its share of the link's budget, so that other volumes get their turn.
const TURN_MAX: Duration = Duration::from_secs(5);
/// How often a filling mirror looks whether new writes have caught up.
const GIVE_WAY_PAUSE: Duration = Duration::from_millis(100);
/// After this many empty responses the fetch ends. `blob_lane` starts it again when the source's list of volumes shows
/// new bytes.
const EMPTY_RESPONSES_MAX: u32 = 3;

/// The targets of the mirrors of one source. A target is the length that a mirror must reach. A target can grow while
/// its fetch is running.
#[derive(Clone, Default)]
pub(crate) struct Targets(Arc<Mutex<BTreeMap<VolumeId, Target>>>);

#[derive(Default)]
struct Target {
    committed: u64,
    sealed: bool,
    fetching: bool,
    /// The mirror was assigned to another node.
    left: bool,
}

/// The state of a volume at its source.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reached {
    pub committed: u64,
    pub sealed: bool,
}

impl Targets {
    /// Updates the target of a volume. `have` is the current length of the mirror. Returns true if the caller must
    /// start a fetch.
    pub fn start(&self, volume: VolumeId, have: u64, reached: Reached) -> bool {
        let mut targets = self.0.lock();
        let target = targets.entry(volume).or_default();
        if reached.sealed {
            // A sealed volume accepts no appends, so its length is final. That length can be below the earlier target
            // if the source has lost bytes (`lost-node-seals`).
            target.committed = reached.committed;
        } else if !target.sealed {
            target.committed = target.committed.max(reached.committed);
        }
        target.sealed |= reached.sealed;
        target.left = false;
        let starts = !target.fetching && have < target.committed;
        target.fetching |= starts;
        starts
    }

    /// Ends a running fetch, because the mirror is now on another node.
    pub fn leave(&self, volume: VolumeId) {
        if let Some(target) = self.0.lock().get_mut(&volume) {
            target.left = true;
        }
    }

    fn raise(&self, volume: VolumeId, committed: u64) {
        if let Some(target) = self.0.lock().get_mut(&volume).filter(|target| !target.sealed) {
            target.committed = target.committed.max(committed);
        }
    }

    /// Returns the next step for a mirror of `have` bytes. With `may_wait`, a mirror that has reached its target waits
    /// for more bytes; otherwise its fetch ends.
    fn next(&self, volume: VolumeId, have: u64, may_wait: bool) -> Next {
        let mut targets = self.0.lock();
        let target = targets.get_mut(&volume).expect("a fetch has a target");
        if have < target.committed && !target.left {
            return Next::Fetch { to: target.committed };
        }
        if may_wait && !target.sealed && !target.left {
            return Next::Wait;
        }
        target.fetching = false; // cleared under the lock, so that `start` sees that the fetch has ended
        Next::End
    }

    /// The length up to which ranges may be requested in advance.
    fn committed(&self, volume: VolumeId) -> u64 {
        self.0.lock().get(&volume).filter(|target| !target.left).map_or(0, |target| target.committed)
    }

    fn end(&self, volume: VolumeId) {
        if let Some(target) = self.0.lock().get_mut(&volume) {
            target.fetching = false;
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    Fetch { to: u64 },
    Wait,
    End,
}

/// The fetch of one mirror.
pub(crate) struct MirrorFetch {
    pub lanes: Arc<Lanes>,
    pub source: Arc<Source>,
    pub targets: Targets,
    pub volume: VolumeId,
    pub generation: FileGeneration,
    /// The volume's primary node at the source. It is tried first, because it has all appends.
    pub primary: NodeId,
    /// The number of attempts that failed, or in which the node did not have the committed bytes. After each such
    /// attempt, the fetch tries another node, which may have a replica (ask-replicas-before-parking).
    pub failed_attempts: AtomicUsize,
    /// It copies older data, and gives way to the other mirrors.
    pub is_filling: bool,
}

/// Requests to one node.
struct Attempt {
    /// The value of `failed_attempts` that chose the node.
    number: usize,
    link: Arc<Link>,
    is_fenced: Arc<tokio::sync::Mutex<bool>>,
}

struct FetchFailure {
    reason: String,
    /// The bytes arrived and failed their checks.
    corrupt: bool,
}

impl MirrorFetch {
    pub async fn run(self, mut have: u64) {
        let mut running = Running { targets: self.targets.clone(), volume: self.volume, ended: false };
        let limits = &self.lanes.local.config.limits;
        let source = Arc::clone(&self.source);
        let mut waiting: Option<SemaphorePermit<'_>> = None;
        let mut backoff = limits.backoff().with_jitter();
        let (mut failed_checks, mut quiet_replies) = (0, 0);
        let mut has_deletes = have > VOLUME_HEADER_SIZE;
        loop {
            if waiting.is_none() {
                waiting = source.fetches.waits.try_acquire().ok(); // the permit is kept until this fetch ends
            }
            let may_wait = waiting.is_some() && quiet_replies < EMPTY_RESPONSES_MAX;
            let next = self.targets.next(self.volume, have, may_wait);
            let began = Instant::now();
            let (to, outcome) = match next {
                Next::End => {
                    running.ended = true;
                    self.source.update(|facts| facts.nothing_fails(self.volume, self.generation));
                    return;
                }
                // Fetch the deletes before the bytes. A deleted needle may read as zeros, and would otherwise look
                // damaged (deletes-travel-first).
                Next::Fetch { to } if !has_deletes => match self.take_deletes().await {
                    Ok(()) => {
                        has_deletes = true;
                        continue;
                    }
                    Err(failure) => (to, Err(failure)),
                },
                Next::Fetch { to } if self.is_stub() => (to, self.fill_stub().await),
                Next::Fetch { to } if self.is_filling => {
                    let _turn = self.await_turn().await;
                    (to, self.fetch_range(have, to).await)
                }
                Next::Fetch { to } => (to, self.fetch_range(have, to).await),
                Next::Wait => (have, self.take(have, WAIT_BYTES, WAIT).await.map(|(_, reached)| reached)),
            };
            match outcome {
                Ok(reached) => {
                    quiet_replies = match next {
                        _ if reached > have => 0,
                        // The source returned early, because it is stopping or the volume will not grow any more. End
                        // the fetch. The next volume list starts it again if necessary.
                        Next::Wait if began.elapsed() < WAIT / 2 => EMPTY_RESPONSES_MAX,
                        _ => quiet_replies + 1,
                    };
                    have = reached;
                    failed_checks = 0;
                    backoff.reset();
                    self.source.update(|facts| facts.fetched(self.volume, self.generation, have));
                }
                Err(failure) => {
                    if self.lanes.local.volumes.state(self.volume).is_none_or(|file| file.committed < have) {
                        return; // its disk has failed; the next list of volumes starts the mirror again
                    }
                    failed_checks += u32::from(failure.corrupt);
                    has_deletes &= !failure.corrupt;
                    let FetchFailure { reason, .. } = failure;
                    tracing::warn!(volume = %self.volume, offset = have, reason, "a mirror's range failed");
                    self.source.update(|facts| {
                        facts.retrying.insert(self.volume, reason.clone());
                        if failed_checks >= limits.mirror_attempts_max {
                            facts.parked_from.entry(self.volume).or_insert(have);
                            facts.watermark.park(self.volume, self.generation, have..to);
                            facts.parked.insert(self.volume, reason);
                        }
                    });
                    self.source.pause(&mut backoff).await;
                }
            }
        }
    }

    /// Filling mirrors take turns, and each waits for at most `TURN_MAX` while new writes are behind.
    async fn await_turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        let turn = self.source.fetches.filling_turn.lock().await;
        let until = Instant::now() + TURN_MAX;
        while self.gives_way() && Instant::now() < until {
            tokio::time::sleep(GIVE_WAY_PAUSE).await;
        }
        turn
    }

    fn gives_way(&self) -> bool {
        self.is_filling && self.source.facts.lock().watermark.pending_bytes() > WAIT_BYTES as u64
    }

    /// The node to fetch from next. It belongs to the source, or to the relay if there is one.
    fn link(&self, failed_attempts: usize) -> Arc<Link> {
        match self.source.mirror_relay() {
            Some(relay) => relay.link(self.volume, failed_attempts),
            None => self.source.link_of_or_another(self.primary, failed_attempts),
        }
    }

    /// Fetches the list of the volume's deleted needles. Uses the same node that will serve the next bytes.
    async fn take_deletes(&self) -> Result<(), FetchFailure> {
        let failed_attempts = self.failed_attempts.load(Ordering::Relaxed);
        let link = self.link(failed_attempts);
        let taken = take_deletes(&*self.lanes.layout, &link.mirrors, self.volume, self.generation, 0).await;
        taken.map(drop).map_err(|reason| {
            self.failed_attempts.store(failed_attempts + 1, Ordering::Relaxed);
            FetchFailure { reason: format!("can't fetch its deletes: {reason}"), corrupt: false }
        })
    }

    fn is_stub(&self) -> bool {
        self.lanes.local.volumes.state(self.volume).is_some_and(|file| file.space.is_stub)
    }

    /// A stub needs only the index, which comes from the segments. Returns its length.
    async fn fill_stub(&self) -> Result<u64, FetchFailure> {
        self.lanes.layout.fill_stub(self.volume).await.map_err(|reason| FetchFailure { reason, corrupt: false })?;
        Ok(self.lanes.local.volumes.state(self.volume).map_or(0, |file| file.committed))
    }

    /// Fetches a range that is known to be committed.
    async fn fetch_range(&self, have: u64, target: u64) -> Result<u64, FetchFailure> {
        let mut length = self.range_bytes();
        if target - have > length as u64 {
            let mut reached = have;
            let outcome = self.fetch_ahead(&mut reached).await;
            if reached > have {
                return Ok(reached); // a lasting failure shows in the next round
            }
            outcome?;
        }
        loop {
            let known = usize::try_from(target - have).unwrap_or(usize::MAX).min(length);
            // Request more than is known to exist: bytes appended since then need no further round trip. A relay may
            // not have the requested bytes yet, so the request allows a relay to wait for them.
            let wait = if self.source.mirror_relay().is_some() { WAIT } else { Duration::ZERO };
            let (received, reached) = self.take(have, known.max(WAIT_BYTES.min(length)), wait).await?;
            if reached > have {
                return Ok(reached);
            }
            // The response held no whole needle. If the response had the expected length, the needle may be larger than
            // the requested range, so retry once with the maximum range size. A short response indicates a slow link,
            // not corruption.
            let corrupt = received >= known;
            if received == 0 {
                // The primary node did not respond, so the request went to a secondary replica. That replica does not
                // know yet that the bytes are committed.
                self.failed_attempts.fetch_add(1, Ordering::Relaxed);
            }
            if !corrupt || length >= RANGE_BYTES_MAX {
                return Err(FetchFailure { reason: format!("{received} bytes hold no whole needle"), corrupt });
            }
            length = RANGE_BYTES_MAX;
        }
    }

    fn range_bytes(&self) -> usize {
        self.source.fetches.range_size.lock().bytes().min(self.source.rate.range_bytes_max())
    }

    /// Fetches consecutive ranges, several at a time, and advances `have`. It ends early if a response is short, or a
    /// needle does not fit into the budget.
    async fn fetch_ahead(&self, have: &mut u64) -> Result<(), FetchFailure> {
        let Source { budget, rate, fetches, .. } = &*self.source;
        // This is the only wait for the budget, because two fetches that wait with a share would block each other.
        let mut share = budget.reserve(CHUNK_SIZE_MAX + self.range_bytes()).await;
        let (attempt, first, began) = (self.attempt(), *have, Instant::now());
        // `partial` is the beginning of the needle at `have`.
        let (mut requested, mut in_flight, mut partial) = (first, VecDeque::new(), BytesMut::new());
        loop {
            // A limit on the rate counts bytes when they have arrived.
            let requests_max =
                if rate.range_bytes_max() == usize::MAX { fetches.range_size.lock().requests() } else { 1 };
            while in_flight.len() < requests_max
                && (*have == first || (began.elapsed() < TURN_MAX && !self.gives_way()))
            {
                requested = requested.max(*have); // a gap may reach far ahead
                let end = self.targets.committed(self.volume).min(requested + self.range_bytes() as u64);
                let missing = (end.saturating_sub(*have) as usize).saturating_sub(share.num_permits());
                let Some(more) = budget.try_reserve(missing).filter(|_| end > requested) else { break };
                share.merge(more);
                rate.admit().await;
                let start = if requested == *have { requested } else { requested - OVERLAP as u64 };
                let request = self.request(&attempt, start, (end - start) as usize, Duration::ZERO);
                in_flight.push_back((start..end, AbortOnDropHandle::new(meridian_env::spawn(request))));
                requested = end;
            }
            let Some((wanted, response)) = in_flight.pop_front() else { return Ok(()) };
            let response = response.await.unwrap_or_else(|error| Err(error.to_string()));
            let FetchedRange { bytes, committed } = response.map_err(|reason| self.failed(&attempt, reason))?;
            let known = (*have + partial.len() as u64 - wanted.start) as usize;
            partial.extend_from_slice(bytes.get(known..).unwrap_or_default());
            let joined = partial.freeze();
            let reached = self.append(&attempt, *have, joined.clone(), committed).await?;
            partial = match (reached - *have) as usize {
                0 => joined.into(),
                appended => joined.get(appended..).unwrap_or_default().into(),
            };
            if std::mem::replace(have, reached) < reached {
                self.source.update(|facts| facts.fetched(self.volume, self.generation, reached));
            }
            if wanted.start + (bytes.len() as u64) < wanted.end {
                return Ok(());
            }
        }
    }

    /// Sends one request and appends the response to the mirror. Returns how many bytes arrived, and the mirror's new
    /// durable length.
    async fn take(&self, have: u64, wanted: usize, wait: Duration) -> Result<(usize, u64), FetchFailure> {
        let _share = self.source.budget.reserve(wanted).await;
        self.source.rate.admit().await;
        let attempt = self.attempt();
        let range = self.request(&attempt, have, wanted, wait).await.map_err(|reason| self.failed(&attempt, reason))?;
        Ok((range.bytes.len(), self.append(&attempt, have, range.bytes, range.committed).await?))
    }

    fn attempt(&self) -> Attempt {
        let number = self.failed_attempts.load(Ordering::Relaxed);
        let link = self.link(number);
        let is_direct = self.source.links_in_turn().iter().any(|direct| Arc::ptr_eq(direct, &link));
        let is_fenced = if is_direct { self.lanes.peers.transfers().begin(self.volume) } else { Arc::default() };
        Attempt { number, link, is_fenced }
    }

    fn failed(&self, attempt: &Attempt, reason: String) -> FetchFailure {
        self.failed_attempts.store(attempt.number + 1, Ordering::Relaxed);
        FetchFailure { reason, corrupt: false }
    }

    fn request(
        &self,
        attempt: &Attempt,
        offset: u64,
        wanted: usize,
        wait: Duration,
    ) -> impl Future<Output = Result<FetchedRange, String>> + use<> {
        let path = range_path(self.volume, self.generation, offset, wanted, wait);
        let (source, link) = (Arc::clone(&self.source), Arc::clone(&attempt.link));
        async move {
            let began = Instant::now();
            let range = link.mirrors.get_range(&path, wanted, wait, RANGE_DEADLINE).await;
            let received = range.as_ref().map_or(0, |range| range.bytes.len());
            if wait.is_zero() {
                source.fetches.range_size.lock().took(received, began.elapsed().as_millis() as u64);
            }
            source.rate.spend(received);
            range.map_err(|error| error.to_string())
        }
    }

    /// Returns the mirror's new durable length.
    async fn append(
        &self,
        attempt: &Attempt,
        have: u64,
        bytes: Bytes,
        committed: Option<u64>,
    ) -> Result<u64, FetchFailure> {
        if bytes.is_empty() {
            return Ok(have);
        }
        let is_fenced = attempt.is_fenced.lock().await; // held until the bytes are appended
        if *is_fenced {
            return Err(FetchFailure { reason: "its owner is sealing the volume".to_owned(), corrupt: false });
        }
        if let Some(committed) = committed {
            self.targets.raise(self.volume, committed);
        }
        let append = self.lanes.files.mirror_append(self.volume, self.generation, have, bytes);
        let reached = append.await.map_err(|error| {
            let corrupt = matches!(error, VolumeError::CorruptNeedle { .. });
            if corrupt {
                // Another replica may have an intact copy of the needle.
                self.failed_attempts.store(attempt.number + 1, Ordering::Relaxed);
            }
            FetchFailure { reason: error.to_string(), corrupt }
        })?;
        Ok(reached.max(have))
    }
}

/// Dropping this guard marks the fetch as ended. Another fetch of the volume can then start, even if this
/// one was cancelled.
struct Running {
    targets: Targets,
    volume: VolumeId,
    /// `Targets::next` has already marked the fetch as ended. The guard must not do so again, because another fetch of
    /// the volume may have started since.
    ended: bool,
}

impl Drop for Running {
    fn drop(&mut self) {
        if !self.ended {
            self.targets.end(self.volume);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mirror_is_fetched_up_to_its_target() {
        let volume = VolumeId::from_raw(0x101).unwrap();
        let targets = Targets::default();
        let at = |committed, sealed| Reached { committed, sealed };
        assert!(!targets.start(volume, 64, at(64, false)), "nothing to fetch");
        assert!(targets.start(volume, 64, at(100, false)));
        assert!(!targets.start(volume, 64, at(200, false)), "a second fetch of the volume was started");
        assert_eq!(targets.next(volume, 64, true), Next::Fetch { to: 200 });
        assert_eq!(targets.next(volume, 200, true), Next::Wait);
        targets.raise(volume, 300);
        assert_eq!(targets.next(volume, 200, true), Next::Fetch { to: 300 });
        assert_eq!(targets.next(volume, 300, false), Next::End);
        assert!(targets.start(volume, 300, at(301, true)), "a finished fetch was not restarted");
        assert_eq!(targets.next(volume, 301, true), Next::End, "a sealed volume does not grow");
        let lost = VolumeId::from_raw(0x201).unwrap();
        assert!(targets.start(lost, 64, at(400, false)));
        assert!(!targets.start(lost, 64, at(300, true)));
        assert_eq!(targets.next(lost, 300, true), Next::End, "the fetch must end at the sealed length");
    }

    #[test]
    fn a_fetch_ends_when_its_mirror_is_assigned_to_another_node() {
        let volume = VolumeId::from_raw(0x101).unwrap();
        let targets = Targets::default();
        let reached = Reached { committed: 200, sealed: false };
        targets.leave(volume); // a volume without a target
        assert!(targets.start(volume, 64, reached));
        targets.leave(volume);
        assert_eq!(targets.next(volume, 64, true), Next::End, "with bytes to fetch");
        assert!(targets.start(volume, 64, reached), "the fetch was not restarted after the mirror came back");
        assert_eq!(targets.next(volume, 200, true), Next::Wait);
        targets.leave(volume);
        assert_eq!(targets.next(volume, 200, true), Next::End);
    }
}
