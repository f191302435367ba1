//! A node never founds a second store (`one-store`).
//!
//! A node with an empty disk learns the present cluster from the nodes that call it (`introductions`). If nobody calls,
//! and `init` has marked it as new, it founds its datacenter on that assumption, and records this in the empty file
//! `data/assumed-new`. The file goes when another datacenter has responded, or when this store has grown.
//!
//! Invariants: while the file exists, this disk has reported no boot to another datacenter. So one that remembers a
//! boot of this node proves that the node had another disk before, and that this is a second store. Without the file,
//! no caller can stop the node.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use meridian_boxed::boxed;
use meridian_control::{cluster_maps, remembered_boot, remembered_session};
use meridian_store::GroupId;
use meridian_topology::DiskState;
use meridian_types::Timestamp;
use meridian_wire::PeerCertificates;
use meridian_wire::introduction::introductions_server::{Introductions, IntroductionsServer};
use meridian_wire::introduction::{IntroduceReply, IntroduceRequest};
use parking_lot::Mutex;
use tonic::{Request, Response, Status};

use crate::cluster_map::ClusterMap;
use crate::config::NodeConfig;
use crate::data_files;
use crate::introduction::{Introduction, KnownCluster};
use crate::node::new_nodes::NewNodes;
use crate::node::recovery::Signal;
use crate::node::replication::local_node;
use crate::node::second_store::{self, ASSUMED_NEW};
use crate::node::storage::Storage;

/// Cheap to clone.
#[derive(Clone)]
pub(super) struct Founding(Arc<Inner>);

struct Inner {
    config: NodeConfig,
    storage: Storage,
    restart: Signal,
    state: Mutex<State>,
    new_nodes: NewNodes,
}

struct State {
    disk: DiskState,
    /// The control group has recorded this boot.
    is_registered: bool,
    verdict: Verdict,
    /// What callers have said since the boot last looked.
    heard: Vec<KnownCluster>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    AssumedNew,
    OnlyStore,
    SecondStore,
}

/// Further introductions are dropped. Their senders repeat them.
const HEARD_MAX: usize = 8;

impl Founding {
    pub fn open(
        config: &NodeConfig,
        storage: &Storage,
        map: &ClusterMap,
        disk: DiskState,
        restart: Signal,
    ) -> Result<Self> {
        let verdict =
            if data_files::exists(&config.data.join(ASSUMED_NEW)) { Verdict::AssumedNew } else { Verdict::OnlyStore };
        let state = Mutex::new(State { disk, is_registered: false, verdict, heard: Vec::new() });
        let (new_nodes, storage_copy) = (NewNodes::default(), storage.clone());
        let founding =
            Self(Arc::new(Inner { config: config.clone(), storage: storage_copy, restart, state, new_nodes }));
        // Release 0.1.0 may have run meanwhile, and does not know the file.
        let view = storage.store.view(GroupId::CONTROL);
        let mut peers = config.others.iter().flat_map(|other| other.nodes.iter().map(move |node| (other.id, node.id)));
        let has_greeted = peers.any(|peer| !matches!(remembered_boot(&view, config.datacenter.id, peer), Ok(None)));
        if disk == DiskState::Unused || has_greeted || map.has_grown() {
            founding.confirm()?;
        }
        Ok(founding)
    }

    pub fn service(&self) -> IntroductionsServer<Self> {
        IntroductionsServer::new(self.clone())
    }

    pub fn new_nodes(&self) -> &NewNodes {
        &self.0.new_nodes
    }

    fn file(&self) -> PathBuf {
        self.0.config.data.join(ASSUMED_NEW)
    }

    pub fn is_assumed(&self) -> bool {
        self.0.state.lock().verdict != Verdict::OnlyStore
    }

    /// Merges what callers have said into `map`, and stores it. Returns whether that was new.
    pub fn teach(&self, map: &mut ClusterMap) -> Result<bool> {
        let heard = std::mem::take(&mut self.0.state.lock().heard);
        let mut is_new = false;
        for known in heard {
            is_new |= map.learn_cluster(known);
        }
        if is_new {
            map.known_cluster().store(&self.0.config.mirrors, &self.0.config.data, self.0.config.datacenter.id)?;
        }
        Ok(is_new)
    }

    /// Call this before an empty disk gets its identity.
    pub fn begin(&self, is_assumed: bool) -> Result<()> {
        let mut state = self.0.state.lock();
        state.disk = DiskState::Intact;
        if is_assumed {
            self.0.config.mirrors.write(&self.file(), b"")?;
            state.verdict = Verdict::AssumedNew;
        }
        Ok(())
    }

    pub fn registered(&self) {
        self.0.state.lock().is_registered = true;
    }

    /// Records that this is the cluster's store. Call it before the first hello to another datacenter.
    pub fn confirm(&self) -> Result<()> {
        let mut state = self.0.state.lock();
        if state.verdict == Verdict::AssumedNew {
            self.0.config.mirrors.remove(&self.file())?;
            state.verdict = Verdict::OnlyStore;
        }
        Ok(())
    }

    /// Call this if another store remembers this node, and has its writes through `known_through`. If this store was
    /// only assumed to be new, it takes no more writes, and the node starts again. Returns whether that is so.
    pub fn disprove(&self, known_through: Timestamp) -> Result<bool> {
        let Inner { storage, restart, state, .. } = &*self.0;
        let mut state = state.lock();
        if state.verdict == Verdict::AssumedNew {
            storage.clock.forbid();
            tracing::error!(
                "this node has begun a new store, but its cluster exists elsewhere; it stops serving, sets the new \
                 store aside, and starts again"
            );
            let disks = storage.volumes.data_disks().disks().into_iter().map(|disk| disk.path).collect();
            second_store::record(&storage.copies.configured, storage.clock.date(), known_through, disks)?;
            state.verdict = Verdict::SecondStore;
            restart.send_replace(true);
        }
        Ok(state.verdict == Verdict::SecondStore)
    }

    fn hear(&self, introduction: Introduction) -> Result<()> {
        let mut state = self.0.state.lock();
        if state.disk == DiskState::Unused {
            if state.heard.len() < HEARD_MAX {
                state.heard.push(introduction.known);
            }
            return Ok(());
        }
        let is_registered = state.is_registered;
        drop(state);
        let is_other_store = match introduction.from.datacenter == self.0.config.datacenter.id {
            true => is_registered && self.is_sibling_of_other_store(&introduction)?,
            false => introduction.remembers_boot,
        };
        if is_other_store {
            self.disprove(introduction.applied_through)?;
        }
        Ok(())
    }

    /// A sibling that is not in this node's map may just have been added. It then has the record of this very boot.
    fn is_sibling_of_other_store(&self, introduction: &Introduction) -> Result<bool> {
        let Inner { config, storage, .. } = &*self.0;
        let view = storage.store.view(GroupId::CONTROL);
        let map = cluster_maps(&view)?.remove(&config.datacenter.id);
        let is_stranger = map.is_some_and(|map| map.node(introduction.from.node).is_none());
        let session = remembered_session(&view, config.member.id)?;
        let is_other_boot = session.is_some_and(|own| own.0[..] != introduction.remembered_session[..]);
        Ok(is_stranger && introduction.remembers_boot && is_other_boot)
    }
}

#[boxed]
impl Introductions for Founding {
    async fn introduce(&self, request: Request<IntroduceRequest>) -> Result<Response<IntroduceReply>, Status> {
        let shown = PeerCertificates::of(&request);
        let request = request.into_inner();
        local_node(&self.0.config).check(request.caller.as_ref())?;
        let introduction =
            Introduction::decode(request).map_err(|error| Status::invalid_argument(format!("{error:#}")))?;
        self.0.new_nodes.hear(&introduction, &shown);
        let founding = self.clone();
        let heard = meridian_env::spawn_blocking(move || founding.hear(introduction)).await;
        if let Err(error) = heard.map_err(anyhow::Error::from).and_then(|heard| heard) {
            let reason = format!("{error:#}");
            tracing::error!(reason, "can't record whether this node has begun a second store");
            return Err(Status::internal(reason));
        }
        Ok(Response::new(IntroduceReply {}))
    }
}
