//! `meridian dc takeover`.

use std::process::ExitCode;

use anyhow::{Context, Result};
use meridian_admin_api::{AdminApi, DatacenterTakeover, TakeoverRequest};

use crate::arguments::ConnectionArgs;
use crate::arguments::datacenters::TakeoverArgs;
use crate::output::{show, table};

/// Fails if a bucket was not taken over.
pub async fn take_over(connection: &ConnectionArgs, args: &TakeoverArgs) -> Result<ExitCode> {
    let TakeoverArgs { name, by, bucket, dry_run } = args.clone();
    let client = match &by {
        Some(by) => connection.client_in(by).with_context(|| format!("find datacenter {by}"))?,
        None => connection.client_beyond(std::slice::from_ref(&name))?,
    };
    let request = TakeoverRequest { name, by, bucket, dry_run };
    let done = client.take_over_datacenter(&request).await?;
    let shown = show(connection, &done, || described(&request, &done))?;
    Ok(if done.buckets.iter().any(|bucket| bucket.error.is_some()) { ExitCode::FAILURE } else { shown })
}

fn described(TakeoverRequest { name, dry_run, .. }: &TakeoverRequest, done: &DatacenterTakeover) -> String {
    if done.buckets.is_empty() {
        return format!("Nothing was changed: {name} is neither the decider nor the home.");
    }
    let outcome = format!("{} {}", done.by, if *dry_run { "would take over" } else { "has taken over" });
    let mut rows = table(&["BUCKET", "AS", "RESULT"]);
    for bucket in &done.buckets {
        let role = if bucket.is_home { "home" } else { "decider" };
        rows.add_row(vec![bucket.name.clone(), role.to_owned(), bucket.error.as_ref().unwrap_or(&outcome).clone()]);
    }
    let risk = match done.is_forced {
        true => format!(
            "{name} does not respond. Stop its clients: until it is connected again, it accepts more writes.\nThe \
             conditional writes that only it has decided will be reverted. Those to a home take effect.\nWhen it \
             returns, review both within a week:\n\n    meridian replication conflicts --review"
        ),
        false => format!("{name} responds, so no write is at risk."),
    };
    format!("{}\n\n{risk}", rows.fitted())
}
