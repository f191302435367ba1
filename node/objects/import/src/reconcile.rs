//! An import copies a bucket from another S3 store, the source. This module decides what an import must do for one key.
//! The decision is a pure function of the key's versions at the source and its local versions. In this module, "here"
//! refers to Meridian.
//!
//! Invariants (import-yields): no step changes a version that a client wrote here. Once all steps are performed,
//! another call returns no steps (checked by a property test). Imported versions have the same order as in the source's
//! listing.

use crate::versions::{ImportedSlot, ImportedVersion};
use meridian_object::{VersionId, imported_position};

/// A version or delete marker at the source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceVersion {
    /// `None` for the null version, or if the source has no versioning.
    pub id: Option<String>,
    /// In Unix milliseconds. Some sources report only whole seconds.
    pub modified_ms: u64,
    /// The ETag without quotes. `None` for a delete marker.
    pub etag: Option<String>,
    /// Bytes.
    pub size: u64,
}

impl SourceVersion {
    /// Whether the ETag shows that the version was uploaded in parts.
    pub fn is_in_parts(&self) -> bool {
        self.etag.as_ref().is_some_and(|etag| etag.contains('-'))
    }
}

/// A version or delete marker here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HereVersion {
    pub version: VersionId,
    pub modified_ms: u64,
    /// `None`: a delete marker.
    pub etag: Option<String>,
    pub size: u64,
    /// No client has written or deleted this version here.
    pub is_imported: bool,
    /// The version id at the source. `None` if that id is not valid in Meridian, or if it has the format of Meridian's
    /// own ids.
    pub id: Option<String>,
}

impl HereVersion {
    /// The position of this version among the versions with the same modification time. The oldest has rank 1.
    fn rank(&self) -> u16 {
        let VersionId::Stamp(position) = self.version else { return 0 };
        let first = imported_position(self.modified_ms, 0).timestamp.raw();
        u16::try_from(position.timestamp.raw().saturating_sub(first)).unwrap_or(0)
    }
}

/// One action of an import.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    Import {
        source: SourceVersion,
        slot: ImportedSlot,
    },
    /// The source no longer has the version. The deletion must first be confirmed at the source, because a listing
    /// alone does not prove a deletion.
    Remove {
        version: VersionId,
    },
    /// Writes the current local object to the source (a write-back). `is_newer` is true if the local object has a later
    /// modification time than the source's object. If `is_newer` is false, the local object is written only if the
    /// source's object came from an earlier write-back of this import. Such an object can look newer than it is,
    /// because its modification time is the time of that write-back.
    WriteBack {
        size: u64,
        is_newer: bool,
    },
    /// Deletes the object at the source, because a client has deleted it here. `is_newer` has the same meaning as in
    /// `WriteBack`.
    DeleteBack {
        is_newer: bool,
    },
}

impl Step {
    /// The bytes that the step transfers.
    pub fn size(&self) -> u64 {
        match self {
            Step::Import { source, .. } => source.size,
            Step::WriteBack { size, .. } => *size,
            Step::Remove { .. } | Step::DeleteBack { .. } => 0,
        }
    }
}

/// Returns the slot of each source version: the local row in which it is stored, or will be stored. `versions` is in
/// the order of S3: the newest first.
pub fn slots(versions: &[SourceVersion], here: &[HereVersion]) -> Vec<ImportedSlot> {
    let mut slots = vec![ImportedSlot::Null; versions.len()];
    let mut before = None;
    let mut rank = 0;
    for (position, version) in versions.iter().enumerate().rev() {
        let Some(id) = &version.id else { continue };
        // The rank preserves the source's order among versions with the same time, for example if the source reports
        // only whole seconds.
        let last = if before == Some(version.modified_ms) { rank } else { 0 };
        before = Some(version.modified_ms);
        // The version may already be imported. It must then keep its slot, even if older versions were removed at the
        // source. So search the local versions first. If Meridian can't use the source's id for a version, the version
        // is matched by content. If several local versions match, take the oldest one whose rank is above `last`.
        let id = ImportedVersion::kept_id(id);
        let of_time = here.iter().rev().filter(|there| there.modified_ms == version.modified_ms && there.id == id);
        let mut known = of_time.filter(|there| there.version != VersionId::Null).filter(|there| match id {
            Some(_) => true,
            None => there.rank() > last && is_same_content(version, there),
        });
        rank = known.next().map_or(last + 1, HereVersion::rank);
        slots[position] = ImportedSlot::Version { rank };
    }
    slots
}

/// The steps for one key. `source` and `here` are in the order of S3: the newest first. Steps are in the order in which
/// they should begin: the oldest version first. Only a current delete marker comes before all others, so that a deleted
/// key is not visible while its history is copied.
pub fn reconcile(source: &[SourceVersion], here: &[HereVersion], write_back: bool) -> Vec<Step> {
    let slots = slots(source, here);
    let written = here.first().filter(|current| !current.is_imported);
    let first_written_ms = here.iter().filter(|version| !version.is_imported).map(|version| version.modified_ms).min();
    let mut steps = Vec::new();
    let mut known = Vec::with_capacity(source.len());
    for (version, slot) in source.iter().zip(slots).rev() {
        let id = slot.version_id(version.modified_ms);
        let kept_id = version.id.as_deref().and_then(ImportedVersion::kept_id);
        let is_here = match here.iter().find(|there| there.version == id && there.id == kept_id) {
            None => false,
            Some(there) => {
                let is_unchanged = there.modified_ms == version.modified_ms && is_same_content(version, there);
                let is_here = !there.is_imported || kept_id.is_some() || is_unchanged;
                // If the null version has changed at the source, the import overwrites the local null version. So that
                // version is added to `known`, which prevents a `Remove` step for it.
                known.extend((is_here || id == VersionId::Null).then_some(id));
                is_here
            }
        };
        // Do not import a delete marker that this import's own `DeleteBack` may have created at the source.
        let is_own_marker = write_back
            && version.etag.is_none()
            && first_written_ms.is_some_and(|first_written_ms| version.modified_ms >= first_written_ms);
        if !is_here && !is_own_marker {
            // A local version with the same time could occupy a slot, and push an older version above the marker.
            let is_first =
                is_current_marker(source, version) && here.iter().all(|there| there.modified_ms != version.modified_ms);
            steps.insert(if is_first { 0 } else { steps.len() }, Step::Import { source: version.clone(), slot });
        }
    }
    let gone = here.iter().rev().filter(|version| version.is_imported && !known.contains(&version.version));
    steps.extend(gone.map(|version| Step::Remove { version: version.version }));
    if let Some(current) = written.filter(|_| write_back) {
        let there = source.first();
        let is_newer = there.is_none_or(|there| there.modified_ms < current.modified_ms);
        let exists = there.is_some_and(|there| there.etag.is_some());
        let is_same = there.is_some_and(|there| is_same_content(there, current));
        match &current.etag {
            Some(_) if is_newer || (exists && !is_same) => {
                steps.push(Step::WriteBack { size: current.size, is_newer });
            }
            None if exists => steps.push(Step::DeleteBack { is_newer }),
            _ => {}
        }
    }
    steps
}

/// Whether `version` is the newest of `versions`, and a delete marker.
pub fn is_current_marker(versions: &[SourceVersion], version: &SourceVersion) -> bool {
    version.etag.is_none() && versions.first() == Some(version)
}

/// Whether a version in the source's listing has the same content as a local version. If the listed version has a
/// multipart ETag and the local version does not, only the sizes are compared. This is needed for SeaweedFS: its
/// listings show a multipart ETag for a large object, although the object itself has a different ETag.
fn is_same_content(listed: &SourceVersion, here: &HereVersion) -> bool {
    let (Some(listed_etag), Some(etag)) = (&listed.etag, &here.etag) else { return listed.etag == here.etag };
    listed.size == here.size && (listed_etag == etag || (listed_etag.contains('-') && !etag.contains('-')))
}

#[cfg(test)]
mod tests;
