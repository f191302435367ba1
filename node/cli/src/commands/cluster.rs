//! `meridian init`, `meridian ready`, `meridian status`.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use anyhow::{Context, Result};
use meridian_env::{Clock, SystemClock};
use meridian_maintenance::{NodeVerification, VerificationListing};
use meridian_rest::{NodeSummary, Readiness, ShortVolume, Status};
use meridian_server::UsageError;
use meridian_server::config::{LimitsSection, RestSection};
use meridian_server::setup::sites::{EqualSites, Site};
use meridian_server::setup::{ClusterPlan, read_ready};
use meridian_vdisk_api::Vdisk;
use serde::Deserialize;

use super::leaving_datacenters::lost_writes::time;
use super::{disks, layouts, short_bytes, verify, workers};
use crate::arguments::{ConnectionArgs, InitArgs};
use crate::client::{AdminClient, find_ready, get_ready, read_ca};
use crate::output::{say, say_json, table};

/// `status` warns this many days before certificates expire.
const EXPIRY_WARNING_DAYS: u64 = 30;
const DAY_MS: u64 = 24 * 3600 * 1000;

/// Writes a cluster's configuration and prints how to run it.
pub fn init(args: &InitArgs, json: bool) -> Result<ExitCode> {
    let plan = ClusterPlan {
        directory: args.dir.clone(),
        name: args.name.clone(),
        sites: sites(args).map_err(|error| UsageError(format!("{error:#}")))?,
        port_base: args.port_base,
        partitions: args.partitions,
        code: args.replication,
        wan_address: args.wan_address.clone(),
        public_address: args.public_address.clone(),
        limits: LimitsSection::default(),
        rest: RestSection::default(),
        tls: args.tls,
    };
    let ready = plan.write()?;
    if json {
        say_json(&ready)?;
        return Ok(ExitCode::SUCCESS);
    }
    let of_node = |dc: &str, node: &str| args.dir.join(dc).join(node).join("node.toml");
    let configs = ready.datacenters.iter().flat_map(|dc| dc.nodes.iter().map(|node| of_node(&dc.name, &node.name)));
    let starts: Vec<String> = configs.map(|config| format!("  meridian node --config {}", config.display())).collect();
    say(format!(
        "Wrote cluster {} to {}. {}\n\nStart its nodes:\n\n{}\n\nThen: meridian status --ready-file {}",
        args.name,
        args.dir.display(),
        plan.survives(),
        starts.join("\n"),
        args.dir.join("ready.json").display()
    ))?;
    Ok(ExitCode::SUCCESS)
}

fn sites(args: &InitArgs) -> Result<Vec<Site>> {
    if let Some(path) = &args.hosts {
        let sites = std::fs::read_to_string(path).map_err(Into::into).and_then(|text| Site::parse_hosts(&text));
        return sites.with_context(|| format!("--hosts {}", path.display()));
    }
    let numbered = EqualSites::numbered(args.datacenters, args.nodes, args.racks, &args.address)?;
    let names = if args.sites.is_empty() { numbered.names.clone() } else { args.sites.clone() };
    EqualSites { names, same_ports: args.same_ports, ..numbered }.sites()
}

/// Prints whether the node serves requests. The command is meant for health checks and scripts.
pub async fn ready(connection: &ConnectionArgs) -> Result<ExitCode> {
    let (endpoint, ca_pem) = match &connection.endpoint {
        Some(endpoint) => {
            let ready = connection.ready_file.as_deref().map(read_ready).transpose()?;
            (endpoint.clone(), ready.and_then(|ready| ready.ca_pem))
        }
        None => {
            let ready = find_ready(connection.ready_file.as_deref())?;
            let first = ready.datacenters.first().context("the ready file names no datacenter")?;
            (first.rest.clone(), ready.ca_pem)
        }
    };
    let ca_pem = connection.ca_file.as_deref().map(read_ca).transpose()?.or(ca_pem);
    let (status, response) = get_ready(&endpoint, ca_pem.as_deref()).await?;
    let serves = status == http::StatusCode::OK;
    if connection.json {
        say_json(&response)?;
    } else if serves {
        say(format!("{endpoint} serves"))?;
    } else if let Ok(Readiness { missing, .. }) = serde_json::from_value(response) {
        say(format!("{endpoint} is not ready: {}", missing.join("; ")))?;
    } else {
        return Err(UsageError(format!("{endpoint} responded {status}; is it the REST port of a node?")).into());
    }
    Ok(if serves { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

/// Prints the nodes, partitions and volumes of the datacenter.
pub async fn status(connection: &ConnectionArgs) -> Result<ExitCode> {
    // `--json` also shows the fields that a newer node has added.
    let response: serde_json::Value = AdminClient::connect(connection)?.get("/admin/v1/status").await?;
    let status = Status::deserialize(&response).context("read the status of the node")?;
    let Readiness { ready, missing } = &status.readiness;
    let damaged_stores = damaged_stores(&status.nodes);
    let is_intact = !status.verification.nodes.iter().any(NodeVerification::has_damage) && damaged_stores.is_none();
    let is_well = *ready && status.short_volumes.is_empty() && is_intact && status.rebuilds.is_empty();
    let disk_warnings =
        [disks::warnings(&status.disks), layouts::warnings(&status.layouts), status.warnings.clone()].concat();
    let code = if is_well && disk_warnings.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(1) };
    if connection.json {
        say_json(&response)?;
        return Ok(code);
    }
    let mut state = if *ready { "READY".to_owned() } else { format!("NOT READY: {}", missing.join("; ")) };
    let unreachable = &status.unreachable_datacenters;
    if !unreachable.is_empty() {
        state += &format!("; can't reach {}: see `meridian replication status`", unreachable.join(" and "));
    }
    say(format!("cluster {}   datacenter {}   {state}\n", status.cluster, status.datacenter))?;
    print_rows(&status.nodes, &["NODE", "RACK", "S3", "REST", "BOOTS", "GOSSIP", "FREE"], |node| {
        let NodeSummary { name, rack, s3, rest, boot_counter, gossip, free_bytes, .. } = node.clone();
        let free = free_bytes.map_or_else(|| "?".to_owned(), short_bytes);
        vec![name, rack, s3, rest, boot_counter.to_string(), gossip, free]
    })?;
    print_rows(&status.partitions, &["PARTITION", "LEADER", "TERM", "SERVED HERE"], |row| {
        let leader = status.nodes.iter().find(|node| Some(node.id) == row.leader);
        vec![
            row.partition.clone(),
            leader.map_or_else(|| "?".to_owned(), |node| node.name.clone()),
            row.term.map_or_else(|| "null".to_owned(), |term| term.to_string()),
            if row.serving { "yes" } else { "" }.to_owned(),
        ]
    })?;
    let volumes = status.volumes.as_deref().unwrap_or_default();
    print_rows(volumes, &["VOLUME", "CODE", "ROLE", "STATE", "SIZE", "NEEDLES", "DAMAGED"], |row| {
        let state = match (&row.failed, row.sealed) {
            (Some(_), _) => "failed",
            (None, true) => "sealed",
            (None, false) => "open",
        };
        vec![
            row.volume.to_string(),
            row.code.clone(),
            row.role.clone(),
            state.to_owned(),
            short_bytes(row.committed_bytes),
            row.needles.to_string(),
            row.damaged_ranges.to_string(),
        ]
    })?;
    super::bucket::snapshots::say_held_space(status.histories.as_deref().unwrap_or_default())?;
    match &status.vdisks {
        Some(vdisks) => print_recovery_points(vdisks)?,
        None => _ = say("The virtual disks can't be read now: try `meridian vdisk list`")?,
    }
    for line in layouts::summary(&status.layouts).into_iter().chain(disk_warnings) {
        say(line)?;
    }
    for rebuild in &status.rebuilds {
        say(format!("DISKS LOST: {}", rebuild.text))?;
    }
    if let Some(line) = short_of_copies(&status.short_volumes) {
        say(line)?;
    }
    if let Some(line) = damaged_stores {
        say(line)?;
    }
    if let Some(line) = expiring(&status.nodes, SystemClock::new().wall().unix_ms()) {
        say(line)?;
    }
    workers::say_failing(&status.failing_workers)?;
    verify::say_damage(&VerificationListing { silent: BTreeMap::new(), ..status.verification })?;
    Ok(code)
}

fn print_recovery_points(vdisks: &[Vdisk]) -> Result<()> {
    if vdisks.is_empty() {
        return Ok(());
    }
    let now_ms = SystemClock::new().wall().unix_ms();
    let aged =
        |ms: u64| format!("{} ({} ago)", time(ms), meridian_replication::short_duration(now_ms.saturating_sub(ms)));
    print_rows(vdisks, &["VIRTUAL DISK", "DATACENTER", "HOST", "RECOVERY POINTS"], |disk| {
        let mut points = Vec::new();
        for point in &disk.failover {
            points.push(format!("{}: {}", point.datacenter, point.unix_ms.map_or("unknown".to_owned(), aged)));
        }
        let points = if points.is_empty() { "no failover datacenter".to_owned() } else { points.join(", ") };
        vec![disk.name.clone(), disk.datacenter.clone(), disk.host.clone().unwrap_or_default(), points]
    })
}

/// Returns a warning that names the nodes whose metadata store is damaged.
fn damaged_stores(nodes: &[NodeSummary]) -> Option<String> {
    let damaged = nodes.iter().filter(|node| node.metadata_damaged);
    let names = damaged.map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ");
    let advice = "`meridian ready` on such a node shows the state of its repair";
    (!names.is_empty()).then(|| format!("DAMAGED METADATA on {names}; {advice}"))
}

/// Returns a warning if any certificates expire soon or have expired. The warning lists the affected nodes.
fn expiring(nodes: &[NodeSummary], now_unix_ms: u64) -> Option<String> {
    let days = nodes.iter().filter_map(|node| {
        let left_ms = node.certificate_expires_ms?.saturating_sub(now_unix_ms);
        Some((left_ms / DAY_MS, node.name.as_str()))
    });
    let soon: Vec<(u64, &str)> = days.filter(|(days, _)| *days < EXPIRY_WARNING_DAYS).collect();
    let (first, _) = soon.iter().min()?;
    let names: Vec<&str> = soon.iter().map(|(_, name)| *name).collect();
    let advice = "renew them with `meridian secrets rotate certificates`";
    Some(format!("CERTIFICATES EXPIRE in {first} days: {}; {advice}", names.join(", ")))
}

/// Returns a warning if volumes have fewer copies than their replica code requires. It names the nodes whose copies are
/// missing.
fn short_of_copies(volumes: &[ShortVolume]) -> Option<String> {
    if volumes.is_empty() {
        return None;
    }
    let without: BTreeSet<&str> = volumes.iter().flat_map(|volume| &volume.without).map(String::as_str).collect();
    let nodes = without.into_iter().collect::<Vec<_>>().join(", ");
    Some(format!(
        "SHORT OF COPIES: {} volumes are missing their copies on {nodes} (`meridian volume list` shows them)",
        volumes.len()
    ))
}

fn print_rows<Row>(rows: &[Row], header: &[&str], cells: impl Fn(&Row) -> Vec<String>) -> Result<()> {
    let mut table = table(header);
    for row in rows {
        table.add_row(cells(row));
    }
    say(format!("{table}\n")).map(drop)
}
