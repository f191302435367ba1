//! Quotas: the most that a bucket, or all buckets of an account, may store. An account is a user that can own buckets.
//!
//! A quota covers the size and the number of all object versions. Delete markers and the unfinished uploads in this
//! datacenter count too. The partitions count this usage (`meridian_index::Usage`). A write is checked before it
//! is committed. If its size is known in advance, it is also checked before its body is received.
//!
//! The bytes that only holds or a configured window keep count too. They are measured in the background, so they are
//! noticed later (docs/design/snapshots.md#quotas).
//!
//! A partition knows only its own share of the usage, so it can't check quotas when it applies a write (`apply`).
//! Concurrent writes therefore can exceed a quota: writes on other nodes may go unnoticed for up to `USAGE_AGE_MAX`.
//! For writes in other datacenters, the replication lag adds to this time.
//!
//! Invariants: the refusal of a write is based on usage that was read after the write arrived. The exception is when a
//! partition can't be read: the last known usage then decides. A write that adds nothing is never refused. Nor is the
//! delete of an object.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::try_join_all;
use meridian_accounts::{Accounts, Quota};
use meridian_boxed::boxed;
use meridian_env::Cache;
use meridian_index::{BucketRange, BucketRow, Stored, VersionId, VersionMode, query};
use meridian_rows::{ObjectError, Rows, meta_error};
use meridian_types::{BucketId, ObjectKey, PartitionId, UploadId, short_bytes};
use tokio::time::Instant;

use crate::buckets::Buckets;

/// A write is allowed only on the basis of a usage reading that is at most this old.
const USAGE_AGE_MAX: Duration = Duration::from_secs(1);
/// How long a write waits for a new usage reading. After this timeout, the last known usage decides.
const USAGE_WAIT: Duration = Duration::from_secs(2);
/// The minimum interval between exact (linearizable) readings of the same usage. Without this interval, a client above
/// its quota would cause a read of all partitions with each write. Writes that need an exact reading within the
/// interval wait until the interval ends, and then share one reading.
const EXACT_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// The maximum number of buckets and accounts whose usage is cached.
const SUBJECTS_MAX: usize = 1024;
/// The most buckets of an account, with its forks and disks, as in S3.
const BUCKETS_OF_ACCOUNT_MAX: u64 = 10_000;
/// Rows take space too. So a quota of bytes alone allows one object for so many bytes, but at least `OBJECTS_MIN`.
const BYTES_OF_ROW: u64 = 1024;
const OBJECTS_MIN: u64 = 10_000;
/// A user's restore may fill a quota this many times, because an attacker may have filled it once.
const RESTORE_FACTOR: u64 = 2;
/// Compaction writes before it frees. So a disk's objects, except its log, may exceed a quota by this much, and at most
/// by the quota itself. The margin belongs to the quota, so more disks do not enlarge it.
const COMPACTION_MARGIN: Stored = Stored { count: 1024, bytes: 256 << 20 };
const DISK_LOG_PREFIX: &str = "l/";
/// Records up to this size get half the margin, so that a disk can be attached and trimmed at a full quota.
const SMALL_RECORD_BYTES_MAX: u64 = 4096;

/// The usage that a write adds to its bucket.
pub(crate) enum Addition {
    Object {
        size: u64,
    },
    /// An object that shares `shared` of its bytes with the version that it replaces.
    Edit {
        size: u64,
        shared: u64,
    },
    Part {
        upload: UploadId,
        number: u16,
        size: u64,
    },
    /// A new upload. It counts as the object that it becomes.
    Upload,
    /// A delete marker. It is free if it hides an object, so that objects can always be deleted.
    Marker,
}

impl Addition {
    fn stored(&self) -> Stored {
        match self {
            Addition::Object { size } | Addition::Edit { size, .. } => Stored { count: 1, bytes: *size },
            Addition::Part { size, .. } => Stored { count: 0, bytes: *size },
            Addition::Upload | Addition::Marker => Stored { count: 1, bytes: 0 },
        }
    }
}

/// The bucket or account that a quota applies to.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Subject {
    Bucket(BucketId),
    /// All buckets that this canonical id owns. For a driver, also those of the accounts that it manages.
    Account(String),
}

struct Limit {
    subject: Subject,
    /// For messages.
    name: String,
    quota: Quota,
}

impl Limit {
    fn new(subject: Subject, name: String, mut quota: Quota) -> Self {
        quota.objects = quota.objects.or(quota.bytes.map(|bytes| OBJECTS_MIN.max(bytes / BYTES_OF_ROW)));
        Self { subject, name, quota }
    }

    fn exceeded(&self, used: Stored, added: Stored) -> ObjectError {
        let too_many = self.quota.objects.filter(|_| !Quota { bytes: None, ..self.quota }.allows(used, added));
        let (stored, more) = match too_many {
            Some(limit) => {
                let more = if added.count == 1 { "one more".to_owned() } else { format!("{} more", added.count) };
                (format!("{} of at most {limit} objects", used.count), more)
            }
            None => {
                let limit = short_bytes(self.quota.bytes.unwrap_or_default());
                (format!("{} of at most {limit}", short_bytes(used.bytes)), short_bytes(added.bytes))
            }
        };
        ObjectError::QuotaExceeded(format!(
            "{} stores {stored}, old versions and history included, and this request adds {more}: delete something, \
             or request a larger quota from an administrator",
            self.name
        ))
    }
}

/// The usage of a subject, as last read.
#[derive(Default)]
struct Known {
    read_at: Option<Instant>,
    /// The start time of the last exact reading. An exact reading includes all writes that were acknowledged before it
    /// began.
    exact_at: Option<Instant>,
    /// The usage at the last reading, plus the writes that were allowed since. A write may be counted twice. That is
    /// harmless: it only triggers the next exact reading earlier.
    used: Stored,
}

/// The decision on a write, or the next step that is needed to reach one.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    Allowed,
    /// The write would exceed the quota. Contains the current usage.
    Exceeded(Stored),
    /// Read the usage and decide again. If `is_exact` is true, the reading is linearizable. Otherwise it uses the state
    /// that this node has applied.
    Read {
        is_exact: bool,
    },
    /// Decide again at this time, at which the next exact reading may begin.
    Wait(Instant),
}

impl Known {
    /// Decides on a write that adds `added`. Only an exact reading that began at `exact_since` or later may refuse the
    /// write. If `exact_since` is `None`, any recent reading may refuse it.
    fn decide(&mut self, quota: Quota, added: Stored, exact_since: Option<Instant>, now: Instant) -> Decision {
        // This node's applied state is recent enough to allow a write. A refusal needs an exact reading, because this
        // node may not have applied a delete that another node has already acknowledged.
        if self.read_at.is_none_or(|at| now.saturating_duration_since(at) > USAGE_AGE_MAX) {
            return Decision::Read { is_exact: false };
        }
        if quota.allows(self.used, added) {
            self.used = self.used + added;
            return Decision::Allowed;
        }
        if exact_since.is_none() || self.exact_at >= exact_since {
            return Decision::Exceeded(self.used);
        }
        match self.exact_at.map(|at| at + EXACT_INTERVAL_MIN).filter(|next| *next > now) {
            Some(next) => Decision::Wait(next),
            None => Decision::Read { is_exact: true },
        }
    }
}

/// The usage of buckets and accounts that have a quota. The entry of a bucket or account is locked while its usage is
/// read, so that concurrent writes share one reading.
type KnownUsage = Cache<Subject, Arc<tokio::sync::Mutex<Known>>, SUBJECTS_MAX>;

/// Checks writes against the quotas of their buckets and of the buckets' owners.
pub struct Quotas {
    rows: Rows,
    accounts: Accounts,
    buckets: Buckets,
    known_usage: KnownUsage,
}

impl Quotas {
    pub(crate) fn new(rows: Rows, accounts: Accounts, buckets: Buckets) -> Self {
        Self { rows, accounts, buckets, known_usage: KnownUsage::default() }
    }

    /// Checks that the quotas of a bucket and of its owner have room for `added`. A request that makes many writes
    /// calls this before the first one. Nothing is reserved.
    ///
    /// # Errors
    /// `QuotaExceeded`, `Storage`, `Unavailable`.
    #[boxed]
    pub async fn check_room(&self, bucket: &BucketRow, added: Stored) -> Result<(), ObjectError> {
        self.check_all(self.limits(bucket)?, added).await
    }

    /// Like `check_room`, for an object that the restore of a user copies.
    #[boxed]
    pub async fn check_restored(&self, bucket: &BucketRow, size: u64) -> Result<(), ObjectError> {
        let mut limits = self.limits(bucket)?;
        for Limit { quota, .. } in &mut limits {
            let raised = |most: Option<u64>| most.map(|most| most.saturating_mul(RESTORE_FACTOR));
            *quota = Quota { bytes: raised(quota.bytes), objects: raised(quota.objects) };
        }
        self.check_all(limits, Stored { count: 1, bytes: size }).await
    }

    /// Checks that an account may have another bucket, fork or disk. That of the administrator has no limit.
    ///
    /// # Errors
    /// `QuotaExceeded`, `Unavailable`.
    #[boxed]
    pub async fn check_bucket_count(&self, owner: &str) -> Result<(), ObjectError> {
        if owner == self.accounts.administrator().id {
            return Ok(());
        }
        let count =
            self.rows.meta().query_applied(PartitionId::CATALOG, query::BucketCount { owner: Some(owner.to_owned()) });
        if count.await.map_err(meta_error)? < BUCKETS_OF_ACCOUNT_MAX {
            return Ok(());
        }
        Err(ObjectError::QuotaExceeded(format!(
            "the account has {BUCKETS_OF_ACCOUNT_MAX} buckets, forks and disks: delete one, or use another account"
        )))
    }

    /// Like `check_bucket_count`, for an empty bucket. It is refused while the account's quota is full.
    ///
    /// # Errors
    /// `QuotaExceeded`, `Storage`, `Unavailable`.
    #[boxed]
    pub async fn check_new_bucket(&self, owner: &str) -> Result<(), ObjectError> {
        self.check_bucket_count(owner).await?;
        self.check_all(self.limits_of_account(owner)?, Stored { count: 1, bytes: 1 }).await
    }

    async fn check_all(&self, limits: Vec<Limit>, added: Stored) -> Result<(), ObjectError> {
        let arrived = Instant::now();
        for limit in limits {
            if let Some(used) = self.exceeds(&limit, added, Some(arrived)).await {
                return Err(limit.exceeded(used, added));
            }
        }
        Ok(())
    }

    /// Refuses a write that would exceed the quota of its bucket or of the bucket's owner.
    pub(crate) async fn check_quota(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        addition: Addition,
    ) -> Result<(), ObjectError> {
        let limits = self.limits(bucket)?;
        if limits.is_empty() {
            return Ok(());
        }
        // Boxed, so that the many writes without a quota do not carry this large future.
        match bucket.reservation() {
            Some(reserved) => self.check_reserved(limits, bucket, reserved, key, addition.stored()).boxed().await,
            None => self.check_limits(&limits, bucket, key, addition).boxed().await,
        }
    }

    fn limits(&self, bucket: &BucketRow) -> Result<Vec<Limit>, ObjectError> {
        let mut limits = Vec::new();
        let quota = Quota::of_bucket(bucket);
        if quota != Quota::default() {
            limits.push(Limit::new(Subject::Bucket(bucket.id), format!("bucket {}", bucket.name), quota));
        }
        limits.extend(self.limits_of_account(&bucket.owner)?);
        Ok(limits)
    }

    fn limits_of_account(&self, owner: &str) -> Result<Vec<Limit>, ObjectError> {
        if owner == self.accounts.administrator().id {
            return Ok(Vec::new());
        }
        let limit = |(id, user, quota)| Limit::new(Subject::Account(id), format!("user {user}"), quota);
        Ok(self.accounts.quotas_of_account(owner)?.into_iter().map(limit).collect())
    }

    /// Whether an account has a bucket, or the history of a deleted one.
    ///
    /// # Errors
    /// `Storage`, `Unavailable`.
    #[boxed]
    pub async fn owns_storage(&self, owner: &str) -> Result<bool, ObjectError> {
        let count = self.rows.query(PartitionId::CATALOG, query::BucketCount { owner: Some(owner.to_owned()) }).await?;
        match self.buckets.retainer() {
            Some(retainer) if count == 0 => retainer.retains_for(&self.buckets, owner).await,
            _ => Ok(count > 0),
        }
    }

    /// Checks that the disks of an account can reserve `bytes` more.
    #[boxed]
    pub async fn check_reservation(&self, owner: &str, bytes: u64) -> Result<(), ObjectError> {
        for limit in self.limits_of_account(owner)?.into_iter().filter(|_| bytes > 0) {
            let (added, known) =
                (Stored { count: 0, bytes }, self.known_usage.get_or_make(&limit.subject, Arc::default));
            // Another node may just have reserved a whole disk.
            self.rows.query(PartitionId::CATALOG, query::FullCopy {}).await?;
            self.read_usage(&limit.subject, &mut *known.lock().await, true).await;
            if let Some(used) = self.exceeds(&limit, added, None).await {
                return Err(limit.exceeded(used, added));
            }
        }
        Ok(())
    }

    /// Like `check_limits`, with the disk's reservation and the margin for compaction.
    async fn check_reserved(
        &self,
        limits: Vec<Limit>,
        disk: &BucketRow,
        reserved: u64,
        key: &ObjectKey,
        written: Stored,
    ) -> Result<(), ObjectError> {
        let arrived = Some(Instant::now());
        for mut limit in limits {
            let (quota, mut added) = (limit.quota, written);
            if reserved > 0 && matches!(limit.subject, Subject::Account(_)) {
                let quota = Quota { bytes: Some(reserved), objects: None };
                let reservation = Limit { subject: Subject::Bucket(disk.id), name: String::new(), quota };
                // The exact reading is slow, so it is made only for a write that the account has no room for.
                if self.exceeds(&limit, added, None).await.is_none() {
                    continue;
                }
                if self.exceeds(&reservation, added, arrived).await.is_none() {
                    added.bytes = 0;
                }
            }
            let is_record = key.as_str().starts_with(DISK_LOG_PREFIX);
            if !is_record || written.bytes <= SMALL_RECORD_BYTES_MAX {
                let raised = |most: u64, margin: u64| most.saturating_add(most.min(margin) >> u32::from(is_record));
                limit.quota.bytes = quota.bytes.map(|most| raised(most, COMPACTION_MARGIN.bytes));
                limit.quota.objects = quota.objects.map(|most| raised(most, COMPACTION_MARGIN.count));
            }
            if let Some(used) = self.exceeds(&limit, added, arrived).await {
                return Err(Limit { quota, ..limit }.exceeded(used, added));
            }
        }
        Ok(())
    }

    async fn check_limits(
        &self,
        limits: &[Limit],
        bucket: &BucketRow,
        key: &ObjectKey,
        addition: Addition,
    ) -> Result<(), ObjectError> {
        let arrived = Instant::now();
        for limit in limits {
            if self.exceeds(limit, addition.stored(), None).await.is_none() {
                continue;
            }
            // The write may fit once the data that it replaces is subtracted. Look up the replaced data first, because
            // this costs less than an exact reading of all partitions.
            let replaced = self.replaced(bucket, key, &addition).await?;
            let (mut added, mut quota) = (addition.stored() - replaced, limit.quota);
            if matches!(addition, Addition::Upload) {
                // It replaces its object only at its end, so the uploads onto one key must not all be free.
                (added, quota.objects) =
                    (addition.stored(), quota.objects.map(|most| most.saturating_add(replaced.count)));
            }
            let raised = Limit { subject: limit.subject.clone(), name: String::new(), quota };
            if let Some(used) = self.exceeds(&raised, added, Some(arrived)).await {
                return Err(limit.exceeded(used, added));
            }
        }
        Ok(())
    }

    /// Returns the current usage if a write would exceed the limit. For `exact_since` see `Known::decide`.
    async fn exceeds(&self, limit: &Limit, added: Stored, exact_since: Option<Instant>) -> Option<Stored> {
        let subject = self.known_usage.get_or_make(&limit.subject, Arc::default);
        loop {
            let mut known = subject.lock().await;
            match known.decide(limit.quota, added, exact_since, Instant::now()) {
                Decision::Allowed => return None,
                Decision::Exceeded(used) => return Some(used),
                Decision::Read { is_exact } => self.read_usage(&limit.subject, &mut known, is_exact).await,
                Decision::Wait(next) => {
                    // Release the lock, so that writes within the quota can proceed during the wait.
                    drop(known);
                    tokio::time::sleep_until(next).await;
                }
            }
        }
    }

    /// Reads the usage again. If that fails, the last known usage is kept, so that writes to other partitions continue.
    async fn read_usage(&self, subject: &Subject, known: &mut Known, is_exact: bool) {
        if is_exact {
            known.exact_at = Some(Instant::now());
        }
        match tokio::time::timeout(USAGE_WAIT, self.used(subject, is_exact)).await {
            Ok(Ok(used)) => known.used = used,
            Ok(Err(error)) => tracing::info!(?subject, %error, "the usage can't be read; the last known value is used"),
            Err(_) => tracing::info!(?subject, "the usage can't be read in time; the last known value is used"),
        }
        known.read_at = Some(Instant::now());
    }

    /// The usage of a subject in all partitions.
    async fn used(&self, subject: &Subject, is_exact: bool) -> Result<Stored, ObjectError> {
        let owners = match subject {
            Subject::Bucket(_) => BTreeSet::new(),
            Subject::Account(owner) => self.accounts.covered_accounts(owner)?,
        };
        let (buckets, mut unused): (Vec<BucketId>, Vec<u64>) = match subject {
            Subject::Bucket(bucket) => (vec![*bucket], vec![0]),
            Subject::Account(_) => {
                let of_owner = |owner: &String| {
                    let range = BucketRange { owner: Some(owner.clone()), ..BucketRange::default() };
                    query::Buckets { range, limit: usize::MAX }
                };
                let asked: Vec<_> = owners.iter().map(of_owner).collect();
                let rows = self.rows.meta().query_applied(PartitionId::CATALOG, asked).await.map_err(meta_error)?;
                rows.iter().flatten().map(|row| (row.id, row.reservation().unwrap_or(0))).unzip()
            }
        };
        let mut used = Stored::default();
        if let Some(retainer) = self.buckets.retainer() {
            used.bytes = retainer.retained_bytes(&self.buckets, &buckets, &owners, is_exact).await?;
        }
        let usages: &Vec<_> = &buckets.into_iter().map(|bucket| query::BucketUsage { bucket }).collect();
        let replies = (0..self.rows.partitions()).map(PartitionId).map(|partition| async move {
            match self.rows.meta().is_here(partition) && !is_exact {
                true => self.rows.meta().query_applied(partition, usages.clone()).await.map_err(meta_error),
                false => self.rows.query(partition, usages.clone()).await,
            }
        });
        for reply in try_join_all(replies).await? {
            for (usage, unused) in reply.iter().zip(&mut unused) {
                used = used + usage.stored();
                *unused = unused.saturating_sub(usage.stored().bytes);
            }
        }
        Ok(used + Stored { count: 0, bytes: unused.iter().sum() })
    }

    /// The usage that a write frees by replacing stored data.
    async fn replaced(&self, bucket: &BucketRow, key: &ObjectKey, addition: &Addition) -> Result<Stored, ObjectError> {
        if let Addition::Part { upload, number, .. } = addition {
            let part =
                query::Parts { bucket: bucket.id, key: key.clone(), upload: *upload, after: number - 1, limit: 1 };
            let parts = self.rows.query(self.rows.partition(bucket.id, key), part).await?;
            let replaced = parts.iter().find(|(found, _)| found == number);
            return Ok(Stored { count: 0, bytes: replaced.map_or(0, |(_, part)| part.size) });
        }
        if let Addition::Marker = addition {
            let current = self.rows.row(bucket.id, key, query::Which::Current).await?;
            return Ok(Stored { count: u64::from(current.is_some_and(|row| row.body().is_some())), bytes: 0 });
        }
        if bucket.settings.version_mode_of(key) == VersionMode::Versioned {
            return Ok(Stored::default());
        }
        let row = self.rows.row(bucket.id, key, query::Which::Version(VersionId::Null)).await?;
        let Some((size, row)) = row.and_then(|row| Some((row.body()?.size, row))) else { return Ok(Stored::default()) };
        let shared = if let Addition::Edit { shared, .. } = addition { *shared } else { 0 };
        match self.buckets.retainer() {
            Some(it) if it.would_retain(&self.buckets, bucket.id, &row).await? => {
                Ok(Stored { count: 1, bytes: shared })
            }
            _ => Ok(Stored { count: 1, bytes: size }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client sends one write after the other, although its bucket is full.
    #[test]
    fn a_client_above_its_quota_causes_few_exact_readings() {
        let quota = Quota { bytes: Some(10), objects: None };
        let (full, one) = (Stored { count: 1, bytes: 10 }, Stored { count: 1, bytes: 1 });
        let (began, mut now, mut known) = (Instant::now(), Instant::now(), Known::default());
        let (mut refused, mut exact) = (0, 0);
        while now < began + Duration::from_secs(2) {
            let arrived = now;
            loop {
                now += Duration::from_millis(1);
                match known.decide(quota, one, Some(arrived), now) {
                    Decision::Allowed => panic!("the bucket is full"),
                    Decision::Exceeded(used) => break assert_eq!(used, full),
                    Decision::Wait(next) => now = next,
                    Decision::Read { is_exact } => {
                        (known.used, known.read_at) = (full, Some(now));
                        if is_exact {
                            known.exact_at = Some(now);
                            exact += 1;
                        }
                    }
                }
            }
            refused += 1;
        }
        assert!(refused >= 9 && exact <= 11, "{exact} exact readings for {refused} writes");
    }

    #[test]
    fn simultaneous_writes_share_a_reading_and_a_later_write_needs_a_new_reading() {
        let quota = Quota { bytes: Some(10), objects: None };
        let (full, one) = (Stored { count: 1, bytes: 10 }, Stored { count: 1, bytes: 1 });
        let now = Instant::now();
        let mut known = Known { read_at: Some(now), exact_at: Some(now), used: full };
        for _ in 0..100 {
            assert_eq!(known.decide(quota, one, Some(now), now), Decision::Exceeded(full));
        }
        // An object may have been deleted since the last reading, so that reading must not be used to refuse a later
        // write.
        let later = now + Duration::from_millis(1);
        assert_eq!(known.decide(quota, one, Some(later), later), Decision::Wait(now + EXACT_INTERVAL_MIN));
        let next = now + EXACT_INTERVAL_MIN;
        assert_eq!(known.decide(quota, one, Some(later), next), Decision::Read { is_exact: true });
        known = Known { read_at: Some(next), exact_at: Some(next), used: Stored::default() };
        assert_eq!(known.decide(quota, one, Some(later), next), Decision::Allowed);
        assert_eq!(known.used, one);
    }

    #[test]
    fn a_refusal_says_what_is_used_and_allowed() {
        let quota = Quota { bytes: Some(10 << 20), objects: Some(2) };
        let limit = Limit { subject: Subject::Account("id".to_owned()), name: "user carol".to_owned(), quota };
        let by_bytes = limit.exceeded(Stored { count: 1, bytes: 9 << 20 }, Stored { count: 1, bytes: 2 << 20 });
        assert!(by_bytes.to_string().contains("user carol stores 9.0 MiB of at most 10.0 MiB"), "{by_bytes}");
        let by_number = limit.exceeded(Stored { count: 2, bytes: 5 }, Stored { count: 1, bytes: 1 });
        assert!(by_number.to_string().contains("user carol stores 2 of at most 2 objects"), "{by_number}");
    }
}
