//! The snapshots of a disk are those of its bucket.
//!
//! Invariant: each use checks what the snapshot shows, because schedules take snapshots in any state of the disk.

use meridian_admin_api::VdiskSnapshot;
use meridian_boxed::boxed;
use meridian_history::{Past, compact_form, parse_time};
use meridian_index::{RESCUE_PREFIX, query};
use meridian_object::{HoldRow, ObjectError, RefusalCode, VdiskBucket};
use meridian_types::PartitionId;

use super::Vdisks;
use crate::descriptor::{Descriptor, State, conflict, invalid};

impl Vdisks {
    /// Takes a snapshot, also of an attached disk.
    ///
    /// # Errors
    /// Also those of `History::create_snapshot`.
    #[boxed]
    pub async fn create_snapshot(&self, disk: &VdiskBucket, name: &str) -> Result<VdiskSnapshot, ObjectError> {
        if name.starts_with(RESCUE_PREFIX) {
            return Err(invalid("name", format!("names that begin with {RESCUE_PREFIX} are reserved")));
        }
        self.check_copyable(disk).await?;
        let hold = self.history.create_snapshot(&disk.row, name, None).await?;
        let read = self.read_whole(disk, &hold).await;
        if matches!(read, Err(ObjectError::Refused { .. })) {
            self.history.remove_hold(hold.bucket, hold.id).await?;
        }
        Ok(shown(disk, &hold, read?.0.size))
    }

    /// All snapshots, also the unusable ones, the oldest first. The disk may be deleted.
    #[boxed]
    pub async fn snapshots(&self, disk: &VdiskBucket) -> Result<Vec<VdiskSnapshot>, ObjectError> {
        let (holds, mut found) = (self.history.holds_of(disk.row.id).await?, Vec::new());
        let named: Vec<&HoldRow> = holds.moments().filter(|hold| hold.name().is_some()).collect();
        for hold in named {
            let unusable = |reason: String| VdiskSnapshot { unusable: Some(reason), ..shown(disk, hold, 0) };
            // The last snapshot of a failed datacenter may never arrive, and must not hide the others.
            let (maker, own) = (hold.created.datacenter, self.objects.datacenter());
            if self.watermark(maker, own) < hold.moment.of(maker) {
                found.push(unusable("not all its bytes have arrived: see `meridian replication status`".to_owned()));
                continue;
            }
            match self.read_whole(disk, hold).await {
                Err(ObjectError::Refused { message, .. }) => found.push(unusable(message)),
                read => found.push(shown(disk, hold, read?.0.size)),
            }
        }
        Ok(found)
    }

    /// The snapshot with this name. For a time in the window, the name is the one that `BUCKET--at-NAME` takes.
    #[boxed]
    pub async fn snapshot_or_time(&self, disk: &VdiskBucket, text: &str) -> Result<VdiskSnapshot, ObjectError> {
        let Some((name, created_unix_ms)) = compact_form(text).zip(parse_time(text)) else {
            let found = self.snapshots(disk).await?.into_iter().find(|snapshot| snapshot.name == text);
            return found.ok_or_else(|| no_snapshot(disk, text));
        };
        let size = self.read_time(disk, text).await?.0.size;
        Ok(VdiskSnapshot { name, disk: disk.row.name.to_string(), size, created_unix_ms, unusable: None })
    }

    /// The disks that may have snapshots, also the deleted ones.
    #[boxed]
    pub async fn with_snapshots(&self) -> Result<Vec<VdiskBucket>, ObjectError> {
        let mut found = Vec::new();
        for (name, id) in self.objects.rows().query(PartitionId::CATALOG, query::HeldBuckets {}).await? {
            if id.is_vdisk() {
                found.extend(self.disks.find(&name).await?);
            }
        }
        Ok(found)
    }

    /// Clones of the snapshot stay. It is refused while a restore needs the snapshot.
    #[boxed]
    pub async fn delete_snapshot(&self, disk: &VdiskBucket, name: &str) -> Result<(), ObjectError> {
        let id = self.snapshot_named(disk, name).await?.id;
        if disk.row.is_active() {
            let now = self.read(disk).await?.descriptor;
            if matches!(now.state, State::Restoring { hold, .. } if hold == id) {
                return Err(now.busy());
            }
            if self.disks.rescue(&disk.row).await?.is_some_and(|rescue| rescue.id == id) {
                self.check_intact(disk).await?;
            }
        }
        match self.history.holds_of(disk.row.id).await?.live(id) {
            Some(snapshot) => self.history.delete_snapshot(snapshot).await,
            None => Ok(()),
        }
    }

    pub(super) async fn snapshot_named(&self, disk: &VdiskBucket, name: &str) -> Result<HoldRow, ObjectError> {
        self.history.holds_of(disk.row.id).await?.snapshot(name).cloned().ok_or_else(|| no_snapshot(disk, name))
    }

    /// Checks that the present of this datacenter has every acknowledged write.
    #[boxed]
    pub(super) async fn check_copyable(&self, disk: &VdiskBucket) -> Result<(), ObjectError> {
        let now = self.read_own(disk).await?.descriptor;
        match now.state {
            State::Detached | State::Attached { .. } if !now.is_importing() => self.check_intact(disk).await,
            _ => Err(now.busy()),
        }
    }

    /// The descriptor at a held moment, unless that moment shows a mixture (`disks-are-never-mixed`).
    #[boxed]
    pub(super) async fn read_whole(
        &self,
        disk: &VdiskBucket,
        hold: &HoldRow,
    ) -> Result<(Descriptor, Past), ObjectError> {
        self.read_if_whole(disk, self.history.held_past(disk.row.id, hold.id).await?).await
    }

    /// Like `read_whole`, for a time in the window.
    #[boxed]
    pub(super) async fn read_time(&self, disk: &VdiskBucket, time: &str) -> Result<(Descriptor, Past), ObjectError> {
        self.read_if_whole(disk, self.history.resolve_moment(&disk.row, time).await?).await
    }

    async fn read_if_whole(&self, disk: &VdiskBucket, past: Past) -> Result<(Descriptor, Past), ObjectError> {
        let then = self.read_at(disk, &past).await?;
        let rescue = self.disks.rescue(&disk.row).await?;
        let is_after_loss = rescue.is_some_and(|it| past.moment.of(then.owner) > it.moment.of(then.owner));
        if is_after_loss || !then.is_whole_at(&past.moment) {
            return Err(conflict(
                "at that moment the disk was being created, imported, restored, moved or deleted, or it has lost \
                 writes: use another snapshot or time",
            ));
        }
        Ok((then, past))
    }
}

fn no_snapshot(disk: &VdiskBucket, name: &str) -> ObjectError {
    let message = format!("the disk {} has no snapshot {name:?}", disk.name);
    ObjectError::Refused { code: RefusalCode::NoSuchBucket, message }
}

fn shown(disk: &VdiskBucket, hold: &HoldRow, size: u64) -> VdiskSnapshot {
    let (name, created_unix_ms) = (hold.name().unwrap_or_default(), hold.moment.time.unix_ms());
    VdiskSnapshot { name, disk: disk.row.name.to_string(), size, created_unix_ms, unusable: None }
}
