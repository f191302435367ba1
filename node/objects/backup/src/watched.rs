//! The buckets in remote stores that the cluster depends on.

use std::collections::BTreeMap;

use meridian_boxed::boxed;
use meridian_index::Having;
use meridian_object::{ObjectError, Objects};
use meridian_outside::Watched;

use crate::settings::backups;

/// The own bucket of each remote, which has its tiers, and the further buckets of backups and cloud drives.
///
/// # Errors
/// The catalog can't be read.
#[boxed]
pub async fn watched_remotes(objects: &Objects) -> Result<Vec<Watched>, ObjectError> {
    let stores = objects.buckets().remote_stores();
    let mut prefixes = BTreeMap::new();
    for remote in stores.remote_rows().await? {
        prefixes.insert((remote.name, None), String::new());
    }
    if !prefixes.is_empty() {
        let buckets = objects.buckets().buckets_with(&Having::BACKUPS).await?;
        for backup in buckets.iter().flat_map(backups) {
            prefixes.entry((backup.to.remote, backup.to.bucket)).or_insert(backup.to.prefix);
        }
    }
    Ok(prefixes.iter().map(|((remote, bucket), prefix)| stores.watched(remote, bucket.as_deref(), prefix)).collect())
}
