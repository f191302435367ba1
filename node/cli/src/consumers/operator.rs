//! `meridian operator`: the Kubernetes operator for buckets and access keys. And `meridian updater`, which shares its
//! client of Kubernetes.

use std::process::ExitCode;

use anyhow::{Context, Result};
use meridian_operator::{ClusterName, SecretConfig, Updater};
use meridian_s3_client::Api;
use meridian_server::UsageError;

use crate::arguments::ConnectionArgs;
use crate::arguments::operator::{OperatorArgs, UpdaterArgs};
use crate::client::{http_client, read_ca};
use crate::signals::StopSignals;

/// Runs until a signal to stop.
pub async fn operator(connection: &ConnectionArgs, args: OperatorArgs) -> Result<ExitCode> {
    let name = args.cluster_name.parse::<ClusterName>();
    let name =
        name.map_err(|advice| UsageError(format!("invalid --cluster-name '{}': {advice}", args.cluster_name)))?;
    // Another datacenter might not know a new key yet, and so report it as revoked.
    let api = connection.client_of_first()?.api().clone();
    let api = Api::new([api.endpoints(), args.fallback.as_slice()].concat(), api.http().clone(), api.signer().clone());
    let secrets = SecretConfig { s3_url: args.s3, ca_pem: args.s3_ca_file.as_deref().map(read_ca).transpose()? };
    let mut signals = StopSignals::listen()?;
    tokio::select! {
        ended = Box::pin(meridian_operator::run(api, name, secrets)) => {
            ended.context("list Buckets and AccessKeys; is the Helm chart installed with operator.enabled?")?;
        }
        () = signals.received() => {}
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs until a signal to stop.
pub async fn updater(connection: &ConnectionArgs, args: UpdaterArgs) -> Result<ExitCode> {
    // The file follows its Secret, which changes when the certificates are rotated.
    let connect = || http_client(&args.address, connection.ca_file.as_deref().map(read_ca).transpose()?.as_deref());
    connect()?;
    let connect = || connect().map_err(|error| format!("{error:#}"));
    let updater = Updater { selector: &args.selector, address: &args.address, connect: &connect };
    let mut signals = StopSignals::listen()?;
    tokio::select! {
        ended = Box::pin(updater.run()) => ended.context("list the StatefulSets of the Helm release")?,
        () = signals.received() => {}
    }
    Ok(ExitCode::SUCCESS)
}
