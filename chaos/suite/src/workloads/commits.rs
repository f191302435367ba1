//! Writers in all datacenters that commit only with conditions, as table formats do: to the next key of a log, or to
//! the end of one object. The bucket has no setting, but its decider is moved now and then.
//!
//! Of the writes that replace the same state, at most one succeeds, and that one stays (`one-winner`).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use anyhow::Result;
use futures::future::LocalBoxFuture;
use serde_json::json;

use super::{Client, Contents, Model, create_bucket};
use crate::cluster::{Cluster, Node};
use crate::history::{Call, Value};
use crate::journal::check;
use crate::requests::{Request, Response};
use crate::snapshots::append;

const BUCKET: &str = "commits";
const JOURNAL: &str = "/commits/journal";
/// So many keys are probed at the end, so that they fall into several partitions.
const PROBES: usize = 6;

/// The requests that create an object only if its key is free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Creation {
    Put,
    Copy,
    Upload,
    Rename,
    File,
}

impl Creation {
    pub const ALL: [Self; 5] = [Self::Put, Self::Copy, Self::Upload, Self::Rename, Self::File];

    /// Returns the response to the conditional request, or `None` if one before it has failed.
    pub async fn send(self, cluster: &Cluster, node: &Node, bucket: &str, key: &str, value: Value) -> Option<Response> {
        let (path, staged) = (format!("/{bucket}/{key}"), format!("staged-{}", value.0));
        let done = async |request: Request| Some(request.send(cluster, node).await).filter(|it| it.call.is_done());
        if matches!(self, Self::Copy | Self::Rename) {
            done(Request::put(&format!("/{bucket}/{staged}"), value)).await?;
        }
        let request = match self {
            Self::Put => Request::put(&path, value),
            Self::Copy => Request::s3("PUT", path).header("x-amz-copy-source", format!("/{bucket}/{staged}")),
            Self::Rename => Request::s3("PUT", format!("{path}?renameObject")).header("x-amz-rename-source", staged),
            Self::File => Request::rest("PUT", format!("/buckets{path}")).naming(value).body(value.bytes()),
            Self::Upload => {
                let begun = done(Request::s3("POST", format!("{path}?uploads")).naming(value)).await?;
                let upload = format!("{path}?uploadId={}", begun.xml().text_of("UploadId"));
                let part = done(Request::s3("PUT", format!("{upload}&partNumber=1")).body(value.bytes())).await?;
                let part = format!("<Part><PartNumber>1</PartNumber><ETag>{}</ETag></Part>", part.header("etag"));
                Request::s3("POST", upload).body(format!("<CompleteMultipartUpload>{part}</CompleteMultipartUpload>"))
            }
        };
        Some(request.header("if-none-match", "*").send(cluster, node).await)
    }
}

#[derive(Default)]
pub struct Commits {
    /// The number of the next key of the log.
    next: Cell<usize>,
    creations: RefCell<BTreeMap<String, Vec<(Call, Value)>>>,
    /// The appends to `JOURNAL`, by the ETag that they have read.
    appends: RefCell<BTreeMap<String, Vec<Call>>>,
}

impl Commits {
    pub async fn create(cluster: &Cluster) -> Result<Self> {
        create_bucket(cluster, BUCKET).await.map(|()| Self::default())
    }

    async fn commit(&self, cluster: &Cluster, client: &mut Client) {
        // Often another writer has taken the key, or is taking it.
        let number = self.next.get() + usize::from(client.random.chance(400));
        self.next.set(number);
        let (key, rival) = (format!("log/{number:04}"), cluster.any_node(&mut client.random));
        let mut draw =
            || (Creation::ALL[client.random.index(Creation::ALL.len())], cluster.new_value(&mut client.random));
        let (one, other) = (draw(), draw());
        let attempt = async |node: &Node, (creation, value): (Creation, Value)| {
            if let Some(response) = creation.send(cluster, node, BUCKET, &key, value).await {
                self.creations.borrow_mut().entry(key.clone()).or_default().push((response.call, value));
            }
        };
        tokio::join!(attempt(&client.node, one), attempt(&rival, other));
    }

    async fn append(&self, cluster: &Cluster, client: &mut Client) {
        let rival = cluster.any_node(&mut client.random);
        let attempt = async |node: &Node| {
            let head = Request::s3("HEAD", JOURNAL).send(cluster, node).await;
            let (etag, size) = (head.header("etag"), head.header("content-length").parse().unwrap_or(0));
            let request = match head.status {
                200 => append(JOURNAL, size, "line".into()).header("if-match", etag),
                404 => append(JOURNAL, 0, format!("{}", cluster.new_number()).into()).header("if-none-match", "*"),
                _ => return,
            };
            let call = request.send(cluster, node).await.call;
            self.appends.borrow_mut().entry(etag.to_owned()).or_default().push(call);
        };
        tokio::join!(attempt(&client.node), attempt(&rival));
    }
}

impl Model for Commits {
    fn step<'m>(&'m self, cluster: &'m Cluster, client: &'m mut Client) -> LocalBoxFuture<'m, Result<()>> {
        Box::pin(async move {
            match client.random.below(20) {
                0 => {
                    let body = json!({ "conditions": cluster.any_node(&mut client.random).datacenter.name });
                    let request = Request::rest("PUT", format!("/admin/v1/buckets/{BUCKET}/conditions"));
                    let request = request.header("content-type", "application/json").body(body.to_string());
                    request.send(cluster, &client.node).await;
                }
                1..7 => self.append(cluster, client).await,
                _ => self.commit(cluster, client).await,
            }
            Ok(())
        })
    }

    fn verify<'m>(&'m self, cluster: &'m Cluster, node: &'m Node) -> LocalBoxFuture<'m, Result<Contents>> {
        Box::pin(async move {
            let (creations, mut contents) = (self.creations.borrow().clone(), Contents::new());
            for (key, attempts) in creations {
                let path = format!("/{BUCKET}/{key}");
                let winners: Vec<_> = attempts.iter().filter(|(call, _)| cluster.is_certain(call)).collect();
                check!(cluster, "one-winner", &path, winners.len() < 2, "it was created by all of {winners:?}");
                let found = Request::s3("GET", &path).insist(cluster, node).await?.value(cluster, 0)?;
                let is_kept = winners.iter().all(|(_, value)| found == Some(*value));
                check!(cluster, "one-winner", &path, is_kept, "it is {found:?}, and was created by {winners:?}");
                contents.insert(path, format!("{found:?}"));
            }
            for (etag, attempts) in self.appends.borrow().iter() {
                let winners: Vec<_> = attempts.iter().filter(|call| cluster.is_certain(call)).collect();
                check!(cluster, "one-winner", JOURNAL, winners.len() < 2, "{etag} was replaced by all of {winners:?}");
            }
            // These change nothing, but succeed only where a mandate is.
            for probe in 0..PROBES {
                let request = Request::s3("DELETE", format!("/{BUCKET}/missing-{probe}")).header("if-match", "*");
                request.insist(cluster, node).await?;
            }
            Ok(contents)
        })
    }
}
