//! Probes the things outside the cluster that this node depends on, and announces those that fail
//! (docs/design/health.md#dependencies).
//!
//! Invariant: every `match` on a `DependencyKind` here names all kinds, so that none is added without its check.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use meridian_admin_api::Notice;
use meridian_backup::watched_remotes;
use meridian_env::{ClockError, HybridClock};
use meridian_import::Imports;
use meridian_maintenance::CheckKind;
use meridian_object::Objects;
use meridian_outside::{Dependency, DependencyKind, Pace, Watched};
use meridian_types::short_duration;
use meridian_workers::{Next, WorkError, Worker, Workers};
use tokio::time::{Instant, timeout};

use super::findings::{OF_SERVICES, announce};
use super::view::View;
use crate::client_ports::ClientPorts;

const INTERVAL: Duration = Duration::from_secs(1);
/// With this pace, a fault is a check within 30 s, even if each probe ends with a timeout.
const PACE: Pace =
    Pace { working: Duration::from_secs(15), failing: Duration::from_secs(5), tolerated: Duration::from_secs(8) };
/// Stores charge for requests. So each bucket of a kind adds this to the pause between two probes of one.
const PAUSE_FOR_EACH_BUCKET: Duration = Duration::from_secs(2);
/// Nodes that do not record the checks probe a store that works this many times less often.
const OTHER_NODES_FACTOR: u32 = 20;
const PROBES_IN_STEP_MAX: usize = 16;
/// How often the dependencies are listed by the node that records the checks, or by one that has a problem.
const LIST_INTERVAL: Duration = Duration::from_secs(10);
const CALM_LIST_INTERVAL: Duration = Duration::from_secs(30);
/// If the catalog does not respond in this time, the last list stays.
const LIST_WAIT: Duration = Duration::from_secs(2);

fn check_of(kind: DependencyKind) -> CheckKind {
    match kind {
        DependencyKind::Certificate => CheckKind::CertificateExpires,
        DependencyKind::Clock => CheckKind::ClockWrong,
        DependencyKind::Kms => CheckKind::KmsFails,
        DependencyKind::SignOn => CheckKind::SignOnFails,
        DependencyKind::Audit => CheckKind::AuditFails,
        DependencyKind::Webhook => CheckKind::WebhookFails,
        DependencyKind::Remote => CheckKind::RemoteFails,
        DependencyKind::ImportSource => CheckKind::SourceFails,
    }
}

/// `count` is the number of dependencies of this kind.
fn pace_of(kind: DependencyKind, count: usize, is_recorder: bool) -> Pace {
    match kind {
        DependencyKind::Certificate => Pace { working: INTERVAL, failing: INTERVAL, tolerated: Duration::ZERO },
        DependencyKind::Clock => Pace { failing: INTERVAL, ..PACE },
        DependencyKind::Kms | DependencyKind::SignOn | DependencyKind::Audit | DependencyKind::Webhook => PACE,
        DependencyKind::Remote | DependencyKind::ImportSource => {
            let pause = PACE.working.max(PAUSE_FOR_EACH_BUCKET * count as u32);
            Pace { working: if is_recorder { pause } else { pause * OTHER_NODES_FACTOR }, failing: pause / 3, ..PACE }
        }
    }
}

/// The worker.
pub(super) struct DependencyWatch {
    view: Arc<View>,
    objects: Objects,
    imports: Arc<Imports>,
    ports: ClientPorts,
    /// Runs the probes, so that one that hangs delays no other.
    tasks: Workers,
    certificates: Dependency,
    clock: Dependency,
    watched: BTreeMap<DependencyKind, Vec<Watched>>,
    listed_at: Option<Instant>,
    has_problems: bool,
}

impl DependencyWatch {
    pub fn new(
        view: &Arc<View>,
        objects: &Objects,
        imports: &Arc<Imports>,
        ports: &ClientPorts,
        tasks: &Workers,
    ) -> Self {
        Self {
            view: Arc::clone(view),
            objects: objects.clone(),
            imports: Arc::clone(imports),
            ports: ports.clone(),
            tasks: tasks.clone(),
            certificates: Dependency::new(DependencyKind::Certificate, "TLS for clients"),
            clock: Dependency::new(DependencyKind::Clock, "its clock"),
            watched: BTreeMap::new(),
            listed_at: None,
            has_problems: false,
        }
    }

    async fn list(&self, kind: DependencyKind) -> Result<Vec<Watched>, WorkError> {
        let clock = Arc::clone(&self.view.storage.clock);
        Ok(match kind {
            DependencyKind::Certificate if self.ports.tls.is_none() => Vec::new(),
            DependencyKind::Certificate => {
                let probe = move |ports: ClientPorts| ready(probe_certificates(&ports, clock.date().unix_ms()));
                vec![self.certificates.probed_by(self.ports.clone(), probe)]
            }
            DependencyKind::Clock => {
                vec![self.clock.probed_by(clock, |clock: Arc<HybridClock>| ready(probe_clock(&clock)))]
            }
            DependencyKind::Kms => Vec::from_iter(self.objects.watched_kms()),
            DependencyKind::SignOn => self.objects.accounts().watched_sign_on().await?,
            DependencyKind::Audit => Vec::from_iter(self.ports.audit.as_ref().map(|audit| audit.watched())),
            DependencyKind::Webhook => self.view.events.watched_webhooks().await?,
            DependencyKind::Remote => watched_remotes(&self.objects).await?,
            DependencyKind::ImportSource => self.imports.watched_sources().await?,
        })
    }

    async fn list_all(&mut self) {
        let lists: Vec<_> = DependencyKind::ALL.iter().map(|kind| timeout(LIST_WAIT, self.list(*kind))).collect();
        let lists = join_all(lists).await;
        for (kind, list) in DependencyKind::ALL.iter().zip(lists) {
            if let Ok(Ok(list)) = list {
                debug_assert!(list.iter().all(|watched| watched.kind() == *kind));
                self.watched.insert(*kind, list);
            }
        }
        self.listed_at = Some(Instant::now());
    }
}

impl Worker for DependencyWatch {
    fn name(&self) -> String {
        "probe outside services".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let is_recorder = self.view.maintenance.health.is_recorder();
        let list_interval = if is_recorder || self.has_problems { LIST_INTERVAL } else { CALM_LIST_INTERVAL };
        if self.listed_at.is_none_or(|at| at.elapsed() >= list_interval) {
            self.list_all().await;
        }
        let mut found = Vec::new();
        for (kind, list) in &self.watched {
            let pace = pace_of(*kind, list.len(), is_recorder);
            for probe in list.iter().filter_map(|watched| watched.due_probe(pace)).take(PROBES_IN_STEP_MAX) {
                self.tasks.task("probe of a dependency", probe);
            }
            let problems: Vec<String> = list.iter().filter_map(|watched| watched.problem(pace)).collect();
            if !problems.is_empty() {
                found.push((check_of(*kind), problems.join("; ")));
            }
        }
        self.has_problems = !found.is_empty();
        announce(&self.view.gossip, OF_SERVICES, &found)?;
        Ok(Next::After(INTERVAL))
    }
}

/// Names the certificate that ends first, of those that have a problem.
fn probe_certificates(ports: &ClientPorts, now_unix_ms: u64) -> Result<(), String> {
    let mut lifetimes = ports.lifetimes();
    lifetimes.sort_by_key(|(_, lifetime)| lifetime.ends_unix_ms);
    let problem = lifetimes.iter().find_map(|(name, it)| Some(format!("{name} {}", it.problem(now_unix_ms)?)));
    problem.map_or(Ok(()), Err)
}

/// A date that has skipped ahead is no check, because a cluster that was off for a weekend has one too.
pub(super) fn notice_of_date(view: &View) -> Option<Notice> {
    let doubt = view.storage.clock.doubt()?;
    Some(Notice {
        id: "date-skipped".to_owned(),
        datacenter: view.config.datacenter.name.to_string(),
        text: format!(
            "the date is {} ahead of the last one that the cluster knew, so nothing expires by it for {}",
            short_duration(doubt.ahead_ms),
            short_duration(doubt.trusted_in_ms)
        ),
        next_step: "if the date is wrong, correct the clock before then".to_owned(),
    })
}

fn probe_clock(clock: &HybridClock) -> Result<(), String> {
    match clock.refusal() {
        // These stop the stamps too, but the time may be right.
        None | Some(ClockError::RestartWait { .. } | ClockError::DiskWentBack) => Ok(()),
        Some(refusal) => Err(refusal.to_string()),
    }
}
