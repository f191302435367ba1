//! Compares what a moment shows in two datacenters. Their history rows can't be compared, because these differ with
//! the order of arrival and with the progress of reclaim.
//!
//! Invariant: a replica takes part only if it has every entry that the moment includes. The caller checks afterwards
//! that the moment is still held.

use std::collections::{BTreeMap, BTreeSet};

use meridian_replicator::{Fingerprint, ReplicaPosition};
use meridian_types::encoding::encode_message;
use meridian_types::{BucketId, DatacenterId, ObjectKey};
use serde::{Deserialize, Serialize};

use super::{ComparisonReply, ComparisonRequest, Found, Wanted, replica_position};
use crate::error::IndexError;
use crate::history::{PastView, row_keys};
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::moment::Moment;
use crate::objects::row::ObjectVersion;
use crate::partition::copy::copy_row;
use crate::record::{decode, scan};

/// The rows that one request covers. With the longest keys, a reply has about 1 MiB.
const ROWS_MAX: usize = 1024;

/// A hash for each row key.
pub(crate) type PastRows = BTreeMap<Vec<u8>, Fingerprint>;

/// The comparison of one moment of a bucket in one partition. It is used like `Comparison`.
#[derive(Debug)]
pub struct PastComparison {
    own: DatacenterId,
    /// `None` at the end.
    range: Option<PastRange>,
    ours: PastRows,
}

/// The first `ROWS_MAX` rows after a row key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct PastRange {
    bucket: BucketId,
    moment: Moment,
    members: Vec<DatacenterId>,
    after: Vec<u8>,
    fingerprint: Fingerprint,
}

impl PastComparison {
    pub fn new(own: DatacenterId, members: Vec<DatacenterId>, bucket: BucketId, moment: Moment) -> Self {
        let range = PastRange { bucket, moment, members, after: Vec::new(), fingerprint: Fingerprint::default() };
        Self { own, range: Some(range), ours: PastRows::new() }
    }

    /// The next request; `None` at the end, or if this replica can't read the moment yet.
    ///
    /// # Errors
    /// `IndexError` when the store fails or a row is damaged.
    pub fn next(&mut self, kv: &dyn KvRead) -> Result<Option<ComparisonRequest>, IndexError> {
        let position = replica_position(kv, self.own)?;
        let Some(range) = &mut self.range else { return Ok(None) };
        let Some(read) = range.read(kv, &position)? else { return Ok(None) };
        (self.ours, range.fingerprint) = read;
        Ok(Some(ComparisonRequest { position, wanted: Wanted::Past(Box::new(range.clone())) }))
    }

    /// Returns the keys that differ.
    pub fn take(&mut self, reply: &ComparisonReply) -> BTreeSet<ObjectKey> {
        let ours = &self.ours;
        let theirs = if let Found::Past(Some(rows)) = &reply.found { rows } else { ours };
        let full = [ours, theirs].into_iter().filter(|rows| rows.len() >= ROWS_MAX);
        let last = full.filter_map(|rows| rows.keys().next_back()).min();
        self.range = self.range.take().zip(last).map(|(range, last)| PastRange { after: last.clone(), ..range });
        let rows = ours.keys().chain(theirs.keys()).filter(|row| last.is_none_or(|last| *row <= last));
        let differing = rows.filter(|row| ours.get(*row) != theirs.get(*row));
        differing.filter_map(|row| Some(keys::parse_object_name(row)?.1)).collect()
    }
}

impl PastRange {
    pub(super) fn differing_rows(&self, kv: &dyn KvRead, at: &ReplicaPosition) -> Result<Option<PastRows>, IndexError> {
        Ok(self.read(kv, at)?.filter(|(_, all)| *all != self.fingerprint).map(|(rows, _)| rows))
    }

    fn read(&self, kv: &dyn KvRead, at: &ReplicaPosition) -> Result<Option<(PastRows, Fingerprint)>, IndexError> {
        let is_behind = self.members.iter().any(|id| at.applied.get(id) < Some(&self.moment.of(*id)));
        if is_behind || copy_row(kv)?.is_some_and(|copy| !copy.is_done()) {
            return Ok(None);
        }
        let (first, end) = row_keys::under(keys::objects_from(self.bucket, ""));
        let start = [&self.after[..], &[0]].concat().clamp(first, end.clone());
        let (mut rows, mut all) = (PastRows::new(), Fingerprint::default());
        scan(&PastView::new(kv, self.bucket, &self.moment)?, &start, &end, |row, value| {
            let version: ObjectVersion = decode(row, value)?;
            let shown = (version.stamp, version.body().map(|body| (body.size, &body.etag, body.attributes_now())));
            let content = encode_message(&shown);
            all.add(row, &content);
            rows.entry(row.to_vec()).or_default().add(row, &content);
            Ok(if rows.len() < ROWS_MAX { Step::Next } else { Step::Stop })
        })?;
        Ok(Some((rows, all)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{BUCKET, Group, dc, key, put};
    use crate::{Command, HistoryEdit, HistoryStep, KeyEdits, VersionId, respond_to_comparison};

    #[test]
    fn a_missing_change_is_found_from_both_sides_but_not_an_entry_in_transit() {
        let step = |group: &mut Group, step| group.apply(&Command::History(Box::new(step)));
        let (mut a, mut b) = (Group::new(1), Group::new(2));
        for number in 0..ROWS_MAX as u64 + 9 {
            a.propose(put(&format!("{number:04}"), number));
        }
        let moment = Moment::at(a.greatest());
        let changed = ["0007", "1030"].map(|name| (name, a.row(name).unwrap().stamp));
        for (name, _) in changed {
            a.propose(put(name, 5000));
        }
        a.apply(&Command::Close(a.greatest()));
        let compare = |here: &Group, there: &Group| {
            let mut comparison = PastComparison::new(here.machine.datacenter, vec![dc(1)], BUCKET, moment.clone());
            let mut found = Vec::new();
            while let Some(request) = comparison.next(&here.kv).unwrap() {
                let request = ComparisonRequest::decode(&request.encode()).unwrap();
                let reply = respond_to_comparison(&there.machine, &there.kv, &request).unwrap();
                found.extend(comparison.take(&ComparisonReply::decode(&reply.encode()).unwrap()));
            }
            found
        };
        assert!(compare(&a, &b).is_empty() && compare(&b, &a).is_empty());
        b.pull(&a);
        assert!(compare(&a, &b).is_empty());
        for (name, logged) in changed {
            let edits = vec![HistoryEdit::Drop { version: VersionId::Null, logged }];
            let keys = vec![KeyEdits { bucket: BUCKET, key: key(name), edits }];
            step(&mut b, HistoryStep::Edit { epoch: None, keys });
        }
        for found in [compare(&a, &b), compare(&b, &a)] {
            assert_eq!(found, [key("0007"), key("1030")]);
        }
    }
}
