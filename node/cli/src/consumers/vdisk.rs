//! `meridian vdisk`: virtual disks (docs/virtual-disks.md). Every command can be repeated after an interruption.

mod images;
mod serving;
mod site;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use http::StatusCode;
use indicatif::ProgressBar;
use meridian_admin_api::{
    AdminApi, CloneVdisk, DetachVdisk, MoveVdisk, NewVdisk, NewVdiskName, ResizeVdisk, Vdisk, VdiskState, WindowRequest,
};
use meridian_server::UsageError;
use meridian_types::short_bytes;
use meridian_vdisk::Admin;
use serde_json::json;
use serving::Mode;
use site::Sites;

use crate::arguments::ConnectionArgs;
use crate::arguments::vdisk::{SettingsArgs, VdiskArgs, VdiskCommand, VdiskSnapshotCommand};
use crate::commands::snapshots::summary;
use crate::commands::time_of;
use crate::output::{show, table};

const MOVE_TIMEOUT: Duration = Duration::from_secs(600);
const MOVE_INTERVAL: Duration = Duration::from_millis(250);

pub async fn vdisk(connection: &ConnectionArgs, args: VdiskArgs) -> Result<ExitCode> {
    let sites = Sites::new(connection, args.datacenter)?;
    Box::pin(run(connection, &sites, args.command)).await
}

async fn run(connection: &ConnectionArgs, sites: &Sites, command: VdiskCommand) -> Result<ExitCode> {
    let disk = match command {
        VdiskCommand::Create { name, size, settings } => {
            sites.first().admin.create_vdisk(&new_disk(name, size, settings)).await?
        }
        VdiskCommand::List => return list(connection, &sites.any()).await,
        VdiskCommand::Show { name } => sites.of(&name).await.admin.show(&name).await?,
        VdiskCommand::Resize { name, size } => {
            sites.of(&name).await.admin.resize_vdisk(&name, &ResizeVdisk { size }).await?
        }
        VdiskCommand::Set { name, history } => {
            let admin = sites.of(&name).await.admin;
            let bucket = admin.show(&name).await?.bucket;
            let history = admin.set_bucket_history(&bucket, &WindowRequest { window_ms: history.0 }).await?;
            return show(connection, &history, || summary(&history));
        }
        VdiskCommand::Delete { name } => {
            let admin = sites.of(&name).await.admin;
            // A late request must not reach a newer disk of this name.
            let id = existing(&admin, &name).await?.map_or_else(|| name.clone(), |disk| disk.id);
            spinning("deleting", admin.delete(&id)).await?;
            return show(connection, &json!({}), || format!("Deleted disk {name}. Its snapshots and clones remain."));
        }
        VdiskCommand::Attach { serve, force, read_only, snapshot } => {
            let mode = if read_only || snapshot.is_some() { Mode::Read { snapshot } } else { Mode::Write { force } };
            return serving::serve(connection, &sites.of(&serve.name).await, &serve, mode).await;
        }
        VdiskCommand::Migrate(serve) => {
            return serving::serve(connection, &sites.of(&serve.name).await, &serve, Mode::Migrate).await;
        }
        VdiskCommand::Detach { name, host } => {
            let admin = sites.of(&name).await.admin;
            let seen = admin.show(&name).await?;
            let now = admin.detach_vdisk(&seen.id, &DetachVdisk { generation: Some(seen.generation), host }).await?;
            if now.state == VdiskState::Attached && now.generation != seen.generation {
                bail!("{name} was attached again meanwhile; repeat the command to end that attachment too");
            }
            now
        }
        VdiskCommand::Snapshot(command) => return snapshot(connection, sites, command).await,
        VdiskCommand::Restore { name, to, no_snapshot } => {
            spinning("restoring", sites.of(&name).await.admin.restore_with(&name, &to, no_snapshot)).await?
        }
        VdiskCommand::Clone { name, new, snapshot, size } => {
            let admin = sites.of(&name).await.admin;
            refuse_existing(&admin, &new).await?;
            admin.clone_vdisk(&name, &CloneVdisk { name: new, snapshot, size }).await?
        }
        VdiskCommand::Failover { name, new } => return failover(connection, sites, &name, &new).await,
        VdiskCommand::Move { name, to } => spinning("moving", move_to(sites, &name, &to)).await?,
        VdiskCommand::Import { name, file, size, settings, data } => {
            images::import(&sites.first(), &data, &file, size, |size| new_disk(name, size, settings)).await?
        }
        VdiskCommand::Export { name, file, snapshot, data } => {
            let size = images::export(&sites.of(&name).await, &data, &name, snapshot, &file).await?;
            let file = file.display().to_string();
            let text = || format!("Exported {name} to {file} ({}).", short_bytes(size));
            return show(connection, &json!({ "file": file, "size": size }), text);
        }
    };
    show(connection, &disk, || describe(&disk))
}

async fn list(connection: &ConnectionArgs, admin: &Admin) -> Result<ExitCode> {
    let disks = admin.list_vdisks().await?;
    let mut rows = table(&["NAME", "SIZE", "USED", "DC", "STATE", "RECOVERY POINTS"]);
    for disk in &disks {
        let (size, used) = (short_bytes(disk.size), short_bytes(disk.used));
        rows.add_row(vec![disk.name.clone(), size, used, disk.datacenter.clone(), state(disk), recovery_points(disk)]);
    }
    show(connection, &disks, || rows)
}

async fn snapshot(connection: &ConnectionArgs, sites: &Sites, command: VdiskSnapshotCommand) -> Result<ExitCode> {
    let snapshots = match command {
        VdiskSnapshotCommand::Create { name, snapshot } => {
            let admin = sites.of(&name).await.admin;
            let taken = admin.create_vdisk_snapshot(&name, &NewVdiskName { name: snapshot.clone() }).await?;
            return show(connection, &taken, || format!("Took snapshot {snapshot} of {name}."));
        }
        VdiskSnapshotCommand::Delete { name, snapshot } => {
            sites.of(&name).await.admin.delete_vdisk_snapshot(&name, &snapshot).await?;
            return show(connection, &json!({}), || format!("Deleted snapshot {snapshot} of {name}."));
        }
        VdiskSnapshotCommand::List { name: Some(name) } => {
            sites.of(&name).await.admin.list_vdisk_snapshots(&name).await?
        }
        VdiskSnapshotCommand::List { name: None } => sites.any().list_all_vdisk_snapshots().await?,
    };
    let mut rows = table(&["NAME", "DISK ID", "SIZE", "TIME"]);
    for taken in snapshots.iter().cloned() {
        let size = if taken.unusable.is_some() { "unusable".to_owned() } else { short_bytes(taken.size) };
        rows.add_row(vec![taken.name, taken.disk, size, time_of(taken.created_unix_ms)]);
    }
    show(connection, &snapshots, || rows)
}

async fn failover(connection: &ConnectionArgs, sites: &Sites, name: &str, new: &str) -> Result<ExitCode> {
    let advice = "name the datacenter that takes over: give --datacenter, or the --endpoint of one of its nodes";
    let admin = sites.chosen().ok_or_else(|| UsageError(advice.to_owned()))?.admin;
    refuse_existing(&admin, new).await?;
    let done = spinning("failing over", admin.fail_over_vdisk(name, &NewVdiskName { name: new.to_owned() })).await?;
    if let Some(object) = &done.unreadable {
        show(connection, &done, || describe(&done.disk))?;
        crate::output::remark(format!(
            "error: {new} exists, but some of its bytes are missing, such as {object}\nIf a node or a datacenter is \
             down, they return with it. Otherwise clone an earlier snapshot of {name}."
        ));
        return Ok(ExitCode::FAILURE);
    }
    show(connection, &done, || {
        format!(
            "{}\n\n{new} has every write to {name} that was acknowledged before {}.\n\
             {name} is not fenced: stop its guest before you start one on {new}.",
            describe(&done.disk),
            time_of(done.recovery_point_unix_ms)
        )
    })
}

async fn existing(admin: &Admin, name: &str) -> Result<Option<Vdisk>> {
    match admin.show(name).await {
        Err(error) if error.status == Some(StatusCode::NOT_FOUND) => Ok(None),
        shown => Ok(Some(shown?)),
    }
}

/// The API would take the request for a repetition, and return the old copy.
async fn refuse_existing(admin: &Admin, name: &str) -> Result<()> {
    if let Some(disk) = existing(admin, name).await?.filter(|disk| disk.state != VdiskState::Creating) {
        let time = time_of(disk.created_unix_ms);
        bail!("disk {name} exists; it was created at {time}. For a new copy, delete it or choose another name");
    }
    Ok(())
}

/// Waits for the new owner, if its address is known.
async fn move_to(sites: &Sites, name: &str, datacenter: &str) -> Result<Vdisk> {
    let moved = sites.of(name).await.admin.move_vdisk(name, &MoveVdisk { datacenter: datacenter.to_owned() }).await?;
    let Some(target) = sites.named(datacenter) else { return Ok(moved) };
    let began = tokio::time::Instant::now();
    while began.elapsed() < MOVE_TIMEOUT {
        match target.admin.show(&moved.id).await {
            Ok(disk) if disk.datacenter == datacenter && disk.state != VdiskState::Moving => return Ok(disk),
            Err(error) if !error.is_transient() && error.status != Some(StatusCode::NOT_FOUND) => bail!(error),
            _ => tokio::time::sleep(MOVE_INTERVAL).await,
        }
    }
    bail!("{datacenter} does not have all of {name} yet. The move continues: see `meridian replication status`")
}

async fn spinning<T>(message: &'static str, work: impl Future<Output = T>) -> T {
    let spinner = ProgressBar::new_spinner().with_message(message);
    if !spinner.is_hidden() {
        spinner.enable_steady_tick(Duration::from_millis(100));
    }
    work.await
}

fn new_disk(name: String, size: u64, settings: SettingsArgs) -> NewVdisk {
    let SettingsArgs { thick, compress, encrypt, kms_key, class, replica_code, failover, remote_ack } = settings;
    let (compressed, encrypted) = (compress, encrypt || kms_key.is_some());
    NewVdisk { name, size, thick, compressed, encrypted, kms_key, class, replica_code, failover, remote_ack }
}

fn describe(disk: &Vdisk) -> String {
    let settings = [
        Some(if disk.thick { "thick" } else { "thin" }),
        disk.compressed.then_some("compressed"),
        disk.encrypted.then_some("encrypted"),
        disk.remote_ack.then_some("writes wait for the other datacenters"),
    ];
    let lines = [
        ("disk", Some(format!("{} (id {})", disk.name, disk.id))),
        ("size", Some(format!("{}, {} used", short_bytes(disk.size), short_bytes(disk.used)))),
        ("datacenter", Some(disk.datacenter.clone())),
        ("state", Some(state(disk))),
        ("settings", Some(settings.into_iter().flatten().collect::<Vec<_>>().join(", "))),
        ("class", disk.class.clone()),
        ("replica code", disk.replica_code.clone()),
        ("KMS key", disk.kms_key.clone()),
        ("cloned from", disk.source.clone()),
        ("recovery points", Some(recovery_points(disk))),
        ("no failover", disk.unprotected.clone()),
        ("created", Some(time_of(disk.created_unix_ms))),
        ("to undo it", disk.undo.as_ref().map(|undo| format!("meridian vdisk restore {} --to {undo}", disk.name))),
        (
            "to free space",
            disk.undo.as_ref().map(|undo| format!("meridian vdisk snapshot delete {} {undo}", disk.name)),
        ),
    ];
    lines.into_iter().filter_map(|(label, value)| Some(format!("{label:17}{}", value?))).collect::<Vec<_>>().join("\n")
}

fn state(disk: &Vdisk) -> String {
    match (disk.state, &disk.host) {
        (VdiskState::Attached, Some(host)) => format!("attached to {host}"),
        (state, _) => format!("{state:?}").to_lowercase(),
    }
}

fn recovery_points(disk: &Vdisk) -> String {
    let time = |unix_ms: Option<u64>| unix_ms.map_or_else(|| "unknown".to_owned(), time_of);
    let points: Vec<_> = disk.failover.iter().map(|to| format!("{}: {}", to.datacenter, time(to.unix_ms))).collect();
    if points.is_empty() { "none".to_owned() } else { points.join(", ") }
}
