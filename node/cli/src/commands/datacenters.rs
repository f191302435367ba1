//! `meridian dc list` and `dc add`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use meridian_admin_api::{AddedDatacenter, AdminApi, DatacenterEntry, DatacenterListing, FullCopyProgress};
use meridian_admin_client::AdminClient;
use meridian_server::UsageError;
use meridian_server::setup::new_datacenter::{ClusterFiles, DatacenterPlan};
use meridian_topology::check_fit;
use meridian_types::{DatacenterId, DatacenterName, ReplicaCode, short_bytes, short_count, short_duration};
use serde::Serialize;
use tokio::time::Instant;

use crate::arguments::datacenters::AddDatacenterArgs;
use crate::arguments::{ConnectionArgs, DatacenterCommand};
use crate::client::cluster_directory;
use crate::commands::leaving_datacenters;
use crate::output::{remark, say, say_json, show, table};

/// `AGREED_POLL` is how often the command checks whether all datacenters know the new datacenter. `REMARK_INTERVAL` is
/// how often the command prints what it is still waiting for.
const AGREED_POLL: Duration = Duration::from_millis(500);
const REMARK_INTERVAL: Duration = Duration::from_secs(10);

pub async fn datacenter(connection: &ConnectionArgs, command: &DatacenterCommand) -> Result<ExitCode> {
    match command {
        DatacenterCommand::List => list(connection).await,
        DatacenterCommand::Add(args) => add(connection, args).await,
        DatacenterCommand::Remove(args) => leaving_datacenters::remove(connection, args).await,
        DatacenterCommand::Takeover(args) => super::takeover::take_over(connection, args).await,
        DatacenterCommand::Forget(args) => leaving_datacenters::forget(connection, args).await,
        DatacenterCommand::LostWrites { name } => {
            super::leaving_datacenters::lost_writes::lost_writes(connection, name).await
        }
    }
}

async fn list(connection: &ConnectionArgs) -> Result<ExitCode> {
    let client = connection.client()?;
    let datacenters = client.datacenters().await?;

    let mut rows = table(&["DATACENTER", "ID", "STATE", "NODES", "PROGRESS"]);
    for datacenter in &datacenters {
        let (name, id, state) = (datacenter.name.clone(), datacenter.id.to_string(), datacenter.state.clone());
        rows.add_row(vec![name, id, state, datacenter.nodes.len().to_string(), progress(datacenter)]);
    }
    show(connection, &datacenters, || rows.fitted())
}

/// The text of the PROGRESS column: what the datacenter is waiting for, or how much it has copied.
fn progress(datacenter: &DatacenterListing) -> String {
    if !datacenter.waits_for.is_empty() {
        return datacenter.waits_for.join("; ");
    }
    match &datacenter.copy {
        Some(copy) => copied(copy),
        None if datacenter.state == "joining" => "start its nodes, unless they run".to_owned(),
        None if datacenter.bytes_to_copy > 0 => {
            format!("{} of older data left to copy", short_bytes(datacenter.bytes_to_copy))
        }
        None => String::new(),
    }
}

fn copied(copy: &FullCopyProgress) -> String {
    let (rows, bytes) = (short_count(copy.rows), short_bytes(copy.bytes));
    let left = match copy.seconds_left {
        Some(seconds) => format!(", about {} left", short_duration(seconds.saturating_mul(1000))),
        None => String::new(),
    };
    let waits = if copy.waits_for.is_empty() { String::new() } else { format!("; waits for {}", copy.waits_for) };
    let FullCopyProgress { partitions_done, partitions, .. } = copy;
    format!("{partitions_done} of {partitions} partitions copied, {rows} rows, {bytes}{left}{waits}")
}

/// The `--json` output for a datacenter that was or would be added.
#[derive(Serialize)]
struct Addition {
    name: String,
    /// None for a dry run.
    id: Option<u8>,
    nodes: Vec<String>,
    /// The `node.toml` of each node.
    configs: Vec<PathBuf>,
    /// The existing data that it will mirror, without that of forgotten datacenters.
    bytes_to_copy: u64,
}

async fn add(connection: &ConnectionArgs, args: &AddDatacenterArgs) -> Result<ExitCode> {
    let path = cluster_directory(args.dir.as_deref(), connection);
    let mut files = ClusterFiles::open(&path)?;
    args.wan_address_of.iter().try_for_each(|pair| files.reach_at(pair))?;
    super::membership::name_files_left_out(&files.settings);
    let ready_file = connection.ready_file.clone().or_else(|| Some(files.ready_file()));
    let client = ConnectionArgs { ready_file, ..connection.clone() }.client()?;
    let entry = DatacenterEntry { no_copies: args.no_copies, ..files.entry(&plan(args))? };
    let present = client.datacenters().await?;
    let bytes_to_copy = present.iter().filter(|_| !args.no_copies).map(|it| it.bytes_for_new_datacenter).sum();
    if bytes_to_copy > 0 {
        remark(format!(
            "{} needs room for about {} of existing data; see --no-copies",
            args.name,
            short_bytes(bytes_to_copy)
        ));
    }
    check_named_code(&client, &entry).await?;
    let mut addition = Addition {
        name: args.name.clone(),
        id: None,
        nodes: entry.nodes.iter().map(|node| node.name.clone()).collect(),
        configs: Vec::new(),
        bytes_to_copy,
    };
    if !args.dry_run {
        let added = client.add_datacenter(&entry).await?;
        wait_until_known(&client, &entry, &added, args.wait).await?;
        addition.id = Some(added.id);
        addition.configs = files.write(&added, &entry, args.public_address.as_ref())?;
    }
    report(connection, &addition)
}

/// Says so if the default code does not follow the cluster. Refuses nodes that are too few for it, also in a dry run.
async fn check_named_code(client: &AdminClient, entry: &DatacenterEntry) -> Result<()> {
    let standard = client.list_classes().await?.into_iter().find(|class| class.name == "STANDARD");
    let Some(code) = standard.and_then(|class| class.replication?.parse::<ReplicaCode>().ok()) else { return Ok(()) };
    let name: DatacenterName = entry.name.parse().map_err(|error| UsageError(format!("{error}")))?;
    let fits = check_fit(code, (DatacenterId::new(1)?, &name), entry.nodes.iter().map(|node| node.rack.as_str()));
    fits.map_err(|error| UsageError(format!("the replica code {error}; change --nodes or --racks")))?;
    remark(format!(
        "The default replica code is {code}. For a copy in every datacenter, now and later: meridian class set \
         STANDARD --replication auto"
    ));
    Ok(())
}

fn plan(args: &AddDatacenterArgs) -> DatacenterPlan {
    DatacenterPlan {
        name: args.name.clone(),
        nodes: args.nodes,
        racks: args.racks,
        address: args.address.clone(),
        wan_address: args.wan_address.clone(),
        port_base: args.port_base,
        same_ports: args.same_ports,
    }
}

/// Returns when all existing datacenters have committed the new datacenter with the id `added.id`. If two datacenters
/// can't reach each other and `dc add` runs in both, the two commands may choose the same id. Each command writes a
/// catalog row for that id, and the later row wins everywhere. Only the command that wrote the winning row continues
/// (ids-issued-once).
async fn wait_until_known(
    client: &AdminClient,
    entry: &DatacenterEntry,
    added: &AddedDatacenter,
    wait: Duration,
) -> Result<()> {
    let (until, mut remarked) = (Instant::now() + wait, Instant::now());
    loop {
        let datacenters = client.datacenters().await?;
        let row = datacenters.iter().find(|datacenter| datacenter.id == added.id);
        let Some(row) = row.filter(|row| row.name == entry.name) else {
            let name = &entry.name;
            return Err(UsageError(format!("another datacenter was added at the same time; add {name} again")).into());
        };
        if row.waits_for.is_empty() {
            return Ok(());
        }
        let waits_for = row.waits_for.join("; ");
        if Instant::now() >= until {
            return Err(UsageError(format!(
                "{waits_for}. {} can join only when every other datacenter knows it. Run the command again \
                 later. If a datacenter will not return, remove it with `meridian dc forget`",
                entry.name
            ))
            .into());
        }
        if remarked.elapsed() >= REMARK_INTERVAL {
            remarked = Instant::now();
            remark(format!("waiting: {waits_for}"));
        }
        tokio::time::sleep(AGREED_POLL).await;
    }
}

fn report(connection: &ConnectionArgs, addition: &Addition) -> Result<ExitCode> {
    if connection.json {
        say_json(addition)?;
        return Ok(ExitCode::SUCCESS);
    }
    let Addition { name, nodes, configs, .. } = addition;
    if configs.is_empty() {
        let nodes = nodes.join(", ");
        say(format!("{name} would join with the nodes {nodes}, and copy the metadata of all objects"))?;
        return Ok(ExitCode::SUCCESS);
    }
    let commands: Vec<String> =
        configs.iter().map(|config| format!("  meridian node --config {}", config.display())).collect();
    say(format!(
        "Start the nodes of {name}. Copy each node's directory to its machine, and run the node there:\n\n{}\n\n\
         The nodes first copy the metadata, and then serve clients while they copy their share of the\n\
         existing data. Follow the progress with: meridian dc list",
        commands.join("\n")
    ))?;
    Ok(ExitCode::SUCCESS)
}
