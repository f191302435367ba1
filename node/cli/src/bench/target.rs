//! The target of a benchmark: an existing cluster, another S3 endpoint, or a temporary cluster. The temporary cluster
//! has one datacenter and is started for the run.

use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use meridian_server::UsageError;
use meridian_server::setup::read_ready;
use meridian_sigv4::{Credentials, SecretKey};
use tempfile::TempDir;
use tokio::process::{Child, Command};

use super::load::Endpoints;
use super::process::{Disk, disk_of};
use crate::arguments::{BenchArgs, ConnectionArgs};
use crate::client::{find_ready, read_ca, tls_config};

/// How long the start of a temporary cluster may take.
const START_TIMEOUT: Duration = Duration::from_secs(60);

pub struct Target {
    /// The name in the report.
    name: &'static str,
    endpoints: Endpoints,
    /// The server's processes, if they are known.
    processes: Vec<u32>,
    hosted: Option<Hosted>,
}

struct Hosted {
    process: Child,
    directory: TempDir,
}

impl Target {
    /// Opens the main target (not the target of `--compare`). With `--self-hosted`, this function starts a temporary
    /// cluster.
    pub async fn open(connection: &ConnectionArgs, args: &BenchArgs) -> Result<Self> {
        let processes = args.server_pid.clone();
        if let Some(endpoint) = &args.s3_endpoint {
            return Ok(Self { processes, ..Self::elsewhere("s3", endpoint, connection)? });
        }
        let (ready, hosted) = if args.self_hosted {
            let (hosted, ready_file) = Hosted::start().await?;
            (read_ready(&ready_file)?, Some(hosted))
        } else {
            (find_ready(connection.ready_file.as_deref())?, None)
        };
        let first = ready.datacenters.first().context("the ready file names no datacenter")?;
        let secret_key = SecretKey::new(ready.secret_key.clone());
        let credentials = Credentials { access_key: ready.access_key.clone(), secret_key };
        let ca_pem = named_ca(connection)?.or_else(|| ready.ca_pem.clone());
        let tls = Arc::new(tls_config(&first.s3, ca_pem.as_deref())?);
        let endpoints = Endpoints { s3: vec![first.s3.clone()], credentials, rest: Some(first.rest.clone()), tls };
        let own = hosted.as_ref().and_then(|hosted| hosted.process.id());
        Ok(Self { name: "meridian", endpoints, processes: own.into_iter().chain(processes).collect(), hosted })
    }

    /// The target to compare with, if any.
    pub fn compared(connection: &ConnectionArgs, args: &BenchArgs) -> Result<Option<Self>> {
        let Some(endpoint) = &args.compare else { return Ok(None) };
        Ok(Some(Self { processes: args.compare_pid.clone(), ..Self::elsewhere("compared", endpoint, connection)? }))
    }

    fn elsewhere(name: &'static str, endpoint: &str, connection: &ConnectionArgs) -> Result<Self> {
        let key = |name: &str| {
            std::env::var(name).map_err(|_| UsageError(format!("another S3 endpoint needs {name} in the environment")))
        };
        let (access_key, secret) = (key("AWS_ACCESS_KEY_ID")?, key("AWS_SECRET_ACCESS_KEY")?);
        let credentials = Credentials { access_key, secret_key: SecretKey::new(secret) };
        let tls = Arc::new(tls_config(endpoint, named_ca(connection)?.as_deref())?);
        let s3 = endpoint.split(',').map(|address| address.trim_end_matches('/').to_owned()).collect();
        let endpoints = Endpoints { s3, credentials, rest: None, tls };
        Ok(Self { name, endpoints, processes: Vec::new(), hosted: None })
    }

    pub fn name(&self) -> &'static str {
        self.name
    }

    pub fn endpoints(&self) -> &Endpoints {
        &self.endpoints
    }

    pub fn processes(&self) -> &[u32] {
        &self.processes
    }

    /// The disk usage of the server, if it was started for the run.
    pub fn disk(&self) -> Result<Option<Disk>> {
        self.hosted.as_ref().map(|hosted| disk_of(hosted.directory.path())).transpose()
    }

    pub async fn close(mut self) {
        if let Some(hosted) = &mut self.hosted {
            let _ = hosted.process.start_kill();
            let _ = hosted.process.wait().await;
        }
    }
}

/// The CA certificates from `--ca-file`.
fn named_ca(connection: &ConnectionArgs) -> Result<Option<String>> {
    connection.ca_file.as_deref().map(read_ca).transpose()
}

impl Hosted {
    async fn start() -> Result<(Self, PathBuf)> {
        let directory = tempfile::tempdir()?;
        let ready_file = directory.path().join("ready-now.json");
        let program = std::env::current_exe().context("find this program")?;
        let mut process = Command::new(program)
            .args(["dev", "--datacenters", "1", "--port-base", &free_port_base()?.to_string(), "--dir"])
            .arg(directory.path().join("cluster"))
            .arg("--ready-file")
            .arg(&ready_file)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .context("start a cluster")?;
        let waited = tokio::time::timeout(START_TIMEOUT, async {
            while !ready_file.exists() {
                if let Some(status) = process.try_wait()? {
                    anyhow::bail!("the cluster exited with {status}");
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            Ok(())
        });
        waited.await.context("the cluster was not ready in time")??;
        Ok((Self { process, directory }, ready_file))
    }
}

/// Finds a base port at which five consecutive ports are free. The ports are below the range that the kernel uses for
/// outgoing connections.
fn free_port_base() -> Result<u16> {
    for base in (10_000..32_000).step_by(100).rev() {
        let free = (0..5).all(|offset| std::net::TcpListener::bind(("127.0.0.1", base + offset)).is_ok());
        if free {
            return Ok(base);
        }
    }
    anyhow::bail!("no free ports between 10000 and 32000")
}
