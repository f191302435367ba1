//! Searches this datacenter for data that is sealed (encrypted) under a version of the cluster key, before that version
//! is retired.
//!
//! One node searches all partitions. The node searches one partition at a time to limit the load, because the search
//! reads every row. The caller repeats its request until the search is complete. After a version has been replaced, no
//! new data is sealed under it. An empty result therefore stays correct, and is kept longer than other results. Any
//! other result expires soon, and the next request starts a new search.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use meridian_admin_api::SealedTexts;
use meridian_object::{ObjectError, Objects};
use meridian_types::PartitionId;
use meridian_workers::Workers;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A non-empty result is kept for this long. After that, the next request starts a new search.
const RESULT_AGE_MAX: Duration = Duration::from_secs(5);
/// An empty result is kept for this long after the last request. The caller repeats its request until the searches of
/// all datacenters are complete, and other datacenters may need more time than this datacenter.
const EMPTY_RESULT_KEPT: Duration = Duration::from_secs(30);
/// The pause after each partition, as a multiple of the time that its search took. The pause leaves disk bandwidth for
/// client requests.
const REST_FACTOR: u32 = 1;

/// Runs at most one search in the background and keeps its result. Clones share their state.
#[derive(Clone)]
pub struct SealedSearch {
    objects: Objects,
    workers: Workers,
    running: Arc<Mutex<Option<Search>>>,
    begun: Arc<AtomicU64>,
}

struct Search {
    /// Identifies the search. The task of an earlier search must not add its results to this search, because that task
    /// has reached a different partition.
    number: u64,
    version: u32,
    found: Result<SealedTexts, String>,
    ended: Option<Instant>,
    /// When the result was last returned.
    requested: Instant,
}

impl Search {
    fn is_valid(&self) -> bool {
        let is_empty = self.found.as_ref().is_ok_and(|found| (found.objects, found.superseded) == (0, 0));
        match self.ended {
            None => true,
            Some(_) if is_empty => self.requested.elapsed() < EMPTY_RESULT_KEPT,
            Some(ended) => ended.elapsed() < RESULT_AGE_MAX,
        }
    }
}

impl SealedSearch {
    pub fn new(objects: Objects, workers: Workers) -> Self {
        Self { objects, workers, running: Arc::default(), begun: Arc::default() }
    }

    pub fn objects(&self) -> &Objects {
        &self.objects
    }

    /// Returns the progress and the results of the search for this version. Starts the search if necessary, and cancels
    /// any search for another version.
    ///
    /// # Errors
    /// Returns the error if the last search failed. The next request starts a new search.
    pub fn progress(&self, version: u32) -> Result<SealedTexts, String> {
        let of_imports = meridian_import::document::secrets_under(&self.objects, version);
        let access_keys =
            of_imports.and_then(|count| Ok(count + self.objects.sealed_texts().access_keys_under(version)?));
        let access_keys = access_keys.map_err(|error| error.to_string())?;
        let mut running = self.running.lock();
        let found = match running.as_mut().filter(|search| search.version == version && search.is_valid()) {
            Some(search) => {
                search.requested = Instant::now();
                search.found.clone()
            }
            None => {
                let found = Ok(SealedTexts { partitions: self.objects.partitions(), ..SealedTexts::default() });
                let (number, requested) = (self.begun.fetch_add(1, Ordering::Relaxed), Instant::now());
                *running = Some(Search { number, version, found: found.clone(), ended: None, requested });
                self.workers.run("search under an old cluster key", |_| self.clone().run(number, version));
                found
            }
        };
        if found.is_err() {
            *running = None;
        }
        Ok(SealedTexts { access_keys, ..found? })
    }

    async fn run(self, number: u64, version: u32) {
        for partition in 0..self.objects.partitions() {
            let began = Instant::now();
            let found = match self.objects.sealed_texts().reseal_data_keys(version, PartitionId(partition)).await {
                Ok(()) => self.objects.sealed_texts().objects_under(version, PartitionId(partition)).await,
                Err(error) => Err(error),
            };
            let found = found.and_then(|found| {
                let example = found.example.map(|(bucket, key)| {
                    let bucket = self.objects.buckets().bucket_name(bucket)?.unwrap_or_default();
                    Ok::<String, ObjectError>(format!("{bucket}/{key}"))
                });
                Ok((found.objects, found.superseded, example.transpose()?))
            });
            {
                let mut running = self.running.lock();
                let Some(search) = running.as_mut().filter(|search| search.number == number) else { return };
                match (found, &mut search.found) {
                    (Ok((objects, superseded, example)), Ok(texts)) => {
                        texts.objects += objects;
                        texts.superseded += superseded;
                        texts.example = texts.example.take().or(example);
                        texts.partitions_searched = partition + 1;
                    }
                    (Err(error), found) => {
                        *found = Err(error.to_string());
                        search.ended = Some(Instant::now());
                        return;
                    }
                    (Ok(_), Err(_)) => return,
                }
                if partition + 1 == self.objects.partitions() {
                    search.ended = Some(Instant::now());
                }
            }
            tokio::time::sleep(began.elapsed() * REST_FACTOR).await;
        }
    }
}
