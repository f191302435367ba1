//! The identity file of a data directory: which node owns the directory, and how often that node has been started. The
//! count shows when a disk was restored from an old copy (rollback-detected).
//!
//! This count is the boot counter. It is incremented and synced before the node serves requests. If the boot counter
//! has decreased, the disk was restored from an older copy. Such a disk is said to have *gone back in time*. The
//! control group (the raft group that records the nodes of the datacenter) refuses a node with such a disk.
//!
//! Invariants: a directory of another cluster, datacenter or node is refused. A configuration is refused if it would
//! move existing object keys to other partitions, or move raft groups to other nodes. Only one process at a time uses a
//! directory.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use meridian_control::{RememberedBoot, Renewal};
use meridian_replication::PeerReports;
use meridian_topology::DiskState;
use meridian_types::{
    ClusterId, DatacenterId, FORMAT_NUMBER, Incarnation, NodeId, RecordError, RecordKind, Timestamp, decode_front,
    decode_record, encode_record,
};
use serde::{Deserialize, Serialize};

use crate::data_files::{self, IDENTITY, Mirrors};

/// The directory of the metadata store.
pub const METADATA: &str = "meta";
/// A marker file. After all disks of a datacenter were lost, the node may decide to recreate the datacenter's raft
/// groups. The file is written at that moment. It is deleted when the new groups have committed that decision.
const BOOTSTRAPS_AGAIN: &str = "bootstrap-again";

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("node.data: {step} {}: {}", path.display(), with_advice(source))]
    Io { step: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "{}: {source}; restore it from this node's newest backup or start the node with an empty data directory \
         under a new id", path.display()
    )]
    Damaged { path: PathBuf, source: RecordError },
    #[error(
        "node.data: {} was written by another build of Meridian, whose formats this build can't read; nothing was \
         changed. Run the build that wrote it, or create a new cluster in an empty directory and copy the objects with \
         `meridian import`", directory.display()
    )]
    OtherBuild { directory: PathBuf },
    #[error(
        "node.data: {} belongs to {found}, but this configuration is for {wanted}; point node.data elsewhere",
        path.display()
    )]
    Foreign { path: PathBuf, found: String, wanted: String },
    #[error(
        "node.data: {} went back in time: it is at boot {boot_counter}, others remember boot {remembered} of this \
         node; start it with an empty data directory under a new id", directory.display()
    )]
    WentBack { directory: PathBuf, boot_counter: u64, remembered: u64 },
    #[error(
        "node.data: {} is empty, but other nodes remember boot {remembered} of this node: its disk was replaced, and \
         the data that it had acknowledged is lost; a node can't come back without its disk", directory.display()
    )]
    Replaced { directory: PathBuf, remembered: u64 },
    #[error("node.data: {} is in use by another process; stop it first", path.display())]
    InUse { path: PathBuf },
    #[error(
        "cluster.partitions: is {wanted}, and the cluster was made with {found}; set it back to {found}, because \
         existing keys are spread over that many partitions"
    )]
    Partitions { found: u16, wanted: u16 },
    #[error(
        "datacenter.node: this datacenter was created with {found}, but now lists {wanted}; restore the original nodes \
         and racks, because their data can't be moved yet"
    )]
    Nodes { found: String, wanted: String },
}

fn with_advice(error: &io::Error) -> String {
    let advice = match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => "make room on that disk",
        _ => "specify a directory that this node can write to",
    };
    format!("{error}; {advice}")
}

/// The configuration that determines the partition of a key and the nodes of a partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    pub partitions: u16,
    /// The nodes of this datacenter with their racks. This list is cleared as soon as it differs from the cluster map,
    /// the list of nodes that the control group has committed (see `Identity::follow_map`).
    pub nodes: BTreeMap<NodeId, String>,
}

impl Layout {
    /// Refuses a layout that differs from this one.
    fn check(&self, wanted: &Layout) -> Result<(), IdentityError> {
        if self.partitions != wanted.partitions {
            return Err(IdentityError::Partitions { found: self.partitions, wanted: wanted.partitions });
        }
        let is_mapped = self.nodes.is_empty() || wanted.nodes.is_empty();
        if !is_mapped && self.nodes != wanted.nodes {
            return Err(IdentityError::Nodes { found: self.nodes_in_words(), wanted: wanted.nodes_in_words() });
        }
        Ok(())
    }

    fn nodes_in_words(&self) -> String {
        let nodes = self.nodes.iter().map(|(id, rack)| format!("node {id} in {rack}"));
        nodes.collect::<Vec<_>>().join(", ")
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Stored {
    cluster: ClusterId,
    datacenter: DatacenterId,
    node: NodeId,
    boot_counter: u64,
    /// Set while a renewal is pending. A renewal is needed if this disk went back in time, or if all disks of the
    /// datacenter were lost (rollback-detected). In a renewal, the datacenter starts new replication logs, and the old
    /// volumes are closed for appends. The value is the incarnation of the new logs, a counter that distinguishes them
    /// from the old logs.
    renewal: Option<Incarnation>,
    /// Set while the only node of a datacenter has reached no other datacenter since it started
    /// (`unconfirmed-sends-nothing`). Later starts keep the value.
    unconfirmed: Option<Unconfirmed>,
}

/// What other datacenters can't have heard of, unless this disk is an old copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Unconfirmed {
    /// The greatest stamp that they can have from this disk.
    bound: Timestamp,
    /// The first boot that reached none of them.
    boot_counter: u64,
}

/// A locked data directory. Dropping it releases the lock.
#[derive(Debug)]
pub struct Identity {
    path: PathBuf,
    stored: Stored,
    layout: Layout,
    /// `Unused` until other nodes have confirmed the first boot (see `confirm`). The identity file is not written
    /// before that.
    disk: DiskState,
    /// All disks of the datacenter were lost, and this node is recreating the raft groups. The new groups have not
    /// committed that decision yet.
    bootstraps_again: bool,
    was_unconfirmed: bool,
    mirrors: Arc<Mirrors>,
    /// `None` on a disk that exists only in a simulation.
    _lock: Option<File>,
}

impl Identity {
    /// Claims `directory` for this node and increments the boot counter. In an unused directory, the identity file is
    /// not written until `confirm`. So a replaced disk is still recognized as unused, no matter how often the node is
    /// started.
    ///
    /// # Errors
    /// If the directory belongs to another node or has other formats, if another process is using it, or if `layout`
    /// differs from the recorded layout.
    pub fn take(
        directory: &Path,
        cluster: ClusterId,
        datacenter: DatacenterId,
        node: NodeId,
        mut layout: Layout,
    ) -> Result<Self, IdentityError> {
        let io = |step, path: &Path| {
            let path = path.to_owned();
            move |source| IdentityError::Io { step, path, source }
        };
        let path = directory.join(IDENTITY);
        if data_files::read(&path).is_ok_and(|bytes| is_of_another_build(&bytes)) {
            return Err(IdentityError::OtherBuild { directory: directory.to_owned() });
        }
        let mut lock = None;
        if data_files::is_real(directory) {
            let store = directory.join(METADATA);
            meridian_env::disk::check_responds(&store).map_err(io("open", &store))?;
            std::fs::create_dir_all(directory).map_err(io("create", directory))?;
            let lock_path = directory.join("lock");
            let file = lock.insert(File::create(&lock_path).map_err(io("create", &lock_path))?);
            file.try_lock().map_err(|_| IdentityError::InUse { path: directory.to_owned() })?;
        }

        let (boot_counter, renewal, unconfirmed, disk) = match data_files::read(&path) {
            Ok(bytes) => {
                let (_, stored, found): (u32, Stored, Layout) = decode_record(RecordKind::NodeIdentity, &bytes)
                    .map_err(|source| IdentityError::Damaged { path: path.clone(), source })?;
                if (stored.cluster, stored.datacenter, stored.node) != (cluster, datacenter, node) {
                    let show =
                        |c: ClusterId, d: DatacenterId, n: NodeId| format!("node {n} of datacenter {d} of cluster {c}");
                    return Err(IdentityError::Foreign {
                        path: directory.to_owned(),
                        found: show(stored.cluster, stored.datacenter, stored.node),
                        wanted: show(cluster, datacenter, node),
                    });
                }
                found.check(&layout)?;
                if found.nodes.is_empty() {
                    layout.nodes.clear();
                }
                // The identity file may survive while the metadata directory is lost. The disk then counts as unused.
                let metadata = directory.join(METADATA);
                let has_metadata = metadata.is_dir() || meridian_store::store_exists(&metadata);
                let disk = if has_metadata { DiskState::Intact } else { DiskState::Unused };
                (stored.boot_counter + 1, stored.renewal, stored.unconfirmed.filter(|_| has_metadata), disk)
            }
            Err(error) if error.kind() == ErrorKind::NotFound => (1, None, None, DiskState::Unused),
            Err(error) => return Err(io("read", &path)(error)),
        };
        let bootstraps_again = renewal.is_some() && data_files::exists(&directory.join(BOOTSTRAPS_AGAIN));
        let stored = Stored { cluster, datacenter, node, boot_counter, renewal, unconfirmed };
        let identity = Self {
            path,
            stored,
            layout,
            disk,
            bootstraps_again,
            was_unconfirmed: unconfirmed.is_some(),
            mirrors: Arc::default(),
            _lock: lock,
        };
        if disk == DiskState::Intact {
            identity.write()?;
        }
        Ok(identity)
    }

    /// Lets later changes reach the other copy of the data directory too.
    pub(crate) fn with_mirrors(self, mirrors: &Arc<Mirrors>) -> Self {
        Self { mirrors: Arc::clone(mirrors), ..self }
    }

    pub fn disk(&self) -> DiskState {
        self.disk
    }

    /// Call this when enough other nodes have confirmed this boot. Makes the identity durable; the node may then vote.
    ///
    /// # Errors
    /// If the directory can't be written.
    pub fn confirm(&mut self) -> Result<(), IdentityError> {
        if self.disk == DiskState::Unused {
            self.write()?;
            self.disk = DiskState::Intact;
        }
        Ok(())
    }

    pub fn boot_counter(&self) -> u64 {
        self.stored.boot_counter
    }

    /// Compares the boot counter with the values that other nodes have recorded for this node, to detect a disk that
    /// went back in time. If the disk went back and this node is the only one of its datacenter, the node continues
    /// under a new incarnation of its replication logs. This function writes the new incarnation to disk and then
    /// returns it. After a restart, the function returns the same incarnation again, until `renewed` has been called.
    ///
    /// # Errors
    /// `WentBack` or `Replaced` if the disk went back in time or was replaced, and the datacenter has several `nodes`.
    /// The node is refused in that case because the other nodes may have relied on state that this disk has lost.
    pub fn judge(&mut self, reports: &PeerReports, nodes: usize) -> Result<Option<Renewal>, IdentityError> {
        let went_back = reports.went_back(self.stored.boot_counter, self.disk);
        let is_unfinished = self.stored.renewal.is_some() && !self.bootstraps_again;
        if nodes > 1 && (went_back.is_some() || is_unfinished) {
            let directory = self.path.parent().unwrap_or(&self.path).to_owned();
            let boot_counter = self.stored.boot_counter;
            let remembered = went_back.map_or(boot_counter, |remembered| remembered.boot_counter);
            if self.disk == DiskState::Unused {
                return Err(IdentityError::Replaced { directory, remembered });
            }
            return Err(IdentityError::WentBack { directory, boot_counter, remembered });
        }
        if let Some(remembered) = went_back {
            self.went_back(remembered)?;
        }
        Ok(self.renewal())
    }

    /// Like `judge`, for the only node that its datacenter has ever had, in a cluster with other datacenters. `bound`
    /// is above all stamps that this disk has issued. A later stamp elsewhere reveals a copy that was made while the
    /// node ran, which the boot counter does not.
    ///
    /// # Errors
    /// If the record can't be written.
    pub fn judge_alone(&mut self, reports: &PeerReports, bound: Timestamp) -> Result<Option<Renewal>, IdentityError> {
        if self.disk == DiskState::Unused || self.stored.renewal.is_some() {
            return self.judge(reports, 1);
        }
        let has_missed = self.has_missed(reports, self.unconfirmed().unwrap_or(bound));
        if has_missed && self.stored.unconfirmed.is_some() {
            return Ok(None); // it may have accepted writes since, and must not send them
        }
        if has_missed {
            self.went_back_as_reported(reports)?;
        } else if reports.remembering_datacenters == 0 {
            self.stored.unconfirmed.get_or_insert(Unconfirmed { bound, boot_counter: self.stored.boot_counter });
            return self.write().map(|()| None);
        }
        self.confirm_disk().map(|()| self.renewal())
    }

    /// Whether others remember a stamp above `bound`, or a boot that this disk has not reported to them.
    pub fn has_missed(&self, reports: &PeerReports, bound: Timestamp) -> bool {
        let unreported = self.stored.unconfirmed.map_or(self.stored.boot_counter, |since| since.boot_counter);
        reports.applied_through > bound || reports.went_back(unreported, self.disk).is_some()
    }

    /// Records that this disk has another history than the other datacenters, so that no later boot is confirmed.
    ///
    /// # Errors
    /// If the record can't be written.
    pub fn diverged(&mut self) -> Result<(), IdentityError> {
        self.stored.unconfirmed = Some(Unconfirmed { bound: Timestamp::ZERO, boot_counter: 0 });
        self.write()
    }

    /// While no other datacenter has confirmed this disk: the greatest stamp that they can have from it.
    pub fn unconfirmed(&self) -> Option<Timestamp> {
        self.stored.unconfirmed.map(|since| since.bound)
    }

    /// Whether the previous process has ended with an unconfirmed disk.
    pub fn was_unconfirmed(&self) -> bool {
        self.was_unconfirmed
    }

    /// Records that other datacenters may have the stamps of this boot from now on.
    ///
    /// # Errors
    /// If the record can't be written.
    pub fn confirm_disk(&mut self) -> Result<(), IdentityError> {
        self.stored.unconfirmed.take().map_or(Ok(()), |_| self.write())
    }

    /// Like `went_back`, with the latest boot and incarnation in `reports`.
    ///
    /// # Errors
    /// If the record can't be written.
    pub fn went_back_as_reported(&mut self, reports: &PeerReports) -> Result<(), IdentityError> {
        let boot = reports.remembered.unwrap_or(RememberedBoot { boot_counter: 0, incarnation: Incarnation(0) });
        self.went_back(RememberedBoot { incarnation: boot.incarnation.max(reports.incarnation), ..boot })
    }

    fn renewal(&self) -> Option<Renewal> {
        let renewal = if self.bootstraps_again { Renewal::BootstrappedAgain } else { Renewal::WentBack };
        self.stored.renewal.map(renewal)
    }

    /// Records that all disks of this datacenter were lost, and that its raft groups are bootstrapped again (recreated)
    /// under a new incarnation of its logs. This function writes the marker file, and `confirm` writes the incarnation.
    /// If the bootstrap is interrupted after both are on disk, the node resumes it at the next start.
    ///
    /// # Errors
    /// If the decision can't be written.
    pub fn bootstrap_again(&mut self, remembered: RememberedBoot) -> Result<Option<Renewal>, IdentityError> {
        let incarnation = Incarnation(remembered.incarnation.0 + 1);
        tracing::error!(%incarnation, "all disks of this datacenter are empty, but other datacenters remember it: \
            this datacenter is bootstrapped again, and recovers its data from the others");
        let marker = self.path.with_file_name(BOOTSTRAPS_AGAIN);
        self.written("write", &marker, self.mirrors.write(&marker, b""))?;
        self.bootstraps_again = true;
        self.stored.boot_counter = self.stored.boot_counter.max(remembered.boot_counter + 1);
        self.stored.renewal = Some(incarnation);
        Ok(self.renewal())
    }

    /// Whether this node is recreating the raft groups of the datacenter, although other nodes remember older groups.
    /// The decision may have been made at this start or at an earlier, interrupted one.
    pub fn bootstraps_again(&self) -> bool {
        self.bootstraps_again
    }

    /// The incarnation under which the datacenter is being bootstrapped again.
    pub fn bootstrap(&self) -> Option<Incarnation> {
        self.stored.renewal.filter(|_| self.bootstraps_again)
    }

    /// Called when the boot counter on this disk is behind the value that other nodes have recorded for this node.
    /// Chooses a new incarnation and writes it to the identity file. The node's logs switch to that incarnation no
    /// later than the next time the node starts.
    ///
    /// # Errors
    /// If the record can't be written.
    pub fn went_back(&mut self, remembered: RememberedBoot) -> Result<(), IdentityError> {
        let (boot_counter, remembered_boot_counter) = (self.stored.boot_counter, remembered.boot_counter);
        let incarnation = Incarnation(remembered.incarnation.0.max(self.stored.renewal.map_or(0, |to| to.0)) + 1);
        tracing::error!(boot_counter, remembered_boot_counter, %incarnation, "this node's disk went back in time: \
            later writes survive only if they were replicated; its log continues under a new incarnation, and its old \
            volumes accept no more appends");
        self.stored.boot_counter = boot_counter.max(remembered.boot_counter + 1);
        (self.stored.renewal, self.stored.unconfirmed) = (Some(incarnation), None);
        self.write()
    }

    /// Clears the recorded node list once the cluster map differs from it. From then on the map defines the nodes, and
    /// the configured list is not checked.
    ///
    /// # Errors
    /// If the record can't be written.
    pub fn follow_map(&mut self, nodes: &BTreeMap<NodeId, String>) -> Result<(), IdentityError> {
        if self.layout.nodes.is_empty() || self.layout.nodes == *nodes {
            return Ok(());
        }
        self.layout.nodes.clear();
        self.write()
    }

    /// Records that volumes and logs have been renewed.
    ///
    /// # Errors
    /// If the record can't be written. The node then repeats the renewal when it next starts, which is harmless.
    pub fn renewed(&mut self) -> Result<(), IdentityError> {
        self.stored.renewal = None;
        self.write()?;
        if std::mem::take(&mut self.bootstraps_again) {
            let marker = self.path.with_file_name(BOOTSTRAPS_AGAIN);
            self.written("delete", &marker, self.mirrors.remove(&marker))?;
        }
        Ok(())
    }

    fn write(&self) -> Result<(), IdentityError> {
        let bytes = encode_record(RecordKind::NodeIdentity, &(FORMAT_NUMBER, &self.stored, &self.layout));
        self.written("write", &self.path, self.mirrors.write(&self.path, &bytes))
    }

    fn written(&self, step: &'static str, path: &Path, outcome: anyhow::Result<()>) -> Result<(), IdentityError> {
        outcome.map_err(|error| {
            let kind = error.downcast_ref::<io::Error>().map_or(ErrorKind::Other, io::Error::kind);
            let source = io::Error::new(kind, format!("{error:#}"));
            IdentityError::Io { step, path: path.to_owned(), source }
        })
    }
}

/// The number of starts that a data directory has recorded. `None` if its identity can't be read.
pub(crate) fn boot_counter_in(directory: &Path) -> Option<u64> {
    let bytes = data_files::read(&directory.join(IDENTITY)).ok()?;
    let (_, stored): (u32, Stored) = decode_front(RecordKind::NodeIdentity, &bytes).ok()?;
    Some(stored.boot_counter)
}

/// Whether an identity file is intact, but does not begin with this build's `FORMAT_NUMBER`.
fn is_of_another_build(bytes: &[u8]) -> bool {
    match decode_front::<u32>(RecordKind::NodeIdentity, bytes) {
        Ok(number) => number != FORMAT_NUMBER,
        Err(error) => matches!(error, RecordError::Version { .. } | RecordError::Body { .. }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(partitions: u16, nodes: &[u32]) -> Layout {
        Layout { partitions, nodes: nodes.iter().map(|node| (NodeId(*node), "rack-1".to_owned())).collect() }
    }

    fn take_as(dir: &Path, cluster: u8, node: u32, layout: Layout) -> Result<Identity, IdentityError> {
        Identity::take(dir, ClusterId([cluster; 16]), DatacenterId::new(1).unwrap(), NodeId(node), layout)
    }

    /// A confirmed boot.
    fn take(dir: &Path, cluster: u8, node: u32) -> Result<Identity, IdentityError> {
        let mut identity = take_as(dir, cluster, node, layout(4, &[1, 2]))?;
        std::fs::create_dir_all(dir.join(METADATA)).unwrap();
        identity.confirm()?;
        Ok(identity)
    }

    fn reports(boot_counter: u64, incarnation: u32) -> PeerReports {
        let remembered = Some(RememberedBoot { boot_counter, incarnation: Incarnation(incarnation) });
        PeerReports { clocks: 2, remembered, ..PeerReports::default() }
    }

    #[test]
    fn a_changed_partition_count_or_node_list_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        drop(take(dir.path(), 1, 1).unwrap());
        let refusal = |layout| take_as(dir.path(), 1, 1, layout).unwrap_err().to_string();
        assert!(refusal(layout(8, &[1, 2])).starts_with("cluster.partitions: is 8, and the cluster was made with 4"));
        assert!(refusal(layout(4, &[1, 2, 3])).contains("with node 1 in rack-1, node 2 in rack-1, but now lists"));
        assert_eq!(take(dir.path(), 1, 1).unwrap().boot_counter(), 2, "a refused start must not count as a boot");
    }

    #[test]
    fn the_cluster_map_takes_the_place_of_the_configured_nodes() {
        let dir = tempfile::tempdir().unwrap();
        take(dir.path(), 1, 1).unwrap().follow_map(&layout(4, &[1, 2]).nodes).unwrap();
        assert!(take_as(dir.path(), 1, 1, layout(4, &[1, 2, 3])).is_err(), "an unchanged map must keep the check");
        take(dir.path(), 1, 1).unwrap().follow_map(&layout(4, &[1, 2, 3]).nodes).unwrap();
        assert!(take_as(dir.path(), 1, 1, layout(4, &[1, 2, 3])).is_ok());
        assert!(take_as(dir.path(), 1, 1, layout(4, &[1])).is_ok(), "the switch to the map must survive a restart");
        assert!(take_as(dir.path(), 1, 1, layout(8, &[1])).is_err(), "a new partition count must be refused");
    }

    #[test]
    fn a_directory_of_another_build_is_refused_and_stays_as_it_is() {
        let first = tempfile::tempdir().unwrap();
        let Identity { stored, layout, .. } = take(first.path(), 1, 1).unwrap();
        let numbered = |number| encode_record(RecordKind::NodeIdentity, &(number, &stored, &layout));
        let unnumbered = encode_record(RecordKind::NodeIdentity, &(&stored, &layout));
        for bytes in [numbered(FORMAT_NUMBER - 1), numbered(FORMAT_NUMBER + 1), unnumbered] {
            let dir = tempfile::tempdir().unwrap();
            std::fs::write(dir.path().join("identity"), &bytes).unwrap();
            let refusal = take(dir.path(), 1, 1).unwrap_err().to_string();
            assert!(refusal.contains("another build") && refusal.contains("create a new cluster"), "{refusal}");
            assert_eq!(std::fs::read(dir.path().join("identity")).unwrap(), bytes);
            assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "a file was created");
        }
    }

    #[test]
    fn each_start_counts_one_boot() {
        let dir = tempfile::tempdir().unwrap();
        for boot in 1..=3 {
            assert_eq!(take(dir.path(), 1, 1).unwrap().boot_counter(), boot);
        }
    }

    #[test]
    fn a_restored_disk_is_renewed_once_and_its_boot_counter_is_raised() {
        let dir = tempfile::tempdir().unwrap();
        let mut identity = take(dir.path(), 1, 1).unwrap();
        assert_eq!(identity.judge(&PeerReports::default(), 1).unwrap(), None);
        let renewal = Some(Renewal::WentBack(Incarnation(3)));
        assert_eq!(identity.judge(&reports(7, 2), 1).unwrap(), renewal);
        assert_eq!(identity.boot_counter(), 8);
        // Simulate a crash before the renewal has finished.
        drop(identity);
        let mut identity = take(dir.path(), 1, 1).unwrap();
        assert_eq!((identity.boot_counter(), identity.judge(&reports(7, 2), 1).unwrap()), (9, renewal));
        identity.renewed().unwrap();
        drop(identity);
        let mut identity = take(dir.path(), 1, 1).unwrap();
        assert_eq!(identity.judge(&reports(9, 3), 1).unwrap(), None);
        let refused = identity.judge(&reports(10, 3), 3).unwrap_err();
        assert!(matches!(refused, IdentityError::WentBack { remembered: 10, .. }), "{refused}");
        assert_eq!(identity.boot_counter(), 10, "a refused start must not raise the boot counter");
    }

    #[test]
    fn a_stamp_that_the_disk_has_not_issued_reveals_an_old_copy() {
        let at = |ms| Timestamp::ZERO.plus_ms(ms);
        let has = |ms| PeerReports { applied_through: at(ms), remembering_datacenters: 1, ..reports(0, 2) };
        let start = |dir: &Path, reports: PeerReports, bound_ms| {
            let mut identity = take(dir, 1, 1).unwrap();
            (identity.judge_alone(&reports, at(bound_ms)).unwrap(), identity.unconfirmed())
        };
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(start(dir.path(), has(10), 10), (None, None));
        // Cut off, the node issues stamps that nobody gets.
        assert_eq!(start(dir.path(), PeerReports::default(), 20), (None, Some(at(20))));
        assert_eq!(start(dir.path(), PeerReports::default(), 30), (None, Some(at(20))));
        assert_eq!(start(dir.path(), has(21), 40), (None, Some(at(20))), "two histories must not be joined");
        assert_eq!(start(dir.path(), has(20), 40), (None, None));
        assert_eq!(start(dir.path(), has(51), 50), (Some(Renewal::WentBack(Incarnation(3))), None));
    }

    #[test]
    fn starts_during_a_cut_do_not_hide_an_old_copy() {
        let bound = Timestamp::ZERO.plus_ms(10);
        for (starts, remembered) in [1, 2, 5].into_iter().flat_map(|starts| [(starts, 1), (starts, 2)]) {
            let dir = tempfile::tempdir().unwrap();
            drop(take(dir.path(), 1, 1).unwrap());
            for _ in 0..starts {
                take(dir.path(), 1, 1).unwrap().judge_alone(&PeerReports::default(), bound).unwrap();
            }
            let mut identity = take(dir.path(), 1, 1).unwrap();
            let report = PeerReports { remembering_datacenters: 1, ..reports(remembered, 0) };
            assert_eq!(identity.judge_alone(&report, bound).unwrap(), None);
            assert_eq!(identity.unconfirmed().is_some(), remembered == 2, "after {starts} starts");
        }
    }

    #[test]
    fn a_node_whose_disk_was_replaced_is_refused_however_often_it_starts() {
        let dir = tempfile::tempdir().unwrap();
        for _ in 0..4 {
            let mut identity = take_as(dir.path(), 1, 1, layout(4, &[1, 2])).unwrap();
            let refused = identity.judge(&reports(2, 0), 3).unwrap_err();
            assert!(matches!(refused, IdentityError::Replaced { remembered: 2, .. }), "{refused}");
        }
    }

    #[test]
    fn an_interrupted_bootstrap_continues() {
        let dir = tempfile::tempdir().unwrap();
        let again = Some(Renewal::BootstrappedAgain(Incarnation(3)));
        {
            let mut identity = take_as(dir.path(), 1, 1, layout(4, &[1, 2])).unwrap();
            let remembered = RememberedBoot { boot_counter: 7, incarnation: Incarnation(2) };
            assert_eq!(identity.bootstrap_again(remembered).unwrap(), again);
            std::fs::create_dir_all(dir.path().join(METADATA)).unwrap();
            identity.confirm().unwrap();
        }
        let mut identity = take_as(dir.path(), 1, 1, layout(4, &[1, 2])).unwrap();
        assert_eq!((identity.disk(), identity.boot_counter()), (DiskState::Intact, 9));
        assert_eq!(identity.judge(&reports(7, 2), 3).unwrap(), again, "the interrupted bootstrap must continue");
        identity.renewed().unwrap();
        drop(identity);
        let mut identity = take_as(dir.path(), 1, 1, layout(4, &[1, 2])).unwrap();
        assert_eq!(identity.judge(&reports(9, 3), 3).unwrap(), None);
        assert!(!identity.bootstraps_again());
    }

    #[test]
    fn foreign_locked_and_damaged_directories_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        drop(take(dir.path(), 1, 1).unwrap());
        assert!(matches!(take(dir.path(), 2, 1), Err(IdentityError::Foreign { .. })));
        assert!(matches!(take(dir.path(), 1, 2), Err(IdentityError::Foreign { .. })));
        let held = take(dir.path(), 1, 1).unwrap();
        assert!(matches!(take(dir.path(), 1, 1), Err(IdentityError::InUse { .. })));
        drop(held);
        let path = dir.path().join("identity");
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[5] ^= 1;
        std::fs::write(&path, bytes).unwrap();
        assert!(matches!(take(dir.path(), 1, 1), Err(IdentityError::Damaged { .. })));
    }
}
