//! Builds the replication status, which shows the lag between each pair of datacenters. The figures come from each
//! datacenter's own committed report, so all datacenters show the same status. A datacenter that does not respond in
//! time is shown with its last report, marked stale. Such a datacenter is shown as slow if it still responds to other
//! calls, and unreachable otherwise.
//!
//! `report` creates a datacenter's report, `exposure` computes what would be lost if a datacenter were destroyed, and
//! `health` chooses the headline. Invariants: the lag table has one cell for each pair of a source, which sends
//! changes, and a destination, which receives them. Each cell shows the destination's own report, and that report's
//! age; the source never assumes more than the destination has reported (status-from-destination). Lag is measured at
//! the time of the request, using this node's estimate of the source's clock.

mod all_conflicts;
mod backlog;
mod backups;
mod budgets;
mod catalog_gap;
mod conflicts;
mod explain;
mod exposure;
mod figures;
mod health;
mod parked;

pub use backlog::{BacklogQuery, LedBacklog};
pub use conflicts::{ConflictQuery, stamp_of_id};
pub use figures::{Figures, LinkFigures};

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use meridian_admin_api::{
    DatacenterStatus, Exposure, Health, LagCell, LagState, LinkStatus, MissingBytes, ReplicationStatus,
};
use meridian_topology::FileCensus;
use meridian_types::{DatacenterId, NodeId, PartitionId, Timestamp};
use meridian_wire::replication::{DatacenterBytes, SourceStatus, StatusReply};

use crate::full_copy::copy_progress_of;
use crate::layouts::tier_status;
use crate::local::Local;
use crate::peers::{FileRequest, Peers, ReportedFiles, census_of};
use crate::report::{Reporter, rebuild_progress_of, reclaim_listing};
use crate::requests::RequestCounts;
use crate::status::catalog_gap::missing_changes;
use crate::status::exposure::{backlog_of, exposed, sole_copies};
use crate::status::health::{eta_ms, lag_state, missing_copies, silent_nodes, verdict};

/// How long the status screen waits for a datacenter's report before it shows the previous report, marked stale.
const SCREEN_WAIT: Duration = Duration::from_millis(1500);

/// Whether a datacenter has responded to the request for the status screen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reachability {
    InTime,
    /// It responds to other calls: it is busy, or far away.
    Slow,
    Unreachable,
}

impl Reachability {
    /// `has_response` is true if the report arrived in time. `responds` is true if the datacenter responds to the long
    /// poll of the blob lane. That poll detects a broken link within seconds.
    fn of(has_response: bool, responds: bool) -> Self {
        match (has_response, responds) {
            (true, _) => Reachability::InTime,
            (false, true) => Reachability::Slow,
            (false, false) => Reachability::Unreachable,
        }
    }
}

/// Estimates the time until a log grows to `retain_bytes`, given that its current `bytes` were written within `age_ms`.
fn lasts_ms(bytes: u64, age_ms: u64, retain_bytes: u64) -> Option<u64> {
    let missing = u128::from(retain_bytes.saturating_sub(bytes));
    let lasts = (missing * u128::from(age_ms)).checked_div(u128::from(bytes))?;
    Some(u64::try_from(lasts).unwrap_or(u64::MAX))
}

/// The latest report that this node has from a datacenter.
struct Reported {
    reply: StatusReply,
    files: Option<ReportedFiles>,
    reachability: Reachability,
}

impl Reported {
    fn is_stale(&self) -> bool {
        self.reachability != Reachability::InTime
    }
}

/// Responds to an operator's questions about replication.
pub struct Inspection {
    local: Arc<Local>,
    peers: Arc<Peers>,
    reporter: Arc<Reporter>,
    counts: Arc<RequestCounts>,
}

impl Inspection {
    pub(crate) fn new(
        local: &Arc<Local>,
        peers: &Arc<Peers>,
        reporter: &Arc<Reporter>,
        counts: &Arc<RequestCounts>,
    ) -> Arc<Self> {
        Arc::new(Self {
            local: Arc::clone(local),
            peers: Arc::clone(peers),
            reporter: Arc::clone(reporter),
            counts: Arc::clone(counts),
        })
    }

    /// Requests the reports of all members and combines them, including this datacenter's.
    pub async fn status(&self) -> ReplicationStatus {
        self.status_with_files().await.0
    }

    /// Also returns the files in these reports.
    pub async fn status_with_files(&self) -> (ReplicationStatus, FileCensus) {
        let requests = self.peers.sources().all().into_iter().map(|source| async move {
            let has_response = self.peers.request_report(&source, SCREEN_WAIT, FileRequest::Current).await;
            let reachability = Reachability::of(has_response, source.responds());
            let (reply, files) = self.peers.last_report(source.id()).unwrap_or_default();
            (source.id(), Reported { reply, files, reachability })
        });
        let mut reports: BTreeMap<DatacenterId, Reported> = join_all(requests).await.into_iter().collect();
        let (reply, files) = self.reporter.report_with_files().await;
        reports.insert(self.local.own(), Reported { reply, files: Some(files), reachability: Reachability::InTime });
        let census = census_of(reports.iter().map(|(id, reported)| (*id, &reported.reply, reported.files.as_ref())))
            .unwrap_or_default();
        (self.screen(&reports, &census), census)
    }

    /// The current time of a datacenter's clock, as far as this node knows.
    fn clock_of(&self, id: DatacenterId) -> (Timestamp, Option<i64>) {
        let wall = self.local.clock.wall();
        match self.peers.sources().get(id) {
            None => (wall, Some(0)),
            Some(source) => {
                let offset_ms = self.peers.clock_offset_ms(&source);
                let there = Timestamp::from_unix_ms(wall.unix_ms().saturating_add_signed(offset_ms.unwrap_or(0)));
                (there, offset_ms)
            }
        }
    }

    fn clock_state(&self, offset_ms: Option<i64>) -> LagState {
        let is_too_far = |ms: u64| self.local.clock.is_too_far_ahead(i64::try_from(ms).unwrap_or(i64::MAX));
        match offset_ms.map(i64::unsigned_abs) {
            None => LagState::Unknown,
            Some(off) if is_too_far(off) => LagState::Clock,
            Some(off) if is_too_far(off.saturating_mul(2)) => LagState::Warn,
            Some(_) => LagState::Ok,
        }
    }

    fn node_name(&self, datacenter: DatacenterId, node: NodeId) -> Option<String> {
        match self.peers.sources().get(datacenter) {
            Some(source) => source.node_name(node),
            None => {
                let registered =
                    self.local.control.nodes().into_iter().find(|known| known.id == node).map(|known| known.info.name);
                let added = || Some(self.local.control.map()?.node(node)?.addresses.info.name.clone());
                registered.or_else(added).map(|name| name.to_string())
            }
        }
    }

    fn screen(&self, reports: &BTreeMap<DatacenterId, Reported>, census: &FileCensus) -> ReplicationStatus {
        let mut lag = Vec::new();
        let mut links = Vec::new();
        for (to, reported) in reports {
            for from in reports.keys().filter(|from| *from != to) {
                let (cell, mut link) = self.link(*from, *to, reported);
                if reported.is_stale() {
                    let missing_changes = backlog_of(&reported.reply, &reports[from].reply, *to);
                    (link.pending_entries, link.pending_bytes) = missing_changes;
                }
                let slowed = reports[from].reply.write_delay.as_ref();
                if let Some(delay) = slowed.filter(|delay| delay.destination == u32::from(to.get())) {
                    link.backpressure_ms = delay.delay_ms;
                    let slows =
                        format!("replication_backpressure: each write in {} waits {} ms", link.from, delay.delay_ms);
                    link.reason = if link.reason.is_empty() { slows } else { format!("{slows}; {}", link.reason) };
                }
                lag.push(cell);
                links.push(link);
            }
        }
        let asked = self.local.config.datacenter_name.to_string();
        let (mut verdict, mut summary) = verdict(&asked, &links);
        let exposure: Vec<Exposure> = reports.keys().filter_map(|id| self.exposure(*id, reports, census)).collect();
        let unreadable_bytes = census.unreadable_without(|_| false).iter().map(|shortfall| shortfall.bytes).sum();
        match missing_copies(unreadable_bytes, &exposure) {
            Some((health, text)) if health > verdict => {
                let word = if health == Health::Critical { "DEGRADED" } else { "WARN" };
                (verdict, summary) = (health, format!("{word}: {text}"));
            }
            Some((_, text)) => summary += &format!("; {text}"),
            None => {}
        }
        let own_catalog = reports.get(&self.local.own()).map_or(0, |own| own.reply.catalog_position);
        let datacenters: Vec<DatacenterStatus> =
            reports.iter().map(|(id, reported)| self.datacenter(*id, reported, own_catalog)).collect();
        let recent = datacenters.iter().filter(|row| !row.stale);
        summary += &silent_nodes(recent.map(|row| (row.name.as_str(), row.nodes_live, row.nodes_registered)));
        if let Some(lost) = datacenters.iter().find_map(|row| Some((row, row.rebuild.as_ref()?))) {
            let (row, rebuild) = lost;
            let now_ms = self.local.clock.wall().unix_ms();
            (verdict, summary) = (Health::Critical, format!("DEGRADED: {}", rebuild.text(&row.name, now_ms)));
        }
        let mut status = ReplicationStatus {
            cluster: self.local.config.cluster_name.clone(),
            now_ms: self.local.clock.wall().unix_ms(),
            asked,
            verdict,
            summary,
            datacenters,
            lag,
            links,
            exposure,
            unreadable_bytes,
            tiers: tier_status(&self.local),
            budgets: Vec::new(),
            backups: Vec::new(),
        };
        status.budgets = self.budgets(&status, &reports.values().map(|known| &known.reply).collect::<Vec<_>>());
        self.add_backups(&mut status, reports);
        status
    }

    fn datacenter(&self, id: DatacenterId, reported: &Reported, own_catalog: u64) -> DatacenterStatus {
        let (clock, clock_offset_ms) = self.clock_of(id);
        let age = |at: u64| (at > 0).then(|| clock.ms_since(Timestamp::from_raw(at)));
        let known = &reported.reply;
        let control_leader = (known.control_leader > 0).then_some(known.control_leader);
        let missing = own_catalog.saturating_sub(known.catalog_position);
        let named = |it: &DatacenterBytes| {
            let id = DatacenterId::new(u8::try_from(it.datacenter).ok().filter(|id| *id > 0)?).ok()?;
            Some((self.peers.name_of(id), it.bytes))
        };
        let catalog = self.local.meta.local_view(PartitionId::CATALOG).ok();
        DatacenterStatus {
            name: self.peers.name_of(id),
            id: id.get(),
            control_leader,
            control_leader_name: control_leader.and_then(|node| self.node_name(id, NodeId(node))),
            control_term: known.control_term,
            nodes_live: known.nodes_live,
            nodes_registered: known.nodes_registered,
            clock_offset_ms,
            clock_state: self.clock_state(clock_offset_ms),
            log_bytes: known.log_size_bytes,
            log_oldest_age_ms: age(known.log_oldest),
            log_retain_bytes: known.log_retain_bytes,
            log_lasts_ms: age(known.log_oldest)
                .and_then(|age_ms| lasts_ms(known.log_size_bytes, age_ms, known.log_retain_bytes)),
            reclaim: reclaim_listing(known),
            copy: known.copy.as_ref().map(|copy| copy_progress_of(copy, clock.unix_ms())),
            rebuild: known.rebuild.as_ref().map(rebuild_progress_of),
            catalog_sequence: known.catalog_sequence,
            catalog_position: known.catalog_position,
            catalog_lacks: catalog
                .map_or_else(Vec::new, |view| missing_changes(&view, self.local.own(), known, missing)),
            conflicts: known.conflicts_count,
            conflicts_24h: known.conflicts_day_count,
            compared_ms: Some(known.compared_ms).filter(|at| *at > 0),
            differences: known.differences_count,
            bytes_to_mirror: known.bytes_to_mirror.iter().filter_map(named).collect(),
            bytes_for_new_datacenter: known
                .bytes_to_mirror
                .iter()
                .find(|it| it.datacenter == 0)
                .map_or(0, |it| it.bytes),
            proxied_ok_1m: known.proxied_ok_count,
            proxied_failed_1m: known.proxied_failed_count,
            report_age_ms: age(known.reported_at),
            stale: reported.is_stale(),
            unreachable: reported.reachability == Reachability::Unreachable,
            state: self.local.state_of(id).to_string(),
            health: known.health.clone(),
        }
    }

    fn link(&self, from: DatacenterId, to: DatacenterId, reported: &Reported) -> (LagCell, LinkStatus) {
        let (from_name, to_name) = (self.peers.name_of(from), self.peers.name_of(to));
        let blank = SourceStatus::default();
        let known = reported.reply.sources.iter().find(|source| source.source == u32::from(from.get()));
        let known = known.unwrap_or(&blank);
        let ((source_clock, _), (clock, _)) = (self.clock_of(from), self.clock_of(to));
        let behind = |raw: u64| (raw > 0).then(|| source_clock.ms_since(Timestamp::from_raw(raw)));
        let (visible_ms, durable_ms) = (behind(known.meta), behind(known.data));
        let (stale, unreachable) = (reported.is_stale(), reported.reachability == Reachability::Unreachable);
        let state = lag_state(known, durable_ms, unreachable, &self.local.config.limits);
        let reported_at = known.reported_at;
        let cell = LagCell {
            from: from_name.clone(),
            to: to_name.clone(),
            state,
            meta: known.meta,
            visible_ms,
            data: known.data,
            durable_ms,
            age_ms: (reported_at > 0).then(|| clock.ms_since(Timestamp::from_raw(reported_at))),
            stale,
        };
        let partition = PartitionId(known.slowest_partition as u16);
        let through = u8::try_from(known.through).ok().and_then(|id| DatacenterId::new(id).ok());
        let through = through.map(|relay| self.peers.name_of(relay));
        // The rates in the last report of an unreachable datacenter are those from before the cut.
        let current = |rate: f64| if unreachable { 0.0 } else { rate };
        let link = LinkStatus {
            reason: match reported.reachability {
                Reachability::InTime => match &through {
                    Some(relay) => relayed(&from_name, relay, state, &known.reason),
                    None => known.reason.clone(),
                },
                Reachability::Slow => format!("{to_name} is slow to respond"),
                Reachability::Unreachable => format!("{to_name} is unreachable"),
            },
            from: from_name,
            to: to_name,
            state,
            applied_through_ms: if known.meta == 0 { 0 } else { Timestamp::from_raw(known.meta).unix_ms() },
            durable_ms,
            slowest_partition: if partition.is_catalog() { "catalog".into() } else { format!("p{:02}", partition.0) },
            pending_entries: known.pending_entries,
            pending_bytes: known.pending_bytes,
            in_per_s: current(known.entries_in_per_s),
            out_per_s: current(known.entries_out_per_s),
            bytes_per_s: current(known.bytes_out_per_s),
            eta_ms: if stale { None } else { eta_ms(known) },
            parked: known.parked_ranges_count,
            retrying: known.retrying_count,
            backpressure_ms: 0,
            stale,
            unreachable,
            through,
        };
        (cell, link)
    }

    /// Computes what would be lost if datacenter `id` were destroyed. `None` if it has never reported to this node, or
    /// if it is the only datacenter.
    fn exposure(
        &self,
        id: DatacenterId,
        reports: &BTreeMap<DatacenterId, Reported>,
        census: &FileCensus,
    ) -> Option<Exposure> {
        let own = reports.get(&id).filter(|own| own.reply.datacenter != 0)?;
        let others: BTreeMap<DatacenterId, &StatusReply> =
            reports.iter().filter(|(other, _)| **other != id).map(|(other, report)| (*other, &report.reply)).collect();
        if others.is_empty() {
            return None;
        }
        let exposed = exposed(id, &own.reply, &others);
        let sole = sole_copies(id, census, &reports.iter().map(|(member, report)| (*member, &report.reply)).collect());
        // If the source's report is stale, the destination may know of more missing bytes than that report shows.
        let pending = |to: DatacenterId| {
            let sources = others.get(&to).into_iter().flat_map(|reply| &reply.sources);
            let known = sources.filter(|source| own.is_stale() && source.source == u32::from(id.get()));
            known.map(|source| source.pending_bytes).max().unwrap_or(0)
        };
        let missing = exposed.missing_bytes.into_iter().map(|(to, bytes)| (to, bytes.max(pending(to))));
        let unreachable = |report: &Reported| report.reachability == Reachability::Unreachable;
        let assumed = reports.iter().filter(|(other, report)| **other != id && unreachable(report));
        let assumed = assumed.filter(|(_, report)| report.reply.datacenter != 0);
        Some(Exposure {
            datacenter: self.peers.name_of(id),
            writes_without_copy: exposed.writes_without_copy.saturating_add(sole.further_writes),
            deletes_without_copy: census.deletes_only_in(id),
            only_here_bytes: sole.bytes,
            lost_copy_bytes: sole.lost_copy_bytes,
            missing: missing.map(|(to, bytes)| MissingBytes { datacenter: self.peers.name_of(to), bytes }).collect(),
            unmirrored_bytes: exposed.unmirrored_bytes,
            returning_writes: exposed.returning_writes,
            returning_bytes: exposed.returning_bytes,
            assumed_copies: assumed.map(|(other, _)| self.peers.name_of(*other)).collect(),
            stale: own.is_stale(),
        })
    }
}

/// Describes a link whose data comes from a relay.
fn relayed(source: &str, relay: &str, state: LagState, reason: &str) -> String {
    let relays = match state {
        LagState::Down => format!("{source} does not respond, and {relay} has nothing newer from it"),
        _ => format!("through {relay}, because {source} does not respond"),
    };
    if reason.is_empty() { relays } else { format!("{relays}; {reason}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_datacenter_counts_as_slow_only_if_other_calls_succeed() {
        assert_eq!(Reachability::of(false, true), Reachability::Slow);
        assert_eq!(Reachability::of(false, false), Reachability::Unreachable);
        assert_eq!(Reachability::of(true, false), Reachability::InTime);
    }
}
