//! Creates the buckets of virtual disks, and keeps them out of classes that are coded across datacenters.

use meridian_boxed::boxed;
use meridian_env::entropy;
use meridian_index::{
    BucketOutcome, BucketRow, BucketSettings, ClassSettings, DiskLabel, DiskOperation, DocumentKind, Operation,
    Outcome, STANDARD_CLASS,
};
use meridian_rows::{ObjectError, RefusalCode, refusal, unexpected};
use meridian_types::{BucketId, BucketName, PartitionId, Scope, Timestamp};

use super::Buckets;
use super::forks::NewFork;
use super::past_names::check_new_name;
use crate::Past;

impl Buckets {
    /// Returns the name of the bucket.
    #[boxed]
    pub async fn create_disk(
        &self,
        label: DiskLabel,
        settings: BucketSettings,
        owner: &str,
    ) -> Result<BucketName, ObjectError> {
        self.check_new_disk(&label, &settings).await?;
        let (name, own_name) = (label.name.clone(), BucketName::of_disk(entropy::secret()));
        let (owner, deadline) = (owner.to_owned(), Timestamp::MAX);
        let creation = Box::new(DiskOperation::Create { own_name: own_name.clone(), label, settings, owner, deadline });
        match self.rows.propose(PartitionId::CATALOG, Operation::Disk(creation), Timestamp::ZERO).await.outcome? {
            Outcome::Bucket(BucketOutcome::Created { existed: false, .. }) => Ok(own_name),
            Outcome::Bucket(BucketOutcome::Created { .. }) => Err(ObjectError::BucketAlreadyExists(name)),
            outcome => Err(refusal(&outcome, &name).unwrap_or_else(|| unexpected("a creation", &outcome))),
        }
    }

    /// Returns the name of the bucket.
    #[boxed]
    pub async fn fork_disk(
        &self,
        parent: &BucketRow,
        label: DiskLabel,
        at: Option<&Past>,
        allow_incomplete: bool,
    ) -> Result<BucketName, ObjectError> {
        self.check_new_disk(&label, &parent.settings).await?;
        let own_name = BucketName::of_disk(entropy::secret());
        let id = BucketId::of_disk(&own_name).expect("it is the name of a disk");
        let new = NewFork { name: label.name.clone(), own_name, id, disk: Some(label) };
        Ok(self.create_fork(parent, new, at, allow_incomplete).await?.name.clone())
    }

    async fn check_new_disk(&self, label: &DiskLabel, settings: &BucketSettings) -> Result<(), ObjectError> {
        check_new_name(&label.name)?;
        let class = class_of(settings);
        match self.classes().await?.named(class) {
            Some(row) if is_across(&row.settings) => Err(coded_across(class, &label.name)),
            _ => Ok(()),
        }
    }

    /// Refuses settings that the disks of a class can't have.
    pub(super) async fn check_class_of_disks(&self, class: &str, settings: &ClassSettings) -> Result<(), ObjectError> {
        let buckets = if is_across(settings) { self.list_buckets().await? } else { Vec::new() };
        let disk = buckets.iter().find(|row| row.id.is_disk() && class_of(&row.settings) == class);
        disk.map_or(Ok(()), |disk| Err(coded_across(class, &disk.name)))
    }
}

fn class_of(settings: &BucketSettings) -> &str {
    settings.document(DocumentKind::StorageClass).unwrap_or(STANDARD_CLASS)
}

fn is_across(class: &ClassSettings) -> bool {
    class.layouts.iter().any(|rule| rule.scope == Scope::Across)
}

fn coded_across(class: &str, disk: &BucketName) -> ObjectError {
    let message = format!(
        "class {class} can't both store the virtual disk {disk} and be coded across datacenters, because a \
         failover needs all bytes in one of them: use another class"
    );
    ObjectError::Refused { code: RefusalCode::InvalidStorageClass, message }
}
