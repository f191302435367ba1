//! `meridian remote`: the stores that tiers, backups and cloud drives use.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use meridian_admin_api::{AdminApi, RemoteCheck, RemoteInfo, RemoteName, RemoteRequest};

use super::user::show_change;
use crate::arguments::ConnectionArgs;
use crate::arguments::remotes::{RemoteAccess, RemoteCommand};
use crate::output::{Table, remark, show, table};

pub async fn remote(connection: &ConnectionArgs, command: RemoteCommand) -> Result<ExitCode> {
    let client = connection.client()?;
    match command {
        RemoteCommand::Add { name, location, url, access } => {
            let request = RemoteRequest { location: Some(location), url, ..request(name, access)? };
            let added = client.add_remote(&request).await?;
            if added.state == "unconfirmed" {
                remark(
                    "warning: the remote can be used once every datacenter has received it; see `meridian replication \
                     status`. If another datacenter has added this name earlier, its settings win",
                );
            }
            show(connection, &added, || rows_of(std::slice::from_ref(&added)))
        }
        RemoteCommand::ConfirmDeletes => super::layouts::confirm_deletes(connection).await,
        RemoteCommand::List => {
            let remotes = client.list_remotes().await?;
            show(connection, &remotes, || rows_of(&remotes))
        }
        RemoteCommand::Check { name } => {
            let check = client.check_remote(&RemoteName { name }).await?;
            let RemoteCheck { write_ms, read_ms, list_ms, delete_ms } = check;
            let times = format!("write {write_ms} ms, read {read_ms} ms, list {list_ms} ms, delete {delete_ms} ms");
            show(connection, &check, || format!("The remote works: {times}."))
        }
        RemoteCommand::Set { name, access } => {
            let done = client.change_remote(&request(name, access)?).await?;
            show_change(connection, &done, "the old settings are used", || "The settings work, and are stored.")
        }
        RemoteCommand::Remove { name } => {
            let done = client.remove_remote(&RemoteName { name }).await?;
            show_change(connection, &done, "the remote can get new uses", || "Removed the remote. Its objects stay.")
        }
    }
}

fn request(name: String, access: RemoteAccess) -> Result<RemoteRequest> {
    let RemoteAccess { access_key, secret_key, secret_file, region, ca, storage_class } = access;
    let read = |path: PathBuf| std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()));
    let secret_key = secret_file.map(read).transpose()?.map(|text| text.trim().to_owned()).or(secret_key);
    let ca = ca.map(read).transpose()?;
    Ok(RemoteRequest { name, location: None, url: None, region, ca, storage_class, access_key, secret_key })
}

fn rows_of(remotes: &[RemoteInfo]) -> Table {
    let mut rows = table(&["NAME", "LOCATION", "ADDRESS", "CLASS", "STATE", "USED BY", "QUIRKS"]);
    for RemoteInfo { name, location, url, storage_class, state, used_by, quirks, .. } in remotes.iter().cloned() {
        let [uses, quirks] = [used_by, quirks].map(|list| (!list.is_empty()).then(|| list.join(", ")));
        let [url, class, uses, quirks] =
            [url, storage_class, uses, quirks].map(|text| text.unwrap_or_else(|| "-".to_owned()));
        rows.add_row(vec![name, location, url, class, state, uses, quirks]);
    }
    rows
}
