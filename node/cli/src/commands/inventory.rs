//! `meridian node list`, `node drain`, `volume list`, `volume show`.

use std::process::ExitCode;

use anyhow::Result;
use meridian_admin_api::{AdminApi, DrainRequest};
use meridian_server::UsageError;
use meridian_types::{short_bytes, short_duration};

use crate::arguments::{ConnectionArgs, NodeCommand};
use crate::commands::membership;
use crate::output::{say, say_json, table};

/// Lists the nodes of the datacenter, or drains, adds, removes or replaces one.
pub async fn node_command(connection: &ConnectionArgs, command: &NodeCommand) -> Result<ExitCode> {
    let (nodes, is_list) = match command {
        NodeCommand::List => (connection.client()?.nodes().await?, true),
        NodeCommand::Drain { node, undo } => {
            // A number, or a name that the ready file does not have, refers to the first datacenter.
            let client = connection.client_beside(node).or_else(|_| connection.client_of_first())?;
            let request = DrainRequest { node: node.clone(), draining: !undo };
            (vec![client.drain_node(&request).await?], false)
        }
        NodeCommand::Check { config, data } => return super::cluster::check_node(connection, config, data.as_deref()),
        NodeCommand::CanStop { node, wait } => {
            return super::stopping::can_stop(connection, node.as_deref(), *wait).await;
        }
        NodeCommand::Add(args) => return membership::add(connection, args).await,
        NodeCommand::Remove(args) => return membership::remove(connection, args).await,
        NodeCommand::Replace(args) => return membership::replace(connection, args).await,
    };
    if connection.json {
        if is_list { say_json(&nodes) } else { say_json(&nodes[0]) }?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut rows = table(&[
        "NODE",
        "ID",
        "RACK",
        "STATE",
        "GOSSIP",
        "DRAINING",
        "VOLUME REPLICAS",
        "AS PRIMARY",
        "MIRRORS",
        "SIZE",
        "RAFT GROUPS LED",
        "S3",
    ]);
    for node in nodes {
        rows.add_row(vec![
            node.name,
            node.id.to_string(),
            node.rack,
            node.state,
            node.gossip,
            if node.draining { "yes" } else { "" }.to_owned(),
            node.replicas.to_string(),
            node.primaries.to_string(),
            node.mirrors.to_string(),
            short_bytes(node.bytes),
            node.leads.to_string(),
            node.s3,
        ]);
    }
    say(rows)?;
    if is_list {
        say(of_one_datacenter("nodes"))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// The line below a table that has only the rows of the datacenter that has responded.
pub(super) fn of_one_datacenter(rows: &str) -> String {
    format!("\nThese are the {rows} of one datacenter. --endpoint chooses another.")
}

/// Lists the volumes of the datacenter, or only the volume `wanted`.
pub async fn volumes(connection: &ConnectionArgs, wanted: Option<u32>) -> Result<ExitCode> {
    let mut volumes = connection.client()?.volumes().await?;
    if let Some(wanted) = wanted {
        volumes.retain(|volume| volume.volume == wanted);
        if volumes.is_empty() {
            return Err(
                UsageError(format!("volume {wanted} does not belong to this datacenter; see `volume list`")).into()
            );
        }
    }
    if connection.json {
        if wanted.is_some() { say_json(&volumes[0]) } else { say_json(&volumes) }?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut rows = table(&[
        "VOLUME",
        "CODE",
        "TTL",
        "STATE",
        "LAYOUT",
        "COMMITTED",
        "ROLE",
        "DC",
        "RACK",
        "NODE",
        "LENGTH",
        "IN USE",
        "ON DISK",
        "NODE LIVE",
    ]);
    let bytes = |length: Option<u64>| length.map_or_else(|| "?".to_owned(), short_bytes);
    for volume in volumes {
        for (place, copy) in volume.copies.into_iter().enumerate() {
            let of_volume = |text: String| if place == 0 { text } else { String::new() };
            rows.add_row(vec![
                of_volume(volume.volume.to_string()),
                of_volume(volume.code.clone()),
                of_volume(volume.ttl_ms.map(short_duration).unwrap_or_default()),
                of_volume(volume.state.clone()),
                of_volume(volume.layout.clone()),
                of_volume(bytes(volume.committed)),
                copy.role,
                copy.datacenter,
                copy.rack.unwrap_or_else(|| "?".to_owned()),
                copy.node.unwrap_or_else(|| "?".to_owned()),
                bytes(copy.length),
                bytes(copy.live_bytes),
                bytes(copy.occupied_bytes),
                copy.live.map_or("?", |live| if live { "yes" } else { "no" }).to_owned(),
            ]);
        }
    }
    say(format!("{rows}\n{}", of_one_datacenter("volumes")))?;
    Ok(ExitCode::SUCCESS)
}
