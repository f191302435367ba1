//! A private network for a test, in which one node can be partitioned from the others. TCP and gossip packets between
//! this node and the others are dropped, while clients can still reach both sides.
//!
//! The test runs itself again inside a network namespace (unshare). There the test may set packet filters (iptables).
//! The filters do not affect processes outside the namespace, and are removed together with the namespace. All nodes
//! have the same IP address. So the node to be partitioned runs under its own Unix group id, and the filters recognise
//! its packets by that id.
//!
//! Invariant: no filter is set outside of such a namespace.

use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};

use crate::cluster::Cluster;
use crate::machine::{Lacking, run, skipped};

/// This environment variable is set for a test that runs in its own network.
const INSIDE: &str = "MERIDIAN_OWN_NETWORK";
/// The Unix group id of the partitioned node's process. No other process of the test has this id.
const GROUP: &str = "47113";

/// Returns whether the calling test should continue. Inside the namespace, this function returns true. Outside, the
/// function runs the test again in a new namespace and returns false. If this machine does not support namespaces, the
/// function reports the test as skipped and returns false.
///
/// # Errors
/// The test failed inside the namespace.
pub fn in_own_network() -> Result<bool> {
    if std::env::var_os(INSIDE).is_some() {
        return Ok(true);
    }
    let thread = std::thread::current();
    let test = thread.name().context("the thread of a test has the name of the test")?;
    if let Err(why) = check() {
        skipped(test, &why);
        return Ok(false);
    }
    let program = std::env::current_exe()?;
    let ran = Command::new("unshare")
        .args(["--net", "sh", "-c", "PATH=$PATH:/usr/sbin:/sbin ip link set lo up && exec \"$@\"", "sh"])
        .arg(program)
        .args(["--exact", test, "--nocapture"])
        .env(INSIDE, "1")
        .stderr(Stdio::inherit())
        .output()?;
    // The test binary also succeeds if the name matches no test, so check that one test has passed.
    let output = String::from_utf8_lossy(&ran.stdout);
    ensure!(ran.status.success() && output.contains(" 1 passed"), "{test} failed in its network namespace:\n{output}");
    Ok(false)
}

/// Checks that this machine supports network namespaces, packet filters by group id, and `setpriv`.
fn check() -> Result<(), Lacking> {
    let rule = "iptables -w 5 -A OUTPUT -o lo -p tcp -m multiport --dports 1,2 -m owner --gid-owner";
    let tried = format!("ip link set lo up && {rule} {GROUP} -j DROP && setpriv --regid {GROUP} --clear-groups true");
    run("unshare", &["--net", "sh", "-c", &tried]).map(drop)
}

/// The command prefix that starts a node under the group id `GROUP`, so that `Parting` can isolate it.
pub fn parting_wrapper() -> Vec<String> {
    ["setpriv", "--regid", GROUP, "--clear-groups"].map(str::to_owned).into()
}

/// A network partition between one node and the other nodes of its datacenter. That node must be started with the
/// prefix from `parting_wrapper`.
pub struct Parting {
    /// The TCP and UDP ports for traffic between nodes. `own` has the ports of the isolated node, and `others` has the
    /// ports of all other nodes.
    own: Ports,
    others: Ports,
}

#[derive(Default)]
struct Ports {
    tcp: Vec<String>,
    udp: Vec<String>,
}

impl Parting {
    /// # Errors
    /// The test does not run in its own network namespace, or the node's configuration can't be read.
    pub fn of(cluster: &Cluster, node: &str) -> Result<Self> {
        ensure!(std::env::var_os(INSIDE).is_some(), "packet filters must not be set outside the test's namespace");
        let path = cluster.node_directory(node).join("node.toml");
        let file: toml::Table = toml::from_str(&std::fs::read_to_string(path)?)?;
        let (mut own, mut others) = (Ports::default(), Ports::default());
        let datacenters = file.get("datacenter").and_then(toml::Value::as_array).context("datacenters")?;
        for entry in datacenters.iter().filter_map(|datacenter| datacenter.get("node")?.as_array()).flatten() {
            let text = |field: &str| entry.get(field).and_then(toml::Value::as_str).context("a node's address");
            let port = |field: &str| -> Result<String> {
                Ok(text(field)?.rsplit_once(':').context("an address has a port")?.1.to_owned())
            };
            let ports = if text("name")? == node { &mut own } else { &mut others };
            ports.tcp.extend([port("grpc")?, port("bulk")?]);
            ports.udp.push(port("gossip")?);
        }
        ensure!(!own.tcp.is_empty() && !others.tcp.is_empty(), "{node} or the other nodes are missing in node.toml");
        Ok(Self { own, others })
    }

    /// Blocks all traffic between the node and the others.
    ///
    /// # Errors
    /// A filter can't be set.
    pub fn cut(&self) -> Result<()> {
        let Self { own, others } = self;
        drop_packets("tcp", "--dports", &others.tcp, &["--gid-owner", GROUP])?;
        drop_packets("udp", "--dports", &others.udp, &["--gid-owner", GROUP])?;
        // Drop the node's responses to the other nodes, and the requests that the other nodes send to it.
        drop_packets("tcp", "--sports", &own.tcp, &["--gid-owner", GROUP])?;
        drop_packets("tcp", "--dports", &own.tcp, &["!", "--gid-owner", GROUP])?;
        drop_packets("udp", "--dports", &own.udp, &["!", "--gid-owner", GROUP])
    }

    /// Removes the packet filters that `cut` has set.
    ///
    /// # Errors
    /// The filters can't be removed.
    pub fn heal(&self) -> Result<()> {
        iptables(&["-F", "OUTPUT"])
    }
}

fn drop_packets(protocol: &str, side: &str, ports: &[String], owner: &[&str]) -> Result<()> {
    let ports = ports.join(",");
    let rule = ["-A", "OUTPUT", "-o", "lo", "-p", protocol, "-m", "multiport", side, &ports, "-m", "owner"];
    iptables(&[&rule[..], owner, &["-j", "DROP"]].concat())
}

fn iptables(words: &[&str]) -> Result<()> {
    match run("iptables", &[&["-w", "5"], words].concat()) {
        Ok(_) => Ok(()),
        Err(why) => bail!("{why}"),
    }
}
