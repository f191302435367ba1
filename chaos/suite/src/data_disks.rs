//! Operations on the data disks of a simulated node. A disk is a directory of the machine's simulated device.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use meridian_env::disk::SimulatedFileSystem;
use serde_json::Value as Json;
use tokio::time::timeout;

use crate::cluster::{Cluster, Node};

/// A command is interrupted after this time, because a fault may have taken the disk that it waits for.
const COMMAND_MAX: Duration = Duration::from_secs(20);

#[derive(Clone, Copy)]
pub struct DataDisks<'d>(pub &'d Cluster, pub &'d Node);

impl DataDisks<'_> {
    /// The rows of `disk list` for this node.
    pub async fn list(self) -> Result<Vec<Json>, String> {
        let listing = self.0.command_json(self.1, "disk list").await;
        let own = listing["nodes"].as_array().into_iter().flatten().find(|it| it["node"] == *self.1.machine.name);
        own.and_then(|node| node["disks"].as_array().cloned()).ok_or_else(|| listing.to_string())
    }

    /// The paths of the disks that take objects.
    pub async fn active(self) -> Result<Vec<String>> {
        let disks = self.0.eventually("C17", "", async || self.list().await).await?;
        let active = disks.iter().filter(|disk| disk["state"] == "active");
        Ok(active.filter_map(|disk| disk["path"].as_str()).map(str::to_owned).collect())
    }

    /// The same without the data directory.
    pub async fn added(self) -> Result<Vec<String>> {
        Ok(self.active().await?.into_iter().filter(|path| !path.ends_with("/data")).collect())
    }

    /// Runs each `disk VERB NODE PATH` until the disk at `path` has `state`. `None` means that it is not listed.
    async fn reach(self, path: &str, state: Option<&str>, commands: &[(&str, &str)]) -> Result<()> {
        let Self(cluster, node) = self;
        let attempt = async || {
            let mut outcomes = Vec::new();
            for (verb, path) in commands {
                let line = format!("disk {verb} {} {path}", node.machine.name);
                outcomes.push(timeout(COMMAND_MAX, cluster.command(None, &line)).await);
            }
            let disk = self.list().await?.into_iter().find(|disk| disk["path"] == path).unwrap_or_default();
            (disk["state"].as_str() == state).then_some(()).ok_or_else(|| format!("{disk} after {outcomes:?}"))
        };
        cluster.eventually("C17", "", attempt).await?;
        cluster.note(format!("{path} of {} is {}", node.machine.name, state.unwrap_or("removed")));
        Ok(())
    }

    /// Adds a new disk, and returns its path.
    pub async fn add(self) -> Result<String> {
        let path = format!("/disks/{}", self.0.new_number());
        self.activate(&path).await.map(|()| path)
    }

    pub async fn activate(self, path: &str) -> Result<()> {
        self.reach(path, Some("active"), &[("add", path), ("drain --undo", path)]).await
    }

    /// Moves everything to a new disk, and returns its path.
    pub async fn replace_all(self) -> Result<String> {
        let old = self.0.eventually("C17", "", async || self.list().await).await?;
        let new = self.add().await?;
        for path in old.iter().filter_map(|disk| disk["path"].as_str()) {
            self.reach(path, None, &[("drain --undo", &new), ("remove", path)]).await?;
        }
        Ok(new)
    }

    /// The added disk with the most data. If there is none, everything moves to a new one.
    pub async fn fullest(self) -> Result<String> {
        let mut disks = self.0.eventually("C17", "", async || self.list().await).await?;
        disks.sort_by_key(|disk| disk["occupied_bytes"].as_u64());
        match disks.iter().rev().filter_map(|disk| disk["path"].as_str()).find(|path| path.starts_with("/disks")) {
            Some(path) => Ok(path.to_owned()),
            None => self.replace_all().await,
        }
    }

    /// Puts the disks of another machine into this one, whose node has not started yet.
    pub fn receive(self, device: Arc<SimulatedFileSystem>) -> Result<()> {
        let simulator = self.0.testbed.simulator().context("data disks need the simulator")?;
        simulator.replace_disk(self.1.machine.number, device);
        Ok(())
    }

    /// Names disks in `node.toml`.
    pub fn declare(self, paths: &[String]) -> Result<()> {
        let disk = |path: &String| toml::Table::from_iter([("path".to_owned(), path.as_str().into())]);
        let disks: Vec<toml::Table> = paths.iter().map(disk).collect();
        self.1.machine.configure(|file| {
            file["node"].as_table_mut().expect("a section").insert("disks".to_owned(), disks.into());
        })
    }

    pub fn set_unplugged(self, path: &str, is_unplugged: bool) -> Result<()> {
        let simulator = self.0.testbed.simulator().context("data disks need the simulator")?;
        simulator.disk(self.1.machine.number).set_unplugged(Path::new(path), is_unplugged);
        Ok(())
    }

    /// Makes every operation on a disk fail, and waits until the node has noticed.
    pub async fn unplug(self, path: &str) -> Result<()> {
        self.set_unplugged(path, true)?;
        self.await_failure(path).await
    }

    pub async fn await_failure(self, path: &str) -> Result<()> {
        self.reach(path, Some("failed"), &[]).await
    }

    pub async fn plug_in(self, path: &str) -> Result<()> {
        self.set_unplugged(path, false)?;
        self.activate(path).await
    }

    /// Removes a failed disk when its volumes have been rebuilt.
    pub async fn give_up(self, path: &str) -> Result<()> {
        self.reach(path, None, &[("remove --lost", path)]).await
    }
}
