//! `meridian server`: runs one node from a directory, with settings from options and the environment.

use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Result, bail};
use meridian_server::UsageError;
use meridian_server::setup::single_node::{ServerDirectory, ServerOptions, ServerTls};
use meridian_types::BucketName;

use super::Notice;
use crate::arguments::ConnectionArgs;
use crate::arguments::server::ServerArgs;
use crate::output::{remark, say, say_json};
use crate::signals::StopSignals;

/// MinIO's variables for the access key and the secret key, the older pair last. Each also works with `_FILE`.
const MINIO_KEYS: [[&str; 2]; 2] =
    [["MINIO_ROOT_USER", "MINIO_ROOT_PASSWORD"], ["MINIO_ACCESS_KEY", "MINIO_SECRET_KEY"]];
const MINIO_BUCKETS: &str = "MINIO_DEFAULT_BUCKETS";

/// Runs the node until it receives a signal to stop.
pub async fn server(args: &ServerArgs, connection: &ConnectionArgs) -> Result<ExitCode> {
    let (started, stop) = (Instant::now(), StopSignals::listen()?);
    let (options, buckets) = (options(args, connection)?, buckets(args)?);
    name_unused_variables();
    let directory = ServerDirectory::open(&args.dir, &options)?;
    let mut config = directory.config.clone();
    config.buckets = buckets;
    // Generated keys are printed once, because the output often goes to a log.
    let shows_keys = directory.is_new && options.keys.is_none();
    let greet = || {
        let printed = match connection.json {
            true => say_json(&directory.ready.datacenters[0].nodes[0]),
            false => say(format!(
                "Ready after {:.1} s.\n\n{}",
                started.elapsed().as_secs_f64(),
                welcome(&directory, &args.dir, shows_keys)
            )),
        };
        if let Err(error) = printed {
            tracing::warn!(%error, "the node is running, but its addresses could not be printed");
        }
    };
    super::run_node(config, stop, Notice::UnlessAlone, greet).await
}

fn options(args: &ServerArgs, connection: &ConnectionArgs) -> Result<ServerOptions> {
    let files = args.tls_certificate.clone().zip(args.tls_key.clone());
    let files = files.map(|(certificate, key)| ServerTls::Files { certificate, key, ca: connection.ca_file.clone() });
    let given = args.access_key.clone().zip(args.secret_key.clone());
    Ok(ServerOptions {
        s3: args.address.clone().unwrap_or_default(),
        rest: args.console_address.clone().unwrap_or_default(),
        peers: args.peer_address.clone().unwrap_or_default(),
        public_host: args.public_address.clone(),
        keys: if given.is_some() { given } else { keys_of_minio()? },
        tls: files.or(args.tls.map(|is_on| if is_on { ServerTls::Generated } else { ServerTls::Off })),
        partitions: args.partitions,
    })
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn keys_of_minio() -> Result<Option<(String, String)>> {
    let value = |name: &str| match variable(&format!("{name}_FILE")) {
        None => Ok(variable(name)),
        // A bare name is that of a Docker secret.
        Some(file) => std::fs::read_to_string(Path::new("/run/secrets").join(&file))
            .map(|text| Some(text.trim().to_owned()))
            .map_err(|error| UsageError(format!("{name}_FILE: read {file}: {error}"))),
    };
    for [access, secret] in MINIO_KEYS {
        match (value(access)?, value(secret)?) {
            (Some(access_key), Some(secret_key)) => return Ok(Some((access_key, secret_key))),
            (None, None) => {}
            _ => bail!(UsageError(format!("set both {access} and {secret}, or neither"))),
        }
    }
    Ok(None)
}

fn buckets(args: &ServerArgs) -> Result<Vec<BucketName>> {
    let of_minio = variable(MINIO_BUCKETS).unwrap_or_default();
    let names = of_minio.split([',', ';', ' ']).filter(|name| !name.is_empty());
    let refused = |name: &str, error| {
        let cause = if name.contains(':') { "set its policy with a client".to_owned() } else { error };
        UsageError(format!("{MINIO_BUCKETS}: {name:?} is no bucket name: {cause}"))
    };
    let names = names.map(|name| Ok(name.parse::<BucketName>().map_err(|error| refused(name, error.to_string()))?));
    args.buckets.iter().cloned().map(Ok).chain(names).collect()
}

/// They are not refused, because Kubernetes sets such variables for a Service that is called `minio`.
fn name_unused_variables() {
    let is_used =
        |name: &str| name == MINIO_BUCKETS || MINIO_KEYS.as_flattened().contains(&name.trim_end_matches("_FILE"));
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let unused: Vec<String> = names.filter(|name| name.starts_with("MINIO_") && !is_used(name)).collect();
    if !unused.is_empty() {
        remark(format!("warning: these variables have no effect: {}; see `meridian server --help`", unused.join(", ")));
    }
}

fn welcome(directory: &ServerDirectory, path: &Path, shows_keys: bool) -> String {
    let (ready, member) = (&directory.ready, &directory.config.member);
    let (node, ready_file) = (&ready.datacenters[0].nodes[0], path.join("ready.json"));
    let reach = |address: std::net::SocketAddr| if address.ip().is_unspecified() { " (on all interfaces)" } else { "" };
    let mut lines = vec![
        format!("  S3          {}{}", node.s3, reach(member.s3.bind())),
        format!("  Console     {}/ui{}", node.rest, reach(member.rest.bind())),
    ];
    if shows_keys {
        lines.extend([format!("  Access key  {}", ready.access_key), format!("  Secret key  {}", ready.secret_key)]);
    }
    if directory.config.client_tls.as_ref().is_some_and(|tls| tls.certificate.starts_with(path)) {
        lines.push(format!("  CA          {}", path.join("ca/ca.pem").display()));
    }
    lines.push(format!(
        "\nThe keys are kept in {0}. For commands: export MERIDIAN_READY_FILE={0}",
        ready_file.display()
    ));
    if directory.is_alone() {
        lines.push(
            "One node keeps one copy of each object. `meridian node add` and `meridian dc add` grow it.".to_owned(),
        );
    }
    lines.join("\n")
}
