//! Merges two rows of a bucket, setting by setting.

use meridian_types::Stamp;

use crate::buckets::row::{BucketRow, SettingName, StoredBucket};
use crate::creations::Creation;
use crate::objects::merge::were_concurrent;

/// A merged bucket row, and the discarded values of a concurrent creation or change (bucket-id-from-name).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BucketMerge {
    pub merged: StoredBucket,
    /// Set if two owners created the bucket concurrently, at feature level 1. Contains the stamp of the creation that
    /// won, and the row of the creation that lost.
    pub lost: Option<(Stamp, BucketRow)>,
    /// The discarded changes of settings, ordered by the name of the setting.
    pub lost_settings: Vec<LostSetting>,
}

/// A concurrent change of a setting that was discarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LostSetting {
    pub setting: SettingName,
    pub winner: Stamp,
    pub loser: Stamp,
}

/// Merges two rows of one bucket name (bucket-id-from-name). Each row counts how often a bucket of this name has been
/// deleted, and the row with the higher count wins. If the counts are equal, an active row wins over a deleted row. The
/// reason is that the active row's count already includes the deletion that produced the deleted row, so the active
/// bucket was created after it. Rows with equal counts become one bucket. The owner of that bucket is the first
/// creator, and each setting has the value with the greatest stamp. Both rows must have the same creation, or none.
pub fn merge_bucket(existing: Option<&StoredBucket>, incoming: &StoredBucket) -> BucketMerge {
    let mut outcome = merge_rows(existing, incoming);
    let known = existing.and_then(|stored| stored.row.creation.as_ref());
    outcome.merged.row.creation = Creation::joined(known, incoming.row.creation.as_ref());
    outcome
}

fn merge_rows(existing: Option<&StoredBucket>, incoming: &StoredBucket) -> BucketMerge {
    let whole = |stored: &StoredBucket| BucketMerge { merged: stored.clone(), lost: None, lost_settings: Vec::new() };
    let Some(existing) = existing else { return whole(incoming) };
    let phase = |stored: &StoredBucket| (stored.row.deletions, stored.row.state);
    if phase(existing) != phase(incoming) {
        return whole(if phase(existing) > phase(incoming) { existing } else { incoming });
    }
    let (last, before) =
        if incoming.row.updated > existing.row.updated { (incoming, existing) } else { (existing, incoming) };
    let (first, second) =
        if incoming.row.created < existing.row.created { (incoming, existing) } else { (existing, incoming) };
    let mut merged = last.clone();
    merged.row.created = first.row.created;
    merged.row.artificial = last.row.artificial.max(before.row.artificial);
    merged.row.owner.clone_from(&first.row.owner);
    let lost_settings = merge_settings(&mut merged.row, &before.row);
    merged.row.take_owner_from_settings();

    let concurrent = were_concurrent((last.row.updated, &last.cursors), (before.row.updated, before.origin));
    let has_two_creators =
        first.row.creation.is_none() && first.row.created != second.row.created && first.row.owner != second.row.owner;
    let lost =
        (last.row.is_active() && concurrent && has_two_creators).then(|| (first.row.created, second.row.clone()));
    BucketMerge { merged, lost, lost_settings }
}

/// Copies a setting from `other` to `row` if `other` has the newer change of that setting, or if `row` never set it.
fn merge_settings(row: &mut BucketRow, other: &BucketRow) -> Vec<LostSetting> {
    let mut lost = Vec::new();
    for (&setting, theirs) in &other.changes {
        let Some(ours) = row.changes.get(&setting) else {
            row.settings.take(&other.settings, setting);
            row.changes.insert(setting, theirs.clone());
            continue;
        };
        let theirs_wins = ours.stamp < theirs.stamp;
        let (winner, loser) = if theirs_wins { (theirs, ours) } else { (ours, theirs) };
        let differs = !row.settings.agrees(&other.settings, setting);
        if differs && row.is_active() && were_concurrent((winner.stamp, &winner.cursors), (loser.stamp, loser.origin)) {
            lost.push(LostSetting { setting, winner: winner.stamp, loser: loser.stamp });
        }
        if theirs_wins {
            row.settings.take(&other.settings, setting);
            row.changes.insert(setting, theirs.clone());
        }
    }
    lost
}
