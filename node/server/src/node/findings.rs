//! The health checks that only a node can find for itself. It announces them to its datacenter by gossip.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use meridian_admin_api::{Check, Readiness};
use meridian_gossip::{ChitchatMembership, Membership, VALUE_LENGTH_MAX};
use meridian_maintenance::CheckKind;
use meridian_object::Objects;
use meridian_rest::NodeView;
use meridian_types::{NodeId, short_bytes, short_duration};
use meridian_workers::{Next, WorkError, Worker};
use tokio::time::Instant;

use super::view::View;

const INTERVAL: Duration = Duration::from_secs(1);
/// An announced text is cut to this many bytes, so that one of each kind fits into a gossip value.
const TEXT_LENGTH_MAX: usize = 280;
/// The gossip keys. The values of the first two are JSON arrays of pairs: the id of a check, and its text.
const OF_NODE: &str = "checks";
const OF_SERVICES: &str = "service_checks";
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
const KMS_INTERVAL: Duration = Duration::from_secs(30);
/// Requests to a remote cost money, so one that works is asked only in every so many rounds of the KMS.
const REMOTE_ROUNDS: u64 = 10;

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
    if let Some((free, size)) = metadata_disk(&view.config.data)
        && free < (size / 50).max(METADATA_FREE_BYTES_MIN.min(size / 10))
    {
        let text = format!("its metadata disk has {} % free, and the node stops when that is full", free * 100 / size);
        found.push((CheckKind::MetadataDiskFull, text));
    }
    found
}

fn announce(gossip: &ChitchatMembership, key: &str, found: &Findings) -> Result<(), WorkError> {
    let mut pairs: Vec<_> =
        found.iter().map(|(kind, text)| (kind.id(), &text[..text.floor_char_boundary(TEXT_LENGTH_MAX)])).collect();
    while serde_json::to_string(&pairs)?.len() > VALUE_LENGTH_MAX {
        pairs.pop();
    }
    Ok(gossip.set(key, &serde_json::to_string(&pairs)?)?)
}

pub(super) fn version_of(gossip: &ChitchatMembership, node: NodeId) -> Option<String> {
    gossip.read_member(node, |member| member.values.get(VERSION).map(ToString::to_string))
}

/// The checks of the live nodes of the datacenter. Those of this node are fresh.
pub(super) fn of_all_nodes(view: &View) -> Vec<Check> {
    let mut checks = Vec::new();
    for member in view.gossip.live().iter() {
        let pairs = |key| serde_json::from_str::<Vec<(String, String)>>(member.values.get(key)?).ok();
        let announced = [OF_NODE, OF_SERVICES].into_iter().filter_map(pairs).flatten();
        let mut found: Findings = announced.filter_map(|(id, text)| Some((CheckKind::with_id(&id)?, text))).collect();
        if member.node == view.config.member.id {
            let is_announced = found.iter().any(|(kind, _)| *kind == CheckKind::NodeNotReady);
            found.retain(|(kind, _)| {
                matches!(
                    kind,
                    CheckKind::DiskFillsUp | CheckKind::KmsFails | CheckKind::SignOnFails | CheckKind::RemoteFails
                )
            });
            found.extend(present(view).into_iter().filter(|it| is_announced || it.0 != CheckKind::NodeNotReady));
        }
        for (kind, text) in found {
            let step = match kind {
                CheckKind::NodeNotReady => "see `meridian ready` at that node",
                CheckKind::KmsFails => "check the KMS, and the token in the section [kms] of node.toml",
                CheckKind::SignOnFails => "check that service, `meridian sso list`, and [ldap] in node.toml",
                CheckKind::RemoteFails => "see `meridian remote check`",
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

/// The worker that probes the KMS and the identity providers, and on the leader of the control group the remotes.
pub(super) struct ServiceProbes {
    view: Arc<View>,
    objects: Objects,
    round: u64,
    remote_problem: Option<String>,
}

impl ServiceProbes {
    pub fn new(view: &Arc<View>, objects: &Objects) -> Self {
        Self { view: Arc::clone(view), objects: objects.clone(), round: 0, remote_problem: None }
    }
}

impl Worker for ServiceProbes {
    fn name(&self) -> String {
        "probe outside services".to_owned()
    }

    fn first_pause(&self) -> Option<Duration> {
        Some(KMS_INTERVAL)
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        self.round += 1;
        if !self.view.maintenance.health.is_recorder() {
            self.remote_problem = None;
        } else if self.remote_problem.is_some() || self.round.is_multiple_of(REMOTE_ROUNDS) {
            self.remote_problem = self.objects.buckets().remote_stores().failing_remotes().await;
        }
        let kms = self.objects.probe_kms().await.err().map(|error| (CheckKind::KmsFails, error.to_string()));
        let remotes = self.remote_problem.clone().map(|problem| (CheckKind::RemoteFails, problem));
        let sign_on = self.objects.accounts().sign_on_problem().await.map(|problem| (CheckKind::SignOnFails, problem));
        announce(&self.view.gossip, OF_SERVICES, &kms.into_iter().chain(sign_on).chain(remotes).collect())?;
        Ok(Next::After(KMS_INTERVAL))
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
