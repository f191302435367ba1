//! What the datacenters of a shared layout say to each other (docs/design/erasure-codes.md). A request is a POST to
//! `LAYOUTS_PATH` at the bulk port of any node, encoded with postcard. A refusal is 409 with a `Refusal` as JSON.
//!
//! The owner asks the others to prepare a layout, and sends them their segments. Everything else follows from the
//! lists of layouts that the datacenters fetch from each other (`exchange`).
//!
//! Invariant: a datacenter places and repairs its own segments. No request names a node.

mod exchange;
mod tiers;

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use meridian_boxed::boxed;
use meridian_coding::{LayoutContext, Layouts, SegmentRefusal};
use meridian_control::LayoutChange;
use meridian_index::DatacenterState;
use meridian_replicas::{PeerClient, PeerError, Refusal};
use meridian_topology::{Tolerance, rule_at};
use meridian_types::encoding::{decode_message, encode_message, take_message};
use meridian_types::{Coding, DatacenterId, Layout, LayoutId, LayoutRecord, NodeId, ReplicaCode, Timestamp, VolumeId};
use meridian_wire::replication::ListCursor;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::local::Local;
use crate::peers::Peers;
use crate::peers::numbered_list::encoded;

pub(crate) use self::exchange::LayoutExchange;
pub use self::tiers::{last_forgotten, tier_status};

pub(crate) const LAYOUTS_PATH: &str = "/v1/layouts";
/// The largest response. The reports on conversions are the longest.
const RESPONSE_SIZE_MAX: usize = 64 << 20;
const DEADLINE: Duration = Duration::from_secs(20);
const STATUS_DEADLINE: Duration = Duration::from_secs(4);
/// A request is sent to at most this many nodes of a datacenter.
const NODES_TRIED_MAX: usize = 3;

/// Variants are identified by their position, so add new ones at the end.
#[derive(Debug, Serialize, Deserialize)]
enum Request {
    /// A request for `Layouts::serve_datacenter` follows.
    Segment,
    /// Makes the layout pending.
    Prepare(Layout),
    /// The fields of a `ListCursor`. The response is the next `ListPage` of the shared layouts.
    List(u64, u64, u64),
    /// The response is that layout.
    Get(VolumeId, LayoutId),
    Compact,
    /// The response is the text that `serve_status` provides, of all nodes or only of this one.
    Status {
        is_of_node: bool,
    },
    /// The response is the number of volumes that still need the segments in this datacenter.
    CodedIn(DatacenterId),
    /// The response is those of these layouts that the datacenter has.
    Uses(Vec<(VolumeId, LayoutId)>),
    /// See `RemoteObjects::confirmed`.
    ConfirmDeletes(Timestamp),
}

/// Returns this node's report on its conversions.
type StatusHandler = dyn Fn() -> String + Send + Sync;

/// The reports of the nodes of a datacenter, by name, or why one is missing.
pub type NodeReports = Vec<(String, Result<String, String>)>;

/// See the module.
pub struct SharedLayouts {
    local: Arc<Local>,
    peers: Arc<Peers>,
    layouts: Arc<Layouts>,
    status: OnceLock<Box<StatusHandler>>,
    list: Mutex<exchange::OwnList>,
}

fn failed(reason: impl ToString) -> Refusal {
    Refusal::Failed(reason.to_string())
}

fn encode(value: &impl Serialize) -> Bytes {
    encode_message(value).into()
}

impl SharedLayouts {
    pub(crate) fn new(local: &Arc<Local>, peers: &Arc<Peers>, layouts: Arc<Layouts>) -> Arc<Self> {
        let (local, peers) = (Arc::clone(local), Arc::clone(peers));
        let shared = Arc::new(Self { local, peers, layouts, status: OnceLock::new(), list: Mutex::default() });
        shared.layouts.attach(Arc::new(Context(Arc::downgrade(&shared))));
        shared
    }

    /// Sets the source of this node's part of `reports`. Only the first call has an effect.
    pub fn serve_status(&self, handler: impl Fn() -> String + Send + Sync + 'static) {
        let _ = self.status.set(Box::new(handler));
    }

    /// Whether a datacenter was declared lost, or is leaving. Its segments are then given up.
    pub fn is_departing(&self, datacenter: DatacenterId) -> bool {
        let state = self.local.state_of(datacenter);
        state == DatacenterState::Leaving || !state.is_accepted()
    }

    /// Sends a request to a node of `datacenter`, and to another one if that does not respond.
    async fn post(
        &self,
        datacenter: DatacenterId,
        body: &[Bytes],
        limits: (usize, Duration),
    ) -> Result<Bytes, Refusal> {
        let source = self.peers.sources().get(datacenter).filter(|source| !source.choice.lock().is_forgotten());
        let source = source.ok_or_else(|| failed(format!("datacenter {datacenter} is gone")))?;
        let (first, mut reason) = (source.link(), String::new());
        let others = source.links_in_turn().into_iter().filter(|link| link.node != first.node);
        for link in
            [Arc::clone(&first)].into_iter().chain(others).take(if source.is_silent() { 1 } else { NODES_TRIED_MAX })
        {
            match link.bulk.post(LAYOUTS_PATH, body, limits.0, limits.1).await {
                Ok(bytes) => return Ok(bytes),
                Err(PeerError::Refused { refusal, .. }) => return Err(refusal),
                Err(error) => reason = error.to_string(),
            }
        }
        Err(failed(format!("{} does not respond: {reason}", source.peer.name)))
    }

    async fn request<T: DeserializeOwned>(
        &self,
        to: DatacenterId,
        request: &Request,
        deadline: Duration,
    ) -> Result<T, String> {
        let bytes =
            self.post(to, &[encode(request)], (RESPONSE_SIZE_MAX, deadline)).await.map_err(|it| it.to_string())?;
        decode_message(&bytes).map_err(|error| error.to_string())
    }

    /// Responds to a request.
    pub(crate) async fn serve(&self, body: Bytes) -> Result<Bytes, Refusal> {
        let (request, rest) = take_message(&body).map_err(|error| Refusal::Call(error.to_string()))?;
        let control = &self.local.control;
        match request {
            Request::Segment => Ok(self.layouts.serve_datacenter(body.slice_ref(rest)).await?),
            Request::Prepare(layout) => self.prepare_here(layout, None).await.map(|()| Bytes::new()).map_err(failed),
            Request::List(list, sequence, hash) => {
                control.catch_up().await.map_err(failed)?;
                Ok(encoded(&self.own_list().list.page(ListCursor { list, sequence, hash })))
            }
            Request::Get(volume, id) => {
                control.catch_up().await.map_err(failed)?;
                let record = control.layouts(volume);
                let found = record.as_ref().and_then(|it| it.layouts.iter().find(|placed| placed.layout.id == id));
                Ok(encode(&found.map(|placed| &placed.layout)))
            }
            Request::Compact => control.request_compaction().await.map(|()| Bytes::new()).map_err(failed),
            Request::CodedIn(datacenter) => Ok(encode(&self.coded_here_and_in(datacenter))),
            Request::Uses(layouts) => Ok(encode(&self.used_here(layouts).await.map_err(failed)?)),
            Request::ConfirmDeletes(through) => {
                self.confirm_deletes_here(through).await.map(|()| Bytes::new()).map_err(failed)
            }
            Request::Status { is_of_node: true } => Ok(encode(&self.own_report().await)),
            Request::Status { is_of_node: false } => Ok(encode(&self.reports_here().await)),
        }
    }

    /// The nodes for this datacenter's segments of a shared layout.
    fn place(&self, layout: &Layout) -> Option<Vec<NodeId>> {
        let Some(coding) = layout.coding.as_ref().filter(|it| it.remote.is_none()) else { return Some(Vec::new()) };
        let lengths: Vec<u64> = layout.segments_in(self.local.own()).map(|(_, segment)| segment.length).collect();
        let (size_bytes, tolerance) = (lengths.iter().copied().max()?, Tolerance::new(coding.ratio, ReplicaCode::NONE));
        let placed =
            tolerance.place(&self.local.control.segment_nodes(), lengths.len(), size_bytes, layout.volume.counter());
        // A full datacenter compacts in place, where each disk has kept room for it (room-before-conversion).
        let present = || {
            let record = self.local.control.layouts(layout.volume)?;
            let newest = record.layout(layout.id).or(record.newest()).filter(|it| it.places.len() == lengths.len())?;
            Some(newest.places.iter().map(|place| place.node).collect())
        };
        placed.map(|(nodes, _)| nodes).or_else(present)
    }

    async fn prepare_here(&self, layout: Layout, converter: Option<NodeId>) -> Result<(), String> {
        let (control, name, (volume, id)) =
            (&self.local.control, &self.local.config.datacenter_name, (layout.volume, layout.id));
        if !id.is_shared() || !layout.is_well_formed() || control.repairs().is_repair_paused() {
            return Err(format!("{name} has paused repair, or can't use the layout"));
        }
        let nodes = self.place(&layout).ok_or_else(|| format!("{name} has no node with room for its segments"))?;
        let begun = control.change_layouts(vec![(volume, LayoutChange::Begin { layout, nodes, converter })]).await;
        begun.map_err(|error| format!("{name}: {error}"))?;
        let is_pending =
            control.layouts(volume).is_some_and(|it| it.pending.as_ref().is_some_and(|it| it.layout.id == id));
        if is_pending { Ok(()) } else { Err(format!("{name} has a later layout, or is repairing the volume")) }
    }

    /// Makes a layout that this node will write pending in all of its datacenters. A remote one becomes pending in all
    /// members (members-keep-remote-layouts).
    ///
    /// # Errors
    /// Why one of them refuses. The caller cancels the layout here, and the others follow.
    pub async fn prepare(&self, layout: &Layout) -> Result<(), String> {
        self.prepare_here(layout.clone(), Some(self.local.node())).await?;
        let all = if layout.remote().is_some() { self.staying() } else { layout.datacenters.clone() };
        let (request, others) = (Request::Prepare(layout.clone()), all.iter().filter(|it| **it != self.local.own()));
        join_all(others.map(|other| self.request::<()>(*other, &request, DEADLINE))).await.into_iter().collect()
    }

    fn coded_here_and_in(&self, datacenter: DatacenterId) -> u64 {
        let has = |record: &&Arc<LayoutRecord>| {
            record.coded().any(|(it, _)| it.layout.segments_in(datacenter).next().is_some())
        };
        self.local.control.all_layouts().values().filter(has).count() as u64
    }

    /// The greatest number of volumes for which another datacenter still relies on the segments in `datacenter`. Those
    /// that do not respond are left out.
    pub(crate) async fn coded_in(&self, datacenter: DatacenterId) -> u64 {
        let (request, others) = (Request::CodedIn(datacenter), self.peers.sources().ids());
        let others = others.into_iter().filter(|other| *other != datacenter);
        let counts = join_all(others.map(|other| self.request::<u64>(other, &request, STATUS_DEADLINE))).await;
        let own = (datacenter != self.local.own()).then(|| self.coded_here_and_in(datacenter));
        counts.into_iter().flatten().chain(own).max().unwrap_or(0)
    }

    /// Requests a compaction in all datacenters. Returns those that can't be asked, with the reasons.
    pub async fn request_compaction(&self) -> Vec<(String, String)> {
        let own = self.local.control.request_compaction().await.map_err(|error| error.to_string());
        let ids = self.peers.sources().ids();
        let others = join_all(ids.iter().map(|id| self.request::<()>(*id, &Request::Compact, DEADLINE))).await;
        let all = ids.into_iter().zip(others).chain([(self.local.own(), own)]);
        all.filter_map(|(id, outcome)| Some((self.peers.name_of(id), outcome.err()?))).collect()
    }

    async fn own_report(&self) -> Result<String, String> {
        // Without a quorum, the report is as old as the node's registry.
        let _ = tokio::time::timeout(STATUS_DEADLINE / 4, self.local.control.catch_up()).await;
        self.status.get().map(|status| status()).ok_or_else(|| "it is starting".to_owned())
    }

    /// The reports of all nodes of this datacenter.
    pub async fn reports_here(&self) -> NodeReports {
        let ask = async |bulk: &PeerClient| {
            let body = [encode(&Request::Status { is_of_node: true })];
            let bytes = bulk.post(LAYOUTS_PATH, &body, RESPONSE_SIZE_MAX, STATUS_DEADLINE / 2).await;
            decode_message(&bytes.map_err(|error| error.to_string())?).map_err(|error| error.to_string())?
        };
        let siblings = self.peers.siblings().iter().map(|sibling| async move {
            let is_live = self.local.control.is_live(sibling.node);
            (sibling.name.to_string(), if is_live { ask(&sibling.bulk).await } else { Err("it is down".to_owned()) })
        });
        let (mut reports, own) = tokio::join!(join_all(siblings), self.own_report());
        let name = self.local.control.nodes().into_iter().find(|node| node.id == self.local.node());
        reports.push((name.map(|node| node.info.name.to_string()).unwrap_or_default(), own));
        reports.sort();
        reports
    }

    /// The reports of the nodes of all datacenters, by datacenter.
    pub async fn reports(&self) -> Vec<(String, Result<NodeReports, String>)> {
        let (ids, request) = (self.peers.sources().ids(), Request::Status { is_of_node: false });
        let others = join_all(ids.iter().map(|id| self.request(*id, &request, STATUS_DEADLINE)));
        let (own, others) = tokio::join!(self.reports_here(), others);
        let all = [(self.local.own(), Ok(own))].into_iter().chain(ids.into_iter().zip(others));
        all.map(|(id, reports)| (self.peers.name_of(id), reports)).collect()
    }
}

/// A weak reference avoids a cycle, because `SharedLayouts` owns the `Layouts` that own this value.
struct Context(Weak<SharedLayouts>);

#[boxed]
impl LayoutContext for Context {
    async fn call(
        &self,
        datacenter: DatacenterId,
        mut request: Vec<Bytes>,
        size_max: usize,
        deadline: Duration,
    ) -> Result<Bytes, SegmentRefusal> {
        request.insert(0, encode(&Request::Segment));
        let shared = self.0.upgrade().ok_or_else(|| failed("this node is stopping"))?;
        shared.post(datacenter, &request, (size_max, deadline)).await.map_err(Into::into)
    }

    fn datacenters(&self) -> Vec<(DatacenterId, bool)> {
        let sources = self.0.upgrade().map(|shared| shared.peers.sources().all()).unwrap_or_default();
        sources.iter().map(|source| (source.id(), !source.is_silent())).collect()
    }

    fn may_be_short(&self, volume: VolumeId, length: u64) -> bool {
        self.0.upgrade().is_none_or(|shared| shared.peers.may_be_short(volume, length))
    }

    fn disk_type(&self, coding: &Coding) -> Option<String> {
        let local = Arc::clone(&self.0.upgrade()?.local);
        let (classes, now_ms) = (local.meta.classes().ok()?, local.clock.confirmed().unix_ms());
        let settings = &classes.of(coding.code)?.settings;
        let rule = rule_at(&settings.layouts, now_ms.saturating_sub(coding.newest.unix_ms()));
        rule.and_then(|rule| rule.disk_type.clone()).or_else(|| settings.disk_type.clone())
    }
}
