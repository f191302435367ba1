//! `meridian dev`: runs a whole cluster in one process. The nodes use sockets, raft, gossip, mTLS and RocksDB in the
//! same way as `meridian node`. The nodes share nothing except the block cache and the write-buffer budget of RocksDB.

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use futures::future::try_join_all;
use meridian_server::UsageError;
use meridian_server::config::{BlobAuthSetting, LimitsSection, NodeConfig, RestSection};
use meridian_server::node::{ProcessMemory, RunningNode};
use meridian_server::private_files::{self, write_atomically};
use meridian_server::setup::sites::EqualSites;
use meridian_server::setup::{ClusterPlan, ReadyFile, node_files, read_ready};

use super::panic_if_requested;
use super::restart::Restart;
use crate::arguments::DevArgs;
use crate::client::development_directory;
use crate::output::{remark, say};
use crate::running::restart;
use crate::signals::StopSignals;

/// How long to wait for all datacenters to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The flush interval of bucket access logs. It is short, so that a user who tries the feature sees log objects soon.
const BUCKET_LOGS_SECONDS: u64 = 5;

/// Runs the cluster until it receives a signal to stop.
pub async fn dev(args: &DevArgs, ready_file: Option<&Path>) -> Result<ExitCode> {
    super::stand_in::take_over().await?;
    let started = Instant::now();
    let mut stop = StopSignals::listen()?;
    let directory = args.dir.clone().unwrap_or_else(development_directory);
    let ready = open_or_create(args, &directory)?;
    let mut configs: Vec<NodeConfig> =
        node_files(&directory)?.iter().map(|path| Ok(NodeConfig::load(path)?)).collect::<Result<_>>()?;
    for config in &mut configs {
        config.lifecycle.day_seconds = args.lifecycle_day_seconds.unwrap_or(config.lifecycle.day_seconds);
        config.encryption.make_keys = true;
        // Clients may send their encryption keys (SSE-C) without TLS here, because the cluster listens only on this
        // machine.
        config.encryption.customer_keys_over_http = !args.tls;
        // This enables virtual-host style (`BUCKET.localhost`), since systems resolve such names to loopback.
        config.s3.domains.push("localhost".to_owned());
        config.s3.bucket_logs_seconds = BUCKET_LOGS_SECONDS;
    }
    let memory = ProcessMemory::new(&configs[0].limits);
    let restart = Restart::new(configs.iter().map(|config| config.data.clone()).collect());
    remark(format!("Starting {} datacenters from {} ...", ready.datacenters.len(), directory.display()));
    let starting = try_join_all(configs.into_iter().map(|config| RunningNode::start(config, memory.clone())));
    let nodes = tokio::select! {
        nodes = starting => nodes?,
        // It is safe to interrupt the start here, just as it is safe to kill the process. The next start continues the
        // work.
        () = stop.received() => return Ok(ExitCode::SUCCESS),
    };
    let all_ready = async {
        for node in &nodes {
            node.wait_ready().await;
        }
    };
    let is_ready = tokio::select! {
        ready = tokio::time::timeout(READY_TIMEOUT, all_ready) => {
            ready.with_context(|| {
                let missing: Vec<String> = nodes.iter().filter_map(RunningNode::not_ready).collect();
                format!("the datacenters were not ready within {} s: {}", READY_TIMEOUT.as_secs(), missing.join("; "))
            })?;
            true
        }
        () = stop.received() => false,
    };
    if is_ready {
        if let Some(path) = args.ready_file.as_deref().or(ready_file) {
            write_atomically(path, &serde_json::to_vec_pretty(&ready)?)?;
        }
        if let Err(error) = say(welcome(&ready, &directory, started.elapsed())) {
            tracing::warn!(%error, "the cluster is running, but its addresses could not be printed");
        }
        panic_if_requested(&nodes[0]);
        let is_needed = tokio::select! {
            () = restart.needed(&nodes) => true,
            () = stop.received() => false,
        };
        if is_needed {
            return restart::again(nodes, &mut stop).await;
        }
    }
    remark("Stopping ...");
    for node in nodes {
        node.stop().await;
    }
    Ok(ExitCode::SUCCESS)
}

fn open_or_create(args: &DevArgs, directory: &Path) -> Result<ReadyFile> {
    let stored = directory.join("ready.json");
    if stored.exists() {
        let ready = read_ready(&stored)?;
        let requested = flags(args.datacenters, args.nodes, args.port_base, args.tls);
        let made_with = made_with(&ready);
        if made_with != requested {
            let directory = directory.display();
            bail!(UsageError(format!(
                "{directory} was made with {made_with}; use the same options, or choose another --dir"
            )));
        }
        for name in ready.datacenters.iter().map(|datacenter| datacenter.name.as_str()).chain(["ca"]) {
            private_files::tighten(&directory.join(name));
        }
        return Ok(ready);
    }
    let sites = EqualSites::numbered(args.datacenters, args.nodes, args.racks, "127.0.0.1").and_then(|it| it.sites());
    let plan = ClusterPlan {
        disks: Vec::new(),
        directory: directory.to_owned(),
        name: "dev".into(),
        sites: sites.map_err(|error| UsageError(error.to_string()))?,
        port_base: args.port_base,
        partitions: args.partitions,
        code: None,
        wan_address: None,
        public_address: None,
        limits: LimitsSection::default(),
        // Blob writes need no token here, because the cluster binds only to loopback and blob ids (fids) can't be
        // guessed: each contains a secret number, the cookie.
        rest: RestSection { blob_auth: BlobAuthSetting::Open, bucket_metrics: true, webdav: None },
        tls: args.tls,
    };
    plan.write()
}

fn flags(datacenters: u16, nodes: u16, port_base: u16, tls: bool) -> String {
    let tls = if tls { " --tls" } else { "" };
    format!("--datacenters {datacenters} --nodes {nodes} --port-base {port_base}{tls}")
}

/// Returns the options of `meridian dev` with which the cluster was created. These options can't be changed later.
fn made_with(ready: &ReadyFile) -> String {
    let first = ready.datacenters.first();
    let port_base = first.and_then(|dc| dc.s3.rsplit(':').next()?.parse().ok()).unwrap_or(0);
    let nodes = first.map_or(0, |dc| dc.nodes.len() as u16);
    flags(ready.datacenters.len() as u16, nodes, port_base, ready.ca_pem.is_some())
}

fn welcome(ready: &ReadyFile, directory: &Path, elapsed: Duration) -> String {
    let endpoints = ready.datacenters.iter().map(|dc| format!("  {}   S3 {}   REST {}\n", dc.name, dc.s3, dc.rest));
    let endpoints: String = endpoints.collect();
    let ca_file = directory.join("ca/ca.pem");
    let (mut cacert, mut bundle) = (String::new(), String::new());
    if ready.ca_pem.is_some() {
        cacert = format!(" --cacert {}", ca_file.display());
        bundle = format!(" AWS_CA_BUNDLE={}", ca_file.display());
    }
    let first = &ready.datacenters[0];
    let last = ready.datacenters.last().expect("a cluster has a datacenter");
    let curl = |region: &str| {
        let keys = format!("{}:{}", ready.access_key, ready.secret_key);
        format!(
            "curl -fsS{cacert} --aws-sigv4 aws:amz:{region}:s3 -u {keys} -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD'"
        )
    };
    let keep = directory.display();
    let [write, read] = [curl(&first.region), curl(&last.region).replace("-fsS", "-fs")];
    let (access_key, secret_key) = (&ready.access_key, &ready.secret_key);
    [
        format!("Ready after {:.1} s.\n\n{endpoints}\nConsole: {}/ui\n", elapsed.as_secs_f64(), first.rest),
        format!(
            "Try it: write in {}, read in {} (Ctrl-C stops the cluster; its data stays in {keep}):\n",
            first.name, last.name
        ),
        format!("  {write} -X PUT {}/hello", first.s3),
        format!("  {write} -X PUT --data-binary 'one write crosses' {}/hello/world", first.s3),
        format!("  {read} --retry 5 --retry-all-errors {}/hello/world\n", last.s3),
        "Or with any S3 client:\n".to_owned(),
        format!("  export AWS_ACCESS_KEY_ID={access_key} AWS_SECRET_ACCESS_KEY={secret_key}{bundle}"),
        format!("  aws --endpoint-url {} s3 ls\n", first.s3),
    ]
    .join("\n")
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::arguments::{Cli, Command};

    #[test]
    fn a_cluster_must_be_restarted_with_its_original_options() {
        let directory = tempfile::tempdir().unwrap();
        let open = |words: &[&str]| {
            let Command::Dev(args) = Cli::parse_from(["meridian", "dev"].iter().chain(words)).command else {
                panic!("the arguments were not parsed as `meridian dev`");
            };
            open_or_create(&args, directory.path()).map(drop).map_err(|error| error.to_string())
        };
        open(&["--nodes", "2", "--tls"]).unwrap();
        open(&["--nodes", "2", "--tls"]).unwrap();
        let refused = open(&[]).unwrap_err();
        assert!(refused.contains("--datacenters 3 --nodes 2 --port-base 9000 --tls"), "{refused}");
        assert!(open(&["--nodes", "2", "--tls", "--port-base", "9001"]).is_err());
    }
}
