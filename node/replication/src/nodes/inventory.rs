//! The operator's view of a datacenter: its nodes, and all copies of its volumes, including the copies in other
//! datacenters.
//!
//! Invariants: the length of a copy is reported by the node that stores the copy. The length is absent if that node is
//! unreachable. A copy that the replica code requires is listed even if its node is gone.

use std::collections::BTreeMap;

use futures::future::join_all;
use meridian_admin_api::{CopyListing, NodeListing, VolumeListing};
use meridian_control::{NodeInfo, NodeRecord, NodeState, VolumeRecord, VolumeState};
use meridian_types::{NodeId, VolumeId};
use meridian_wire::fields;
use meridian_wire::replication::{MirrorCopy, MirrorsReply, MirrorsRequest};

use crate::error::{ReplicationError, reason_of};
use crate::nodes::Nodes;
use crate::peers::request_mirrors;

impl Nodes {
    fn class_name(&self, code: meridian_types::ReplicaCode) -> String {
        let Some(id) = code.class() else { return meridian_index::STANDARD_CLASS.to_owned() };
        self.local.meta.classes().unwrap_or_default().of(code).map_or_else(|| id.0.to_string(), |row| row.name.clone())
    }

    /// The nodes of this datacenter, by id.
    pub fn list(&self) -> Vec<NodeListing> {
        let (volumes, mut mirrors) = (self.local.control.volumes(), self.local.control.mirroring().mirrors());
        // A single node records only the assignments of inherited mirrors.
        mirrors.extend(self.peers.sources().ids().into_iter().flat_map(|owner| self.peers.mirrors_held(owner)));
        let leaders: Vec<NodeId> =
            self.local.meta.partitions().filter_map(|partition| Some(self.local.meta.leader(partition)?.0)).collect();
        let count =
            |counts: &dyn Fn(&VolumeRecord) -> bool| volumes.iter().filter(|volume| counts(volume)).count() as u64;
        let (map, segments) = (self.local.control.map(), self.local.control.segment_nodes());
        let state = |id: NodeId| {
            let known = map.as_ref().and_then(|map| map.node(id));
            known.map_or(NodeState::Member, |node| node.state).name().to_owned()
        };
        let listing = |node: NodeRecord| NodeListing {
            state: state(node.id),
            bytes: {
                let content = self.content_among(&volumes, &mirrors, &segments, node.id, String::new());
                content.bytes + content.mirror_bytes
            },
            id: node.id.0,
            name: node.info.name.to_string(),
            rack: node.info.rack,
            s3: node.info.s3,
            rest: node.info.rest,
            boot_counter: node.boot_counter,
            gossip: if self.local.control.is_live(node.id) { "live" } else { "silent" }.to_owned(),
            draining: node.draining,
            replicas: count(&|volume| volume.primary == node.id || volume.secondaries.contains(&node.id)),
            primaries: count(&|volume| volume.primary == node.id),
            mirrors: mirrors.values().filter(|holder| **holder == node.id).count() as u64,
            leads: leaders.iter().filter(|leader| **leader == node.id).count() as u64,
        };
        let mut nodes: Vec<NodeListing> = self.local.control.nodes().into_iter().map(listing).collect();
        let joining = map.iter().flat_map(|map| &map.nodes).filter(|node| node.state == NodeState::Joining);
        nodes.extend(joining.map(|node| {
            let NodeInfo { name, rack, s3, rest, .. } = node.addresses.info.clone();
            NodeListing {
                id: node.id.0,
                name: name.to_string(),
                rack,
                s3,
                rest,
                boot_counter: 0,
                gossip: "silent".to_owned(),
                draining: false,
                state: node.state.name().to_owned(),
                bytes: 0,
                replicas: 0,
                primaries: 0,
                mirrors: 0,
                leads: 0,
            }
        }));
        nodes
    }

    /// Stops or resumes the assignment of new volumes to a node.
    ///
    /// # Errors
    /// `NoSuchNode`, or the reason why the control group did not commit the change.
    pub async fn drain(&self, name: &str, draining: bool) -> Result<NodeListing, ReplicationError> {
        let node = self.node_named(name)?;
        let committed = self.local.control.drain(node.id, draining).await?;
        let listed = self.list().into_iter().find(|node| node.id == committed.id.0);
        // Take `draining` from the leader's reply, because this node may not have applied the change yet.
        let listed = listed.map(|node| NodeListing { draining: committed.draining, ..node });
        listed.ok_or(ReplicationError::NoSuchNode { name: name.to_owned(), nodes: String::new() })
    }

    /// A node of this datacenter by its name or number.
    pub(crate) fn node_named(&self, name: &str) -> Result<NodeRecord, ReplicationError> {
        let nodes = self.local.control.nodes();
        let found = nodes.iter().find(|node| node.info.name.as_str() == name || node.id.0.to_string() == name);
        if found.is_none() && self.in_state(name, NodeState::Joining).is_some() {
            return Err(ReplicationError::NodeNotStarted { name: name.to_owned() });
        }
        found.cloned().ok_or_else(|| ReplicationError::NoSuchNode {
            name: name.to_owned(),
            nodes: nodes.iter().map(|node| node.info.name.to_string()).collect::<Vec<_>>().join(", "),
        })
    }

    /// Every volume of this datacenter with all its copies, by id.
    pub async fn volumes(&self) -> Vec<VolumeListing> {
        let requests = self.peers.sources().all().into_iter().map(|source| async move {
            let client = source.client();
            let request = MirrorsRequest { caller: self.local.caller(), volume: 0, fence: false };
            let deadline = self.local.config.limits.call_deadline;
            let reply = request_mirrors(client, deadline, request).await;
            let mirrors = reply.inspect_err(|status| {
                tracing::debug!(source = %source.peer.name, reason = reason_of(status), "mirrors are not listed");
            });
            (source.id(), mirrors.ok().map(by_volume))
        });
        let mirrors: BTreeMap<_, _> = join_all(requests).await.into_iter().collect();
        let nodes: BTreeMap<NodeId, NodeRecord> =
            self.local.control.nodes().into_iter().map(|node| (node.id, node)).collect();
        let listing = |record: VolumeRecord| {
            let replicas = [(record.primary, "primary")].into_iter();
            let replicas = replicas.chain(record.secondaries.iter().map(|node| (*node, "secondary")));
            let mut copies: Vec<CopyListing> = replicas
                .map(|(id, role)| (id, role, self.peers.space_at(id, record.id)))
                .map(|(id, role, space)| CopyListing {
                    datacenter: self.local.config.datacenter_name.to_string(),
                    rack: nodes.get(&id).map(|node| node.info.rack.clone()),
                    node: nodes.get(&id).map(|node| node.info.name.to_string()),
                    role: role.to_owned(),
                    length: self.peers.length_at(id, record.id),
                    live_bytes: space.map(|(live, _)| live),
                    occupied_bytes: space.map(|(_, occupied)| occupied),
                    live: Some(self.local.control.is_live(id)),
                })
                .collect();
            copies.extend(record.mirrors.iter().map(|datacenter| {
                let known = mirrors.get(datacenter).and_then(Option::as_ref);
                let copy = known.and_then(|known| known.get(&record.id));
                CopyListing {
                    datacenter: self.peers.name_of(*datacenter),
                    rack: copy.map(|copy| copy.rack.clone()),
                    node: copy.map(|copy| copy.node.clone()),
                    role: "mirror".to_owned(),
                    length: copy.map(|copy| copy.length_bytes),
                    live_bytes: copy.map(|copy| copy.live_bytes),
                    occupied_bytes: copy.map(|copy| copy.occupied_bytes),
                    live: copy.map(|copy| copy.live),
                }
            }));
            let layouts = self.local.control.layouts(record.id);
            for (placed, coding) in layouts.iter().flat_map(|layouts| layouts.coded()) {
                copies.extend((0..).zip(&coding.segments).map(|(index, segment)| {
                    let (place, kind) =
                        (placed.place(index), if index < coding.ratio.data() as u8 { "data" } else { "parity" });
                    let (node, is_stored) =
                        (place.and_then(|it| nodes.get(&it.node)), place.is_none_or(|it| it.is_complete));
                    CopyListing {
                        datacenter: match &coding.remote {
                            Some(remote) => format!("remote {}", remote.name),
                            None => self.peers.name_of(segment.datacenter),
                        },
                        rack: node.map(|node| node.info.rack.clone()),
                        node: node.map(|node| node.info.name.to_string()),
                        role: format!("{kind} {index}"),
                        length: is_stored.then_some(segment.length),
                        live_bytes: None,
                        occupied_bytes: is_stored.then_some(segment.length),
                        live: place.map(|place| self.local.control.is_live(place.node)),
                    }
                }));
            }
            let length = copies[0].length;
            let expiry = self.local.control.volume_expiry(record.id);
            VolumeListing {
                ttl_ms: expiry.map(|expiry| expiry.ttl_ms),
                expires_unix_ms: expiry.map(|expiry| expiry.expires.unix_ms()),
                volume: record.id.get(),
                code: record.code.to_string(),
                class: self.class_name(record.code),
                state: state_name(record.state).to_owned(),
                epoch: record.epoch.0,
                length,
                committed: record.sealed_length.or(length),
                layout: layouts.map_or_else(|| "files".to_owned(), |layouts| layout_name(&layouts)),
                copies,
            }
        };
        self.local.control.volumes().into_iter().map(listing).collect()
    }
}

fn by_volume(reply: MirrorsReply) -> BTreeMap<VolumeId, MirrorCopy> {
    let known = reply.mirrors.into_iter();
    known.filter_map(|copy| Some((fields::volume("volume", copy.volume).ok()?, copy))).collect()
}

fn layout_name(record: &meridian_types::LayoutRecord) -> String {
    let name = |layout: &meridian_types::Layout| match &layout.coding {
        _ if let Some(remote) = layout.remote() => format!("remote {}", remote.name),
        Some(coding) if layout.id.is_shared() => format!("{} across", coding.ratio),
        Some(coding) => coding.ratio.to_string(),
        None => "files".to_owned(),
    };
    let first = record.layout(record.released).is_none().then(|| "files".to_owned());
    let all = first.into_iter().chain(record.layouts.iter().chain(&record.pending).map(|placed| name(&placed.layout)));
    all.collect::<Vec<_>>().join(" -> ")
}

fn state_name(state: VolumeState) -> &'static str {
    match state {
        VolumeState::Creating => "creating",
        VolumeState::Open => "open",
        VolumeState::Sealing => "sealing",
        VolumeState::Sealed => "sealed",
        VolumeState::Dropped => "dropped",
    }
}
