//! `meridian init`, `meridian node check`, `meridian ready`, `meridian status`.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result};
use meridian_admin_api::{
    AdminApi, Check, NodeSummary, Notice, Readiness, Status, Vdisk, VerificationListing, calls, decoded,
};
use meridian_admin_client::drill::time;
use meridian_env::{Clock, SystemClock};
use meridian_server::UsageError;
use meridian_server::config::{LimitsSection, NodeConfig, RestSection};
use meridian_server::setup::sites::{EqualSites, Site};
use meridian_server::setup::{ClusterPlan, read_ready};
use meridian_types::short_bytes;
use serde::Deserialize;

use crate::arguments::{ConnectionArgs, InitArgs};
use crate::client::{find_ready, get_ready, read_ca};
use crate::commands::{health, layouts, snapshots, verify};
use crate::output::{say, say_json, show, table};

/// Writes a cluster's configuration and prints how to run it.
pub fn init(args: &InitArgs, json: bool) -> Result<ExitCode> {
    let plan = ClusterPlan {
        directory: args.dir.clone(),
        name: args.name.clone(),
        sites: sites(args).map_err(|error| UsageError(format!("{error:#}")))?,
        port_base: args.port_base,
        partitions: args.partitions,
        code: args.replication.named(),
        wan_address: args.wan_address.clone(),
        public_address: args.public_address.clone(),
        limits: LimitsSection::default(),
        rest: RestSection::default(),
        tls: args.tls,
        disks: args.disks.clone(),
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

/// `meridian node check`.
pub(super) fn check_node(connection: &ConnectionArgs, path: &Path, data: Option<&Path>) -> Result<ExitCode> {
    let config = NodeConfig::load_with_data(path, data)?;
    meridian_server::node::check_files(&config)?;
    let (node, datacenter) = (config.member.name.as_str(), config.datacenter.name.as_str());
    let valid = serde_json::json!({ "node": node, "datacenter": datacenter });
    show(connection, &valid, || format!("The configuration of {node} and the files that it names are valid."))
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
        let full = response["full"].as_str().map(|reason| format!(" reads and deletes, but {reason}"));
        say(format!("{endpoint} serves{}", full.unwrap_or_default()))?;
    } else if let Ok(Readiness { missing, .. }) = serde_json::from_value(response) {
        say(format!("{endpoint} is not ready: {}", missing.join("; ")))?;
    } else {
        return Err(UsageError(format!("{endpoint} responded {status}; is it the REST port of a node?")).into());
    }
    Ok(if serves { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

/// Prints the health checks of the cluster, and the nodes of the datacenter.
pub async fn status(connection: &ConnectionArgs, details: bool) -> Result<ExitCode> {
    // `--json` also shows the fields that a newer node has added.
    let response: serde_json::Value = decoded(connection.client()?.send(calls::status().request(&[]))).await?;
    let status = Status::deserialize(&response).context("read the status of the node")?;
    let is_well = status.readiness.ready && status.checks.iter().all(Check::is_muted);
    let code = if is_well { ExitCode::SUCCESS } else { ExitCode::from(1) };
    if connection.json {
        say_json(&response)?;
        return Ok(code);
    }
    let Readiness { ready, missing, .. } = &status.readiness;
    let state = match status.checks.iter().filter(|check| !check.is_muted()).count() {
        _ if !ready => format!("NOT READY: {}", missing.join("; ")),
        0 => "READY".to_owned(),
        1 => "serves, but 1 check needs attention".to_owned(),
        count => format!("serves, but {count} checks need attention"),
    };
    say(format!("cluster {}   datacenter {}   {state}\n", status.cluster, status.datacenter))?;
    let now_ms = SystemClock::new().wall().unix_ms();
    let checks: Vec<String> = status.checks.iter().map(|check| health::lines(check, now_ms)).collect();
    say(if checks.is_empty() { "No health check shows a problem.\n".to_owned() } else { checks.join("\n") + "\n" })?;
    for Notice { id, datacenter, text, next_step } in &status.notices {
        say(format!("notice  {id} ({datacenter}): {text}\n        next: {next_step}\n"))?;
    }
    print_rows(&status.nodes, &["NODE", "RACK", "S3", "REST", "BOOTS", "GOSSIP", "FREE"], |node| {
        let NodeSummary { name, rack, s3, rest, boot_counter, gossip, free_bytes, .. } = node.clone();
        let free = free_bytes.map_or_else(|| "?".to_owned(), short_bytes);
        vec![name, rack, s3, rest, boot_counter.to_string(), gossip, free]
    })?;
    if details {
        print_details(&status)?;
    }
    snapshots::say_held_space(status.histories.as_deref().unwrap_or_default())?;
    match &status.vdisks {
        Some(vdisks) => print_recovery_points(vdisks)?,
        None => _ = say("The virtual disks can't be read now: try `meridian vdisk list`")?,
    }
    for line in layouts::summary(&status.layouts) {
        say(line)?;
    }
    verify::say_damage(&VerificationListing { silent: BTreeMap::new(), ..status.verification })?;
    Ok(code)
}

fn print_details(status: &Status) -> Result<()> {
    print_rows(&status.partitions, &["PARTITION", "GROUP", "LEADER", "TERM", "SERVED HERE"], |row| {
        let leader = status.nodes.iter().find(|node| Some(node.id) == row.leader);
        vec![
            row.partition.clone(),
            row.group.map(|first| first.to_string()).unwrap_or_default(),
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
    })
}

fn print_recovery_points(vdisks: &[Vdisk]) -> Result<()> {
    if vdisks.is_empty() {
        return Ok(());
    }
    let now_ms = SystemClock::new().wall().unix_ms();
    let aged = |ms: u64| format!("{} ({} ago)", time(ms), meridian_types::short_duration(now_ms.saturating_sub(ms)));
    print_rows(vdisks, &["VIRTUAL DISK", "DATACENTER", "HOST", "RECOVERY POINTS"], |disk| {
        let mut points = Vec::new();
        for point in &disk.failover {
            points.push(format!("{}: {}", point.datacenter, point.unix_ms.map_or("unknown".to_owned(), aged)));
        }
        let points = if points.is_empty() { "no failover datacenter".to_owned() } else { points.join(", ") };
        vec![disk.name.clone(), disk.datacenter.clone(), disk.host.clone().unwrap_or_default(), points]
    })
}

fn print_rows<Row>(rows: &[Row], header: &[&str], cells: impl Fn(&Row) -> Vec<String>) -> Result<()> {
    let mut table = table(header);
    for row in rows {
        table.add_row(cells(row));
    }
    say(format!("{table}\n")).map(drop)
}
