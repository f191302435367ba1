//! A bucket and its forks, whose few keys are written, edited, renamed and restored while clients take snapshots and
//! read the past (C20, C21).
//!
//! Invariants: a write is recorded before it is sent. A moment is restored, and its fork is written, only after its
//! state has been read. No two contents have the same size.

mod checker;
mod ending;
mod holds;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use futures::future::LocalBoxFuture;
use meridian_env::Random;

use self::checker::{Bounds, History, Rank, State, Write};
use super::{Client, Contents, Model, create_bucket, recent};
use crate::cluster::{Cluster, Node};
use crate::history::{Call, Outcome, Value};
use crate::journal::{Violation, check};
use crate::plan::pick;
use crate::requests::{Request, Response};
use crate::snapshots;

/// The names of its forks begin with it too.
const BUCKET: &str = "moments";
/// A violation shows the requests for all these buckets.
const SUBJECT: &str = "/moments";
const KEYS: [&str; 5] = ["a/1", "a/2", "a/3", "b/1", "b/2"];
const PUT_BYTES_MAX: usize = 100_000;
/// Within this time, idle logs have notified the other datacenters that they have no entry before a moment.
const CLOSING_TIME: Duration = Duration::from_secs(10);

struct Bucket {
    name: String,
    /// For a fork: its moment, and the request that has created it.
    origin: Option<(Rc<Moment>, Call)>,
    base: State,
    writes: RefCell<Vec<Write>>,
}

struct Moment {
    bucket: Rc<Bucket>,
    /// What follows `--at-`.
    name: String,
    bounds: Bounds,
    /// The request that has made its hold. `None` for a time.
    made: Option<Call>,
    /// The number of sites that had been destroyed when it was chosen.
    losses: usize,
    /// The first listing.
    state: OnceCell<State>,
    /// The deletes that were sent and not refused.
    deletes: Cell<u32>,
    is_restored: Cell<bool>,
}

#[derive(Default)]
pub struct Moments {
    buckets: RefCell<Vec<Rc<Bucket>>>,
    moments: RefCell<Vec<Rc<Moment>>>,
    contents: RefCell<BTreeMap<Value, Bytes>>,
    /// Each from its start until it was seen to have ended.
    restores: RefCell<Vec<Call>>,
}

impl Bucket {
    /// Records writes whose request is about to be sent. Returns the argument for `end`.
    fn begin(&self, cluster: &Cluster, changes: &[(&str, Option<Value>)]) -> Range<usize> {
        let (mut writes, now) = (self.writes.borrow_mut(), cluster.now());
        let call = Call { began: now, ended: now, outcome: Outcome::Unknown, site: None, is_remote: false };
        writes.extend(changes.iter().map(|&(key, value)| Write {
            key: key.to_owned(),
            value,
            call,
            rank: Rank::Client,
        }));
        writes.len() - changes.len()..writes.len()
    }

    fn end(&self, places: Range<usize>, call: Call, rank: Rank) {
        for write in &mut self.writes.borrow_mut()[places] {
            (write.call, write.rank) = (call, rank);
        }
    }

    /// Applies `check` to the history. `read` is the response that it is about.
    fn judge(
        &self,
        cluster: &Cluster,
        number: &str,
        read: &Response,
        check: impl FnOnce(&History<'_>) -> Result<(), String>,
    ) -> Result<()> {
        cluster.journal.count(&format!("check {number}"));
        let (writes, losses) = (self.writes.borrow(), cluster.losses.borrow());
        let clock_error = cluster.clock_error.get();
        let outcome = check(&History { base: &self.base, writes: &writes, losses: &losses, clock_error });
        outcome.map_err(|text| Violation::new(number, SUBJECT, format!("{}: {text}", described(read))).into())
    }

    /// Whether a fork may have gone with a datacenter, or may inherit lost writes.
    fn may_be_lost(&self, cluster: &Cluster) -> bool {
        self.origin.as_ref().is_some_and(|(moment, made)| !is_safe_hold(cluster, made) || moment.may_be_lost(cluster))
    }
}

impl Moment {
    fn new(cluster: &Cluster, bucket: &Rc<Bucket>, name: String, bounds: Bounds, made: Option<Call>) -> Rc<Self> {
        let (state, deletes, is_restored) = Default::default();
        let (bucket, losses) = (Rc::clone(bucket), cluster.losses.borrow().len());
        Rc::new(Self { bucket, name, bounds, made, losses, state, deletes, is_restored })
    }

    fn path(&self) -> String {
        format!("/{}--at-{}", self.bucket.name, self.name)
    }

    /// Without a hold, a moment follows the logs that have survived.
    fn may_have_changed(&self, cluster: &Cluster) -> bool {
        self.made.is_none() && self.losses != cluster.losses.borrow().len()
    }

    /// Whether its reads may fail for good. They must still show nothing else.
    fn may_be_lost(&self, cluster: &Cluster) -> bool {
        let latest = self.bounds.ended.saturating_add(cluster.clock_error.get());
        let is_lost = |call: &Call| call.may_be_done() && call.began <= latest && cluster.is_excused(call);
        self.bucket.may_be_lost(cluster)
            || self.made.is_some_and(|made| !is_safe_hold(cluster, &made))
            || self.bucket.writes.borrow().iter().any(|write| is_lost(&write.call))
    }

    /// Checks a listing of this moment, if it has succeeded.
    fn observe(&self, cluster: &Cluster, read: &Response) -> Result<()> {
        if !read.call.is_done() || self.may_have_changed(cluster) {
            return Ok(());
        }
        let state = noted_listing(cluster, read);
        let first = self.state.get_or_init(|| state.clone());
        check!(cluster, "C20", SUBJECT, state == *first, "{} lists {state:?} after {first:?}", described(read));
        self.bucket.judge(cluster, "C20", read, |history| history.check(&state, self.bounds))
    }
}

impl Moments {
    pub async fn create(cluster: &Cluster, is_versioned: bool) -> Result<Self> {
        create_bucket(cluster, BUCKET).await?;
        if is_versioned {
            let enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
            let request = Request::s3("PUT", format!("/{BUCKET}?versioning")).document(enabled);
            request.insist(cluster, &cluster.nodes()[0]).await?;
        }
        let first = Bucket { name: BUCKET.to_owned(), origin: None, base: State::new(), writes: RefCell::default() };
        Ok(Self { buckets: RefCell::new(vec![Rc::new(first)]), ..Self::default() })
    }

    /// Registers a content that begins with `kept` and has at least `size` bytes. Returns it with its new bytes.
    fn new_content(&self, kept: &[u8], size: usize) -> (Value, Bytes) {
        let mut contents = self.contents.borrow_mut();
        let value = (size..).map(Value).find(|it| !contents.contains_key(it)).expect("the range has no end");
        let added = value.bytes().slice(kept.len()..);
        contents.insert(value, Bytes::from([kept, &added[..]].concat()));
        (value, added)
    }

    /// What a GET has found, after checking its bytes. `None` if it has failed, or has not found the bucket.
    fn found(&self, cluster: &Cluster, read: &Response) -> Result<Option<Option<Value>>> {
        if !read.call.is_done() {
            return Ok(read.text().contains("NoSuchKey").then_some(None));
        }
        let value = Value(read.body.len());
        let is_written = self.contents.borrow().get(&value) == Some(&read.body);
        check!(cluster, "C6", SUBJECT, is_written, "{} has wrong bytes in {value:?}", described(read));
        Ok(Some(Some(value)))
    }

    async fn put_or_delete(&self, cluster: &Cluster, node: &Node, bucket: &Bucket, random: &mut Random) {
        let key = *pick(random, &KEYS);
        let path = format!("/{}/{key}", bucket.name);
        let (value, request) = if random.chance(800) {
            let (value, _) = self.new_content(&[], cluster.new_value(random).0.min(PUT_BYTES_MAX));
            (Some(value), Request::put(&path, value))
        } else {
            (None, Request::s3("DELETE", path))
        };
        let places = bucket.begin(cluster, &[(key, value)]);
        bucket.end(places, request.send(cluster, node).await.call, Rank::Client);
    }

    /// Reads an object, and then appends to it, rewrites its end or renames it, unless it has changed.
    async fn change(&self, cluster: &Cluster, node: &Node, bucket: &Bucket, random: &mut Random) -> Result<()> {
        let (key, target) = (*pick(random, &KEYS), *pick(random, &KEYS));
        let path = format!("/{}/{key}", bucket.name);
        let read = Request::s3("GET", &path).send(cluster, node).await;
        let Some(found) = self.found(cluster, &read)? else { return Ok(()) };
        bucket.judge(cluster, "C21", &read, |history| history.explain(key, found, live(&read)).map(drop))?;
        let Some(Value(size)) = found else { return Ok(()) };
        if key != target && random.chance(500) {
            let (old, new) = (bucket.begin(cluster, &[(key, None)]), bucket.begin(cluster, &[(target, found)]));
            let request = Request::s3("PUT", format!("/{}/{target}?renameObject", bucket.name))
                .header("x-amz-rename-source", key)
                .header("x-amz-rename-source-if-match", read.header("etag"));
            let mut call = counted(cluster, "rename", request.send(cluster, node).await.call);
            bucket.end(new, call, Rank::Client);
            // The old name may be removed after the response.
            if call.is_done() {
                let is_gone = Request::s3("HEAD", &path).send(cluster, node).await.status == 404;
                call = extended(cluster, node, call, is_gone);
            }
            bucket.end(old, call, Rank::Yielding { covers: Duration::ZERO, started: Bounds::during(&call).ended });
            return Ok(());
        }
        let offset = if random.chance(700) { size } else { size - random.index(size.min(50)) };
        let (value, added) = self.new_content(&read.body[..offset], size + random.index(200));
        let request = if offset == size {
            snapshots::append(&path, offset, added)
        } else {
            Request::s3("PUT", path).header("x-meridian-edit", format!("size={};offset={offset}", value.0)).body(added)
        };
        let places = bucket.begin(cluster, &[(key, Some(value))]);
        // Like a mount, which reads and writes in one datacenter.
        let request = request.header("meridian-conditions", "local");
        let call = request.header("if-match", read.header("etag")).send(cluster, node).await.call;
        bucket.end(places, counted(cluster, "edit", call), Rank::Client);
        Ok(())
    }

    /// Lists a moment, and compares `keys` with the listing. If `is_kept`, every read must succeed.
    async fn read(&self, cluster: &Cluster, node: &Node, moment: &Moment, keys: &[&str], is_kept: bool) -> Result<()> {
        let listing = get(cluster, node, moment.path(), is_kept).await?;
        counted(cluster, if moment.made.is_some() { "read of a snapshot" } else { "read at a time" }, listing.call);
        moment.observe(cluster, &listing)?;
        let Some(state) = moment.state.get().filter(|_| listing.status != 404) else { return Ok(()) };
        for key in keys {
            let read = get(cluster, node, format!("{}/{key}", moment.path()), is_kept).await?;
            if !moment.may_have_changed(cluster) {
                self.compare(cluster, &read, state.get(*key))?;
            }
        }
        Ok(())
    }

    fn compare(&self, cluster: &Cluster, read: &Response, listed: Option<&Value>) -> Result<()> {
        if let Some(found) = self.found(cluster, read)? {
            let is_equal = found.as_ref() == listed;
            check!(cluster, "C20", SUBJECT, is_equal, "{} is {found:?}, but was listed as {listed:?}", described(read));
        }
        Ok(())
    }

    /// A moment that was not deleted, and mostly a recent one.
    fn any_moment(&self, cluster: &Cluster, random: &mut Random) -> Option<Rc<Moment>> {
        let mut all = self.moments.borrow().clone();
        all.retain(|moment| moment.deletes.get() == 0 && !moment.may_have_changed(cluster));
        let reach = if random.chance(500) { 2 } else { all.len() };
        (!all.is_empty()).then(|| Rc::clone(&all[recent(random, all.len(), reach)]))
    }
}

impl Model for Moments {
    fn step<'m>(&'m self, cluster: &'m Cluster, client: &'m mut Client) -> LocalBoxFuture<'m, Result<()>> {
        Box::pin(async move {
            let (node, random, buckets) = (&*client.node, &mut client.random, self.buckets.borrow().clone());
            let bucket = if random.chance(400) { &buckets[0] } else { pick(random, &buckets) };
            let key = *pick(random, &KEYS);
            match (random.below(100), self.any_moment(cluster, random)) {
                (0..10, _) => self.snapshot(cluster, node, bucket, random).await?,
                (10..15, _) => self.read_at_a_time(cluster, node, bucket, random).await?,
                (15..19, _) => holds::configure(cluster, node, bucket, random).await,
                (19..21, _) => holds::read_scheduled(cluster, node, bucket).await?,
                (21..25, at) => self.fork(cluster, node, bucket, at.filter(|_| random.chance(600))).await?,
                (25..32, Some(moment)) => self.restore(cluster, node, &moment, random).await?,
                (32..36, Some(moment)) => holds::delete(cluster, node, &moment, random.chance(400)).await?,
                (36..48, Some(moment)) => self.read(cluster, node, &moment, &[key], false).await?,
                (48..52, _) => list(cluster, node, bucket).await?,
                (52..76, _) => self.change(cluster, node, bucket, random).await?,
                _ => self.put_or_delete(cluster, node, bucket, random).await,
            }
            Ok(())
        })
    }

    fn verify<'m>(&'m self, cluster: &'m Cluster, node: &'m Node) -> LocalBoxFuture<'m, Result<Contents>> {
        Box::pin(async move {
            let (buckets, moments) = (self.buckets.borrow().clone(), self.moments.borrow().clone());
            for moment in moments {
                let is_held = moment.made.is_some() && moment.deletes.get() == 0;
                self.read(cluster, node, &moment, &KEYS, is_held && !moment.may_be_lost(cluster)).await?;
            }
            let mut contents = Contents::new();
            for bucket in buckets {
                let (path, is_kept) = (format!("/{}", bucket.name), !bucket.may_be_lost(cluster));
                let listing = get(cluster, node, path.clone(), is_kept).await?;
                if !listing.call.is_done() {
                    continue;
                }
                let (state, all) =
                    (noted_listing(cluster, &listing), Bounds { covers: Duration::MAX, ..live(&listing) });
                bucket.judge(cluster, "C21", &listing, |history| history.check(&state, all))?;
                for key in KEYS {
                    self.compare(
                        cluster,
                        &get(cluster, node, format!("{path}/{key}"), is_kept).await?,
                        state.get(key),
                    )?;
                }
                contents.extend(is_kept.then(|| (path, format!("{state:?}"))));
            }
            Ok(contents)
        })
    }
}

/// Checks the present state of a bucket.
async fn list(cluster: &Cluster, node: &Node, bucket: &Bucket) -> Result<()> {
    let read = Request::s3("GET", format!("/{}", bucket.name)).send(cluster, node).await;
    if !read.call.is_done() {
        return Ok(());
    }
    bucket.judge(cluster, "C21", &read, |history| history.check(&noted_listing(cluster, &read), live(&read)))
}

/// If `is_kept`, the bucket must exist, and the read must succeed in the end.
async fn get(cluster: &Cluster, node: &Node, path: String, is_kept: bool) -> Result<Response> {
    let request = Request::s3("GET", path);
    let attempt = async || {
        let read = request.send(cluster, node).await;
        if !is_kept || read.call.is_done() || read.text().contains("NoSuchKey") {
            return Ok(read);
        }
        Err(format!("{}: {}", described(&read), read.summary()))
    };
    cluster.eventually("C20", SUBJECT, attempt).await
}

/// Whether a hold exists, and the survivors of every loss know that they have all its entries.
fn is_safe_hold(cluster: &Cluster, made: &Call) -> bool {
    cluster.is_certain(&Call { ended: made.ended + CLOSING_TIME + cluster.clock_error.get(), ..*made })
}

fn live(read: &Response) -> Bounds {
    Bounds { ended: read.call.ended, is_live: true, ..Bounds::during(&read.call) }
}

/// `call`, as if it had lasted until now.
fn extended(cluster: &Cluster, node: &Node, call: Call, is_done: bool) -> Call {
    let site = call.site.filter(|_| node.datacenter.site.get() == call.site);
    Call { ended: cluster.now(), outcome: if is_done { Outcome::Done } else { Outcome::Unknown }, site, ..call }
}

fn counted(cluster: &Cluster, what: &str, call: Call) -> Call {
    cluster.journal.count(&format!("moments: {what} {:?}", call.outcome));
    call
}

fn noted_listing(cluster: &Cluster, read: &Response) -> State {
    let state = read.listed();
    cluster.journal.note(cluster.now(), SUBJECT, format!("{} lists {state:?}", read.subject));
    state
}

fn described(read: &Response) -> String {
    format!("{} in site {:?} at {:.3}", read.subject, read.call.site, read.call.ended.as_secs_f64())
}
