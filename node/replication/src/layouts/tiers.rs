//! What the datacenters agree on about layouts in a remote, and the status of each remote (docs/design/tiers.md).
//!
//! Invariant: a layout counts as unused only if every datacenter that is not forgotten says so (remote-deletes-wait).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::join_all;
use meridian_admin_api::TierStatus;
use meridian_control::LayoutChange;
use meridian_index::{DatacenterState, queries};
use meridian_types::{Coding, DatacenterId, Layout, LayoutId, PartitionId, Planted, Timestamp, VolumeId};

use super::{DEADLINE, LayoutExchange, Request, SharedLayouts};
use crate::local::Local;

const LAYOUTS_IN_REQUEST_MAX: usize = 16_384;

/// When a datacenter was last declared lost or forgotten, or zero.
///
/// # Errors
/// Why the local catalog can't be read.
pub fn last_forgotten(local: &Local) -> Result<Timestamp, String> {
    let view = local.meta.local_view(PartitionId::CATALOG).map_err(|error| error.to_string())?;
    let rows = queries::datacenters(&view).map_err(|error| error.to_string())?;
    Ok(rows.iter().filter(|row| !row.state.is_accepted()).map(|row| row.changed.timestamp).max().unwrap_or_default())
}

/// The remotes that have segments, by name.
pub fn tier_status(local: &Local) -> Vec<TierStatus> {
    let (mut sums, forgotten) = (BTreeMap::<String, TierStatus>::new(), last_forgotten(local).unwrap_or_default());
    for record in local.control.all_layouts().values() {
        for (placed, coding, place) in record.tiered() {
            let (sum, id) = (sums.entry(place.name.clone()).or_default(), placed.layout.id);
            sum.volumes += 1;
            sum.stored_bytes += coding.stored_bytes();
            sum.only_there_bytes += if id == record.released { coding.needle_bytes() } else { 0 };
            sum.damaged_segments += record.objects.damage.iter().filter(|it| it.id == id).count() as u64;
        }
        for retired in &record.objects.retired {
            let sum = sums.entry(retired.remote.clone()).or_default();
            sum.retired_bytes += retired.bytes;
            sum.unconfirmed_bytes += if record.objects.awaits_operator(retired, forgotten) { retired.bytes } else { 0 };
        }
    }
    sums.into_iter().map(|(remote, sum)| TierStatus { remote, ..sum }).collect()
}

impl SharedLayouts {
    /// The other datacenters that neither leave nor are lost.
    pub fn staying(&self) -> Vec<DatacenterId> {
        self.peers.sources().ids().into_iter().filter(|id| !self.is_departing(*id)).collect()
    }

    /// The other datacenters that are not lost.
    fn accepted(&self) -> Vec<DatacenterId> {
        self.peers.sources().ids().into_iter().filter(|id| self.local.state_of(*id).is_accepted()).collect()
    }

    /// Adopts the layouts of all other members, except `without` (members-keep-remote-layouts).
    ///
    /// # Errors
    /// Which datacenter has not sent its layouts.
    pub async fn catch_up(self: &Arc<Self>, without: Option<DatacenterId>) -> Result<(), String> {
        self.local.control.catch_up().await.map_err(|error| error.to_string())?;
        let mut ids = self.accepted();
        ids.retain(|id| {
            Some(*id) != without && !self.peers.is_given_up(*id) && self.local.state_of(*id) != DatacenterState::Joining
        });
        match LayoutExchange::new(self).round(ids).await?.first() {
            Some((id, reason)) => Err(format!("{} has not sent its layouts: {reason}", self.peers.name_of(*id))),
            None => Ok(()),
        }
    }

    /// The volumes of `owner` whose bytes are in a remote (forget-reads-layouts), each with the other datacenters that
    /// had a mirror at its upload.
    pub(crate) fn tiered_of(&self, owner: DatacenterId) -> Vec<(VolumeId, Coding, Vec<DatacenterId>)> {
        let records = self.local.control.all_layouts().into_values();
        let own = records.filter(|it| it.volume.datacenter() == owner && !Planted::ForgetIgnoresRemotes.is_enabled());
        let tiered = own.filter_map(|record| {
            let (placed, coding, _) = record.tiered().next_back()?;
            let mirrors = placed.layout.datacenters.iter().copied().filter(|id| *id != owner);
            Some((record.volume, coding.clone(), mirrors.collect()))
        });
        tiered.collect()
    }

    /// The key of a remote layout as another datacenter has it, resealed. A datacenter that was restored from an old
    /// disk may have its own copy under a retired version of the cluster key.
    pub async fn key_from_others(&self, volume: VolumeId, id: LayoutId) -> Option<Vec<u8>> {
        let (ids, request) = (self.accepted(), Request::Get(volume, id));
        let found = join_all(ids.iter().map(|other| self.request::<Option<Layout>>(*other, &request, DEADLINE))).await;
        found.into_iter().flatten().flatten().find_map(|it| self.layouts.resealed((volume, id), it.remote()?).ok())
    }

    pub(super) async fn used_here(
        &self,
        mut layouts: Vec<(VolumeId, LayoutId)>,
    ) -> Result<Vec<(VolumeId, LayoutId)>, String> {
        let control = &self.local.control;
        control.catch_up().await.map_err(|error| error.to_string())?;
        if self.local.rebuild().is_none() {
            layouts.retain(|(volume, id)| control.layouts(*volume).is_some_and(|record| record.layout(*id).is_some()));
        }
        Ok(layouts)
    }

    /// Those of `layouts` that any datacenter has. One that is being rebuilt counts as having all.
    ///
    /// # Errors
    /// A datacenter does not respond.
    pub async fn used(&self, layouts: Vec<(VolumeId, LayoutId)>) -> Result<BTreeSet<(VolumeId, LayoutId)>, String> {
        let (ids, mut lists) = (self.accepted(), Vec::new());
        for part in layouts.chunks(LAYOUTS_IN_REQUEST_MAX) {
            let request = Request::Uses(part.to_vec());
            lists.extend(join_all(ids.iter().map(|other| self.request(*other, &request, DEADLINE))).await);
        }
        lists.push(self.used_here(layouts).await);
        Ok(lists.into_iter().collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect())
    }

    pub(super) async fn confirm_deletes_here(&self, through: Timestamp) -> Result<(), String> {
        let control = &self.local.control;
        control.catch_up().await.map_err(|error| error.to_string())?;
        let records = control.all_layouts().into_values();
        let tiered = records.filter(|it| it.remote_places().next().is_some() || !it.objects.retired.is_empty());
        let changes = tiered.map(|record| (record.volume, LayoutChange::ConfirmDeletes { through })).collect();
        control.change_layouts(changes).await.map_err(|error| error.to_string())
    }

    /// Tells all datacenters that the forgotten ones no longer run, so that unused remote objects may be deleted.
    ///
    /// # Errors
    /// A datacenter has not stored that. The call may be repeated.
    pub async fn confirm_deletes(&self) -> Result<(), String> {
        let through = last_forgotten(&self.local)?;
        self.confirm_deletes_here(through).await?;
        let (ids, request) = (self.accepted(), Request::ConfirmDeletes(through));
        join_all(ids.iter().map(|other| self.request::<()>(*other, &request, DEADLINE))).await.into_iter().collect()
    }
}
