//! `meridian backup`: copies of buckets in remote stores.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use indicatif::ProgressBar;
use meridian_admin_api::{
    AdminApi, BackupKeysQuery, BackupQuery, BackupRequest, BackupRestoreRequest, BackupStatus, BucketRequest,
    ReplicationStatus, RestoredPage,
};
use meridian_admin_client::AdminClient;
use meridian_types::short_bytes;
use tokio::time::{Instant, sleep};

use crate::arguments::{BackupCommand, ConnectionArgs};
use crate::commands::screen::backups;
use crate::output::{remark, show, table};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub async fn backup(connection: &ConnectionArgs, command: BackupCommand) -> Result<ExitCode> {
    let client = connection.client()?;
    let follow = |bucket: &str| format!("`meridian backup wait {bucket}` shows the progress.");
    let (now, advice, bucket) = match command {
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
            (client.acknowledge_misses(&bucket), "The list of missed keys is cleared.".to_owned(), bucket)
        }
        BackupCommand::Add { bucket, to, prefix, deletes, overwrite } => {
            let request = BackupRequest { to, prefix: prefix.unwrap_or_default(), deletes, overwrites: overwrite };
            (client.add_backup(&bucket, &request), follow(&bucket), bucket)
        }
        BackupCommand::Verify { bucket } => (client.verify_backups(&bucket), follow(&bucket), bucket),
        BackupCommand::Allow { bucket, to } => {
            let advice = "`meridian backup remove` withdraws the permission.".to_owned();
            (client.allow_backup(&bucket, &BackupQuery { to }), advice, bucket)
        }
        BackupCommand::Remove { bucket, to } => {
            let advice = format!("The backup to {to} has ended. The remote keeps its objects.");
            (client.remove_backup(&bucket, &BackupQuery { to }), advice, bucket)
        }
    };
    let now = now.await?;
    let running = now.backups.iter().map(|to| format!("{bucket} is backed up to {to}.\n"));
    let allowed = now.allowed.iter().map(|to| format!("The owner of {bucket} may replicate to arn:aws:s3:::{to}\n"));
    show(connection, &now, || running.chain(allowed).chain([advice]).collect::<String>())
}

/// The status, with only the backups of `bucket` if one is given.
async fn status(client: &AdminClient, bucket: Option<&str>) -> Result<ReplicationStatus> {
    let mut status = client.replication_status().await?;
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
        let other = (*runner != status.asked).then(|| connection.client_in(runner));
        let (other, mut query) = (other.transpose().with_context(advice)?, BackupKeysQuery::default());
        loop {
            let page = other.as_ref().unwrap_or(asked).backup_keys(bucket, &query).await.with_context(advice)?;
            keys.extend(page.keys);
            query.after = page.next;
            if query.after.is_none() {
                break;
            }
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
    let is_new = match client.show_bucket(bucket).await {
        Err(error) if error.status == Some(http::StatusCode::NOT_FOUND) => true,
        shown => shown.map(|_| false)?,
    };
    if is_new {
        let new = BucketRequest { name: bucket.to_owned(), ..BucketRequest::default() };
        client.create_bucket(&new).await?;
    }
    let (mut all, spinner) = (RestoredPage::default(), ProgressBar::new_spinner());
    let done = |all: &RestoredPage| format!("Restored {} objects ({})", all.restored, short_bytes(all.restored_bytes));
    loop {
        let page = client.restore_backup(bucket, &request).await;
        let mut page = page.with_context(|| format!("{}; repeat the command to go on", done(&all)))?;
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
        client.delete_bucket(bucket).await?;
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
