//! What the bytes of each class survive, and how far their repair is.
//!
//! Invariant: the figures come from the files that running nodes report, never from a replica code (count-what-exists).
//! A volume is short of copies exactly if the health checks count it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::Json;
use meridian_admin_api::{ClassProtection, DatacenterRepair, NodeVerification, Protection, VolumeListing};
use meridian_topology::{FileCensus, Tolerated};
use meridian_types::VolumeId;

use super::AdminState;
use super::handlers::{Refusal, Reply, routes};
use super::relay::Relayed;
use super::volumes::summarized;

/// The most incomplete volumes, copies in progress and damaged nodes that a datacenter lists.
const LISTED_MAX: usize = 8;
const CENSUS_WAIT: Duration = Duration::from_secs(3);

routes! {
    protection
}

type Classes = BTreeMap<String, ClassProtection>;

async fn protection(state: AdminState) -> Json<Protection> {
    let (reports, silent) = Relayed::Protection.everywhere::<(Classes, DatacenterRepair)>(&state).await;
    let mut all = Protection { silent, ..Protection::default() };
    for (datacenter, (classes, repair)) in reports {
        classes.into_iter().for_each(|(name, class)| add(all.classes.entry(name).or_default(), &class));
        all.datacenters.insert(datacenter, repair);
    }
    Json(all)
}

/// The volumes that this datacenter has written, with their files in all datacenters.
pub(super) async fn of_datacenter(state: &AdminState) -> Reply<(Classes, DatacenterRepair)> {
    let (volumes, census, mut repair, layouts) = tokio::join!(
        state.replication.nodes.volumes(),
        state.replication.reporter.reachable_files(CENSUS_WAIT),
        state.maintenance.repair.listing(),
        state.maintenance.conversions.listing_here(),
    );
    let census = census.ok_or_else(|| Refusal::unavailable("a datacenter has not listed its files yet"))?;
    let shortages = state.maintenance.surveys.shortages(&census).await;
    let short: BTreeSet<u32> = shortages.iter().map(|it| it.volume.get()).collect();
    let is_short = |volume: &VolumeListing| short.contains(&volume.volume);
    let mut classes = Classes::new();
    for volume in volumes.iter().filter(|volume| volume.state != "dropped") {
        if let Some(own) = of_volume(volume, &census, is_short(volume)) {
            add(classes.entry(volume.class.clone()).or_default(), &own);
        }
    }
    let verified = std::mem::take(&mut repair.verification.nodes);
    let verified_seconds = verified.iter().map(|node| node.oldest_seconds).max().unwrap_or(0);
    let brief = |node| NodeVerification { damage: Vec::new(), repaired_damage: Vec::new(), ..node };
    let damaged = verified.into_iter().filter(NodeVerification::has_damage).take(LISTED_MAX);
    repair.verification.nodes = damaged.map(brief).collect();
    repair.verification.nodes.iter_mut().for_each(|node| node.missing_volumes.truncate(LISTED_MAX));
    repair.copies.truncate(LISTED_MAX);
    let mut volumes = summarized(volumes, is_short);
    volumes.incomplete.truncate(LISTED_MAX);
    Ok(Json((classes, DatacenterRepair { repair, verified_seconds, volumes, layouts: layouts.summary })))
}

/// `None` if it is known to hold nothing.
fn of_volume(volume: &VolumeListing, census: &FileCensus, is_short: bool) -> Option<ClassProtection> {
    let id = VolumeId::from_raw(volume.volume).ok()?;
    let (bytes, tolerated) = census.tolerated(id)?;
    let own = ClassProtection {
        volumes: 1,
        bytes,
        short_volumes: is_short.into(),
        short_bytes: if is_short { bytes } else { 0 },
        ..ClassProtection::default()
    };
    Some(match tolerated {
        Tolerated::Unreadable => ClassProtection { unreadable_bytes: bytes, ..own },
        Tolerated::InRemote => ClassProtection { remote_bytes: bytes, ..own },
        Tolerated::Losses { nodes, datacenters } => ClassProtection {
            nodes_survived: Some(nodes as u64),
            datacenters_survived: Some(datacenters as u64),
            ..own
        },
    })
}

fn add(sum: &mut ClassProtection, more: &ClassProtection) {
    let least = |one: Option<u64>, other| one.into_iter().chain(other).min();
    sum.volumes += more.volumes;
    sum.bytes += more.bytes;
    sum.short_volumes += more.short_volumes;
    sum.short_bytes += more.short_bytes;
    sum.unreadable_bytes += more.unreadable_bytes;
    sum.remote_bytes += more.remote_bytes;
    sum.nodes_survived = least(sum.nodes_survived, more.nodes_survived);
    sum.datacenters_survived = least(sum.datacenters_survived, more.datacenters_survived);
}
