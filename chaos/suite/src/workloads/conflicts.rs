//! Keys that two clients write at once. An operator restores some of the writes that have lost.
//!
//! A key ends with one of its two values, and with the restored one if there was a restore (C2).

use std::cell::RefCell;
use std::collections::BTreeMap;

use anyhow::Result;
use futures::future::LocalBoxFuture;
use serde_json::json;

use super::{Client, Contents, Model};
use crate::cluster::{Cluster, Node};
use crate::history::{Call, Value};
use crate::journal::check;
use crate::requests::Request;

#[derive(Clone)]
struct Contest {
    writes: [(Value, Call); 2],
    is_chosen: bool,
    restore: Option<(Value, Call)>,
}

#[derive(Default)]
pub struct Conflicts(RefCell<BTreeMap<String, Contest>>);

impl Conflicts {
    /// Restores the loser of the first conflict that no other client has chosen.
    async fn restore(&self, cluster: &Cluster, node: &Node) -> Option<()> {
        let page =
            Request::rest("GET", "/admin/v1/replication/conflicts?bucket=conflicts").send(cluster, node).await.json();
        let (key, id, size) = page["conflicts"].as_array()?.iter().find_map(|conflict| {
            let found = (conflict["key"].as_str()?, conflict["restore_id"].as_str()?, conflict["lost_size"].as_u64()?);
            (!std::mem::replace(&mut self.0.borrow_mut().get_mut(found.0)?.is_chosen, true)).then_some(found)
        })?;
        let request = Request::rest("POST", "/admin/v1/replication/restore").header("content-type", "application/json");
        let response =
            request.body(json!({ "bucket": "conflicts", "key": key, "id": id }).to_string()).send(cluster, node).await;
        let text = format!("{} restores {size} -> {}", node.machine.name, response.summary());
        cluster.journal.note(cluster.now(), &format!("/conflicts/{key}"), text);
        cluster.journal.count(&format!("restore {:?}", response.call.outcome));
        self.0.borrow_mut().get_mut(key)?.restore = Some((Value(size as usize), response.call));
        Some(())
    }
}

impl Model for Conflicts {
    fn step<'m>(&'m self, cluster: &'m Cluster, client: &'m mut Client) -> LocalBoxFuture<'m, Result<()>> {
        Box::pin(async move {
            if client.random.chance(300) && self.restore(cluster, &client.node).await.is_some() {
                return Ok(());
            }
            let (key, rival) = (format!("key-{:05}", cluster.new_number()), cluster.any_node(&mut client.random));
            let (path, values) = (format!("/conflicts/{key}"), [(); 2].map(|()| cluster.new_value(&mut client.random)));
            let write = async |value, node: &Node| (value, Request::put(&path, value).send(cluster, node).await.call);
            let writes = tokio::join!(write(values[0], &client.node), write(values[1], &rival)).into();
            self.0.borrow_mut().insert(key, Contest { writes, is_chosen: false, restore: None });
            Ok(())
        })
    }

    fn verify<'m>(&'m self, cluster: &'m Cluster, node: &'m Node) -> LocalBoxFuture<'m, Result<Contents>> {
        Box::pin(async move {
            let (contests, mut contents) = (self.0.borrow().clone(), Contents::new());
            for (key, Contest { writes, restore, .. }) in contests {
                let path = format!("/conflicts/{key}");
                let found = Request::s3("GET", &path).insist(cluster, node).await?.value(cluster, 0)?;
                let is_possible = match (found, restore.filter(|(_, call)| cluster.is_certain(call))) {
                    (_, Some((restored, _))) => found == Some(restored),
                    (Some(found), None) => writes.iter().any(|(value, call)| *value == found && call.may_be_done()),
                    (None, None) => !writes.iter().any(|(_, call)| cluster.is_certain(call)),
                };
                check!(cluster, "C2", &path, is_possible, "it ends as {found:?}");
                contents.insert(path, format!("{found:?}"));
            }
            Ok(contents)
        })
    }
}
