//! Derives the watermarks of the datacenter from the reports of its nodes. A watermark is the timestamp up to which
//! this datacenter has all changes of another datacenter, the source. This module is part of the control group's state
//! machine and does no I/O.
//!
//! Each source datacenter has two watermarks. The leader of each partition, including the catalog (which stores buckets
//! and users), reports how far it has applied the source's changes. The metadata watermark, W_meta, is the minimum of
//! these timestamps. The data watermark, W_data, is the minimum of W_meta and the progress of each node that holds
//! mirrors of the source. A node's progress is the timestamp up to which its mirrors have the source's bytes.
//!
//! Invariants (closed-before-watermark):
//! - The progress of a partition, or of a node with mirrors, counts as zero until its first report.
//! - Both watermarks only move forward.
//! - A node's progress never exceeds the timestamp up to which it knows all volumes of the source. A volume whose
//!   mirror is not assigned to a node yet counts as having zero progress. So a node's report can't advance W_data past
//!   the bytes of a volume that the node does not know yet. The same holds if the volume's mirror is assigned to
//!   another node while the report is in transit.

use meridian_index::kv::Overlay;
use meridian_types::{NodeId, PartitionId, Timestamp};

use super::records::{
    Applied, NodeProgress, NodeReport, Row, RowError, WatermarkReport, applied_key, progress_key, progress_prefix,
    watermark_key,
};

/// Merges a node's progress report for one source datacenter into the stored rows.
pub(crate) fn take_report(
    view: &mut Overlay<'_>,
    node: NodeId,
    partitions: u16,
    report: NodeReport,
) -> Result<(), RowError> {
    let NodeReport { source, applied: reported, data, reported_at, parked, held, moves } = report;
    let mut applied = match Row::read(view, &applied_key(source))? {
        Some(Row::Applied(applied)) => applied,
        _ => Applied { source, partitions: Default::default() },
    };
    for (partition, through) in reported {
        let known = applied.partitions.entry(partition).or_insert(Timestamp::ZERO);
        *known = (*known).max(through);
    }
    let known = match Row::read(view, &progress_key(source, node))? {
        Some(Row::Progress(known)) => Some(known),
        _ => None,
    };
    // The progress of a node without mirrors is not stored. A stored value would hold W_data back after the node is
    // gone. `moves` counts how often mirrors were moved to the node. Such a move resets the node's progress, so the
    // progress in a report from before the last move is ignored.
    let (data, moves) = match &known {
        None => (data, 0),
        Some(known) if moves < known.moves => (known.data, known.moves), // the report predates the last move
        Some(known) => (known.data.max(data), known.moves),
    };
    let own = NodeProgress { source, node, data, parked, held, moves };
    let [prefix, id] = progress_prefix(source);
    let mut all = vec![own.clone()];
    for row in Row::read_between(view, &[prefix, id], &[prefix, id + 1])? {
        if let Row::Progress(progress) = row
            && progress.node != node
        {
            all.push(progress);
        }
    }

    let every = (0..partitions).map(PartitionId).chain([PartitionId::CATALOG]);
    let through = |partition| applied.partitions.get(&partition).copied().unwrap_or(Timestamp::ZERO);
    let meta = every.map(through).min().unwrap_or(Timestamp::ZERO);
    let data = all.iter().map(|progress| progress.data).fold(meta, Timestamp::min);
    let watermark = match Row::read(view, &watermark_key(source))? {
        Some(Row::Watermark(known)) => known,
        _ => WatermarkReport {
            source,
            meta: Timestamp::ZERO,
            data: Timestamp::ZERO,
            reported_at: Timestamp::ZERO,
            parked: 0,
            held: None,
        },
    };
    let watermark = WatermarkReport {
        source,
        meta: watermark.meta.max(meta),
        data: watermark.data.max(data),
        reported_at: watermark.reported_at.max(reported_at),
        parked: all.iter().map(|progress| progress.parked).sum(),
        held: all.iter().find_map(|progress| progress.held.clone()),
    };
    let mut put = |row: Row| view.put(row.key(), row.encode());
    put(Row::Applied(applied));
    if known.is_some() {
        put(Row::Progress(own));
    }
    put(Row::Watermark(watermark));
    Ok(())
}
