//! The volumes of this datacenter, their repair and their verification.
//!
//! The console shows a summary, because a full list of 10,000 volumes is megabytes long. Invariant: the summary has a
//! bounded length. It lists at most `LISTED_MAX` incomplete volumes.

use axum::Json;
use axum::extract::Path;
use meridian_admin_api::{
    CopyListing, LayoutListing, RepairListing, RepairRequest, VerificationListing, VerifyRequest, VolumeListing,
    VolumeSummary,
};

use super::AdminState;
use super::handlers::{Refusal, Reply, Sent, routes};
use super::relay::Relayed;

/// Maximum number of volumes that are listed.
const LISTED_MAX: usize = 50;

routes! {
    volumes volume_summary volume_layouts compact_volumes confirm_deletes repair pause_repair pause_repair_in
    verification verify_volumes
}

async fn volumes(state: AdminState) -> Json<Vec<VolumeListing>> {
    Json(state.replication.nodes.volumes().await)
}

async fn volume_summary(state: AdminState) -> Json<VolumeSummary> {
    Json(summarized(state.replication.nodes.volumes().await, has_unavailable_copy))
}

async fn volume_layouts(state: AdminState) -> Json<LayoutListing> {
    Json(state.maintenance.conversions.listing().await)
}

async fn compact_volumes(state: AdminState) -> Json<LayoutListing> {
    Json(state.maintenance.conversions.compact().await)
}

async fn confirm_deletes(state: AdminState) -> Reply<LayoutListing> {
    state.replication.layouts.confirm_deletes().await.map_err(meridian_object::ObjectError::unavailable)?;
    Ok(Json(state.maintenance.conversions.listing().await))
}

async fn repair(state: AdminState) -> Json<RepairListing> {
    Json(state.maintenance.repair.listing().await)
}

async fn pause_repair_in(
    state: AdminState,
    Path(datacenter): Path<String>,
    request: Sent<RepairRequest>,
) -> Reply<RepairListing> {
    Relayed::PauseRepair(request.read()?).in_datacenter(&state, &datacenter).await
}

pub(super) async fn pause_repair(state: AdminState, request: Sent<RepairRequest>) -> Reply<RepairListing> {
    state.maintenance.repair.pause_repair(request.read()?.paused).await.map(Json).map_err(Refusal::unavailable)
}

async fn verification(state: AdminState) -> Json<VerificationListing> {
    Json(state.maintenance.scrub.verification().await)
}

async fn verify_volumes(state: AdminState, request: Sent<VerifyRequest>) -> Reply<VerificationListing> {
    state.maintenance.scrub.verify_now(request.read()?).await.map(Json).map_err(Refusal::not_found)
}

fn has_unavailable_copy(volume: &VolumeListing) -> bool {
    !volume.copies.iter().all(is_available)
}

fn is_available(copy: &CopyListing) -> bool {
    // Only its own datacenter knows the node of a segment.
    (copy.live == Some(true) || (copy.live.is_none() && copy.node.is_none())) && copy.length.is_some()
}

pub(super) fn summarized(volumes: Vec<VolumeListing>, is_incomplete: impl Fn(&VolumeListing) -> bool) -> VolumeSummary {
    let mut summary = VolumeSummary::default();
    for volume in volumes {
        summary.volumes += 1;
        *summary.states.entry(volume.state.clone()).or_default() += 1;
        if volume.state == "dropped" {
            continue; // its files were deleted on purpose
        }
        for copy in &volume.copies {
            let there = summary.datacenters.entry(copy.datacenter.clone()).or_default();
            there.copies += 1;
            there.unavailable += u64::from(!is_available(copy));
            there.live_bytes += copy.live_bytes.unwrap_or(0);
            there.occupied_bytes += copy.occupied_bytes.unwrap_or(0);
        }
        if is_incomplete(&volume) {
            summary.incomplete_count += 1;
            if summary.incomplete.len() < LISTED_MAX {
                summary.incomplete.push(volume);
            }
        }
    }
    summary
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_admin_api::CopiesSummary;

    fn volume(id: u32, live: Option<bool>) -> VolumeListing {
        let copy = |datacenter: &str, live: Option<bool>| CopyListing {
            datacenter: datacenter.to_owned(),
            rack: None,
            node: None,
            role: "mirror".to_owned(),
            length: live.map(|_| 64),
            live_bytes: Some(10),
            occupied_bytes: Some(64),
            live,
        };
        VolumeListing {
            volume: id,
            code: "200".to_owned(),
            class: String::new(),
            state: "open".to_owned(),
            epoch: 1,
            length: Some(64),
            committed: Some(64),
            ttl_ms: None,
            expires_unix_ms: None,
            layout: String::new(),
            copies: vec![copy("dc-a", Some(true)), copy("dc-b", live)],
        }
    }

    #[test]
    fn volumes_with_a_missing_copy_are_counted_and_the_first_ones_listed() {
        let whole = (0..10).map(|id| volume(id, Some(true)));
        let short = (10..10_010).map(|id| volume(id, if id % 2 == 0 { None } else { Some(false) }));
        let summary = summarized(whole.chain(short).collect(), has_unavailable_copy);
        assert_eq!((summary.volumes, summary.incomplete_count, summary.incomplete.len()), (10_010, 10_000, LISTED_MAX));
        assert_eq!(summary.incomplete[0].volume, 10);
        assert_eq!(summary.states["open"], 10_010);
        let expected =
            CopiesSummary { copies: 10_010, unavailable: 10_000, live_bytes: 100_100, occupied_bytes: 640_640 };
        assert_eq!(summary.datacenters["dc-b"], expected);
        assert_eq!(summary.datacenters["dc-a"].unavailable, 0);
    }
}
