//! Lets an operator start a comparison of datacenters and list its results. The comparison runs in `worker`.
//!
//! Each node compares the partitions and mirrors on its own disks with their copies in another datacenter. So every
//! replica is checked, and a difference is found even if only one replica in a datacenter is wrong.
//!
//! Invariants: a difference is listed with its key, and with what was done about it; a node lists at most
//! `DIFFERENCES_LISTED_MAX` differences.

mod needles;
mod service;
mod unreadable_objects;
mod worker;

pub use service::ComparisonService;
pub use worker::CompareConfig;
pub(crate) use worker::ComparisonWorker;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures::future::join_all;
use meridian_admin_api::{CompareRequest, ComparisonListing, ComparisonRun, DifferenceListing, NodeComparison};
use meridian_coding::Layouts;
use meridian_replication::{Local, Peers, Remote, Replication, ReplicationError, Reporter, reason_of};
use meridian_types::DatacenterId;
use meridian_volume::{FileChecks, NeedleLists};
use meridian_wire::call;
use meridian_wire::comparison::ProgressRequest;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::needle_objects::NeedleObjects;

/// The maximum number of differences that a node remembers. The oldest are dropped first.
const DIFFERENCES_LISTED_MAX: usize = 1000;

/// Compares this node's data with other datacenters, and lists the results of all nodes.
pub struct Comparisons {
    local: Arc<Local>,
    peers: Arc<Peers>,
    remote: Arc<Remote>,
    reporter: Arc<Reporter>,
    objects: Arc<NeedleObjects>,
    layout: Arc<Layouts>,
    needles: NeedleLists,
    checks: FileChecks,
    state: Arc<ComparisonState>,
}

impl Comparisons {
    pub(crate) fn new(
        replication: &Replication,
        objects: Arc<NeedleObjects>,
        layout: Arc<Layouts>,
        needles: NeedleLists,
        checks: FileChecks,
        state: Arc<ComparisonState>,
    ) -> Arc<Self> {
        let Replication { local, peers, remote, reporter, .. } = replication.clone();
        Arc::new(Self { local, peers, remote, reporter, objects, layout, needles, checks, state })
    }
}

/// The state that the worker updates and that status requests read.
#[derive(Default)]
pub(crate) struct ComparisonState {
    pub shared: Mutex<ComparisonShared>,
    /// Wakes the worker.
    pub wake: Notify,
}

#[derive(Default)]
pub(crate) struct ComparisonShared {
    pub listing: NodeComparison,
    pub differences: VecDeque<DifferenceListing>,
    /// When the requested comparison began, and which datacenter it compares with. Its progress is in `listing.run`.
    pub requested: Option<(Instant, Option<DatacenterId>)>,
}

impl ComparisonState {
    /// Requests a comparison. If a comparison with the same datacenter is still running, it continues and no new one
    /// starts.
    pub fn start(&self, with: Option<DatacenterId>, name: Option<String>) {
        let mut shared = self.shared.lock();
        let is_running = shared.listing.run.as_ref().is_some_and(|run| !run.ended);
        if !is_running || shared.requested.is_none_or(|(_, known)| known != with) {
            shared.requested = Some((Instant::now(), with));
            shared.listing.run = Some(ComparisonRun { with: name, ..ComparisonRun::default() });
        }
        drop(shared);
        self.wake.notify_one();
    }

    /// Returns the time at which the last complete cycle ended (0 if none has ended), and the number of unrepaired
    /// differences.
    pub fn totals(&self) -> (u64, u64) {
        let shared = self.shared.lock();
        let left = shared.differences.iter().filter(|difference| !difference.repaired).count();
        (shared.listing.last_ended_ms.unwrap_or(0), left as u64)
    }

    /// Adds a difference. It replaces an earlier entry for the same key.
    pub fn add(&self, difference: DifferenceListing) {
        let mut shared = self.shared.lock();
        let known = shared.differences.iter().position(|known| known.is_same(&difference));
        let before = known.and_then(|position| shared.differences.remove(position));
        let is_new = before.as_ref().is_none_or(|before| before.repaired);
        let is_repaired = difference.repaired && before.is_none_or(|before| !before.repaired);
        shared.listing.found += u64::from(is_new);
        shared.listing.repaired += u64::from(is_repaired);
        if let Some(run) = shared.listing.run.as_mut().filter(|run| !run.ended) {
            run.found += u64::from(is_new);
            run.repaired += u64::from(is_repaired);
        }
        if shared.differences.len() >= DIFFERENCES_LISTED_MAX {
            shared.differences.pop_front();
        }
        shared.differences.push_back(difference);
    }

    /// Removes the unrepaired differences that `is_over` selects. Used when a later comparison supersedes them.
    pub fn forget(&self, is_over: impl Fn(&DifferenceListing) -> bool) {
        self.shared.lock().differences.retain(|difference| difference.repaired || !is_over(difference));
    }
}

impl Comparisons {
    /// This node's part of the listing.
    pub fn own_comparison(&self) -> NodeComparison {
        let nodes = self.local.control.nodes();
        let own = nodes.iter().find(|node| node.id == self.local.node());
        let shared = self.state.shared.lock();
        let mut listing = shared.listing.clone();
        listing.node = own.map_or_else(|| self.local.node().to_string(), |node| node.info.name.to_string());
        listing.differences = shared.differences.iter().cloned().collect();
        if let (Some(run), Some((began, _))) = (listing.run.as_mut().filter(|run| !run.ended), shared.requested) {
            run.seconds = began.elapsed().as_secs();
        }
        listing
    }

    /// Returns, for each node of this datacenter, the progress of the comparison and the differences that were found.
    pub async fn comparison(&self) -> ComparisonListing {
        self.request_comparison(None).await
    }

    /// Compares all partitions and mirrors of this datacenter's nodes now, and checks that the bytes of every object
    /// can be read. Without another datacenter, only the check is made.
    ///
    /// # Errors
    /// `NoSuchDatacenter`.
    pub async fn compare_now(&self, request: &CompareRequest) -> Result<ComparisonListing, ReplicationError> {
        let with = request.datacenter.as_ref().map(|name| {
            let sources = self.peers.sources().all();
            let found = sources.iter().find(|source| source.peer.name.as_str() == name).map(|source| source.id());
            found.ok_or_else(|| {
                let names: Vec<String> = sources.iter().map(|source| source.peer.name.to_string()).collect();
                ReplicationError::NoSuchDatacenter { name: name.clone(), members: names.join(", ") }
            })
        });
        Ok(self.request_comparison(Some(with.transpose()?)).await)
    }

    async fn request_comparison(&self, start: Option<Option<DatacenterId>>) -> ComparisonListing {
        if let Some(with) = start {
            self.state.start(with, with.map(|id| self.peers.name_of(id)));
        }
        let requests = self.peers.siblings().iter().map(|sibling| async move {
            let request = ProgressRequest {
                caller: self.local.caller(),
                start: start.is_some(),
                datacenter: start.flatten().map_or(0, |id| u32::from(id.get())),
            };
            let name = sibling.name.to_string();
            if !self.local.control.is_live(sibling.node) {
                return Err((name, "it is down".to_owned()));
            }
            let (mut client, deadline) = (sibling.comparison_client(), self.local.config.limits.call_deadline);
            let reply = call(deadline, request, |request| async move { client.progress(request).await }).await;
            let report = reply.map_err(|status| reason_of(&status)).and_then(|reply| {
                serde_json::from_str::<NodeComparison>(&reply.report).map_err(|error| error.to_string())
            });
            report.map_err(|reason| (name, reason))
        });
        let (mut nodes, mut silent) = (vec![self.own_comparison()], BTreeMap::new());
        for reply in join_all(requests).await {
            match reply {
                Ok(node) => nodes.push(node),
                Err((name, reason)) => drop(silent.insert(name, reason)),
            }
        }
        nodes.sort_by(|one, other| one.node.cmp(&other.node));
        ComparisonListing { datacenter: self.local.config.datacenter_name.to_string(), nodes, silent }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn difference(key: &str, repaired: bool) -> DifferenceListing {
        DifferenceListing { with: "dc-b".to_owned(), key: key.to_owned(), repaired, ..DifferenceListing::default() }
    }

    #[test]
    fn each_difference_counts_once_and_is_listed_with_its_last_state() {
        let state = ComparisonState::default();
        state.start(None, None);
        state.add(difference("a", false));
        state.add(difference("a", false));
        state.add(difference("b", true));
        state.add(difference("a", true));
        let shared = state.shared.lock();
        let run = shared.listing.run.as_ref().unwrap();
        assert_eq!((shared.listing.found, shared.listing.repaired, run.found, run.repaired), (2, 2, 2, 2));
        assert_eq!(Vec::from(shared.differences.clone()), [difference("b", true), difference("a", true)]);
    }

    #[test]
    fn the_list_of_differences_is_limited_and_forget_removes_only_unrepaired_entries() {
        let state = ComparisonState::default();
        (0..DIFFERENCES_LISTED_MAX + 5).for_each(|number| state.add(difference(&number.to_string(), number % 2 == 0)));
        assert_eq!(state.shared.lock().differences.len(), DIFFERENCES_LISTED_MAX);
        state.forget(|difference| difference.with == "dc-b");
        assert_eq!(state.shared.lock().differences.len(), DIFFERENCES_LISTED_MAX / 2);
    }

    #[test]
    fn repeating_a_request_does_not_restart_a_running_comparison() {
        let (state, other) = (ComparisonState::default(), DatacenterId::new(2).ok());
        state.start(other, Some("dc-b".to_owned()));
        state.shared.lock().listing.run.as_mut().unwrap().done = 3;
        state.start(other, Some("dc-b".to_owned()));
        assert_eq!(state.shared.lock().listing.run.as_ref().unwrap().done, 3);
        state.start(None, None);
        assert_eq!(state.shared.lock().listing.run.as_ref().unwrap().done, 0);
    }
}
