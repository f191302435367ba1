//! The past of buckets: moments, windows, snapshots and their schedules (docs/design/snapshots.md), forks
//! (docs/design/forks.md) and restores (docs/design/restores.md).
//!
//! `history` reads the past and changes the holds that keep it. `base` shows it to the operations on objects, and
//! `restores` writes it back. The rows and their rules are in `meridian-index`.

mod base;
mod fork_holds;
mod history;
mod restores;

use std::sync::Arc;

use meridian_control::Control;
use meridian_index::BaseKind;
use meridian_object::Objects;
use meridian_workers::Workers;

pub use fork_holds::ForkJobs;
pub use history::History;
pub use history::forks::NewFork;
pub use history::moments::{Past, compact_form, compact_time, parse_time};
pub use history::schedules::ScheduleJobs;
pub use restores::Restores;
pub use restores::worker::RestoreJobs;

/// Connects history to the object layer, and starts its workers. Call it once, before the first request.
pub fn start(objects: &Objects, control: Control, workers: &Workers) {
    let history = History::attach(objects.buckets(), control, objects.read_grace());
    objects.set_base(BaseKind::History, Arc::new(base::HistoryBase));
    workers.spawn(history::schedules::Schedules(history.clone()));
    workers.spawn(history::held_space::HistoryScans(history));
    restores::worker::start(Restores::new(objects), workers);
    workers.spawn(fork_holds::ForkHolds::new(objects));
}
