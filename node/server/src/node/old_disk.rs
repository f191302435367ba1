//! A running node learns from another datacenter that its disk is an old copy (rollback-detected).
//!
//! Invariant (`unconfirmed-sends-nothing`): if the only node of a datacenter has written on an old copy, no other
//! datacenter ever gets these writes. They have positions and offsets that are already in use there.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use meridian_index::queries;
use meridian_replication::{Local, Replication};
use meridian_types::{Timestamp, VolumeId};
use meridian_volume::VOLUME_HEADER_SIZE;
use parking_lot::Mutex;

use crate::identity::{Identity, IdentityError};
use crate::node::founding::Founding;
use crate::node::recovery::Signal;

/// How long the writes that already have their stamps may take to be stored.
const WRITES_WAIT: Duration = Duration::from_secs(5);

/// Sets `restart` if the next start takes back what the disk has lost. Call this before clients are served.
pub(super) fn watch(
    replication: Replication,
    identity: Arc<Mutex<Identity>>,
    founding: Founding,
    restart: Signal,
) -> impl Future<Output = ()> {
    let unconfirmed = identity.lock().unconfirmed().map(|bound| (bound, own_lengths(&replication.local)));
    async move {
        match judge(&replication, &identity, founding, unconfirmed).await {
            Ok(true) => _ = restart.send_replace(true),
            Ok(false) => {}
            Err(error) => tracing::error!(%error, "can't record whether this disk is an old copy; restart the node"),
        }
    }
}

/// Returns only if the disk is an old copy, with true if the node can be renewed.
async fn judge(
    Replication { local, lanes, peers, .. }: &Replication,
    identity: &Arc<Mutex<Identity>>,
    founding: Founding,
    unconfirmed: Option<(Timestamp, BTreeMap<VolumeId, u64>)>,
) -> Result<bool> {
    if local.config.is_assumed_new {
        let report = lanes.first_report().await;
        let is_second_store = move || -> Result<bool> {
            let is_second = report.remembered.is_some() && founding.disprove(report.applied_through)?;
            founding.confirm().map(|()| is_second)
        };
        if meridian_env::spawn_blocking(is_second_store).await?? {
            return Ok(true);
        }
        if unconfirmed.is_none() {
            local.set_disk_current(true);
        }
    }
    if let Some((bound, lengths)) = unconfirmed {
        let report = lanes.first_report().await;
        if identity.lock().has_missed(&report, bound) && peers.siblings().is_empty() {
            local.clock.forbid();
            // The node may stop during the wait, and then reach a datacenter that knows less.
            record(identity, Identity::diverged).await?;
            local.set_disk_current(false);
            tokio::time::sleep(WRITES_WAIT).await;
            if identity.lock().was_unconfirmed() || own_lengths(local) != lengths || may_have_logged(local, bound) {
                tracing::error!(
                    "this node's disk went back in time, and has accepted writes since. It serves reads only. Copy \
                     those objects to another datacenter, and start the node with an empty data directory"
                );
                return Ok(false);
            }
            return record(identity, move |identity| identity.went_back_as_reported(&report)).await.map(|()| true);
        }
        record(identity, Identity::confirm_disk).await?;
        local.set_disk_current(true);
    }
    let remembered = lanes.disk_went_back().await;
    record(identity, move |identity| identity.went_back(remembered)).await?;
    if !peers.siblings().is_empty() {
        tracing::error!("this node's disk went back in time; put back its newest disk, or replace the node");
    }
    Ok(peers.siblings().is_empty())
}

async fn record(
    identity: &Arc<Mutex<Identity>>,
    change: impl FnOnce(&mut Identity) -> Result<(), IdentityError> + Send + 'static,
) -> Result<()> {
    let identity = Arc::clone(identity);
    Ok(meridian_env::spawn_blocking(move || change(&mut identity.lock())).await??)
}

/// The lengths of this datacenter's volumes that are not empty.
pub(super) fn own_lengths(local: &Local) -> BTreeMap<VolumeId, u64> {
    let sealed = local.volumes.sealed_lengths().into_iter().map(|(volume, ..)| volume);
    let own = sealed.chain(local.volumes.growing_lengths().into_keys()).filter(|it| it.datacenter() == local.own());
    let lengths = own.filter_map(|volume| Some((volume, local.volumes.state(volume)?.durable)));
    lengths.filter(|(_, length)| *length > VOLUME_HEADER_SIZE).collect()
}

/// Whether a log of this datacenter may have an entry that is stamped after `bound`.
fn may_have_logged(local: &Local, bound: Timestamp) -> bool {
    let is_older = |partition| {
        let view = local.meta.local_view(partition).ok()?;
        let head = queries::log_head(&view, local.own()).ok()?.position;
        let last = queries::entry_stamp_at(&view, local.own(), head.into()).ok()?;
        Some(last.is_none_or(|stamp| stamp.timestamp <= bound))
    };
    !local.meta.partitions().all(|partition| is_older(partition) == Some(true))
}
