//! The other nodes and datacenters, as this node sees them: the links to them, which files they have, what they last
//! reported, and which of them are gone. Nothing here is durable.

mod bulk_paths;
mod clocks;
mod committed_lengths;
mod departures;
pub(crate) mod file_list;
mod files;
mod known_copies;
mod link_limits;
mod log_fence;
mod messages;
mod mirror_fence;
mod neighbours;
pub(crate) mod numbered_list;
mod owed_mirrors;
mod relay;
pub(crate) mod report_messages;
mod reported_members;
pub(crate) mod reports;
mod siblings;
mod source_map;
mod sources;
mod survivors;

pub(crate) use bulk_paths::{
    DELETE_COUNTS_PATH, PREFIX_LENGTH_SIZE, delete_counts_path, delete_path, deletes_path, is_prefix, needle_path,
    prefix_path,
};
pub use bulk_paths::{RANGE_BYTES_MAX, range_path};
pub(crate) use clocks::{ClockCheck, hear_site_time, site_time_message};
pub(crate) use committed_lengths::KnownFiles;
pub(crate) use file_list::NodeVolume;
pub(crate) use messages::{
    cursor_message, open_batch, request_id_of, request_members, request_mirrors, request_node_volumes,
};
pub(crate) use relay::{MirrorRelay, RELAY_WAIT, Way};
pub use reports::REPORT_DEADLINE;
pub(crate) use reports::{FileRequest, ReportFetch, ReportedFiles, census_of};
pub use siblings::Sibling;
pub(crate) use siblings::{CHOICE_INTERVAL, TOLD_AGE_MS_MAX};
pub(crate) use sources::{ClockOffset, LaneState, STANDSTILL_MAX, SourceFacts};
pub use sources::{Link, Source};
pub(crate) use survivors::remains_to_wire;

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_index::DatacenterState;
use meridian_types::{DatacenterId, DatacenterName, Timestamp};
use meridian_wire::replication::StatusReply;
use meridian_wire::tls::Identity;
use meridian_workers::Workers;
use parking_lot::Mutex;

use crate::config::{PeerDatacenter, PeerNode};
use crate::error::ReplicationError;
use crate::local::Local;
use crate::peers::departures::Departures;
use crate::peers::known_copies::KnownCopies;
use crate::peers::log_fence::LogFences;
use crate::peers::mirror_fence::Transfers;
use crate::peers::numbered_list::ListCopy;
use crate::peers::reported_members::ReportedMembers;
use crate::peers::siblings::Siblings;
use crate::peers::source_map::SourceMap;

/// How long `Peers::runs` waits for a node.
pub(crate) const HANDSHAKE_WAIT: std::time::Duration = std::time::Duration::from_secs(3);

/// What this node knows about its siblings and its sources.
pub struct Peers {
    local: Arc<Local>,
    identity: Identity,
    sources: SourceMap,
    /// The forgotten datacenters whose volumes have mirrors here. These mirrors are completed from the mirrors of the
    /// other survivors.
    adopted: SourceMap,
    siblings: Siblings,
    /// The last report of each other datacenter.
    reports: Mutex<BTreeMap<DatacenterId, StatusReply>>,
    /// The list of files of each other datacenter. It is locked after `reports`.
    reported_files: Mutex<BTreeMap<DatacenterId, ListCopy>>,
    known_copies: KnownCopies,
    reported_members: ReportedMembers,
    departures: Departures,
    transfers: Transfers,
    log_fences: LogFences,
}

impl Peers {
    pub(crate) fn new(local: &Arc<Local>, identity: Identity) -> Arc<Self> {
        Arc::new(Self {
            local: Arc::clone(local),
            identity,
            sources: SourceMap::default(),
            adopted: SourceMap::default(),
            siblings: Siblings::default(),
            reports: Mutex::default(),
            reported_files: Mutex::default(),
            known_copies: KnownCopies::default(),
            reported_members: ReportedMembers::default(),
            departures: Departures::default(),
            transfers: Transfers::default(),
            log_fences: LogFences::default(),
        })
    }

    pub fn sources(&self) -> &SourceMap {
        &self.sources
    }

    pub fn adopted(&self) -> &SourceMap {
        &self.adopted
    }

    pub fn siblings(&self) -> &Siblings {
        &self.siblings
    }

    pub(crate) fn known_copies(&self) -> &KnownCopies {
        &self.known_copies
    }

    pub(crate) fn transfers(&self) -> &Transfers {
        &self.transfers
    }

    pub(crate) fn log_fences(&self) -> &LogFences {
        &self.log_fences
    }

    pub(crate) fn departures(&self) -> &Departures {
        &self.departures
    }

    /// Sets the other nodes of this datacenter. Returns those that are new.
    pub(crate) fn set_siblings(&self, siblings: &[PeerNode]) -> Result<Vec<Arc<Sibling>>, ReplicationError> {
        self.siblings.set(siblings, &self.local.config, &self.identity)
    }

    /// Adds another datacenter, whose local mirrors are complete up to the timestamp `data`. Returns its `Source`, and
    /// a group for its workers.
    pub(crate) fn add_source(
        &self,
        peer: &PeerDatacenter,
        data: Timestamp,
        workers: &Workers,
    ) -> Result<(Arc<Source>, Workers), ReplicationError> {
        let source = Arc::new(self.new_source(peer, data)?);
        if self.local.state_of(peer.id) == DatacenterState::Lost {
            source.choice.lock().origin_forgotten(); // never pull from a lost datacenter again (`one-adopter`)
        }
        let workers = self.sources.add(&source, workers);
        Ok((source, workers))
    }

    /// Like `add_source`, for a forgotten datacenter.
    pub(crate) fn adopt_source(
        &self,
        peer: &PeerDatacenter,
        workers: &Workers,
    ) -> Result<(Arc<Source>, Workers), ReplicationError> {
        let source = Arc::new(self.new_source(peer, Timestamp::ZERO)?);
        source.choice.lock().origin_forgotten();
        let workers = self.adopted.add(&source, workers);
        Ok((source, workers))
    }

    /// Whether a node of a datacenter completes a TLS handshake. It does so also while either side is in a drill.
    pub(crate) async fn runs(&self, datacenter: DatacenterId) -> bool {
        let Some(source) = self.sources().get(datacenter) else { return false };
        let name = &source.peer.name;
        let handshakes = source.links_in_turn().into_iter().map(|link| {
            tokio::time::timeout(HANDSHAKE_WAIT, async move {
                let pipe = self.local.config.dialer.connect(&link.peer.bulk).await.ok()?;
                let name = meridian_wire::tls::server_name(&link.peer.name, name).try_into().ok()?;
                self.identity.connect_bulk(name, pipe).await.ok().map(drop)
            })
        });
        futures::future::join_all(handshakes).await.contains(&Ok(Some(())))
    }

    fn new_source(&self, peer: &PeerDatacenter, data: Timestamp) -> Result<Source, ReplicationError> {
        let (config, clock) = (&self.local.config, Arc::clone(&self.local.clock));
        let dialer = (&config.dialer.gated(&config.gate), &config.timings);
        Source::new(
            peer.clone(),
            &self.identity,
            dialer,
            &config.limits,
            clock,
            data,
            self.local.meta.partition_count(),
        )
    }

    /// Returns the `Source` of another datacenter. Also finds a forgotten datacenter whose volumes have mirrors here.
    pub(crate) fn source_or_adopted(&self, datacenter: DatacenterId) -> Option<Arc<Source>> {
        self.sources.get(datacenter).or_else(|| self.adopted.get(datacenter))
    }

    pub fn name_of(&self, id: DatacenterId) -> String {
        self.source_or_adopted(id)
            .map_or_else(|| self.local.config.datacenter_name.to_string(), |source| source.peer.name.to_string())
    }

    pub(crate) fn members(&self) -> Vec<(DatacenterId, String)> {
        let own = (self.local.own(), self.local.config.datacenter_name.to_string());
        let others = self.sources.all().into_iter().map(|source| (source.id(), source.peer.name.to_string()));
        std::iter::once(own).chain(others).collect()
    }

    pub(crate) fn resolve(&self, names: &[String]) -> Result<Vec<(DatacenterId, String)>, ReplicationError> {
        let members = self.members();
        names
            .iter()
            .map(|name| {
                members.iter().find(|(_, member)| member == name).cloned().ok_or_else(|| {
                    let members: Vec<&str> = members.iter().map(|(_, name)| name.as_str()).collect();
                    ReplicationError::NoSuchDatacenter { name: name.clone(), members: members.join(", ") }
                })
            })
            .collect()
    }

    /// The other datacenters that this node replicates with.
    pub fn other_datacenters(&self) -> Vec<(DatacenterId, DatacenterName)> {
        self.sources.all().iter().map(|source| (source.id(), source.peer.name.clone())).collect()
    }

    /// The names of the datacenters in which no node responds to this node. The result is based on earlier calls; no
    /// request is sent.
    pub fn unreachable_datacenters(&self) -> Vec<String> {
        let sources = self.sources.all();
        sources.iter().filter(|source| source.is_silent()).map(|source| source.peer.name.to_string()).collect()
    }
}
