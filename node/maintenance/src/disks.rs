//! The operator's view of the data disks in this datacenter, and the commands that change them (docs/design/disks.md).
//!
//! Invariant: each node decides about its own disks. A command for another node is forwarded to it.

mod mover;
mod removal;
mod smart;
pub(crate) mod takeover;
mod watch;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use meridian_admin_api::{
    DiskAction, DiskCondition, DiskInfo, DiskListing, DiskRequest, InheritedFiles, NodeDisks, SmartReport,
};
use meridian_replication::{Datacenters, Local, Peers, Replication, Sibling, in_words, reason_of};
use meridian_types::{DiskId, VolumeId};
use meridian_volume::{DRAINED_BY_OPERATOR, DiskStatus, InheritedState, SegmentName, VolumeSet};
use meridian_wire::call;
use meridian_wire::replication::DisksRequest;
use meridian_workers::Workers;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// How long a command may take. A disk that returns opens all of its volumes.
const DISK_COMMAND_DEADLINE: Duration = Duration::from_secs(120);
/// The maximum length of the type of a disk and of the name of its device, in bytes.
const TAG_LENGTH_MAX: usize = 32;

/// Why a disk was not changed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum DiskRefusal {
    NotFound(String),
    Invalid(String),
    /// The node has not responded. It may have made the change.
    Unavailable(String),
}

pub struct Disks {
    local: Arc<Local>,
    peers: Arc<Peers>,
    datacenters: Arc<Datacenters>,
    volumes: Arc<VolumeSet>,
    smart: Mutex<BTreeMap<DiskId, SmartReport>>,
    problem: Mutex<Option<String>>,
    /// Set when `disk add` begins, which may put a failed disk back in use.
    is_added: Arc<AtomicBool>,
}

/// Whether it should get new volumes, and has no room for one.
pub fn is_disk_full(disk: &DiskInfo) -> bool {
    let is_short = disk.free_bytes.is_some_and(|free| free < meridian_control::PLACEMENT_FREE_BYTES_MIN);
    disk.state == DiskCondition::Active && is_short
}

impl Disks {
    /// `smart_reports` is the directory with the output of `smartctl`.
    pub(crate) fn start(
        replication: &Replication,
        volumes: &Arc<VolumeSet>,
        smart_reports: PathBuf,
        workers: &Workers,
    ) -> Arc<Self> {
        let disks = Arc::new(Self {
            local: Arc::clone(&replication.local),
            peers: Arc::clone(&replication.peers),
            datacenters: Arc::clone(&replication.datacenters),
            volumes: Arc::clone(volumes),
            smart: Mutex::default(),
            problem: Mutex::default(),
            is_added: Arc::default(),
        });
        workers
            .run("watch disks", |health| watch::run(Arc::clone(&disks.volumes), Arc::clone(&disks.is_added), health));
        workers.run("move volumes between disks", |health| mover::run(Arc::clone(&disks), health));
        smart::start(&disks, smart_reports, workers);
        disks
    }

    fn own_name(&self) -> String {
        let own = self.local.control.nodes().into_iter().find(|node| node.id == self.local.node());
        own.map_or_else(|| self.local.node().to_string(), |node| node.info.name.to_string())
    }

    /// The disks of this node.
    pub fn own(&self) -> NodeDisks {
        let info = |status: DiskStatus| DiskInfo {
            path: shown(&status.path).display().to_string(),
            state: match (&status.failure, &status.drain, status.volumes) {
                (Some(_), ..) => DiskCondition::Failed,
                (None, Some(_), 0) if !status.has_metadata => DiskCondition::Drained,
                (None, Some(_), _) => DiskCondition::Draining,
                (None, None, _) => DiskCondition::Active,
            },
            disk_type: status.disk_type,
            reason: status.failure.or(status.drain),
            volumes: status.volumes,
            occupied_bytes: status.occupied_bytes,
            free_bytes: status.free_bytes,
            device_number: status.device_number,
            drives: status.drives.ids(),
            smart: self.smart.lock().get(&status.id).cloned(),
        };
        let missing = self.volumes.data_disks().has_failed_disk().then(|| self.missing_volumes().len());
        let (disks, problem) =
            (self.volumes.data_disks().disks().into_iter().map(info).collect(), self.problem.lock().clone());
        let missing_volumes = missing.unwrap_or(0) as u64;
        let volumes_on_one_drive = self.volumes.twins().count_on_one_drive() as u64;
        NodeDisks {
            node: self.own_name(),
            disks,
            missing_volumes,
            volumes_on_one_drive,
            problem,
            inherited: self.inherited(),
            ..NodeDisks::default()
        }
    }

    /// The disks that still have files of a former node.
    fn inherited(&self) -> Vec<InheritedFiles> {
        let files = self.volumes.inheritance().files();
        let disks = if files.is_empty() { Vec::new() } else { self.volumes.data_disks().disks() };
        let counted = disks.into_iter().map(|disk| {
            let states = || files.iter().filter(|(file, _)| file.disk == disk.id).map(|(_, state)| *state);
            let kept = states().filter(|state| *state == InheritedState::Kept).count() as u64;
            let waiting = states().count() as u64 - kept;
            InheritedFiles { path: shown(&disk.path).display().to_string(), waiting, kept }
        });
        counted.filter(|it| it.waiting + it.kept > 0).collect()
    }

    /// The volumes that a failed disk may still be needed for. A lost segment may be assigned to any node by now.
    fn missing_volumes(&self) -> Vec<VolumeId> {
        let (node, mut missing) = (self.local.node(), self.peers.incomplete_files(self.local.node()));
        for (placed, _) in self.local.control.all_layouts().values().flat_map(|record| record.coded()) {
            let (volume, layout) = (placed.layout.volume, placed.layout.id);
            let is_absent =
                |index| self.volumes.segment_files().segment(SegmentName { volume, layout, index }).is_none();
            let is_short = placed.places.iter().any(|it| !it.is_complete || (it.node == node && is_absent(it.index)));
            missing.extend(is_short.then_some(volume));
        }
        missing.sort_unstable();
        missing.dedup();
        missing
    }

    /// The disks of all nodes, by name.
    pub async fn list(&self) -> DiskListing {
        let requests = self.peers.siblings().iter().map(async |it| (it.name.to_string(), self.list_of(&it).await));
        let mut listing = DiskListing { nodes: vec![self.own()], silent: BTreeMap::new() };
        for (name, reply) in join_all(requests).await {
            match reply {
                Ok(node) => listing.nodes.push(node),
                Err(
                    DiskRefusal::NotFound(reason) | DiskRefusal::Invalid(reason) | DiskRefusal::Unavailable(reason),
                ) => {
                    listing.silent.insert(name, reason);
                }
            }
        }
        listing.nodes.sort_by(|one, other| one.node.cmp(&other.node));
        listing
    }

    /// Changes a disk durably, and returns the disks of its node.
    ///
    /// # Errors
    /// The refusal names the cause and the next step.
    pub async fn change(&self, request: DiskRequest) -> Result<NodeDisks, DiskRefusal> {
        match self.peers.siblings().iter().find(|sibling| sibling.name.as_str() == request.node) {
            Some(sibling) => {
                // Gossip finds a node only some time after its start, so the node itself is asked.
                if !self.local.control.is_live(sibling.node) && self.send(&sibling, None).await.is_err() {
                    return Err(DiskRefusal::Unavailable(format!("{} is down", sibling.name)));
                }
                self.send(&sibling, Some(request)).await
            }
            None => self.change_own(request).await,
        }
    }

    async fn list_of(&self, sibling: &Sibling) -> Result<NodeDisks, DiskRefusal> {
        if !self.local.control.is_live(sibling.node) {
            return Err(DiskRefusal::Unavailable(format!("{} is down", sibling.name)));
        }
        self.send(sibling, None).await
    }

    async fn send(&self, sibling: &Sibling, change: Option<DiskRequest>) -> Result<NodeDisks, DiskRefusal> {
        let unavailable = |reason: &str| DiskRefusal::Unavailable(format!("{} {reason}", sibling.name));
        let deadline = if change.is_some() { DISK_COMMAND_DEADLINE } else { self.local.config.limits.call_deadline };
        let change = serde_json::to_string(&change).expect("a request is JSON");
        let (request, mut client) = (DisksRequest { caller: self.local.caller(), change }, sibling.client());
        match call(deadline, request, |request| async move { client.disks(request).await }).await {
            Ok(reply) => serde_json::from_str(&reply.outcome).map_err(|error| unavailable(&format!("sent {error}")))?,
            Err(status) => Err(unavailable(&format!("does not respond: {}", reason_of(&status)))),
        }
    }

    /// Like `list`, for the datacenter with this name.
    ///
    /// # Errors
    /// It is unknown or does not respond.
    pub async fn list_in(&self, datacenter: &str) -> Result<DiskListing, DiskRefusal> {
        if datacenter == self.peers.name_of(self.local.own()) {
            return Ok(self.list().await);
        }
        self.in_other_datacenter(datacenter, None).await
    }

    /// Like `change`, for a node of the datacenter with this name.
    ///
    /// # Errors
    /// Those of `change` and `list_in`.
    pub async fn change_in(&self, datacenter: &str, request: DiskRequest) -> Result<NodeDisks, DiskRefusal> {
        if datacenter == self.peers.name_of(self.local.own()) {
            return self.change(request).await;
        }
        self.in_other_datacenter(datacenter, Some(request)).await
    }

    async fn in_other_datacenter<T: DeserializeOwned>(
        &self,
        name: &str,
        change: Option<DiskRequest>,
    ) -> Result<T, DiskRefusal> {
        let source = self.peers.sources().all().into_iter().find(|it| self.peers.name_of(it.id()) == name);
        let source =
            source.ok_or_else(|| DiskRefusal::NotFound(format!("no datacenter {name}; see `meridian dc list`")))?;
        let unavailable = |reason: &str| DiskRefusal::Unavailable(format!("{name} {reason}"));
        if source.is_silent() {
            return Err(unavailable("can't be reached"));
        }
        // The called node waits for its siblings first.
        let deadline =
            if change.is_some() { DISK_COMMAND_DEADLINE } else { 2 * self.local.config.limits.call_deadline };
        let change = serde_json::to_string(&change).expect("a request is JSON");
        let (request, mut client) = (DisksRequest { caller: self.local.caller(), change }, source.client());
        match call(deadline, request, |request| async move { client.datacenter_disks(request).await }).await {
            Ok(reply) => serde_json::from_str(&reply.outcome).map_err(|error| unavailable(&format!("sent {error}")))?,
            Err(status) => Err(unavailable(&format!("does not respond: {}", reason_of(&status)))),
        }
    }

    /// Serves `send` of another node, or `in_other_datacenter`.
    pub(crate) async fn respond(self: Arc<Self>, change: String, is_for_datacenter: bool) -> String {
        let outcome = match serde_json::from_str(&change) {
            Ok(None) if is_for_datacenter => {
                return serde_json::to_string(&Ok::<_, DiskRefusal>(self.list().await)).expect("a listing is JSON");
            }
            Ok(Some(request)) if is_for_datacenter => self.change(request).await,
            Ok(None) => Ok(self.own()),
            Ok(Some(request)) => self.change_own(request).await,
            Err(error) => Err(DiskRefusal::Invalid(error.to_string())),
        };
        serde_json::to_string(&outcome).expect("an outcome is JSON")
    }

    async fn change_own(&self, request: DiskRequest) -> Result<NodeDisks, DiskRefusal> {
        let subject = format!("{} on {}", request.path, request.node);
        let invalid = |reason| DiskRefusal::Invalid(format!("{subject}: {reason}"));
        if request.node != self.own_name() {
            return Err(DiskRefusal::NotFound(format!("no node {} here; see `meridian node list`", request.node)));
        }
        self.check(&request).map_err(invalid)?;
        let DiskRequest { path, action, disk_type, device, dry_run, .. } = request;
        let known = self.volumes.data_disks().disks().into_iter().find(|disk| shown(&disk.path) == Path::new(&path));
        let (id, path) = match known {
            Some(known) => (known.id, known.path),
            None if action == DiskAction::Add => (DiskId(0), Path::new(&path).components().collect()),
            None => return Err(DiskRefusal::NotFound(format!("no disk {subject}; see `meridian disk list`"))),
        };
        let cost = self.check_removal(id, action, dry_run).await.map_err(invalid)?;
        if dry_run {
            return Ok(cost.added_to(self.own()));
        }
        if action == DiskAction::Add {
            let control = &self.local.control;
            let is_rebuilt = control.repairs().rebuild().is_some();
            let taken = takeover::take_over_disk(Arc::clone(&self.volumes), path.clone(), control.map(), is_rebuilt);
            taken.await.map_err(in_words).map_err(invalid)?;
            self.is_added.store(true, Ordering::Relaxed);
        }
        let volumes = Arc::clone(&self.volumes);
        let changed = meridian_env::spawn_blocking(move || match action {
            DiskAction::Add => volumes.data_disks().add_disk(&path, disk_type, device),
            DiskAction::Drain => volumes.data_disks().drain_disk(id, Some(DRAINED_BY_OPERATOR.to_owned())),
            DiskAction::Undrain => volumes.data_disks().drain_disk(id, None),
            DiskAction::Remove => volumes.data_disks().remove_disk(id, false),
            DiskAction::RemoveLost | DiskAction::ForceLost => volumes.data_disks().remove_disk(id, true),
        });
        changed.await.map_err(in_words).and_then(|changed| changed.map_err(in_words)).map_err(invalid)?;
        tracing::info!(disk = subject, ?action, "a data disk has changed");
        if action == DiskAction::Add && self.local.control.is_led() {
            // If the node dies, the others wait for its disks only if they know of them. A worker repeats the report.
            let volumes = Arc::clone(&self.volumes);
            if let Ok(counts) = meridian_env::spawn_blocking(move || volumes.segment_files().device_counts()).await {
                let _ = self.local.control.report_disks(counts).await;
            }
        }
        Ok(cost.added_to(self.own()))
    }

    fn check(&self, request: &DiskRequest) -> Result<(), String> {
        if request.action == DiskAction::Add && is_volatile(Path::new(&request.path)) {
            return Err("a restart of the machine may empty it; name a directory of its own on a drive".to_owned());
        }
        for tag in request.disk_type.iter().chain(&request.device) {
            if request.action != DiskAction::Add {
                return Err("only `add` takes a type or a device".to_owned());
            }
            check_disk_tag(tag)?;
        }
        Ok(())
    }
}

/// The data directory may be configured as a relative path. A simulated machine has no working directory.
fn shown(path: &Path) -> PathBuf {
    let absolute = std::path::absolute(path).ok().filter(|_| !meridian_env::simulation::is_simulated());
    absolute.unwrap_or_else(|| path.to_owned())
}

/// Checks the type of a disk, or the name of its device.
///
/// # Errors
/// What is wrong with it.
pub fn check_disk_tag(tag: &str) -> Result<(), String> {
    let is_plain = tag.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'));
    if !is_plain || !(1..=TAG_LENGTH_MAX).contains(&tag.len()) {
        return Err(format!("{tag:?} is not 1 to {TAG_LENGTH_MAX} lowercase letters, digits, `-` or `_`"));
    }
    Ok(())
}

/// Whether any machine has this directory, and keeps nothing in it. A thief could drain all other disks into it.
fn is_volatile(path: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;
    let real = (!meridian_env::simulation::is_simulated()).then(|| path.canonicalize().ok()).flatten();
    real.is_some_and(|path| {
        let (own, parent) = (path.metadata().ok(), path.parent().and_then(|parent| parent.metadata().ok()));
        // Directories for the temporary files of all users have the sticky bit. So has a tmpfs that was mounted for
        // this purpose, which a key can't do.
        let is_mounted = own.as_ref().map(MetadataExt::dev) != parent.as_ref().map(MetadataExt::dev);
        ["/dev", "/proc", "/run", "/sys"].iter().any(|top| path.starts_with(top))
            || ["/tmp", "/var/tmp"].iter().any(|shared| path == Path::new(shared))
            || (own.is_some_and(|it| it.mode() & 0o1000 != 0) && !is_mounted)
    })
}
