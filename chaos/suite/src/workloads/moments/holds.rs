//! The operations that choose, keep and use moments. Any request may fail.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use meridian_env::Random;
use serde_json::{Value as Json, json};
use tokio::time::sleep;

use super::checker::{Bounds, Rank};
use super::{BUCKET, Bucket, KEYS, Moment, Moments, SUBJECT, counted, extended, list};
use crate::cluster::{Cluster, Node};
use crate::journal::check;
use crate::plan::pick;
use crate::requests::{Request, Response};
use crate::snapshots::{self, admin, admin_with, run_time, time_name, unix_ms};

const FORKS_MAX: usize = 2;
/// The writes that one client sends in a row while a snapshot is taken.
const RACING_WRITES: usize = 3;
const LOCK_MS: u64 = 15_000;
/// A restore is cancelled after this many looks at it, with pauses that double from 50 ms.
const POLLS_MAX: u32 = 7;

impl Moments {
    pub(super) async fn snapshot(
        &self,
        cluster: &Cluster,
        node: &Node,
        bucket: &Rc<Bucket>,
        random: &mut Random,
    ) -> Result<()> {
        let (name, delay) = (format!("s{}", cluster.new_number()), Duration::from_millis(random.below(20)));
        let create = async {
            sleep(delay).await;
            send(cluster, node, snapshots::create(&bucket.name, &name)).await
        };
        let (made, ()) = tokio::join!(create, async {
            for _ in 0..RACING_WRITES {
                self.put_or_delete(cluster, node, bucket, random).await;
            }
        });
        if !counted(cluster, "snapshot", made.call).may_be_done() {
            return Ok(());
        }
        let bounds = Bounds { covers: covers(cluster, &made.json()), ..Bounds::during(&made.call) };
        let moment = Moment::new(cluster, bucket, name, bounds, Some(made.call));
        self.moments.borrow_mut().push(Rc::clone(&moment));
        self.read(cluster, node, &moment, &[], false).await
    }

    pub(super) async fn read_at_a_time(
        &self,
        cluster: &Cluster,
        node: &Node,
        bucket: &Rc<Bucket>,
        random: &mut Random,
    ) -> Result<()> {
        let age_ms_max = *pick(random, &[1000, 4000, 20_000]);
        let at_ms = unix_ms() - random.below(age_ms_max);
        let (name, at) = (time_name(at_ms)?, run_time(cluster, at_ms));
        let moment = Moment::new(cluster, bucket, name, Bounds::between(at, at), None);
        self.read(cluster, node, &moment, &[*pick(random, &KEYS)], false).await?;
        let mut moments = self.moments.borrow_mut();
        if moment.state.get().is_some() && moments.iter().all(|other| other.name != moment.name) {
            moments.push(moment);
        }
        Ok(())
    }

    /// Forks the moment `at`, or else the present of `bucket`.
    pub(super) async fn fork(
        &self,
        cluster: &Cluster,
        node: &Node,
        bucket: &Rc<Bucket>,
        at: Option<Rc<Moment>>,
    ) -> Result<()> {
        if self.buckets.borrow().len() > FORKS_MAX {
            return Ok(());
        }
        let (name, parent) =
            (format!("{BUCKET}-{}", cluster.new_number()), at.as_ref().map_or(bucket, |at| &at.bucket));
        let (text, is_allowed) = (at.as_ref().map(|at| &at.name), at.as_ref().is_none_or(|at| is_own(node, at)));
        let body = json!({ "name": name, "at": text, "allow_incomplete": is_allowed });
        let request = admin_with("POST", &parent.name, "fork", body);
        let made = counted(cluster, "fork", send(cluster, node, request).await.call);
        if !made.may_be_done() {
            return Ok(());
        }
        let moment =
            at.unwrap_or_else(|| Moment::new(cluster, bucket, "now".into(), Bounds::during(&made), Some(made)));
        cluster.journal.note(cluster.now(), SUBJECT, format!("{name} is a fork of {}", moment.path()));
        moment.observe(cluster, &Request::s3("GET", format!("/{name}")).send(cluster, node).await)?;
        let Some(base) = moment.state.get().filter(|_| !moment.may_have_changed(cluster)).cloned() else {
            return Ok(());
        };
        let fork = Bucket { name, origin: Some((moment, made)), base, writes: RefCell::default() };
        self.buckets.borrow_mut().push(Rc::new(fork));
        Ok(())
    }

    /// Restores a moment, and sometimes undoes that.
    pub(super) async fn restore(&self, cluster: &Cluster, node: &Node, to: &Moment, random: &mut Random) -> Result<()> {
        if let Some(undo) = self.restore_once(cluster, node, to, random).await?.filter(|_| random.chance(300)) {
            self.restore_once(cluster, node, &undo, random).await?;
        }
        Ok(())
    }

    /// Returns the snapshot of the state before. No moment is used twice, so that no request joins an earlier one.
    async fn restore_once(
        &self,
        cluster: &Cluster,
        node: &Node,
        to: &Moment,
        random: &mut Random,
    ) -> Result<Option<Rc<Moment>>> {
        let Some(state) = to.state.get().filter(|_| !to.is_restored.replace(true)) else { return Ok(None) };
        let (bucket, prefix) = (&to.bucket, *pick(random, &["", "", "a/"]));
        let keys = KEYS.into_iter().filter(|key| key.starts_with(prefix));
        let places = bucket.begin(cluster, &keys.map(|key| (key, state.get(key).copied())).collect::<Vec<_>>());
        let body = json!({ "to": to.name, "prefix": prefix, "allow_incomplete": is_own(node, to) });
        let start = send(cluster, node, admin_with("POST", &bucket.name, "restore", body)).await;
        let (mut call, mut bounds, mut undo) = (start.call, Bounds::during(&start.call), None);
        if let Some(name) = start.json()["undo"].as_str() {
            self.put_or_delete(cluster, node, bucket, random).await;
            let is_done = await_restore(cluster, node, to).await;
            call = extended(cluster, node, call, is_done);
            let holds = holds_of(cluster, node, &bucket.name).await.unwrap_or_default();
            bounds.covers = holds.iter().find(|it| it["name"] == name).map_or(Duration::ZERO, |it| covers(cluster, it));
            undo = Some(Moment::new(cluster, bucket, name.to_owned(), bounds, Some(start.call)));
        }
        bucket.end(places, call, Rank::Yielding { covers: bounds.covers, started: bounds.ended });
        self.restores.borrow_mut().push(counted(cluster, "restore", call));
        if let Some(undo) = &undo {
            self.moments.borrow_mut().push(Rc::clone(undo));
            list(cluster, node, bucket).await?;
            self.read(cluster, node, undo, &[], false).await?;
        }
        Ok(undo)
    }
}

/// In any other site, `allow_incomplete` could also accept what a loss has left of the moment.
fn is_own(node: &Node, moment: &Moment) -> bool {
    moment.bounds.site.is_some() && moment.bounds.site == node.datacenter.site.get()
}

/// Returns whether the restore is done. One that fails or takes long is cancelled.
async fn await_restore(cluster: &Cluster, node: &Node, to: &Moment) -> bool {
    let jobs = send(cluster, node, Request::rest("GET", "/admin/v1/jobs")).await.json();
    let is_listed = jobs.as_array().into_iter().flatten().any(|job| job["bucket"] == *to.bucket.name);
    for poll in 0..POLLS_MAX {
        sleep(Duration::from_millis(50 << poll)).await;
        let report = send(cluster, node, admin("GET", &to.bucket.name, "restore")).await.json();
        if report["to"] != *to.name {
            return false;
        }
        if report["state"] == "done" {
            return true;
        }
    }
    let as_job = Request::rest("DELETE", format!("/admin/v1/jobs/restore/{}", to.bucket.name));
    if !is_listed || send(cluster, node, as_job).await.status != 200 {
        send(cluster, node, admin("DELETE", &to.bucket.name, "restore")).await;
    }
    false
}

/// Sets or removes the window or the schedule.
pub(super) async fn configure(cluster: &Cluster, node: &Node, bucket: &Bucket, random: &mut Random) {
    let request = match random.below(6) {
        0 => admin("DELETE", &bucket.name, "schedule"),
        1 => snapshots::schedule(&bucket.name, 10_000, 2),
        _ => snapshots::set_window(&bucket.name, *pick(random, &[None, Some(10_000), Some(20_000), Some(20_000)])),
    };
    counted(cluster, "setting", send(cluster, node, request).await.call);
}

/// Checks the newest scheduled snapshot. It is not remembered, because another datacenter's may take its name.
pub(super) async fn read_scheduled(cluster: &Cluster, node: &Node, bucket: &Rc<Bucket>) -> Result<()> {
    let newest = async || {
        let holds = holds_of(cluster, node, &bucket.name).await.unwrap_or_default();
        holds.into_iter().rfind(|hold| hold["name"].as_str().is_some_and(|name| name.starts_with("auto-")))
    };
    let Some(hold) = newest().await else { return Ok(()) };
    let (name, at_ms) = (hold["name"].as_str().unwrap_or_default(), hold["time_unix_ms"].as_u64().unwrap_or_default());
    let bounds = Bounds::between(covers(cluster, &hold), run_time(cluster, at_ms));
    let moment = Moment::new(cluster, bucket, name.to_owned(), bounds, None);
    let read = Request::s3("GET", moment.path()).send(cluster, node).await;
    if newest().await.is_some_and(|now| now["name"] == name && now["time_unix_ms"] == at_ms) {
        counted(cluster, "read of a scheduled snapshot", read.call);
        moment.observe(cluster, &read)?;
    }
    Ok(())
}

/// Deletes a snapshot. If it is locked first, that must be refused.
pub(super) async fn delete(cluster: &Cluster, node: &Node, moment: &Moment, locks: bool) -> Result<()> {
    let (bucket, name, until_ms) = (&moment.bucket.name, &moment.name, unix_ms() + LOCK_MS);
    let mut lock = None;
    if locks {
        lock = Some(counted(cluster, "lock", send(cluster, node, snapshots::lock(bucket, name, until_ms)).await.call));
    }
    moment.deletes.update(|count| count + 1);
    let call = counted(cluster, "delete", send(cluster, node, snapshots::delete(bucket, name)).await.call);
    moment.deletes.update(|count| count - u32::from(!call.may_be_done()));
    let is_locked = lock.is_some_and(|lock| lock.is_done() && lock.site.is_some() && lock.site == call.site)
        && call.ended + cluster.clock_error.get() < run_time(cluster, until_ms);
    check!(cluster, "C20", SUBJECT, !(is_locked && call.is_done()), "{} is locked, and was deleted", moment.path());
    Ok(())
}

pub(super) async fn holds_of(cluster: &Cluster, node: &Node, bucket: &str) -> Result<Vec<Json>, String> {
    let response = send(cluster, node, admin("GET", bucket, "history")).await;
    response.json()["holds"].as_array().cloned().ok_or_else(|| format!("{bucket}: {}", response.summary()))
}

/// Sends a request, and adds its response to the timeline of this workload.
pub(super) async fn send(cluster: &Cluster, node: &Node, request: Request) -> Response {
    let response = request.send(cluster, node).await;
    let (name, since, status) = (&node.machine.name, response.call.began.as_secs_f64(), response.status);
    let text = format!("{name} since {since:.3}: {request} -> {status} {:.500}", response.text());
    cluster.journal.note(cluster.now(), SUBJECT, text);
    response
}

/// The time until which a hold claims to include the writes of all datacenters. Zero if it is unknown.
fn covers(cluster: &Cluster, hold: &Json) -> Duration {
    let behind = hold["behind"].as_object().into_iter().flat_map(|times| times.values());
    run_time(cluster, behind.chain([&hold["time_unix_ms"]]).filter_map(Json::as_u64).min().unwrap_or(0))
}
