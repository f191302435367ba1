//! Items that are written once and perhaps deleted: objects, blobs, or objects in buckets that come and go.
//!
//! An acknowledged item stays until a client deletes it (C2), and then it does not return (C4). In particular, the
//! deletion of a bucket must fail if any datacenter has accepted an object for it.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::Result;
use futures::future::LocalBoxFuture;

use super::{Client, Contents, Model, recent};
use crate::cluster::{Cluster, Node};
use crate::history::{Call, Value};
use crate::journal::check;
use crate::plan::Workload;
use crate::requests::Request;

#[derive(Clone)]
struct Item {
    path: String,
    value: Value,
    put: Call,
    /// An item is deleted only through a node that has just shown it, so the delete is the later write.
    deletes: Vec<Call>,
    /// A delete has been sent, and may still be running.
    is_doomed: bool,
}

pub struct Inventory {
    kind: Workload,
    items: RefCell<Vec<Item>>,
}

impl Inventory {
    pub fn new(kind: Workload) -> Self {
        Self { kind, items: RefCell::default() }
    }

    /// The paths and values of the items that were acknowledged until `time`, and that must exist.
    pub fn certain(&self, cluster: &Cluster, time: Duration) -> Vec<(String, Value)> {
        let is_certain = |item: &&Item| cluster.is_certain(&item.put) && item.put.ended <= time && !item.is_doomed;
        self.items.borrow().iter().filter(is_certain).map(|item| (item.path.clone(), item.value)).collect()
    }

    fn request(&self, method: &'static str, path: &str) -> Request {
        if self.kind == Workload::Blobs { Request::rest(method, path) } else { Request::s3(method, path) }
    }

    async fn add(&self, cluster: &Cluster, client: &mut Client) {
        let mut value = cluster.new_value(&mut client.random);
        let path = match self.kind {
            Workload::Blobs => {
                let assigned = Request::rest("GET", "/dir/assign").send(cluster, &client.node).await.json();
                let Some(fid) = assigned["fid"].as_str() else { return };
                value.0 = value.0.min(1 << 20);
                format!("/{fid}")
            }
            Workload::Buckets => format!("{}/{:07}", self.current_bucket(), value.0),
            _ => {
                let path = format!("/archive/{:07}", value.0);
                // Some objects are equal, so that segments have references.
                value = self.items.borrow().last().filter(|_| value.0.is_multiple_of(3)).map_or(value, |it| it.value);
                path
            }
        };
        let put = self.request("PUT", &path).body(value.bytes()).send(cluster, &client.node).await.call;
        self.items.borrow_mut().push(Item { path, value, put, deletes: Vec::new(), is_doomed: false });
    }

    /// Clients move on to a new name after a few objects, because only an empty bucket can be deleted.
    fn current_bucket(&self) -> String {
        format!("/temporary-{:03}", self.items.borrow().len() / 3)
    }

    async fn read(&self, cluster: &Cluster, client: &Client, place: usize, then_delete: bool) -> Result<()> {
        let Item { path, value, .. } = self.items.borrow()[place].clone();
        let response = self.request("GET", &path).send(cluster, &client.node).await;
        check!(cluster, "C6", &path, !response.call.is_done() || response.body == value.bytes(), "wrong bytes");
        if then_delete && response.call.is_done() {
            self.items.borrow_mut()[place].is_doomed = true;
            let mut call = self.request("DELETE", &path).send(cluster, &client.node).await.call;
            // The delete of a blob is stored where the blob was written.
            call.site = call.site.filter(|_| self.kind != Workload::Blobs);
            self.items.borrow_mut()[place].deletes.push(call);
        }
        Ok(())
    }
}

impl Model for Inventory {
    fn step<'m>(&'m self, cluster: &'m Cluster, client: &'m mut Client) -> LocalBoxFuture<'m, Result<()>> {
        Box::pin(async move {
            let (count, has_buckets) = (self.items.borrow().len(), self.kind == Workload::Buckets);
            match client.random.below(10) {
                0..3 if has_buckets => {
                    drop(Request::s3("PUT", self.current_bucket()).send(cluster, &client.node).await)
                }
                3..=5 if has_buckets => {
                    let (request, node) =
                        (Request::s3("DELETE", self.current_bucket()), cluster.any_node(&mut client.random));
                    let delay = Duration::from_millis(client.random.below(10 + 4 * cluster.settings.distance_ms));
                    tokio::join!(request.send(cluster, &node), async {
                        tokio::time::sleep(delay).await;
                        self.add(cluster, client).await;
                    });
                }
                choice @ 7.. if count > 0 => {
                    let place = recent(&mut client.random, count, if has_buckets { 3 } else { count });
                    self.read(cluster, client, place, choice > 7).await?;
                }
                _ => self.add(cluster, client).await,
            }
            Ok(())
        })
    }

    fn verify<'m>(&'m self, cluster: &'m Cluster, node: &'m Node) -> LocalBoxFuture<'m, Result<Contents>> {
        Box::pin(async move {
            let (items, mut contents) = (self.items.borrow().clone(), Contents::new());
            for Item { path, value, put, deletes, .. } in items {
                let response = self.request("GET", &path).insist(cluster, node).await?;
                // The timeline of an object includes the requests for its bucket.
                let subject =
                    path.rsplit_once('/').filter(|_| self.kind == Workload::Buckets).map_or(&*path, |it| it.0);
                if response.call.is_done() {
                    check!(cluster, "C6", subject, response.body == value.bytes(), "{path} has wrong bytes");
                    check!(cluster, "C7", subject, put.may_be_done(), "{path} exists, although it was refused");
                    let is_deleted = deletes.iter().any(|delete| match self.kind {
                        Workload::Blobs => cluster.is_certain_blob_delete(delete),
                        _ => cluster.is_certain(delete),
                    });
                    check!(cluster, "C4", subject, !is_deleted, "{path} was deleted, and exists");
                    contents.insert(path, "exists".to_owned());
                } else {
                    let may_be_missing = !cluster.is_certain(&put) || deletes.iter().any(Call::may_be_done);
                    check!(cluster, "C2", subject, may_be_missing, "{path} was acknowledged, and is missing");
                }
            }
            Ok(contents)
        })
    }
}
