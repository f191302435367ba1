//! `meridian server`: runs one node from its directories, with settings from options and the environment.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::Result;
use meridian_env::disk::{check_responds, leave_out_silent};
use meridian_env::simulation::is_simulated;
use meridian_env::{Drives, local_disk};
use meridian_server::setup::returning::renew_ready_keys;
use meridian_server::setup::single_node::{ServerDirectory, ServerOptions, ServerTls};

use super::minio_environment::MinioEnvironment;
use super::{Notice, restart};
use crate::arguments::ConnectionArgs;
use crate::arguments::server::ServerArgs;
use crate::output::{remark, say, say_json};
use crate::signals::StopSignals;

/// Runs the node until it receives a signal to stop.
pub async fn server(args: &ServerArgs, connection: &ConnectionArgs) -> Result<ExitCode> {
    super::stand_in::take_over().await?;
    let (started, stop) = (Instant::now(), StopSignals::listen()?);
    let minio = MinioEnvironment::read()?;
    let unused = minio.check(args)?;
    let options = options(args, connection, &minio)?;
    let buckets = [args.buckets.clone(), minio.buckets()?].concat();
    let domains = minio.domains()?;
    if !unused.is_empty() {
        remark(format!("warning: these variables have no effect: {}; see `meridian server --help`", unused.join(", ")));
    }
    let directories = minio.directories(args)?;
    let earlier = restart::earlier_disks();
    if directories.len() + earlier.len() > 1 && !is_simulated() {
        leave_out_silent(&[directories.as_slice(), &earlier].concat(), restart::silent_rounds());
    }
    let directory = ServerDirectory::open_all(&directories, &earlier, &options)?;
    let root = &directory.config.server.as_ref().map_or(&directories[0], |server| &server.root).clone();
    // A path is printed as it was given.
    let root = directories.iter().find(|it| std::path::absolute(it).is_ok_and(|it| it == *root)).unwrap_or(root);
    if directory.awaits_cluster {
        return learn_cluster(directory, root, stop).await;
    }
    let mut config = directory.config.clone();
    config.buckets = buckets;
    config.s3.domains.extend(domains);
    config.s3.public_url = config.s3.public_url.or_else(|| public_url(&directory));
    // Generated keys are printed once, because the output often goes to a log.
    let shows_keys = directory.is_new && options.keys.is_none();
    let greet = || {
        if let Err(error) = renew_ready_keys(root, &directory.config) {
            tracing::warn!(%error, "ready.json may have keys that a rotation has replaced");
        }
        let printed = match connection.json {
            true => say_json(&directory.ready.datacenters[0].nodes[0]),
            false => say(format!(
                "Ready after {:.1} s.\n\n{}",
                started.elapsed().as_secs_f64(),
                welcome(&directory, root, &directories, shows_keys)
            )),
        };
        if let Err(error) = printed {
            tracing::warn!(%error, "the node is running, but its addresses could not be printed");
        }
    };
    super::run_node(config, stop, Notice::UnlessAlone, greet).await
}

/// Waits until a node of the cluster calls, completes the directory, and starts again.
async fn learn_cluster(directory: ServerDirectory, path: &Path, mut stop: StopSignals) -> Result<ExitCode> {
    remark(format!(
        "{} has the keys of a cluster but no data, so it begins no new store. It waits until a node of that cluster \
         calls it at {}: give --address and --peer-address as before. To begin an empty store with these keys, create \
         the file {} and start again",
        path.display(),
        directory.config.member.grpc,
        directory.config.bootstrap_mark.display()
    ));
    let said = tokio::select! {
        said = meridian_server::node::await_introduction(&directory.config) => said?,
        () = stop.received() => return Ok(ExitCode::SUCCESS),
    };
    directory.adopt(path, &said)?;
    restart::again(Vec::new(), &mut stop).await
}

fn options(args: &ServerArgs, connection: &ConnectionArgs, minio: &MinioEnvironment) -> Result<ServerOptions> {
    let files = args.tls_certificate.clone().zip(args.tls_key.clone());
    let files = files.map(|(certificate, key)| ServerTls::Files { certificate, key, ca: connection.ca_file.clone() });
    let given = args.access_key.clone().zip(args.secret_key.clone());
    Ok(ServerOptions {
        s3: args.address.clone().unwrap_or_default(),
        rest: args.console_address.clone().unwrap_or_default(),
        peers: args.peer_address.clone().unwrap_or_default(),
        public_host: args.public_address.clone(),
        keys: if given.is_some() { given } else { minio.keys()? },
        tls: files.or(args.tls.map(|is_on| if is_on { ServerTls::Generated } else { ServerTls::Off })),
        partitions: args.partitions,
    })
}

/// The URL of the S3 port, if this or an earlier start had `--public-address`.
fn public_url(directory: &ServerDirectory) -> Option<String> {
    let member = &directory.config.member;
    let mut nodes = directory.ready.datacenters.iter().flat_map(|datacenter| &datacenter.nodes);
    let url = &nodes.find(|node| node.name == member.name.as_str())?.s3;
    (!url.ends_with(&format!("://{}", member.s3.reachable()))).then(|| url.clone())
}

fn welcome(directory: &ServerDirectory, path: &Path, directories: &[PathBuf], shows_keys: bool) -> String {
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
        lines.push(format!("{}`meridian node add` and `meridian dc add` grow the store.", protection(directories)));
    }
    lines.join("\n")
}

/// What the directories of a single node survive.
fn protection(directories: &[PathBuf]) -> &'static str {
    if directories.iter().any(|directory| check_responds(directory).is_err() || !directory.join("ready.json").exists())
    {
        return "Notice: not all directories are in use; see `meridian disk list` and `meridian status`.\n";
    }
    let drives: Vec<Drives> = directories.iter().map(|directory| local_disk().drives(directory)).collect();
    let domains = Drives::domains(&drives.iter().collect::<Vec<_>>());
    match domains.len() {
        1 => "The store is on one node, and needs two drives to survive the loss of one.\n",
        _ if domains.iter().all(|domain| *domain == 0) => {
            "Notice: all directories are on one drive, whose loss takes everything. Give each a drive of its own.\n"
        }
        _ => "The node keeps everything on two drives.\n",
    }
}
