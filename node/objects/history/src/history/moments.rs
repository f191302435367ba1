//! Finds the moment that a client names, and checks that it can be read.
//!
//! Invariants: a moment is returned only when every partition here has all entries that it includes. The holds are
//! read linearizably, so a check after a read proves that reclaim had removed nothing of that moment.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_boxed::boxed;
use meridian_env::Cache;
use meridian_index::{
    BucketHolds, BucketRow, BucketState, Capability, DatacenterState, HoldId, HoldRow, Moment, query,
};
use meridian_rows::{ObjectError, RefusalCode};
use meridian_types::{BucketId, BucketName, DatacenterId, PartitionId, Planted, Timestamp};
use parking_lot::RwLock;
use tokio::time::Instant;

use super::History;

/// How long a read waits for the logs to pass its moment. Idle logs advance every three seconds.
const LOGS_WAIT: Duration = Duration::from_secs(5);
pub(super) const POLL_PAUSE: Duration = Duration::from_millis(100);
const CACHED_BUCKETS_MAX: usize = 256;
/// Marks a time as a modification time. That differs from the date after a clock was far ahead.
const MODIFIED: &str = "modified-";

/// A past state of a bucket that can be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Past {
    pub moment: Moment,
    /// `None` if a window protects it.
    pub hold: Option<HoldId>,
    /// It omits a write that was visible when the moment was chosen, or that was lost since.
    pub is_incomplete: bool,
}

impl Past {
    pub fn of(hold: &HoldRow) -> Self {
        Self {
            moment: hold.moment.clone(),
            hold: Some(hold.id),
            is_incomplete: hold.is_incomplete || hold.loss.is_some(),
        }
    }
}

#[derive(Default)]
pub(super) struct MomentCache {
    /// The number of applied entries of the catalog, and the holds at that point.
    holds: Cache<BucketId, (u64, Arc<BucketHolds>), CACHED_BUCKETS_MAX>,
    /// How far all partitions have the log of each datacenter.
    passed: RwLock<BTreeMap<DatacenterId, Timestamp>>,
}

impl History {
    /// The window that every bucket has, in milliseconds.
    pub fn grace_ms(&self) -> u64 {
        self.node.grace_ms
    }

    /// All holds of a bucket, with every change that this datacenter has acknowledged.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    #[boxed]
    pub async fn holds_of(&self, bucket: BucketId) -> Result<Arc<BucketHolds>, ObjectError> {
        let (meta, cache) = (self.rows().meta(), &self.node.moments.holds);
        let is_current = meta.is_current(PartitionId::CATALOG);
        let applied = meta.applied(PartitionId::CATALOG).ok().filter(|_| is_current);
        if let Some((_, holds)) = cache.get(&bucket).filter(|(read, _)| Some(*read) == applied) {
            return Ok(holds);
        }
        let holds = Arc::new(self.rows().query(PartitionId::CATALOG, query::HoldsOf { bucket }).await?);
        if let Some(applied) = applied {
            cache.insert(bucket, (applied, Arc::clone(&holds)));
        }
        Ok(holds)
    }

    /// The bucket `NAME` or `NAME~ID`. It may be deleted. If its name is in use again, the row has only the settings
    /// that a restore gives back, and the creation time zero.
    ///
    /// # Errors
    /// `NoSuchBucket`, or `Refused` with that code; `Unavailable`.
    #[boxed]
    pub async fn bucket_with_history(&self, text: &str) -> Result<Arc<BucketRow>, ObjectError> {
        let unknown = || missing(format!("there is no bucket {text:?}"));
        let (name, id) = text.split_once('~').map_or((text, None), |(name, id)| (name, Some(id)));
        let name: BucketName = name.parse().map_err(|_| unknown())?;
        let Some(id) = id else {
            let row = self.rows().query(PartitionId::CATALOG, query::Bucket { name: name.clone() }).await?;
            return row.map(Arc::new).ok_or(ObjectError::NoSuchBucket(name));
        };
        let id = BucketId(hex::decode(id).ok().and_then(|bytes| bytes.try_into().ok()).ok_or_else(unknown)?);
        if let Some(row) = self.rows().query(PartitionId::CATALOG, query::BucketById { id }).await? {
            return Ok(Arc::new(row));
        }
        let holds = self.holds_of(id).await?;
        let hold = holds.latest().ok_or_else(unknown)?;
        let mut created = hold.created;
        created.timestamp = Timestamp::ZERO;
        Ok(Arc::new(BucketRow {
            name: hold.bucket_name.clone(),
            id,
            deletions: 1,
            created,
            updated: hold.updated,
            owner: hold.owner.clone(),
            state: BucketState::Deleted,
            settings: holds.settings().cloned().unwrap_or_default(),
            changes: BTreeMap::new(),
            creation: None,
            artificial: None,
        }))
    }

    /// The state that `text` names: a snapshot, or a time as for `parse_time`. A time includes its whole millisecond.
    ///
    /// # Errors
    /// `Refused` with the code `NoSuchBucket` if there is no such snapshot, or the time is outside the history.
    /// `InvalidArgument` for a cloud drive or an import. `Unavailable` until the logs have passed the moment.
    /// `Refused` with the code `OperationAborted` for a snapshot that has lost writes.
    pub async fn resolve_moment(&self, bucket: &BucketRow, text: &str) -> Result<Past, ObjectError> {
        self.resolve_remains(bucket, text, false).await
    }

    /// Like `resolve_moment`. With `accepts_loss`, a snapshot that has lost writes is returned as incomplete.
    #[boxed]
    pub(crate) async fn resolve_remains(
        &self,
        bucket: &BucketRow,
        text: &str,
        accepts_loss: bool,
    ) -> Result<Past, ObjectError> {
        let holds = self.holds_of(bucket.id).await?;
        let found = if let Some(hold) = holds.snapshot(text) {
            Ok(Past::of(hold))
        } else if let Some(unix_ms) = parse_time(text) {
            self.past_at(bucket, &holds, unix_ms, text.starts_with(MODIFIED))
        } else {
            let hint = "see `meridian snapshot list`";
            Err(missing(format!("{text:?} is no snapshot and no time like 20261231t063700z: {hint}")))
        };
        let past = match found {
            Err(ObjectError::Refused { code: RefusalCode::NoSuchBucket, mut message }) if bucket.is_active() => {
                for earlier in self.predecessors(bucket).await? {
                    message += &format!(
                        ". A bucket of this name was deleted, and has a history: meridian bucket restore {earlier} \
                         --to MOMENT --into NEW-NAME"
                    );
                }
                return Err(missing(message));
            }
            found => found?,
        };
        self.arrived(bucket.id, past, accepts_loss).await
    }

    /// The moment that a row of `Buckets::bucket_or_past` names; `None` for the present.
    ///
    /// # Errors
    /// Those of `resolve_moment`.
    #[boxed]
    pub async fn past_of(&self, bucket: &BucketRow) -> Result<Option<Past>, ObjectError> {
        let Some((_, moment)) = bucket.past_name() else { return Ok(None) };
        self.resolve_moment(bucket, moment).await.map(Some)
    }

    /// Waits for the logs. The hold is read afterwards, because the loss of a log also ends that wait.
    async fn arrived(&self, bucket: BucketId, past: Past, accepts_loss: bool) -> Result<Past, ObjectError> {
        self.await_moment(&past.moment).await?;
        let Some(id) = past.hold else { return Ok(past) };
        let holds = self.holds_of(bucket).await?;
        let hold = holds.live(id).ok_or_else(no_longer_kept)?;
        if hold.has_lost_writes() && !accepts_loss && !Planted::LostSnapshotServed.is_enabled() {
            let rest = hold.name().map_or_else(|| "THIS-FORK".to_owned(), |name| format!("NEW --at {name}"));
            let message = format!(
                "this {} may include writes that were lost with a datacenter or in a recovery; to read what has \
                 survived, run `meridian bucket fork {} {rest} --allow-incomplete`",
                hold.kind.word(),
                hold.bucket_name
            );
            return Err(ObjectError::Refused { code: RefusalCode::OperationAborted, message });
        }
        Ok(Past::of(hold))
    }

    fn past_at(
        &self,
        bucket: &BucketRow,
        holds: &BucketHolds,
        unix_ms: u64,
        is_stamp: bool,
    ) -> Result<Past, ObjectError> {
        if holds.windows(holds.closed).next().is_none() {
            check_has_history(bucket)?;
        }
        if unix_ms > self.rows().wall().unix_ms() + LOGS_WAIT.as_millis() as u64 {
            return Err(missing(format!("{} is in the future; times are in UTC", compact_time(unix_ms))));
        }
        let since = self.history_since(bucket, holds);
        let time = Timestamp::from_raw(Timestamp::from_unix_ms(unix_ms + 1).raw().saturating_sub(1));
        if !is_stamp && self.rows().is_ambiguous(time) {
            let date = compact_time(unix_ms);
            return Err(missing(format!(
                "at {date}, modification times were ahead of the clock, because of a write with a date in the future. \
                 Name a snapshot, or a modification time that a listing shows, in the form {MODIFIED}TIME"
            )));
        }
        if time < since {
            let since = compact_time(since.unix_ms());
            return Err(missing(format!(
                "the history of the bucket begins at {since}: name a later time or a snapshot"
            )));
        }
        Ok(Past { moment: Moment::at(time), hold: None, is_incomplete: false })
    }

    /// The earliest time at which a bucket can be read now.
    pub fn history_since(&self, bucket: &BucketRow, holds: &BucketHolds) -> Timestamp {
        // An import has filled the bucket bit by bit. But it must not cut off a window that is older.
        let imported = bucket.filled_at();
        let is_older =
            |at: Timestamp| holds.windows(holds.closed).any(|(row, _)| at.ms_since(row.moment.time) > self.grace_ms());
        let filled = imported.filter(|at| !is_older(at.timestamp)).unwrap_or(bucket.created);
        holds.readable_floor(self.rows().windows_aged_bound(), self.grace_ms()).max(filled.timestamp)
    }

    /// The state that a hold keeps.
    ///
    /// # Errors
    /// As `resolve_moment`.
    #[boxed]
    pub async fn held_past(&self, bucket: BucketId, id: HoldId) -> Result<Past, ObjectError> {
        let past = self.holds_of(bucket).await?.live(id).map(Past::of).ok_or_else(no_longer_kept)?;
        self.arrived(bucket, past, false).await
    }

    /// Checks that a state is still protected. Call it after reading its rows.
    ///
    /// # Errors
    /// `Refused` with the code `NoSuchBucket` if it is not; `Unavailable`.
    #[boxed]
    pub async fn check_readable(&self, bucket: BucketId, past: &Past) -> Result<(), ObjectError> {
        let holds = self.holds_of(bucket).await?;
        let is_kept = match past.hold {
            Some(id) => holds.live(id).is_some(),
            None => {
                past.moment.earliest() >= holds.readable_floor(self.rows().windows_aged_bound(), self.grace_ms())
                    || holds.protects(&past.moment, holds.closed, self.grace_ms())
            }
        };
        if is_kept { Ok(()) } else { Err(no_longer_kept()) }
    }

    /// Waits until no partition here can receive another entry that `moment` includes.
    ///
    /// # Errors
    /// `Unavailable` after five seconds.
    #[boxed]
    pub async fn await_moment(&self, moment: &Moment) -> Result<(), ObjectError> {
        let (cache, own) = (&self.node.moments.passed, self.rows().datacenter());
        let behind = || self.rows().members().into_iter().find(|(id, _)| cache.read().get(id) < Some(&moment.of(*id)));
        let (began, mut pause) = (Instant::now(), None);
        while let Some((id, name)) = behind() {
            if began.elapsed() > LOGS_WAIT {
                let reason = format!(
                    "not all writes of {name} up to this moment have arrived: see `meridian replication status`, or \
                     name an earlier moment"
                );
                // A client may name a moment that is `LOGS_WAIT` ahead.
                let is_recent = self.rows().wall().ms_since(moment.of(id)) < LOGS_WAIT.as_millis() as u64;
                return Err(match is_recent {
                    true => ObjectError::unavailable_for_request(reason),
                    false => ObjectError::unavailable(reason),
                });
            }
            if let Some(pause) = pause.replace(POLL_PAUSE) {
                tokio::time::sleep(pause).await;
            }
            let replies = self.rows().query_all(vec![query::Passed { own }; self.rows().partitions().into()]).await?;
            let least = |id: DatacenterId| replies.iter().map(|passed| passed.get(&id).copied()).min().flatten();
            let passed: Vec<_> =
                self.rows().members().into_iter().filter_map(|(id, _)| Some((id, least(id)?))).collect();
            for (id, time) in self.joining().await?.into_iter().chain(passed) {
                cache.write().entry(id).and_modify(|known| *known = time.max(*known)).or_insert(time);
            }
        }
        Ok(())
    }

    /// The datacenters that are joining, and when they were added. They have no earlier writes, and may not run yet.
    pub(super) async fn joining(&self) -> Result<BTreeMap<DatacenterId, Timestamp>, ObjectError> {
        let rows = self.rows().query(PartitionId::CATALOG, query::Datacenters {}).await?;
        let joining = rows.iter().filter(|row| row.state == DatacenterState::Joining);
        Ok(joining.map(|row| (row.id, row.changed.timestamp)).collect())
    }
}

/// For a name with a moment, it checks the bucket itself.
pub(super) fn check_has_history(bucket: &BucketRow) -> Result<(), ObjectError> {
    let (kind, what) = (bucket.settings.kind(), Capability::History);
    if kind.supports(what) { Ok(()) } else { Err(ObjectError::unsupported(&bucket.name, kind, what)) }
}

pub(super) fn missing(message: String) -> ObjectError {
    ObjectError::Refused { code: RefusalCode::NoSuchBucket, message }
}

pub(super) fn no_longer_kept() -> ObjectError {
    missing("this moment is no longer kept: it has left the window, or its snapshot was deleted".to_owned())
}

/// Formats milliseconds since the Unix epoch so that they fit into a bucket name: `20261231t063700123z`.
pub fn compact_time(unix_ms: u64) -> String {
    let at = i64::try_from(unix_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    format!("{}{:03}z", at.unwrap_or(jiff::Timestamp::MAX).strftime("%Y%m%dt%H%M%S"), unix_ms % 1000)
}

/// A time as for `parse_time`, in the form that fits into a bucket name.
pub fn compact_form(text: &str) -> Option<String> {
    let mark = if text.starts_with(MODIFIED) { MODIFIED } else { "" };
    Some(format!("{mark}{}", compact_time(parse_time(text)?)))
}

/// Parses RFC 3339, or the form of `compact_time` with or without its milliseconds. `modified-` may precede either.
/// Returns milliseconds since the Unix epoch.
pub fn parse_time(text: &str) -> Option<u64> {
    let mut text = text.strip_prefix(MODIFIED).unwrap_or(text).to_ascii_uppercase();
    if text.len() == "20261231T063700123Z".len() && text.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        text.insert("20261231T063700".len(), '.');
    }
    u64::try_from(text.parse::<jiff::Timestamp>().ok()?.as_millisecond()).ok()
}

#[cfg(test)]
mod tests {
    use super::{compact_form, compact_time, parse_time};

    #[test]
    fn times_parse_in_both_forms() {
        let unix_ms = 1_704_067_261_007;
        assert_eq!(compact_time(unix_ms), "20240101t000101007z");
        assert_eq!(["20240101t000101007z", "2024-01-01T01:01:01.007+01:00"].map(parse_time), [Some(unix_ms); 2]);
        assert_eq!(parse_time("20240101t000101z"), Some(unix_ms - 7));
        assert_eq!(compact_form("modified-2024-01-01T00:01:01Z").unwrap(), "modified-20240101t000101000z");
        assert_eq!(["20241301t000101z", "20240101t000101", "ééééééééé1", "monday"].map(parse_time), [None; 4]);
    }
}
