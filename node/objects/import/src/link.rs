//! The stored state of an import. Each imported bucket has two documents. The *link* describes the source of the
//! bucket, and is changed by operators. The *progress* document is written by the importing node. Both documents are
//! stored in the bucket's row in the catalog, so every datacenter has them. An import runs in *passes*. Each pass lists
//! all object versions at the source, page by page.
//!
//! Invariants: the importing node never changes the link, except to remove it at the end of the import. Unknown fields
//! are ignored, and new fields have defaults, so that different releases of Meridian can read each other's documents.

use meridian_admin_api::{Amount, ImportFailure};
use meridian_types::DatacenterId;
use meridian_types::limits::OBJECT_KEY_LENGTH_MAX;
use serde::{Deserialize, Serialize};

/// The maximum number of errors that are stored with their keys. Further errors are only counted.
pub const ERRORS_KEPT_MAX: usize = 20;
/// A stored reason is cut after this many bytes.
const REASON_LENGTH_MAX: usize = 800;

/// The source of one bucket, and how it is imported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportLink {
    /// The name of the import. This field is the same for all buckets of one import.
    pub name: String,
    /// Such as `https://minio.example.com:9000`.
    pub endpoint: String,
    /// The region used to sign requests.
    pub region: String,
    pub access_key: String,
    /// The bucket's name at the source. A slash and a prefix may follow.
    pub bucket: String,
    /// The CA of an `https` endpoint; `None`: the system CAs of the nodes' machines.
    #[serde(default)]
    pub ca_pem: Option<String>,
    /// The datacenter that copies the objects. In every datacenter, objects that are not imported yet are read from the
    /// source.
    pub datacenter: DatacenterId,
    /// When the import began, in Unix milliseconds.
    pub started_ms: u64,
    /// The bandwidth limit for this bucket; 0 means no limit.
    #[serde(default)]
    pub bytes_per_second: u64,
    /// Objects that clients write here are written to the source, too.
    #[serde(default)]
    pub write_back: bool,
    #[serde(default)]
    pub paused: bool,
    /// Clients no longer use the source: the import ends when a pass finds nothing new.
    #[serde(default)]
    pub cut_over: bool,
    /// Versions that were deleted at the source are removed here too, but each pass may remove only a limited number of
    /// them. An operator can lift this limit. It is lifted up to and including the pass with this number.
    #[serde(default)]
    pub deletes_accepted: u64,
    /// The pass with this number begins without the usual pause between passes. Used by `meridian import verify`.
    #[serde(default)]
    pub pass_wanted: u64,
    /// The versions and bytes that were counted at the source before the import began.
    #[serde(default)]
    pub expected: Amount,
}

impl ImportLink {
    /// A link without limits, for a bucket that has the same name in Meridian as at the source.
    pub fn new(endpoint: &str, region: &str, access_key: &str, bucket: &str, datacenter: DatacenterId) -> Self {
        Self {
            name: String::new(),
            endpoint: endpoint.to_owned(),
            region: region.to_owned(),
            access_key: access_key.to_owned(),
            bucket: bucket.to_owned(),
            ca_pem: None,
            datacenter,
            started_ms: 0,
            bytes_per_second: 0,
            write_back: false,
            paused: false,
            cut_over: false,
            deletes_accepted: 0,
            pass_wanted: 0,
            expected: Amount::default(),
        }
    }
}

/// The progress of a bucket's import.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImportProgress {
    /// The number of complete passes over the source.
    pub passes: u64,
    /// When the running pass began, in Unix milliseconds; 0 if no pass is running.
    pub began_ms: u64,
    /// The last key that the running pass has finished.
    pub after: Option<String>,
    /// A local-only key exists here but not at the source. This is the last such key that was processed. It is set only
    /// if the key range of the current page contains too many local-only keys to process at once.
    pub here_after: Option<String>,
    /// `seen` is the amount that the running pass has seen at the source. `here` is the part of that amount that also
    /// exists in Meridian.
    pub seen: Amount,
    pub here: Amount,
    /// The amount imported so far from the current page. Only for display: a restart lists that page again.
    pub in_page: Amount,
    /// The amount that the last complete pass saw.
    pub total: Amount,
    /// The amount imported since the import began. `removed` and `written_back` cover the same period.
    pub imported: Amount,
    /// The number of imported objects for which the source reports no checksum. Only their length was compared.
    pub unverified: u64,
    pub removed: u64,
    pub written_back: u64,
    /// The number of changes by the running pass, and by the last complete pass.
    pub changes: u64,
    pub last_changes: u64,
    /// These two fields count versions that were deleted at the source. `removals` counts the versions that the running
    /// pass removes here too. `held_removals` counts the versions that the pass keeps because it has reached the limit
    /// on removals.
    pub removals: u64,
    pub held_removals: u64,
    /// Set if the previous pass reached the limit on removals, and therefore kept versions that are missing at the
    /// source. No version is then removed until all kept versions are back at the source, or an operator has accepted
    /// the removals. Without this rule, a damaged source would empty the bucket over several passes.
    pub holds_removals: bool,
    /// Failures of the running pass, and of the last complete one.
    pub errors: u64,
    pub last_errors: u64,
    /// Versions that can't be imported, such as versions that are encrypted with a client's own key.
    pub skipped: u64,
    /// The first failures and skipped versions of the running pass, or of the last one.
    pub failures: Vec<ImportFailure>,
    /// When the last pass without errors began. Everything that was written at the source before that time has been
    /// imported.
    pub complete_ms: u64,
    /// The running pass began after `ImportLink::cut_over` was set.
    pub after_cut_over: bool,
    /// Why the import is blocked: the source can't be reached, or an operator must decide. Empty if it is not blocked.
    pub problem: String,
    /// The link has been removed. The import is now removing the delete markers that were needed only during the
    /// import.
    pub cleaning: bool,
    /// Nothing is left to do.
    pub finished: bool,
    /// When this document was written, in Unix milliseconds.
    pub saved_ms: u64,
    /// Bytes per second since the previous progress document.
    pub rate: u64,
    /// The name of the import, and the datacenter that runs it. They are repeated here because they are still needed
    /// after the link has been removed.
    pub name: String,
    pub datacenter: Option<DatacenterId>,
}

impl ImportProgress {
    /// Why the import does not advance: it is blocked, or a pass has just ended with nothing but failures.
    pub(crate) fn obstacle(&self) -> Option<String> {
        if !self.problem.is_empty() {
            return Some(self.problem.clone());
        }
        let has_failed = self.began_ms == 0 && self.last_errors > 0 && self.last_changes == 0;
        has_failed.then(|| format!("{} versions can't be copied: see `meridian import status`", self.last_errors))
    }

    /// The text that is stored. The source chooses the keys and the reasons, so they are cut to fit the document.
    pub(crate) fn into_document(mut self) -> String {
        let cut = |text: &mut String, length| text.truncate(text.floor_char_boundary(length));
        cut(&mut self.problem, REASON_LENGTH_MAX);
        for failure in &mut self.failures {
            cut(&mut failure.key, OBJECT_KEY_LENGTH_MAX);
            cut(&mut failure.reason, REASON_LENGTH_MAX);
        }
        serde_json::to_string(&self).expect("our types serialise into memory")
    }

    /// Records a failure, unless `ERRORS_KEPT_MAX` failures are already recorded.
    pub fn keep_failure(&mut self, key: &str, reason: String) {
        if self.failures.len() < ERRORS_KEPT_MAX {
            self.failures.push(ImportFailure { key: key.to_owned(), reason });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_progress_fits_into_its_document() {
        let escaped = |length| "\u{1}".repeat(length);
        let key = Some(escaped(OBJECT_KEY_LENGTH_MAX));
        let mut progress = ImportProgress { after: key.clone(), here_after: key, ..ImportProgress::default() };
        (0..1000).for_each(|_| progress.keep_failure(&escaped(5000), escaped(5000)));
        progress.problem = escaped(5000);
        let text = progress.into_document();
        assert_eq!(meridian_object::DocumentKind::ImportProgress.check_size(&text), Ok(()));
    }

    #[test]
    fn documents_of_other_releases_are_readable() {
        let link = r#"{"name":"old","endpoint":"http://a","region":"r","access_key":"k","bucket":"b","datacenter":2,
                       "started_ms":5,"later":1}"#;
        let link: ImportLink = serde_json::from_str(link).unwrap();
        assert_eq!((link.datacenter.get(), link.paused, link.bytes_per_second), (2, false, 0));
        let progress: ImportProgress = serde_json::from_str(r#"{"passes":3,"later":{}}"#).unwrap();
        assert_eq!(progress, ImportProgress { passes: 3, ..ImportProgress::default() });
    }

    #[test]
    fn only_the_first_failures_are_kept() {
        let mut progress = ImportProgress::default();
        (0..99).for_each(|number| progress.keep_failure(&number.to_string(), "no".to_owned()));
        assert_eq!((progress.failures.len(), &*progress.failures[0].key), (ERRORS_KEPT_MAX, "0"));
    }
}
