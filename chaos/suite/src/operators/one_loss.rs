//! The checker of `green-survives-one-loss`. It waits until `status` exits with 0, destroys one disk or node at once,
//! reads and writes, and only then repairs the hardware as docs/troubleshooting.md says.
//!
//! Invariant: what it expects follows from the number of nodes and disks alone, never from a setting.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::time::sleep;

use super::{DETECTION_TIME, Operator};
use crate::cluster::{EVENTUALLY, Node};
use crate::data_disks::DataDisks;
use crate::plan::pick;
use crate::protection::recovery_command;
use crate::testbed::DiskChange;
use crate::workloads::Kept;

const RULE: &str = "green-survives-one-loss";
/// The first pause between two runs of `status`.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What is destroyed of a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    Everything,
    /// The disk of the data directory, and the machine stops.
    MetadataDisk,
    /// It fails while the node runs.
    Disk(String),
}

impl Operator<'_> {
    pub(super) async fn destroy_one(&mut self, pause: Duration) -> Result<()> {
        let cluster = self.cluster;
        let archive = &self.workloads.archive;
        // A status is most likely to be green too early while the newest node can't stand in for a sibling yet.
        if let Some(newest) = cluster.nodes().pop().filter(|_| self.random.chance(700)) {
            let site = cluster.nodes_of(&newest.datacenter);
            self.node = Rc::clone(pick(&mut self.random, &site[..(site.len() - 1).max(1)]));
        }
        let victim = Rc::clone(&self.node);
        let site = self.inside();
        let Some(part) = self.choose_part().await? else { return Ok(()) };
        let left = if part == Part::MetadataDisk { DataDisks(cluster, &victim).added().await? } else { Vec::new() };
        let asked = Rc::clone(pick(&mut self.random, &site));
        // If it never is, the end of the round finds that.
        if !self.becomes_green(&asked).await {
            return Ok(());
        }
        cluster.note(format!("the status of {} is green", asked.machine.name));
        let mut cut = None;
        if !self.outside().is_empty() && self.random.chance(400) {
            cluster.note(format!("{} is cut off", victim.datacenter.name));
            cut = Some(cluster.cut_off(&site)?);
            sleep(pause / 2).await;
            archive.add_witnesses(cluster, &site).await;
        }
        let loss = format!("the status was green, {part:?} of {} is destroyed", victim.machine.name);
        cluster.note(&loss);
        let is_node_lost = self.destroy_part(&part).await?;
        let destroyed = cluster.now();
        let survivors = self.inside();
        let reader = Rc::clone(pick(&mut self.random, &survivors));
        if site.len() == 2 && is_node_lost {
            // A recovery asks the other datacenters. They have got nothing of what was written during the cut.
            cut.take().into_iter().try_for_each(|cut| cluster.heal_links(cut))?;
            sleep(pause).await;
            self.run(None, &recovery_command(&reader, std::slice::from_ref(&victim))).await?;
        } else if site.len() >= 3 {
            archive.expect_write(cluster, &reader, RULE, &loss).await?;
        }
        if let Some(cut) = cut {
            let is_own = |item: &Kept| item.datacenter.as_ref() == Some(&victim.datacenter.name);
            archive.expect(cluster, &reader, RULE, &format!("{loss} during a cut"), is_own).await?;
            cluster.heal_links(cut)?;
        }
        archive.expect(cluster, &reader, RULE, &loss, |_| true).await?;
        if is_node_lost {
            sleep((destroyed + DETECTION_TIME).saturating_sub(cluster.now())).await;
            self.replace_lost(&victim).await?;
            return self.pass_on(&victim, &left).await;
        }
        let data_directory = victim.machine.home.join("data").display().to_string();
        DataDisks(cluster, &victim).add().await?;
        DataDisks(cluster, &victim).give_up(if let Part::Disk(path) = &part { path } else { &data_directory }).await
    }

    /// Puts the data disks at `paths` of a lost node into the newest machine, whose node has not started yet.
    async fn pass_on(&mut self, lost: &Node, paths: &[String]) -> Result<()> {
        let cluster = self.cluster;
        let Some(simulator) = cluster.testbed.simulator().filter(|_| !paths.is_empty()) else { return Ok(()) };
        let heir = cluster.nodes().pop().context("a replacement")?;
        let disks = DataDisks(cluster, &heir);
        cluster.journal.count("operator TakeOverDisks");
        cluster.note(format!("{} gets the disks {paths:?}", heir.machine.name));
        disks.receive(simulator.disk(lost.machine.number).duplicate())?;
        if self.random.chance(500) {
            return disks.declare(paths);
        }
        for path in paths {
            disks.activate(path).await?;
        }
        Ok(())
    }

    /// A node that is to lose a disk first gets a second one, unless it has one. `None` if the testbed has no disks.
    async fn choose_part(&mut self) -> Result<Option<Part>> {
        let cluster = self.cluster;
        let is_alone = self.inside().len() == 1;
        if cluster.testbed.simulator().is_none() || (!is_alone && self.random.chance(400)) {
            return Ok((!is_alone).then_some(Part::Everything));
        }
        let disks = DataDisks(cluster, &self.node);
        let mut paths = disks.active().await?;
        if paths.len() < 2 {
            paths.push(disks.add().await?);
        }
        // With siblings, the disk that the node runs on is lost with the node, which is `Part::MetadataDisk`. It is a
        // data disk if the node has survived the loss of its data directory.
        let files = cluster.testbed.simulator().context("a simulator")?.disk(self.node.machine.number);
        let has_copy = |path: &str| files.content(&Path::new(path).join("metadata/metadata.copy")).is_some();
        let has_moved = !paths.iter().any(|path| path.ends_with("/data"));
        paths.retain(|path| is_alone || !(path.ends_with("/data") || (has_moved && has_copy(path))));
        let parts: Vec<Part> = paths.into_iter().map(Part::Disk).chain([Part::MetadataDisk]).collect();
        Ok(Some(pick(&mut self.random, &parts).clone()))
    }

    async fn becomes_green(&self, node: &Node) -> bool {
        let began = self.cluster.now();
        while !self.cluster.is_green(node).await {
            let waited = self.cluster.now() - began;
            if waited >= EVENTUALLY / 2 {
                self.cluster.journal.count("destroyed nothing");
                return false;
            }
            sleep(POLL_INTERVAL + waited / 30).await;
        }
        true
    }

    /// Returns whether the node is gone for good.
    async fn destroy_part(&self, part: &Part) -> Result<bool> {
        let cluster = self.cluster;
        let victim = std::slice::from_ref(&self.node);
        let is_alone = self.inside().len() == 1;
        cluster.journal.count(match part {
            Part::Everything => "destroyed node",
            Part::MetadataDisk => "destroyed metadata disk",
            Part::Disk(_) => "destroyed disk of a running node",
        });
        match part {
            Part::Disk(path) => DataDisks(cluster, &self.node).unplug(path).await.map(|()| false),
            Part::MetadataDisk if is_alone => {
                self.change_disks(victim, DiskChange::WipeDataDirectory).await.map(|()| false)
            }
            Part::MetadataDisk | Part::Everything => cluster.retire(victim).await.map(|()| true),
        }
    }
}
