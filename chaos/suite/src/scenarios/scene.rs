//! The steps of which scenarios are made. A place is the name of a node or of a datacenter. Requests and commands for a
//! datacenter go to its first node. Keys are in the bucket `bucket`, and a size stands for the `Value` of that size.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::{Deref, Range};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use meridian_simulator::{ClockFault, Link, Simulator};
use serde_json::Value as Json;

use crate::cluster::{Cluster, Node, Nodes};
use crate::history::Value;
use crate::journal::check;
use crate::requests::{Request, Response};
use crate::testbed::{DiskChange, Stop};

/// The sizes of some objects that are too large to be stored in their rows.
pub const SIZES: Range<usize> = 20_000..20_016;

#[derive(Clone, Copy)]
pub struct Scene<'c>(pub &'c Cluster);

impl Deref for Scene<'_> {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        self.0
    }
}

impl<'c> Scene<'c> {
    /// Waits for the nodes, and creates the bucket.
    pub async fn begin(self) -> Result<()> {
        self.settle().await?;
        self.insist("dc-a", Request::s3("PUT", "/bucket")).await?;
        self.settle().await
    }

    /// Waits until the groups of `cluster.groups` exist, and as many nodes as possible lead one.
    pub async fn spread_groups(self) -> Result<()> {
        let Some((.., groups)) = self.0.settings.options.iter().find(|option| option.1 == "groups") else {
            return Ok(());
        };
        self.settle().await?;
        let nodes = self.nodes();
        let datacenters: std::collections::BTreeSet<_> = nodes.iter().map(|node| &node.datacenter.name).collect();
        let groups = *groups as usize * datacenters.len();
        let led = async || {
            let mut led = Vec::new();
            for node in &nodes {
                let status = self.json(&node.machine.name, "status").await;
                let served = rows(&status["partitions"]).filter(|row| row["serving"] == true);
                let served: std::collections::BTreeSet<_> = served.filter_map(|row| row["group"].as_u64()).collect();
                led.push(served.len());
            }
            led
        };
        let is_spread = |led: &Vec<usize>| {
            led.iter().sum::<usize>() >= groups && led.iter().filter(|it| **it > 0).count() >= groups.min(led.len())
        };
        self.until(led, is_spread).await.map(drop)
    }

    pub fn simulator(self) -> &'c Simulator {
        self.0.testbed.simulator().expect("scenarios run only in the simulator")
    }

    /// The nodes of the places in a list such as `dc-a,dc-b-2`.
    pub fn at(self, places: &str) -> Nodes {
        let mut nodes = self.nodes();
        nodes.retain(|node| places.split(',').any(|it| it == node.machine.name || it == node.datacenter.name));
        assert!(!nodes.is_empty(), "{places} has no nodes");
        nodes
    }

    pub fn node(self, place: &str) -> Rc<Node> {
        self.at(place).remove(0)
    }

    pub async fn send(self, place: &str, request: Request) -> Response {
        request.send(self.0, &self.node(place)).await
    }

    /// Sends a request once, and checks its status.
    pub async fn call(self, place: &str, request: Request, status: u16) -> Result<Response> {
        let response = self.send(place, request).await;
        let (subject, summary) = (&response.subject, response.summary());
        check!(self, "C8", subject, response.status == status, "expected {status} at {place}, and got {summary}");
        Ok(response)
    }

    /// Repeats a request until it succeeds.
    pub async fn insist(self, place: &str, request: Request) -> Result<Response> {
        let response = request.insist(self.0, &self.node(place)).await?;
        check!(self, "C2", &response.subject, response.call.is_done(), "it is missing at {place}");
        Ok(response)
    }

    /// The first attempt must succeed.
    pub async fn put(self, place: &str, key: &str, size: usize) -> Result<Response> {
        self.call(place, put(key, size), 200).await
    }

    pub async fn delete(self, place: &str, key: &str) -> Result<Response> {
        self.call(place, request("DELETE", key), 204).await
    }

    /// Checks the bytes of a key, or its absence, at every node of `places`.
    pub async fn expect(self, places: &str, key: &str, size: Option<usize>) -> Result<()> {
        for node in self.at(places) {
            let response = request("GET", key).insist(self.0, &node).await?;
            let (found, name) = (response.value(self.0, 0)?.map(|value| value.0), &node.machine.name);
            check!(self, "C2", &response.subject, found == size, "it is {found:?} at {name}, and not {size:?}");
        }
        Ok(())
    }

    /// Writes the key `FOLDER/SIZE` for each size.
    pub async fn put_all(self, place: &str, folder: &str, sizes: Range<usize>) -> Result<()> {
        for size in sizes {
            self.put(place, &format!("{folder}/{size}"), size).await?;
        }
        Ok(())
    }

    pub async fn expect_all(self, places: &str, folder: &str, sizes: Range<usize>) -> Result<()> {
        for size in sizes {
            self.expect(places, &format!("{folder}/{size}"), Some(size)).await?;
        }
        Ok(())
    }

    /// Writes small blobs, and returns their paths.
    pub async fn put_blobs(self, place: &str, count: usize) -> Result<Vec<String>> {
        let mut blobs = Vec::new();
        for _ in 0..count {
            let assigned = self.insist(place, Request::rest("GET", "/dir/assign")).await?.json();
            let blob = format!("/{}", assigned["fid"].as_str().context("a fid")?);
            self.call(place, Request::rest("PUT", &blob).body("a blob"), 201).await?;
            blobs.push(blob);
        }
        Ok(blobs)
    }

    /// The first thousand keys with a prefix.
    pub async fn list(self, place: &str, prefix: &str) -> Result<BTreeMap<String, Value>> {
        Ok(self.insist(place, Request::s3("GET", format!("/bucket?prefix={prefix}"))).await?.listed())
    }

    /// Repeats a command until it succeeds, and returns its output.
    pub async fn run(self, place: &str, line: &str) -> Result<String> {
        self.note(format!("`{line}` at {place}"));
        self.eventually("C17", "", async || self.command(Some(&self.node(place)), line).await).await
    }

    /// What a command prints with `--json`, whatever its exit code.
    pub async fn json(self, place: &str, line: &str) -> Json {
        self.command_json(&self.node(place), line).await
    }

    /// Repeats `read` until its result is the wanted one, and returns it.
    pub async fn until<T: Debug>(self, read: impl AsyncFn() -> T, is_wanted: impl Fn(&T) -> bool) -> Result<T> {
        let attempt = async || {
            let found = read().await;
            if is_wanted(&found) { Ok(found) } else { Err(format!("it is still {found:?}")) }
        };
        self.eventually("C8", "", attempt).await
    }

    /// Waits for a state that lasts only a moment. Fails after 90 s.
    pub async fn as_soon_as(self, state: &str, is_reached: impl AsyncFn() -> bool) -> Result<()> {
        let deadline = self.now() + Duration::from_secs(90);
        while !is_reached().await {
            ensure!(self.now() < deadline, "it does not happen that {state}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// Repeats a command until it prints the wanted JSON.
    pub async fn shown(self, place: &str, line: &str, is_wanted: impl Fn(&Json) -> bool) -> Result<Json> {
        self.note(format!("waiting for `{line}` at {place}"));
        self.until(async || self.json(place, line).await, is_wanted).await
    }

    /// Waits until the status at `place` shows all these health checks, and after `remedy` until it shows none of them.
    pub async fn raises(self, place: &str, ids: &[&str], remedy: impl Future<Output = Result<()>>) -> Result<()> {
        let shown = async || crate::protection::checks_at(self.0, &self.node(place)).await;
        let has = |shown: &[(String, String)], id: &str| shown.iter().any(|(found, _)| found == id);
        self.note(format!("waiting for the checks {ids:?}"));
        self.until(shown, |shown| ids.iter().all(|id| has(shown, id))).await?;
        remedy.await?;
        self.until(shown, |shown| !ids.iter().chain(&["no status"]).any(|id| has(shown, id))).await.map(drop)
    }

    /// Waits until a node is not ready, for a reason that contains `text`.
    pub async fn not_ready(self, place: &str, text: &str) -> Result<()> {
        let ready = async || self.command(Some(&self.node(place)), "ready").await;
        self.until(ready, |outcome| outcome.as_ref().is_err_and(|reason| reason.contains(text))).await.map(drop)
    }

    pub async fn metric(self, place: &str, name: &str) -> Option<f64> {
        let text = self.send(place, Request::rest("GET", "/metrics")).await.text();
        text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
    }

    /// Adds up a figure, such as `live_bytes`, over the copies of the volumes of a datacenter that have `role`.
    pub async fn volume_bytes(self, place: &str, role: &str, figure: &str) -> u64 {
        let volumes = self.json(place, "volume list").await;
        let copies = rows(&volumes).flat_map(|volume| rows(&volume["copies"]));
        copies.filter(|copy| copy["role"] == role).filter_map(|copy| copy[figure].as_u64()).sum()
    }

    /// Kills nodes, and keeps them down until `start`.
    pub async fn kill(self, places: &str) -> Result<()> {
        self.hold(&self.at(places), Stop::Kill).await
    }

    pub fn start(self, places: &str) {
        self.release(&self.at(places));
    }

    pub async fn restart(self, places: &str) -> Result<()> {
        self.kill(places).await.map(|()| self.start(places))
    }

    /// Switches nodes off until `start`, and changes their disks.
    pub async fn change_disks(self, places: &str, change: DiskChange) -> Result<()> {
        self.hold(&self.at(places), Stop::PowerCut).await?;
        self.at(places).iter().try_for_each(|node| self.testbed.change_disk(&node.machine, change))
    }

    /// Destroys the datacenter `lost`, and declares that at `place`.
    pub async fn forget(self, place: &str, lost: &str) -> Result<()> {
        self.retire(&self.at(lost)).await?;
        let printed = self.run(place, &format!("dc forget {lost} --lost --json")).await?;
        ensure!(serde_json::from_str::<Json>(&printed)?["state"] == "forgotten", "{printed}");
        Ok(())
    }

    /// Adds a fault to the links between two lists of places, in both directions.
    pub fn impair(self, one: &str, other: &str, fault: Link) -> Result<usize> {
        self.note(format!("{fault:?} between {one} and {other}"));
        self.impair_links(&self.at(one), &self.at(other), true, fault)
    }

    pub fn jump(self, places: &str, ms: i64) {
        self.note(format!("the clocks of {places} jump by {ms} ms"));
        self.at(places).iter().for_each(|it| self.simulator().change_clock(it.machine.number, ClockFault::Jump(ms)));
    }
}

/// `key` may end with a query.
pub fn request(method: &'static str, key: &str) -> Request {
    Request::s3(method, format!("/bucket/{key}"))
}

pub fn put(key: &str, size: usize) -> Request {
    Request::put(&format!("/bucket/{key}"), Value(size))
}

pub async fn pass(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

/// The elements of a JSON array.
pub fn rows(list: &Json) -> impl Iterator<Item = &Json> {
    list.as_array().into_iter().flatten()
}

/// The first element with this text in a field, or `Null`.
pub fn row<'j>(list: &'j Json, field: &str, text: &str) -> &'j Json {
    rows(list).find(|row| row[field] == text).unwrap_or(&Json::Null)
}

pub fn mentions(value: &Json, text: &str) -> bool {
    value.to_string().contains(text)
}
