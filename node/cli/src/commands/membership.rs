//! `meridian node add`, `node remove` and `node replace`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use http::StatusCode;
use meridian_admin_api::{
    AddedNode, AdminApi, Holder, NodeEntry, NodeListing, Removal, RemoveRequest, RemovedNode, StatusQuery, ask_first,
};
use meridian_admin_client::AdminClient;
use meridian_server::UsageError;
use meridian_server::config::NodeConfig;
use meridian_server::setup::new_node::{ClusterDirectory, ModelNode, NewAddresses};
use meridian_types::{short_bytes, short_duration};
use serde::Serialize;
use tokio::time::Instant;

use super::losses::{announce, cost, foresee_loss};
use super::secrets::advise_rotation;
use crate::arguments::{ConnectionArgs, NewNodeArgs, RemoveNodeArgs, ReplaceNodeArgs};
use crate::client::cluster_directory;
use crate::output::{remark, say, say_json};

/// How often the state of a leaving node is polled.
const LEAVING_POLL: Duration = Duration::from_secs(1);
/// How often the progress is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// When `replace` finds a lost node, it retries adding the new node for this long. The datacenter may need this time to
/// elect a leader, and to commit its first cluster map (the list of its nodes and of the members of its raft groups).
const MAP_WAIT_MAX: Duration = Duration::from_secs(60);

/// How long a node without volumes is asked about its own removal.
const OWN_REMOVAL_WAIT_MAX: Duration = Duration::from_secs(30);

/// The `--json` output for a node that was or would be added.
#[derive(Serialize)]
struct Addition {
    name: String,
    datacenter: String,
    /// None for a dry run.
    id: Option<u32>,
    config: Option<PathBuf>,
    /// An estimate of the bytes that will move to the new node. For a replacement, this is the data of the old node.
    /// Otherwise it is an equal share of the datacenter's data.
    bytes: u64,
    /// The old node, if the new node is a replacement.
    replaces: Option<RemovedNode>,
}

pub async fn add(connection: &ConnectionArgs, args: &NewNodeArgs) -> Result<ExitCode> {
    let directory = open(connection, args)?;
    let client = client(connection, &directory)?;
    let nodes = client.nodes().await?;
    join(connection, args, directory, &client, &nodes[..], None).await
}

/// Adds a node. If a previously removed node is given, the new node takes its place.
async fn join(
    connection: &ConnectionArgs,
    args: &NewNodeArgs,
    directory: ClusterDirectory,
    client: &AdminClient,
    nodes: &[NodeListing],
    removed: Option<&str>,
) -> Result<ExitCode> {
    let present: Vec<&NodeListing> = nodes.iter().filter(|node| node.state != "removed").collect();
    let bytes = present.iter().map(|node| node.bytes).sum::<u64>() / (present.len() as u64 + 1);
    // A removed node is listed only until its data has moved.
    let former_rack = removed.and_then(|name| match nodes.iter().find(|node| node.name == name) {
        Some(node) => Some(node.rack.clone()),
        None => NodeConfig::load(&directory.home(name).join("node.toml")).ok().map(|config| config.member.rack),
    });
    // An interrupted command may have registered the node, which changes the emptiest rack.
    let chosen_rack = present.iter().find(|node| node.name == args.name).map(|node| node.rack.clone());
    let rack = args.rack.clone().or(chosen_rack).or(former_rack).unwrap_or_else(|| emptiest_rack(&present));
    let entry = directory.entry(&args.name, &rack, &addresses(args))?;
    let (name, datacenter) = (args.name.clone(), directory.datacenter().to_owned());
    let (mut id, mut config) = (None, None);
    if !args.dry_run {
        check_free(&directory, &name)?;
        let added = register(client, &entry, Duration::ZERO).await?;
        (id, config) = (Some(added.id), Some(directory.write(&added, &addresses(args), removed)?));
    }
    report(connection, &Addition { name, datacenter, id, config, bytes, replaces: None })
}

/// Replaces a node with a new one. If the old node is down, it is given up immediately. Otherwise it is removed
/// once its data has moved to other nodes. A dry run comes first, so that a refusal leaves nothing behind.
pub async fn replace(connection: &ConnectionArgs, args: &ReplaceNodeArgs) -> Result<ExitCode> {
    let directory = open(connection, &args.new)?;
    let client = client(connection, &directory)?;
    let nodes = client.nodes().await?;
    let is_removed = |node: &NodeListing| node.state == "removed";
    if nodes.iter().find(|node| node.name == args.old).map_or_else(|| directory.names(&args.old), is_removed) {
        return join(connection, &args.new, directory, &client, &nodes[..], Some(args.old.as_str())).await;
    }
    let old = nodes.iter().find(|node| node.name == args.old).ok_or_else(|| {
        let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
        UsageError(format!("there is no node {} here; the nodes are {}", args.old, names.join(", ")))
    })?;
    let addresses = addresses(&args.new);
    let entry = directory.entry(&args.new.name, args.new.rack.as_deref().unwrap_or(&old.rack), &addresses)?;
    let (removal, foreseen) = choose_removal(&client, args, &entry.rack).await?;
    let is_lost = removal != Removal::Leave;
    let request = RemoveRequest { node: args.old.clone(), removal, dry_run: false, successor_rack: None };
    let (name, datacenter, bytes) = (args.new.name.clone(), directory.datacenter().to_owned(), old.bytes);
    if args.new.dry_run {
        let replaces = Some(foreseen);
        return report(connection, &Addition { name, datacenter, id: None, config: None, bytes, replaces });
    }
    check_free(&directory, &name)?;
    ask_first(Holder::Node, &foreseen.losses, args.lost)?;
    announce(&foreseen.losses);
    // Add the new node before removing the old one. The old node's data is then copied directly to the new node, and
    // not to another node first.
    let added = register(&client, &entry, if is_lost { MAP_WAIT_MAX } else { Duration::ZERO }).await?;
    let replaces = match client.remove_node(&request).await {
        Err(error) if error.status == Some(StatusCode::CONFLICT) => {
            // Something has changed since the dry run, and repair would wait for the new node.
            client.remove_node(&RemoveRequest { node: name.clone(), removal: Removal::Leave, ..request }).await?;
            anyhow::bail!("{error}. {name} is withdrawn, and its name can't be used again");
        }
        removed => Some(removed?),
    };
    let is_gone = Some(args.old.as_str()).filter(|_| is_lost);
    let (id, config) = (Some(added.id), Some(directory.write(&added, &addresses, is_gone)?));
    advise_rotation(&args.old);
    report(connection, &Addition { name, datacenter, id, config, bytes, replaces })
}

/// Returns how the old node is removed, with the dry run of that. The list of nodes can't tell whether the node runs,
/// because it is wrong for some seconds after each start and stop. But only a running node is refused as lost.
async fn choose_removal(client: &AdminClient, args: &ReplaceNodeArgs, rack: &str) -> Result<(Removal, RemovedNode)> {
    let trial = |removal| RemoveRequest {
        node: args.old.clone(),
        removal,
        dry_run: true,
        // A node of release 0.1.0 refuses the field, so it is sent only where the result depends on it.
        successor_rack: (args.new.dry_run || removal == Removal::Leave).then(|| rack.to_owned()),
    };
    let removal = if args.lost { Removal::Lost } else { Removal::Down };
    match foresee_loss(client, trial(removal)).await {
        Err(error) if error.status == Some(StatusCode::CONFLICT) && !args.lost => {
            Ok((Removal::Leave, client.remove_node(&trial(Removal::Leave)).await?))
        }
        foreseen => Ok((removal, foreseen?)),
    }
}

fn check_free(directory: &ClusterDirectory, name: &str) -> Result<()> {
    let home = directory.home(name);
    if home.join("node.toml").exists() {
        return Err(UsageError(format!("{} exists already; choose another name", home.display())).into());
    }
    Ok(())
}

/// Adds the node to the cluster. A failed request is retried for up to `wait`.
async fn register(client: &AdminClient, entry: &NodeEntry, wait: Duration) -> Result<AddedNode> {
    let until = Instant::now() + wait;
    loop {
        match client.add_node(entry).await {
            Err(_) if Instant::now() < until => tokio::time::sleep(LEAVING_POLL).await,
            outcome => return Ok(outcome?),
        }
    }
}

fn report(connection: &ConnectionArgs, addition: &Addition) -> Result<ExitCode> {
    if connection.json {
        say_json(addition)?;
        return Ok(ExitCode::SUCCESS);
    }
    let Addition { name, datacenter, config, bytes, replaces, .. } = addition;
    let moved = short_bytes(*bytes);
    match (config, replaces) {
        (None, None) => say(format!("{name} would join {datacenter}; about {moved} would move to it"))?,
        (None, Some(old)) => {
            let cost = cost(&old.losses, &old.no_longer_survives);
            say(format!("{name} would replace {}; {}{cost}", old.name, amount(old)))?
        }
        (Some(config), _) => {
            if let Some(old) = replaces {
                say(format!("{name} replaces {}; {}", old.name, amount(old)))?;
            }
            say(format!(
                "Start the new node. To run it on another machine, first copy the node's directory there:\n\n  \
                 meridian node --config {}\n\nThen: meridian repair status",
                config.display()
            ))?
        }
    };
    Ok(ExitCode::SUCCESS)
}

/// Describes the amount of data that moves.
fn amount(node: &RemovedNode) -> String {
    let bytes = short_bytes(node.bytes + node.mirror_bytes);
    let time = short_duration(node.seconds.max(1) * 1000);
    let lost = node.unreadable_bytes.filter(|bytes| *bytes > 0).map_or_else(String::new, |bytes| {
        format!("; up to {} of them are on no other node that can be reached, and may be LOST", short_bytes(bytes))
    });
    let stopped = match &node.stopped_groups[..] {
        [] => String::new(),
        groups => format!(". These groups have no majority until another node returns: {}", groups.join(", ")),
    };
    format!(
        "{} replicas and {} mirrors ({bytes}) need to be copied: about {time}{lost}{stopped}",
        node.replicas, node.mirrors
    )
}

/// Removes a node. A lost node is removed immediately. Any other node is removed when its data has moved to other
/// nodes.
pub async fn remove(connection: &ConnectionArgs, args: &RemoveNodeArgs) -> Result<ExitCode> {
    let client = connection.client_beside(&args.node)?;
    let removal = match (args.lost, args.cancel) {
        (true, _) => Removal::Lost,
        (false, true) => Removal::Cancel,
        (false, false) => Removal::Leave,
    };
    let request = RemoveRequest { node: args.node.clone(), removal, dry_run: args.dry_run, successor_rack: None };
    let removed = if args.lost && args.dry_run {
        foresee_loss(&client, request).await?
    } else {
        if args.lost {
            announce(&foresee_loss(&client, request.clone()).await?.losses);
        }
        client.remove_node(&request).await?
    };
    let waits = removal == Removal::Leave && !args.dry_run;
    if waits {
        if !connection.json {
            let cost = cost(&[], &removed.no_longer_survives);
            remark(format!("{} is leaving; {}{cost}", removed.name, amount(&removed)));
        }
        wait_until_gone(&client, &removed.name).await?;
    }
    if removal != Removal::Cancel && !args.dry_run {
        advise_rotation(&removed.name);
    }
    if connection.json {
        say_json(&removed)?;
        return Ok(ExitCode::SUCCESS);
    }
    let RemovedNode { name, losses, no_longer_survives, .. } = &removed;
    say(match removal {
        _ if args.dry_run => {
            format!("{name} would be removed; {}{}", amount(&removed), cost(losses, no_longer_survives))
        }
        Removal::Down | Removal::Lost => {
            format!("{name} is removed; {}: see `meridian repair status`", amount(&removed))
        }
        Removal::Cancel => format!("{name} stays"),
        Removal::Leave => format!("{name} is removed, and nothing is left on it; stop it and delete its directory"),
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Waits until the node is removed, and periodically prints how much data is left on it. The move continues if the
/// command is interrupted.
async fn wait_until_gone(client: &AdminClient, name: &str) -> Result<()> {
    let (mut printed, mut had_data) = (Instant::now(), Instant::now());
    loop {
        // Retry on errors, because the node that is called may be unreachable for a moment.
        let nodes: Vec<NodeListing> = match client.nodes().await {
            Ok(nodes) => nodes,
            Err(error) => {
                remark(format!("{error:#}; trying again"));
                tokio::time::sleep(LEAVING_POLL).await;
                continue;
            }
        };
        let Some(node) = nodes.iter().find(|node| node.name == name && node.state != "removed") else { return Ok(()) };
        if node.state == "member" {
            return Err(UsageError(format!("{name} stays: its removal was cancelled")).into());
        }
        if node.replicas > 0 || node.mirrors > 0 {
            had_data = Instant::now();
        } else if had_data.elapsed() >= OWN_REMOVAL_WAIT_MAX {
            had_data = Instant::now();
            if client.status(&StatusQuery::default()).await.is_ok_and(|status| status.node == name) {
                anyhow::bail!(
                    "{name} has no volumes any more, but may never learn of its own removal, which continues; before \
                     you stop it, repeat this command with the --endpoint of another node"
                );
            }
        }
        if printed.elapsed() >= PROGRESS_INTERVAL {
            printed = Instant::now();
            let (replicas, mirrors, bytes) = (node.replicas, node.mirrors, short_bytes(node.bytes));
            remark(format!("{replicas} replicas and {mirrors} mirrors ({bytes}) are left on {name}"));
            if node.gossip != "live" {
                remark(format!("{name} is down; start it, or use `meridian node remove {name} --lost`"));
            }
        }
        tokio::time::sleep(LEAVING_POLL).await;
    }
}

fn open(connection: &ConnectionArgs, args: &NewNodeArgs) -> Result<ClusterDirectory> {
    let path = cluster_directory(args.dir.as_deref(), connection);
    let directory = ClusterDirectory::open(&path, &args.name, args.datacenter.as_deref())?;
    name_files_left_out(&directory.settings);
    Ok(directory)
}

/// Says which files the operator has to bring to the machines of new nodes.
pub(super) fn name_files_left_out(settings: &ModelNode) {
    for path in settings.files_left_out() {
        remark(format!("node.toml names {}, which is not copied; provide it on each new machine", path.display()));
    }
}

/// A client for the datacenter of the new node.
fn client(connection: &ConnectionArgs, directory: &ClusterDirectory) -> Result<AdminClient> {
    let ready_file = connection.ready_file.clone().or_else(|| Some(directory.ready_file()));
    ConnectionArgs { ready_file, ..connection.clone() }.client_in(directory.datacenter())
}

fn addresses(args: &NewNodeArgs) -> NewAddresses {
    NewAddresses {
        address: args.address.clone(),
        wan_address: args.wan_address.clone(),
        public_address: args.public_address.clone(),
        port: args.port,
    }
}

/// Returns the rack with the fewest nodes.
fn emptiest_rack(nodes: &[&NodeListing]) -> String {
    let mut racks: BTreeMap<&str, usize> = BTreeMap::new();
    nodes.iter().for_each(|node| *racks.entry(&node.rack).or_default() += 1);
    let emptiest = racks.iter().min_by_key(|(rack, count)| (**count, **rack)).map(|(rack, _)| (*rack).to_owned());
    emptiest.unwrap_or_else(|| "rack-1".to_owned())
}
