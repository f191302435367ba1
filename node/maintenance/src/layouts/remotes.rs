//! Looks after the segments in remotes (docs/design/tiers.md). Each node checks the segments that its reads suspect.
//! The leader of the control group also checks the damaged ones again, reseals keys, and deletes retired layouts.
//!
//! Invariant: an object is deleted only if a committed row has listed it as unused for the whole waiting time, and
//! every datacenter has just said again that it does not use it (remote-deletes-wait).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_coding::Layouts;
use meridian_control::{Control, LayoutChange};
use meridian_replication::{in_words, last_forgotten};
use meridian_types::{PlacedLayout, Planted, RetiredLayout, VolumeId};
use meridian_volume::SegmentName;
use meridian_workers::{Next, WorkError, Worker};
use tokio::time::Instant;

use super::Conversions;

const INTERVAL: Duration = Duration::from_secs(5);
/// How often the damaged segments are read again, and how many of them each time.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
const RECHECKED_MAX: usize = 64;
/// The most retired layouts that one request names.
const ASKED_AT_ONCE_MAX: usize = 256;

/// Checks a remote segment, and commits the result (count-what-exists). Returns the description of its damage.
///
/// # Errors
/// The remote or the control group does not respond.
pub(crate) async fn check_remote(
    control: &Control,
    layouts: &Layouts,
    placed: &PlacedLayout,
    index: u8,
) -> Result<Option<String>, String> {
    let (volume, id) = (placed.layout.volume, placed.layout.id);
    let (position, reason) = layouts.check_remote(placed, index).await?.unzip();
    if control.layouts(volume).is_some_and(|record| record.objects.damage_of(id, index) != position) {
        reason.iter().for_each(|reason| tracing::error!(%volume, reason, "a segment in a remote can't be read"));
        control
            .change_layouts(vec![(volume, LayoutChange::Damaged { id, index, position })])
            .await
            .map_err(in_words)?;
    }
    Ok(reason)
}

pub(super) struct RemoteKeeper {
    conversions: Arc<Conversions>,
    delete_after_ms: u64,
    rechecked: Instant,
    /// The damaged segment that was read last, unless that ended the list.
    last_rechecked: Option<SegmentName>,
}

impl Worker for RemoteKeeper {
    fn name(&self) -> String {
        "segments in remotes".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let mut outcomes = vec![self.check_suspects().await];
        if self.conversions.local.control.is_leader() {
            outcomes.extend([self.reseal().await, self.delete_retired().await]);
        }
        outcomes.into_iter().collect::<Result<(), String>>()?;
        Ok(Next::After(self.conversions.local.control.search_pause(INTERVAL)))
    }
}

impl RemoteKeeper {
    pub(super) fn new(conversions: &Arc<Conversions>, delete_after_ms: u64) -> Self {
        Self { conversions: Arc::clone(conversions), delete_after_ms, rechecked: Instant::now(), last_rechecked: None }
    }

    /// A remote that fails is not asked again in this call.
    async fn check_suspects(&mut self) -> Result<(), String> {
        let (control, layouts) = (&self.conversions.local.control, &self.conversions.layouts);
        let (mut names, mut failed) = (layouts.suspects(), BTreeMap::new());
        if control.is_leader() && self.rechecked.elapsed() >= RECHECK_INTERVAL {
            let mut damaged = BTreeSet::new();
            for (volume, record) in control.all_layouts() {
                damaged.extend(record.objects.damage.iter().map(|it| SegmentName {
                    volume,
                    layout: it.id,
                    index: it.index,
                }));
            }
            let next: Vec<_> =
                damaged.into_iter().filter(|it| Some(*it) > self.last_rechecked).take(RECHECKED_MAX).collect();
            (self.rechecked, self.last_rechecked) = (Instant::now(), next.get(RECHECKED_MAX - 1).copied());
            names.extend(next);
        }
        for SegmentName { volume, layout, index } in names {
            let Some(record) = control.layouts(volume) else { continue };
            let found = record.tiered().find(|(placed, ..)| placed.layout.id == layout);
            if let Some((placed, _, place)) = found.filter(|(.., place)| !failed.contains_key(&place.name))
                && let Err(reason) = check_remote(control, layouts, placed, index).await
            {
                failed.insert(place.name.clone(), reason);
            }
        }
        failed.into_values().next().map_or(Ok(()), Err)
    }

    async fn reseal(&self) -> Result<(), String> {
        let (Conversions { local, layouts, shared, .. }, mut outcome) = (&*self.conversions, Ok(()));
        for (volume, record) in local.control.all_layouts() {
            for (id, place) in record.remote_places().collect::<Vec<_>>() {
                let resealed = match layouts.resealed((volume, id), place) {
                    Err(reason) if outcome.is_ok() => shared.key_from_others(volume, id).await.ok_or(reason),
                    resealed => resealed,
                };
                match resealed {
                    Ok(sealed_key) if sealed_key == place.sealed_key => {}
                    Ok(sealed_key) => self.commit(volume, LayoutChange::Reseal { id, sealed_key }).await?,
                    Err(reason) => outcome = Err(format!("can't reseal the key of volume {volume}: {reason}")),
                }
            }
        }
        outcome
    }

    async fn commit(&self, volume: VolumeId, change: LayoutChange) -> Result<(), String> {
        self.conversions.local.control.change_layouts(vec![(volume, change)]).await.map_err(in_words)
    }

    async fn delete_retired(&self) -> Result<(), String> {
        let Conversions { local, layouts, shared, .. } = &*self.conversions;
        let mut records = local.control.all_layouts();
        records.retain(|_, record| !record.objects.retired.is_empty());
        if records.is_empty() || local.control.repairs().is_repair_paused() {
            return Ok(());
        }
        let (now, forgotten, is_hasty) =
            (local.clock.confirmed(), last_forgotten(local)?, Planted::RemoteDeletedAtOnce.is_enabled());
        let (mut due, mut failed) = (Vec::<(VolumeId, RetiredLayout)>::new(), BTreeMap::new());
        for (volume, record) in records {
            let is_due = |it: &&RetiredLayout| {
                let is_held =
                    record.objects.awaits_operator(it, forgotten) && !Planted::RemoteDeletedAfterForget.is_enabled();
                it.unused_since.is_none_or(|since| !is_held && now.ms_since(since) >= self.delete_after_ms)
            };
            due.extend(record.objects.retired.iter().filter(is_due).map(|it| (volume, it.clone())));
        }
        for part in due.chunks(ASKED_AT_ONCE_MAX) {
            let asked = part.iter().map(|(volume, it)| (*volume, it.id)).collect();
            let used = if is_hasty { BTreeSet::new() } else { shared.used(asked).await? };
            if last_forgotten(local)? != forgotten {
                break; // that datacenter may not have been asked
            }
            for (volume, retired @ RetiredLayout { id, remote, .. }) in part {
                let change = match (used.contains(&(*volume, *id)), retired.unused_since) {
                    (true, None) => continue,
                    (true, Some(_)) => LayoutChange::Unused { id: *id, since: None },
                    (false, None) if !is_hasty => {
                        LayoutChange::Unused { id: *id, since: Some(now.max(local.clock.wall())) }
                    }
                    (false, _) if failed.contains_key(remote) => continue,
                    (false, _) => match layouts.delete_remote(*volume, retired).await {
                        Ok(()) => LayoutChange::Deleted { id: *id },
                        Err(reason) => {
                            failed.insert(remote, reason);
                            continue;
                        }
                    },
                };
                self.commit(*volume, change).await?;
            }
        }
        failed.into_values().next().map_or(Ok(()), Err)
    }
}
