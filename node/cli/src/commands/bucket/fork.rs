//! `meridian bucket fork`, and what `meridian bucket show` says about a fork.

use std::process::ExitCode;

use anyhow::Result;
use meridian_admin_api::{AdminApi, BucketInfo, ForkRequest};
use meridian_admin_client::AdminClient;

use crate::arguments::ConnectionArgs;
use crate::commands::inspect::time_of;
use crate::output::show;

pub async fn fork(
    connection: &ConnectionArgs,
    client: &AdminClient,
    parent: &str,
    request: ForkRequest,
) -> Result<ExitCode> {
    let bucket = client.fork_bucket(parent, &request).await?;
    show(connection, &bucket, || format!("Created bucket {}.{}", bucket.name, origin(&bucket)))
}

/// A further paragraph for a fork; empty for an ordinary bucket.
pub fn origin(bucket: &BucketInfo) -> String {
    let Some(fork) = &bucket.fork else { return String::new() };
    let state = match fork.inherits {
        true => "Its size and its quota do not count the objects that it inherits.",
        false => "It inherits nothing any more.",
    };
    let clash = match fork.requested_name == bucket.name {
        true => String::new(),
        false => format!("\nIt was created as {}, but another bucket got that name.", fork.requested_name),
    };
    format!("\n\nIt is a fork of {} at {}. {state}{clash}", fork.parent, time_of(fork.moment_unix_ms))
}
