//! `meridian class`: administration of storage classes.

use std::process::ExitCode;

use anyhow::Result;
use http::Method;
use meridian_admin_api::{ClassInfo, ClassRequest};
use meridian_server::UsageError;
use meridian_types::short_bytes;

use super::user::show;
use crate::arguments::ConnectionArgs;
use crate::arguments::classes::{ClassArgs, ClassCommand};
use crate::client::AdminClient;
use crate::output::{Table, remark, table};

const PATH: &str = "/admin/v1/classes";

pub async fn class(connection: &ConnectionArgs, command: ClassCommand) -> Result<ExitCode> {
    let client = AdminClient::connect(connection)?;
    let send =
        async |method, ClassArgs { name, replication, datacenters, disk_type, compression, layouts, dry_run }| {
            let replication = replication.map(|code| code.to_string());

            let request = ClassRequest { name, replication, datacenters, disk_type, compression, layouts, dry_run };
            if dry_run {
                remark("This is a dry run: nothing is changed.");
            }
            client.send(method, PATH, Some(&request)).await
        };
    let class: ClassInfo = match command {
        ClassCommand::Create(class) => send(Method::POST, class).await?,
        ClassCommand::Set(class) => send(Method::PUT, class).await?,
        ClassCommand::List => {
            let classes: Vec<ClassInfo> = client.get(PATH).await?;
            return show(connection, &classes, || rows_of(&classes));
        }
        ClassCommand::Show { name } => {
            let found = client.get::<Vec<ClassInfo>>(PATH).await?.into_iter().find(|class| class.name == name);
            found.ok_or_else(|| UsageError(format!("there is no storage class {name}; see `meridian class list`")))?
        }
    };
    show(connection, &class, || format!("{}{}", rows_of(std::slice::from_ref(&class)), consequences(&class)))
}

fn rows_of(classes: &[ClassInfo]) -> Table {
    let mut rows = table(&["NAME", "COPIES", "DISKS", "COMPRESSION", "LAYOUTS", "VOLUMES", "DATA", "OCCUPIED"]);
    for class in classes {
        let copies = class.datacenters.as_ref().map(|names| names.join(", ")).or(class.replication.clone());
        let occupied = class.occupied_bytes.iter().map(|(name, bytes)| format!("{name} {}", short_bytes(*bytes)));
        rows.add_row(vec![
            class.name.clone(),
            copies.unwrap_or_else(|| "as the bucket".to_owned()),
            class.disk_type.clone().unwrap_or_else(|| "any".to_owned()),
            class.compression.clone(),
            if class.layouts.is_empty() { "none".to_owned() } else { class.layouts.join(" ") },
            class.volumes.to_string(),
            short_bytes(class.data_bytes),
            occupied.collect::<Vec<_>>().join(", "),
        ]);
    }
    rows
}

fn consequences(class: &ClassInfo) -> String {
    let mut text: String = class.effects.iter().map(|effect| format!("\n{effect}")).collect();
    if let Some(it) = &class.estimate {
        let (up, down) = (short_bytes(it.uploaded_bytes), short_bytes(it.downloaded_bytes));
        text += &format!(
            "\nAs its present data ages, about {up} are uploaded with {} requests, and {down} are downloaded with {}.",
            it.write_requests, it.read_requests
        );
        text.extend(it.silent.iter().map(|name| format!("\nThat omits the data of {name}, which has not responded.")));
    }
    if !class.layouts.is_empty() {
        text += "\nUntil its volume is sealed and converted, an object survives only what the replica code does.";
    }
    let is_local = class.replication.as_ref().is_some_and(|code| code.starts_with('0'));
    if is_local || class.datacenters.as_ref().is_some_and(|names| names.len() < 2) {
        text += "\nIts objects do not survive the loss of the datacenter that has written them.";
    }
    if class.datacenters.is_some() {
        text += "\nOther datacenters refuse its writes, and serve its reads only while they reach one of these. They \
                 do store keys and metadata.";
    }
    text
}
