//! How far replication has progressed, in both directions, and waits for that progress.

mod all_voters;
mod closing;
mod lags;
mod pacing;
mod rates;
mod sibling_volumes;
mod stable;
mod volume_changes;
mod waits;
mod watermarks;

pub use all_voters::AllVoters;
pub(crate) use closing::{Closing, PeriodicClosing};
pub use lags::Lags;
pub(crate) use pacing::Pacing;
pub(crate) use rates::MinuteCount;
pub(crate) use sibling_volumes::SiblingVolumes;
pub use stable::Stable;
pub(crate) use volume_changes::VolumeChanges;
pub(crate) use waits::NOT_CLOSED;
pub use waits::Waits;
pub(crate) use watermarks::{Watermarks, link_state};

use std::sync::Arc;

use meridian_volume::GrowingFiles;

use crate::local::Local;
use crate::peers::Peers;

/// The parts that track progress. Each uses only those before it.
#[derive(Clone)]
pub struct Progress {
    pub(crate) changes: Arc<VolumeChanges>,
    pub lags: Arc<Lags>,
    pub(crate) pacing: Arc<Pacing>,
    pub(crate) closing: Arc<Closing>,
    pub(crate) watermarks: Arc<Watermarks>,
    pub stable: Arc<Stable>,
    pub all_voters: Arc<AllVoters>,
    pub waits: Arc<Waits>,
}

impl Progress {
    pub(crate) fn new(local: &Arc<Local>, peers: &Arc<Peers>, files: GrowingFiles) -> Self {
        let changes = Arc::new(VolumeChanges::new());
        let lags = Lags::new(local, peers, &changes);
        let pacing = Arc::new(Pacing::new(local.config.limits.batch_delay));
        let closing = Closing::new(local, peers, &changes, &lags, &pacing, files);
        let watermarks = Watermarks::new(local, peers);
        let waits = Waits::new(local, peers, &closing, &watermarks);
        let stable = Stable::new(local, peers);
        let all_voters = AllVoters::new(local, &stable);
        Self { changes, lags, pacing, closing, watermarks, stable, all_voters, waits }
    }
}
