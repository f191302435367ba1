//! Clones and failovers. Both hold a moment, check what it shows, and only then fork it.
//!
//! Invariant: no object of the source changes (`failover-overwrites-nothing`).

use meridian_admin_api::{CloneVdisk, FailedOver, Vdisk};
use meridian_boxed::boxed;
use meridian_history::{Past, parse_time};
use meridian_index::query;
use meridian_object::{HoldKind, HoldRow, Moment, ObjectError, RefusalCode, VdiskBucket};
use meridian_types::{BucketName, DatacenterId, Timestamp};

use super::creation::{label, parse_name, taken};
use super::{Vdisks, origin_of};
use crate::descriptor::{Descriptor, Origin, Source, State, check_size, conflict};

/// A stamp can be ahead of the clock of its node, and that clock ahead of the others: each by up to the allowed skew.
const SKEWS: u64 = 2;

impl Vdisks {
    /// Clones the present in the owning datacenter, or a snapshot or a time in any that stores the class of the disk.
    ///
    /// # Errors
    /// `InvalidArgument` for the name or the size; `QuotaExceeded` for a thick disk.
    #[boxed]
    pub async fn clone_disk(&self, parent: &VdiskBucket, request: &CloneVdisk) -> Result<Vdisk, ObjectError> {
        let (name, id, size) = (parse_name(&request.name)?, &parent.row.name, request.size);
        let source = Source::Clone { of: request.snapshot.as_ref().map_or(id.to_string(), |at| format!("{id}@{at}")) };
        let created = match (self.existing(&name).await?, &request.snapshot) {
            (Some(disk), _) => Ok(disk),
            (None, Some(snapshot)) if parse_time(snapshot).is_none() => {
                self.fork(parent, &self.snapshot_named(parent, snapshot).await?, &name, &source, size).await
            }
            (None, time) => {
                let past = match time {
                    Some(time) => Some(self.read_time(parent, time).await?.1),
                    None => self.check_copyable(parent).await.map(|()| None)?,
                };
                let hold = self.history.add_hold(&parent.row, HoldKind::Restore, past.as_ref()).await?;
                let forked = self.fork(parent, &hold, &name, &source, size).await;
                self.release(&hold).await;
                forked
            }
        };
        let disk = self.or_winner(created, &name, &parent.row.owner).await?;
        let origin = origin_of(&disk)?;
        if origin.source != source || size.is_some_and(|size| size != origin.first.size) {
            return Err(taken(&name));
        }
        self.finish_creation(&disk).await
    }

    /// Makes the disk `name` from what this datacenter has of another's disk. No other datacenter needs to respond.
    #[boxed]
    pub async fn failover(&self, parent: &VdiskBucket, name: &str) -> Result<FailedOver, ObjectError> {
        let name = parse_name(name)?;
        let created = match self.existing(&name).await? {
            Some(disk) => Ok(disk),
            None => self.fork_remains(parent, &name).await,
        };
        let disk = self.or_winner(created, &name, &parent.row.owner).await?;
        match origin_of(&disk)?.source {
            Source::Failover { of, point_unix_ms } if of == parent.row.name.as_str() => {
                let (shown, unreadable) =
                    (self.finish_creation(&disk).await?, self.disks.first_unreadable(&disk.row).await?);
                // What is left of such a disk can be readable, and older than the recovery point.
                let rescue = self.disks.rescue(&parent.row).await?.and_then(|hold| hold.name());
                let partial = rescue.filter(|name| name.ends_with(meridian_index::PARTIAL_RESCUE_SUFFIX));
                let unreadable = unreadable.or(partial.map(|name| format!("the last writes before {name}")));
                Ok(FailedOver { disk: shown, recovery_point_unix_ms: point_unix_ms, unreadable })
            }
            _ => Err(taken(&name)),
        }
    }

    #[boxed]
    async fn fork_remains(&self, parent: &VdiskBucket, name: &BucketName) -> Result<VdiskBucket, ObjectError> {
        // Read before the descriptor, which then knows every owner that has written below them.
        let mut watermarks = self.history.data_watermarks().await?;
        let (now, own) = (self.read(parent).await?.descriptor, self.objects.datacenter());
        self.check_membership_known(now.owner).await?;
        self.check_failover(parent, &now).await?;
        let source =
            |point| Source::Failover { of: parent.row.name.to_string(), point_unix_ms: self.acknowledged_ms(point) };
        let early = || ObjectError::unavailable("the disk has not arrived here yet: see `meridian replication status`");
        let point = self.recovery_point(parent, &now, own).await?.ok_or_else(early)?;
        if let Some(rescue) = self.disks.rescue(&parent.row).await? {
            return self.fork(parent, &rescue, name, &source(point), None).await;
        }
        let time = point.min(now.complete_through(|writer| watermarks.get(&writer).copied().unwrap_or(Timestamp::MAX)));
        if time < parent.row.created.timestamp {
            return Err(early());
        }
        // The past of an owner that has left may be reclaimed. But without a rescue, its present is whole.
        let is_present = !self.is_member(now.owner) && now.has_needs(|writer| self.watermark(writer, own));
        watermarks.retain(|_, watermark| *watermark < time);
        let past = Past { moment: Moment { time, others: watermarks }, hold: None, is_incomplete: false };
        let hold = match self.history.add_hold(&parent.row, HoldKind::Restore, (!is_present).then_some(&past)).await {
            Err(ObjectError::Refused { code: RefusalCode::NoSuchBucket, .. }) => return Err(early()),
            held => held?,
        };
        let forked = self.fork(parent, &hold, name, &source(time), None).await;
        self.release(&hold).await;
        forked
    }

    async fn check_failover(&self, disk: &VdiskBucket, now: &Descriptor) -> Result<(), ObjectError> {
        let (own, here) = (self.objects.datacenter(), self.objects.region());
        let has_bytes = origin_of(disk)?.settings.sites.contains(&own)
            || self.sites_of(disk, now.owner).await?.contains(&own)
            || now.state == (State::Moving { from: own })
            || (!self.is_member(now.owner) && self.buckets.keeps_copies_elsewhere(&disk.row));
        match now.state {
            State::Deleting => Err(now.busy()),
            _ if now.is_importing() => Err(now.busy()),
            _ if now.owner == own && !matches!(now.state, State::Moving { .. }) => {
                Err(conflict(format!("{here} owns the disk: send the failover to the datacenter that takes over")))
            }
            _ if has_bytes => Ok(()),
            _ => Err(conflict(format!("{here} is not a failover datacenter of the disk: see `meridian vdisk show`"))),
        }
    }

    /// The stamp up to which a failover to `site` keeps all writes, if one is possible.
    #[boxed]
    pub(super) async fn recovery_point(
        &self,
        disk: &VdiskBucket,
        now: &Descriptor,
        site: DatacenterId,
    ) -> Result<Option<Timestamp>, ObjectError> {
        let (rows, created) = (self.objects.rows(), disk.row.created.timestamp);
        let mut point = now.complete_through(|writer| self.watermark(writer, site));
        if let Some(rescue) = self.disks.rescue(&disk.row).await? {
            point = point.min(now.complete_through(|writer| rescue.moment.of(writer)));
        } else if !self.is_member(now.owner) {
            let logs = rows.query_all(vec![query::Passed { own: rows.datacenter() }; rows.partitions().into()]).await?;
            let end = logs.iter().map(|passed| passed.get(&now.owner).copied()).min().flatten();
            point = point.min(end.unwrap_or(created).max(created));
        }
        let is_possible = !matches!(now.state, State::Creating | State::Deleting) && !now.is_importing();
        Ok((is_possible && (created..Timestamp::MAX).contains(&point)).then_some(point))
    }

    /// Every write that was acknowledged before the result, by any correct clock, is stamped below `point`.
    pub(super) fn acknowledged_ms(&self, point: Timestamp) -> u64 {
        point.unix_ms().saturating_sub(SKEWS * self.objects.rows().skew_ms_max())
    }

    #[boxed]
    async fn fork(
        &self,
        parent: &VdiskBucket,
        hold: &HoldRow,
        name: &BucketName,
        source: &Source,
        size: Option<u64>,
    ) -> Result<VdiskBucket, ObjectError> {
        let (own, mut settings) = (self.objects.datacenter(), origin_of(parent)?.settings);
        self.check_stored_in(parent, own).await?;
        let (then, past) = if matches!(source, Source::Failover { .. }) {
            // Each write would wait for the datacenter that has failed.
            settings.remote_ack = false;
            settings.sites.extend((!settings.sites.is_empty()).then_some(own));
            self.read_for_failover(parent, hold).await?
        } else {
            self.read_whole(parent, hold).await?
        };
        let first = Descriptor { size: size.unwrap_or(then.size), ..then.forked(own, &past.moment) };
        check_size(first.size, then.size)?;
        if !first.has_needs(|writer| self.watermark(writer, own)) {
            return Err(ObjectError::unavailable("not all its bytes have arrived: see `meridian replication status`"));
        }
        let origin = Origin { settings, source: source.clone(), first };
        self.disks.fork(&parent.row, label(name, &origin), Some(&past), true).await
    }

    /// Nobody can choose another moment for a failover. So one within a restore gives the result of that restore.
    async fn read_for_failover(&self, disk: &VdiskBucket, held: &HoldRow) -> Result<(Descriptor, Past), ObjectError> {
        let past = self.history.held_past(disk.row.id, held.id).await?;
        let then = self.read_at(disk, &past).await?;
        match &then.state {
            State::Creating => Ok((then, past)),
            State::Restoring { snapshot, hold } => {
                let gone = || {
                    conflict(format!(
                        "the disk was being restored to {snapshot}, which is deleted: clone another snapshot"
                    ))
                };
                let holds = self.history.holds_of(disk.row.id).await?;
                let (target, past) = self.read_whole(disk, holds.live(*hold).ok_or_else(gone)?).await?;
                Ok((Descriptor { size: then.size, ..target }, past))
            }
            _ => self.read_whole(disk, held).await,
        }
    }

    /// The hold has the kind of a restore, because a worker removes those that no job uses.
    async fn release(&self, hold: &HoldRow) {
        if let Err(error) = self.history.remove_hold(hold.bucket, hold.id).await {
            tracing::info!(%error, "a temporary hold on a disk will be removed later");
        }
    }
}
