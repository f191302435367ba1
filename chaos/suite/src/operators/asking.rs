//! The checker of `commands-ask-first`. An operator tries to give up a node or a disk that is intact but absent, and
//! leaves out the option that accepts a loss. The command may refuse. If it acts, every object must still be readable.
//! Another operator asks `node can-stop` before each restart.

use std::rc::Rc;

use anyhow::Result;
use tokio::time::{sleep, timeout};

use super::{DETECTION_TIME, Operator};
use crate::cluster::EVENTUALLY;
use crate::data_disks::DataDisks;
use crate::journal::check;
use crate::testbed::Stop;

impl Operator<'_> {
    pub(super) async fn give_up_intact(&mut self) -> Result<()> {
        let cluster = self.cluster;
        let archive = &self.workloads.archive;
        let node = Rc::clone(&self.node);
        let name = &node.machine.name;
        let site = self.inside();
        let line;
        if site.len() >= 3 && (cluster.testbed.simulator().is_none() || self.random.chance(700)) {
            let stopped = [Rc::clone(&node)];
            archive.add_witnesses(cluster, &site).await;
            cluster.hold(&stopped, Stop::Clean).await?;
            sleep(DETECTION_TIME).await;
            line = format!("node replace {name} {}", self.new_node_name());
            if self.acts(&line).await? {
                cluster.retire(&stopped).await?;
                cluster.adopt_new_nodes()?;
            }
            cluster.release(&stopped);
        } else {
            let disks = DataDisks(cluster, &node);
            let path = disks.fullest().await?;
            archive.add_witnesses(cluster, &site).await;
            disks.add().await?;
            disks.unplug(&path).await?;
            line = format!("disk remove {name} {path} --lost");
            if !self.acts(&line).await? {
                disks.plug_in(&path).await?;
            }
        }
        let after = format!("`{line}` was run");
        archive.expect(cluster, &self.inside()[0], "commands-ask-first", &after, |_| true).await
    }

    /// Restarts the nodes of a datacenter, each as soon as `node can-stop` allows it. Unless that names something that
    /// will be interrupted, the others must serve without the node.
    pub(super) async fn restart_when_allowed(&mut self) -> Result<()> {
        let cluster = self.cluster;
        let archive = &self.workloads.archive;
        let site = self.inside();
        for (node, sibling) in site.iter().zip(site.iter().cycle().skip(1)) {
            let line = format!("node can-stop {}", node.machine.name);
            let ask = async || {
                let verdict = cluster.command_json(sibling, &line).await;
                if verdict["can_stop"] == true { Ok(verdict) } else { Err(format!("`{line}`: {verdict}")) }
            };
            let verdict = cluster.eventually("C17", "", ask).await?;
            let stopped = std::slice::from_ref(node);
            cluster.hold(stopped, Stop::Clean).await?;
            if verdict["interrupts"].as_array().is_none_or(Vec::is_empty) {
                let after = format!("`{line}` has agreed");
                archive.expect_write(cluster, sibling, "C29", &after).await?;
                archive.expect(cluster, sibling, "C29", &after, |_| true).await?;
            }
            cluster.release(stopped);
        }
        Ok(())
    }

    /// Runs a command once, and returns whether it has succeeded.
    async fn acts(&self, line: &str) -> Result<bool> {
        let cluster = self.cluster;
        let outcome = timeout(EVENTUALLY, cluster.command(None, line)).await;
        cluster.note(format!("`{line}`: {outcome:?}"));
        check!(cluster, "commands-ask-first", "", outcome.is_ok(), "`{line}` neither acts nor refuses");
        let has_acted = matches!(outcome, Ok(Ok(_)));
        cluster.journal.count(if has_acted { "command gave something up" } else { "command refused to give up" });
        Ok(has_acted)
    }
}
