//! Objects that are renamed back and forth, often by two requests at once. Each object has a folder of its own.
//!
//! No client deletes anything, so every object must keep a name (C15). If all of its renames were made in one site, it
//! has exactly one (C1).

use std::cell::RefCell;
use std::rc::Rc;

use anyhow::Result;
use futures::future::LocalBoxFuture;

use super::{Client, Contents, Model, recent};
use crate::cluster::{Cluster, Node};
use crate::history::{Call, Value};
use crate::journal::check;
use crate::plan::pick;
use crate::requests::Request;

const NAMES: u64 = 4;

#[derive(Clone)]
struct Object {
    value: Value,
    put: Call,
    /// The target of the last rename that has succeeded.
    name: u64,
    renames: Vec<Call>,
}

#[derive(Default)]
pub struct Renames(RefCell<Vec<Object>>);

impl Renames {
    async fn rename(&self, cluster: &Cluster, node: &Node, place: usize, (from, to): (u64, u64)) {
        let folder = folder(self.0.borrow()[place].value);
        let request = Request::s3("PUT", format!("/renames/{folder}{to}?renameObject"));
        let call = request.header("x-amz-rename-source", format!("{folder}{from}")).send(cluster, node).await.call;
        let object = &mut self.0.borrow_mut()[place];
        object.renames.extend(call.may_be_done().then_some(call));
        if call.is_done() {
            object.name = to;
        }
    }
}

impl Model for Renames {
    fn step<'m>(&'m self, cluster: &'m Cluster, client: &'m mut Client) -> LocalBoxFuture<'m, Result<()>> {
        Box::pin(async move {
            let (count, random) = (self.0.borrow().len(), &mut client.random);
            if count == 0 || random.chance(250) {
                let value = cluster.new_value(random);
                let put =
                    Request::put(&format!("/renames/{}0", folder(value)), value).send(cluster, &client.node).await.call;
                self.0.borrow_mut().push(Object { value, put, name: 0, renames: Vec::new() });
                return Ok(());
            }
            let reach = if random.chance(700) { 3 } else { count };
            let place = recent(random, count, reach);
            let known = self.0.borrow()[place].name;
            let [first, second] = [(); 2].map(|()| {
                let from = if random.chance(750) { known } else { random.below(NAMES) };
                (from, (from + random.between(1, NAMES - 1)) % NAMES)
            });
            let rivals = [Rc::clone(&client.node), cluster.any_node(random)];
            let rival = random.chance(400).then(|| pick(random, &rivals));
            tokio::join!(self.rename(cluster, &client.node, place, first), async {
                if let Some(node) = rival {
                    self.rename(cluster, node, place, second).await;
                }
            });
            Ok(())
        })
    }

    fn verify<'m>(&'m self, cluster: &'m Cluster, node: &'m Node) -> LocalBoxFuture<'m, Result<Contents>> {
        Box::pin(async move {
            let (objects, mut contents) = (self.0.borrow().clone(), Contents::new());
            for Object { value, put, renames, .. } in objects {
                let (subject, list) =
                    (format!("/renames/{}", folder(value)), format!("/renames?prefix={}", folder(value)));
                let names: Vec<String> =
                    Request::s3("GET", list).insist(cluster, node).await?.listed().into_keys().collect();
                check!(cluster, "C15", &subject, !names.is_empty() || !cluster.is_certain(&put), "it has no name");
                let is_local = renames
                    .iter()
                    .all(|call| call.site.is_some() && call.site == renames[0].site && !cluster.is_excused(call));
                check!(cluster, "C1", &subject, names.len() <= 1 || !is_local, "it has the names {names:?}");
                for name in &names {
                    let read = Request::s3("GET", format!("/renames/{name}"))
                        .insist(cluster, node)
                        .await?
                        .value(cluster, 0)?;
                    check!(cluster, "C13", &subject, read == Some(value), "{name} is listed, and is {read:?}");
                }
                contents.insert(subject, names.join(" "));
            }
            Ok(contents)
        })
    }
}

fn folder(value: Value) -> String {
    format!("{}/", value.0)
}
