//! The screen of `meridian replication status`: the server's response, shown as a sequence of tables.
//!
//! This module only formats the response, and derives no states of its own. Invariants: an unknown value is shown as
//! `?`, and a value that does not exist is shown as `-`. If a datacenter did not respond in time, its last report is
//! used and is called stale. A cell from a stale report shows the report's age.

use meridian_admin_api::{
    BackupStatus, BudgetState, BudgetStatus, DatacenterStatus, Exposure, LagCell, LagState, LinkStatus,
    ReplicationStatus,
};
use meridian_types::{Timestamp, short_bytes, short_count, short_duration};

use crate::output::table;

/// The screen shows how long a datacenter can be away before a replication log reaches its size limit. Above this
/// duration, it shows "a month or more" instead of the exact time.
const LOG_LASTS_MS_SHOWN: u64 = 30 * 24 * 60 * 60 * 1000;

/// The whole screen, without a line break at its end.
pub fn screen(status: &ReplicationStatus) -> String {
    let now = time(status.now_ms, "%Y-%m-%dT%H:%M:%SZ");
    let mut parts = vec![
        format!("cluster {}   {now}   {}   (as seen by {})", status.cluster, status.summary, status.asked),
        datacenters(&status.datacenters),
    ];
    if !status.links.is_empty() {
        parts.extend([lag(status), links(&status.links)]);
    }
    if !status.tiers.is_empty() {
        parts.push(super::layouts::tiers(&status.tiers));
    }
    if !status.budgets.is_empty() {
        parts.push(budgets(&status.budgets));
    }
    if !status.backups.is_empty() {
        parts.push(backups(&status.backups));
    }
    parts.push(totals(status));
    parts.join("\n\n")
}

pub(super) fn backups(rows: &[BackupStatus]) -> String {
    let mut shown = table(&["backup of", "to", "run by", "deletes", "state", "lag", "backlog"]);
    let mut notes = String::new();
    for row @ BackupStatus { bucket, to, failed, skipped, escaped, missed, .. } in rows {
        let backlog = format!("{} keys, {}", short_count(row.backlog_keys), short_bytes(row.backlog_bytes));
        shown.add_row(vec![
            if row.prefix.is_empty() { bucket.clone() } else { format!("{bucket}/{}", row.prefix.escape_debug()) },
            to.clone(),
            row.datacenter.clone(),
            if row.deletes { "yes" } else { "no" }.to_owned(),
            row.state.clone(),
            row.lag_ms.map_or("?".to_owned(), short_duration),
            if row.state == "unknown" { "?".to_owned() } else { backlog },
        ]);
        notes.extend(row.problem.iter().map(|problem| format!("\n{bucket}: {problem}")));
        if failed + skipped + escaped + missed > 0 {
            let counts = format!("{failed} failed, {skipped} skipped, {escaped} escaped, {missed} missed");
            notes += &format!("\n{bucket}: {counts}; see `meridian backup keys {bucket}`");
        }
    }
    format!("{}{notes}", shown.fitted())
}

fn time(unix_ms: u64, form: &str) -> String {
    let at = i64::try_from(unix_ms).ok().filter(|ms| *ms > 0);
    let at = at.and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    at.map_or("never".to_owned(), |at| at.strftime(form).to_string())
}

fn mark(state: LagState) -> &'static str {
    match state {
        LagState::Ok => "*",
        LagState::Relayed => ">",
        LagState::Warn => "~",
        LagState::Critical | LagState::Held => "!",
        LagState::Down => "x",
        LagState::FullSync => "F",
        LagState::Clock => "C",
        LagState::Unknown => "?",
    }
}

fn datacenters(rows: &[DatacenterStatus]) -> String {
    let mut shown = table(&["DC", "control leader", "gossip", "clock", "log kept / oldest", "report"]);
    for row in rows {
        let leader = match (&row.control_leader_name, row.control_leader) {
            (Some(name), _) => format!("{name} (term {})", row.control_term),
            (None, Some(node)) => format!("node {node} (term {})", row.control_term),
            (None, None) => "none".to_owned(),
        };
        let oldest = row.log_oldest_age_ms.map_or("-".to_owned(), short_duration);
        let age = row.report_age_ms.map_or("never".to_owned(), |ms| format!("{} ago", short_duration(ms)));
        let name = match row.state.as_str() {
            "" | "member" => row.name.clone(),
            state => format!("{} ({state})", row.name),
        };
        shown.add_row(vec![
            name,
            leader,
            format!("{}/{}", row.nodes_live, row.nodes_registered),
            clock(row),
            format!("{} / {oldest}", short_bytes(row.log_bytes)),
            match (row.stale, row.unreachable) {
                (false, _) => "now".to_owned(),
                (true, false) => format!("{age}, slow"),
                (true, true) => format!("{age}, stale"),
            },
        ]);
    }
    shown.fitted().to_string()
}

/// The clock offset of a datacenter, followed by a warning mark if the offset is too large.
fn clock(row: &DatacenterStatus) -> String {
    let offset = row.clock_offset_ms.map_or("?".to_owned(), |ms| format!("{ms:+}ms"));
    match row.clock_state {
        LagState::Ok | LagState::Unknown => offset,
        state => format!("{offset} {}", mark(state)),
    }
}

fn lag(status: &ReplicationStatus) -> String {
    let names: Vec<&str> = status.datacenters.iter().map(|row| row.name.as_str()).collect();
    let header: Vec<String> =
        std::iter::once(String::new()).chain(names.iter().map(|name| format!("→ {name}"))).collect();
    let mut shown = table(&header.iter().map(String::as_str).collect::<Vec<_>>());
    for from in &names {
        let mut row = vec![(*from).to_owned()];
        for to in &names {
            let cell = status.lag.iter().find(|cell| cell.from == *from && cell.to == *to);
            row.push(cell.map_or("-".to_owned(), lag_cell));
        }
        shown.add_row(row);
    }
    let shown = shown.fitted();
    format!(
        "LAG  visible / durable     ok *  relayed >  warn ~  critical !  down x  full sync F  clock C  unknown ?\n\
         {shown}"
    )
}

fn lag_cell(cell: &LagCell) -> String {
    let show = |ms: Option<u64>| ms.map_or("?".to_owned(), short_duration);
    let age = match (cell.stale, cell.age_ms) {
        (false, _) => String::new(),
        (true, None) => " (no report)".to_owned(),
        (true, Some(ms)) => format!(" ({} old)", short_duration(ms)),
    };
    format!("{} {} / {}{age}", mark(cell.state), show(cell.visible_ms), show(cell.durable_ms))
}

/// The table of links between datacenters. It fits into 80 columns unless there are problems.
fn links(rows: &[LinkStatus]) -> String {
    let mut shown = table(&["LINK", "STATE", "THROUGH", "SLOWEST", "PENDING", "IN", "OUT", "ETA", "PARKED", "RETRIED"]);
    for row in rows {
        let is_behind = row.pending_entries > 0 || row.pending_bytes > 0;
        // A stale row has no current rate.
        let per_second = |rate: f64| match row.stale {
            true => "?".to_owned(),
            false => format!("{}/s", short_count(rate.round() as u64)),
        };
        let eta = match row.eta_ms {
            Some(_) if !is_behind => "-".to_owned(),
            Some(ms) => short_duration(ms),
            None => "?".to_owned(),
        };
        shown.add_row(vec![
            format!("{}→{}", row.from, row.to),
            state_word(row.state, is_behind).to_owned(),
            time(row.applied_through_ms, "%H:%M:%S"),
            row.slowest_partition.clone(),
            format!("{} / {}", short_count(row.pending_entries), short_bytes(row.pending_bytes)),
            per_second(row.in_per_s),
            per_second(row.out_per_s),
            eta,
            row.parked.to_string(),
            row.retrying.to_string(),
        ]);
    }
    let reasons = rows.iter().filter(|row| !row.reason.is_empty());
    let reasons = reasons.map(|row| format!("\n {}→{}: {}", row.from, row.to, row.reason));
    format!("{}{}", shown.fitted(), reasons.collect::<String>())
}

/// The table of the buckets' loss budgets. A loss budget limits the time span of writes that may be lost with a
/// datacenter. The table shows whether each budget is currently met.
fn budgets(rows: &[BudgetStatus]) -> String {
    let mut shown = table(&["LOSS BUDGET", "MAX", "STATE", "WITHOUT COPY", "WAITED", "REFUSED", "UNCOVERED"]);
    for row in rows {
        let uncovered = row.uncovered_at_ms.map_or_else(String::new, |at| format!(", last {}", time(at, "%H:%M:%S")));
        shown.add_row(vec![
            row.bucket.clone(),
            short_duration(row.max_loss_ms),
            match row.state {
                BudgetState::Held => "held",
                BudgetState::Waiting => "writes wait",
                BudgetState::Refusing => "writes refused",
                BudgetState::Exceeded => "EXCEEDED",
            }
            .to_owned(),
            format!("{} in {}", row.uncopied_ms.map_or("?".to_owned(), short_duration), row.datacenter),
            row.waited.to_string(),
            row.refused.to_string(),
            format!("{}{uncovered}", row.uncovered),
        ]);
    }
    shown.fitted().to_string()
}

fn state_word(state: LagState, is_behind: bool) -> &'static str {
    match state {
        LagState::Ok if is_behind => "streaming",
        LagState::Ok => "ok",
        LagState::Relayed => "relayed",
        LagState::Warn | LagState::Critical => "catch-up",
        LagState::Unknown => "unknown",
        LagState::Down => "down",
        LagState::Clock => "clock",
        LagState::Held => "held",
        LagState::FullSync => "full-sync",
    }
}

fn totals(status: &ReplicationStatus) -> String {
    let rows = &status.datacenters;
    let mut lines: Vec<String> = everywhere(&status.lag).into_iter().collect();
    lines.extend(rows.iter().filter_map(|row| exposure_of(&row.name, status)));
    lines.extend(rows.iter().filter_map(|row| Some(row.rebuild.as_ref()?.text(&row.name, status.now_ms))));
    lines.extend(rows.iter().filter_map(copy));
    lines.extend(reclaim(rows));
    lines.extend(log_kept(rows));
    lines.extend(compared(rows, status.now_ms));
    let catalog: Vec<String> = rows.iter().map(catalog_of).collect();
    lines.push(format!("Catalog: {}", catalog.join(", ")));
    let of_each = |figure: fn(&DatacenterStatus) -> u64| {
        rows.iter().map(|row| format!("{} {}", row.name, figure(row))).collect::<Vec<_>>().join(", ")
    };
    let sum = |figure: fn(&DatacenterStatus) -> u64| rows.iter().map(figure).sum::<u64>();
    lines.push(format!(
        "Conflicts 24h: {}     Proxied reads 1m: {} ok, {} failed",
        of_each(|row| row.conflicts_24h),
        sum(|row| row.proxied_ok_1m),
        sum(|row| row.proxied_failed_1m)
    ));
    lines.join("\n")
}

/// The line that shows the time up to which every datacenter has all metadata and object bytes. Data that was deleted
/// after this time is kept until the datacenter that lags most has caught up.
fn everywhere(lag: &[LagCell]) -> Option<String> {
    let last = lag.iter().max_by_key(|cell| cell.durable_ms.unwrap_or(u64::MAX))?;
    let Some(behind) = last.durable_ms else {
        return Some(format!("Everywhere: not known, {} has not reported on {} yet", last.to, last.from));
    };
    let through = time(Timestamp::from_raw(last.data).unix_ms(), "%H:%M:%S");
    let mut line = format!("Everywhere: all writes up to {through}, {} ago", short_duration(behind));
    if last.state != LagState::Ok {
        // During a network partition, both directions lag equally, so the largest lag does not show which datacenter is
        // cut off. Name the datacenter that can't be reached.
        let silent = lag.iter().find(|cell| cell.stale && cell.state == LagState::Down).unwrap_or(last);
        line.push_str(&format!("; what was deleted since is kept for {}", silent.to));
    }
    Some(line)
}

/// The progress line of a datacenter that is copying the metadata of the others. `None` if it is not copying.
fn copy(row: &DatacenterStatus) -> Option<String> {
    let copy = row.copy.as_ref()?;
    let left = copy
        .seconds_left
        .map_or_else(String::new, |seconds| format!(", about {} left", short_duration(seconds.saturating_mul(1000))));
    let mut line = format!(
        "{} copies the metadata of the others ({}): {} of {} partitions, {} rows, {}{left}",
        row.name,
        copy.reason,
        copy.partitions_done,
        copy.partitions,
        short_count(copy.rows),
        short_bytes(copy.bytes)
    );
    if copy.is_incomplete {
        line.push_str("; other datacenters handle its requests until the copy is complete");
    }
    if !copy.waits_for.is_empty() {
        line.push_str(&format!("\n WAITS: {}", copy.waits_for));
    }
    Some(line)
}

/// The line about deleted or overwritten data that is still on disk, with the reason why it is kept.
fn reclaim(rows: &[DatacenterStatus]) -> Option<String> {
    let waiting = rows.iter().filter(|row| row.reclaim.rows > 0).map(|row| {
        let waiting = &row.reclaim;
        format!("{} {} ({})", row.name, short_bytes(waiting.bytes), waiting.reason)
    });
    let waiting: Vec<String> = waiting.collect();
    (!waiting.is_empty()).then(|| format!("Deleted data waiting to be reclaimed: {}", waiting.join(", ")))
}

/// When the datacenters were last compared with each other, and what still differs.
fn compared(rows: &[DatacenterStatus], now_ms: u64) -> Option<String> {
    if rows.len() < 2 {
        return None;
    }
    let of_each = rows.iter().map(|row| {
        let at = row
            .compared_ms
            .map_or("not yet".to_owned(), |at| format!("{} ago", short_duration(now_ms.saturating_sub(at))));
        match row.differences {
            0 => format!("{} {at}", row.name),
            left => format!("{} {at}, {left} DIFFERENCES (`meridian replication verify`)", row.name),
        }
    });
    Some(format!("Compared with the others: {}", of_each.collect::<Vec<_>>().join(", ")))
}

/// The line that says how long a datacenter can be away before the replication log of another datacenter reaches the
/// size limit.
fn log_kept(rows: &[DatacenterStatus]) -> Option<String> {
    if rows.len() < 2 {
        return None;
    }
    let shortest = rows.iter().filter(|row| row.log_lasts_ms.is_some()).min_by_key(|row| row.log_lasts_ms)?;
    let (name, bytes, most) = (&shortest.name, short_bytes(shortest.log_bytes), short_bytes(shortest.log_retain_bytes));
    if shortest.log_bytes >= shortest.log_retain_bytes {
        return Some(format!(
            "WARN: {name} keeps {bytes} of log for others, more than log.retain_bytes ({most}): it is truncated; a \
             datacenter that is away copies the metadata when it returns"
        ));
    }
    let lasts = shortest.log_lasts_ms.map_or_else(String::new, |ms| match ms {
        0..LOG_LASTS_MS_SHOWN => short_duration(ms),
        _ => "a month or more".to_owned(),
    });
    Some(format!("Log: a datacenter can be away for {lasts} and catch up ({name} keeps {bytes} of {most})"))
}

fn catalog_of(row: &DatacenterStatus) -> String {
    let missing = &row.catalog_lacks;
    let missing = if missing.is_empty() { String::new() } else { format!(" (without {})", missing.join(", ")) };
    format!("{} {}{missing}", row.name, row.catalog_position)
}

/// Describes what would be lost if the datacenter `name` were destroyed, or says that this datacenter has never sent a
/// report. `None` if the cluster has only one datacenter.
fn exposure_of(name: &str, status: &ReplicationStatus) -> Option<String> {
    let known = status.exposure.iter().find(|row| row.datacenter == name);
    let unknown = || format!("If {name} were lost now: not known; {} has no report of it", status.asked);
    known.map(exposure).or_else(|| (status.datacenters.len() > 1).then(unknown))
}

fn exposure(row: &Exposure) -> String {
    let missing: Vec<String> =
        row.missing.iter().map(|to| format!("{} not in {}", short_bytes(to.bytes), to.datacenter)).collect();
    let writes = row.writes_without_copy;
    let mut line = format!(
        "If {} were lost now: {writes} {} {} with no other copy; {}",
        row.datacenter,
        if row.stale { "known" } else { "acknowledged" },
        if writes == 1 { "write" } else { "writes" },
        missing.join(", ")
    );
    if row.only_here_bytes > 0 {
        line.push_str(&format!("; {} would be unreadable", short_bytes(row.only_here_bytes)));
    }
    if row.lost_copy_bytes > 0 {
        line.push_str(&format!("; the other copy of {} is missing", short_bytes(row.lost_copy_bytes)));
    }
    if row.deletes_without_copy > 0 {
        line.push_str(&format!("; deleted blobs that would return: up to {}", short_count(row.deletes_without_copy)));
    }
    if row.unmirrored_bytes > 0 {
        line.push_str(&format!(
            "; {} in volumes without a copy in another datacenter",
            short_bytes(row.unmirrored_bytes)
        ));
    }
    if row.returning_writes > 0 || row.returning_bytes > 0 {
        line.push_str(&format!(
            "; {} writes and {} of datacenters that lost their disks (the only copy may be in this datacenter)",
            short_count(row.returning_writes),
            short_bytes(row.returning_bytes)
        ));
    }
    if !row.assumed_copies.is_empty() {
        let silent = row.assumed_copies.join(" and ");
        line.push_str(&format!("; this counts the copies in {silent}, which can't be reached"));
    }
    if row.stale {
        line.push_str(&format!(
            "; and what it has acknowledged since its last report. The figures are upper bounds: `meridian dc forget \
             {} --dry-run` counts the known writes exactly",
            row.datacenter
        ));
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cell(state: LagState, stale: bool) -> LagCell {
        LagCell {
            from: "dc-a".to_owned(),
            to: "dc-b".to_owned(),
            state,
            meta: 1,
            visible_ms: Some(372_000),
            data: 1,
            durable_ms: None,
            age_ms: Some(4_000),
            stale,
        }
    }

    fn unremarkable() -> DatacenterStatus {
        DatacenterStatus {
            bytes_to_mirror: Default::default(),
            bytes_for_new_datacenter: 0,
            health: String::new(),
            name: "dc-c".to_owned(),
            id: 3,
            control_leader: Some(1),
            control_leader_name: Some("dc-c-1".to_owned()),
            control_term: 9,
            nodes_live: 1,
            nodes_registered: 1,
            clock_offset_ms: Some(-310),
            clock_state: LagState::Ok,
            log_bytes: 0,
            log_oldest_age_ms: None,
            log_retain_bytes: 0,
            log_lasts_ms: None,
            reclaim: meridian_admin_api::ReclaimListing::default(),
            copy: None,
            rebuild: None,
            catalog_sequence: 1,
            catalog_position: 4,
            catalog_lacks: Vec::new(),
            conflicts: 0,
            conflicts_24h: 0,
            compared_ms: None,
            differences: 0,
            proxied_ok_1m: 0,
            proxied_failed_1m: 0,
            report_age_ms: Some(7_000),
            stale: false,
            unreachable: false,
            state: "member".to_owned(),
        }
    }

    #[test]
    fn a_loss_budget_row_shows_its_state_and_figures() {
        let row = BudgetStatus {
            bucket: "orders".to_owned(),
            max_loss_ms: 30_000,
            when_unreachable: "accept".to_owned(),
            state: BudgetState::Exceeded,
            datacenter: "dc-a".to_owned(),
            uncopied_ms: Some(372_000),
            waited: 7,
            refused: 0,
            uncovered: 4,
            uncovered_at_ms: Some(1_795_170_475_000),
        };
        let shown = budgets(&[row]);
        for word in ["orders", "30.0s", "EXCEEDED", "6m12s in dc-a", "4, last 10:27:55"] {
            assert!(shown.contains(word), "{word}: {shown}");
        }
    }

    #[test]
    fn a_cell_has_its_mark_and_its_age() {
        assert_eq!(lag_cell(&cell(LagState::Critical, false)), "! 6m12s / ?");
        assert_eq!(lag_cell(&cell(LagState::Down, true)), "x 6m12s / ? (4.0s old)");
    }

    #[test]
    fn the_everywhere_line_names_the_slowest_datacenter() {
        let late = |to: &str, state, durable_ms| LagCell {
            to: to.to_owned(),
            data: Timestamp::from_unix_ms(1_795_170_475_000).raw(),
            durable_ms,
            ..cell(state, false)
        };
        let lag = [late("dc-b", LagState::Ok, Some(900)), late("dc-c", LagState::Critical, Some(372_000))];
        let waits = "Everywhere: all writes up to 10:27:55, 6m12s ago; what was deleted since is kept for dc-c";
        assert_eq!(everywhere(&lag).unwrap(), waits);
        let cut = LagCell { stale: true, ..late("dc-a", LagState::Down, Some(371_000)) };
        assert!(everywhere(&[lag[1].clone(), cut]).unwrap().ends_with("kept for dc-a"));
        assert_eq!(everywhere(&lag[..1]).unwrap(), "Everywhere: all writes up to 10:27:55, 0.9s ago");
        assert!(everywhere(&[late("dc-b", LagState::Unknown, None)]).unwrap().contains("not known"));
        assert_eq!(everywhere(&[]), None);
    }

    #[test]
    fn clock_offsets_incomplete_catalogs_and_stale_reports_are_marked() {
        let row = |clock_state, catalog_lacks: &[&str]| DatacenterStatus {
            clock_state,
            catalog_lacks: catalog_lacks.iter().map(|name| (*name).to_owned()).collect(),
            ..unremarkable()
        };
        assert_eq!(
            (clock(&row(LagState::Ok, &[])), clock(&row(LagState::Warn, &[]))),
            ("-310ms".into(), "-310ms ~".into())
        );
        assert_eq!(catalog_of(&row(LagState::Ok, &[])), "dc-c 4");
        assert_eq!(
            catalog_of(&row(LagState::Ok, &["bucket photos", "user ann"])),
            "dc-c 4 (without bucket photos, user ann)"
        );
        let shown =
            |stale, unreachable| datacenters(&[DatacenterStatus { stale, unreachable, ..row(LagState::Ok, &[]) }]);
        assert!(shown(false, false).contains("dc-c-1 (term 9)") && shown(false, false).contains("now"));
        assert!(shown(true, false).contains("7.0s ago, slow") && shown(true, true).contains("7.0s ago, stale"));
    }

    #[test]
    fn the_log_line_names_the_datacenter_whose_log_fills_first() {
        let row = |name: &str, log_bytes, log_lasts_ms| DatacenterStatus {
            name: name.to_owned(),
            log_bytes,
            log_retain_bytes: 64 << 30,
            log_lasts_ms,
            ..unremarkable()
        };
        let rows = [row("dc-a", 1 << 30, Some(7_200_000)), row("dc-b", 2 << 30, Some(3_600_000)), row("dc-c", 0, None)];
        let line = log_kept(&rows).unwrap();
        assert!(line.contains("away for 1h") && line.contains("dc-b keeps 2.0 GiB of 64.0 GiB"), "{line}");
        assert!(log_kept(&[row("dc-a", 65 << 30, Some(0)), row("dc-b", 0, None)]).unwrap().starts_with("WARN: dc-a"));
        assert_eq!((log_kept(&rows[..1]), log_kept(&[row("dc-a", 0, None), row("dc-b", 0, None)])), (None, None));
    }

    #[test]
    fn the_possible_loss_is_described() {
        let missing = vec![
            meridian_admin_api::MissingBytes { datacenter: "dc-b".to_owned(), bytes: 3 << 40 },
            meridian_admin_api::MissingBytes { datacenter: "dc-c".to_owned(), bytes: 0 },
        ];
        let mut row = Exposure {
            datacenter: "dc-a".to_owned(),
            writes_without_copy: 0,
            deletes_without_copy: 0,
            only_here_bytes: 0,
            lost_copy_bytes: 0,
            missing,
            unmirrored_bytes: 0,
            returning_writes: 0,
            returning_bytes: 0,
            assumed_copies: Vec::new(),
            stale: false,
        };
        let line =
            "If dc-a were lost now: 0 acknowledged writes with no other copy; 3.0 TiB not in dc-b, 0 B not in dc-c";
        assert_eq!(exposure(&row), line);
        (row.returning_writes, row.returning_bytes) = (7, 1 << 30);
        assert!(exposure(&row).contains("; 7 writes and 1.0 GiB of datacenters that lost their disks"));
        row.assumed_copies = vec!["dc-c".to_owned()];
        assert!(exposure(&row).ends_with("; this counts the copies in dc-c, which can't be reached"));
        (row.only_here_bytes, row.lost_copy_bytes) = (2048, 1024);
        assert!(exposure(&row).contains("; 2.0 KiB would be unreadable; the other copy of 1.0 KiB is missing"));
        row.stale = true;
        assert!(exposure(&row).contains("last report"));
    }
}
