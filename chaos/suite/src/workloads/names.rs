//! Names that two owners create at once, each at a node of its choice: a bucket with a private object, or a user.
//!
//! Each owner keeps what it has created, and neither gets the other's data or rights (`no-shared-name`).

use std::cell::RefCell;

use anyhow::Result;
use futures::future::LocalBoxFuture;
use serde_json::json;

use super::{Client, Contents, Model};
use crate::cluster::{Cluster, Node};
use crate::history::{Call, Value};
use crate::journal::check;
use crate::requests::{Request, Sender};

const SECRET: &str = "the-secret-of-an-owner";
pub const ANN: Sender = Sender::User { access_key: "KEYOFANN", secret_key: SECRET };
pub const BEN: Sender = Sender::User { access_key: "KEYOFBEN", secret_key: SECRET };
/// The most names of a run, because each bucket slows all later checks down.
const CONTESTS_MAX: usize = 12;

/// Creates the accounts `ANN` and `BEN`.
pub async fn create_accounts(cluster: &Cluster) -> Result<()> {
    for name in ["ann", "ben"] {
        let line = format!("user create {name} --access-key KEYOF{} --secret-key {SECRET}", name.to_uppercase());
        cluster.command(Some(&cluster.nodes()[0]), &line).await.map_err(anyhow::Error::msg)?;
    }
    Ok(())
}

/// The names of the buckets of `owner` that begin with `prefix`.
pub async fn buckets_of(cluster: &Cluster, node: &Node, owner: Sender, prefix: &str) -> Result<Vec<String>> {
    let listing = Request::s3("GET", "/").by(owner).insist(cluster, node).await?;
    Ok(meridian_s3_client::xml::texts(&listing.text(), "Name")
        .into_iter()
        .filter(|it| it.starts_with(prefix))
        .collect())
}

/// What one of the two owners of a name has done.
#[derive(Clone)]
enum Claim {
    /// `put` is the write of `value` to the key that is named after it.
    Bucket { owner: Sender, creation: Call, value: Value, put: Option<Call> },
    /// `id` is also the access key.
    User { id: &'static str, creation: Call },
}

#[derive(Default)]
pub struct Names(RefCell<Vec<(String, [Claim; 2])>>);

async fn claim_bucket(cluster: &Cluster, node: &Node, name: &str, owner: Sender, value: Value) -> Claim {
    let creation = Request::s3("PUT", format!("/{name}")).by(owner).send(cluster, node).await.call;
    let write = Request::put(&format!("/{name}/{}", value.0), value).by(owner);
    let put = if creation.is_done() { Some(write.send(cluster, node).await.call) } else { None };
    Claim::Bucket { owner, creation, value, put }
}

async fn claim_user(cluster: &Cluster, node: &Node, name: &str) -> Claim {
    let id = &*format!("{:012}", cluster.new_number()).leak();
    let body = json!({ "name": name, "id": id, "access_key": id, "secret_key": SECRET });
    let request = Request::rest("POST", "/admin/v1/users").header("content-type", "application/json");
    Claim::User { id, creation: request.body(body.to_string()).send(cluster, node).await.call }
}

impl Claim {
    /// Checks what its owner sees, and returns a description of it.
    async fn verify(&self, cluster: &Cluster, node: &Node, name: &str, rival: &Self) -> Result<String> {
        match (self, rival) {
            (Self::Bucket { owner, creation, value, put }, Self::Bucket { owner: stranger, value: foreign, .. }) => {
                let own = buckets_of(cluster, node, *owner, name).await?;
                let is_kept = !own.is_empty() || !cluster.is_certain(creation);
                check!(
                    cluster,
                    "no-shared-name",
                    name,
                    is_kept && own.len() < 2,
                    "its creator has the buckets {own:?}"
                );
                for bucket in &own {
                    let read = |value: &Value| Request::s3("GET", format!("/{bucket}/{}", value.0));
                    let found = read(value).by(*owner).insist(cluster, node).await?.value(cluster, 0)?;
                    let is_certain = put.as_ref().is_some_and(|put| cluster.is_certain(put));
                    check!(
                        cluster,
                        "no-shared-name",
                        name,
                        found.is_some() || !is_certain,
                        "the object of {bucket} is missing"
                    );
                    let status = read(value).by(*stranger).send(cluster, node).await.status;
                    check!(
                        cluster,
                        "no-shared-name",
                        name,
                        status != 200,
                        "another account reads the object of {bucket}"
                    );
                    let found = read(foreign).by(*owner).insist(cluster, node).await?.status;
                    check!(cluster, "no-shared-name", name, found == 404, "{bucket} has the object of another account");
                }
                Ok(format!("{own:?}"))
            }
            (Self::User { id, creation }, _) => {
                let request = Request::s3("GET", "/").by(Sender::User { access_key: id, secret_key: SECRET });
                let is_known = async || {
                    let response = request.send(cluster, node).await;
                    if [200, 403].contains(&response.status) { Ok(response) } else { Err(response.summary()) }
                };
                let response = cluster.eventually("C16", name, is_known).await?;
                let found = meridian_s3_client::xml::text(&response.text(), "ID");
                let is_own = found.as_ref().map_or(!cluster.is_certain(creation), |found| found == id);
                check!(cluster, "no-shared-name", name, is_own, "the key of the user {id} signs in as {found:?}");
                Ok(format!("{found:?}"))
            }
            (Self::Bucket { .. }, Self::User { .. }) => unreachable!("both owners create the same kind"),
        }
    }

    fn is_certain(&self, cluster: &Cluster) -> bool {
        let (Self::Bucket { creation, .. } | Self::User { creation, .. }) = self;
        cluster.is_certain(creation)
    }
}

impl Model for Names {
    fn step<'m>(&'m self, cluster: &'m Cluster, client: &'m mut Client) -> LocalBoxFuture<'m, Result<()>> {
        Box::pin(async move {
            // Few steps create a name, so that some are left for the later faults.
            if self.0.borrow().len() >= CONTESTS_MAX || !client.random.chance(100) {
                return Ok(());
            }
            let name = format!("contested-{:07}", cluster.new_number());
            let (one, other) = (&client.node, cluster.any_node(&mut client.random));
            let claims = if client.random.chance(700) {
                let values = [(); 2].map(|()| cluster.new_value(&mut client.random));
                let (ann, ben) = (
                    claim_bucket(cluster, one, &name, ANN, values[0]),
                    claim_bucket(cluster, &other, &name, BEN, values[1]),
                );
                tokio::join!(ann, ben)
            } else {
                tokio::join!(claim_user(cluster, one, &name), claim_user(cluster, &other, &name))
            };
            self.0.borrow_mut().push((name, claims.into()));
            Ok(())
        })
    }

    fn verify<'m>(&'m self, cluster: &'m Cluster, node: &'m Node) -> LocalBoxFuture<'m, Result<Contents>> {
        Box::pin(async move {
            let (contests, mut contents) = (self.0.borrow().clone(), Contents::new());
            for (name, [one, other]) in contests {
                let seen =
                    [one.verify(cluster, node, &name, &other).await?, other.verify(cluster, node, &name, &one).await?];
                if one.is_certain(cluster) && other.is_certain(cluster) {
                    cluster.journal.count("name with two owners");
                    let checks = crate::protection::checks_at(cluster, node).await;
                    let is_shown = checks.iter().any(|(id, subject)| id == "name-taken" && subject.starts_with(&name));
                    check!(
                        cluster,
                        "no-shared-name",
                        &name,
                        is_shown,
                        "both owners have created it, and the status has {checks:?}"
                    );
                }
                contents.insert(name, format!("{seen:?}"));
            }
            Ok(contents)
        })
    }
}
