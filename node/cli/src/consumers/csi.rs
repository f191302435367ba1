//! `meridian csi` and `meridian agent`. Both run until they receive a signal to stop.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use meridian_csi::{Agent, AgentConfig, Controller, Node, Socket};
use meridian_env::SystemClock;
use meridian_s3_client::{Api, Signer};
use meridian_server::UsageError;
use meridian_vdisk::{Admin, Host, Nodes, Tuning};

use crate::arguments::ConnectionArgs;
use crate::arguments::csi::{AgentArgs, CsiArgs, SiteArgs};
use crate::client::find_ready;
use crate::output::say;
use crate::signals::StopSignals;

pub async fn csi(connection: &ConnectionArgs, args: &CsiArgs) -> Result<ExitCode> {
    if !args.controller && (args.site.datacenter.is_some() || !args.site.s3.is_empty()) {
        bail!(UsageError("--datacenter and --s3 need --controller; for a node, give them to the agent".to_owned()));
    }
    let clients = args.controller.then(|| connect(connection, &args.site)).transpose()?;
    let controller = clients.map(|(admin, s3)| Controller::new(admin, s3));
    let (socket, mut signals) = (listen(&args.socket)?, StopSignals::listen()?);
    announce(connection, &args.socket)?;
    meridian_csi::serve(socket, controller, args.agent.clone().map(Node::new), signals.received()).await?;
    Ok(ExitCode::SUCCESS)
}

pub async fn agent(connection: &ConnectionArgs, args: &AgentArgs) -> Result<ExitCode> {
    let (admin, s3) = connect(connection, &args.site)?;
    let name = match &args.host {
        Some(name) => name.clone(),
        None => std::fs::read_to_string("/proc/sys/kernel/hostname").context("read the host name")?.trim().to_owned(),
    };
    let host = Host {
        admin: Admin::new(admin),
        nodes: Nodes::new(s3.endpoints(), s3.http().clone(), s3.signer().clone()),
        name,
        memory_bytes: usize::from(args.memory_mib) << 20,
        tuning: Tuning::default(),
    };
    // The processes inherit keys through the environment.
    let given = [
        ("--ready-file", connection.ready_file.as_ref().map(OsString::from)),
        ("--endpoint", connection.endpoint.as_ref().map(OsString::from)),
        ("--ca-file", connection.ca_file.as_ref().map(OsString::from)),
        ("--datacenter", args.site.datacenter.as_ref().map(OsString::from)),
    ];
    let given = given.into_iter().chain(s3.endpoints().iter().map(|url| ("--s3", Some(OsString::from(url)))));
    let options = given.filter_map(|(option, value)| Some([OsString::from(option), value?])).flatten().collect();
    let config = AgentConfig { host, program: std::env::current_exe().context("find this program")?, options };
    let (agent, mut signals) = (Agent::new(listen(&args.socket)?, config)?, StopSignals::listen()?);
    announce(connection, &args.socket)?;
    agent.serve(signals.received()).await?;
    Ok(ExitCode::SUCCESS)
}

/// The clients for the REST ports and the S3 ports of one datacenter.
fn connect(connection: &ConnectionArgs, site: &SiteArgs) -> Result<(Api, Api)> {
    let admin = match &site.datacenter {
        Some(_) if connection.endpoint.is_some() => bail!(UsageError("give --datacenter or --endpoint".to_owned())),
        Some(name) => connection.client_in(name)?.api().clone(),
        None => connection.client_of_first()?.api().clone(),
    };
    let mut addresses = site.s3.clone();
    if addresses.is_empty()
        && let Ok(ready) = find_ready(connection.ready_file.as_deref())
    {
        let nodes = ready.datacenters.iter().flat_map(|datacenter| &datacenter.nodes);
        addresses.extend(nodes.filter(|node| admin.endpoints().contains(&node.rest)).map(|node| node.s3.clone()));
    }
    if addresses.is_empty() {
        bail!(UsageError("--endpoint needs --s3 with an S3 address of the same datacenter".to_owned()));
    }
    let signer = Signer::for_s3(admin.signer().credentials().clone(), Arc::new(SystemClock::new()));
    let s3 = Api::new(addresses, admin.http().clone(), signer);
    Ok((admin, s3))
}

fn listen(path: &Path) -> Result<Socket> {
    Socket::bind(path).with_context(|| format!("listen at {}", path.display()))
}

fn announce(connection: &ConnectionArgs, path: &Path) -> Result<bool> {
    let path = path.display().to_string();
    if connection.json { say(serde_json::json!({ "socket": path })) } else { say(format!("listening: {path}")) }
}
