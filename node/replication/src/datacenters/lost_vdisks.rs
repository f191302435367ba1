//! Keeps the recovery points of the virtual disks of a lost datacenter (docs/design/disk-fences.md#lost-writes).

use std::collections::BTreeMap;

use meridian_index::{BucketRow, ClassRow, DocumentKind, Having, Moment, query};
use meridian_types::{BucketId, DatacenterId, PartitionId, Timestamp};

use super::Datacenters;
use super::forgetting::ROWS_IN_STEP;
use super::loss_marks::{Owners, RescuePoint};
use super::lost_history::READ;
use crate::error::ReplicationError;

/// What the snapshot `rescue-TIME` of a disk shows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rescue {
    /// The data watermark.
    Whole,
    /// The moment before the first write below that watermark whose bytes are lost.
    BeforeHole,
    /// The data watermark, although bytes below it are lost.
    Partial,
    /// What has survived, because history does not reach back to the watermark.
    Present,
}

impl Datacenters {
    /// Above the data watermark, a write of a disk may have survived without an earlier one. Each disk of `lost` with
    /// such writes gets a snapshot at the watermark, before that advances (docs/design/disk-fences.md#lost-writes).
    pub(super) async fn rescue_disks(&self, lost: DatacenterId) -> Result<(), ReplicationError> {
        let both = (query::BucketsWith { settings: vec![Having::VDISK] }, query::Classes {});
        let (disks, classes) = self.local.query(PartitionId::CATALOG, READ, both).await?;
        let reverted = if disks.is_empty() { BTreeMap::new() } else { self.first_reverted(lost).await? };
        for disk in disks {
            let class = disk.settings.document(DocumentKind::StorageClass).and_then(|name| classes.named(name));
            let time = self.recovery_point(lost, class);
            // The watermark is too high if a mirror was lost after it had confirmed the bytes.
            let hole = reverted.get(&disk.id).filter(|first| **first <= time);
            if let Some(first) = hole
                && self.rescue(&disk, lost, Timestamp::from_raw(first.raw() - 1), Rescue::BeforeHole).await?
            {
                continue;
            }
            if self.rescue(&disk, lost, time, if hole.is_some() { Rescue::Partial } else { Rescue::Whole }).await? {
                continue;
            }
            if time != self.recovery_point(lost, class) {
                let reason = format!("the recovery point of the disk {} has just moved", disk.name);
                return Err(Self::conflict(&self.peers.name_of(lost), reason));
            }
            if !self.rescue(&disk, lost, time, Rescue::Present).await? {
                return Err(Self::conflict(&self.peers.name_of(lost), format!("{} can't be marked now", disk.name)));
            }
        }
        Ok(())
    }

    /// For each disk, the time of its first write whose bytes were lost with `lost`.
    async fn first_reverted(&self, lost: DatacenterId) -> Result<BTreeMap<BucketId, Timestamp>, ReplicationError> {
        let mut firsts = BTreeMap::new();
        for partition in (0..self.local.meta.partition_count()).map(PartitionId) {
            let mut after = None;
            loop {
                let page = query::RevertedWrites { lost_with: lost, after, limit: ROWS_IN_STEP };
                let rows = self.local.query(partition, READ, page).await?;
                for (_, write) in rows.iter().filter(|(_, write)| write.bucket.is_vdisk()) {
                    let first = firsts.entry(write.bucket).or_insert(Timestamp::MAX);
                    *first = write.stamp.timestamp.min(*first);
                }
                let Some((last, _)) = rows.last().filter(|_| rows.len() == ROWS_IN_STEP) else { break };
                after = Some(last.clone());
            }
        }
        Ok(firsts)
    }

    /// Gives the disk a snapshot at `time`, if it needs one. Returns false if history does not reach back so far.
    async fn rescue(
        &self,
        disk: &BucketRow,
        lost: DatacenterId,
        time: Timestamp,
        rescue: Rescue,
    ) -> Result<bool, ReplicationError> {
        let Some(moment) = self.rescue_moment(disk.id, lost, time, rescue).await? else { return Ok(true) };
        let point = RescuePoint {
            time,
            moment: if rescue == Rescue::Present { Moment::at(self.local.clock.wall()) } else { moment },
            is_partial: matches!(rescue, Rescue::Partial | Rescue::Present),
            watermark: time.max(self.stable.holds_arrived()),
        };
        self.loss_marks(lost).rescue(disk, &point).await
    }

    /// The time up to which the survivors have all writes of `lost` in a class. A datacenter that the class names has
    /// all of them up to its own watermark. Otherwise any survivor may have the only mirror of a volume.
    fn recovery_point(&self, lost: DatacenterId, class: Option<&ClassRow>) -> Timestamp {
        let members = self.peers.members().into_iter();
        let mut times: BTreeMap<_, _> = members.map(|(id, _)| (id, self.stable.durable_in(lost, id))).collect();
        times.retain(|id, time| *time > Timestamp::ZERO && !self.peers.is_given_up(*id));
        times.insert(self.local.own(), self.data_watermark_of(lost));
        let named = class.and_then(|class| class.settings.datacenters.iter().filter_map(|id| times.get(id)).max());
        named.or(times.values().min()).copied().unwrap_or(Timestamp::ZERO)
    }

    fn data_watermark_of(&self, origin: DatacenterId) -> Timestamp {
        let known = self.peers.sources().get(origin).map_or(Timestamp::ZERO, |source| self.watermarks.of(&source).1);
        known.max(self.watermarks.committed(origin).1)
    }

    /// The moment to keep, if `lost` owns the disk or has moved it away last, and may have written to it after `time`.
    async fn rescue_moment(
        &self,
        bucket: BucketId,
        lost: DatacenterId,
        time: Timestamp,
        rescue: Rescue,
    ) -> Result<Option<Moment>, ReplicationError> {
        let marks = self.loss_marks(lost);
        let descriptor = marks.descriptor(bucket).await?;
        let owners = Owners::of(descriptor.as_ref());
        // After a move, the records of the new owner can survive without any of its descriptors.
        let is_owner = owners.as_ref().is_some_and(|it| it.owner == lost);
        if descriptor.is_some_and(|row| row.stamp.datacenter != lost && (!is_owner || row.is_imported())) {
            return Ok(None);
        }
        let moment = Moment { time: Timestamp::MAX, others: BTreeMap::from([(lost, time)]) };
        // A rebuilt datacenter would attach its disks again, and their last writes may have left no trace here.
        let continues = is_owner && self.local.state_of(lost).is_accepted() && !marks.has_rescue(bucket).await?;
        for partition in (0..self.local.meta.partition_count()).map(PartitionId) {
            let omits = query::OmitsWrite { bucket, moment: moment.clone() };
            if rescue != Rescue::Whole || continues || self.local.query(partition, READ, omits).await? {
                return Ok(Some(owners.map_or(Moment::at(time), |it| it.moment(lost, time))));
            }
        }
        Ok(None)
    }
}
