//! `meridian operator`: the Kubernetes operator for buckets and access keys.

use std::process::ExitCode;

use anyhow::{Context, Result};
use meridian_operator::{ClusterName, SecretConfig};
use meridian_s3_client::Api;
use meridian_server::UsageError;

use crate::arguments::ConnectionArgs;
use crate::arguments::operator::OperatorArgs;
use crate::client::read_ca;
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
