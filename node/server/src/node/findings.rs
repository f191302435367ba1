//! The health checks that only a node can find for itself. It announces them to its datacenter by gossip.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use meridian_admin_api::{Check, Readiness};
use meridian_gossip::{ChitchatMembership, Membership, VALUE_LENGTH_MAX};
use meridian_maintenance::CheckKind;
use meridian_rest::NodeView;
use meridian_types::{NodeId, short_bytes, short_duration};
use meridian_workers::{Next, WorkError, Worker};
use tokio::time::Instant;

use super::view::View;

const INTERVAL: Duration = Duration::from_secs(1);
/// An announced text is cut to this many bytes, and further if the texts would not fit into a gossip value.
const TEXT_LENGTH_MAX: usize = 360;
/// The gossip keys. The values of the first three are JSON arrays of pairs: the id of a check, and its text.
const OF_NODE: &str = "checks";
pub(super) const OF_SERVICES: &str = "service_checks";
pub(super) const OF_REQUESTS: &str = "request_checks";
const VERSION: &str = "version";
/// The metadata disk is nearly full below a fiftieth of its size, or below a tenth if that is less than this.
const METADATA_FREE_BYTES_MIN: u64 = 10 << 30;
/// The trend of the free space is taken from samples of a day, once they cover `TREND_MIN`.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(600);
const SAMPLES_MAX: usize = 144;
const TREND_MIN: Duration = Duration::from_secs(6 * 3600);
const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);
/// A node that was ready is announced as not ready after this time, because the restart of another causes elections.
const ELECTION_TIME: Duration = Duration::from_secs(5);

type Findings = Vec<(CheckKind, String)>;

/// The free space and the size of the file system that has the metadata.
pub(super) fn metadata_disk(data: &Path) -> Option<(u64, u64)> {
    meridian_env::free_bytes(data).ok().zip(meridian_env::size_bytes(data).ok())
}

/// What a node finds at once.
fn present(view: &View) -> Findings {
    let Readiness { ready, missing, full } = view.readiness();
    let mut found = Findings::new();
    found.extend((!ready).then(|| (CheckKind::NodeNotReady, format!("NOT READY: {}", missing.join("; ")))));
    found.extend(full.map(|reason| (CheckKind::WritesRefused, reason)));
    let second_stores = super::second_store::findings(&view.storage.copies.configured);
    found.extend(second_stores.into_iter().map(|text| (CheckKind::SecondStore, text)));
    let one_copy = view.storage.copies.problem(&view.storage.volumes, view.control.nodes().len() > 1);
    let text = |problem| format!("the loss of one disk may take its metadata: {problem}");
    found.extend(one_copy.map(|problem| (CheckKind::MetadataCopyMissing, text(problem))));
    if let Some((free, size)) = metadata_disk(&view.config.data)
        && free < (size / 50).max(METADATA_FREE_BYTES_MIN.min(size / 10))
    {
        let text = format!("its metadata disk has {} % free, and the node stops when that is full", free * 100 / size);
        found.push((CheckKind::MetadataDiskFull, text));
    }
    found
}

pub(super) fn failing_requests(view: &View) -> Findings {
    let problem = view.figures.metrics().failures.problem(Instant::now());
    Findings::from_iter(problem.map(|text| (CheckKind::RequestsFail, text)))
}

pub(super) fn announce(gossip: &ChitchatMembership, key: &str, found: &Findings) -> Result<(), WorkError> {
    let mut length_max = TEXT_LENGTH_MAX;
    loop {
        let pairs: Vec<_> =
            found.iter().map(|(kind, it)| (kind.id(), &it[..it.floor_char_boundary(length_max)])).collect();
        let value = serde_json::to_string(&pairs)?;
        if value.len() <= VALUE_LENGTH_MAX || length_max == 0 {
            return Ok(gossip.set(key, &value)?);
        }
        length_max = length_max * 7 / 8;
    }
}

pub(super) fn version_of(gossip: &ChitchatMembership, node: NodeId) -> Option<String> {
    gossip.read_member(node, |member| member.values.get(VERSION).map(ToString::to_string))
}

/// The checks of the live nodes of the datacenter. Those of this node are fresh.
pub(super) fn of_all_nodes(view: &View) -> Vec<Check> {
    let mut checks = Vec::new();
    for member in view.gossip.live().iter() {
        let pairs = |key| serde_json::from_str::<Vec<(String, String)>>(member.values.get(key)?).ok();
        // A node of a later release may announce ids that this one does not know.
        let known = |(id, text): (String, String)| Some((CheckKind::with_id(&id)?, text));
        let announced = |key| pairs(key).into_iter().flatten().filter_map(known);
        let mut found: Findings = announced(OF_NODE).collect();
        if member.node == view.config.member.id {
            let is_announced = found.iter().any(|(kind, _)| *kind == CheckKind::NodeNotReady);
            found.retain(|(kind, _)| *kind == CheckKind::DiskFillsUp);
            found.extend(present(view).into_iter().filter(|it| is_announced || it.0 != CheckKind::NodeNotReady));
            found.extend(failing_requests(view));
        } else {
            found.extend(announced(OF_REQUESTS));
        }
        for (kind, text) in found.into_iter().chain(announced(OF_SERVICES)) {
            let step = match kind {
                CheckKind::NodeNotReady => "see `meridian ready` at that node",
                CheckKind::RequestsFail => "see the other checks, and the log of that node",
                CheckKind::KmsFails => "check the KMS, and the token in the section [kms] of node.toml",
                CheckKind::SignOnFails => "check that service, `meridian sso list`, and [ldap] in node.toml",
                CheckKind::RemoteFails => "see `meridian remote check`",
                CheckKind::SourceFails => "check that store, and see `meridian import status`",
                CheckKind::WebhookFails => "check that receiver, and its [[webhook]] in node.toml",
                CheckKind::AuditFails => "check that target, and [audit] in node.toml; the records wait on the node",
                CheckKind::CertificateExpires => "put a new certificate into that file; no restart is needed",
                CheckKind::ClockWrong => "check NTP on that machine",
                CheckKind::SecondStore => "copy what you need, and delete that file; the node then erases the store",
                CheckKind::MetadataCopyMissing => "wait for the copy, or see `meridian disk list`",
                CheckKind::MetadataDiskFull => "make room there, or move the data directory to a larger disk",
                _ => "add a disk or a node, or delete objects",
            };
            checks.push(kind.of(member.name.as_str(), format!("{}: {text}", member.name), step));
        }
    }
    checks
}

/// Samples of the free space for objects, in bytes, the oldest first.
#[derive(Default)]
struct Trend(VecDeque<(Instant, u64)>);

impl Trend {
    /// How long the space lasts at the mean rate of the samples, if that is less than a week.
    fn lasts(&self) -> Option<Duration> {
        let ((began, before), (ended, free)) = (self.0.front()?, self.0.back()?);
        let used = before.checked_sub(*free).filter(|used| *used > 0 && *ended - *began >= TREND_MIN)?;
        let seconds = (*ended - *began).as_secs_f64() * *free as f64 / used as f64;
        Duration::try_from_secs_f64(seconds).ok().filter(|lasts| *lasts < WEEK)
    }
}

/// The worker that announces what `present` finds, and the trend.
pub(super) struct Announcer {
    view: Arc<View>,
    trend: Trend,
    /// When the node was last seen ready. `None` until it has been.
    ready_at: Option<Instant>,
}

impl Announcer {
    pub fn new(view: &Arc<View>) -> Self {
        Self { view: Arc::clone(view), trend: Trend::default(), ready_at: None }
    }
}

impl Worker for Announcer {
    fn name(&self) -> String {
        "announce health checks".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let (view, samples) = (&self.view, &mut self.trend.0);
        if samples.back().is_none_or(|(at, _)| at.elapsed() >= SAMPLE_INTERVAL) {
            samples
                .extend(crate::free_space::of(&view.gossip, view.config.member.id).map(|free| (Instant::now(), free)));
            samples.drain(..samples.len().saturating_sub(SAMPLES_MAX));
        }
        let (mut found, free) = (present(view), short_bytes(samples.back().map_or(0, |(_, free)| *free)));
        let text =
            |lasts: Duration| format!("its last {free} will be used in {}", short_duration(lasts.as_millis() as u64));
        found.extend(self.trend.lasts().map(|lasts| (CheckKind::DiskFillsUp, text(lasts))));
        if found.iter().all(|(kind, _)| *kind != CheckKind::NodeNotReady) {
            self.ready_at = Some(Instant::now());
        }
        let is_due = self.ready_at.is_none_or(|at| at.elapsed() >= ELECTION_TIME);
        found.retain(|(kind, _)| is_due || *kind != CheckKind::NodeNotReady);
        // Lets a test see the check for differing versions. Release builds ignore it.
        let other = std::env::var("MERIDIAN_TEST_VERSION").ok().filter(|_| cfg!(debug_assertions));
        view.gossip.set(VERSION, other.as_deref().unwrap_or(crate::version::text()))?;
        announce(&view.gossip, OF_NODE, &found)?;
        // A node that starts is ready within moments, and must not be shown as unready for longer.
        Ok(Next::After(if found.iter().any(|it| it.0 == CheckKind::NodeNotReady) { INTERVAL / 5 } else { INTERVAL }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_trend_that_ends_within_a_week_is_announced() {
        let (now, hours) = (Instant::now(), |count: u64| Duration::from_secs(count * 3600));
        let lasts = |before, after, span| Trend([(now, before), (now + hours(span), after)].into()).lasts();
        assert_eq!(lasts(300, 200, 24), Some(hours(48)));
        assert_eq!([lasts(300, 200, 5), lasts(900, 800, 24), lasts(200, 300, 24), lasts(200, 200, 24)], [None; 4]);
    }
}
