//! The backlog of the backups that this datacenter runs, as a part of its report.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use meridian_backup::{Backup, backups};
use meridian_index::{BackupBacklog, BucketRow, Having, queries, query};
use meridian_jobs::job_runner;
use meridian_types::{DatacenterId, PartitionId};

use crate::local::Local;
use crate::peers::Peers;

/// For each backup id: the number of requested comparisons that the datacenter knows of, and the backlog.
pub(crate) type Backlogs = BTreeMap<u64, (u32, BackupBacklog)>;

/// All backups, each with the datacenter that runs it.
pub(crate) fn configured(local: &Local, peers: &Peers) -> Vec<(BucketRow, Backup, DatacenterId)> {
    let Ok(view) = local.meta.local_view(PartitionId::CATALOG) else { return Vec::new() };
    let others: Vec<DatacenterId> = peers.other_datacenters().into_iter().map(|(id, _)| id).collect();
    let mut found = Vec::new();
    for bucket in &queries::buckets_with(&view, &Having::BACKUPS).unwrap_or_default() {
        for backup in backups(bucket) {
            let runner = job_runner(backup.datacenter, bucket, local.own(), &others);
            found.push((bucket.clone(), backup, runner));
        }
    }
    found
}

/// `Backlogs` as JSON. `None` if there are no backups, or if any partition can't be read.
pub(super) async fn backlogs(local: &Local, peers: &Peers) -> Option<String> {
    let own = configured(local, peers).into_iter().filter(|(.., runner)| *runner == local.own());
    let asked: Vec<_> = own.map(|(bucket, it, own)| query::BacklogOfBackup { scope: it.scope(&bucket, own) }).collect();
    asked.first()?;
    let partitions = local.meta.partitions().filter(|partition| !partition.is_catalog());
    let replies = try_join_all(partitions.map(|partition| local.meta.query(partition, asked.clone()))).await.ok()?;
    let sum =
        |position: usize| replies.iter().map(|it| it[position].clone()).fold(Default::default(), BackupBacklog::join);
    let sums = asked.iter().enumerate().map(|(position, it)| (it.scope.id, (it.scope.requests, sum(position))));
    serde_json::to_string(&sums.collect::<Backlogs>()).ok()
}
