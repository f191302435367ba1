//! The checker of `commands-ask-first`. An operator tries to give up a node or a disk that is intact but absent, and
//! leaves out the option that accepts a loss. The command may refuse. If it acts, every object must still be readable.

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
