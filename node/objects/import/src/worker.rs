//! Runs the imports of a datacenter. The worker runs on the node that leads the catalog (the raft group that stores
//! buckets and users), and performs the effects that the state machine `Job` returns.
//!
//! Invariants: at most `STEPS_IN_FLIGHT_MAX` keys of a bucket are copied at a time; a node that no longer leads the
//! catalog stops within a second, and the next leader continues from the saved progress. It is harmless if two nodes
//! briefly copy the same version, because a version is stored only once.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use meridian_backup::format::{ESCAPED, key_of};
use meridian_index::Having;
use meridian_jobs::{Dispatch, dispatch, leads_catalog, runs_here};
use meridian_object::{
    BucketRow, Condition, DocumentKind, ListRequest, ListVersionsRequest, ObjectError, RenameRequest, SettingChange,
    VersionName, Versioning,
};
use meridian_types::BucketName;
use meridian_workers::{Health, WorkError, Workers, contain_panics};
use tokio::task::JoinHandle;

use crate::copier::Copier;
use crate::imports::{Imports, Linked, progress_of};
use crate::job::{Done, Effect, Event, Job, KeyState, Page};
use crate::link::ImportProgress;
use crate::reconcile::{HereVersion, SourceVersion, Step};
use crate::source::SourcePage;
use crate::{document, versions};

/// How often the worker checks which buckets are to be imported.
const LOOK: Duration = Duration::from_secs(1);
/// The maximum number of keys of a bucket that are copied at a time.
const STEPS_IN_FLIGHT_MAX: usize = 32;
/// The maximum number of local-only keys (keys that the source does not list) on one page. Without this limit, all
/// local keys would be on one page if the source lists nothing.
const ONLY_HERE_MAX: usize = 10_000;
/// How long the nodes of a datacenter may take to apply a change of the catalog. An import waits this long when it
/// starts, so that every node has begun to record deletes with delete markers. The import waits again when it ends, so
/// that every node has stopped writing these markers.
pub(crate) const NODES_LAG_MAX: Duration = Duration::from_secs(2);
/// The pause before a retry, if the catalog did not accept a change.
const RETRY: Duration = Duration::from_secs(1);
/// After waiting this long for other datacenters, an import reports the wait in its status.
const SHOW_WAIT: Duration = Duration::from_secs(5);
/// Maximum number of versions on one page of a local listing (S3).
const PAGE_MAX: usize = 1000;
const REMOVED: &str = "the import was removed";

struct Dispatched(Arc<Imports>);

impl Dispatch for Dispatched {
    type Task = BucketName;
    const NAME: &'static str = "imports";
    const PAUSE: Duration = LOOK;

    /// A running import is kept, because it cleans up after its link was removed.
    async fn choose(&mut self, tasks: &mut BTreeSet<BucketName>) -> Result<(), WorkError> {
        if !leads_catalog(self.0.objects.rows()) {
            tasks.clear();
            return Ok(());
        }
        let (due, unreadable) = self.0.due().await?;
        tasks.extend(due);
        unreadable.map_or(Ok(()), |error| Err(error.into()))
    }

    fn start(&mut self, bucket: &BucketName, workers: &Workers) -> JoinHandle<()> {
        workers.run(format!("import of bucket {bucket}"), |health| {
            Arc::clone(&self.0).keep_importing(bucket.clone(), health)
        })
    }
}

impl Imports {
    /// Runs the imports of this datacenter whenever this node leads the catalog. Each is a worker of its own.
    pub fn start_worker(self: &Arc<Self>, workers: &Workers) {
        dispatch(Dispatched(Arc::clone(self)), self.objects.rows(), workers);
    }

    /// The buckets that have an unfinished import in this datacenter, and the error of a link that can't be read.
    async fn due(&self) -> Result<(Vec<BucketName>, Option<ObjectError>), ObjectError> {
        let buckets = self.objects.buckets().buckets_with(&Having::IMPORTS).await?;
        let mut unreadable = None;
        let mut is_due = |bucket: &BucketRow| match self.linked(bucket) {
            Ok(Some(linked)) => runs_here(self.objects.rows(), linked.link.datacenter, bucket),
            // The bucket has no link (`ImportLink`), the setting that names its source. When an import ends, it removes
            // the link first, and cleans up afterwards. The saved progress shows whether the cleanup has finished.
            Ok(None) => progress_of(bucket).is_some_and(|progress| {
                !progress.finished && progress.datacenter.is_some_and(|it| runs_here(self.objects.rows(), it, bucket))
            }),
            Err(error) => {
                tracing::warn!(%error, "imports: a bucket can't be imported");
                unreadable = Some(error);
                false
            }
        };
        let due = buckets.iter().filter(|bucket| is_due(bucket)).map(|bucket| bucket.name.clone()).collect();
        Ok((due, unreadable))
    }

    /// Imports one bucket until the import ends or the bucket is gone. After a failure, continues from the saved
    /// progress.
    async fn keep_importing(self: Arc<Self>, name: BucketName, health: Health) {
        loop {
            // A response of the source that causes a panic would otherwise end one leader after the other.
            let error = match AssertUnwindSafe(contain_panics(self.import(name.clone(), &health))).catch_unwind().await
            {
                Ok(Ok(())) => return tracing::info!(bucket = name.as_str(), "the import has ended"),
                Ok(Err(error)) => error.to_string(),
                Err(_) => "it panicked, which is a bug in Meridian: see the log of the node".to_owned(),
            };
            tracing::warn!(error, bucket = name.as_str(), "the import is interrupted");
            health.failed(error);
            tokio::time::sleep(LOOK).await;
            if !self.due().await.is_ok_and(|(due, _)| due.contains(&name)) {
                return;
            }
        }
    }

    async fn import(&self, name: BucketName, health: &Health) -> Result<(), ObjectError> {
        let row = self.objects.buckets().head_bucket(&name).await?;
        let progress = progress_of(&row).unwrap_or_default();
        self.wait_until_known(&row, &progress).await?;
        let row = self.objects.buckets().head_bucket(&name).await?;
        let mut progress = progress_of(&row).unwrap_or(progress);
        if progress.datacenter.is_some_and(|before| before != self.objects.datacenter()) {
            // What the running pass has imported may have been lost with its datacenter, so begin a new pass.
            progress.began_ms = 0;
        }
        let mut job = Job::new(progress);
        let mut effects: VecDeque<Effect> = self.step(&mut job, &name, Event::Woke).await?.into();
        while let Some(effect) = effects.pop_front() {
            let event = match effect {
                Effect::End => return Ok(()),
                Effect::Wait { until_ms } => {
                    let left_ms = until_ms.saturating_sub(self.objects.now_unix_ms());
                    tokio::time::sleep(Duration::from_millis(left_ms)).await;
                    Event::Woke
                }
                Effect::List { after, here_after } => Event::Listed(self.page(&name, after, here_after).await),
                Effect::Perform { key, steps } => {
                    let mut keys = vec![(key, steps)];
                    while let Some(Effect::Perform { .. }) = effects.front() {
                        if let Some(Effect::Perform { key, steps }) = effects.pop_front() {
                            keys.push((key, steps));
                        }
                    }
                    effects.extend(self.perform(&mut job, &name, keys, health).await?);
                    continue;
                }
                Effect::Save => {
                    health.note(&job.progress().obstacle().map_or(Ok(()), Err));
                    self.save(job.progress(), &name).await?;
                    Event::Saved
                }
                Effect::Show(progress) => {
                    self.save(&progress, &name).await?;
                    continue;
                }
                Effect::Clean => {
                    self.clean(job.progress(), &name).await?;
                    Event::Cleaned
                }
            };
            effects.extend(self.step(&mut job, &name, event).await?);
        }
        Ok(())
    }

    /// Waits until the gateways of all datacenters know that the import has begun or ended. During an import, a gateway
    /// writes a delete marker whenever a client deletes an object. Nothing may be copied before all gateways write
    /// these markers; otherwise the import could restore a deleted object (import-yields).
    async fn wait_until_known(&self, bucket: &BucketRow, progress: &ImportProgress) -> Result<(), ObjectError> {
        let mut waited = Duration::ZERO;
        while !document::knows_import_everywhere(&self.objects, bucket).await? {
            tokio::time::sleep(RETRY).await;
            waited += RETRY;
            if waited == SHOW_WAIT {
                let problem = "it waits until every datacenter of this cluster knows of the change: see `meridian \
                               replication status`";
                let (name, problem) = (self.linked(bucket)?.map(|linked| linked.link.name.clone()), problem.to_owned());
                let name = name.unwrap_or_else(|| progress.name.clone());
                self.save(&ImportProgress { name, problem, ..progress.clone() }, &bucket.name).await?;
            }
        }
        tokio::time::sleep(NODES_LAG_MAX).await;
        Ok(())
    }

    async fn step(&self, job: &mut Job, name: &BucketName, event: Event) -> Result<Vec<Effect>, ObjectError> {
        let row = self.objects.buckets().head_bucket(name).await?;
        let linked = self.linked(&row)?;
        Ok(job.step(self.objects.now_unix_ms(), linked.as_ref().map(|linked| &linked.link), event))
    }

    async fn with_source(&self, name: &BucketName) -> Result<Option<(Copier, Arc<Linked>)>, ObjectError> {
        let row = self.objects.buckets().head_bucket(name).await?;
        Ok(self.linked(&row)?.map(|linked| (self.copier(&row, &linked), linked)))
    }

    /// Lists a page of the source, and the local keys in the same range. If `here_after` is set, the result contains
    /// only keys that sort after `here_after` and are not in the source.
    async fn page(&self, name: &BucketName, after: Option<String>, here_after: Option<String>) -> Result<Page, String> {
        let Some((copier, linked)) = self.with_source(name).await.map_err(|error| error.to_string())? else {
            return Err(REMOVED.to_owned());
        };
        let SourcePage { keys: there, next } =
            linked.source.list(after.as_deref()).await.map_err(|error| error.to_string())?;
        let listed: HashSet<&str> = there.iter().map(|(key, _)| key.as_str()).collect();
        let (mut here, mut only_here, mut here_next) = (Vec::new(), Vec::new(), None);
        let write_back = linked.link.write_back;
        let visit = |key: String, versions: Vec<HereVersion>| {
            if listed.contains(key.as_str()) {
                here.push((key, versions));
            } else if only_here.len() == ONLY_HERE_MAX {
                here_next = only_here.last().map(|(key, _): &(String, _)| key.clone());
            } else if write_back || versions.iter().any(|version| version.is_imported) {
                only_here.push((key, versions));
            }
        };
        let range_after = here_after.as_deref().or(after.as_deref());
        copier.visit_range(range_after, next.as_deref(), visit).await.map_err(|error| error.to_string())?;

        // If the source does not list in byte order, a key that seems to exist only here may be on another page. So
        // query the source for each such key.
        let is_gone = stream::iter(only_here).map(async |(key, versions)| {
            let there = linked.source.versions_of(&key).await.map_err(|error| error.to_string())?;
            Ok::<_, String>(there.is_empty().then_some((key, versions)))
        });
        let only_here: Vec<_> = is_gone.buffered(STEPS_IN_FLIGHT_MAX).try_collect().await?;
        here.extend(only_here.into_iter().flatten());
        here.retain(|(key, _)| here_after.is_none() || !listed.contains(key.as_str()));
        let there = if here_after.is_some() { Vec::new() } else { there };
        Ok(Page { keys: join(there, here), next, here_next })
    }

    /// Performs the steps of several keys concurrently. Returns the effects that the job produces in response.
    async fn perform(
        &self,
        job: &mut Job,
        name: &BucketName,
        keys: Vec<(String, Vec<Step>)>,
        health: &Health,
    ) -> Result<Vec<Effect>, ObjectError> {
        let copies = keys.into_iter().map(|(key, steps)| async move {
            let mut results = Vec::with_capacity(steps.len());
            for step in &steps {
                results.push(match self.unpaused(name).await {
                    Ok(Some(copier)) => tokio::select! {
                        done = copier.perform(&key, step) => done,
                        () = self.removed(name) => Done::Failed { reason: REMOVED.to_owned() },
                    },
                    Ok(None) => Done::Failed { reason: REMOVED.to_owned() },
                    Err(error) => Done::Failed { reason: error.to_string() },
                });
            }
            (key, results)
        });
        let mut copies = stream::iter(copies).buffer_unordered(STEPS_IN_FLIGHT_MAX);
        let mut effects = Vec::new();
        while let Some((key, results)) = copies.next().await {
            for done in results {
                if matches!(done, Done::Imported { .. }) {
                    health.succeeded(); // the end of the page may be hours away
                }
                for effect in self.step(job, name, Event::Ended { key: key.clone(), done }).await? {
                    match effect {
                        Effect::Show(progress) => self.save(&progress, name).await?,
                        effect => effects.push(effect),
                    }
                }
            }
        }
        Ok(effects)
    }

    /// Waits until the import has been removed, which means that the bucket no longer has a link to a source. The
    /// caller then cancels its running step.
    async fn removed(&self, name: &BucketName) {
        loop {
            tokio::time::sleep(LOOK).await;
            if matches!(self.with_source(name).await, Ok(None)) {
                return;
            }
        }
    }

    /// The copier of a bucket, with its current source and limits. Waits while the import is paused.
    async fn unpaused(&self, name: &BucketName) -> Result<Option<Copier>, ObjectError> {
        loop {
            match self.with_source(name).await? {
                Some((_, linked)) if linked.link.paused => tokio::time::sleep(LOOK).await,
                source => return Ok(source.map(|(copier, _)| copier)),
            }
        }
    }

    /// Stores the progress, and retries until the catalog accepts it.
    async fn save(&self, progress: &ImportProgress, name: &BucketName) -> Result<(), ObjectError> {
        let progress = ImportProgress { datacenter: Some(self.objects.datacenter()), ..progress.clone() };
        let text = progress.into_document();
        loop {
            let change = SettingChange::Document(DocumentKind::ImportProgress, Some(text.clone()));
            match self.objects.buckets().change_bucket(name, change).await {
                Ok(()) => return Ok(()),
                Err(error @ ObjectError::NoSuchBucket(_)) => return Err(error),
                Err(error) => {
                    tracing::warn!(%error, bucket = name.as_str(), "the progress of an import can't be saved yet");
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    }

    /// If the source is a backup, gives the objects with escaped names their own keys back.
    async fn unescape(&self, name: &BucketName) -> Result<(), ObjectError> {
        let (bucket, prefix) = (name.clone(), ESCAPED.to_owned());
        let mut request = ListRequest { bucket, prefix, delimiter: None, after: None, limit: PAGE_MAX };
        loop {
            let page = self.objects.list(request.clone()).await?;
            for (from, to) in page.entries.iter().filter_map(|it| Some((it.key.clone(), key_of(it.key.as_str())?))) {
                let (condition, source) = (Condition::Absent, Default::default());
                match self
                    .objects
                    .renames()
                    .rename(RenameRequest { bucket: name.clone(), from, to, condition, source })
                    .await
                {
                    Err(error @ (ObjectError::Unavailable { .. } | ObjectError::Busy(_))) => return Err(error),
                    Err(error) => tracing::warn!(bucket = %name, %error, "an imported object keeps its escaped name"),
                    Ok(_) => {}
                }
            }
            request.after = page.entries.last().filter(|_| page.truncated).map(|it| it.key.as_str().to_owned());
            if request.after.is_none() {
                return Ok(());
            }
        }
    }

    /// Ends the import for all gateways. If the bucket is unversioned, the function then removes the bucket's delete
    /// markers, because only the import needed them.
    async fn clean(&self, progress: &ImportProgress, name: &BucketName) -> Result<(), ObjectError> {
        let mut row = self.objects.buckets().head_bucket(name).await?;
        if row.settings.document(DocumentKind::Import).is_some() {
            row = document::set_import(&self.objects, name, None).await?;
        }
        self.wait_until_known(&row, progress).await?;
        self.unescape(name).await?;
        if row.settings.versioning != Versioning::Off {
            return Ok(());
        }
        let versions = |prefix: &str, limit| ListVersionsRequest {
            bucket: name.clone(),
            prefix: prefix.to_owned(),
            delimiter: None,
            after_key: None,
            after_version: None,
            limit,
        };
        let mut request = versions("", PAGE_MAX);
        loop {
            let page = self.objects.list_versions(request.clone()).await?;
            for marker in page.versions.iter().filter(|version| version.object.is_none()) {
                let of_key = self.objects.list_versions(versions(marker.key.as_str(), 2)).await?.versions;
                // Keep a marker that hides an imported version. Otherwise the object would be visible again.
                if of_key.iter().filter(|version| version.key == marker.key).count() == 1 {
                    versions::remove_import_marker(&self.objects, &row, &marker.key).await?;
                }
            }
            if !page.truncated {
                return Ok(());
            }
            request.after_key = page.next_key;
            request.after_version = page.next_version.map(VersionName::Own);
        }
    }
}

type Keys<V> = Vec<(String, Vec<V>)>;

/// Joins the source's keys with the local keys. The source may not list in byte order.
fn join(source: Keys<SourceVersion>, here: Keys<HereVersion>) -> Vec<KeyState> {
    let mut here: HashMap<String, _> = here.into_iter().collect();
    let mut keys: Vec<KeyState> = source
        .into_iter()
        .map(|(key, source)| KeyState { here: here.remove(&key).unwrap_or_default(), key, source })
        .collect();
    let mut only_here: Vec<KeyState> =
        here.into_iter().map(|(key, here)| KeyState { key, source: Vec::new(), here }).collect();
    only_here.sort_by(|one, other| one.key.cmp(&other.key));
    keys.append(&mut only_here);
    keys
}

#[cfg(test)]
mod tests {
    use meridian_object::VersionId;

    use super::*;

    #[test]
    fn keys_of_both_sides_are_joined() {
        let there = SourceVersion { id: None, modified_ms: 1, etag: None, size: 0 };
        let here =
            HereVersion { version: VersionId::Null, modified_ms: 1, etag: None, size: 0, is_imported: true, id: None };
        let keys = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let source = keys(&["b", "a"]).into_iter().map(|key| (key, vec![there.clone()])).collect();
        let here = keys(&["a", "d", "c"]).into_iter().map(|key| (key, vec![here.clone()])).collect();
        let joined = join(source, here);
        let seen: Vec<_> = joined.iter().map(|it| (it.key.as_str(), it.source.len(), it.here.len())).collect();
        assert_eq!(seen, [("b", 1, 0), ("a", 1, 1), ("c", 0, 1), ("d", 0, 1)]);
    }
}
