//! Lists the keys that the backups of a bucket have not stored under their own names.

use meridian_admin_api::{BackupKey, BackupKeyPage};
use meridian_boxed::boxed;
use meridian_index::{BackupState, query};
use meridian_jobs::runs_here;
use meridian_object::Objects;
use meridian_rows::ObjectError;
use meridian_types::{BucketName, ObjectKey, PartitionId};

use crate::settings::backups;

const PAGE_MAX: usize = 1000;
const STATES: [BackupState; 4] = [BackupState::Missed, BackupState::Failed, BackupState::Skipped, BackupState::Escaped];

/// Up to 1,000 keys of the backups that this datacenter runs.
///
/// # Errors
/// `InvalidArgument` if it runs none, or `after` is not from a page; `NoSuchBucket`, `Unavailable`.
#[boxed]
pub async fn backup_keys(
    objects: &Objects,
    name: &BucketName,
    after: Option<String>,
) -> Result<BackupKeyPage, ObjectError> {
    let invalid = |reason| ObjectError::InvalidArgument { argument: "backup", reason };
    let position = after.map(|text| serde_json::from_str(&text)).transpose();
    let (first, mut after): (usize, Option<(u64, ObjectKey)>) =
        position.map_err(|error| invalid(error.to_string()))?.unwrap_or_default();
    let (bucket, mut lists) = (objects.buckets().bucket_row_linearizable(name).await?, Vec::new());
    for backup in backups(&bucket).iter().filter(|it| runs_here(objects.rows(), it.datacenter, &bucket)) {
        for partition in (0..objects.rows().partitions()).map(PartitionId) {
            lists.extend(STATES.map(|state| (backup.id, backup.to.to_string(), partition, state)));
        }
    }
    if lists.is_empty() {
        return Err(invalid(format!("this datacenter runs no backup of {name}: see `meridian backup list`")));
    }
    let mut keys = Vec::new();
    for (list, (backup, to, partition, state)) in lists.into_iter().enumerate().skip(first) {
        let entries = query::BackupEntries { backup, state, after: after.take(), limit: PAGE_MAX - keys.len() };
        for (key, entry) in objects.rows().query(partition, entries).await? {
            let state = format!("{state:?}").to_lowercase();
            keys.push(BackupKey { key: key.as_str().to_owned(), to: to.clone(), state, reason: entry.reason });
            if keys.len() == PAGE_MAX {
                return Ok(BackupKeyPage { keys, next: serde_json::to_string(&(list, (entry.at_ms, key))).ok() });
            }
        }
    }
    Ok(BackupKeyPage { keys, next: None })
}
