//! Derives the health of the replication links from the datacenters' reports. A link leads from a source datacenter to
//! a destination. Also selects the link that the headline of the replication status describes.
//!
//! This module does no I/O. Invariants: the lag is the age of the data watermark (W_data). The worst link determines
//! the overall health (the verdict), and the headline names that link's source and destination.

use std::collections::BTreeMap;

use meridian_admin_api::{Exposure, Health, LagState, LinkStatus};
use meridian_types::{short_bytes, short_duration};
use meridian_wire::replication::{LinkState, SourceStatus};

use crate::config::ReplicationLimits;

pub(crate) fn lag_state(
    status: &SourceStatus,
    durable_ms: Option<u64>,
    unreachable: bool,
    limits: &ReplicationLimits,
) -> LagState {
    let is_relayed = status.through > 0;
    let is_late = durable_ms.is_none_or(|lag_ms| u128::from(lag_ms) >= limits.lag_warn.as_millis());
    let is_moving = status.entries_out_per_s > 0.0 || status.bytes_out_per_s > 0.0;
    match status.state() {
        _ if unreachable => LagState::Down,
        LinkState::Down => LagState::Down,
        LinkState::Held => LagState::Held,
        LinkState::ClockSkewed => LagState::Clock,
        LinkState::NeedsFullSync => LagState::FullSync,
        // The link is lagging and nothing arrives through the relay. So the relay can't reach the source either.
        _ if is_relayed && is_late && !is_moving => LagState::Down,
        _ => match durable_ms.map(std::time::Duration::from_millis) {
            None => LagState::Unknown,
            Some(lag) if lag >= limits.lag_critical => LagState::Critical,
            Some(lag) if lag >= limits.lag_warn => LagState::Warn,
            Some(_) if is_relayed => LagState::Relayed,
            Some(_) => LagState::Ok,
        },
    }
}

/// The verdict over all links, and the headline. `local_name` is the name of the responding datacenter.
pub(crate) fn verdict(local_name: &str, links: &[LinkStatus]) -> (Health, String) {
    let Some(worst) = links.iter().max_by_key(|link| (link.state, link.durable_ms)) else {
        return (Health::Ok, "OK: one datacenter, nothing to replicate".to_owned());
    };
    let pair = format!("{}→{}", worst.from, worst.to);
    let behind = worst.durable_ms.map_or_else(|| "an unknown time".to_owned(), short_duration);
    match worst.state {
        LagState::Ok => (Health::Ok, format!("OK: no datacenter is more than {behind} behind")),
        LagState::Relayed => {
            let relay = worst.through.as_deref().unwrap_or("another datacenter");
            (Health::Warn, format!("WARN: {} ← {} goes through {relay}, {behind} behind", worst.to, worst.from))
        }
        LagState::Warn => (Health::Warn, format!("WARN: {pair} is {behind} behind and {}", trend(worst))),
        LagState::Unknown => (Health::Warn, format!("WARN: {pair} has reported nothing yet")),
        LagState::Critical => (Health::Critical, format!("DEGRADED: {pair} is {behind} behind and {}", trend(worst))),
        LagState::Down => match unreachable(links) {
            Some(who) => (Health::Critical, format!("DEGRADED: {local_name} can't reach {who}")),
            None => (Health::Critical, format!("DEGRADED: {pair} is down, {behind} behind")),
        },
        LagState::Clock => (Health::Critical, format!("DEGRADED: {pair} is held because a clock is wrong")),
        LagState::Held => (Health::Critical, format!("DEGRADED: {pair} is held, {behind} behind")),
        LagState::FullSync => (Health::Critical, format!("DEGRADED: {pair} needs full sync, {behind} behind")),
    }
}

/// The verdict over the files that exist, and its text. `None` if no copy is missing that matters for the loss of a
/// datacenter.
pub(crate) fn missing_copies(unreadable_bytes: u64, exposure: &[Exposure]) -> Option<(Health, String)> {
    if unreadable_bytes > 0 {
        let bytes = short_bytes(unreadable_bytes);
        return Some((Health::Critical, format!("up to {bytes} can't be read from any running node")));
    }
    let worst = exposure.iter().filter(|row| row.lost_copy_bytes > 0).max_by_key(|row| row.lost_copy_bytes)?;
    let (bytes, name) = (short_bytes(worst.lost_copy_bytes), &worst.datacenter);
    Some((Health::Warn, format!("{bytes} are only in {name}, because their other copy is missing")))
}

/// The part of the headline that reports missing nodes. Each item holds a datacenter's name, the number of live nodes
/// and the number of registered nodes. A missing node does not change the verdict by itself: its effects show up as
/// lag, or in `missing_copies`.
pub(crate) fn silent_nodes<'a>(datacenters: impl Iterator<Item = (&'a str, u32, u32)>) -> String {
    let short = datacenters.filter(|(_, live, registered)| live < registered);
    short.map(|(name, live, registered)| format!("; {live} of {registered} nodes of {name} are alive")).collect()
}

/// Names the unreachable datacenters and their lag, for the headline. `None` if all are reachable.
fn unreachable(links: &[LinkStatus]) -> Option<String> {
    let mut silent: BTreeMap<&str, Option<u64>> = BTreeMap::new();
    for link in links.iter().filter(|link| link.unreachable) {
        let behind = silent.entry(&link.to).or_default();
        *behind = (*behind).max(link.durable_ms);
    }
    let described = silent.iter().map(|(name, behind)| match behind {
        Some(ms) => format!("{name} ({} behind)", short_duration(*ms)),
        None => (*name).to_owned(),
    });
    (!silent.is_empty()).then(|| described.collect::<Vec<_>>().join(" and "))
}

fn trend(link: &LinkStatus) -> &'static str {
    let is_moving = link.out_per_s > 0.0 || link.bytes_per_s > 0.0;
    match (is_moving, link.out_per_s < link.in_per_s) {
        (false, _) => "not moving",
        (true, true) => "falling further behind",
        (true, false) => "catching up",
    }
}

/// The estimated time until a link has caught up, in milliseconds. Returns 0 if nothing is pending, and `None` if the
/// backlog is not shrinking.
pub(crate) fn eta_ms(status: &SourceStatus) -> Option<u64> {
    let entries = until_empty(status.pending_entries, status.entries_out_per_s - status.entries_in_per_s);
    let bytes = until_empty(status.pending_bytes, status.bytes_out_per_s);
    Some(entries?.max(bytes?))
}

fn until_empty(pending: u64, shrinks_per_s: f64) -> Option<u64> {
    match pending {
        0 => Some(0),
        _ if shrinks_per_s > 0.0 => Some((pending as f64 / shrinks_per_s * 1e3) as u64),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(state: LagState, durable_ms: Option<u64>) -> LinkStatus {
        let (from, to) = ("dc-a".to_owned(), "dc-b".to_owned());
        LinkStatus { from, to, state, durable_ms, ..LinkStatus::default() }
    }

    #[test]
    fn the_worst_link_determines_the_verdict() {
        assert_eq!(verdict("dc-a", &[]).0, Health::Ok);
        assert_eq!(verdict("dc-a", &[link(LagState::Ok, Some(3))]).0, Health::Ok);
        let (worst, words) = verdict("dc-a", &[link(LagState::Ok, Some(3)), link(LagState::Warn, Some(12_000))]);
        assert!(worst == Health::Warn && words.contains("dc-a→dc-b is 12.0s behind"), "{words}");
        assert_eq!(
            verdict("dc-a", &[link(LagState::Warn, Some(12_000)), link(LagState::Down, None)]).0,
            Health::Critical
        );
    }

    #[test]
    fn the_summary_shows_whether_a_link_is_catching_up() {
        let late = |in_per_s, out_per_s| {
            let link = LinkStatus { in_per_s, out_per_s, ..link(LagState::Critical, Some(372_000)) };
            verdict("dc-a", &[link]).1
        };
        assert_eq!(late(10.0, 90.0), "DEGRADED: dc-a→dc-b is 6m12s behind and catching up");
        assert_eq!(late(90.0, 10.0), "DEGRADED: dc-a→dc-b is 6m12s behind and falling further behind");
        assert_eq!(late(90.0, 0.0), "DEGRADED: dc-a→dc-b is 6m12s behind and not moving");
    }

    #[test]
    fn an_unreachable_datacenter_is_reported_instead_of_its_links() {
        let to = |name: &str, durable_ms, unreachable| LinkStatus {
            to: name.to_owned(),
            unreachable,
            ..link(LagState::Down, durable_ms)
        };
        let links = [to("dc-a", Some(400_000), false), to("dc-c", Some(372_000), true), to("dc-c", Some(9_000), true)];
        assert_eq!(verdict("dc-a", &links).1, "DEGRADED: dc-a can't reach dc-c (6m12s behind)");
        assert_eq!(verdict("dc-a", &links[..1]).1, "DEGRADED: dc-a→dc-a is down, 6m40s behind");
        assert!(verdict("dc-a", &[to("dc-b", None, true)]).1.ends_with("can't reach dc-b"));
    }

    #[test]
    fn the_summary_reports_missing_nodes() {
        let nodes = [("dc-a", 2, 3), ("dc-b", 3, 3)];
        assert_eq!(silent_nodes(nodes.into_iter()), "; 2 of 3 nodes of dc-a are alive");
    }

    #[test]
    fn lag_state_depends_on_the_durable_lag_and_the_configured_thresholds() {
        let limits = ReplicationLimits::default();
        let judged = |state: LinkState, durable_ms, unreachable| {
            let status = SourceStatus { state: state as i32, ..SourceStatus::default() };
            lag_state(&status, durable_ms, unreachable, &limits)
        };
        let (warn, critical) = (limits.lag_warn.as_millis() as u64, limits.lag_critical.as_millis() as u64);
        assert_eq!(judged(LinkState::Ok, Some(warn - 1), false), LagState::Ok);
        assert_eq!(judged(LinkState::CatchingUp, Some(warn), false), LagState::Warn);
        assert_eq!(judged(LinkState::Ok, Some(critical), false), LagState::Critical);
        assert_eq!(judged(LinkState::Ok, None, false), LagState::Unknown);
        assert_eq!(judged(LinkState::ClockSkewed, Some(1), false), LagState::Clock);
        assert_eq!(judged(LinkState::Ok, Some(1), true), LagState::Down);
    }

    #[test]
    fn a_relayed_link_is_down_when_the_relay_has_nothing_newer() {
        let limits = ReplicationLimits::default();
        let late = limits.lag_warn.as_millis() as u64;
        let relayed = SourceStatus { state: LinkState::Ok as i32, through: 2, ..SourceStatus::default() };
        assert_eq!(lag_state(&relayed, Some(late - 1), false, &limits), LagState::Relayed);
        assert_eq!(lag_state(&relayed, Some(late), false, &limits), LagState::Down);
        let moving = SourceStatus { entries_out_per_s: 3.0, ..relayed };
        assert_eq!(lag_state(&moving, Some(late), false, &limits), LagState::Warn);
        let shown = LinkStatus { through: Some("dc-c".to_owned()), ..link(LagState::Relayed, Some(900)) };
        let (health, summary) = verdict("dc-a", &[shown, link(LagState::Ok, Some(3))]);
        assert_eq!(health, Health::Warn);
        assert!(summary.contains("dc-b ← dc-a goes through dc-c"), "{summary}");
    }

    #[test]
    fn the_estimated_time_is_that_of_the_slower_lane() {
        let status = SourceStatus {
            pending_entries: 100,
            entries_in_per_s: 10.0,
            entries_out_per_s: 60.0,
            pending_bytes: 5000,
            bytes_out_per_s: 500.0,
            ..SourceStatus::default()
        };
        assert_eq!(eta_ms(&status), Some(10_000));
        assert_eq!(eta_ms(&SourceStatus { pending_bytes: 0, ..status.clone() }), Some(2_000));
        assert_eq!(eta_ms(&SourceStatus { entries_in_per_s: 60.0, ..status }), None);
        assert_eq!(eta_ms(&SourceStatus::default()), Some(0));
    }
}
