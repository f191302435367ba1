//! Compares a partition between two datacenters, row by row, while both datacenters accept writes.
//!
//! One datacenter runs the comparison. It reads its own rows in ranges, and requests fingerprints (hashes) of the same
//! ranges from the other datacenter. The fingerprints cover only the writes that both datacenters have applied. The
//! state after exactly these writes is called the comparison point. If the fingerprints of a range differ, the range is
//! divided repeatedly, until it is small enough to request the rows themselves. The rows then show whether a change is
//! still in transit and, if not, which row is correct (`compared_rows`). If the rows are not sufficient, the retained
//! replication logs are consulted (`logged`).
//!
//! [`Comparison`] makes the requests, and [`respond`] computes the replies. Neither uses the network: the callers
//! transport [`ComparisonRequest`] and [`ComparisonReply`] between them.
//!
//! Invariants: requests and replies have a bounded size. One datacenter may read from a snapshot that is far behind the
//! other datacenter. The comparison then needs more requests, but it never reports a false difference.

pub(crate) mod compared_rows;
pub(crate) mod logged;
mod past;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use meridian_replicator::{ComparisonPoint, Fingerprint, KeyRange, ReplicaPosition};
use meridian_types::{
    BucketId, DatacenterId, PartitionId, RecordError, RecordKind, Timestamp, decode_record, encode_record,
};
use serde::{Deserialize, Serialize};

use crate::comparison::compared_rows::{ComparedRow, Correction, Stored, Verdict, judge};
use crate::comparison::logged::logged_row;
use crate::comparison::past::{PastRange, PastRows};
use crate::error::IndexError;
use crate::kv::{KvRead, Step};
use crate::objects::row::ObjectVersion;
use crate::partition::{self, IndexMachine};
use crate::reclaim::ReclaimRow;
use crate::record::{Row, decode, row, scan};
use crate::{TableRow, keys};

pub use past::PastComparison;

/// The number of rows in each range that is compared.
const ROWS_IN_RANGE: usize = 4096;
/// The maximum number of rows that a fingerprint covers. The comparing datacenter chooses ranges in which it has at
/// most `ROWS_IN_RANGE` rows. If the other datacenter has more than `ROWS_IN_FINGERPRINT_MAX` rows in such a range, the
/// range differs anyway, so the remaining rows need not be read.
const ROWS_IN_FINGERPRINT_MAX: u64 = 65_536;
/// The maximum number of ranges in a request.
const RANGES_MAX: usize = 64;
/// The limits for the number of rows in one reply and for their total size. The first row is always included, even if
/// it exceeds the size limit.
const ROWS_IN_REPLY_MAX: usize = 256;
const ROW_BYTES_IN_REPLY_MAX: usize = 2 << 20;
/// The maximum number of superseded (overwritten or deleted) rows that are read to reconstruct an earlier state of a
/// partition. Beyond this limit, equal ranges may get different fingerprints. The rows of such ranges are then
/// requested unnecessarily.
const SUPERSEDED_MAX: usize = 65_536;
/// The maximum number of keys that are remembered for `Comparison::repeat`. A key is remembered if its row was
/// repaired, or if a change to its row was in transit.
const KEYS_AGAIN_MAX: usize = 256;

/// A request to the other datacenter. `position` states how far the sender has applied the log of each datacenter.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ComparisonRequest {
    pub(crate) position: ReplicaPosition,
    pub(crate) wanted: Wanted,
}

/// The requested data: the fingerprints of some ranges, or the rows of one range.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Wanted {
    Fingerprints(Vec<KeyRange>),
    Rows(KeyRange),
    Past(Box<PastRange>),
}

/// The response to a `ComparisonRequest`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ComparisonReply {
    pub(crate) position: ReplicaPosition,
    pub(crate) found: Found,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Found {
    /// In the order of the requested ranges.
    Fingerprints(Vec<Fingerprint>),
    /// All rows of the range below `reached`. A tombstone is listed under the key of its object's row.
    Rows { rows: Vec<(Vec<u8>, Bytes)>, reached: Vec<u8> },
    /// The rows of a past range. `None` if they have the sender's fingerprint, or can't be read yet.
    Past(Option<PastRows>),
}

row!(ComparisonRequest, ComparisonRequest);
row!(ComparisonReply, ComparisonReply);

impl ComparisonRequest {
    pub fn encode(&self) -> Bytes {
        self.to_record().into()
    }

    /// # Errors
    /// `RecordError` when the bytes are damaged or have a newer version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        Self::from_record(bytes)
    }
}

impl ComparisonReply {
    pub fn encode(&self) -> Bytes {
        self.to_record().into()
    }

    /// # Errors
    /// `RecordError` when the bytes are damaged or have a newer version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        Self::from_record(bytes)
    }
}

/// Encodes corrections for the datacenter whose rows are wrong.
pub fn encode_corrections(corrections: &[Correction]) -> Bytes {
    encode_record(RecordKind::Corrections, &corrections).into()
}

/// # Errors
/// `RecordError` when the bytes are damaged or have a newer version.
pub fn decode_corrections(bytes: &[u8]) -> Result<Vec<Correction>, RecordError> {
    decode_record(RecordKind::Corrections, bytes)
}

/// A row that differs between the two datacenters. The cause is not a change in transit, because both datacenters have
/// applied the writes that produced the two versions of the row.
#[derive(Debug, Clone, PartialEq)]
pub struct Difference {
    /// The key of the row.
    pub row: Vec<u8>,
    /// The row that both datacenters should have; `None` if neither the rows nor the logs determine it.
    pub right: Option<ComparedRow>,
    /// Whether the row is wrong in this datacenter, and whether it is wrong in the other one.
    pub is_wrong_here: bool,
    pub is_wrong_there: bool,
    /// A datacenter's settled time is the time up to which it may have removed tombstones. These are the settled times
    /// of this datacenter and of the other one when the rows were read.
    pub settled_here: Timestamp,
    pub settled_there: Timestamp,
}

/// How many rows a comparison has processed so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Compared {
    /// The number of this datacenter's rows that were compared.
    pub rows: u64,
    /// Keys that could not be judged, because they changed each time they were compared.
    pub unsettled: u64,
}

/// The comparison of one partition with another datacenter.
#[derive(Debug)]
pub struct Comparison {
    machine: IndexMachine,
    /// The ranges that remain to be compared. This is a stack: the last element is compared next.
    ranges_left: Vec<KeyRange>,
    /// The ranges that differ and must be divided or listed. This is also a stack.
    differing: Vec<KeyRange>,
    /// The request that is waiting for its reply.
    pending: Option<PendingRequest>,
    again: BTreeSet<Vec<u8>>,
    compared: Compared,
}

#[derive(Debug)]
enum PendingRequest {
    /// The next part of the partition.
    Next(KeyRange),
    Divided(Vec<KeyRange>),
    Listed(KeyRange),
}

/// The parts of a partition's state that are compared.
fn compared_ranges(partition: PartitionId) -> Vec<KeyRange> {
    let of_catalog = [&[keys::BUCKETS, keys::HOLDS], TableRow::PREFIXES].concat();
    let prefixes = if partition.is_catalog() { &of_catalog[..] } else { &[keys::OBJECTS] };
    prefixes.iter().map(|prefix| KeyRange { start: prefix.to_vec(), end: keys::successor(prefix.to_vec()) }).collect()
}

/// How far this datacenter has applied the log of each datacenter, in one partition.
fn replica_position(kv: &dyn KvRead, own: DatacenterId) -> Result<ReplicaPosition, IndexError> {
    let others = partition::cursors(kv)?.into_iter().filter(|cursor| cursor.position.origin != own);
    let others = others.map(|cursor| (cursor.position.origin, cursor.applied_through));
    let applied = others.chain([(own, partition::state(kv)?.closed)]).collect();
    Ok(ReplicaPosition { applied, settled: partition::stable(kv)?.settled })
}

/// Computes the reply to a comparison request from another datacenter.
///
/// # Errors
/// `IndexError` when the store fails, or the request names a range outside `compared_ranges`.
pub fn respond(
    machine: &IndexMachine,
    kv: &dyn KvRead,
    request: &ComparisonRequest,
) -> Result<ComparisonReply, IndexError> {
    let position = replica_position(kv, machine.datacenter)?;
    let compared = compared_ranges(machine.partition);
    let is_compared = |range: &KeyRange| {
        compared.iter().any(|known| known.start <= range.start && range.start <= range.end && range.end <= known.end)
    };
    let found = match &request.wanted {
        Wanted::Fingerprints(ranges) => {
            if let Some(range) = ranges.iter().find(|range| !is_compared(range)) {
                return Err(IndexError::key(&range.start));
            }
            let ranges = &ranges[..ranges.len().min(RANGES_MAX)];
            Found::Fingerprints(fingerprints(kv, &ComparisonPoint::between(&position, &request.position), ranges)?)
        }
        Wanted::Past(wanted) => Found::Past(wanted.differing_rows(kv, &position)?),
        Wanted::Rows(range) if !is_compared(range) => return Err(IndexError::key(&range.start)),
        Wanted::Rows(range) => {
            let (rows, reached) = stored_rows(kv, range)?;
            Found::Rows { rows: rows.into_iter().collect(), reached }
        }
    };
    Ok(ComparisonReply { position, found })
}

impl Difference {
    /// The correction for this datacenter, if its row is wrong and the right row is known.
    pub fn correction_here(&self) -> Option<Correction> {
        let row = self.right.clone().filter(|_| self.is_wrong_here)?;
        Some(Correction { row, settled: self.settled_here })
    }

    /// As `correction_here`, for the other datacenter.
    pub fn correction_there(&self) -> Option<Correction> {
        let row = self.right.clone().filter(|_| self.is_wrong_there)?;
        Some(Correction { row, settled: self.settled_there })
    }

    /// The bucket and the key of an object, or the name of a row of the catalog.
    pub fn name(&self) -> (Option<BucketId>, String) {
        match keys::parse_object_name(&self.row) {
            Some((bucket, key)) if self.row.starts_with(keys::OBJECTS) => (Some(bucket), key.to_string()),
            _ if self.row.starts_with(keys::HOLDS) => {
                (None, format!("hold {}", hex::encode(&self.row[keys::HOLDS.len()..])))
            }
            _ => {
                let name = || String::from_utf8_lossy(self.row.get(1..).unwrap_or_default()).into_owned();
                (None, TableRow::key_in_words(&self.row).unwrap_or_else(name))
            }
        }
    }
}

impl Comparison {
    pub fn new(machine: IndexMachine) -> Self {
        let mut ranges_left = compared_ranges(machine.partition);
        ranges_left.reverse();
        let (differing, again) = (Vec::new(), BTreeSet::new());
        Self { machine, ranges_left, differing, pending: None, again, compared: Compared::default() }
    }

    pub fn compared(&self) -> Compared {
        self.compared
    }

    /// The next request; `None` when everything was compared. Pass the reply to `take`, together with the same snapshot
    /// `kv`.
    ///
    /// # Errors
    /// `IndexError` when the store fails or a row of the partition's own state is damaged.
    pub fn next(&mut self, kv: &dyn KvRead) -> Result<Option<ComparisonRequest>, IndexError> {
        let (wanted, pending) = if let Some(range) = self.differing.pop() {
            match range.divide(&row_keys(kv, &range, ROWS_IN_RANGE)?.0) {
                Some(parts) => (Wanted::Fingerprints(parts.clone()), PendingRequest::Divided(parts)),
                None => (Wanted::Rows(range.clone()), PendingRequest::Listed(range)),
            }
        } else if let Some(left) = self.ranges_left.pop() {
            let (_, reached) = row_keys(kv, &left, ROWS_IN_RANGE)?;
            if reached < left.end {
                self.ranges_left.push(KeyRange { start: reached.clone(), end: left.end });
            }
            let range = KeyRange { start: left.start, end: reached };
            (Wanted::Fingerprints(vec![range.clone()]), PendingRequest::Next(range))
        } else {
            return Ok(None);
        };
        self.pending = Some(pending);
        Ok(Some(ComparisonRequest { position: replica_position(kv, self.machine.datacenter)?, wanted }))
    }

    /// Processes the reply to the last request, and returns the rows that differ. `kv` must be the snapshot that was
    /// passed to `next`. The other datacenter may have applied more changes since that call. Using the same snapshot
    /// ensures that these changes are recognised as being in transit.
    ///
    /// # Errors
    /// `IndexError` when the store fails or a row of the partition's own state is damaged.
    pub fn take(&mut self, kv: &dyn KvRead, reply: &ComparisonReply) -> Result<Vec<Difference>, IndexError> {
        let position = replica_position(kv, self.machine.datacenter)?;
        match (self.pending.take(), &reply.found) {
            (Some(PendingRequest::Next(range)), Found::Fingerprints(theirs)) => {
                let ours = self.differing_in(kv, &position, &reply.position, vec![range], theirs)?;
                self.compared.rows += ours.rows;
            }
            (Some(PendingRequest::Divided(parts)), Found::Fingerprints(theirs)) => {
                self.differing_in(kv, &position, &reply.position, parts, theirs)?;
            }
            (Some(PendingRequest::Listed(mut range)), Found::Rows { rows, reached }) => {
                let end = range.end.clone();
                range.end = reached.clone().min(end.clone());
                if range.end < end && range.end > range.start {
                    self.differing.push(KeyRange { start: range.end.clone(), end });
                }
                return self.compare_rows(kv, &position, &reply.position, &range, rows);
            }
            // Ignore a reply that does not match the request. The next comparison of the partition checks the range
            // again.
            _ => {}
        }
        Ok(Vec::new())
    }

    /// Schedules another comparison of the keys that were repaired, or that changed while they were compared. Returns
    /// false if there are none. Otherwise the caller should wait a few seconds, so that changes in transit can arrive,
    /// and then call `next` again.
    pub fn repeat(&mut self) -> bool {
        self.compared.unsettled = self.again.len() as u64;
        let keys = std::mem::take(&mut self.again).into_iter();
        self.differing.extend(keys.map(|start| KeyRange { end: [&start[..], &[0]].concat(), start }));
        !self.differing.is_empty()
    }

    /// Remembers the parts whose fingerprints differ. Returns the total number of local rows in all parts.
    fn differing_in(
        &mut self,
        kv: &dyn KvRead,
        here: &ReplicaPosition,
        there: &ReplicaPosition,
        parts: Vec<KeyRange>,
        theirs: &[Fingerprint],
    ) -> Result<Compared, IndexError> {
        let ours = fingerprints(kv, &ComparisonPoint::between(here, there), &parts)?;
        let rows = ours.iter().map(|print| print.rows).sum();
        let pairs = parts.into_iter().zip(ours).enumerate().rev();
        let differing = pairs.filter(|(row_key, (_, ours))| theirs.get(*row_key) != Some(ours));
        self.differing.extend(differing.map(|(_, (range, _))| range));
        Ok(Compared { rows, unsettled: 0 })
    }

    fn compare_rows(
        &mut self,
        kv: &dyn KvRead,
        here: &ReplicaPosition,
        there: &ReplicaPosition,
        range: &KeyRange,
        theirs: &[(Vec<u8>, Bytes)],
    ) -> Result<Vec<Difference>, IndexError> {
        let theirs: BTreeMap<&[u8], &Bytes> = theirs.iter().map(|(row, value)| (row.as_slice(), value)).collect();
        let mut ours = BTreeMap::new();
        visit_rows(kv, range, |row, value| {
            ours.insert(row.to_vec(), Bytes::copy_from_slice(value));
            Ok(Step::Next)
        })?;
        let names: BTreeSet<&[u8]> = ours.keys().map(Vec::as_slice).chain(theirs.keys().copied()).collect();
        let mut differences = Vec::new();
        for row in names.into_iter().filter(|row| range.contains(row)) {
            let (one, other) = (Stored::read(row, ours.get(row)), Stored::read(row, theirs.get(row).copied()));
            let right = match judge((one.clone(), here), (other.clone(), there)) {
                Verdict::Equal => continue,
                Verdict::InFlight => {
                    self.repeat_key(row);
                    continue;
                }
                Verdict::Differs(Some(right)) => Some(right),
                Verdict::Differs(None) => logged_row(kv, self.machine.datacenter, &one, &other)?,
            };
            let is_right = |stored: &Stored, settled: Timestamp| match (stored, &right) {
                // The right row is unknown, so neither side is reported as wrong.
                (_, None) => true,
                (Stored::Row(row), Some(right)) => row.content() == right.content(),
                (Stored::Nothing, Some(right)) => right.tombstone().is_some_and(|it| it.timestamp <= settled),
                (Stored::Damaged, Some(_)) => false,
            };
            let settled = here.settled.max(there.settled);
            let (is_wrong_here, is_wrong_there) = (!is_right(&one, settled), !is_right(&other, settled));
            if right.is_some() {
                self.repeat_key(row); // check again after the repair
            }
            differences.push(Difference {
                row: row.to_vec(),
                is_wrong_here,
                is_wrong_there,
                right,
                settled_here: here.settled,
                settled_there: there.settled,
            });
        }
        Ok(differences)
    }

    fn repeat_key(&mut self, row: &[u8]) {
        if self.again.len() < KEYS_AGAIN_MAX {
            self.again.insert(row.to_vec());
        }
    }
}

/// Where a row is stored. Most rows are stored under their own key. Tombstones are stored in a separate key range,
/// which listings do not scan.
#[derive(Clone, Copy)]
enum Section {
    Own,
    Tombstones,
}

/// Visits the rows of `range` that are stored in `section`. A tombstone is passed to `visit` under the key of its
/// object's row.
fn visit_range(
    kv: &dyn KvRead,
    range: &KeyRange,
    section: Section,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<Step, IndexError>,
) -> Result<(), IndexError> {
    match section {
        Section::Own => scan(kv, &range.start, &range.end, visit),
        Section::Tombstones if !range.start.starts_with(keys::OBJECTS) => Ok(()),
        Section::Tombstones => {
            let (start, end) = (keys::tombstone(&range.start), keys::tombstones_end(&range.end));
            scan(kv, &start, &end, |row, value| visit(&keys::object_of_tombstone(row), value))
        }
    }
}

/// Visits all rows of `range`: first the rows that are stored under their own keys, then the separately stored
/// tombstones.
fn visit_rows(
    kv: &dyn KvRead,
    range: &KeyRange,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<Step, IndexError>,
) -> Result<(), IndexError> {
    visit_range(kv, range, Section::Own, &mut visit)?;
    visit_range(kv, range, Section::Tombstones, visit)
}

/// Returns the sorted keys of the first rows in `range`, at most `count_max` keys. Also returns the key up to which
/// this list is complete.
fn row_keys(kv: &dyn KvRead, range: &KeyRange, count_max: usize) -> Result<(Vec<Vec<u8>>, Vec<u8>), IndexError> {
    let (mut found, mut reached) = (BTreeSet::new(), range.end.clone());
    for section in [Section::Own, Section::Tombstones] {
        let mut count = 0;
        visit_range(kv, range, section, |row, _| {
            if count == count_max || row >= reached.as_slice() {
                reached = reached.clone().min(row.to_vec());
                return Ok(Step::Stop);
            }
            count += 1;
            found.insert(row.to_vec());
            Ok(Step::Next)
        })?;
    }
    found.retain(|row| *row < reached);
    if let Some(next) = found.iter().nth(count_max).cloned() {
        found.retain(|row| *row < next);
        reached = next;
    }
    Ok((found.into_iter().collect(), reached))
}

/// Rows by their keys.
type StoredRows = BTreeMap<Vec<u8>, Bytes>;

/// The first rows of a range, as many as fit into a reply, and the key up to which this list is complete.
fn stored_rows(kv: &dyn KvRead, range: &KeyRange) -> Result<(StoredRows, Vec<u8>), IndexError> {
    let (names, mut reached) = row_keys(kv, range, ROWS_IN_REPLY_MAX)?;
    let (mut rows, mut bytes) = (BTreeMap::new(), 0);
    for row in names {
        let stored = match kv.get(&row)? {
            None if row.starts_with(keys::OBJECTS) => kv.get(&keys::tombstone(&row))?,
            value => value,
        };
        let Some(value) = stored else { continue };
        bytes += row.len() + value.len();
        if bytes > ROW_BYTES_IN_REPLY_MAX && !rows.is_empty() {
            reached = row;
            break;
        }
        rows.insert(row, value);
    }
    Ok((rows, reached))
}

/// The fingerprints of `ranges` as of the comparison point.
fn fingerprints(kv: &dyn KvRead, point: &ComparisonPoint, ranges: &[KeyRange]) -> Result<Vec<Fingerprint>, IndexError> {
    let superseded = superseded_since(kv, point, ranges)?;
    let mut prints = Vec::with_capacity(ranges.len());
    for range in ranges {
        let (mut print, mut visited) = (Fingerprint::default(), 0);
        visit_rows(kv, range, |row, value| {
            visited += 1;
            if visited > ROWS_IN_FINGERPRINT_MAX {
                return Ok(Step::Stop);
            }
            match ComparedRow::decode(row, value).map(|found| found.at(point, superseded.get(row))) {
                Ok(Some(found)) => print.add(row, &found.content()),
                Ok(None) => {}
                // Hash the raw bytes of a damaged row, so that the fingerprint differs from that of the intact row.
                Err(_) => print.add(row, value),
            }
            Ok(Step::Next)
        })?;
        prints.push(print);
    }
    Ok(prints)
}

/// Finds the rows that have changed since the comparison point. Returns a map from the key of each such row to the
/// version that was the newest at that point.
fn superseded_since(
    kv: &dyn KvRead,
    point: &ComparisonPoint,
    ranges: &[KeyRange],
) -> Result<BTreeMap<Vec<u8>, ObjectVersion>, IndexError> {
    let mut found: BTreeMap<Vec<u8>, ObjectVersion> = BTreeMap::new();
    let is_object = ranges.iter().any(|range| range.start.starts_with(keys::OBJECTS));
    if !is_object || point.since() == Timestamp::MAX {
        return Ok(found);
    }
    let (start, end) = (keys::reclaim_behind(point.since()), keys::successor(keys::RECLAIM.to_vec()));
    let mut visited = 0;
    scan(kv, &start, &end, |row, value| {
        visited += 1;
        if visited > SUPERSEDED_MAX {
            return Ok(Step::Stop);
        }
        let (superseding, bucket, key) = keys::parse_reclaim(row).ok_or_else(|| IndexError::key(row))?;
        let ReclaimRow::Version(version) = decode(row, value)? else { return Ok(Step::Next) };
        if point.includes(superseding) || !point.includes(version.stamp) {
            return Ok(Step::Next);
        }
        let row_key = keys::object_row(bucket, &key, version.version);
        let is_newer =
            found.get(&row_key).is_none_or(|known| (known.order(), known.stamp) < (version.order(), version.stamp));
        if is_newer && ranges.iter().any(|range| range.contains(&row_key)) {
            found.insert(row_key, version);
        }
        Ok(Step::Next)
    })?;
    Ok(found)
}

#[cfg(test)]
mod tests;
