//! Keys that two clients change at once: both write, or one deletes. An operator restores some of the writes that have
//! lost, and sometimes reviews the conflicts.
//!
//! A key ends with the result of one of the two, and with the restored value if there was a restore (C2). A write that
//! has lost against a change of another datacenter is shown, and can be restored (`no-quiet-loser`). If it
//! is a file, it also appears beside the winner.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use futures::future::LocalBoxFuture;
use serde_json::json;

use super::{Client, Contents, Model};
use crate::cluster::{Cluster, Node};
use crate::history::{Call, Value};
use crate::journal::check;
use crate::protection::{UNREVIEWED, checks_at};
use crate::requests::Request;

#[derive(Clone)]
struct Contest {
    /// `None` is a delete.
    changes: [(Option<Value>, Call); 2],
    is_chosen: bool,
    restore: Option<(Value, Call)>,
}

impl Contest {
    /// The acknowledged write that is not `found`, if the other change has ended before the write could reach it.
    fn unseen_loser(&self, cluster: &Cluster, found: Option<Value>) -> Option<(Value, Call)> {
        let distance = Duration::from_millis(cluster.settings.distance_ms);
        let [one, other] = self.changes;
        [(one, other), (other, one)].into_iter().find_map(|((value, write), (_, rival))| {
            let is_apart = write.site.zip(rival.site).is_some_and(|(here, there)| here != there);
            let is_unseen = is_apart && rival.is_done() && rival.ended < write.began + distance;
            Some((value?, write)).filter(|_| write.is_done() && is_unseen && value != found)
        })
    }
}

#[derive(Default)]
pub struct Conflicts {
    contests: RefCell<BTreeMap<String, Contest>>,
    /// When the last review has ended. `Duration::MAX` if one may still take effect.
    reviewed: Cell<Duration>,
}

/// Whether a value is written as the file layer does.
fn is_file(value: Value) -> bool {
    value.0.is_multiple_of(3)
}

fn post(call: &str, body: &serde_json::Value) -> Request {
    let request = Request::rest("POST", format!("/admin/v1/replication/{call}"));
    request.header("content-type", "application/json").body(body.to_string())
}

impl Conflicts {
    /// Restores the loser of the first conflict that no other client has chosen.
    async fn restore(&self, cluster: &Cluster, node: &Node) -> Option<()> {
        let page =
            Request::rest("GET", "/admin/v1/replication/conflicts?bucket=conflicts").send(cluster, node).await.json();
        let (key, id, size) = page["conflicts"].as_array()?.iter().find_map(|conflict| {
            let found = (conflict["key"].as_str()?, conflict["restore_id"].as_str()?, conflict["lost_size"].as_u64()?);
            (!std::mem::replace(&mut self.contests.borrow_mut().get_mut(found.0)?.is_chosen, true)).then_some(found)
        })?;
        let request = post("restore", &json!({ "bucket": "conflicts", "key": key, "id": id }));
        let response = request.send(cluster, node).await;
        let text = format!("{} restores {size} -> {}", node.machine.name, response.summary());
        cluster.journal.note(cluster.now(), &format!("/conflicts/{key}"), text);
        cluster.journal.count(&format!("restore {:?}", response.call.outcome));
        self.contests.borrow_mut().get_mut(key)?.restore = Some((Value(size as usize), response.call));
        Some(())
    }

    async fn review(&self, cluster: &Cluster, node: &Node) {
        let response = post("conflicts/review", &json!({})).send(cluster, node).await;
        let is_over = response.status == 200 && response.json()["not_marked"] == json!({});
        self.reviewed.set(self.reviewed.get().max(if is_over { cluster.now() } else { Duration::MAX }));
    }

    async fn expect_beside(cluster: &Cluster, key: &str, loser: Value) -> Result<()> {
        let list = Request::s3("GET", format!("/conflicts?prefix={key}%20"));
        let attempt = async || {
            let copies: Vec<Value> = list.send(cluster, &cluster.nodes()[0]).await.listed().into_values().collect();
            let wanted = Vec::from_iter(is_file(loser).then_some(loser));
            if copies == wanted { Ok(()) } else { Err(format!("{loser:?} has lost, and has the copies {copies:?}")) }
        };
        cluster.eventually("no-quiet-loser", &format!("/conflicts/{key}"), attempt).await
    }

    /// Restores a loser, wherever the list offers that.
    async fn expect_restorable(cluster: &Cluster, key: &str, value: Value) -> Result<()> {
        let (path, mut offer) = (format!("/conflicts/{key}"), None);
        for node in cluster.entrances() {
            let listed = cluster.command_json(&node, "replication conflicts --bucket conflicts").await;
            let mut rows = listed.as_array().into_iter().flatten();
            let id = rows.find(|row| row["key"] == key).and_then(|row| row["restore_id"].as_str());
            offer = offer.or(id.map(|id| (node, id.to_owned())));
        }
        check!(cluster, "no-quiet-loser", &path, offer.is_some(), "{value:?} has lost, and can't be restored");
        let Some((node, id)) = offer else { return Ok(()) };
        let line = format!("replication restore conflicts/{key} {id}");
        cluster.eventually("no-quiet-loser", &path, async || cluster.command(Some(&node), &line).await).await?;
        let found = Request::s3("GET", &path).insist(cluster, &node).await?.value(cluster, 0)?;
        check!(cluster, "no-quiet-loser", &path, found == Some(value), "the restore of {value:?} gives {found:?}");
        Ok(())
    }
}

impl Model for Conflicts {
    fn step<'m>(&'m self, cluster: &'m Cluster, client: &'m mut Client) -> LocalBoxFuture<'m, Result<()>> {
        Box::pin(async move {
            if client.random.chance(200) && self.restore(cluster, &client.node).await.is_some() {
                return Ok(());
            }
            if client.random.chance(20) {
                self.review(cluster, &client.node).await;
            }
            let (key, rival) = (format!("key-{:05}", cluster.new_number()), cluster.any_node(&mut client.random));
            let (path, values) = (format!("/conflicts/{key}"), [(); 2].map(|()| cluster.new_value(&mut client.random)));
            // A delete is faster than a write, and wins only if it begins later.
            let (second, delay_ms) = match client.random.chance(400) {
                true => (None, client.random.below(cluster.settings.distance_ms)),
                false => (Some(values[1]), 0),
            };
            let change = async |value: Option<Value>, node: &Node, delay_ms| {
                tokio::time::sleep(Duration::from_millis(delay_ms)).await;
                let request = value.map_or_else(|| Request::s3("DELETE", &path), |value| Request::put(&path, value));
                let request = request.header_if(value.is_some_and(is_file), "x-amz-meta-meridian-file", "1");
                (value, request.send(cluster, node).await.call)
            };
            let changes = tokio::join!(change(Some(values[0]), &client.node, 0), change(second, &rival, delay_ms));
            self.contests
                .borrow_mut()
                .insert(key, Contest { changes: changes.into(), is_chosen: false, restore: None });
            Ok(())
        })
    }

    fn verify<'m>(&'m self, cluster: &'m Cluster, node: &'m Node) -> LocalBoxFuture<'m, Result<Contents>> {
        Box::pin(async move {
            let (contests, mut contents) = (self.contests.borrow().clone(), Contents::new());
            for (key, Contest { changes, restore, .. }) in contests {
                let path = format!("/conflicts/{key}");
                let found = Request::s3("GET", &path).insist(cluster, node).await?.value(cluster, 0)?;
                let is_possible = match restore.filter(|(_, call)| cluster.is_certain(call)) {
                    Some((restored, _)) => found == Some(restored),
                    None => {
                        changes.iter().any(|(value, call)| *value == found && call.may_be_done())
                            || (found.is_none() && !changes.iter().any(|(_, call)| cluster.is_certain(call)))
                    }
                };
                check!(cluster, "C2", &path, is_possible, "it ends as {found:?}");
                contents.insert(path, format!("{found:?}"));
            }
            Ok(contents)
        })
    }

    fn conclude<'m>(&'m self, cluster: &'m Cluster) -> LocalBoxFuture<'m, Result<()>> {
        Box::pin(async move {
            // A loser that has no remote copy goes with its datacenter.
            if !cluster.losses.borrow().is_empty() || cluster.has_shrunk.get() {
                return Ok(());
            }
            let (contests, node) = (self.contests.borrow().clone(), &cluster.nodes()[0]);
            let is_shown = async || checks_at(cluster, node).await.iter().any(|(id, _)| id == UNREVIEWED);
            let was_shown = is_shown().await;
            for (key, contest) in contests.iter().filter(|(_, contest)| !contest.is_chosen) {
                let path = format!("/conflicts/{key}");
                let found = Request::s3("GET", &path).insist(cluster, node).await?.value(cluster, 0)?;
                let Some((value, write)) = contest.unseen_loser(cluster, found) else { continue };
                Self::expect_beside(cluster, key, value).await?;
                Self::expect_restorable(cluster, key, value).await?;
                let is_known = was_shown || write.began <= self.reviewed.get();
                check!(cluster, "no-quiet-loser", &path, is_known, "{value:?} has lost, and no check says so");
            }
            let review = async || {
                cluster.command(Some(node), "replication conflicts --review").await?;
                if is_shown().await { Err("the check outlasts its review".to_owned()) } else { Ok(()) }
            };
            cluster.eventually("no-quiet-loser", "", review).await?;
            cluster.settle().await
        })
    }
}
