//! `meridian volume status`, `meridian volume compact`, and the lines about layouts in `meridian status`.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use meridian_admin_api::{AdminApi, ClassBytes, DatacenterLayouts, LayoutListing, NodeLayouts, TierStatus};
use meridian_types::{short_bytes, short_duration};
use tokio::time::Instant;

use crate::arguments::ConnectionArgs;
use crate::output::{remark, say, say_json, table};

const POLL: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The work counts as done after this many polls without any, because one step leads to the next only after a moment.
const CALM_POLLS: u32 = 4;
/// The wait ends if there are failures, and nothing has advanced for this long.
const STALLED_MAX: Duration = Duration::from_secs(120);

fn nodes(listing: &LayoutListing) -> impl Iterator<Item = &NodeLayouts> {
    listing.datacenters.iter().flat_map(|datacenter| &datacenter.nodes)
}

/// The number of tasks that are left, and their bytes.
fn left(listing: &LayoutListing) -> (u64, u64) {
    let done: u64 = nodes(listing).flat_map(|node| &node.running).map(|work| work.bytes).sum();
    let (count, bytes) =
        nodes(listing).fold((0, 0), |(count, bytes), it| (count + it.waiting, bytes + it.waiting_bytes));
    let converting = listing.datacenters.iter().map(|it| it.summary.converting_volumes).max().unwrap_or(0);
    (count.max(converting), bytes.saturating_sub(done))
}

pub async fn volume_status(connection: &ConnectionArgs) -> Result<ExitCode> {
    show(connection, &connection.client()?.volume_layouts().await?, true)
}

pub async fn compact(connection: &ConnectionArgs, waits: bool) -> Result<ExitCode> {
    let client = connection.client()?;
    let first = client.compact_volumes().await?;
    let (began, mut printed, mut listing) = (Instant::now(), Instant::now(), first.clone());
    let (mut calm, mut advanced, mut most) = (0, Instant::now(), 0);
    while waits && calm < CALM_POLLS {
        tokio::time::sleep(POLL).await;
        let before = left(&std::mem::replace(&mut listing, client.volume_layouts().await?));
        let (count, bytes) = left(&listing);
        (calm, most) = (if count == 0 { calm + 1 } else { 0 }, most.max(bytes));
        let is_running = nodes(&listing).any(|node| !node.running.is_empty() && node.failures.is_empty());
        if count < before.0 || is_running {
            advanced = Instant::now();
        } else if advanced.elapsed() >= STALLED_MAX {
            remark("the work does not advance; it goes on when its cause is removed, or when repair is resumed");
            break;
        }
        if count > 0 && printed.elapsed() >= PROGRESS_INTERVAL {
            printed = Instant::now();
            let ms = (began.elapsed().as_millis() * u128::from(bytes)).checked_div((most - bytes).into());
            let outlook = ms.filter(|ms| *ms > 0).map(|ms| format!(": about {}", short_duration(ms as u64)));
            remark(format!("{count} tasks ({}) are left{}", short_bytes(bytes), outlook.unwrap_or_default()));
        }
    }
    listing.silent.extend(
        first.silent.into_iter().filter(|(name, _)| listing.datacenters.iter().any(|it| it.datacenter == *name)),
    );
    let waiting = client.repair().await.map_or(0, |repair| repair.reclaim.bytes);
    if waiting > 0 {
        let bytes = short_bytes(waiting);
        remark(format!(
            "{bytes} of deleted objects still wait for reclaim (`meridian repair status`); compact again then"
        ));
    }
    show(connection, &listing, !waits || left(&listing).0 == 0)
}

pub async fn confirm_deletes(connection: &ConnectionArgs) -> Result<ExitCode> {
    let client = connection.client()?;
    let listing = client.confirm_deletes().await?;
    crate::output::show(connection, &listing.tiers, || tiers(&listing.tiers))
}

/// The table of the remotes that are tiers, and what the operator should do about them.
pub(super) fn tiers(tiers: &[TierStatus]) -> String {
    let mut rows = table(&["TIER", "VOLUMES", "STORED", "ONLY THERE", "TO BE DELETED", "DAMAGED SEGMENTS"]);
    for it in tiers {
        let [stored, only, retired] = [it.stored_bytes, it.only_there_bytes, it.retired_bytes].map(short_bytes);
        rows.add_row(vec![
            it.remote.clone(),
            it.volumes.to_string(),
            stored,
            only,
            retired,
            it.damaged_segments.to_string(),
        ]);
    }
    match tiers.iter().map(|it| it.unconfirmed_bytes).sum() {
        0 => rows.to_string(),
        bytes => format!(
            "{rows}\n{} are kept, because a forgotten datacenter may read them; if none runs: meridian remote \
             confirm-deletes",
            short_bytes(bytes)
        ),
    }
}

fn show(connection: &ConnectionArgs, listing: &LayoutListing, is_done: bool) -> Result<ExitCode> {
    let warnings: Vec<String> = listing.datacenters.iter().flat_map(warnings).collect();
    let code = ExitCode::from(u8::from(!is_done || !warnings.is_empty() || !listing.silent.is_empty()));
    if connection.json {
        return say_json(listing).map(|_| code);
    }
    let mut rows = table(&["CLASS", "DATA, ONE COPY", "STORED IN ALL DCS", "FACTOR"]);
    for (class, ClassBytes { data_bytes, stored_bytes }) in classes(nodes(listing)) {
        let factor =
            if data_bytes > 0 { format!("{:.2}", stored_bytes as f64 / data_bytes as f64) } else { String::new() };
        rows.add_row(vec![class, short_bytes(data_bytes), short_bytes(stored_bytes), factor]);
    }
    say(format!("{rows}\n"))?;
    let mut rows = table(&["DC", "CODED VOLUMES", "SEGMENTS", "SIZE", "SEGMENTS MISSING", "VOLUMES CONVERTING"]);
    for DatacenterLayouts { datacenter, summary: it, .. } in &listing.datacenters {
        let counts = [it.coded_volumes, it.segments].map(|count| count.to_string());
        let more = [short_bytes(it.segment_bytes), it.missing_segments.to_string(), it.converting_volumes.to_string()];
        rows.add_row([datacenter.clone()].into_iter().chain(counts).chain(more).collect());
    }
    say(rows)?;
    if !listing.tiers.is_empty() {
        say(format!("\n{}", tiers(&listing.tiers)))?;
    }
    let failures = nodes(listing).flat_map(|node| node.failures.iter().map(|it| format!("{}: can't {it}", node.node)));
    let silent = listing.silent.iter().map(|(name, reason)| format!("{name} has not responded: {reason}"));
    for line in listing.datacenters.iter().flat_map(progress).chain(warnings).chain(failures).chain(silent) {
        say(line)?;
    }
    Ok(code)
}

fn classes<'a>(nodes: impl Iterator<Item = &'a NodeLayouts>) -> BTreeMap<String, ClassBytes> {
    let mut classes = BTreeMap::<String, ClassBytes>::new();
    for (class, bytes) in nodes.flat_map(|node| &node.classes) {
        let sum = classes.entry(class.clone()).or_default();
        (sum.data_bytes, sum.stored_bytes) = (sum.data_bytes + bytes.data_bytes, sum.stored_bytes + bytes.stored_bytes);
    }
    classes
}

/// What the nodes of a datacenter do, and what they can't begin.
fn progress(datacenter: &DatacenterLayouts) -> Vec<String> {
    let (mut lines, mut held) = (Vec::new(), BTreeMap::<&str, u64>::new());
    for node in &datacenter.nodes {
        for work in &node.running {
            let seconds = (work.seconds * work.bytes_total.saturating_sub(work.bytes)).checked_div(work.bytes);
            let seconds = seconds.filter(|it| *it > 0);
            let outlook = seconds.map(|it| format!(", about {} left", short_duration(it * 1000))).unwrap_or_default();
            let (done, total) = (short_bytes(work.bytes), short_bytes(work.bytes_total));
            lines.push(format!("{}: {} volume {}: {done} of {total}{outlook}", node.node, work.task, work.volume));
        }
        node.held.iter().for_each(|(reason, count)| *held.entry(reason).or_default() += count);
    }
    let name = &datacenter.datacenter;
    let (count, bytes) =
        datacenter.nodes.iter().fold((0, 0), |(count, bytes), it| (count + it.waiting, bytes + it.waiting_bytes));
    lines.extend((count > 0).then(|| format!("{name}: {count} tasks on layouts ({}) are left", short_bytes(bytes))));
    lines
        .extend(held.into_iter().map(|(reason, count)| format!("{name}: {count} volumes keep their layout: {reason}")));
    lines
}

/// A line for each way in which coded volumes survive less than they should.
fn warnings(datacenter: &DatacenterLayouts) -> Vec<String> {
    let (name, missing, crowded) =
        (&datacenter.datacenter, datacenter.summary.missing_segments, datacenter.summary.crowded_volumes);
    let missing = (missing > 0).then(|| format!("SEGMENTS MISSING: {missing} in {name}; see `meridian volume status`"));
    let crowded = (crowded > 0).then(|| {
        format!("SEGMENTS SHARE DISKS: {crowded} volumes in {name} survive less than their code; add a node or a disk")
    });
    let damaged = Some(datacenter.summary.damaged_remote_segments).filter(|count| *count > 0).map(|count| {
        format!("TIER DAMAGED: {name} can't read {count} remote segments; see `meridian replication verify --now`")
    });
    missing.into_iter().chain(crowded).chain(damaged).collect()
}

/// The lines of `meridian status`, without the warnings.
pub(super) fn summary(datacenter: &DatacenterLayouts) -> Vec<String> {
    let line = |(class, bytes): (String, ClassBytes)| {
        let (data, stored) = (short_bytes(bytes.data_bytes), short_bytes(bytes.stored_bytes));
        format!("class {class}: {data} written here; {stored} stored here, with the copies for other datacenters")
    };
    let used =
        classes(datacenter.nodes.iter()).into_iter().filter(|(_, bytes)| bytes.data_bytes + bytes.stored_bytes > 0);
    used.map(line).chain(progress(datacenter)).collect()
}
