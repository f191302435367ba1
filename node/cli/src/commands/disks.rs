//! `meridian disk`, and the lines about disks in `meridian status`.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use meridian_admin_api::{
    AdminApi, DiskAction, DiskCondition, DiskInfo, DiskListing, DiskRequest, InheritedFiles, NodeDisks, SmartReport,
};
use meridian_admin_client::AdminClient;
use meridian_types::{short_bytes, short_duration};
use tokio::time::Instant;

use super::losses::{announce, cost};
use crate::arguments::ConnectionArgs;
use crate::arguments::disks::{DiskCommand, DiskName};
use crate::output::{remark, say, say_json, show, table};

const POLL: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// A node restarts when the disk with its metadata is drained.
const RESTART_MAX: Duration = Duration::from_secs(60);

pub async fn disk(connection: &ConnectionArgs, command: DiskCommand) -> Result<ExitCode> {
    let dry_run = matches!(command, DiskCommand::Remove { dry_run: true, .. });
    let of =
        |DiskName { node, path }, action| DiskRequest { node, path, action, disk_type: None, device: None, dry_run };
    let (mut request, outcome) = match command {
        DiskCommand::List => return list(connection).await,
        DiskCommand::Add { disk, disk_type, device } => {
            (DiskRequest { disk_type, device, ..of(disk, DiskAction::Add) }, "is added, and now takes new data")
        }
        DiskCommand::Drain { disk, undo: true } => (of(disk, DiskAction::Undrain), "is no longer drained"),
        DiskCommand::Drain { disk, .. } => (of(disk, DiskAction::Drain), "is being drained; see `meridian disk list`"),
        DiskCommand::Remove { disk, lost: false, .. } => (of(disk, DiskAction::Remove), "is empty and removed"),
        DiskCommand::Remove { disk, force: false, .. } => (of(disk, DiskAction::RemoveLost), "is given up"),
        DiskCommand::Remove { disk, .. } => (of(disk, DiskAction::ForceLost), "is given up"),
    };
    let client = connection.client_beside(&request.node)?;
    if request.action != DiskAction::Add
        && let Some(data) = data_directory_in(&client, &request).await
    {
        request.path = data;
    }
    if request.action == DiskAction::Remove && Path::new(&request.path).ends_with(format!("{}/data", request.node)) {
        remark("the node keeps its metadata in this directory, unless `meridian server` was given several".to_owned());
    }
    if dry_run {
        let node = client.change_disk(&request).await?;
        let moved = find(&node, &request).filter(|_| request.action == DiskAction::Remove);
        let moved = moved.map(|disk| format!(" after {} have moved", short_bytes(disk.occupied_bytes)));
        let cost = cost(&node.losses, &node.no_longer_survives);
        let text = format!("{} on {} would be removed{}{cost}", request.path, request.node, moved.unwrap_or_default());
        return show(connection, &node, || text);
    }
    // A node of release 0.1.0 has no dry run. The request below reports any other error again.
    if request.action == DiskAction::ForceLost
        && let Ok(foreseen) = client.change_disk(&DiskRequest { dry_run: true, ..request.clone() }).await
    {
        announce(&foreseen.losses);
    }
    if request.action == DiskAction::Remove {
        drain(&client, &request).await?;
    }
    let node = client.change_disk(&request).await?;
    if let Some(added) = find(&node, &request).filter(|_| request.action == DiskAction::Add) {
        remark_on_added(&node, added);
    }
    let cost = cost(&[], &node.no_longer_survives);
    show(connection, &node, || format!("{} on {} {outcome}{cost}", request.path, request.node))
}

/// The first directory of `meridian server` is listed as the data directory that it contains.
async fn data_directory_in(client: &AdminClient, request: &DiskRequest) -> Option<String> {
    let home = Path::new(&request.path).join(meridian_server::SERVER_HOME);
    if !home.ends_with(&request.node) {
        return None;
    }
    let node = client.disks().await.ok()?.nodes.into_iter().find(|node| node.node == request.node)?;
    node.disks.into_iter().map(|disk| disk.path).find(|path| Path::new(path) == home.join("data"))
}

fn remark_on_added(node: &NodeDisks, added: &DiskInfo) {
    let others = || node.disks.iter().filter(|other| other.path != added.path);
    if let Some(other) = others().find(|it| it.device_number.is_some() && it.device_number == added.device_number) {
        remark(format!("warning: it is on the same file system as {}; is the disk mounted?", other.path));
    } else if let Some(other) = others().find(|it| it.drives.iter().any(|drive| added.drives.contains(drive))) {
        remark(format!("warning: it is on the same drive as {}, so the two count as one disk", other.path));
    }
    if let Some(files) = node.inherited.iter().find(|it| it.path == added.path) {
        let count = files.waiting;
        remark(format!("its {count} files of a former node are verified and taken over; see `meridian disk list`"));
    }
}

fn find<'n>(node: &'n NodeDisks, request: &DiskRequest) -> Option<&'n DiskInfo> {
    node.disks.iter().find(|disk| Path::new(&disk.path) == Path::new(&request.path))
}

/// Drains a disk, and prints the progress until it is no longer draining.
async fn drain(client: &AdminClient, request: &DiskRequest) -> Result<()> {
    let begin = DiskRequest { action: DiskAction::Drain, ..request.clone() };
    let mut node = client.change_disk(&begin).await?;
    let (began, mut printed) = (Instant::now(), Instant::now());
    let mut responded = began;
    let total = find(&node, request).map_or(0, |disk| disk.occupied_bytes);
    while let Some(disk) = find(&node, request).filter(|disk| disk.state == DiskCondition::Draining) {
        if printed.elapsed() >= PROGRESS_INTERVAL {
            printed = Instant::now();
            let left = disk.occupied_bytes;
            let ms = (began.elapsed().as_millis() * u128::from(left)).checked_div(total.saturating_sub(left).into());
            let outlook = node.problem.clone().or(ms.map(|ms| format!("about {}", short_duration(ms as u64))));
            let outlook = outlook.map(|text| format!(": {text}")).unwrap_or_default();
            remark(format!("{} volumes ({}) are left{outlook}", disk.volumes, short_bytes(left)));
        }
        tokio::time::sleep(POLL).await;
        let nodes = match client.disks().await {
            Err(error) if error.is_transient() => Vec::new(),
            listing => listing?.nodes,
        };
        if let Some(current) = nodes.into_iter().find(|node| node.node == request.node) {
            node = current;
            responded = Instant::now();
        } else if responded.elapsed() > RESTART_MAX {
            bail!("{} does not respond; it goes on draining when it runs; repeat this command", request.node);
        }
    }
    Ok(())
}

async fn list(connection: &ConnectionArgs) -> Result<ExitCode> {
    let listing = connection.client()?.disks().await?;
    let warnings = warnings(&listing);
    let code = ExitCode::from(u8::from(!warnings.is_empty() || !listing.silent.is_empty()));
    if connection.json {
        return say_json(&listing).map(|_| code);
    }
    let mut rows = table(&["NODE", "PATH", "TYPE", "STATE", "VOLUMES", "OCCUPIED", "FREE", "SMART", "WEAR"]);
    let mut notes = Vec::new();
    for node in &listing.nodes {
        for disk in &node.disks {
            let smart = disk.smart.as_ref();
            rows.add_row(vec![
                node.node.clone(),
                disk.path.clone(),
                disk.disk_type.clone(),
                format!("{:?}", disk.state).to_lowercase(),
                disk.volumes.to_string(),
                short_bytes(disk.occupied_bytes),
                disk.free_bytes.map_or_else(|| "?".to_owned(), short_bytes),
                smart.map_or("?", assessment).to_owned(),
                smart.and_then(|smart| smart.wear_percent).map(|wear| format!("{wear} %")).unwrap_or_default(),
            ]);
            let reason = disk.reason.as_ref().filter(|_| disk.state != DiskCondition::Failed);
            notes.extend(reason.map(|reason| format!("{} on {} gets no data: {reason}", disk.path, node.node)));
        }
        for InheritedFiles { path, waiting, kept } in &node.inherited {
            let place = format!("{path} on {}", node.node);
            if *waiting > 0 {
                notes.push(format!("{place} has {waiting} files of a former node that are not taken over yet"));
            }
            if *kept > 0 {
                notes.push(format!(
                    "{place} has {kept} files of a former node that can't be used, for the reasons in the log; when no \
                     data is missing, delete its folder volumes/inherited"
                ));
            }
        }
        notes.extend(node.problem.as_ref().map(|problem| format!("{}: {problem}", node.node)));
    }
    say(format!("{rows}\n{}", super::inventory::of_one_datacenter("disks")))?;
    for line in notes.iter().chain(&warnings).chain(listing.silent.values()) {
        say(line)?;
    }
    Ok(code)
}

fn assessment(smart: &SmartReport) -> &'static str {
    match (smart.predicts_failure, &smart.warning) {
        (true, _) => "FAILING",
        (false, Some(_)) => "warning",
        (false, None) => "ok",
    }
}

fn warnings(listing: &DiskListing) -> Vec<String> {
    let checks = meridian_rest::disk_checks(&listing.nodes).into_iter();
    let faults = checks.filter(|check| check.id != meridian_maintenance::CheckKind::DiskFull.id());
    faults.map(|check| format!("{}; {}", check.text, check.next_step)).collect()
}
