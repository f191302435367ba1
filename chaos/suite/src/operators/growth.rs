//! The operator who gives a cluster further machines, as docs/one-node.md and docs/resize.md say.

use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use meridian_simulator::Link;
use tokio::time::sleep;

use super::Operator;
use crate::cluster::Node;

impl Operator<'_> {
    /// Adds nodes and datacenters to a server, in any order, until it has the shape of its settings.
    pub(super) async fn grow(&mut self, pause: Duration) -> Result<()> {
        let cluster = self.cluster;
        let settings = &cluster.settings;
        let node = |index: u64| format!("node add dc-a-{} --rack rack-{}", index + 1, index % settings.racks + 1);
        let mut lines: Vec<String> = (1..settings.nodes).map(node).collect();
        for letter in ('b'..='z').take(settings.datacenters as usize - 1) {
            let line = format!("dc add dc-{letter} --nodes {} --racks {}", settings.nodes, settings.racks);
            lines.insert(self.random.index(lines.len() + 1), line);
        }
        for (place, line) in lines.iter().enumerate() {
            if place > 0 && self.random.chance(700) {
                self.run(cluster.nodes().last().map(Rc::as_ref), "ready").await?;
                sleep(pause / lines.len() as u32).await;
            }
            self.add(line).await?;
        }
        Ok(())
    }

    /// Runs a command that adds nodes, and starts them. Their links are often slow at first: a run has so little data
    /// that its copies would otherwise take no time.
    pub(super) async fn add(&mut self, line: &str) -> Result<()> {
        let cluster = self.cluster;
        let before = cluster.nodes();
        self.run(None, line).await?;
        cluster.adopt_new_nodes()?;
        if self.random.chance(500) {
            cluster.journal.count("fault SlowNewNodes");
            let slow = Link { us_per_byte: 8 << self.random.below(4), ..Link::default() };
            let lasts = Duration::from_secs(self.random.between(10, 90));
            cluster.impair_for(&cluster.nodes_except(&before), slow, lasts)?;
        }
        Ok(())
    }

    /// Moves a node to a new machine, and switches the old one off when it is empty.
    pub(super) async fn replace_running_node(&mut self) -> Result<()> {
        let old = Rc::clone(&self.node);
        self.add(&format!("node replace {} {}", old.machine.name, self.new_node_name())).await?;
        self.run(self.inside().last().map(Rc::as_ref), &format!("node remove {}", old.machine.name)).await?;
        self.cluster.retire(&[old]).await
    }

    /// Replaces a node that is destroyed.
    pub(super) async fn replace_lost(&mut self, lost: &Node) -> Result<()> {
        self.accepts_loss = true;
        self.add(&format!("node replace {} {}", lost.machine.name, self.new_node_name())).await
    }
}
