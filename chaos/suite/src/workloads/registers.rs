//! Keys without versions that are written, copied to, uploaded in parts, deleted, read and listed. The module `order`
//! checks their histories. Variants have a home, a lifecycle rule, or a quota and a loss budget. One is a cloud drive.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use futures::future::LocalBoxFuture;
use meridian_env::{Clock, SystemClock};

use super::{Client, Contents, HOME_BUCKET, Model, create_bucket, recent};
use crate::cluster::{Cluster, Node};
use crate::history::{Call, Outcome, Value};
use crate::journal::check;
use crate::order::{Access, Event, unexplained};
use crate::plan::{DAY, Workload};
use crate::requests::{Request, Response, SESSION_WAIT};

/// The number of keys that are in use at a time.
const ACTIVE_KEYS: usize = 3;
/// A key is replaced at the latest when it has this many events.
const EVENTS_MAX: usize = 80;
const PART_BYTES: usize = 5 << 20;
/// The sum of all errors of clocks that the faults cause and Meridian tolerates.
const CLOCK_ERROR_MAX: Duration = Duration::from_secs(3);
/// Objects with the tag `expires=yes` expire after a day.
pub const EXPIRY_RULE: &str = "<LifecycleConfiguration><Rule><ID>a</ID><Status>Enabled</Status>\
    <Filter><Tag><Key>expires</Key><Value>yes</Value></Tag></Filter>\
    <Expiration><Days>1</Days></Expiration></Rule></LifecycleConfiguration>";

pub struct Registers {
    kind: Workload,
    is_drive: bool,
    bucket: &'static str,
    /// The history of each key.
    keys: RefCell<Vec<Vec<Event>>>,
    /// For a value, the conditional writes that have replaced it.
    swaps: RefCell<BTreeMap<Value, Vec<Call>>>,
    /// All conditional writes, with their keys.
    decided: RefCell<Vec<(usize, Call)>>,
}

impl Registers {
    pub async fn create(cluster: &Cluster, kind: Workload) -> Result<Self> {
        let (bucket, settings) = match kind {
            Workload::HomeRegisters => (HOME_BUCKET, Some("--home dc-a")),
            Workload::LimitedRegisters if cluster.remote_copies() > 0 => {
                ("limited", Some("--quota 1MiB --max-loss 5s"))
            }
            Workload::LimitedRegisters => ("limited", Some("--quota 1MiB")),
            Workload::ExpiringRegisters => ("expiring", None),
            Workload::DriveRegisters => ("drive", None),
            _ => ("registers", None),
        };
        let is_drive = kind == Workload::DriveRegisters;
        if is_drive {
            cluster.add_remote().await?;
            let line = "bucket create drive --remote cloud/drive --cache-size 16KiB";
            cluster.eventually("C17", "", async || cluster.command(None, line).await).await?;
        } else {
            create_bucket(cluster, bucket).await?;
        }
        if let Some(line) = settings.map(|settings| format!("bucket set {bucket} {settings}")) {
            cluster.eventually("C17", "", async || cluster.command(None, &line).await).await?;
        }
        if kind == Workload::ExpiringRegisters {
            Request::s3("PUT", format!("/{bucket}?lifecycle"))
                .document(EXPIRY_RULE)
                .insist(cluster, &cluster.nodes()[0])
                .await?;
        }
        let (swaps, decided) = Default::default();
        Ok(Self { kind, is_drive, bucket, keys: RefCell::new(vec![Vec::new()]), swaps, decided })
    }

    fn path(&self, key: usize) -> String {
        format!("/{}/{}", self.bucket, name(key))
    }

    /// Sends a request with the client's token, and keeps the token of the response.
    async fn send(&self, cluster: &Cluster, client: &mut Client, request: Request) -> Response {
        let token = client.session.as_ref().map_or("", |(_, token)| token);
        let mut response =
            request.header_if(!token.is_empty(), "x-meridian-after", token).send(cluster, &client.node).await;
        let may_be_forwarded = client.session.is_some() || self.kind == Workload::HomeRegisters;
        if may_be_forwarded && response.call.ended - response.call.began >= SESSION_WAIT {
            response.call.site = None;
        }
        if let Some((_, token)) = client.session.as_mut().filter(|_| !response.header("x-meridian-token").is_empty()) {
            response.header("x-meridian-token").clone_into(token);
        }
        response
    }

    fn record(&self, client: &Client, key: usize, mut call: Call, access: Access) {
        if matches!(access, Access::Read(_)) {
            call.outcome = Outcome::Done;
        }
        let session = client.session.as_ref().map(|(number, _)| *number);
        self.keys.borrow_mut()[key].push(Event { call, access, session });
    }

    /// Returns what was read and its ETag, unless the request has failed.
    async fn get(&self, cluster: &Cluster, client: &mut Client, key: usize) -> Result<Option<(Option<Value>, String)>> {
        let offset = if client.random.chance(200) { client.random.index(16) } else { 0 };
        let request = Request::s3("GET", self.path(key)).header_if(offset > 0, "range", &format!("bytes={offset}-"));
        let response = self.send(cluster, client, request).await;
        if !response.is_definite() {
            return Ok(None);
        }
        let value = response.value(cluster, offset)?;
        self.record(client, key, response.call, Access::Read(value));
        if value.is_some() {
            let modified = jiff::fmt::rfc2822::parse(response.header("last-modified"))?.timestamp();
            let latest_ms = SystemClock::new().wall().unix_ms() + CLOCK_ERROR_MAX.as_millis() as u64;
            let is_past = modified.as_millisecond() as u64 <= latest_ms;
            check!(cluster, "C11", &self.path(key), is_past, "it was written in the future, at {modified}");
        }
        Ok(Some((value, response.header("etag").to_owned())))
    }

    async fn put(&self, cluster: &Cluster, client: &mut Client, key: usize, value: Value, request: Request) -> Call {
        let is_remote = cluster.remote_copies() > 0 && client.random.chance(100);
        let call = self.send(cluster, client, request.header_if(is_remote, "x-meridian-ack", "remote")).await.call;
        let expires = self.expires(value).then(|| call.began + DAY - CLOCK_ERROR_MAX);
        self.record(client, key, call, Access::Put { value, expires });
        call
    }

    fn expires(&self, value: Value) -> bool {
        self.kind == Workload::ExpiringRegisters && value.0.is_multiple_of(2)
    }

    /// Adds the attributes that `value` is written with.
    fn with_attributes(&self, request: Request, value: Value) -> Request {
        let request =
            request.header_if(value.0.is_multiple_of(7) && !self.is_drive, "x-amz-server-side-encryption", "AES256");
        request.header_if(self.expires(value), "x-amz-tagging", "expires=yes")
    }

    /// Reads the key, and writes it on the condition that it has not changed.
    async fn swap(&self, cluster: &Cluster, client: &mut Client, key: usize, value: Value) -> Result<()> {
        let Some((read, etag)) = self.get(cluster, client, key).await? else { return Ok(()) };
        let request = self.with_attributes(Request::put(&self.path(key), value), value);
        let request =
            if read.is_some() { request.header("if-match", etag) } else { request.header("if-none-match", "*") };
        let call = self.put(cluster, client, key, value, request).await;
        self.decided.borrow_mut().push((key, call));
        if call.is_done() {
            self.record(client, key, call, Access::Read(read));
            read.inspect(|read| self.swaps.borrow_mut().entry(*read).or_default().push(call));
        }
        Ok(())
    }

    async fn copy(&self, cluster: &Cluster, client: &mut Client, key: usize, value: Value) {
        let source = format!("/{}/source-{}", self.bucket, value.0);
        let request = self.with_attributes(Request::put(&source, value), value);
        if self.send(cluster, client, request).await.call.is_done() {
            client.node = cluster.any_node(&mut client.random);
            let request = Request::s3("PUT", self.path(key)).header("x-amz-copy-source", &source);
            self.put(cluster, client, key, value, request).await;
            self.send(cluster, client, Request::s3("DELETE", source)).await;
        }
    }

    /// Uploads the parts through any datacenter. Sometimes an abort races with the completion.
    async fn upload(&self, cluster: &Cluster, client: &mut Client, key: usize, value: Value) {
        let begin =
            self.with_attributes(Request::s3("POST", format!("{}?uploads", self.path(key))).naming(value), value);
        let begun = self.send(cluster, client, begin).await;
        if !begun.call.is_done() || begun.call.site.is_none() {
            return;
        }
        let (upload, mut parts) =
            (format!("{}?uploadId={}", self.path(key), begun.xml().text_of("UploadId")), String::new());
        for (part, number) in value.bytes().chunks(PART_BYTES).zip(1..) {
            let request = Request::s3("PUT", format!("{upload}&partNumber={number}")).body(part.to_vec());
            let stored = request.send(cluster, &cluster.any_node(&mut client.random)).await;
            parts += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{}</ETag></Part>", stored.header("etag"));
        }
        let complete =
            Request::s3("POST", &upload).body(format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"));
        let rival = client.random.chance(300).then(|| cluster.any_node(&mut client.random));
        let abort = async {
            if let Some(node) = rival {
                Request::s3("DELETE", &upload).send(cluster, &node).await;
            }
        };
        tokio::join!(self.put(cluster, client, key, value, complete), abort);
    }

    /// Lists the keys from `first` on. The listing counts as a read of each of them (C7).
    async fn list(&self, cluster: &Cluster, client: &mut Client, first: usize) {
        let (after, known) = (first.checked_sub(1).map_or_else(|| "key".to_owned(), name), self.keys.borrow().len());
        let request = Request::s3("GET", format!("/{}?list-type=2&prefix=key&start-after={after}", self.bucket));
        let response = self.send(cluster, client, request).await;
        let listed = response.listed();
        for key in (first..known).filter(|_| response.call.is_done()) {
            let (found, since) = (listed.get(&name(key)).copied(), response.call.began.as_secs_f64());
            let text = format!("{} since {since:.3}: listed as {found:?}", client.node.machine.name);
            cluster.journal.note(cluster.now(), &self.path(key), text);
            self.record(client, key, response.call, Access::Read(found));
        }
    }

    async fn list_in_pages(&self, cluster: &Cluster, node: &Node) -> Result<BTreeMap<String, Value>> {
        let delimiter = if self.is_drive { "%2F" } else { "x" };
        let mut all = BTreeMap::new();
        loop {
            let after = all.keys().last().map_or("", String::as_str);
            let request = Request::s3(
                "GET",
                format!("/{}?prefix=key&delimiter={delimiter}&max-keys=7&marker={after}", self.bucket),
            );
            let page = request.insist(cluster, node).await?;
            all.extend(page.listed());
            if page.xml().text_of("IsTruncated") != "true" {
                return Ok(all);
            }
        }
    }

    /// The takeover of a home reverts its late conditional writes, and with them its other late writes of their keys.
    fn may_be_reverted(&self, cluster: &Cluster, key: usize, write: &Call) -> bool {
        let is_late = |call: &Call| call.may_be_done() && cluster.may_be_late(call);
        self.kind == Workload::HomeRegisters
            && is_late(write)
            && self.decided.borrow().iter().any(|(of, call)| *of == key && is_late(call))
    }

    /// A write to a bucket with a home is stored there, whichever site has received it.
    fn is_excused(&self, cluster: &Cluster, write: &Call) -> bool {
        cluster.is_excused(&Call { site: write.site.filter(|_| self.kind != Workload::HomeRegisters), ..*write })
    }
}

impl Model for Registers {
    fn step<'m>(&'m self, cluster: &'m Cluster, client: &'m mut Client) -> LocalBoxFuture<'m, Result<()>> {
        Box::pin(async move {
            let key = recent(&mut client.random, self.keys.borrow().len(), ACTIVE_KEYS);
            // Keys are left behind at all stages, because the next write would hide the loss of the last one.
            if client.random.chance(120) || self.keys.borrow()[key].len() >= EVENTS_MAX {
                self.keys.borrow_mut().push(Vec::new());
            }
            let value = cluster.new_value(&mut client.random);
            match client.random.below(20) {
                0..6 => {
                    let request = self.with_attributes(Request::put(&self.path(key), value), value);
                    self.put(cluster, client, key, value, request).await;
                }
                6..9 => self.swap(cluster, client, key, value).await?,
                9 => self.copy(cluster, client, key, value).await,
                10 | 11 => self.upload(cluster, client, key, value).await,
                12 | 13 => {
                    let call = self.send(cluster, client, Request::s3("DELETE", self.path(key))).await.call;
                    self.record(client, key, call, Access::Delete);
                }
                14 => self.list(cluster, client, key).await,
                15 => {
                    let old = client.random.index(key + 1);
                    self.get(cluster, client, old).await?;
                }
                _ => drop(self.get(cluster, client, key).await?),
            }
            Ok(())
        })
    }

    fn verify<'m>(&'m self, cluster: &'m Cluster, node: &'m Node) -> LocalBoxFuture<'m, Result<Contents>> {
        Box::pin(async move {
            if self.is_drive {
                let written_back = async || {
                    let usage = &cluster.command_json(node, "bucket show drive").await["drive"]["usage"];
                    let is_done = usage["unconfirmed_changes"] == 0 && usage["cached_bytes"].as_u64() <= Some(16 << 10);
                    is_done.then_some(()).ok_or_else(|| format!("the cloud drive has {usage}"))
                };
                cluster.eventually("C8", "", written_back).await?;
            }
            let list = Request::s3("GET", format!("/{}?list-type=2&prefix=key", self.bucket));
            let expired = async || {
                let response = list.send(cluster, node).await;
                let (listed, summary) = (response.listed(), response.summary());
                match listed.iter().find(|(_, value)| self.expires(**value)) {
                    Some((key, _)) => Err(format!("{key} has not expired at {}", node.machine.name)),
                    None => response.call.is_done().then_some(listed).ok_or(summary),
                }
            };
            let (listed, mut contents) = (cluster.eventually("C8", "", expired).await?, Contents::new());
            let paged = self.list_in_pages(cluster, node).await?;
            check!(cluster, "C7", "", paged == listed, "the pages have {paged:?}, and one listing has {listed:?}");
            let keys = self.keys.borrow().clone();
            for (key, mut events) in keys.into_iter().enumerate() {
                let path = self.path(key);
                let is_excused = |it: &Call| self.is_excused(cluster, it) || self.may_be_reverted(cluster, key, it);
                if self.is_drive {
                    loosen_early_reads(cluster, &mut events);
                }
                let wrong = unexplained(&events, cluster.clock_error.get(), is_excused);
                check!(cluster, "C1", &path, wrong.is_none(), "no order of the writes explains {wrong:?}");
                let response = Request::s3("GET", &path).insist(cluster, node).await?;
                let (value, listed) = (response.value(cluster, 0)?, listed.get(&name(key)).copied());
                check!(cluster, "C7", &path, listed == value, "it is {value:?}, and is listed as {listed:?}");
                events.push(Event { call: response.call, access: Access::FinalRead(value), session: None });
                let is_last = unexplained(&events, cluster.clock_error.get(), is_excused).is_none();
                check!(cluster, "C2", &path, is_last, "it ends as {value:?}, so a later write or delete is lost");
                if self.is_drive {
                    let there = cluster.cloud.objects(self.bucket).remove(&name(key));
                    check!(
                        cluster,
                        "C2",
                        &path,
                        there == value.map(Value::bytes),
                        "the remote does not have {value:?}"
                    );
                }
                contents.insert(path, format!("{value:?} {}", response.header("etag")));
            }
            for (value, swaps) in self.swaps.borrow().iter() {
                let kept: Vec<_> = swaps.iter().filter(|swap| !self.is_excused(cluster, swap)).collect();
                let may_both_succeed = |one: &Call, other: &Call| {
                    self.kind == Workload::HomeRegisters && cluster.spans_takeover(one, other)
                };
                let is_atomic = (0..kept.len()).all(|at| kept[..at].iter().all(|one| may_both_succeed(one, kept[at])));
                check!(
                    cluster,
                    "one-winner",
                    "",
                    is_atomic,
                    "two conditional writes have replaced {value:?}: {swaps:?}"
                );
            }
            Ok(contents)
        })
    }
}

/// A cloud drive may show the change of another site before replication brings it, and then an earlier one again. So
/// such a read must follow what has come before it, but binds later requests only once the change has arrived.
fn loosen_early_reads(cluster: &Cluster, events: &mut Vec<Event>) {
    for index in 0..events.len() {
        let Event { access: Access::Read(read), call, .. } = events[index] else { continue };
        let is_source = |event: &&Event| match event.access {
            Access::Put { value, .. } => read == Some(value),
            access => access == Access::Delete && read.is_none(),
        };
        let begun = events.iter().filter(|event| event.call.began <= call.ended);
        if begun.filter(is_source).any(|source| source.call.site != call.site || call.site.is_none()) {
            let binding =
                cluster.arrived_at(call.ended).map(|ended| Event { call: Call { ended, ..call }, ..events[index] });
            events[index].call.outcome = Outcome::Unknown;
            events.extend(binding);
        }
    }
}

fn name(key: usize) -> String {
    format!("key-{key:04}")
}
