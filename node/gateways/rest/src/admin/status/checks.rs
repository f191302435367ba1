//! Turns what is known about this datacenter into its health checks (docs/design/health.md). No I/O.
//!
//! Invariants: a link belongs to the datacenter that it leads to, so no two datacenters report one thing. What is
//! missing only because a node is down appears under that node (passing-states-change-nothing).

use std::collections::BTreeSet;

use meridian_admin_api::{
    BudgetState, Check, DatacenterStatus, DiskCondition, LagState, NodeDisks, ReplicationStatus, RuleReport, Status,
};
use meridian_maintenance::{CheckKind, Survey, is_disk_full};
use meridian_topology::Missing;
use meridian_types::{short_bytes, short_duration};

const MONTH_MS: u64 = 31 * 24 * 3_600_000;

const DAY_MS: u64 = 24 * 3600 * 1000;
/// Certificates are announced this many days before they expire.
const EXPIRY_WARNING_DAYS: u64 = 30;

/// A link moves to another node when its own restarts. It is down meanwhile, which is no problem below this lag.
const RECONNECT_MS: u64 = 10_000;

pub(super) struct Facts<'f> {
    pub status: &'f Status,
    pub replication: &'f ReplicationStatus,
    pub event_rules: &'f [RuleReport],
    pub survey: &'f Survey,
}

impl Facts<'_> {
    /// Adds the other checks to those that `site` has `found`.
    pub fn checks(&self, mut found: Vec<Check>) -> Vec<Check> {
        self.nodes(&mut found);
        self.protection(&mut found);
        self.links(&mut found);
        self.jobs(&mut found);
        found
    }

    /// The bytes of this datacenter, and of the others, whose copy is missing in a datacenter.
    fn lost_copy_bytes(&self) -> u64 {
        let own = self.replication.exposure.iter().filter(|row| row.datacenter == self.status.datacenter);
        own.map(|row| row.lost_copy_bytes).sum()
    }

    fn nodes(&self, found: &mut Vec<Check>) {
        let nodes = &self.status.nodes;
        let down = down_nodes(self.status);
        let versions: BTreeSet<&str> = nodes.iter().filter_map(|node| node.version.as_deref()).collect();
        if versions.len() > 1 {
            let text = format!("the nodes run different versions: {}", Vec::from_iter(versions).join(", "));
            found.push(CheckKind::VersionsDiffer.of("", text, "finish the upgrade"));
        }
        // The workers that follow other nodes are named after them, and fail while these are down.
        let short =
            self.replication.datacenters.iter().filter(|it| it.unreachable || it.nodes_live < it.nodes_registered);
        let mut absent: Vec<&str> = short.map(|it| it.name.as_str()).chain(down.iter().copied()).collect();
        absent.extend(self.status.unreachable_datacenters.iter().map(String::as_str));
        absent.extend((!down.is_empty()).then_some("siblings"));
        let is_explained = |name: &str| name.split(' ').any(|word| absent.contains(&word));
        for worker in self.status.failing_workers.iter().filter(|worker| !is_explained(&worker.name)) {
            let text = format!("WORKER FAILS on {}: {}: {}", worker.node, worker.name, worker.error);
            let step = "see `meridian workers` at that node";
            found.push(CheckKind::WorkerFails.of(format!("{}: {}", worker.node, worker.name), text, step));
        }
        for node in nodes {
            let (name, now_ms) = (&node.name, self.replication.now_ms);
            if node.metadata_damaged {
                let step = "`meridian ready` at that node shows the state of its repair";
                found.push(CheckKind::MetadataDamaged.of(name, format!("DAMAGED METADATA on {name}"), step));
            }
            let days = node.certificate_expires_ms.map(|ms| ms.saturating_sub(now_ms) / DAY_MS);
            if let Some(days) = days.filter(|days| *days < EXPIRY_WARNING_DAYS) {
                let (text, step) =
                    (format!("CERTIFICATES EXPIRE in {days} days: {name}"), "meridian secrets rotate certificates");
                found.push(CheckKind::CertificateExpires.of(name, text, format!("run `{step}`")));
            }
        }
    }

    fn protection(&self, found: &mut Vec<Check>) {
        let Status { layouts, verification, .. } = self.status;
        let (repair, status) = ("see `meridian repair status`", "see `meridian volume status`");
        let is_any_down =
            self.replication.datacenters.iter().any(|it| it.unreachable || it.nodes_live < it.nodes_registered);
        let unmirrored = self.survey.short_of(Missing::Mirror).count();
        let are_all_reported = self.replication.datacenters.iter().all(|it| !it.stale);
        if self.lost_copy_bytes() > 0 && !is_any_down {
            let (bytes, name) = (short_bytes(self.lost_copy_bytes()), &self.status.datacenter);
            let text = format!("{bytes} are only in {name}, because their other copy is missing");
            found.push(CheckKind::MirrorsMissing.of("", text, "see `meridian replication status`"));
        } else if unmirrored > 0 && are_all_reported && !is_any_down {
            let text = format!("{unmirrored} volumes have lost their copy in another datacenter");
            found.push(CheckKind::MirrorsMissing.of("", text, "see `meridian replication status`"));
        }
        if self.replication.unreadable_bytes > 0 {
            let text =
                format!("up to {} can't be read from any running node", short_bytes(self.replication.unreadable_bytes));
            let step = "start what is down; `meridian replication verify --now` lists the objects";
            found.push(CheckKind::DataUnreadable.of("", text, step));
        }
        let summary = layouts.summary;
        if summary.crowded_volumes > 0 {
            let text =
                format!("SEGMENTS SHARE DISKS: {} volumes survive less than their code", summary.crowded_volumes);
            found.push(CheckKind::SegmentsShareDisks.of("", text, "add a node or a disk, or make room on a full one"));
        }
        if summary.damaged_remote_segments > 0 {
            let text = format!("TIER DAMAGED: {} remote segments can't be read", summary.damaged_remote_segments);
            found.push(CheckKind::TierDamaged.of("", text, "see `meridian replication verify --now`"));
        }
        for node in layouts.nodes.iter().filter(|_| !is_any_down) {
            let name = &node.node;
            if let Some((reason, count)) = node.held.first_key_value() {
                let text = format!("{count} volumes of {name} keep their layout: {reason}");
                found.push(CheckKind::ConversionHeld.of(name, text, status));
            }
            let failed = |reason| CheckKind::ConversionFails.of(name, format!("{name} can't {reason}"), status);
            found.extend(node.failures.first().map(failed));
        }
        for node in verification.nodes.iter().filter(|node| node.has_damage()) {
            let (name, files) = (&node.node, node.missing_volumes.len() + node.unopened.len());
            let text = format!("DAMAGED on {name}: {} ranges, and {files} files that are missing", node.damaged_ranges);
            found.push(CheckKind::DataDamaged.of(name, text, repair));
        }
        for line in &self.status.warnings {
            found.push(CheckKind::NewTier.of(
                line.split(", ").nth(1).unwrap_or_default(),
                line,
                "see docs/ransomware.md",
            ));
        }
        for disk in self.status.vdisks.iter().flatten() {
            let text = |why| format!("NO FAILOVER: disk {}: {why}", disk.name);
            let step = format!("see `meridian vdisk show {}`", disk.name);
            found.extend(disk.unprotected.iter().map(|why| CheckKind::NoFailover.of(&disk.name, text(why), &step)));
        }
    }

    fn links(&self, found: &mut Vec<Check>) {
        let (own, step) = (&self.status.datacenter, "see `meridian replication status`");
        for rebuild in &self.status.rebuilds {
            found.push(CheckKind::DatacenterRebuilds.of("", format!("DISKS LOST: {}", rebuild.text), step));
        }
        for row in &self.replication.datacenters {
            let name = &row.name;
            if self.is_unreachable(name) && row.report_age_ms.is_none() && row.state == "joining" {
                let text = format!("{name} was added, and has not responded yet; deletes free no space meanwhile");
                found.push(CheckKind::DatacenterUnreachable.of(name, text, "start its nodes, unless they run"));
            } else if self.is_unreachable(name) {
                let left = row.log_lasts_ms.map(|ms| match ms {
                    MONTH_MS.. => "; its logs last for a month or more".to_owned(),
                    _ => format!("; its logs last for {}", short_duration(ms)),
                });
                let text =
                    format!("can't reach {name}, and deletes free no space meanwhile{}", left.unwrap_or_default());
                found.push(CheckKind::DatacenterUnreachable.of(name, text, step));
            } else if row.clock_state == LagState::Clock {
                let text = format!("the clock of {name} differs by {} ms", row.clock_offset_ms.unwrap_or(0));
                found.push(CheckKind::ClockWrong.of(name, text, "check NTP in both datacenters"));
            }
            if name == own {
                found.extend(self.replication_of(row));
            }
        }
        for budget in
            self.replication.budgets.iter().filter(|it| it.datacenter == *own && it.state != BudgetState::Held)
        {
            let text = format!(
                "{} may lose more than {}, or its writes wait",
                budget.bucket,
                short_duration(budget.max_loss_ms)
            );
            found.push(CheckKind::LossBudgetExceeded.of(&budget.bucket, text, step));
        }
    }

    fn is_unreachable(&self, name: &String) -> bool {
        self.status.unreachable_datacenters.contains(name)
            || self.replication.datacenters.iter().any(|it| it.name == *name && it.unreachable)
    }

    /// The checks of a datacenter that follow from its last report. Others need not wait until it has recorded them.
    pub fn replication_of(&self, row: &DatacenterStatus) -> Vec<Check> {
        let (own, step, mut found) = (&row.name, "see `meridian replication status`", Vec::new());
        for (to, bytes) in &row.bytes_to_mirror {
            let from = if to == own { "forgotten datacenters" } else { own };
            let text = format!("{to} has yet to copy {} of older data of {from}", short_bytes(*bytes));
            found.push(CheckKind::MirrorsFilling.of(to, text, "wait; `meridian dc list` shows the progress"));
        }
        if row.differences > 0 {
            let text = format!("the last comparison has left {} differences", row.differences);
            found.push(CheckKind::DatacentersDiffer.of("", text, "run `meridian replication verify --now`"));
        }
        // The lags in a stale report only seem to grow.
        let links = self.replication.links.iter().filter(|link| link.to == *own && !row.stale);
        for link in links.filter(|link| !self.is_unreachable(&link.from)) {
            let is_recent = link.durable_ms.is_some_and(|ms| ms < RECONNECT_MS);
            let kind = match link.state {
                _ if link.parked > 0 => CheckKind::ReplicationStopped,
                LagState::Ok => continue,
                LagState::Down if is_recent => continue,
                _ if is_recent && *own != self.status.datacenter => continue,
                LagState::Relayed | LagState::Warn | LagState::Unknown => CheckKind::ReplicationBehind,
                LagState::Critical | LagState::Down | LagState::Clock | LagState::Held | LagState::FullSync => {
                    CheckKind::ReplicationStopped
                }
            };
            let behind = link.durable_ms.map_or_else(|| "an unknown time".to_owned(), short_duration);
            let (pair, reason) = (format!("{}→{own}", link.from), &link.reason);
            let text = format!("{pair} is {behind} behind{}{reason}", if reason.is_empty() { "" } else { ": " });
            found.push(kind.of(pair, text, step));
        }
        found
    }

    fn jobs(&self, found: &mut Vec<Check>) {
        for backup in self.replication.backups.iter().filter(|it| it.datacenter == self.status.datacenter) {
            let (subject, step) = (format!("{} to {}", backup.bucket, backup.to), "see `meridian backup list`");
            let text = |problem| format!("the backup of {subject}: {problem}");
            found.extend(backup.problem.iter().map(|problem| CheckKind::BackupFails.of(&subject, text(problem), step)));
        }
        for rule in self.event_rules {
            let (subject, step) =
                (format!("{} to {}", rule.bucket, rule.webhook), "see `meridian bucket events status`");
            let text = |problem| format!("{} events of {subject} wait: {problem}", rule.waiting);
            found.extend(
                rule.problem.iter().map(|problem| CheckKind::EventsUndelivered.of(&subject, text(problem), step)),
            );
        }
    }
}

fn disks(
    NodeDisks { node, disks, missing_volumes, volumes_on_one_drive, problem, .. }: &NodeDisks,
    found: &mut Vec<Check>,
) {
    if *volumes_on_one_drive > 0 {
        let text = format!("{volumes_on_one_drive} volumes of {node} are on only one drive, and should be on two");
        let step = problem.as_deref().unwrap_or("wait until they are copied; `meridian disk list` shows the progress");
        found.push(CheckKind::SecondDriveMissing.of(node, text, step));
    }
    for disk in disks {
        let (path, reason) = (&disk.path, disk.reason.as_deref().unwrap_or_default());
        let subject = format!("{path} on {node}");
        if let Some((smart, warning)) = disk.smart.as_ref().and_then(|it| Some((it, it.warning.as_ref()?))) {
            let celsius = smart.temperature_celsius.map(|it| format!(" (it has {it} °C)")).unwrap_or_default();
            let text = format!("{subject}: the drive {} reports: {warning}{celsius}", smart.device);
            let step = "check its cooling and its power, and see `smartctl -x`; the disk stays in use";
            found.push(CheckKind::DiskWarning.of(&subject, text, step));
        }
        if disk.state == DiskCondition::Failed {
            let text = format!("DISK FAILED: {subject}: {reason}. Volumes left to rebuild: {missing_volumes}");
            let step = format!(
                "if it works again, run `meridian disk add {node} {path}`; if not, \
                 `meridian disk remove {node} {path} --lost`"
            );
            found.push(CheckKind::DiskFailed.of(subject, text, step));
        } else if let Some(smart) = disk.smart.as_ref().filter(|smart| smart.predicts_failure) {
            let text = format!("DISK IS FAILING: {subject}: SMART predicts the failure of {}", smart.device);
            found.push(CheckKind::DiskFailing.of(subject, text, "replace it"));
        } else if is_disk_full(disk) {
            found.push(CheckKind::DiskFull.of(&subject, format!("{subject} is full"), "add a disk, or delete objects"));
        }
    }
}

/// The names of the nodes that gossip misses, and that are not declared lost.
pub(super) fn down_nodes(status: &Status) -> BTreeSet<&str> {
    status.nodes.iter().filter(|node| node.gossip != "live" && !node.lost).map(|node| node.name.as_str()).collect()
}

/// The checks of the disks of these nodes.
pub fn disk_checks(nodes: &[NodeDisks]) -> Vec<Check> {
    let mut found = Vec::new();
    nodes.iter().for_each(|node| disks(node, &mut found));
    found
}
