//! `meridian bucket`: administration of buckets.

mod events;
mod fork;
mod limits;
mod restore;

use std::process::ExitCode;

use anyhow::{Context, Result};
use meridian_admin_api::{
    AdminApi, BucketChangeRequest, BucketClassRequest, BucketConditionsRequest, BucketFailoverRequest,
    BucketHomeRequest, BucketInfo, BucketOwnerRequest, BucketRequest, DriveInfo, DriveSettings, Duplicates,
    ForkRequest, LossBudgetInfo, WindowRequest, WritesAtRisk,
};
use meridian_admin_client::AdminClient;
use meridian_types::{short_bytes, short_duration};

use self::events::events;
use super::inspect::{decided_in, time_of};
use crate::arguments::{BucketCommand, ConnectionArgs, Limit};
use crate::commands::snapshots;
use crate::commands::usage::{self, HEADER};
use crate::output::{Table, show, table};

pub async fn bucket(connection: &ConnectionArgs, command: BucketCommand) -> Result<ExitCode> {
    let client = connection.client()?;
    let one: BucketInfo = match command {
        BucketCommand::Events { command } => return events(connection, command).await,
        BucketCommand::Fork { bucket, new: name, at, allow_incomplete } => {
            return fork::fork(connection, &client, &bucket, ForkRequest { name, at, allow_incomplete }).await;
        }
        BucketCommand::Limits { name, limits } => return limits::limits(connection, &client, &name, limits).await,
        BucketCommand::List => {
            let buckets = client.all_buckets().await?;
            return show(connection, &buckets, || rows_of(&buckets));
        }
        BucketCommand::Create { name, owner, replication, class, home, remote, cache_size, opaque_etags } => {
            let drive = remote.is_some().then_some(DriveSettings { cache_size_bytes: cache_size, opaque_etags });
            let replication = replication.map(|code| code.to_string());
            let request = BucketRequest { name, owner, replication, class, home, remote, drive };
            client.create_bucket(&request).await?
        }
        BucketCommand::Show { name } => return show_one(connection, &client, &name).await,
        BucketCommand::Restore(arguments) => return restore::restore(connection, &client, arguments).await,
        BucketCommand::Diff(arguments) => return restore::diff(connection, &client, &arguments, None).await,
        BucketCommand::Delete { name } => {
            let done = client.delete_bucket(&name).await?;
            return show(connection, &done, || format!("Deleted bucket {name}."));
        }
        BucketCommand::Set { name, home: Some(home), force: true, .. } => {
            return take_over(connection, &name, home).await;
        }
        BucketCommand::Set {
            force: _,
            name,
            owner,
            replication,
            default_replication,
            class,
            home,
            conditions,
            failover,
            cache_size,
            opaque_etags,
            quota,
            quota_objects,
            max_loss,
            when_unreachable,
            history,
        } => {
            let mut changed: Option<BucketInfo> = None;
            let failover = failover.map(|word| BucketFailoverRequest { failover: word == "on" });
            // The other changes may need it to be off, or may be what it needs.
            if let Some(request) = failover.as_ref().filter(|request| !request.failover) {
                changed = Some(client.set_bucket_failover(&name, request).await?);
            }
            if cache_size.is_some() || opaque_etags.is_some() {
                let request = DriveSettings { cache_size_bytes: cache_size, opaque_etags };
                changed = Some(client.set_bucket_drive(&name, &request).await?);
            }
            if let Some(owner) = owner {
                changed = Some(client.set_bucket_owner(&name, &BucketOwnerRequest { owner }).await?);
            }
            if replication.is_some() || default_replication {
                let request = BucketChangeRequest { replication: replication.map(|code| code.to_string()) };
                changed = Some(client.change_bucket(&name, &request).await?);
            }
            if let Some(class) = class {
                changed = Some(client.set_bucket_class(&name, &BucketClassRequest { class }).await?);
            }
            if let Some(home) = home {
                changed = Some(client.move_bucket_home(&name, &BucketHomeRequest { home }).await?);
            }
            if let Some(conditions) = conditions {
                changed = Some(client.set_bucket_conditions(&name, &BucketConditionsRequest { conditions }).await?);
            }
            if let Some(request) = failover.as_ref().filter(|request| request.failover) {
                changed = Some(client.set_bucket_failover(&name, request).await?);
            }
            if quota.is_some() || quota_objects.is_some() {
                let known = match &changed {
                    Some(bucket) => bucket.quota,
                    None => client.show_bucket(&name).await?.quota,
                };
                changed = Some(client.set_bucket_quota(&name, &usage::changed(known, quota, quota_objects)).await?);
            }
            if let Some(Limit(max_loss_ms)) = max_loss {
                let request = LossBudgetInfo { max_loss_ms, when_unreachable };
                changed = Some(client.set_bucket_loss_budget(&name, &request).await?);
            }
            // A window can't be taken back, so it is set only after all else has succeeded.
            if let Some(Limit(window_ms)) = history {
                let history = client.set_bucket_history(&name, &WindowRequest { window_ms }).await?;
                let mut json = serde_json::to_value(&changed)?;
                json["history"] = serde_json::to_value(&history)?;
                let rows = changed.map(|bucket| format!("{}\n\n", described(&bucket))).unwrap_or_default();
                return show(connection, &json, || format!("{rows}{}", snapshots::summary(&history)));
            }
            changed.expect("the command line requires at least one change")
        }
    };
    let drive = one.drive.as_ref().map(|drive| format!("\n\n{}", drive_table(drive))).unwrap_or_default();
    show(connection, &one, || format!("{}{drive}", described(&one)))
}

fn drive_table(drive: &DriveInfo) -> Table {
    let mut rows = table(&["REMOTE", "CACHE SIZE", "CACHED", "UNCONFIRMED", "UNCONFIRMED CHANGES"]);
    let usage = drive.usage.map_or(["unknown"; 3].map(str::to_owned), |usage| {
        [short_bytes(usage.cached_bytes), short_bytes(usage.unconfirmed_bytes), usage.unconfirmed_changes.to_string()]
    });
    rows.add_row([&[drive.remote.clone(), short_bytes(drive.cache_size_bytes)], &usage[..]].concat());
    rows
}

async fn show_one(connection: &ConnectionArgs, client: &AdminClient, name: &str) -> Result<ExitCode> {
    let bucket = client.show_bucket(name).await?;
    let duplicates = client.count_duplicates(name).await;
    let mut json = serde_json::to_value(&bucket)?;
    json["duplicates"] = serde_json::to_value(duplicates.as_ref().ok())?;
    let history = client.show_bucket_history(name).await;
    json["history"] = serde_json::to_value(history.as_ref().ok())?;
    let history = history.as_ref().map_or_else(|error| format!("History: unknown ({error})."), snapshots::summary);
    let duplicates = match duplicates {
        Ok(Duplicates { objects, bytes, is_complete }) => {
            format!("{}{} in {objects} objects", if is_complete { "" } else { "at least " }, short_bytes(bytes))
        }
        Err(error) => format!("unknown ({error})"),
    };
    let drive = bucket.drive.as_ref().map(|drive| format!("\n\n{}", drive_table(drive))).unwrap_or_default();
    let origin = fork::origin(&bucket);
    show(connection, &json, || format!("{}{drive}{origin}\n\n{history}\nDuplicates: {duplicates}.", described(&bucket)))
}

async fn take_over(connection: &ConnectionArgs, name: &str, home: String) -> Result<ExitCode> {
    let client = connection.client_in(&home).with_context(|| format!("find datacenter {home}"))?;
    let request = BucketHomeRequest { home };
    let done = client.take_over_bucket(name, &request).await?;
    let after = |ms| if ms == 0 { "an unknown time".to_owned() } else { time_of(ms) };
    show(connection, &done, || match &done.at_risk {
        None => format!("{} is the home of {name}. This command has left no datacenter out.", request.home),
        Some(WritesAtRisk { old_home, missing_after_ms, unreadable_after_ms }) => format!(
            "{} is the home of {name}, without the consent of {old_home}.\n\n\
             Writes that {old_home} accepted after {} may be missing, and the bytes of those after {} may be \
             unreadable.\nThey are lost if {old_home} never returns. If it still runs, it accepts writes until it \
             is connected again: stop its clients.\nWhen it returns, review its late writes:\n\n    \
             meridian replication conflicts --bucket {name}",
            request.home,
            after(*missing_after_ms),
            after(*unreadable_after_ms)
        ),
    })
}

/// Formats the loss budget as `30s, else refuse`. The last word says what happens to writes while no other datacenter
/// can be reached.
fn max_loss(bucket: &BucketInfo) -> String {
    let Some(LossBudgetInfo { max_loss_ms: Some(max_loss_ms), when_unreachable }) = &bucket.max_loss else {
        return "any write that has no remote copy yet".to_owned();
    };
    format!("{}, else {}", short_duration(*max_loss_ms), when_unreachable.as_deref().unwrap_or("refuse"))
}

fn failover(bucket: &BucketInfo) -> String {
    match bucket.standbys.as_deref() {
        None => "by an operator".to_owned(),
        Some([]) => "on, but without a standby; see `meridian status`".to_owned(),
        Some(standbys) => format!("to {}", standbys.join(" or ")),
    }
}

fn rows_of(buckets: &[BucketInfo]) -> Table {
    let [objects, size, quota] = HEADER;
    let mut rows = table(&["NAME", "OWNER", objects, size, quota, "CLASS"]);
    for bucket in buckets {
        let [objects, size, quota] = usage::cells(bucket.usage.as_ref(), &bucket.quota);
        let owner = bucket.owner_name.as_ref().unwrap_or(&bucket.owner).clone();
        let class = bucket.class.clone().unwrap_or_else(|| meridian_object::STANDARD_CLASS.to_owned());
        rows.add_row(vec![bucket.name.clone(), owner, objects, size, quota, class]);
    }
    rows
}

/// The row of a bucket, and its settings.
fn described(bucket: &BucketInfo) -> String {
    let configurations = Some(bucket.configurations.join(", ")).filter(|names| !names.is_empty());
    let settings = [
        ("Created", time_of(bucket.created_unix_ms)),
        ("Versioning", bucket.versioning.clone()),
        ("Replica code", bucket.replication.clone().unwrap_or_else(|| "that of its class".to_owned())),
        ("Home", bucket.home.clone().unwrap_or_else(|| "every datacenter".to_owned())),
        ("Conditional writes", decided_in(bucket.decider.as_deref())),
        ("Failover", failover(bucket)),
        ("May lose", max_loss(bucket)),
        ("Configurations", configurations.unwrap_or_else(|| "none".to_owned())),
    ];
    let lines: String = settings.iter().map(|(name, value)| format!("\n{name}: {value}.")).collect();
    format!("{}\n{lines}", rows_of(std::slice::from_ref(bucket)))
}
