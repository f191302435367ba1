//! Asks the other datacenters what they have of the logs and volumes that this one may have lost.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};
use meridian_replication::{KeptLog, KeptVolumes, OwnLogs};
use meridian_replicator::LogHead;
use meridian_types::{DatacenterId, PartitionId};

use super::survivor::ReplicaState;
use super::{name_of, patiently};
use crate::UsageError;

/// The logs that a replica needs next are trimmed everywhere.
#[derive(Debug, thiserror::Error)]
#[error("the changes that are missing here are no longer in the logs of {0}")]
pub(super) struct TooFarBehind(String);

/// The other datacenters.
pub(super) struct Others {
    pub own: DatacenterId,
    pub logs: OwnLogs,
    /// Those that must respond, with their names.
    pub asked: Vec<(DatacenterId, String)>,
}

/// What the other datacenters have.
#[derive(Default)]
pub(super) struct Elsewhere {
    /// The number of entries by which their copies of a log are longer.
    pub missing: BTreeMap<PartitionId, u64>,
    pub volumes: BTreeMap<DatacenterId, KeptVolumes>,
    pub problems: BTreeSet<String>,
}

impl Others {
    /// # Errors
    /// `UsageError` if `without` names no other datacenter.
    pub fn new(own: DatacenterId, logs: OwnLogs, without: &[String]) -> Result<Self> {
        let mut asked: Vec<(DatacenterId, String)> =
            logs.datacenters().map(|(id, name)| (id, name.to_string())).collect();
        if let Some(unknown) = without.iter().find(|name| !asked.iter().any(|(_, known)| known == *name)) {
            bail!(UsageError(format!("--without {unknown}: there is no such other datacenter")));
        }
        asked.retain(|(_, name)| !without.contains(name));
        Ok(Self { own, logs, asked })
    }

    /// Compares the replicas from which partitions would restart with the other datacenters.
    ///
    /// # Errors
    /// `TooFarBehind`; a datacenter does not respond.
    pub async fn compare(&self, replicas: &BTreeMap<PartitionId, &ReplicaState>) -> Result<Elsewhere> {
        let (mut found, mut longer) = (Elsewhere::default(), Vec::new());
        let heads = |origin: DatacenterId| -> BTreeMap<PartitionId, LogHead> {
            replicas.iter().filter_map(|(partition, replica)| Some((*partition, *replica.logs.get(&origin)?))).collect()
        };
        for (datacenter, name) in &self.asked {
            for origin in [self.own, *datacenter] {
                // Query one partition at a time, because a response for many partitions would be truncated.
                for (partition, head) in heads(origin) {
                    let Some(log) = self.behind(*datacenter, name, partition, head).await? else { continue };
                    longer.extend(LongerLog::new(origin, name, &log));
                    if origin == self.own {
                        let count = found.missing.entry(partition).or_default();
                        *count = (*count).max(log.missing);
                        let reason = if log.is_trimmed { None } else { log.batch.err() };
                        found.problems.extend(reason.map(|reason| problem(partition, name, &reason)));
                    }
                }
            }
            let volumes = patiently(|| self.logs.volumes(*datacenter)).await;
            found.volumes.insert(*datacenter, volumes.map_err(|reason| unreachable(name, &reason))?);
        }
        // A datacenter in `--without` may still respond. No entries are fetched from it, but if it has trimmed entries
        // that are needed here, replication with it would stop for good.
        let skipped: Vec<_> = self.logs.datacenters().filter(|(id, _)| !found.volumes.contains_key(id)).collect();
        for (datacenter, name) in skipped {
            found.problems.insert(format!(
                "{name} was not asked. If it has changes that are missing here, it accepts no new ones from here until \
                 one of the two datacenters is rebuilt: see docs/troubleshooting.md"
            ));
            for origin in [self.own, datacenter] {
                let Ok(logs) = self.logs.behind(datacenter, &heads(origin)).await else { break };
                let trimmed = logs.iter().filter(|log| log.is_trimmed);
                longer.extend(trimmed.filter_map(|log| LongerLog::new(origin, name.as_str(), log)));
            }
        }
        check_continued(&longer).map(|()| found)
    }

    /// The next entries after `head` that a datacenter has.
    pub async fn behind(
        &self,
        datacenter: DatacenterId,
        name: &str,
        partition: PartitionId,
        head: LogHead,
    ) -> Result<Option<KeptLog>> {
        let heads = BTreeMap::from([(partition, head)]);
        let response = patiently(|| self.logs.behind(datacenter, &heads)).await;
        Ok(response.map_err(|reason| unreachable(name, &reason))?.pop())
    }
}

/// A log for which another datacenter has applied more entries than this node.
struct LongerLog {
    origin: DatacenterId,
    partition: PartitionId,
    /// The name of the datacenter that has applied more entries.
    holder: String,
    /// Whether `holder` has already trimmed the entries that this node needs next.
    is_trimmed: bool,
}

impl LongerLog {
    /// Returns `None` if the log in the datacenter `holder` has diverged from the log on this node.
    fn new(origin: DatacenterId, holder: &str, log: &KeptLog) -> Option<Self> {
        let (partition, is_trimmed) = (log.partition, log.is_trimmed);
        let is_continued = is_trimmed || log.batch.is_ok();
        is_continued.then(|| Self { origin, partition, holder: holder.to_owned(), is_trimmed })
    }
}

/// Fails if this node needs the next entries of a log and no datacenter can supply them.
///
/// It is enough that one datacenter (the supplier) has the next entries. An entry is trimmed only after all datacenters
/// have applied it (`trim-the-released`). The supplier has therefore applied every entry that another datacenter has
/// trimmed. Any entries that the supplier does not have are still in the logs of the other datacenters, so no gap
/// remains.
fn check_continued(logs: &[LongerLog]) -> Result<()> {
    let given: BTreeSet<(DatacenterId, PartitionId)> =
        logs.iter().filter(|log| !log.is_trimmed).map(|log| (log.origin, log.partition)).collect();
    let mut gaps: BTreeMap<&str, BTreeSet<PartitionId>> = BTreeMap::new();
    for log in logs.iter().filter(|log| log.is_trimmed && !given.contains(&(log.origin, log.partition))) {
        gaps.entry(log.holder.as_str()).or_default().insert(log.partition);
    }
    if gaps.is_empty() {
        return Ok(());
    }
    let gaps = gaps.into_iter().map(|(holder, partitions)| {
        let partitions: Vec<String> = partitions.into_iter().map(name_of).collect();
        format!("{holder} (partitions: {})", partitions.join(", "))
    });
    Err(TooFarBehind(gaps.collect::<Vec<_>>().join(", ")).into())
}

pub(super) fn unreachable(datacenter: &str, reason: &str) -> anyhow::Error {
    anyhow::anyhow!(
        "{datacenter} did not report which data of this datacenter it has ({reason}); try again when it can be \
         reached, or use --without {datacenter} to give up the data that only {datacenter} has"
    )
}

pub(super) fn problem(partition: PartitionId, datacenter: &str, reason: &str) -> String {
    format!("partition {}: no entries were recovered from {datacenter}: {reason}", name_of(partition))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(origin: u8, partition: PartitionId, holder: &str, is_trimmed: bool) -> LongerLog {
        LongerLog { origin: DatacenterId::new(origin).unwrap(), partition, holder: holder.to_owned(), is_trimmed }
    }

    #[test]
    fn a_restart_is_refused_if_no_datacenter_has_the_next_log_entries() {
        let (first, second) = (PartitionId(0), PartitionId(1));
        assert!(check_continued(&[]).is_ok());
        let returned = [log(1, first, "dc-b", true), log(1, first, "dc-c", false), log(2, first, "dc-b", false)];
        assert!(check_continued(&returned).is_ok(), "dc-c should supply the entries that dc-b has trimmed");

        let trimmed = [
            log(1, first, "dc-b", true),
            log(1, second, "dc-b", false),
            log(2, PartitionId::CATALOG, "dc-b", true),
            // For the second partition, dc-b supplies only the log of origin 1. So the log of origin 3 has a gap.
            log(3, second, "dc-c", true),
        ];
        let refusal = check_continued(&trimmed).unwrap_err().to_string();
        assert!(refusal.contains("dc-b (partitions: 0, catalog), dc-c (partitions: 1)"), "{refusal}");
    }
}
