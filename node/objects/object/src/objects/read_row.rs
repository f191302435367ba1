//! Reads an object's row from the index, for a GET, a HEAD or the source of a copy.
//!
//! Invariant: a row is read linearizably, so that every write acknowledged in this datacenter is visible.

use std::ops::Range;
use std::sync::Arc;

use meridian_chunks::{ByteStream, ChunkStore, ReadLease, Source};
use meridian_cipher::DataKey;
use meridian_index::{BucketRow, ChunkRef, ObjectBody, ObjectVersion, VersionKind, Versioning, query};
use meridian_rows::{ObjectError, VersionName, expires_unix_ms};
use meridian_types::limits::PART_NUMBER_MAX;
use meridian_types::{BucketId, Fid, ObjectKey};
use tokio::time::Instant;

use super::Objects;
use super::base::BaseBytes;
use super::get::GetRequest;
use super::head::ObjectInfo;
use super::read_lease::RowLease;
use super::version::shown_version;
use crate::encryption::CustomerKey;

/// An object that was read from a single row, so its metadata and its chunks belong to the same version.
pub struct ReadRow {
    pub info: ObjectInfo,
    pub chunks: Vec<ChunkRef>,
    /// See `ChunkList::first_fids`.
    pub first_fids: Vec<Fid>,
    /// Limits how long a download may use this row.
    pub lease: Option<RowLease>,
    /// Set if the base serves the bytes. `chunks` is then empty.
    pub there: Option<Arc<dyn BaseBytes>>,
}

impl ReadRow {
    /// The bucket that has the chunks, and to which the data key is bound: `read`, unless that is a fork which inherits
    /// the object.
    pub(super) fn stored_in(&self, read: BucketId) -> BucketId {
        self.lease.as_ref().map_or(read, |lease| lease.bucket)
    }

    /// Describes where the object's bytes are stored. `key` is the data key, if they are encrypted.
    pub(super) fn source(&self, key: Option<Arc<DataKey>>) -> Source<'_> {
        let positions = self.info.attributes.key_positions();
        Source { chunks: &self.chunks, first_fids: &self.first_fids, positions, parts: &self.info.parts, key }
    }

    /// Fetches the part sizes from the base, if the object exists only there and the request has a part number.
    pub(super) async fn load_parts(&mut self, part_number: Option<u16>) -> Result<(), ObjectError> {
        if let (Some(there), Some(_)) = (&self.there, part_number) {
            self.info.parts = there.parts().await?;
        }
        Ok(())
    }

    /// The bytes of `range`, from here or from the base.
    ///
    /// # Errors
    /// `Unavailable` if the first bytes can't be read.
    pub async fn open(
        &self,
        chunks: &Arc<ChunkStore>,
        key: Option<Arc<DataKey>>,
        range: Range<u64>,
    ) -> Result<ByteStream, ObjectError> {
        match &self.there {
            Some(there) => Arc::clone(there).open(range).await,
            None => {
                let lease = self.lease.clone().map(|lease| Box::new(lease) as Box<dyn ReadLease>);
                Ok(chunks.open_stream(&self.source(key), range, lease).await?)
            }
        }
    }
}

impl Objects {
    /// Returns the object's row. If the object is encrypted, also returns its data key.
    ///
    /// # Errors
    /// `Refused` for a customer's key that does not match, and those of `row_in`.
    pub(super) async fn opened_row(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        version: Option<&VersionName>,
        customer: Option<&CustomerKey>,
    ) -> Result<(ReadRow, Option<Arc<DataKey>>), ObjectError> {
        let row = self.row_in(bucket, key, version).await?;
        let data_key =
            self.parts.data_keys.data_key(row.stored_in(bucket.id), key, &row.info.attributes, customer).await?;
        Ok((row, data_key))
    }

    /// Reads the row of the named version, or of the current version if `version` is `None`. A delete marker is
    /// returned as an error.
    ///
    /// # Errors
    /// `NoSuchKey`, `NoSuchVersion`, `DeleteMarker`, `Unavailable`.
    pub(super) async fn row_in(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        version: Option<&VersionName>,
    ) -> Result<ReadRow, ObjectError> {
        match self.base_of(bucket) {
            Some(base) => base.look_up(self, (bucket, key, version)).await,
            None => self.row_here(bucket, key, version).await,
        }
    }

    /// The lease of a row without a transition that was read just after `found_at`.
    pub fn lease_of(&self, bucket: BucketId, row: &ReadRow, found_at: Instant) -> RowLease {
        let (info, first_fid) = (&row.info, row.chunks.first().map(|chunk| chunk.fid));
        let (rows, grace, partition) =
            (self.rows.clone(), self.parts.read_grace, self.rows.partition(bucket, &info.key));
        let (key, version, stamp) = (info.key.clone(), info.version, info.stamp);
        RowLease {
            rows,
            grace,
            partition,
            bucket,
            key,
            version,
            stamp,
            first_fid,
            transitioned: None,
            found_at,
            is_replaced: false,
            is_kept: None,
        }
    }

    /// Like `row_in`, but ignores the base.
    ///
    /// # Errors
    /// Those of `get`.
    pub async fn row_here(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        version: Option<&VersionName>,
    ) -> Result<ReadRow, ObjectError> {
        let (partition, found_at) = (self.rows.partition(bucket.id, key), Instant::now());
        let (which, own) = (VersionName::which(version), self.rows.datacenter());
        let is_versioned = bucket.settings.versioning != Versioning::Off;
        let read = query::Read { bucket: bucket.id, key: key.clone(), which, is_versioned, own };
        let (found, last_stamps) = self.rows.query(partition, read).await?;
        match last_stamps {
            // Record which writes this read has seen. The response reports them in its causal token, so that the
            // client's later requests see these writes too. Without versioning, a key has only one row. That row
            // carries the stamp of the last write or delete of the key, so it is enough to record that stamp.
            None => found.iter().for_each(|row| self.rows.trace().note_row(partition, row, own)),
            // Otherwise the result may depend on the removal of another version, and the row that was found does not
            // carry the stamp of that removal. So record the state of the whole partition.
            Some(stamps) => self.rows.trace().note_stamps(partition, &stamps, own),
        }
        self.found_row(bucket, key, version, found, found_at, self.now_unix_ms())
    }

    /// What a client sees at `now_unix_ms` of a row that was read just after `found_at`.
    pub fn found_row(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        version: Option<&VersionName>,
        found: Option<ObjectVersion>,
        found_at: Instant,
        now_unix_ms: u64,
    ) -> Result<ReadRow, ObjectError> {
        let is_expired = |row: &ObjectVersion| {
            let expires = row.body().and_then(|body| expires_unix_ms(&body.attributes));
            version.is_none() && expires.is_some_and(|expires| expires <= now_unix_ms)
        };
        let found = found.filter(|row| row.kind != VersionKind::Tombstone && !is_expired(row));
        let Some(found) = found else {
            let key = key.clone();
            return Err(match version {
                Some(version) => ObjectError::NoSuchVersion { key, version: version.clone() },
                None => ObjectError::NoSuchKey { bucket: bucket.name.clone(), key },
            });
        };
        let (name, last_modified_unix_ms) = (VersionName::of(&found), found.modified_ms());
        let retention = found.body().and_then(|body| body.retention_at(now_unix_ms));
        let (first_fid, transitioned) = (found.body().and_then(ObjectBody::first_fid), found.transitioned());
        match read_row(key.clone(), found) {
            Some(mut row) => {
                self.rows.trace().check_authorized((&bucket.name, key, version), &row.info.attributes)?;
                row.info.attributes.retention = retention;
                row.info.shown_version = shown_version(bucket, name);
                row.lease = Some(RowLease { first_fid, transitioned, ..self.lease_of(bucket.id, &row, found_at) });
                Ok(row)
            }
            None => {
                let (key, named) = (key.clone(), version.is_some());
                Err(ObjectError::DeleteMarker { key, version: name, named, last_modified_unix_ms })
            }
        }
    }
}

/// Converts a version to a `ReadRow`. Returns `None` for a delete marker or a tombstone.
pub fn read_row(key: ObjectKey, version: ObjectVersion) -> Option<ReadRow> {
    let (stamp, id, last_modified_unix_ms) = (version.stamp, version.version, version.modified_ms());
    let VersionKind::Object(body) = version.kind else { return None };
    let ObjectBody { size, etag, attributes, chunks, parts, checksums, annotations } = body;
    let info = ObjectInfo {
        key,
        size,
        etag,
        written_class: attributes.storage_class.clone(),
        attributes: attributes.annotated(annotations.as_deref()),
        stamp,
        version: id,
        shown_version: None,
        last_modified_unix_ms,
        parts,
        checksums,
    };
    let first_fids = annotations.and_then(|it| it.transition).map(|moved| moved.first_fids).unwrap_or_default();
    Some(ReadRow { info, chunks, first_fids, lease: None, there: None })
}

/// The bytes of the object that a request selects.
pub(super) fn requested_range(info: &ObjectInfo, request: &GetRequest) -> Result<Range<u64>, ObjectError> {
    match (request.part_number, request.range) {
        (Some(_), Some(_)) => Err(ObjectError::InvalidArgument {
            argument: "partNumber",
            reason: "a part number and a range are mutually exclusive".to_owned(),
        }),
        (Some(number), None) => part_range(info, number),
        (None, Some(range)) => range.resolve(info.size),
        (None, None) => Ok(0..info.size),
    }
}

fn part_range(info: &ObjectInfo, number: u16) -> Result<Range<u64>, ObjectError> {
    check_part_number(number)?;
    if info.parts.is_empty() && number == 1 {
        return Ok(0..info.size); // an object uploaded in one PUT is its own first part
    }
    let mut start = 0;
    for part in &info.parts {
        if part.number == number {
            return Ok(start..start + part.size);
        }
        start += part.size;
    }
    Err(ObjectError::InvalidPartNumber { number, parts: info.parts.len().max(1) })
}

/// # Errors
/// `InvalidArgument` outside of 1..=10000.
pub(super) fn check_part_number(number: u16) -> Result<(), ObjectError> {
    if (1..=PART_NUMBER_MAX).contains(&number) {
        return Ok(());
    }
    let reason = format!("{number} is outside of 1..={PART_NUMBER_MAX}");
    Err(ObjectError::InvalidArgument { argument: "partNumber", reason })
}

#[cfg(test)]
mod tests {
    use meridian_index::VersionId;

    use super::*;
    use meridian_index::{Attributes, PartSize};
    use meridian_types::{DatacenterId, Stamp, Timestamp};

    fn info(parts: &[(u16, u64)], size: u64) -> ObjectInfo {
        ObjectInfo {
            written_class: None,
            key: "k".parse().unwrap(),
            size,
            etag: String::new(),
            attributes: Attributes::default(),
            stamp: Stamp::new(Timestamp::ZERO, DatacenterId::new(1).unwrap()),
            version: VersionId::Null,
            shown_version: None,
            last_modified_unix_ms: 0,
            parts: parts
                .iter()
                .map(|(number, size)| PartSize { number: *number, size: *size, checksum: None })
                .collect(),
            checksums: Vec::new(),
        }
    }

    #[test]
    fn part_numbers_select_the_range_of_the_part() {
        let object = info(&[(1, 5), (3, 7), (9, 2)], 14);
        assert_eq!(part_range(&object, 1).unwrap(), 0..5);
        assert_eq!(part_range(&object, 3).unwrap(), 5..12);
        assert_eq!(part_range(&object, 9).unwrap(), 12..14);
        assert!(matches!(part_range(&object, 2), Err(ObjectError::InvalidPartNumber { parts: 3, .. })));
        for number in [0, 10_001] {
            assert!(matches!(part_range(&object, number), Err(ObjectError::InvalidArgument { .. })));
        }
    }

    #[test]
    fn objects_without_parts_have_a_single_part() {
        assert_eq!(part_range(&info(&[], 9), 1).unwrap(), 0..9);
        assert!(matches!(part_range(&info(&[], 9), 2), Err(ObjectError::InvalidPartNumber { .. })));
    }
}
