//! The status of imports for operators, and the changes that operators can request.
//!
//! An import copies buckets from another S3 store, the *source*. A *pass* is one scan of all object versions at the
//! source. After the *cut-over*, clients no longer use the source.
//!
//! Invariants: field names are part of the interface; a report never contains a secret key.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_admin_api::{
    Amount, BucketReport, ChangeRequest, ImportReport, ImportState, JobReport, StartBucket, StartRequest,
};
use meridian_boxed::boxed;
use meridian_index::{BucketRow, Having};
use meridian_jobs::{JobKind, runner_of};
use meridian_object::{DocumentKind, ObjectError, Objects, SettingChange};
use meridian_types::BucketName;

use crate::imports::{Imports, progress_of};
use crate::link::{ImportLink, ImportProgress};
use crate::source::Source;
use crate::worker::NODES_LAG_MAX;
use crate::{document, versions};

/// How long `start` waits for the S3 gateway of every node to learn of the import. A timeout is harmless: the import
/// worker also waits for the gateways before it copies anything, and that wait has no time limit.
const KNOWN_WAIT: Duration = Duration::from_secs(5);
const KNOWN_PAUSE: Duration = Duration::from_millis(100);

impl Imports {
    /// Starts an import. Its buckets must already exist in this cluster. A repeated request replaces the access key and
    /// the CA certificate of the running import.
    ///
    /// # Errors
    /// `InvalidArgument` if a bucket belongs to another import, or if the source does not respond; the errors of
    /// `set_import`.
    #[boxed]
    pub async fn start(&self, request: &StartRequest) -> Result<(), ObjectError> {
        let invalid = |reason: String| ObjectError::InvalidArgument { argument: "import", reason };
        if request.name.is_empty() || request.buckets.is_empty() {
            return Err(invalid("it needs a name and at least one bucket".to_owned()));
        }
        // Check all buckets before any import begins. A bucket that already belongs to this import is accepted, so that
        // a request whose response was lost can be repeated.
        let mut new = Vec::with_capacity(request.buckets.len());
        for StartBucket { name, source, expected } in &request.buckets {
            let there = source.as_ref().unwrap_or(name);
            let bucket = name.parse::<BucketName>().map_err(|error| invalid(format!("bucket {name}: {error}")))?;
            let row = self.objects.buckets().head_bucket(&bucket).await?;
            match self.linked(&row)? {
                None => {
                    // Clients write under the bucket's default encryption, even if no imported object uses its key.
                    versions::create_source_key(&self.objects, &row, None).await?;
                    new.push((there, bucket, expected, row.settings.home));
                }
                Some(linked) if linked.link.name == request.name && linked.link.endpoint == request.endpoint => {
                    let with_new_key = |link: ImportLink| ImportLink {
                        access_key: request.access_key.clone(),
                        region: request.region.clone(),
                        ca_pem: request.ca_pem.clone(),
                        ..link
                    };
                    let source = Source::new(&with_new_key(linked.link.clone()), &request.secret_key);
                    let source = source.map_err(|error| invalid(error.to_string()))?;
                    source.has_bucket().await.map_err(|error| invalid(error.to_string()))?;
                    let revise = |text: &str| text_of(&with_new_key(serde_json::from_str(text).ok()?)).ok();
                    if !document::revise_import(&self.objects, &bucket, Some(&request.secret_key), revise).await? {
                        return Err(invalid(format!("the import of bucket {name} has ended meanwhile")));
                    }
                }
                Some(linked) => {
                    let other = &linked.link.name;
                    let text = format!("bucket {name} is being imported already; see `meridian import status {other}`");
                    return Err(invalid(text));
                }
            }
        }
        let mut begun = Vec::with_capacity(new.len());
        for (there, bucket, expected, home) in new {
            // A bucket with a home datacenter accepts writes only there, so that datacenter must run the import.
            let datacenter = home.unwrap_or_else(|| self.objects.datacenter());
            let link = ImportLink {
                name: request.name.clone(),
                ca_pem: request.ca_pem.clone(),
                started_ms: self.objects.now_unix_ms(),
                bytes_per_second: request.bytes_per_second,
                write_back: request.write_back,
                expected: *expected,
                ..ImportLink::new(&request.endpoint, &request.region, &request.access_key, there, datacenter)
            };
            let source = Source::new(&link, &request.secret_key).map_err(|error| invalid(error.to_string()))?;
            let reached = source.has_bucket().await.map_err(|error| {
                invalid(format!("{error}; give an address with --from that every node of this cluster can reach"))
            })?;
            if !reached {
                return Err(invalid(format!("{} has no bucket {there}", request.endpoint)));
            }
            // An import stores its progress as a document in the bucket's settings. Remove the document of an earlier
            // import, because it would make the new import look finished.
            self.objects
                .buckets()
                .change_bucket(&bucket, SettingChange::Document(DocumentKind::ImportProgress, None))
                .await?;
            let row =
                document::set_import(&self.objects, &bucket, Some((&request.secret_key, &text_of(&link)?))).await?;
            // Create a progress document now. An operator may end the import before the worker has stored any progress,
            // and ending an import removes its `ImportLink`. Without the progress document, such an import would leave
            // no record, and would be neither reported nor cleaned up.
            let (name, datacenter) = (request.name.clone(), Some(datacenter));
            let progress = ImportProgress { name, datacenter, ..ImportProgress::default() };
            let text = serde_json::to_string(&progress).map_err(|error| ObjectError::Storage(error.to_string()))?;
            let first = |read: Option<&str>| if read.is_none() { Ok(Some(text.clone())) } else { Err(()) };
            let _is_first =
                self.objects.buckets().revise_document(&bucket, DocumentKind::ImportProgress, first).await?;
            begun.push(row);
        }
        // Wait until every gateway knows of the import. Until then a gateway does not look for objects at the source,
        // and its deletes leave no delete markers.
        let known = async {
            for row in &begun {
                while !document::knows_import_everywhere(&self.objects, row).await? {
                    tokio::time::sleep(KNOWN_PAUSE).await;
                }
            }
            tokio::time::sleep(NODES_LAG_MAX).await;
            Ok::<(), ObjectError>(())
        };
        if !begun.is_empty() && tokio::time::timeout(KNOWN_WAIT, known).await.is_err() {
            tracing::warn!(import = request.name, "a datacenter does not know of the import yet");
        }
        Ok(())
    }

    /// Changes all buckets of an import.
    ///
    /// # Errors
    /// `InvalidArgument` if there is no such import; the errors of `set_import`.
    #[boxed]
    pub async fn change(&self, name: &str, request: &ChangeRequest) -> Result<(), ObjectError> {
        let mut is_there = false;
        for row in self.objects.buckets().buckets_with(&Having::IMPORTS).await? {
            let is_named = |text: &str| serde_json::from_str(text).ok().filter(|link: &ImportLink| link.name == name);
            if document::import_of(&self.objects, &row)?.and_then(|(_, text)| is_named(text)).is_none() {
                continue;
            }
            if request.without_source {
                document::set_import(&self.objects, &row.name, None).await?;
                is_there = true;
                continue;
            }
            // A running pass began before this request and may miss changes, so the request applies to the next pass.
            let progress = progress_of(&row).unwrap_or_default();
            let next_pass = progress.passes + 1 + u64::from(progress.began_ms > 0);
            let revise = |text: &str| {
                let mut link = is_named(text)?;
                link.paused = request.paused.unwrap_or(link.paused);
                link.cut_over = request.cut_over.unwrap_or(link.cut_over);
                link.bytes_per_second = request.bytes_per_second.unwrap_or(link.bytes_per_second);
                if request.verify || request.accept_deletes {
                    link.pass_wanted = next_pass;
                }
                if request.accept_deletes {
                    link.deletes_accepted = next_pass;
                }
                text_of(&link).ok()
            };
            is_there |= document::revise_import(&self.objects, &row.name, None, revise).await?;
        }
        match is_there {
            true => Ok(()),
            false => {
                let reason = format!("there is no running import {name:?}; see `meridian import status`");
                Err(ObjectError::InvalidArgument { argument: "import", reason })
            }
        }
    }

    /// All imports, sorted by name, including those that have ended.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    #[boxed]
    pub async fn report(&self) -> Result<Vec<ImportReport>, ObjectError> {
        let mut reports: BTreeMap<String, ImportReport> = BTreeMap::new();
        let now_ms = self.objects.now_unix_ms();
        for row in self.objects.buckets().buckets_with(&Having::IMPORTS).await? {
            let Some((link, progress)) = stored_import(&self.objects, &row)? else { continue };
            let name = link.as_ref().map_or(&progress.name, |link| &link.name).clone();
            let report = reports.entry(name.clone()).or_insert_with(|| ImportReport {
                name,
                state: ImportState::Finished,
                behind_ms: Some(0),
                ..ImportReport::default()
            });
            add_bucket(report, row.name.as_str(), link.as_ref(), progress, now_ms);
        }
        Ok(reports.into_values().collect())
    }
}

fn text_of(link: &ImportLink) -> Result<String, ObjectError> {
    serde_json::to_string(link).map_err(|error| ObjectError::Storage(error.to_string()))
}

fn state_of(link: Option<&ImportLink>, progress: &ImportProgress) -> ImportState {
    match link {
        None if progress.finished => ImportState::Finished,
        None => ImportState::Ending,
        Some(_) if !progress.problem.is_empty() => ImportState::Blocked,
        Some(link) if link.paused => ImportState::Paused,
        Some(_) if progress.passes == 0 => ImportState::Copying,
        Some(link) if link.cut_over => ImportState::Ending,
        Some(_) => ImportState::Following,
    }
}

fn add_bucket(
    report: &mut ImportReport,
    bucket: &str,
    link: Option<&ImportLink>,
    progress: ImportProgress,
    now_ms: u64,
) {
    let state = state_of(link, &progress);
    let total = match link {
        Some(link) if progress.passes == 0 => link.expected,
        _ => progress.total,
    };
    let is_running = progress.began_ms > 0 || progress.passes == 0;
    let (versions, bytes) = (total.versions.max(progress.seen.versions), total.bytes.max(progress.seen.bytes));
    report.objects += versions;
    if is_running && state != ImportState::Finished {
        // Objects that the running pass has not seen yet were imported by the previous pass, if there was one.
        let done = match progress.passes {
            0 => Amount {
                versions: progress.here.versions + progress.in_page.versions,
                bytes: progress.here.bytes + progress.in_page.bytes,
            },
            _ => Amount {
                versions: versions - progress.seen.versions + progress.here.versions,
                bytes: bytes - progress.seen.bytes + progress.here.bytes,
            },
        };
        report.objects_left += versions.saturating_sub(done.versions);
        report.bytes_left += bytes.saturating_sub(done.bytes);
    }
    let behind_ms = match state {
        ImportState::Finished => Some(0),
        _ if progress.complete_ms == 0 => None,
        _ => Some(now_ms.saturating_sub(progress.complete_ms)),
    };
    report.behind_ms = report.behind_ms.zip(behind_ms).map(|(one, other)| one.max(other));
    report.state = report.state.min(state);
    if let Some(link) = link {
        report.source.clone_from(&link.endpoint);
        report.cut_over |= link.cut_over;
    }
    report.rate += if progress.began_ms > 0 { progress.rate } else { 0 };
    report.errors += if progress.began_ms > 0 { progress.errors } else { progress.last_errors };
    report.left_ms = match (report.bytes_left, report.rate) {
        (0, _) if report.objects_left == 0 => Some(0),
        (_, 0) => None,
        (bytes, rate) => Some(bytes.saturating_mul(1000) / rate),
    };
    report.skipped += progress.skipped;
    report.unverified += progress.unverified;
    report.buckets.push(BucketReport {
        bucket: bucket.to_owned(),
        state,
        passes: progress.passes,
        pass_wanted: link.map_or(0, |link| link.pass_wanted),
        last_changes: progress.last_changes,
        last_errors: progress.last_errors,
        imported: progress.imported.versions,
        removed: progress.removed,
        written_back: progress.written_back,
        problem: progress.problem,
        failures: progress.failures,
    });
}

/// `None` if the bucket was never imported. The link is missing once the import has ended.
fn stored_import(
    objects: &Objects,
    row: &BucketRow,
) -> Result<Option<(Option<ImportLink>, ImportProgress)>, ObjectError> {
    let (link, progress) =
        (document::import_of(objects, row)?.and_then(|(_, text)| serde_json::from_str(text).ok()), progress_of(row));
    Ok((link.is_some() || progress.is_some()).then(|| (link, progress.unwrap_or_default())))
}

pub struct ImportJobs;

#[boxed]
impl JobKind for ImportJobs {
    fn name(&self) -> &'static str {
        "import"
    }

    async fn list(&self, objects: &Objects, buckets: &[BucketRow]) -> Result<Vec<JobReport>, ObjectError> {
        let mut jobs = Vec::new();
        for row in buckets {
            let Some((link, progress)) = stored_import(objects, row)? else { continue };
            let given = link.as_ref().map(|link| link.datacenter).or(progress.datacenter);
            let runner = given.map(|given| objects.rows().name_of(runner_of(objects.rows(), given, row)));
            let mut it = ImportReport::default();
            add_bucket(&mut it, row.name.as_str(), link.as_ref(), progress, objects.now_unix_ms());
            for bucket in it.buckets.into_iter().filter(|bucket| bucket.state != ImportState::Finished) {
                let job = JobReport::new(&row.name, runner.clone(), format!("{:?}", bucket.state));
                let problem = Some(bucket.problem).filter(|text| !text.is_empty());
                jobs.push(JobReport {
                    // Not `imported`: a key that a client has read first is done too.
                    done: Some(it.objects.saturating_sub(it.objects_left)),
                    left: Some(it.objects_left),
                    left_ms: it.left_ms,
                    problem,
                    ..job
                });
            }
        }
        Ok(jobs)
    }

    async fn cancel(&self, _: &Objects, _: &BucketRow) -> Result<(), ObjectError> {
        Err(self.ended_by("use `meridian import pause`, or end it with `meridian import cut-over`"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link() -> ImportLink {
        let text = r#"{"name":"old","endpoint":"http://a","region":"r","access_key":"k","bucket":"b","datacenter":1,
                       "started_ms":5,"expected":{"versions":100,"bytes":1000}}"#;
        serde_json::from_str(text).unwrap()
    }

    fn report(link: Option<&ImportLink>, progress: ImportProgress) -> ImportReport {
        let mut report = ImportReport { state: ImportState::Finished, behind_ms: Some(0), ..ImportReport::default() };
        add_bucket(&mut report, "b", link, progress, 10_000);
        report
    }

    #[test]
    fn the_first_pass_computes_remaining_work_from_the_expected_totals() {
        let amount = |versions, bytes| Amount { versions, bytes };
        let progress =
            ImportProgress { began_ms: 1, seen: amount(40, 400), here: amount(30, 300), ..Default::default() };
        let first = report(Some(&link()), progress.clone());
        assert_eq!(
            (first.state, first.behind_ms, first.objects_left, first.bytes_left),
            (ImportState::Copying, None, 70, 700)
        );
        let later = ImportProgress { passes: 1, complete_ms: 4_000, total: amount(100, 1000), ..progress };
        let later = report(Some(&link()), later);
        assert_eq!((later.state, later.behind_ms, later.objects_left), (ImportState::Following, Some(6_000), 10));
    }

    #[test]
    fn an_import_has_the_state_of_its_least_advanced_bucket() {
        let finished = ImportProgress { finished: true, passes: 2, complete_ms: 1, ..Default::default() };
        let mut all = report(None, finished);
        assert_eq!((all.state, all.behind_ms, all.objects_left), (ImportState::Finished, Some(0), 0));
        let paused = ImportLink { paused: true, ..link() };
        add_bucket(
            &mut all,
            "c",
            Some(&paused),
            ImportProgress { passes: 1, complete_ms: 9_000, ..Default::default() },
            10_000,
        );
        assert_eq!((all.state, all.behind_ms, all.buckets.len()), (ImportState::Paused, Some(1_000), 2));
    }
}
