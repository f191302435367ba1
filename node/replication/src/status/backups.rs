//! The backups in the replication status.
//!
//! Invariant: a backup counts as complete up to a time only if the writes of all datacenters up to that time have
//! reached the datacenter that runs it, and none of their keys is waiting or has failed there.

use std::collections::BTreeMap;

use meridian_admin_api::{BackupStatus, Health, ReplicationStatus};
use meridian_types::{DatacenterId, Timestamp, short_duration};

use super::{Inspection, Reported};
use crate::report::backups::{Backlogs, configured};

/// A longer lag is a problem even if no request fails.
const LAG_MS_MAX: u64 = 15 * 60_000;

impl Inspection {
    pub(super) fn add_backups(&self, status: &mut ReplicationStatus, reports: &BTreeMap<DatacenterId, Reported>) {
        let fresh = reports.iter().filter(|(_, reported)| !reported.is_stale());
        let backlogs: BTreeMap<_, Backlogs> =
            fresh.filter_map(|(id, it)| Some((*id, serde_json::from_str(&it.reply.backups).ok()?))).collect();
        for (bucket, backup, runner) in configured(&self.local, &self.peers) {
            let datacenter = self.peers.name_of(runner);
            let known = backlogs.get(&runner).and_then(|all| all.get(&backup.id));
            let (requests, backlog) = known.cloned().unwrap_or_default();
            let [waiting, failed, _, skipped, escaped, missed] = backlog.counts;
            let is_comparing = backlog.oldest_ms == Some(0) || requests != backup.requests;
            // The backup has only the objects that are imported already.
            let is_importing = bucket.kind().traits().has_source;
            let report =
                reports.get(&runner).filter(|_| known.is_some() && !is_comparing && !is_importing && failed == 0);
            let lag_ms = report.map(|Reported { reply, .. }| {
                let arrived = reply.sources.iter().map(|source| source.meta).fold(reply.reported_at, u64::min);
                let complete_ms = Timestamp::from_raw(arrived).unix_ms().min(backlog.oldest_ms.unwrap_or(u64::MAX));
                status.now_ms.saturating_sub(complete_ms)
            });
            let late = lag_ms.filter(|ms| *ms > LAG_MS_MAX).map(|ms| format!("it is {} behind", short_duration(ms)));
            let (state, problem) = match backlog.problem {
                _ if known.is_none() => ("unknown", Some(format!("{datacenter} runs it, and has not reported on it"))),
                Some(problem) => ("failing", Some(problem)),
                None if missed > 0 => {
                    let advice = format!(
                        "see `meridian backup keys {0}`, then run `meridian backup acknowledge {0}`",
                        bucket.name
                    );
                    let what = match missed.saturating_sub(backlog.unknown_misses) {
                        0 => "it has lost its place in the log, so objects may have expired".to_owned(),
                        known => format!("{known} objects have expired"),
                    };
                    ("following", Some(format!("{what} before they were copied: {advice}")))
                }
                None if is_importing => ("importing", None),
                None => (if is_comparing { "comparing" } else { "following" }, late),
            };
            status.backups.push(BackupStatus {
                bucket: bucket.name.to_string(),
                to: backup.to.to_string(),
                prefix: backup.prefix,
                deletes: backup.deletes,
                datacenter,
                state: state.to_owned(),
                lag_ms,
                backlog_keys: waiting + failed,
                backlog_bytes: backlog.bytes,
                failed,
                skipped,
                escaped,
                missed,
                problem,
            });
        }
        let first = status.backups.iter().find_map(|it| Some((&it.bucket, it.problem.as_ref()?)));
        if let Some((bucket, problem)) = first.filter(|_| status.verdict == Health::Ok) {
            (status.verdict, status.summary) = (Health::Warn, format!("WARN: the backup of {bucket}: {problem}"));
        }
    }
}
