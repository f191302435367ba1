//! Copies a file that has lost a conflict beside the winner, under a name that says so (docs/design/files.md).
//!
//! Invariants: only the datacenter that has saved the file copies it. A copy replaces no object, and is made once. If
//! it can't be made, the loser is still listed, and can be restored.

use std::time::Duration;

use meridian_env::Backoff;
use meridian_index::query::{self, Query};
use meridian_index::{Capability, Condition, FILE_ID_METADATA, ObjectOperation, Outcome, RecoveryOperation, Refusal};
use meridian_rows::{ObjectError, index_error};
use meridian_types::limits::OBJECT_KEY_LENGTH_MAX;
use meridian_types::{BucketId, FeatureLevel, ObjectKey, PartitionId, Stamp, Timestamp};
use meridian_workers::{Next, WorkError, Worker};

use super::Objects;
use super::put::{Staged, stored_version};
use super::read_row::read_row;

const ROUND_INTERVAL: Duration = Duration::from_secs(2);
const FILES_IN_ROUND_MAX: usize = 256;
/// File systems refuse longer names, in bytes.
const NAME_LENGTH_MAX: usize = 255;
/// A longer end of a name is no extension.
const EXTENSION_LENGTH_MAX: usize = 16;

pub(super) struct LostFiles(pub(super) Objects);

impl Worker for LostFiles {
    fn name(&self) -> String {
        "copies of conflicting files".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let (rows, mut is_busy) = (&self.0.rows, false);
        let may_have_any = rows.meta().feature_level() > FeatureLevel::FIRST;
        let is_led = |it: &PartitionId| may_have_any && !it.is_catalog() && rows.meta().serving(*it);
        for partition in rows.meta().partitions().filter(is_led).collect::<Vec<_>>() {
            let files = query::LostFiles { limit: FILES_IN_ROUND_MAX }.run(&rows.local_view(partition)?);
            for (bucket, key, loser) in files.map_err(index_error)? {
                match Box::pin(self.0.copy_beside(bucket, &key, loser)).await {
                    Err(ObjectError::Unavailable { .. } | ObjectError::Busy(_) | ObjectError::BucketFrozen(_)) => {
                        continue;
                    }
                    Err(error) => {
                        tracing::warn!(%bucket, %error, "a conflicting file gets no copy; it can be restored")
                    }
                    Ok(()) => {}
                }
                rows.propose(partition, RecoveryOperation::EndLostFile { bucket, key, loser }, Timestamp::ZERO)
                    .await
                    .outcome?;
                is_busy = true;
            }
        }
        Ok(Next::After(if is_busy { Duration::ZERO } else { ROUND_INTERVAL }))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(ROUND_INTERVAL, ROUND_INTERVAL)
    }
}

impl Objects {
    async fn copy_beside(&self, id: BucketId, key: &ObjectKey, loser: Stamp) -> Result<(), ObjectError> {
        let Some(name) = self.buckets.bucket_name(id)?.and_then(|name| name.parse().ok()) else { return Ok(()) };
        let bucket = self.bucket_for_write(&name, Capability::Write).await?;
        let kept = query::KeptLoser { bucket: id, key: key.clone(), loser, now: self.rows.wall() };
        let both = (kept, query::Object { bucket: id, key: key.clone() });
        let (kept, winner) = self.rows.query(self.rows.partition(id, key), both).await?;
        let Some(row) = kept.and_then(|version| read_row(key.clone(), version)) else { return Ok(()) };
        if bucket.id != id || winner.as_ref().and_then(|it| it.body()).is_some_and(|it| it.etag == row.info.etag) {
            return Ok(());
        }
        let beside = name_beside(key.as_str(), self.rows.region().as_str(), loser.timestamp.unix_ms());
        let beside = beside.parse().map_err(|error| ObjectError::InvalidArgument {
            argument: "key",
            reason: format!("the name of the copy is not valid: {error}"),
        })?;
        let mut attributes = row.info.attributes_to_keep();
        attributes.user_metadata.retain(|(name, _)| name != FILE_ID_METADATA);
        let Staged { key, body, .. } =
            self.stage_again(id, &row, (&*bucket, beside), attributes, Condition::None).await?;
        let (partition, chunks) = (self.rows.partition(id, &key), self.parts.chunks.uncommitted(body.chunks.clone()));
        let mode = bucket.settings.version_mode();
        let put = ObjectOperation::Put { bucket: id, key, mode, body, condition: Condition::Absent };
        match self.commit(partition, put, chunks, Timestamp::ZERO).await? {
            Outcome::Refused(Refusal::PreconditionFailed) => Ok(()),
            outcome => stored_version(outcome, &bucket).map(drop),
        }
    }
}

/// The key of the copy. It keeps the extension, and has no character that Windows refuses.
fn name_beside(key: &str, datacenter: &str, saved_unix_ms: u64) -> String {
    let (folder, name) = key.split_at(key.rfind('/').map_or(0, |slash| slash + 1));
    let dot = name.rfind('.').filter(|dot| *dot > 0 && name.len() - dot <= EXTENSION_LENGTH_MAX);
    let (stem, extension) = name.split_at(dot.unwrap_or(name.len()));
    let saved = jiff::Timestamp::from_millisecond(saved_unix_ms as i64).unwrap_or_default();
    let end = format!(" (conflict {datacenter} {}){extension}", saved.strftime("%Y-%m-%d %H%M%S%.3fZ"));
    let room = NAME_LENGTH_MAX.min(OBJECT_KEY_LENGTH_MAX.saturating_sub(folder.len())).saturating_sub(end.len());
    format!("{folder}{}{end}", &stem[..stem.floor_char_boundary(room)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_copy_keeps_its_folder_and_extension_and_fits() {
        let beside = |key: &str| name_beside(key, "dc-b", 1_799_564_607_250);
        assert_eq!(beside("a.b/report.v2.odt"), "a.b/report.v2 (conflict dc-b 2027-01-10 070327.250Z).odt");
        assert_eq!(beside(".profile"), ".profile (conflict dc-b 2027-01-10 070327.250Z)");
        let long = beside(&format!("{}.txt", "ä".repeat(125)));
        assert!((NAME_LENGTH_MAX - 1..=NAME_LENGTH_MAX).contains(&long.len()) && long.ends_with("Z).txt"), "{long}");
        assert_eq!(beside(&format!("{}/{}", "d".repeat(900), "n".repeat(120))).len(), OBJECT_KEY_LENGTH_MAX);
    }
}
