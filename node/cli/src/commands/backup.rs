//! `meridian backup`: copies of buckets in remote stores.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use http::Method;
use indicatif::ProgressBar;
use meridian_admin_api::{
    BackupDestinations, BackupKeyPage, BackupRequest, BackupRestoreRequest, BackupStatus, BucketInfo, BucketRequest,
    ReplicationStatus, RestoredPage,
};
use meridian_types::short_bytes;
use tokio::time::{Instant, sleep};

use crate::arguments::{BackupCommand, ConnectionArgs};
use crate::client::AdminClient;
use crate::commands::inspect::encode;
use crate::commands::screen::backups;
use crate::commands::user::show;
use crate::output::{remark, table};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A step of a restore copies whole objects, of any size.
const RESTORE_DEADLINE: Duration = Duration::from_secs(7 * 24 * 3600);

pub async fn backup(connection: &ConnectionArgs, command: BackupCommand) -> Result<ExitCode> {
    let client = AdminClient::connect(connection)?;
    let follow = |bucket: &str| format!("`meridian backup wait {bucket}` shows the progress.");
    let (method, rest, body, advice, bucket) = match command {
        BackupCommand::List { bucket } => {
            let found = status(&client, bucket.as_deref()).await?.backups;
            show(connection, &found, || if found.is_empty() { "There is no backup.".into() } else { backups(&found) })?;
            return Ok(ExitCode::from(u8::from(found.iter().any(|it| it.problem.is_some()))));
        }
        BackupCommand::Keys { bucket } => return keys(connection, &client, &bucket).await,
        BackupCommand::Wait { bucket, timeout } => return wait(connection, &client, &bucket, timeout).await,
        BackupCommand::Restore { bucket, from, of } => {
            return restore(connection, &client, &bucket, BackupRestoreRequest { from, of, after: None }).await;
        }
        BackupCommand::Acknowledge { bucket } => {
            (Method::POST, "/seen".to_owned(), None, "The list of missed keys is cleared.".to_owned(), bucket)
        }
        BackupCommand::Add { bucket, to, prefix, deletes, overwrite } => {
            let request = BackupRequest { to, prefix: prefix.unwrap_or_default(), deletes, overwrites: overwrite };
            (Method::POST, String::new(), Some(request), follow(&bucket), bucket)
        }
        BackupCommand::Verify { bucket } => (Method::POST, "/verify".to_owned(), None, follow(&bucket), bucket),
        BackupCommand::Allow { bucket, to } => {
            let advice = "`meridian backup remove` withdraws the permission.".to_owned();
            (Method::POST, format!("/allow?to={}", encode(&to)), None, advice, bucket)
        }
        BackupCommand::Remove { bucket, to } => {
            let advice = format!("The backup to {to} has ended. The remote keeps its objects.");
            (Method::DELETE, format!("?to={}", encode(&to)), None, advice, bucket)
        }
    };
    let now: BackupDestinations = client.send(method, &(path(&bucket) + &rest), body.as_ref()).await?;
    let running = now.backups.iter().map(|to| format!("{bucket} is backed up to {to}.\n"));
    let allowed = now.allowed.iter().map(|to| format!("The owner of {bucket} may replicate to arn:aws:s3:::{to}\n"));
    show(connection, &now, || running.chain(allowed).chain([advice]).collect::<String>())
}

fn path(bucket: &str) -> String {
    format!("/admin/v1/buckets/{}/backups", encode(bucket))
}

/// The status, with only the backups of `bucket` if one is given.
async fn status(client: &AdminClient, bucket: Option<&str>) -> Result<ReplicationStatus> {
    let mut status: ReplicationStatus = client.get("/admin/v1/replication/status").await?;
    if let Some(bucket) = bucket {
        status.backups.retain(|it| it.bucket == bucket);
        ensure!(!status.backups.is_empty(), "{bucket} has no backup: add one with `meridian backup add`");
    }
    Ok(status)
}

async fn wait(connection: &ConnectionArgs, client: &AdminClient, bucket: &str, limit: Duration) -> Result<ExitCode> {
    let (began, spinner, mut until_ms) = (Instant::now(), ProgressBar::new_spinner(), None);
    loop {
        let ReplicationStatus { now_ms, backups: found, .. } = status(client, Some(bucket)).await?;
        let waited_ms = now_ms.saturating_sub(*until_ms.get_or_insert(now_ms));
        let late = found.iter().find(|it| it.lag_ms.is_none_or(|lag_ms| lag_ms >= waited_ms));
        let Some(BackupStatus { to, backlog_keys, backlog_bytes, problem, state, .. }) = late else {
            spinner.finish_and_clear();
            show(connection, &found, || backups(&found))?;
            return Ok(ExitCode::from(u8::from(found.iter().any(|it| it.missed > 0))));
        };
        let problem = problem.as_ref().unwrap_or(state);
        let left = format!("{backlog_keys} keys ({}) are left for {to}; {problem}", short_bytes(*backlog_bytes));
        if began.elapsed() >= limit {
            spinner.finish_and_clear();
            remark(format!("error: the backup is not complete: {left}"));
            return Ok(ExitCode::from(2));
        }
        spinner.set_message(left);
        sleep(POLL_INTERVAL).await;
    }
}

async fn keys(connection: &ConnectionArgs, asked: &AdminClient, bucket: &str) -> Result<ExitCode> {
    let (status, mut keys) = (status(asked, Some(bucket)).await?, Vec::new());
    for runner in status.backups.iter().map(|it| &it.datacenter).collect::<BTreeSet<_>>() {
        let advice = || format!("{runner} runs the backup, and has the list: send this command to one of its nodes");
        let other = (*runner != status.asked).then(|| AdminClient::connect_to(connection, runner));
        let (other, mut query) = (other.transpose().with_context(advice)?, Some(String::new()));
        while let Some(rest) = query {
            let path = format!("{}/keys{rest}", path(bucket));
            let page: BackupKeyPage = other.as_ref().unwrap_or(asked).get(&path).await.with_context(advice)?;
            keys.extend(page.keys);
            query = page.next.map(|next| format!("?after={}", encode(&next)));
        }
    }
    show(connection, &keys, || {
        let mut rows = table(&["KEY", "TO", "STATE", "REASON"]);
        for it in &keys {
            rows.add_row(vec![it.key.escape_debug().to_string(), it.to.clone(), it.state.clone(), it.reason.clone()]);
        }
        rows
    })
}

async fn restore(
    connection: &ConnectionArgs,
    client: &AdminClient,
    bucket: &str,
    mut request: BackupRestoreRequest,
) -> Result<ExitCode> {
    let known: Vec<BucketInfo> = client.get("/admin/v1/buckets").await?;
    let is_new = known.iter().all(|it| it.name != bucket);
    if is_new {
        let new = BucketRequest { name: bucket.to_owned(), ..BucketRequest::default() };
        client.send::<BucketInfo>(Method::POST, "/admin/v1/buckets", Some(&new)).await?;
    }
    let (mut all, spinner) = (RestoredPage::default(), ProgressBar::new_spinner());
    let done = |all: &RestoredPage| format!("Restored {} objects ({})", all.restored, short_bytes(all.restored_bytes));
    loop {
        let page = client.post(&format!("{}/restore", path(bucket)), &request, RESTORE_DEADLINE).await;
        let mut page: RestoredPage = page.with_context(|| format!("{}; repeat the command to go on", done(&all)))?;
        request.after = page.next.take();
        all.add(page);
        spinner.set_message(done(&all));
        if request.after.is_none() {
            break;
        }
    }
    spinner.finish_and_clear();
    let (RestoredPage { restored, existing, foreign, failures, .. }, from) = (&all, &request.from);
    let is_found = restored + existing > 0 || !failures.is_empty();
    if is_new && is_found {
        remark(format!("{bucket} is new: it belongs to the administrator, and has no encryption or other settings"));
    } else if is_new {
        let path = format!("/admin/v1/buckets/{bucket}");
        client.send::<serde_json::Value>(Method::DELETE, &path, None::<&()>).await?;
    }
    ensure!(
        is_found,
        "{from} has no such backup: give --from as --to of `backup add`, and --of if the bucket had another name"
    );
    failures.iter().for_each(|failure| remark(format!("error: {failure}")));
    show(connection, &all, || {
        let counts = [
            (*existing, "were in the bucket already, and are unchanged"),
            (*foreign, "objects in that place were not written by a backup, and are left out"),
            (failures.len() as u64, "have failed; repeat the command to try them again"),
        ];
        let notes = counts.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("\n{count} {what}."));
        format!("{} into {bucket}.{}", done(&all), notes.collect::<String>())
    })?;
    Ok(ExitCode::from(u8::from(!failures.is_empty())))
}
