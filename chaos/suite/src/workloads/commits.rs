//! Writers in all datacenters that commit only with conditions, as table formats do: to the next key of a log, or to
//! the end of one object. The bucket has no setting, but its decider is moved now and then, and taken over if it
//! does not respond. A variant has failover, which must lose none of these writes (`standbys-have-decided-writes`).
//!
//! Of the writes that replace the same state, at most one succeeds, and that one stays (`one-winner`). A late write of
//! a takeover is exempt, and must be listed (`late-decisions-never-apply`).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use futures::future::LocalBoxFuture;
use serde_json::json;

use super::{Client, Contents, Model, create_bucket};
use crate::cluster::{Cluster, Node};
use crate::history::{Call, Site, Value};
use crate::journal::check;
use crate::protection::NO_STANDBY;
use crate::requests::{Request, Response};
use crate::snapshots::append;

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
    bucket: &'static str,
    /// The path of the object that is appended to.
    journal: String,
    has_failover: bool,
    /// The number of the next key of the log.
    next: Cell<usize>,
    creations: RefCell<BTreeMap<String, Vec<(Call, Value)>>>,
    /// The appends to `journal`, by the ETag that they have read.
    appends: RefCell<BTreeMap<String, Vec<Call>>>,
    /// Each attempt at a takeover: the deposed site, and until when the others may have sent their writes to it.
    takeovers: RefCell<Vec<(Site, Duration)>>,
    /// The acknowledged creations that are gone at the end.
    reverted: RefCell<BTreeSet<(String, usize)>>,
}

impl Commits {
    pub async fn create(cluster: &Cluster, has_failover: bool) -> Result<Self> {
        let bucket = if has_failover { "failover" } else { "commits" };
        create_bucket(cluster, bucket).await?;
        let commits = Self { bucket, journal: format!("/{bucket}/journal"), has_failover, ..Self::default() };
        if has_failover {
            commits.set_failover(cluster, &cluster.nodes()[0], true).await;
        }
        Ok(commits)
    }

    /// It is refused while the cluster has too few datacenters or copies.
    async fn set_failover(&self, cluster: &Cluster, node: &Node, is_on: bool) {
        let request = Request::rest("PUT", format!("/admin/v1/buckets/{}/failover", self.bucket));
        let request = request.header("content-type", "application/json").body(json!({ "failover": is_on }).to_string());
        request.send(cluster, node).await;
    }

    /// After all faults, a bucket with failover has a standby, or a check that names a lasting cause.
    async fn expect_standby(&self, cluster: &Cluster) -> Result<()> {
        let (node, line) = (&cluster.nodes()[0], format!("bucket show {}", self.bucket));
        let attempt = async || {
            let (bucket, status) =
                (cluster.command_json(node, &line).await, cluster.command_json(node, "status").await);
            let check = status["checks"].as_array().into_iter().flatten().find(|it| it["id"] == NO_STANDBY);
            let is_missing = bucket["standbys"] == json!([]);
            match check.and_then(|check| check["text"].as_str()) {
                None if !is_missing && bucket.is_object() => Ok(()),
                Some(text) if is_missing && !text.contains("are behind") => Ok(()),
                text => Err(format!("the standbys are {}, and the status says {text:?}", bucket["standbys"])),
            }
        };
        cluster.eventually("standbys-have-decided-writes", "", attempt).await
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
            let response = creation.send(cluster, node, self.bucket, &key, value).await?;
            if response.text().contains("has taken over") {
                cluster.journal.count("write during a failover");
            }
            self.creations.borrow_mut().entry(key.clone()).or_default().push((response.call, value));
            Some(response.text())
        };
        let (refusal, _) = tokio::join!(attempt(&client.node, one), attempt(&rival, other));
        let advice = refusal.as_ref().and_then(|text| text.split("dc takeover ").nth(1)?.split(' ').next());
        if let Some(decider) = advice.filter(|_| client.random.chance(if self.has_failover { 20 } else { 500 })) {
            self.take_over(cluster, &client.node, decider).await;
        }
    }

    async fn take_over(&self, cluster: &Cluster, node: &Node, decider: &str) {
        let deposed = cluster.datacenters().iter().find(|it| it.name == decider).and_then(|it| it.site.get());
        let Some(deposed) = deposed else { return };
        let index = self.takeovers.borrow().len();
        self.takeovers.borrow_mut().push((deposed, Duration::MAX));
        let outcome = cluster.command(Some(node), &format!("dc takeover {decider} --bucket {}", self.bucket)).await;
        cluster.journal.note(cluster.now(), &self.journal, format!("{} takes over: {outcome:?}", node.machine.name));
        cluster.journal.count(if outcome.is_ok() { "takeover of a decider" } else { "failed takeover of a decider" });
        if outcome.as_ref().err().is_none_or(|text| text.contains("Nothing was changed")) {
            self.takeovers.borrow_mut()[index].1 = cluster.now();
        }
    }

    /// Whether a write must stay. The loss of a site may remove the entries that would have kept out a late write.
    fn is_binding(&self, cluster: &Cluster, write: &Call) -> bool {
        let may_be_late = |(deposed, until): &(Site, Duration)| {
            write.site.is_none_or(|site| site == *deposed)
                || write.began <= *until
                || !cluster.losses.borrow().is_empty()
        };
        cluster.is_certain(write) && !self.takeovers.borrow().iter().any(may_be_late)
    }

    async fn append(&self, cluster: &Cluster, client: &mut Client) {
        let rival = cluster.any_node(&mut client.random);
        let attempt = async |node: &Node| {
            let head = Request::s3("HEAD", &self.journal).send(cluster, node).await;
            let (etag, size) = (head.header("etag"), head.header("content-length").parse().unwrap_or(0));
            let request = match head.status {
                200 => append(&self.journal, size, "line".into()).header("if-match", etag),
                404 => {
                    append(&self.journal, 0, format!("{}", cluster.new_number()).into()).header("if-none-match", "*")
                }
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
                    let request = Request::rest("PUT", format!("/admin/v1/buckets/{}/conditions", self.bucket));
                    let request = request.header("content-type", "application/json").body(body.to_string());
                    request.send(cluster, &client.node).await;
                }
                1 if self.has_failover && client.random.chance(500) => {
                    self.set_failover(cluster, &client.node, client.random.chance(850)).await;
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
                let path = format!("/{}/{key}", self.bucket);
                let winners: Vec<_> = attempts.iter().filter(|(call, _)| self.is_binding(cluster, call)).collect();
                check!(cluster, "one-winner", &path, winners.len() < 2, "it was created by all of {winners:?}");
                let found = Request::s3("GET", &path).insist(cluster, node).await?.value(cluster, 0)?;
                let is_kept = winners.iter().all(|(_, value)| found == Some(*value));
                check!(cluster, "one-winner", &path, is_kept, "it is {found:?}, and was created by {winners:?}");
                let gone = attempts.iter().filter(|(call, value)| cluster.is_certain(call) && found != Some(*value));
                self.reverted.borrow_mut().extend(gone.map(|(_, value)| (key.clone(), value.0)));
                contents.insert(path, format!("{found:?}"));
            }
            for (etag, attempts) in self.appends.borrow().iter() {
                let winners: Vec<_> = attempts.iter().filter(|call| self.is_binding(cluster, call)).collect();
                check!(
                    cluster,
                    "one-winner",
                    &self.journal,
                    winners.len() < 2,
                    "{etag} was replaced by all of {winners:?}"
                );
            }
            // These change nothing, but succeed only where a mandate is.
            for probe in 0..PROBES {
                let request =
                    Request::s3("DELETE", format!("/{}/missing-{probe}", self.bucket)).header("if-match", "*");
                request.insist(cluster, node).await?;
            }
            Ok(contents)
        })
    }

    fn conclude<'m>(&'m self, cluster: &'m Cluster) -> LocalBoxFuture<'m, Result<()>> {
        Box::pin(async move {
            if self.has_failover {
                self.expect_standby(cluster).await?;
            }
            let reverted = self.reverted.take();
            // A record goes with its datacenter.
            if reverted.is_empty() || !cluster.losses.borrow().is_empty() || cluster.has_shrunk.get() {
                return Ok(());
            }
            let line = format!("replication conflicts --bucket {}", self.bucket);
            let listed = cluster.command_json(&cluster.nodes()[0], &line).await;
            for (key, size) in reverted {
                let mut rows = listed.as_array().into_iter().flatten();
                let (is_listed, path) =
                    (rows.any(|it| it["key"] == key && it["lost_size"] == size), format!("/{}/{key}", self.bucket));
                check!(cluster, "late-decisions-never-apply", &path, is_listed, "{size} is gone, and is not listed");
                cluster.journal.count("late decision");
            }
            Ok(())
        })
    }
}
