//! Items that are written once and perhaps deleted: objects, blobs, or objects in buckets that come and go.
//!
//! An acknowledged item stays until a client deletes it (C2), and then it does not return (C4). In particular, the
//! deletion of a bucket must fail if any datacenter has accepted an object for it.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use futures::future::{LocalBoxFuture, join_all};

use super::{Client, Contents, Model, recent};
use crate::cluster::{Cluster, Node};
use crate::history::{Call, Value};
use crate::journal::check;
use crate::plan::Workload;
use crate::requests::{Request, Response};

/// An object of this size is too large to be stored in its row.
pub const WITNESS_BYTES_MIN: usize = 20_000;

/// An item that was acknowledged, and that must exist.
#[derive(Clone)]
pub struct Kept {
    pub path: String,
    pub value: Value,
    pub acknowledged: Duration,
    /// The datacenter that has taken the write. `None` if it may have been forwarded.
    pub datacenter: Option<String>,
}

#[derive(Clone)]
struct Item {
    path: String,
    value: Value,
    /// Where the write was sent.
    datacenter: String,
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
        self.kept(cluster).into_iter().filter(|it| it.acknowledged <= time).map(|it| (it.path, it.value)).collect()
    }

    pub fn kept(&self, cluster: &Cluster) -> Vec<Kept> {
        let kept = |item: &Item| Kept {
            path: item.path.clone(),
            value: item.value,
            acknowledged: item.put.ended,
            datacenter: item.put.site.map(|_| item.datacenter.clone()),
        };
        self.items.borrow().iter().filter(|it| cluster.is_certain(&it.put) && !it.is_doomed).map(kept).collect()
    }

    /// Whether `item` must still exist.
    pub fn keeps(&self, cluster: &Cluster, item: &Kept) -> bool {
        self.items.borrow().iter().any(|it| it.path == item.path && cluster.is_certain(&it.put) && !it.is_doomed)
    }

    /// Reads the wanted items at `node`. One that stays unreadable violates `check`. `after` says what has happened.
    pub async fn expect(
        &self,
        cluster: &Cluster,
        node: &Node,
        check: &str,
        after: &str,
        is_wanted: impl Fn(&Kept) -> bool,
    ) -> Result<()> {
        for item in self.kept(cluster).into_iter().filter(&is_wanted) {
            let read = async || {
                let response = self.request("GET", &item.path).send(cluster, node).await;
                let is_well = response.body == item.value.bytes() || !self.keeps(cluster, &item) || !is_wanted(&item);
                is_well.then_some(()).ok_or_else(|| format!("{after}, and a read gets {}", response.summary()))
            };
            cluster.eventually(check, &item.path, read).await?;
        }
        Ok(())
    }

    /// Like `expect`, for one write.
    pub async fn expect_write(&self, cluster: &Cluster, node: &Node, check: &str, after: &str) -> Result<()> {
        let write = async || {
            let response = self.add_witness(cluster, node).await;
            let failure = || format!("{after}, and a write gets {}", response.summary());
            response.call.is_done().then_some(()).ok_or_else(failure)
        };
        cluster.eventually(check, "", write).await
    }

    /// Writes an object whose bytes can be found on the disks, because they are in a volume and can't be compressed.
    async fn add_witness(&self, cluster: &Cluster, node: &Node) -> Response {
        let value = cluster.unused_value((WITNESS_BYTES_MIN..).step_by(2));
        self.put(cluster, node, format!("/archive/{:07}", value.0), value).await
    }

    /// Sends a witness to each of `nodes`. Any of these writes may fail.
    pub async fn add_witnesses(&self, cluster: &Cluster, nodes: &[Rc<Node>]) {
        join_all(nodes.iter().map(|node| self.add_witness(cluster, node))).await;
    }

    async fn put(&self, cluster: &Cluster, node: &Node, path: String, value: Value) -> Response {
        let response = self.request("PUT", &path).body(value.bytes()).send(cluster, node).await;
        let datacenter = node.datacenter.name.clone();
        let item = Item { path, value, datacenter, put: response.call, deletes: Vec::new(), is_doomed: false };
        self.items.borrow_mut().push(item);
        response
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
        self.put(cluster, &client.node, path, value).await;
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
