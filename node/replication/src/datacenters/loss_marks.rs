//! Marks the holds and the virtual disks that may have lost writes, so that they fail instead of showing an older
//! state (`lost-history-fails`). The survivors of a datacenter do that, and so does a datacenter after its recovery.
//!
//! Invariant: after a recovery, each node marks them before it serves a client or another datacenter. Repeating that
//! changes nothing, also if a disk has been restored in between.

use std::collections::BTreeMap;

use meridian_control::RecoveryRecord;
use meridian_index::query::{self, Query};
use meridian_index::{
    BucketRow, DESCRIPTOR_KEY, Having, HoldChange, HoldId, HoldKind, HoldLoss, HoldOperation, HoldRefusal, HoldRow,
    Moment, ObjectVersion, Operation, Outcome, PARTIAL_RESCUE_SUFFIX, RESCUE_PREFIX, Refusal,
};
use meridian_partitions::Meta;
use meridian_types::{BucketId, DatacenterId, ObjectKey, PartitionId, Timestamp, partition_of};
use serde::Deserialize;

use crate::error::ReplicationError;

/// See the module.
pub struct LossMarks<'m> {
    pub meta: &'m Meta,
    pub own: DatacenterId,
    /// The datacenter that has lost writes, for messages.
    pub name: String,
}

/// A snapshot `rescue-TIME` of a disk.
pub(super) struct RescuePoint {
    /// All writes up to this time have survived.
    pub time: Timestamp,
    pub moment: Moment,
    /// The moment is not the state at `time`, or some of its bytes are lost.
    pub is_partial: bool,
    /// No datacenter has reclaimed by a later time.
    pub watermark: Timestamp,
}

/// The part of a disk's descriptor that says who has written the disk (docs/formats/disk-descriptor.md).
#[derive(Deserialize)]
pub(super) struct Owners {
    pub owner: DatacenterId,
    needs: BTreeMap<DatacenterId, Timestamp>,
}

impl Owners {
    pub fn of(descriptor: Option<&ObjectVersion>) -> Option<Self> {
        Self::read(&descriptor?.body()?.attributes.user_metadata)
    }

    fn read(metadata: &[(String, String)]) -> Option<Self> {
        let (_, text) = metadata.iter().find(|(name, _)| name == "descriptor")?;
        serde_json::from_slice(hex::decode(text).ok()?.strip_prefix(b"1 ")?).ok()
    }

    /// Includes the writes of `lost` up to `time`. Earlier owners may have written after that. Their writes are
    /// included too, unless they follow a lost one.
    pub fn moment(&self, lost: DatacenterId, time: Timestamp) -> Moment {
        let end = self.needs.values().copied().fold(time, Timestamp::max);
        if end == time || self.needs.get(&lost).is_some_and(|needed| *needed > time) {
            return Moment::at(time);
        }
        Moment { time: end, others: BTreeMap::from([(lost, time)]) }
    }
}

impl LossMarks<'_> {
    /// Marks what may have writes that a recovery has lost. Nothing shows which writes those were. So that is every
    /// hold beyond the end of a log, and every disk of this datacenter.
    ///
    /// # Errors
    /// A partition or the catalog is unavailable. The call is safe to retry.
    pub async fn after_recovery(&self, record: &RecoveryRecord) -> Result<(), ReplicationError> {
        let (reclaimed, recovered) = record.between;
        let complete = record.complete_until.unwrap_or(reclaimed);
        if complete >= recovered {
            return Ok(());
        }
        let both = (query::Holds { bucket: None }, query::BucketsWith { settings: vec![Having::VDISK] });
        let (holds, disks) = self.query(PartitionId::CATALOG, both).await?;
        for hold in &holds {
            if hold.loss.is_none() && hold.created.timestamp <= recovered && hold.moment.of(self.own) > complete {
                self.lose(hold).await?;
            }
        }
        for disk in &disks {
            let descriptor = self.descriptor(disk.id).await?;
            let owners = Owners::of(descriptor.as_ref());
            let is_affected = match descriptor.filter(|row| !row.is_imported()).map(|row| row.stamp) {
                None => disk.created.datacenter == self.own && disk.created.timestamp <= recovered,
                Some(stamp) if stamp.timestamp > recovered => false,
                // The new owner of a disk that has just moved away needs the last writes.
                Some(stamp) if stamp.datacenter == self.own && stamp.timestamp > complete => true,
                Some(_) => owners.as_ref().is_some_and(|it| it.owner == self.own),
            };
            if !is_affected || self.has_rescue(disk.id).await? {
                continue;
            }
            let moment = owners.map_or(Moment::at(complete), |it| it.moment(self.own, complete));
            let whole = RescuePoint { time: complete, moment, is_partial: false, watermark: reclaimed };
            if !self.rescue(disk, &whole).await? {
                self.rescue(disk, &RescuePoint { moment: Moment::at(recovered), is_partial: true, ..whole }).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn lose(&self, hold: &HoldRow) -> Result<(), ReplicationError> {
        let name = hold.name().unwrap_or_else(|| hold.kind.word().to_owned());
        match self.change(hold.bucket, HoldChange::Lose { id: hold.id, loss: HoldLoss::Found }).await? {
            Outcome::Hold(Ok(())) => tracing::error!(bucket = %hold.bucket_name, name, "a hold has lost writes"),
            Outcome::Refused(Refusal::NoSuchBucket) | Outcome::Hold(Err(HoldRefusal::NotFound)) => {}
            other => return Err(self.refused(format!("{name} of {} can't be marked now: {other:?}", hold.bucket_name))),
        }
        Ok(())
    }

    /// Gives the disk its snapshot. Returns false if history does not reach back to the moment.
    pub(super) async fn rescue(&self, disk: &BucketRow, point: &RescuePoint) -> Result<bool, ReplicationError> {
        let suffix = if point.is_partial { PARTIAL_RESCUE_SUFFIX } else { "" };
        let name = format!("{RESCUE_PREFIX}{}{suffix}", point.time.unix_ms());
        let id = HoldId(meridian_env::entropy::secret());
        let kind = HoldKind::Snapshot { name: name.clone(), turn: None };
        let add = HoldChange::Add { id, kind, moment: point.moment.clone(), is_incomplete: false };
        let mut outcome = self.change(disk.id, add).await?;
        if outcome == Outcome::Hold(Ok(())) {
            let confirm = HoldChange::Confirm { id, watermark: point.watermark, locked_until_unix_ms: 0 };
            outcome = self.change(disk.id, confirm).await?;
        }
        match outcome {
            Outcome::Hold(Ok(())) => tracing::error!(disk = %disk.name, name, "restore the disk to this snapshot"),
            Outcome::Hold(Err(HoldRefusal::NameTaken)) => {}
            Outcome::Hold(Err(HoldRefusal::Unprotected)) => return Ok(false),
            other => {
                let reason = format!("the recovery point of the disk {} can't be kept now: {other:?}", disk.name);
                return Err(self.refused(reason));
            }
        }
        Ok(true)
    }

    pub(super) async fn has_rescue(&self, disk: BucketId) -> Result<bool, ReplicationError> {
        let holds = self.query(PartitionId::CATALOG, query::Holds { bucket: Some(disk) }).await?;
        Ok(holds.iter().filter_map(HoldRow::name).any(|name| name.starts_with(RESCUE_PREFIX)))
    }

    pub(super) async fn descriptor(&self, bucket: BucketId) -> Result<Option<ObjectVersion>, ReplicationError> {
        let key: ObjectKey = DESCRIPTOR_KEY.parse().expect("it is a valid key");
        let partition = partition_of(bucket, &key, self.meta.partition_count());
        self.query(partition, query::Object { bucket, key }).await
    }

    async fn query<Q: Query>(&self, partition: PartitionId, query: Q) -> Result<Q::Reply, ReplicationError> {
        let reply = self.meta.query(partition, query).await;
        reply.map_err(|source| ReplicationError::Meta { what: "read a partition", datacenter: self.own, source })
    }

    async fn change(&self, bucket: BucketId, change: HoldChange) -> Result<Outcome, ReplicationError> {
        let change =
            Operation::Hold(Box::new(HoldOperation::Change { bucket, grace_ms: 0, is_by_admin: true, change }));
        let request = meridian_env::entropy::request_id();
        let outcome = self.meta.propose(PartitionId::CATALOG, request, change, Timestamp::ZERO).await;
        outcome.map_err(|source| ReplicationError::Meta { what: "change a snapshot", datacenter: self.own, source })
    }

    fn refused(&self, reason: String) -> ReplicationError {
        ReplicationError::BadDatacenter { name: self.name.clone(), reason, is_conflict: true }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rescue_of_a_moved_disk_keeps_the_writes_of_its_earlier_owner() {
        let text = r#"1 {"disk":"d","size":8192,"owner":2,"state":{"moving":{"from":1}},"needs":{"1":9,"2":4}}"#;
        let owners = Owners::read(&[("descriptor".to_owned(), hex::encode(text))]).unwrap();
        let [earlier, lost] = [1, 2].map(|id| DatacenterId::new(id).unwrap());
        assert_eq!(owners.owner, lost);
        for (watermark, kept) in [(3, 3), (4, 9), (12, 12)] {
            let moment = owners.moment(lost, Timestamp::from_raw(watermark));
            assert_eq!((moment.of(lost).raw(), moment.of(earlier).raw()), (watermark, kept));
        }
    }
}
