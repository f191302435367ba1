//! How the row of a bucket is created, stored and set aside (`no-shared-name`).

use meridian_types::{BucketId, BucketName, FeatureLevel, Planted, Stamp, TAKEN_STEM_LENGTH_MAX};

use crate::buckets::names::stored_bucket;
use crate::buckets::row::{BucketRow, StoredBucket};
use crate::buckets::sets;
use crate::creations::{Creation, Owned};
use crate::error::IndexError;
use crate::keys;
use crate::kv::{KvRead, Overlay};
use crate::record::Row;

/// The id of the next ordinary bucket of a name. `before` is the row of the deleted bucket that had the name last.
pub fn next_bucket_id(name: &BucketName, before: Option<&BucketRow>, owner: &str, level: FeatureLevel) -> BucketId {
    let turn = before.map_or(0, |row| row.deletions);
    let is_first_level = level == FeatureLevel::FIRST && before.is_none_or(|row| row.creation.is_none());
    match is_first_level || Planted::OwnersMerged.is_enabled() {
        true => BucketId::derive(name, turn),
        false => BucketId::of_creation(name.as_str(), turn, owner),
    }
}

impl Owned for StoredBucket {
    const STEM_LENGTH_MAX: usize = TAKEN_STEM_LENGTH_MAX;

    fn stored_name(&self) -> &str {
        self.row.name.as_str()
    }

    fn creation(&self) -> Option<&Creation> {
        self.row.creation.as_ref()
    }

    fn first_level_turn(&self) -> (u32, Stamp) {
        (self.row.turn().unwrap_or(0), self.row.created)
    }

    fn renamed(mut self, name: &str, creation: Creation) -> Self {
        // Only an invalid row has a creation whose name is not that of a bucket.
        (self.row.name, self.row.creation) = (name.parse().unwrap_or(self.row.name), Some(creation));
        self
    }

    fn read(kv: &dyn KvRead, name: &str) -> Result<Option<Self>, IndexError> {
        name.parse().map_or(Ok(None), |name| stored_bucket(kv, &name))
    }

    fn write(&self, view: &mut Overlay<'_>, before: Option<&Self>) -> Result<(), IndexError> {
        view.put(keys::bucket_name(self.row.id, &self.row.name), Vec::new());
        sets::index(view, before.map(|stored| &stored.row), &self.row)?;
        view.put(keys::bucket(&self.row.name), self.to_record());
        Ok(())
    }

    fn remove(&self, view: &mut Overlay<'_>) -> Result<(), IndexError> {
        view.delete(keys::bucket(&self.row.name));
        sets::unindex(view, &self.row)
    }
}
