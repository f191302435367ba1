//! The summaries of the cluster, of a datacenter and of a node, for the console.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::Path;
use axum::{Extension, Json};
use meridian_admin_api::{
    DatacenterNodes, DatacenterSummary, DiskCondition, DiskInfo, DiskMark, NodeDetails, NodeDisks, NodeListing,
    NodeState, Overview, Signer, Space, Status, Stored, WorkerListing,
};
use meridian_maintenance::is_disk_full;

use super::handlers::{Carries, Refusal, Reply, routes};
use super::permit::Permit;
use super::relay::Relayed;
use super::usage::usage_info;
use super::{AdminState, SignedBy};

/// The most checks in the overview, and the most events of each datacenter.
const CHECKS_MAX: usize = 40;
const EVENTS_MAX: usize = 8;
/// The pages must also appear without a quorum.
const CATALOG_WAIT: Duration = Duration::from_secs(2);

routes! {
    show_signer overview nodes_in show_node
}

impl Carries for Extension<SignedBy> {
    type Document = ();
}

async fn show_signer(state: AdminState, permit: Permit, Extension(signer): Extension<SignedBy>) -> Json<Signer> {
    let of_key = async { Some(state.objects.accounts().key_holder(&signer.access_key).await.ok()??.identity) };
    let name = match signer.identity {
        Some(identity) => Some(identity.role_session.clone().unwrap_or_else(|| identity.name.clone())),
        None if state.keys.is_administrators(&signer.access_key) => Some(meridian_object::ADMINISTRATOR.to_owned()),
        None => tokio::time::timeout(CATALOG_WAIT, of_key).await.ok().flatten().map(|it| it.name.clone()),
    };
    let (name, datacenter) = (name.unwrap_or_else(|| signer.access_key.clone()), state.datacenter().to_owned());
    Json(Signer { name, is_admin: permit.is_admin(), datacenter })
}

async fn overview(state: AdminState) -> Json<Overview> {
    let (Status { cluster, mut checks, notices, .. }, (datacenters, silent), stored) = tokio::join!(
        super::status::examined(&state, super::status::Depth::Brief),
        Relayed::Summary.everywhere(&state),
        tokio::time::timeout(CATALOG_WAIT, stored(&state)),
    );
    let open_checks = checks.iter().filter(|check| !check.is_muted()).count() as u64;
    checks.truncate(CHECKS_MAX);
    Json(Overview { cluster, checks, open_checks, notices, datacenters, silent, stored: stored.ok().flatten() })
}

async fn stored(state: &AdminState) -> Option<Stored> {
    let (buckets, vdisks, usage) = state.objects.buckets().totals().await.ok()?;
    Some(Stored { buckets, vdisks, usage: usage_info(usage) })
}

async fn nodes_in(state: AdminState, Path(datacenter): Path<String>) -> Reply<DatacenterNodes> {
    Relayed::Nodes.in_datacenter(&state, &datacenter).await
}

async fn show_node(state: AdminState, Path((datacenter, node)): Path<(String, String)>) -> Reply<NodeDetails> {
    Relayed::Node(node).in_datacenter(&state, &datacenter).await
}

pub(super) async fn summary(state: &AdminState) -> DatacenterSummary {
    let (listing, mut events) = (state.maintenance.disks.list().await, state.maintenance.health.events());
    events.drain(..events.len().saturating_sub(EVENTS_MAX));
    let disks = || listing.nodes.iter().flat_map(|node| &node.disks);
    let spaces = || listing.nodes.iter().map(space_of);
    DatacenterSummary {
        nodes: (listing.nodes.len() + listing.silent.len()) as u64,
        silent_nodes: listing.silent.len() as u64,
        disks: disks().filter(|disk| disk.state != DiskCondition::Drained).count() as u64,
        failed_disks: disks().filter(|disk| disk.state == DiskCondition::Failed).count() as u64,
        full_disks: disks().filter(|disk| is_disk_full(disk)).count() as u64,
        space: Space {
            used_bytes: spaces().map(|space| space.used_bytes).sum(),
            free_bytes: spaces().map(|space| space.free_bytes).sum(),
        },
        events,
    }
}

pub(super) async fn nodes(state: &AdminState) -> DatacenterNodes {
    let status = state.view.status().await;
    DatacenterNodes {
        unwritable_partitions: status.partitions.iter().filter(|partition| !partition.writable).count() as u64,
        missing_segments: status.layouts.summary.missing_segments,
        nodes: state.replication.nodes.list().into_iter().map(|listing| node_state(listing, &status)).collect(),
        readiness: status.readiness,
        unreachable_datacenters: status.unreachable_datacenters,
    }
}

pub(super) async fn node(state: &AdminState, name: &str) -> Reply<NodeDetails> {
    let listing = state.replication.nodes.list().into_iter().find(|node| node.name == name);
    let listing = listing.ok_or_else(|| Refusal::not_found(format!("{} has no node {name}", state.datacenter())))?;
    let workers = async {
        match state.replication.peers.siblings().iter().find(|sibling| sibling.name.as_str() == name) {
            Some(sibling) => Relayed::OwnWorkers.on_sibling(state, &sibling).await.ok().map(|Json(listing)| listing),
            None => Some(state.view.workers()).filter(|own| own.node == name),
        }
    };
    let (status, workers): (Status, Option<WorkerListing>) = tokio::join!(state.view.status(), workers);
    Ok(Json(NodeDetails {
        node: node_state(listing, &status),
        disks: status.disks.nodes.into_iter().find(|disks| disks.node == name),
        workers: workers.map(|listing| listing.workers).unwrap_or_default(),
    }))
}

fn node_state(listing: NodeListing, status: &Status) -> NodeState {
    let summary = status.nodes.iter().find(|node| node.name == listing.name);
    let disks = status.disks.nodes.iter().find(|disks| disks.node == listing.name);
    NodeState {
        version: summary.and_then(|node| node.version.clone()),
        certificate_expires_ms: summary.and_then(|node| node.certificate_expires_ms),
        failing_workers: status.failing_workers.iter().filter(|worker| worker.node == listing.name).count() as u64,
        space: disks.map(space_of),
        disks: disks.into_iter().flat_map(|node| &node.disks).map(marked).collect(),
        listing,
    }
}

fn marked(disk: &DiskInfo) -> (DiskMark, u8) {
    let mark = match disk.state {
        DiskCondition::Failed => DiskMark::Failed,
        _ if disk.smart.as_ref().is_some_and(|smart| smart.predicts_failure) => DiskMark::Failing,
        _ if is_disk_full(disk) => DiskMark::Full,
        DiskCondition::Active => DiskMark::Active,
        DiskCondition::Draining => DiskMark::Draining,
        DiskCondition::Drained => DiskMark::Drained,
    };
    let size = u128::from(disk.occupied_bytes) + u128::from(disk.free_bytes.unwrap_or(0));
    (mark, (100 * u128::from(disk.occupied_bytes)).checked_div(size).unwrap_or(0) as u8)
}

/// A disk that is drained gets no data, so it has no free space.
pub(super) fn space_of(node: &NodeDisks) -> Space {
    let working = || node.disks.iter().filter(|disk| disk.state != DiskCondition::Failed);
    let active = working().filter(|disk| disk.state == DiskCondition::Active);
    let free: BTreeMap<_, _> = active.map(|disk| (disk.device_number.ok_or(&disk.path), disk.free_bytes)).collect();
    Space {
        used_bytes: working().map(|disk| disk.occupied_bytes).sum(),
        free_bytes: free.into_values().flatten().sum(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_space_counts_once_for_each_file_system_that_takes_data() {
        let disk = |state, device| DiskInfo {
            path: String::new(),
            disk_type: String::new(),
            state,
            reason: None,
            volumes: 1,
            occupied_bytes: 1,
            free_bytes: Some(10),
            device_number: Some(device),
            drives: Vec::new(),
            smart: None,
        };
        let active = DiskCondition::Active;
        let disks =
            vec![disk(active, 1), disk(active, 1), disk(DiskCondition::Draining, 2), disk(DiskCondition::Failed, 3)];
        assert_eq!(marked(&disks[0]), (DiskMark::Full, 9));
        let node = NodeDisks { disks, ..NodeDisks::default() };
        assert_eq!(space_of(&node), Space { used_bytes: 3, free_bytes: 10 });
    }
}
