//! Creates forks (docs/design/forks.md).
//!
//! Invariant: the hold is committed before the fork, and the fork within `CREATION_MS_MAX` after it or never.

use std::sync::Arc;

use meridian_boxed::boxed;
use meridian_env::{entropy, stop_point};
use meridian_index::{
    BucketOutcome, BucketRow, BucketSettings, Capability, DocumentKind, Fork, ForkOperation, ForkState, HoldKind,
    HoldRow, NameTurn, Operation, Outcome, SettingChange, VdiskLabel, VdiskOperation, query,
};
use meridian_object::check_new_name;
use meridian_rows::{ObjectError, RefusalCode, refusal, require, unexpected};
use meridian_types::{BucketId, BucketName, PartitionId, Timestamp};

use super::History;
use super::moments::Past;

/// A hold that has no fork after this time is removed.
pub(crate) const CREATION_MS_MAX: u64 = 30_000;
/// The most ancestors that a read may have to look at.
pub(super) const DEPTH_MAX: usize = 32;
/// The settings that a fork takes from its parent, apart from the replica code and the region. None grants access.
const INHERITED: [DocumentKind; 5] = [
    DocumentKind::OwnerLimits,
    DocumentKind::Encryption,
    DocumentKind::OwnershipControls,
    DocumentKind::PublicAccessBlock,
    DocumentKind::StorageClass,
];

/// The settings that a deleted bucket gets back. An attacker may have set the others, to keep access or to delete.
pub(super) fn restored_settings(deleted: &BucketSettings) -> BucketSettings {
    use DocumentKind::{Cors, LossBudget, Quota, Tagging};
    // A default retention would put a lock on each restored object, before anybody could remove it.
    let object_lock = deleted.object_lock.map(|_| meridian_index::ObjectLock::default());
    let mut settings = BucketSettings { home: None, object_lock, ..deleted.clone() };
    settings.documents.retain(|kind, _| INHERITED.contains(kind) || [Cors, LossBudget, Quota, Tagging].contains(kind));
    settings
}

/// `name` is what clients use, and `own_name` what the row is stored under.
pub struct NewFork {
    pub name: BucketName,
    pub own_name: BucketName,
    pub id: BucketId,
    pub disk: Option<VdiskLabel>,
}

impl History {
    /// Creates the empty bucket `name` with the owner, the settings and the window of the deleted bucket `old`.
    /// Repeating the call succeeds.
    ///
    /// # Errors
    /// `Refused` if the name belongs to a bucket with objects or other settings; those of `create_bucket`.
    #[boxed]
    pub(crate) async fn create_again(
        &self,
        old: &BucketRow,
        name: &BucketName,
        is_admin: bool,
    ) -> Result<Arc<BucketRow>, ObjectError> {
        let settings = restored_settings(&old.settings);
        let taken = || refused(format!("the name {name} is in use again: delete that bucket, or add --into NEW-NAME"));
        let new = match self.buckets.create_bucket(name, settings.clone(), &old.owner).await {
            Err(ObjectError::BucketAlreadyExists(_)) => return Err(taken()),
            created => created?,
        };
        if new.existed && (new.bucket.settings != settings || !self.buckets.has_no_objects(&new.bucket).await?) {
            return Err(taken());
        }
        let holds = self.holds_of(old.id).await?;
        if let Some((row, window_ms)) =
            holds.windows(holds.closed).max_by_key(|(row, _)| (row.is_by_admin, row.created))
        {
            // An owner can make any number of copies, so these get no more than the owner could set.
            let is_copy = !is_admin && *name != old.name;
            let most = self.buckets.owner_limits(&new.bucket).window_ms_max.filter(|_| is_copy).unwrap_or(u64::MAX);
            let window_ms = Some(window_ms.min(most)).filter(|ms| *ms >= self.grace_ms());
            self.by_admin(row.is_by_admin && !is_copy).set_window(&new.bucket, window_ms).await?;
        }
        Ok(new.bucket)
    }

    /// Gives a new bucket the window, the schedule and the limits that an administrator had set for the last bucket of
    /// its name and owner. Otherwise the owner could end them by deleting the bucket and creating it again.
    #[boxed]
    pub(super) async fn inherit_protection(&self, new: &BucketRow) -> Result<(), ObjectError> {
        let mut earlier = Vec::new();
        for (name, id) in self.rows().query(PartitionId::CATALOG, query::HeldBuckets {}).await? {
            if name == new.name && id != new.id {
                earlier.push(self.holds_of(id).await?);
            }
        }
        earlier.retain(|holds| holds.latest().is_some_and(|row| row.owner == new.owner));
        let Some(holds) = earlier.iter().max_by_key(|holds| holds.latest().map(|row| row.created)) else {
            return Ok(());
        };
        let admin = self.by_admin(true);
        if let Some(text) = holds.settings().and_then(|settings| settings.document(DocumentKind::OwnerLimits)) {
            let limits = SettingChange::Document(DocumentKind::OwnerLimits, Some(text.to_owned()));
            self.buckets.change_bucket(&new.name, limits).await?;
        }
        let windows = holds.windows(holds.closed).filter(|(row, _)| row.is_by_admin);
        if let Some((_, window_ms)) = windows.max_by_key(|(row, _)| row.created) {
            admin.set_window(new, Some(window_ms)).await?;
        }
        let schedules = holds.rows.iter().filter(|row| row.is_by_admin && row.is_live());
        for row in schedules {
            if let HoldKind::Schedule(schedule) = row.kind {
                admin.set_schedule(new, Some(schedule)).await?;
            }
        }
        Ok(())
    }

    /// Creates the bucket `name` with the objects that `parent` has now, or had at the moment `at`. It belongs to the
    /// owner of `parent`, which may be deleted. No object is read. With `allow_incomplete`, `name` may also be a
    /// fork of `parent` that has lost writes, which then shows what has survived.
    ///
    /// # Errors
    /// `BucketAlreadyExists`; `Refused` for a reserved name, an incomplete moment, or more than 32 ancestors; those of
    /// `resolve_moment` and `add_hold`. After `Unavailable` the fork may exist.
    #[boxed]
    pub async fn fork_bucket(
        &self,
        parent: &BucketRow,
        name: &BucketName,
        at: Option<&str>,
        allow_incomplete: bool,
    ) -> Result<Arc<BucketRow>, ObjectError> {
        // Repeating the command for an existing clone accepts its loss.
        if !(allow_incomplete && name.is_of_vdisk()) {
            require(parent, Capability::Fork)?;
        }
        match self.buckets.bucket_row_linearizable(name).await {
            Err(ObjectError::NoSuchBucket(_)) => check_new_name(name)?,
            Err(error) => return check_new_name(name).and(Err(error)),
            Ok(row) => {
                let is_accepted = allow_incomplete && self.accept_loss(parent, &row).await?;
                return if is_accepted { Ok(row) } else { Err(ObjectError::BucketAlreadyExists(name.clone())) };
            }
        }
        let at = match at {
            Some(text) => Some(self.resolve_remains(parent, text, allow_incomplete).await?),
            None if parent.is_active() => None,
            None => return Err(refused(format!("{} is deleted: name an earlier moment with --at", parent.name))),
        };
        let own_name = name.of_fork(entropy::secret());
        let id = BucketId::derive(&own_name, 0);
        self.create_fork(
            parent,
            NewFork { name: name.clone(), own_name, id, disk: None },
            at.as_ref(),
            allow_incomplete,
        )
        .await
    }

    /// Like `fork_bucket`, for a caller that has checked the name and chosen the id.
    ///
    /// # Errors
    /// Those of `fork_bucket`.
    #[boxed]
    pub async fn create_fork(
        &self,
        parent: &BucketRow,
        new: NewFork,
        at: Option<&Past>,
        allow_incomplete: bool,
    ) -> Result<Arc<BucketRow>, ObjectError> {
        let (id, name) = (new.id, &new.name.clone());
        let hold = self.add_hold(parent, HoldKind::Fork { fork: id }, at).await?;
        stop_point("fork-held").await;
        let (outcome, is_certain) = match self.creation(parent, new, &hold, allow_incomplete).await {
            Ok(creation) => {
                let proposed = self.rows().propose(PartitionId::CATALOG, creation, Timestamp::ZERO).await;
                (proposed.outcome, proposed.certain)
            }
            Err(error) => (Err(error), true),
        };
        let error = match outcome {
            Ok(Outcome::Bucket(BucketOutcome::Created { bucket, .. })) if bucket == id => {
                return self.fork_row(id).await.map(Arc::new);
            }
            Ok(Outcome::Bucket(BucketOutcome::Created { .. })) => ObjectError::BucketAlreadyExists(name.clone()),
            Ok(outcome) => refusal(&outcome, name).unwrap_or_else(|| unexpected("a fork", &outcome)),
            Err(error) => error,
        };
        if is_certain && let Err(error) = self.remove_hold(parent.id, hold.id).await {
            tracing::info!(%error, "the hold of a failed fork will be removed later");
        }
        Err(error)
    }

    async fn creation(
        &self,
        parent: &BucketRow,
        NewFork { name, own_name, disk, .. }: NewFork,
        hold: &HoldRow,
        allow_incomplete: bool,
    ) -> Result<Operation, ObjectError> {
        if hold.is_incomplete && !allow_incomplete {
            let text = "this moment omits writes that were visible, because their bytes had not arrived: choose \
                        another one, or add --allow-incomplete";
            return Err(refused(text.to_owned()));
        }
        let depth = self.layers(parent, Some(Past::of(hold))).await?.len();
        if depth > DEPTH_MAX {
            let text = format!(
                "a fork has at most {DEPTH_MAX} ancestors: wait until {} has copied what it inherits",
                parent.name
            );
            return Err(refused(text));
        }
        let fork = Box::new(Fork {
            name: if disk.is_some() { own_name.clone() } else { name },
            own_name,
            turn: NameTurn::default(),
            parent: parent.id,
            parent_name: parent.name.clone(),
            hold: hold.id,
            moment: hold.moment.clone(),
            depth: depth as u8,
            state: ForkState::Inheriting,
        });
        let BucketSettings { code, region, mut documents, .. } = parent.settings.clone();
        documents.retain(|kind, _| INHERITED.contains(kind));
        let mut settings = BucketSettings { code, region, documents, ..BucketSettings::default() };
        let (owner, deadline) = (parent.owner.clone(), hold.created.timestamp.plus_ms(CREATION_MS_MAX));
        if let Some(label) = disk {
            settings.documents.insert(DocumentKind::Fork, fork.document());
            let creation = VdiskOperation::Create { own_name: fork.own_name, label, settings, owner, deadline };
            return Ok(Operation::Vdisk(Box::new(creation)));
        }
        Ok(Operation::Fork(Box::new(ForkOperation::Create { fork, settings, owner, deadline })))
    }

    /// The current row of a fork, which may be deleted.
    pub(crate) async fn fork_row(&self, id: BucketId) -> Result<BucketRow, ObjectError> {
        let row = self.rows().query(PartitionId::CATALOG, query::BucketById { id }).await?;
        row.ok_or_else(|| ObjectError::unavailable(format!("the fork {id} has not arrived in this datacenter yet")))
    }
}

fn refused(message: String) -> ObjectError {
    ObjectError::Refused { code: RefusalCode::InvalidRequest, message }
}
