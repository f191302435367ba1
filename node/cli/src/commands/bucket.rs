//! `meridian bucket`: administration of buckets.

mod events;

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::Result;
use http::Method;
use meridian_object::ADMINISTRATOR;
use meridian_replication::short_duration;
use meridian_rest::{
    BucketChangeRequest, BucketClassRequest, BucketHomeRequest, BucketInfo, BucketRequest, LossBudgetInfo, UserInfo,
};

use self::events::events;
use super::inspect::{encode, time_of};
use super::usage;
use super::user::show;
use crate::arguments::{BucketCommand, ConnectionArgs, Limit};
use crate::client::AdminClient;
use crate::output::{Table, table};

pub async fn bucket(connection: &ConnectionArgs, command: BucketCommand) -> Result<ExitCode> {
    let client = AdminClient::connect(connection)?;
    let one: BucketInfo = match command {
        BucketCommand::Events { command } => return events(connection, command).await,
        BucketCommand::List => {
            let buckets: Vec<BucketInfo> = client.get("/admin/v1/buckets").await?;
            let owners = owners(connection, &client, &buckets).await;
            return show(connection, &buckets, || rows_of(&buckets, &owners));
        }
        BucketCommand::Create { name, owner, replication, class, home } => {
            let replication = replication.map(|code| code.to_string());
            let request = BucketRequest { name, owner, replication, class, home };
            client.send(Method::POST, "/admin/v1/buckets", Some(&request)).await?
        }
        BucketCommand::Show { name } => client.get(&format!("/admin/v1/buckets/{}", encode(&name))).await?,
        BucketCommand::Set {
            name,
            replication,
            default_replication,
            class,
            home,
            quota,
            quota_objects,
            max_loss,
            when_unreachable,
        } => {
            let path = format!("/admin/v1/buckets/{}", encode(&name));
            let mut changed: Option<BucketInfo> = None;
            if replication.is_some() || default_replication {
                let request = BucketChangeRequest { replication: replication.map(|code| code.to_string()) };
                changed = Some(client.send(Method::PUT, &path, Some(&request)).await?);
            }
            if let Some(class) = class {
                let request = BucketClassRequest { class };
                changed = Some(client.send(Method::PUT, &format!("{path}/class"), Some(&request)).await?);
            }
            if let Some(home) = home {
                let request = BucketHomeRequest { home };
                changed = Some(client.send(Method::PUT, &format!("{path}/home"), Some(&request)).await?);
            }
            if quota.is_some() || quota_objects.is_some() {
                let known = match &changed {
                    Some(bucket) => bucket.quota,
                    None => client.get::<BucketInfo>(&path).await?.quota,
                };
                changed = Some(usage::set_quota(&client, &path, known, (quota, quota_objects)).await?);
            }
            if let Some(Limit(max_loss_ms)) = max_loss {
                let request = LossBudgetInfo { max_loss_ms, when_unreachable };
                changed = Some(client.send(Method::PUT, &format!("{path}/max-loss"), Some(&request)).await?);
            }
            changed.expect("the command line requires at least one change")
        }
    };
    let owners = owners(connection, &client, std::slice::from_ref(&one)).await;
    show(connection, &one, || rows_of(std::slice::from_ref(&one), &owners))
}

/// Maps canonical ids to account names, so that the table can show the owner of each bucket by name.
async fn owners(connection: &ConnectionArgs, client: &AdminClient, buckets: &[BucketInfo]) -> BTreeMap<String, String> {
    if connection.json || buckets.iter().all(|bucket| bucket.owner == ADMINISTRATOR) {
        return BTreeMap::new();
    }
    let users: Vec<UserInfo> = client.get("/admin/v1/users").await.unwrap_or_default();
    users.into_iter().map(|user| (user.id, user.name)).collect()
}

/// Formats the loss budget as `30s, else refuse`. The last word says what happens to writes while no other datacenter
/// can be reached.
fn max_loss(bucket: &BucketInfo) -> String {
    let Some(LossBudgetInfo { max_loss_ms: Some(max_loss_ms), when_unreachable }) = &bucket.max_loss else {
        return "any".to_owned();
    };
    format!("{}, else {}", short_duration(*max_loss_ms), when_unreachable.as_deref().unwrap_or("refuse"))
}

fn rows_of(buckets: &[BucketInfo], owners: &BTreeMap<String, String>) -> Table {
    let [objects, size, quota] = usage::HEADER;
    let mut rows = table(&[
        "NAME",
        "OWNER",
        objects,
        size,
        quota,
        "CREATED",
        "VERSIONING",
        "REPLICATION",
        "HOME",
        "MAX LOSS",
        "CLASS",
        "CONFIGURATIONS",
    ]);
    for bucket in buckets {
        let [objects, size, quota] = usage::cells(bucket.usage.as_ref(), &bucket.quota);
        rows.add_row(vec![
            bucket.name.clone(),
            owners.get(&bucket.owner).unwrap_or(&bucket.owner).clone(),
            objects,
            size,
            quota,
            time_of(bucket.created_unix_ms),
            bucket.versioning.clone(),
            bucket.replication.clone().unwrap_or_else(|| "default".to_owned()),
            bucket.home.clone().unwrap_or_else(|| "every datacenter".to_owned()),
            max_loss(bucket),
            bucket.class.clone().unwrap_or_else(|| meridian_object::STANDARD_CLASS.to_owned()),
            bucket.configurations.join(", "),
        ]);
    }
    rows
}
