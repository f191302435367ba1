//! Tests of the engine, in virtual time, over a store that delays, reorders and repeats requests.

mod bounds;
mod damage;
mod model;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use meridian_env::Random;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::testing::MemoryStore;
use super::{Disk, DiskConfig, DiskError, Tuning};
use crate::store::{Page, Store, StoreError};

type Observer = Arc<dyn Fn(&MemoryStore) + Send + Sync>;

struct Network {
    store: MemoryStore,
    /// Without it, each request succeeds after 1 ms.
    faults: Option<Mutex<Random>>,
    /// Called after each change of one object.
    observer: Observer,
    /// The keys of all puts.
    puts: Mutex<Vec<String>>,
    /// The lengths of all gets.
    gets: Mutex<Vec<usize>>,
}

impl Network {
    fn new(store: MemoryStore, seed: Option<u64>, observer: Observer) -> Arc<Self> {
        let faults = seed.map(Random::new).map(Mutex::new);
        Arc::new(Self { store, faults, observer, puts: Mutex::default(), gets: Mutex::default() })
    }

    fn reliable(store: &MemoryStore) -> Arc<Self> {
        Self::new(store.clone(), None, Arc::new(|_| {}))
    }

    /// The delay of a request, and whether its sender gives up before.
    fn draw(&self) -> (Duration, bool) {
        let Some(mut random) = self.faults.as_ref().map(Mutex::lock) else { return (Duration::from_millis(1), false) };
        let fails = random.chance(40);
        (Duration::from_millis(random.below(if fails { 500 } else { 6 })), fails)
    }

    /// The change arrives even if its sender has crashed.
    async fn change(&self, key: &str, body: Option<Bytes>) -> Result<(), StoreError> {
        let (store, observer, key) = (self.store.clone(), self.observer.clone(), key.to_owned());
        let (delay, fails) = self.draw();
        let is_deletion = body.is_none();
        let arrival = tokio::spawn(async move {
            sleep(delay).await;
            match body {
                Some(body) => store.put(&key, body).await?,
                None => store.delete(&[key]).await?,
            }
            observer(&store);
            Ok(())
        });
        // A batch of deletions must have a chance to succeed.
        if fails && (!is_deletion || delay.as_millis() > 400) {
            return Err(StoreError::Unavailable("timeout".into()));
        }
        arrival.await.unwrap()
    }
}

impl Store for Network {
    fn put<'s>(&'s self, key: &'s str, body: Bytes) -> BoxFuture<'s, Result<(), StoreError>> {
        self.puts.lock().push(key.to_owned());
        Box::pin(self.change(key, Some(body)))
    }

    fn get<'s>(&'s self, key: &'s str, range: Option<Range<u64>>) -> BoxFuture<'s, Result<Bytes, StoreError>> {
        Box::pin(async move {
            sleep(self.draw().0).await;
            self.store.get(key, range).await.inspect(|body| self.gets.lock().push(body.len()))
        })
    }

    fn delete<'s>(&'s self, keys: &'s [String]) -> BoxFuture<'s, Result<(), StoreError>> {
        let all = futures::future::try_join_all(keys.iter().map(|key| self.change(key, None)));
        Box::pin(async move { all.await.map(drop) })
    }

    /// Reads two partitions at different times.
    fn list<'s>(&'s self, prefix: &'s str, after: &'s str) -> BoxFuture<'s, Result<Page, StoreError>> {
        Box::pin(async move {
            let partition = |parity: u8| {
                let all = self.store.objects().into_iter().map(|(key, body)| (key, body.len() as u64));
                let listed = all.filter(|(key, _)| key.starts_with(prefix) && key.as_str() > after);
                listed.filter(|(key, _)| key.as_bytes()[key.len() - 1] % 2 == parity).collect::<Vec<_>>()
            };
            let mut objects = partition(0);
            sleep(self.draw().0.min(Duration::from_millis(6))).await;
            objects.extend(partition(1));
            objects.sort();
            Ok(Page { objects, has_more: false })
        })
    }
}

fn small(size: usize) -> DiskConfig {
    DiskConfig { size: size as u64, is_compressed: true, memory_bytes: 1 << 20, tuning: Tuning::small() }
}

async fn attach(store: Arc<dyn Store>, config: DiskConfig, generation: u64) -> Disk {
    let disk = Disk::open(store.clone(), config).await.unwrap();
    disk.take_over(store, generation).await.unwrap();
    disk
}

async fn contents(store: &MemoryStore, size: usize) -> Result<Bytes, DiskError> {
    Disk::open(Arc::new(store.clone()), small(size)).await?.read(0, size).await
}

/// Up to 1 MiB that does not compress.
fn noise(random: &mut Random, length: usize) -> Bytes {
    static POOL: std::sync::LazyLock<Bytes> = std::sync::LazyLock::new(|| {
        (0..1 << 18).map(|word| Random::mix(word + 1).to_le_bytes()).collect::<Vec<_>>().into_flattened().into()
    });
    POOL.slice(random.index(1 << 20)..).slice(..length)
}

fn stored_bytes(store: &MemoryStore) -> usize {
    store.objects().values().map(Bytes::len).sum()
}

/// Lets all background work end.
async fn settle() {
    sleep(Duration::from_secs(3600)).await;
}
