//! Keeps the buckets of virtual disks out of classes that are coded across datacenters.

use meridian_index::{BucketSettings, ClassSettings, DocumentKind, Having, STANDARD_CLASS, VdiskLabel};
use meridian_rows::{ObjectError, RefusalCode};
use meridian_types::{BucketName, Scope};

use crate::buckets::Buckets;
use crate::buckets::past_names::check_new_name;

impl Buckets {
    /// # Errors
    /// `Refused` for a reserved name, or a class across datacenters; `Unavailable`.
    pub async fn check_new_vdisk(&self, label: &VdiskLabel, settings: &BucketSettings) -> Result<(), ObjectError> {
        check_new_name(&label.name)?;
        let class = class_of(settings);
        match self.classes().await?.named(class) {
            Some(row) if is_across(&row.settings) => Err(coded_across(class, &label.name)),
            _ => Ok(()),
        }
    }

    /// Refuses settings that the disks of a class can't have.
    pub(crate) async fn check_class_of_vdisks(&self, class: &str, settings: &ClassSettings) -> Result<(), ObjectError> {
        let buckets = if is_across(settings) { self.buckets_with(&[Having::VDISK]).await? } else { Vec::new() };
        let disk = buckets.iter().find(|row| row.id.is_vdisk() && class_of(&row.settings) == class);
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
