//! `meridian init`, `meridian ready`, `meridian status`.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use anyhow::{Context, Result};
use meridian_env::{Clock, SystemClock};
use meridian_maintenance::{NodeVerification, VerificationListing};
use meridian_replication::RebuildListing;
use meridian_server::UsageError;
use meridian_server::config::{LimitsSection, RestSection};
use meridian_server::setup::{ClusterPlan, read_ready};
use serde_json::Value;

use super::{short_bytes, verify, workers};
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
        datacenters: args.datacenters,
        nodes: args.nodes,
        racks: args.racks,
        port_base: args.port_base,
        same_ports: args.same_ports,
        partitions: args.partitions,
        code: args.replication,
        address: args.address.clone(),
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
    } else if response["missing"].is_null() {
        return Err(UsageError(format!("{endpoint} responded {status}; is it the REST port of a node?")).into());
    } else {
        let missing = response["missing"].as_array().into_iter().flatten().filter_map(Value::as_str);
        say(format!("{endpoint} is not ready: {}", missing.collect::<Vec<_>>().join("; ")))?;
    }
    Ok(if serves { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

/// Prints the nodes, partitions and volumes of the datacenter.
pub async fn status(connection: &ConnectionArgs) -> Result<ExitCode> {
    let status: Value = AdminClient::connect(connection)?.get("/admin/v1/status").await?;
    let ready = status["ready"].as_bool().unwrap_or(false);
    let has_all_copies = status["short_volumes"].as_array().is_none_or(Vec::is_empty);
    // A node of an older release does not send this field, so a missing field is treated as an empty listing.
    let verification: VerificationListing = serde_json::from_value(status["verification"].clone()).unwrap_or_default();
    let damaged_stores = damaged_stores(&status["nodes"]);
    let is_intact = !verification.nodes.iter().any(NodeVerification::has_damage) && damaged_stores.is_none();
    let rebuilds: Vec<RebuildListing> = serde_json::from_value(status["rebuilds"].clone()).unwrap_or_default();
    let code =
        if ready && has_all_copies && is_intact && rebuilds.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(1) };
    if connection.json {
        say_json(&status)?;
        return Ok(code);
    }
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let missing: Vec<String> = status["missing"].as_array().into_iter().flatten().map(&text).collect();
    let mut state = if ready { "READY".to_owned() } else { format!("NOT READY: {}", missing.join("; ")) };
    let unreachable: Vec<String> =
        status["unreachable_datacenters"].as_array().into_iter().flatten().map(&text).collect();
    if !unreachable.is_empty() {
        state += &format!("; can't reach {}: see `meridian replication status`", unreachable.join(" and "));
    }
    say(format!("cluster {}   datacenter {}   {state}\n", text(&status["cluster"]), text(&status["datacenter"])))?;
    print_rows(&status["nodes"], &["NODE", "RACK", "S3", "REST", "BOOTS", "GOSSIP", "FREE"], |row| {
        let mut cells =
            ["name", "rack", "s3", "rest", "boot_counter", "gossip"].map(|field| text(&row[field])).to_vec();
        cells.push(row["free_bytes"].as_u64().map_or_else(|| "?".to_owned(), short_bytes));
        cells
    })?;
    let name_of = |id: &Value| {
        let known = status["nodes"].as_array().into_iter().flatten().find(|node| node["id"] == *id);
        known.map_or_else(|| "?".to_owned(), |node| text(&node["name"]))
    };
    print_rows(&status["partitions"], &["PARTITION", "LEADER", "TERM", "SERVED HERE"], |row| {
        let served_here = if row["serving"] == true { "yes" } else { "" };
        vec![text(&row["partition"]), name_of(&row["leader"]), text(&row["term"]), served_here.to_owned()]
    })?;
    print_rows(&status["volumes"], &["VOLUME", "CODE", "ROLE", "STATE", "SIZE", "NEEDLES", "DAMAGED"], |row| {
        let state = match (row["failed"].is_null(), row["sealed"].as_bool()) {
            (false, _) => "failed",
            (true, Some(true)) => "sealed",
            _ => "open",
        };
        vec![
            text(&row["volume"]),
            text(&row["code"]),
            text(&row["role"]),
            state.to_owned(),
            short_bytes(row["committed_bytes"].as_u64().unwrap_or(0)),
            text(&row["needles"]),
            text(&row["damaged_ranges"]),
        ]
    })?;
    for rebuild in rebuilds {
        say(format!("DISKS LOST: {}", rebuild.text))?;
    }
    if let Some(line) = short_of_copies(&status["short_volumes"]) {
        say(line)?;
    }
    if let Some(line) = damaged_stores {
        say(line)?;
    }
    if let Some(line) = expiring(&status["nodes"], SystemClock::new().wall().unix_ms()) {
        say(line)?;
    }
    workers::say_failing(&status["failing_workers"])?;
    verify::say_damage(&VerificationListing { silent: BTreeMap::new(), ..verification })?;
    Ok(code)
}

/// Returns a warning that names the nodes whose metadata store is damaged.
fn damaged_stores(nodes: &Value) -> Option<String> {
    let damaged = nodes.as_array().into_iter().flatten().filter(|node| node["metadata_damaged"] == true);
    let names = damaged.filter_map(|node| node["name"].as_str()).collect::<Vec<_>>().join(", ");
    let advice = "`meridian ready` on such a node shows the state of its repair";
    (!names.is_empty()).then(|| format!("DAMAGED METADATA on {names}; {advice}"))
}

/// Returns a warning if any certificates expire soon or have expired. The warning lists the affected nodes.
fn expiring(nodes: &Value, now_unix_ms: u64) -> Option<String> {
    let nodes = nodes.as_array().into_iter().flatten();
    let days = nodes.filter_map(|node| {
        let left_ms = node["certificate_expires_ms"].as_u64()?.saturating_sub(now_unix_ms);
        Some((left_ms / DAY_MS, node["name"].as_str()?))
    });
    let soon: Vec<(u64, &str)> = days.filter(|(days, _)| *days < EXPIRY_WARNING_DAYS).collect();
    let (first, _) = soon.iter().min()?;
    let names: Vec<&str> = soon.iter().map(|(_, name)| *name).collect();
    let advice = "renew them with `meridian secrets rotate certificates`";
    Some(format!("CERTIFICATES EXPIRE in {first} days: {}; {advice}", names.join(", ")))
}

/// Returns a warning if volumes have fewer copies than their replica code requires. It names the nodes whose copies are
/// missing.
fn short_of_copies(volumes: &Value) -> Option<String> {
    let volumes = volumes.as_array().filter(|volumes| !volumes.is_empty())?;
    let without: BTreeSet<&str> = volumes
        .iter()
        .flat_map(|row| row["without"].as_array().into_iter().flatten())
        .filter_map(Value::as_str)
        .collect();
    let nodes = without.into_iter().collect::<Vec<_>>().join(", ");
    Some(format!(
        "SHORT OF COPIES: {} volumes are missing their copies on {nodes} (`meridian volume list` shows them)",
        volumes.len()
    ))
}

fn print_rows(rows: &Value, header: &[&str], cells: impl Fn(&Value) -> Vec<String>) -> Result<()> {
    let mut table = table(header);
    for row in rows.as_array().into_iter().flatten() {
        table.add_row(cells(row));
    }
    say(format!("{table}\n")).map(drop)
}
