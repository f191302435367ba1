//! The leader of the control group fetches the list of shared layouts from each other datacenter. It adopts later
//! layouts, and releases one that all of its datacenters have confirmed. A datacenter that was rebuilt, or restored
//! from an old disk, learns its layouts in the same way.
//!
//! Invariant: a layout is released only if each of its datacenters has confirmed it, or one of them has released it
//! (holder-checks-replacement). For whole files, those that are lost or leaving are not awaited.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use meridian_control::{Control, LayoutChange};
use meridian_types::{DatacenterId, LAYOUTS_LEVEL, Layout, LayoutId, LayoutRecord, VolumeId};
use meridian_workers::{Next, WorkError, Worker};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{DEADLINE, Request, SharedLayouts, encode};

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

/// The response to `Request::List`.
pub(super) fn listing(control: &Control, known: u64) -> (u64, Option<List>) {
    let list: List = control.all_layouts().iter().filter_map(|(volume, it)| Some((*volume, entry(it)?))).collect();
    let token = xxhash_rust::xxh3::xxh3_64(&encode(&list)) | 1;
    (token, (token != known).then_some(list))
}

pub(crate) struct LayoutExchange {
    shared: Arc<SharedLayouts>,
    /// The last list of each datacenter, with its token.
    lists: BTreeMap<DatacenterId, (u64, List)>,
    requested: Option<Instant>,
    /// For each volume, the last layout in which this datacenter had no part.
    foreign: BTreeMap<VolumeId, LayoutId>,
}

impl Worker for LayoutExchange {
    fn name(&self) -> String {
        "layouts of other datacenters".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let control = &self.shared.local.control;
        if !control.is_leader() || control.feature_level() < LAYOUTS_LEVEL {
            (self.lists, self.requested) = Default::default();
            return Ok(Next::After(3 * INTERVAL));
        }
        let own: Vec<Entry> = control.all_layouts().values().filter_map(|record| entry(record)).collect();
        let interval = match own.iter().any(|entry| entry.pending.is_some() || !entry.is_released) {
            true => Duration::ZERO,
            false if self.shared.local.rebuild().is_some() => Duration::ZERO,
            false if own.is_empty() => IDLE_INTERVAL,
            false => CALM_INTERVAL,
        };
        if self.requested.is_none_or(|at| at.elapsed() >= interval) {
            self.requested = Some(Instant::now());
            // A datacenter that does not respond is shown in the status already.
            self.round().await?;
        }
        Ok(Next::After(INTERVAL))
    }
}

impl LayoutExchange {
    pub(crate) fn new(shared: &Arc<SharedLayouts>) -> Self {
        Self { shared: Arc::clone(shared), lists: BTreeMap::new(), requested: None, foreign: BTreeMap::new() }
    }

    /// Returns the datacenters that have not responded, with the reasons.
    pub(crate) async fn round(&mut self) -> Result<Vec<(DatacenterId, String)>, String> {
        let (shared, mut silent) = (Arc::clone(&self.shared), Vec::new());
        let (control, before) = (&shared.local.control, shared.local.control.all_layouts());
        let ids = shared.peers.sources().ids();
        let requests = ids.iter().map(async |id| {
            let known = self.lists.get(id).map_or(0, |(token, _)| *token);
            shared.request::<(u64, Option<List>)>(*id, &Request::List { known }, DEADLINE).await
        });
        for (id, response) in ids.iter().zip(join_all(requests).await) {
            match response {
                Ok((token, list)) => self.lists.extend(list.map(|list| (*id, (token, list)))),
                Err(reason) => silent.push((*id, reason)),
            }
        }
        self.lists.retain(|id, _| ids.contains(id) && silent.iter().all(|(other, _)| other != id));
        self.adopt().await?;
        let mut changes = Vec::new();
        for (volume, record) in control.all_layouts().into_iter().filter(|(_, record)| !record.is_dropped) {
            let entry = |id: &DatacenterId| self.lists.get(id).and_then(|(_, list)| list.get(&volume));
            let owner = volume.datacenter();
            // Only a layout that was pending before the owner was asked can be missing from its list.
            let pending = before.get(&volume).filter(|it| it.converter.is_none()).and_then(|it| it.pending.as_ref());
            if let Some(id) = pending.map(|pending| pending.layout.id) {
                let is_wanted = entry(&owner).is_some_and(|it| it.pending == Some(id) || it.id == id);
                if shared.is_departing(owner) || (self.lists.contains_key(&owner) && !is_wanted) {
                    changes.push((volume, LayoutChange::Cancel { id }));
                }
            }
            let has_mirror = control.mirror_node(volume).is_some() || shared.local.volumes.role(volume).is_some();
            if entry(&owner).is_some_and(|it| it.is_dropped) && !has_mirror {
                changes.push((volume, LayoutChange::Drop));
            }
            let unreleased = record.newest().filter(|it| it.layout.id.is_shared() && it.layout.id != record.released);
            let Some(newest) = unreleased else { continue };
            let Layout { id, datacenters, coding, .. } = &newest.layout;
            let has = |other, what: fn(&Entry) -> bool| {
                entry(other).is_some_and(|it| it.id == *id && !it.is_dropped && what(it))
            };
            let is_excused =
                |other: DatacenterId| other == shared.local.own() || (coding.is_none() && shared.is_departing(other));
            let is_confirmed = datacenters.iter().all(|other| is_excused(*other) || has(other, |it| it.is_confirmed));
            let is_released = ids.iter().any(|other| has(other, |it| it.is_released));
            if (newest.is_confirmed && (is_confirmed || is_released)) || (is_released && coding.is_some()) {
                changes.push((volume, LayoutChange::Release { id: *id }));
            }
        }
        control.change_layouts(changes).await.map_err(|error| error.to_string())?;
        Ok(silent)
    }

    /// Adopts the layouts that are later than those here.
    async fn adopt(&mut self) -> Result<(), String> {
        let shared = &Arc::clone(&self.shared);
        let control = &shared.local.control;
        let mut later = BTreeMap::<VolumeId, (LayoutId, DatacenterId)>::new();
        for (source, (_, list)) in &self.lists {
            for (volume, entry) in list.iter().filter(|(_, entry)| !entry.is_dropped && entry.id.shared > 0) {
                let is_later = control.layouts(*volume).is_none_or(|it| !it.is_dropped && it.newest_id() < entry.id);
                let is_later = is_later && self.foreign.get(volume) != Some(&entry.id);
                if is_later && self.concerns(*volume) && later.get(volume).is_none_or(|(id, _)| *id < entry.id) {
                    later.insert(*volume, (entry.id, *source));
                }
            }
        }
        let later: Vec<_> = later.into_iter().collect();
        for part in later.chunks(ADOPTED_AT_ONCE_MAX) {
            let fetch = async |(volume, (id, source)): &(VolumeId, (LayoutId, DatacenterId))| {
                let layout =
                    shared.request::<Option<Layout>>(*source, &Request::Get(*volume, *id), DEADLINE).await.ok()?;
                // The source may have coded its own copy since, and then no longer keeps the layout of whole files.
                let files = || Layout {
                    volume: *volume,
                    id: *id,
                    datacenters: vec![shared.local.own(), *source],
                    coding: None,
                };
                layout.or_else(|| (id.random == 0).then(files))
            };
            let mut changes = Vec::new();
            for layout in join_all(part.iter().map(fetch)).await.into_iter().flatten() {
                if !layout.datacenters.contains(&shared.local.own()) {
                    self.foreign.insert(layout.volume, layout.id);
                } else if let Some(nodes) = shared.place(&layout) {
                    changes.push((layout.volume, LayoutChange::Adopt { layout, nodes }));
                }
            }
            control.change_layouts(changes).await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Whether this datacenter has or had a copy of the volume. While it is rebuilt, it does not know yet.
    fn concerns(&self, volume: VolumeId) -> bool {
        let local = &self.shared.local;
        let has_copy = local.control.mirror_node(volume).is_some() || local.volumes.role(volume).is_some();
        has_copy
            || volume.datacenter() == local.own()
            || local.control.layouts(volume).is_some()
            || local.rebuild().is_some()
    }
}
