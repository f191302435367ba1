//! Turns the records of dropped volumes into ranges of ids, so that the registry and the lists of volumes do not grow
//! with all volumes that ever were. The leader of the control group does this.
//!
//! Invariant: a volume joins a range only after every node of every other datacenter has reported, with all its disks,
//! that it has no file of it. A mirror that is longer than its dropped volume is kept, and needs the record's length.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use meridian_workers::WorkError;

use crate::local::Local;
use crate::peers::{FileRequest, Peers, REPORT_DEADLINE};

pub(super) const LOOK_INTERVAL: Duration = Duration::from_secs(30);

pub(super) async fn merge(local: Arc<Local>, peers: Arc<Peers>) -> Result<(), WorkError> {
    let mut volumes = if local.control.is_leader() { local.control.registry().mergeable() } else { Vec::new() };
    if volumes.is_empty() {
        return Ok(());
    }
    let requests = peers.sources().all().into_iter().map(async |source| {
        let has_response = peers.request_report(&source, REPORT_DEADLINE, FileRequest::Current).await;
        let (report, files) = peers.last_report(source.id()).filter(|_| has_response)?;
        files.filter(|_| report.nodes_live >= report.nodes_registered && !report.has_failed_disk)
    });
    let Some(lists) = join_all(requests).await.into_iter().collect::<Option<Vec<_>>>() else { return Ok(()) };
    volumes.retain(|volume| lists.iter().all(|files| !files.contains_key(&volume.get())));
    if !volumes.is_empty() {
        local.control.mirroring().merge_dropped(&volumes).await?;
        tracing::info!(volumes = volumes.len(), "dropped volumes have joined ranges of ids");
    }
    Ok(())
}
