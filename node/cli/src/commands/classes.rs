//! `meridian class`: administration of storage classes.

use std::process::ExitCode;

use anyhow::Result;
use meridian_admin_api::{AdminApi, ClassInfo, ClassRequest};
use meridian_server::UsageError;
use meridian_types::short_bytes;

use crate::arguments::ConnectionArgs;
use crate::arguments::classes::{ClassArgs, ClassCommand};
use crate::output::{Table, remark, show, table};

pub async fn class(connection: &ConnectionArgs, command: ClassCommand) -> Result<ExitCode> {
    let client = connection.client()?;
    let request = |ClassArgs { name, replication, datacenters, disk_type, compression, layouts, dry_run }| {
        let replication = replication.map(|code| code.to_string());

        if dry_run {
            remark("This is a dry run: nothing is changed.");
        }
        ClassRequest { name, replication, datacenters, disk_type, compression, layouts, dry_run }
    };
    let class: ClassInfo = match command {
        ClassCommand::Create(class) => client.create_class(&request(class)).await?,
        ClassCommand::Set(class) => client.change_class(&request(class)).await?,
        ClassCommand::List => {
            let classes = client.list_classes().await?;
            return show(connection, &classes, || rows_of(&classes));
        }
        ClassCommand::Show { name } => {
            let found = client.list_classes().await?.into_iter().find(|class| class.name == name);
            found.ok_or_else(|| UsageError(format!("there is no storage class {name}; see `meridian class list`")))?
        }
    };
    show(connection, &class, || format!("{}{}", rows_of(std::slice::from_ref(&class)), consequences(&class)))
}

fn rows_of(classes: &[ClassInfo]) -> Table {
    let mut rows = table(&[
        "NAME",
        "COPIES",
        "DISKS",
        "COMPRESSION",
        "LAYOUTS",
        "VOLUMES",
        "DATA, ONE COPY",
        "OCCUPIED IN EACH DC",
    ]);
    for class in classes {
        let copies = class.datacenters.as_ref().map(|names| names.join(", ")).or_else(|| code_of(class));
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

fn code_of(class: &ClassInfo) -> Option<String> {
    let code = class.replication.as_ref()?;
    let present = class.present_code.as_ref().filter(|present| *present != code);
    Some(present.map_or_else(|| code.clone(), |present| format!("{code}, now {present}")))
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
    let is_local = class.present_code.as_ref().is_some_and(|code| code.starts_with('0'));
    if is_local || class.datacenters.as_ref().is_some_and(|names| names.len() < 2) {
        text += "\nIts objects do not survive the loss of the datacenter that has written them.";
    }
    if class.datacenters.is_some() {
        text += "\nOther datacenters refuse its writes, and serve its reads only while they reach one of these. They \
                 do store keys and metadata.";
    }
    text
}
