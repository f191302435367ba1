//! `meridian dc remove` and `dc forget`. Their steps are in `meridian_admin_client::departure`.

pub(super) mod lost_writes;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use meridian_admin_api::{AdminApi, DepartureRequest, Holder, LeaveRequest, LostHistory, ask_first};
use meridian_admin_client::AdminClient;
use meridian_admin_client::departure::{Departure, Departures, ListStore};
use meridian_admin_client::drill::time;
use meridian_server::UsageError;
use meridian_types::short_bytes;

use self::lost_writes::ListFile;
use super::losses::{announce, cost};
use super::secrets::advise_rotation;
use crate::arguments::ConnectionArgs;
use crate::arguments::datacenters::{ForgetDatacenterArgs, RemoveDatacenterArgs};
use crate::output::{remark, say, say_json, show};

fn through(admin: &AdminClient) -> Departures<'_> {
    Departures { admin, remark: &|text| remark(text) }
}

/// Removes a datacenter once all of its data is stored in other datacenters.
pub async fn remove(connection: &ConnectionArgs, args: &RemoveDatacenterArgs) -> Result<ExitCode> {
    let (client, name) = (connection.client_beyond(std::slice::from_ref(&args.name))?, &args.name);
    if args.cancel || args.dry_run {
        let request = LeaveRequest { name: name.clone(), cancel: args.cancel, dry_run: args.dry_run };
        let leaving = client.leave_datacenter(&request).await?;
        let moved = short_bytes(leaving.bytes_left + leaving.mirrored_bytes);
        let cost = cost(&[], &leaving.no_longer_survives);
        return show(connection, &leaving, || match args.cancel {
            true => format!("{name} stays"),
            false => format!("{name} would leave after {moved} of its data is copied to other datacenters{cost}"),
        });
    }
    let departure = through(&client).remove(name).await?;
    advise_rotation(name);
    let warning = on_one_disk(&departure).map(|warning| format!("\n{warning}")).unwrap_or_default();
    show(connection, &departure, || {
        format!("{name} is removed, and all of its data is stored elsewhere; stop its nodes and delete their disks")
            + &warning
    })
}

/// Runs `dc forget`, which permanently removes datacenters that will never return.
pub async fn forget(connection: &ConnectionArgs, args: &ForgetDatacenterArgs) -> Result<ExitCode> {
    let client = connection.client_beyond(&args.names)?;
    let departures = through(&client);
    let is_preview = args.dry_run || !args.lost;
    let mut losses = Vec::new();
    for name in args.names.iter().filter(|_| !args.dry_run) {
        let foreseen = client.give_up_datacenter(&DepartureRequest { dry_run: true, ..DepartureRequest::of(name) });
        losses.extend(foreseen.await?.losses());
    }
    if !is_preview {
        announce(&losses);
        departures.give_up(&args.names).await?;
    }
    for name in &args.names {
        let file: &dyn ListStore = &ListFile(list_path(name, args));
        if is_preview {
            let file = (args.dry_run && args.report.is_some()).then_some(file);
            let (departure, waits_for) = departures.preview(name, file).await?;
            report(connection, &departure, &waits_for)?;
        } else {
            report(connection, &departures.forget(name, file).await?, &[])?;
            advise_rotation(name);
        }
    }
    ask_first(Holder::Datacenter, &losses, args.lost).map_err(|refused| UsageError(refused.to_string()))?;
    Ok(ExitCode::SUCCESS)
}

/// The file for the lost writes of a datacenter.
fn list_path(name: &str, args: &ForgetDatacenterArgs) -> PathBuf {
    let own = format!("{name}-lost.jsonl");
    match &args.report {
        Some(directory) if args.names.len() > 1 => directory.join(own),
        Some(file) => file.clone(),
        None => own.into(),
    }
}

fn report(connection: &ConnectionArgs, departure: &Departure, waits_for: &[String]) -> Result<()> {
    if connection.json {
        return say_json(departure).map(drop);
    }
    let Departure { datacenter, lost_writes, replaced_by_older, known_until_ms, unknown_writes, .. } = departure;
    let until = time(*known_until_ms);
    let would = if departure.state == "forgotten" { "" } else { "would be " };
    let mut text = format!(
        "{datacenter} {would}forgotten. {lost_writes} writes {would}lost with their bytes; {replaced_by_older} of \
         their keys have an older version again.\nThe other datacenters know of every write that {datacenter} \
         acknowledged until {until}. Later writes may be lost without a trace"
    );
    if *unknown_writes > 0 {
        text += &format!(", at least {unknown_writes} of them");
    }
    text.push('.');
    if departure.undecodable > 0 {
        text += &format!(
            "\n{} more objects can't be read, because too few of their segments remain. They are kept, and return \
             503 until segments return, or until they are overwritten or deleted.",
            departure.undecodable
        );
    }
    for LostHistory { bucket, hold, objects, unknown_writes } in &departure.history {
        text += &format!("\n{bucket}, {hold}: {objects} objects {would}lost");
        if *unknown_writes {
            text += ", and possibly unknown writes, so all reads fail. `meridian bucket fork` or `restore` with \
                     --allow-incomplete recovers the rest";
        }
    }
    if let Some(path) = &departure.report {
        text += &format!("\nThe list: {path}");
    }
    text += &on_one_disk(departure).map(|warning| format!("\n{warning}")).unwrap_or_default();
    for bucket in &departure.homes {
        text += &format!("\n{bucket} takes no writes until it has another home: meridian bucket set {bucket} --home …");
    }
    for disk in &departure.vdisks {
        text += &format!("\nThe virtual disk {disk} belongs to it: use `meridian vdisk failover`, then delete {disk}");
    }
    text += &cost(&[], &departure.no_longer_survives);
    for reason in waits_for {
        text += &format!("\nNot final: {reason}");
    }
    say(text).map(drop)
}

/// Returns a warning if some data of the departing datacenter has only one copy left.
fn on_one_disk(departure: &Departure) -> Option<String> {
    let (bytes, name) = (departure.bytes_on_one_disk, &departure.datacenter);
    let text = || {
        format!(
            "{} of the data of {name} is on a single disk until another datacenter or node copies it",
            short_bytes(bytes)
        )
    };
    (bytes > 0).then(text)
}
