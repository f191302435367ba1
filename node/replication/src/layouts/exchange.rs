//! The leader of the control group fetches the list of shared layouts from each other datacenter. It adopts later
//! layouts, and releases one that all of its datacenters have confirmed. A datacenter that was rebuilt, or restored
//! from an old disk, learns its layouts in the same way.
//!
//! Invariant: a layout is released only if each of its datacenters has confirmed it, or one of them has released it
//! (holder-checks-replacement). For whole files and remotes, those that are lost or leaving are not awaited. A remote
//! layout also waits until every member has its row (members-keep-remote-layouts).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::join_all;
use meridian_control::{LayoutChange, RegistryCursor};
use meridian_types::encoding::decode_message;
use meridian_types::{DatacenterId, Layout, LayoutId, LayoutRecord, VolumeId};
use meridian_wire::limits::PAGE_SIZE_MAX;
use meridian_wire::replication::{ListCursor, ListPage};
use meridian_workers::{Next, WorkError, Worker};
use parking_lot::MutexGuard;
use prost::Message;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{DEADLINE, Request, SharedLayouts, encode};
use crate::peers::numbered_list::{ListCopy, NumberedList, PAGES_MAX};

const INTERVAL: Duration = Duration::from_secs(1);
/// The time between two requests while no conversion is in progress here.
const CALM_INTERVAL: Duration = Duration::from_secs(10);
/// The same while this datacenter knows of no shared layout.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// The most layouts that are adopted with one command, so that the next ones are placed with these in view.
const ADOPTED_AT_ONCE_MAX: usize = 16;

/// The newest shared layout of a volume in one datacenter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    id: LayoutId,
    is_confirmed: bool,
    is_released: bool,
    is_dropped: bool,
    pending: Option<LayoutId>,
}

type List = BTreeMap<VolumeId, Entry>;

fn entry(record: &LayoutRecord) -> Option<Entry> {
    let pending = record.pending.as_ref().map(|it| it.layout.id).filter(|id| id.is_shared());
    let (id, is_confirmed, is_released) = match record.newest().filter(|newest| newest.layout.id.is_shared()) {
        Some(newest) => (newest.layout.id, newest.is_confirmed, newest.layout.id == record.released),
        // Layouts of one datacenter follow only released whole files.
        None => (LayoutId { shared: record.newest_id().shared, ..LayoutId::default() }, true, true),
    };
    let is_dropped = record.is_dropped;
    (id.shared > 0 || pending.is_some()).then_some(Entry { id, is_confirmed, is_released, is_dropped, pending })
}

/// The entries of this datacenter, as of a state of the registry.
#[derive(Default)]
pub(super) struct OwnList {
    registry: RegistryCursor,
    pub list: NumberedList,
    /// The volumes with a layout that is pending, or not released.
    converting: BTreeSet<VolumeId>,
}

impl SharedLayouts {
    /// The current entries of this datacenter, locked.
    pub(super) fn own_list(&self) -> MutexGuard<'_, OwnList> {
        let (mut own, registry) = (self.list.lock(), self.local.control.registry());
        let changed = registry.changed(&mut own.registry).unwrap_or_else(|| {
            let listed = own.list.rows().keys().filter_map(|volume| VolumeId::from_raw(*volume).ok());
            registry.layouts().keys().copied().chain(listed).collect()
        });
        for volume in changed {
            let entry = registry.layouts().get(&volume).and_then(|record| entry(record));
            match entry.is_some_and(|entry| entry.pending.is_some() || !entry.is_released) {
                true => own.converting.insert(volume),
                false => own.converting.remove(&volume),
            };
            own.list.set(volume.get(), entry.as_ref().map(encode));
        }
        own
    }

    /// Brings the copy of a datacenter's entries up to date, and returns them.
    async fn list_of(&self, datacenter: DatacenterId, copy: &mut ListCopy) -> Result<List, String> {
        for _ in 0..PAGES_MAX {
            let ListCursor { list, sequence, hash } = copy.cursor();
            let request = [encode(&Request::List(list, sequence, hash))];
            let page =
                self.post(datacenter, &request, (2 * PAGE_SIZE_MAX, DEADLINE)).await.map_err(|it| it.to_string())?;
            if copy.take(&ListPage::decode(page).map_err(|error| error.to_string())?).is_some() {
                let entry = |(volume, row): (&u32, &Bytes)| {
                    Some((VolumeId::from_raw(*volume).ok()?, decode_message(row).ok()?))
                };
                return copy
                    .rows()
                    .iter()
                    .map(entry)
                    .collect::<Option<_>>()
                    .ok_or_else(|| "a layout does not decode".to_owned());
            }
        }
        Err("the list of layouts does not end".to_owned())
    }
}

pub(crate) struct LayoutExchange {
    shared: Arc<SharedLayouts>,
    copies: BTreeMap<DatacenterId, ListCopy>,
    /// The list of each datacenter that has responded in this round.
    lists: BTreeMap<DatacenterId, List>,
    requested: Option<Instant>,
    /// For each volume, the last layout in which this datacenter had no part, and whether it had a copy then.
    foreign: BTreeMap<VolumeId, (LayoutId, bool)>,
}

impl Worker for LayoutExchange {
    fn name(&self) -> String {
        "layouts of other datacenters".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let control = &self.shared.local.control;
        if !control.is_leader() {
            (self.lists, self.requested) = Default::default();
            return Ok(Next::After(3 * INTERVAL));
        }
        let (is_converting, is_empty) = {
            let own = self.shared.own_list();
            (!own.converting.is_empty(), own.list.rows().is_empty())
        };
        let interval = match is_converting || self.shared.local.rebuild().is_some() {
            true => Duration::ZERO,
            false if is_empty => IDLE_INTERVAL,
            false => CALM_INTERVAL,
        };
        let interval = control.search_pause(interval);
        if self.requested.is_none_or(|at| at.elapsed() >= interval) {
            self.requested = Some(Instant::now());
            // A datacenter that does not respond is shown in the status already.
            self.round(self.shared.peers.sources().ids()).await?;
        }
        Ok(Next::After(INTERVAL))
    }
}

impl LayoutExchange {
    pub(crate) fn new(shared: &Arc<SharedLayouts>) -> Self {
        let (copies, lists, foreign) = Default::default();
        Self { shared: Arc::clone(shared), copies, lists, requested: None, foreign }
    }

    /// Asks the datacenters `ids`. Returns those that have not responded, with the reasons.
    pub(crate) async fn round(&mut self, ids: Vec<DatacenterId>) -> Result<Vec<(DatacenterId, String)>, String> {
        let (shared, mut silent) = (Arc::clone(&self.shared), Vec::new());
        let (control, before) = (&shared.local.control, shared.local.control.all_layouts());
        self.copies = ids.iter().map(|id| (*id, self.copies.remove(id).unwrap_or_default())).collect();
        let mut requests = Vec::new();
        for (id, copy) in &mut self.copies {
            requests.push(shared.list_of(*id, copy).map(move |response| (*id, response)));
        }
        self.lists.clear();
        for (id, response) in join_all(requests).await {
            match response {
                Ok(list) => _ = self.lists.insert(id, list),
                Err(reason) => silent.push((id, reason)),
            }
        }
        silent.extend(self.adopt().await?);
        let (mut changes, staying) = (Vec::new(), shared.staying());
        for (volume, record) in control.all_layouts().into_iter().filter(|(_, record)| !record.is_dropped) {
            let entry = |id: &DatacenterId| self.lists.get(id).and_then(|list| list.get(&volume));
            let owner = volume.datacenter();
            // Only a layout that was pending before the owner was asked can be missing from its list.
            let pending = before.get(&volume).filter(|it| it.converter.is_none()).and_then(|it| it.pending.as_ref());
            if let Some(id) = pending.map(|pending| pending.layout.id) {
                let is_wanted = entry(&owner).is_some_and(|it| it.pending == Some(id) || it.id == id);
                if shared.is_departing(owner) || (self.lists.contains_key(&owner) && !is_wanted) {
                    changes.push((volume, LayoutChange::Cancel { id }));
                }
            }
            let has_mirror =
                control.mirroring().mirror_node(volume).is_some() || shared.local.volumes.role(volume).is_some();
            if entry(&owner).is_some_and(|it| it.is_dropped) && !has_mirror {
                changes.push((volume, LayoutChange::Drop));
            }
            // Without a copy, this datacenter takes no part in a recall, and only learns of its end.
            let has_only_row = record.tiered().next().is_some() && !shared.local.has_copy(volume);
            let is_recalled = |it: &Entry| {
                it.is_released
                    && !it.is_dropped
                    && it.id > record.newest_id()
                    && self.foreign.get(&volume) == Some(&(it.id, false))
            };
            if has_only_row && ids.iter().filter_map(entry).any(is_recalled) {
                changes.push((volume, LayoutChange::Recalled { seen: record.newest_id() }));
            }
            let unreleased = record.newest().filter(|it| it.layout.id.is_shared() && it.layout.id != record.released);
            let Some(newest) = unreleased else { continue };
            let Layout { id, datacenters, coding, .. } = &newest.layout;
            let has = |other, what: fn(&Entry) -> bool| {
                entry(other).is_some_and(|it| it.id == *id && !it.is_dropped && what(it))
            };
            let is_remote = newest.layout.remote().is_some();
            let is_excused = |other: DatacenterId| {
                other == shared.local.own() || ((coding.is_none() || is_remote) && shared.is_departing(other))
            };
            let is_confirmed = datacenters.iter().all(|other| is_excused(*other) || has(other, |it| it.is_confirmed));
            let is_confirmed = is_confirmed && (!is_remote || staying.iter().all(|other| has(other, |_| true)));
            let is_released = ids.iter().any(|other| has(other, |it| it.is_released));
            if ((newest.is_confirmed || has_only_row) && (is_confirmed || is_released))
                || (is_released && coding.is_some())
            {
                changes.push((volume, LayoutChange::Release { id: *id }));
            }
        }
        control.change_layouts(changes).await.map_err(|error| error.to_string())?;
        Ok(silent)
    }

    /// Adopts the layouts that are later than those here. Returns the datacenters from which one could not be taken.
    async fn adopt(&mut self) -> Result<Vec<(DatacenterId, String)>, String> {
        let shared = &Arc::clone(&self.shared);
        let control = &shared.local.control;
        let mut later = BTreeMap::<VolumeId, (LayoutId, DatacenterId)>::new();
        for (source, list) in &self.lists {
            for (volume, entry) in list.iter().filter(|(_, entry)| !entry.is_dropped && entry.id.shared > 0) {
                let is_later = control.layouts(*volume).is_none_or(|it| !it.is_dropped && it.newest_id() < entry.id);
                let is_foreign = self.foreign.get(volume) == Some(&(entry.id, shared.local.has_copy(*volume)));
                let is_later = is_later && !is_foreign;
                // Only the layout itself shows whether it is remote, and thus concerns every member.
                if is_later
                    && (entry.id.random != 0 || self.concerns(*volume))
                    && later.get(volume).is_none_or(|(id, _)| *id < entry.id)
                {
                    later.insert(*volume, (entry.id, *source));
                }
            }
        }
        let (later, mut failed) = (later.into_iter().collect::<Vec<_>>(), Vec::new());
        for part in later.chunks(ADOPTED_AT_ONCE_MAX) {
            let fetch = async |(volume, (id, source)): &(VolumeId, (LayoutId, DatacenterId))| {
                let layout = shared.request::<Option<Layout>>(*source, &Request::Get(*volume, *id), DEADLINE).await?;
                let has_copy = shared.local.has_copy(*volume);
                // The source may have coded its own copy since, and then no longer keeps the layout of whole files.
                let files = || Layout {
                    volume: *volume,
                    id: *id,
                    datacenters: [*source].into_iter().chain(has_copy.then_some(shared.local.own())).collect(),
                    coding: None,
                };
                let mut layout = layout.or_else(|| (id.random == 0).then(files)).ok_or("a layout has just changed")?;
                if let Some(place) = layout.coding.as_mut().and_then(|coding| coding.remote.as_mut()) {
                    // Its version of the cluster key may be about to be retired.
                    place.sealed_key = shared.layouts.resealed((*volume, *id), place)?;
                }
                Ok::<_, String>(layout)
            };
            let mut changes = Vec::new();
            for ((volume, (_, source)), layout) in part.iter().zip(join_all(part.iter().map(fetch)).await) {
                let Ok(layout) = layout.map_err(|reason| failed.push((*source, reason))) else { continue };
                let is_tiered = control.layouts(*volume).is_some_and(|record| record.tiered().next().is_some());
                let has_part = match &layout.coding {
                    Some(coding) if coding.remote.is_some() => true,
                    // A mirror may have been added since the upload.
                    None if is_tiered => shared.local.has_copy(*volume),
                    _ => layout.datacenters.contains(&shared.local.own()),
                };
                if !has_part {
                    self.foreign.insert(*volume, (layout.id, shared.local.has_copy(*volume)));
                } else if (layout.remote().is_some() || self.concerns(*volume))
                    && let Some(nodes) = shared.place(&layout)
                {
                    changes.push((layout.volume, LayoutChange::Adopt { layout, nodes }));
                }
            }
            control.change_layouts(changes).await.map_err(|error| error.to_string())?;
        }
        Ok(failed)
    }

    /// Whether this datacenter has or had a copy of the volume. While it is rebuilt, it does not know yet.
    fn concerns(&self, volume: VolumeId) -> bool {
        let local = &self.shared.local;
        local.has_copy(volume) || local.control.layouts(volume).is_some() || local.rebuild().is_some()
    }
}
