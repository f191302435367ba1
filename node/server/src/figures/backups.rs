//! The backlog of all backups in `/metrics`, in the partitions that this node leads.

use meridian_backup::backups;
use meridian_index::query::{BacklogOfBackup, Query};
use meridian_index::{BackupBacklog, Having, IndexError, all_backup_progress, queries};
use meridian_partitions::Meta;
use meridian_rest::NodeMetrics;
use meridian_types::{DatacenterId, PartitionId, Timestamp};
use metrics::Label;

pub fn show(metrics: &NodeMetrics, meta: &Meta, own: DatacenterId, now: Timestamp) {
    let backlogs = match meridian_env::block_in_place(|| led_backlogs(meta, own)) {
        Ok(backlogs) => backlogs,
        Err(error) => return tracing::error!(%error, "the backlog of backups can't be read"),
    };
    let oldest_ms = backlogs.iter().filter_map(|it| it.oldest_ms).filter(|ms| *ms > 0).min();
    let lag_ms = oldest_ms.map_or(0, |ms| now.unix_ms().saturating_sub(ms));
    let sum = backlogs.into_iter().fold(BackupBacklog::default(), BackupBacklog::join);
    for (state, count) in ["waiting", "failed", "doubtful", "skipped", "escaped", "missed"].into_iter().zip(sum.counts)
    {
        metrics.gauge("meridian_backup_keys", vec![Label::new("state", state)]).set(count as f64);
    }
    metrics.gauge("meridian_backup_backlog_bytes", Vec::new()).set(sum.bytes as f64);
    metrics.gauge("meridian_backup_lag_seconds", Vec::new()).set(lag_ms as f64 / 1000.0);
    metrics.gauge("meridian_backup_failing", Vec::new()).set(f64::from(sum.problem.is_some()));
}

fn led_backlogs(meta: &Meta, own: DatacenterId) -> Result<Vec<BackupBacklog>, IndexError> {
    let buckets = meta
        .local_view(PartitionId::CATALOG)
        .map_or(Ok(Vec::new()), |view| queries::buckets_with(&view, &Having::BACKUPS))?;
    let scopes = buckets.iter().flat_map(|bucket| backups(bucket).into_iter().map(move |it| it.scope(bucket, own)));
    let (asked, mut found): (Vec<_>, _) = (scopes.map(|scope| BacklogOfBackup { scope }).collect(), Vec::new());
    let led = meta.partitions().filter(|partition| !partition.is_catalog() && meta.serving(*partition));
    for view in led.filter_map(|partition| meta.local_view(partition).ok()) {
        let running = all_backup_progress(&view)?;
        for query in asked.iter().filter(|it| running.contains_key(&it.scope.id)) {
            found.push(query.run(&view)?);
        }
    }
    Ok(found)
}
