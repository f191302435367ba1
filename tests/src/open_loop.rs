//! An open-loop load: S3 requests at a fixed rate. Each request is sent when it is due, even if earlier requests are
//! still pending. So the load stays the same when the server stalls. Latencies are measured from the time when a
//! request was due.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use http::Method;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::s3::{S3, object_path};

const KEYS: u64 = 500;
const BODY_SIZE: usize = 1024;
const LARGE_SIZE: usize = 6 << 20;
/// One in this many requests transfers a large object.
const LARGE_EVERY: u64 = 400;
/// Number of clients that measure the capacity of a server.
const CAPACITY_CLIENTS: u64 = 16;

/// The result of a load.
#[derive(Debug, Default)]
pub struct Served {
    /// Latencies of small requests, sorted.
    latencies: Vec<Duration>,
    pub failures: Vec<String>,
}

impl Served {
    /// The latency at a percentile; `share` is 0.99 for p99.
    pub fn percentile(&self, share: f64) -> Duration {
        let last = self.latencies.len().saturating_sub(1);
        self.latencies.get((last as f64 * share).round() as usize).copied().unwrap_or_default()
    }

    pub fn count(&self) -> usize {
        self.latencies.len()
    }
}

/// A load on one bucket. It consists of small GETs, small PUTs and listings, and occasionally transfers a large object.
#[derive(Clone)]
pub struct OpenLoop {
    s3: S3,
    bucket: Arc<str>,
}

impl OpenLoop {
    /// Creates the bucket and the objects that are read.
    pub async fn prepare(s3: S3, bucket: &str) -> Result<Self> {
        s3.create_bucket(bucket).await?;
        for key in 0..KEYS {
            s3.put(bucket, &format!("small/{key}"), vec![1; BODY_SIZE]).await?;
        }
        s3.put(bucket, "large", vec![2; LARGE_SIZE]).await?;
        Ok(Self { s3, bucket: bucket.into() })
    }

    /// Measures how many requests a second the server handles when the clients never pause.
    pub async fn capacity(&self, time: Duration) -> Result<f64> {
        let (until, mut clients) = (Instant::now() + time, JoinSet::new());
        for client in 0..CAPACITY_CLIENTS {
            let load = self.clone();
            clients.spawn(async move {
                let mut count = 0;
                while Instant::now() < until {
                    load.small(client * 1_000_003 + count).await?;
                    count += 1;
                }
                anyhow::Ok(count)
            });
        }
        let mut count = 0;
        while let Some(client) = clients.join_next().await {
            count += client??;
        }
        Ok(count as f64 / time.as_secs_f64())
    }

    /// Sends `per_second` requests a second for the duration `time`.
    pub async fn run(&self, per_second: f64, time: Duration) -> Result<Served> {
        let (begun, mut running, mut served) = (Instant::now(), JoinSet::new(), Served::default());
        for number in 0..(per_second * time.as_secs_f64()) as u64 {
            let due = begun + Duration::from_secs_f64(number as f64 / per_second);
            tokio::time::sleep_until(due).await;
            let load = self.clone();
            running.spawn(async move {
                let is_large = number % LARGE_EVERY == LARGE_EVERY / 2;
                let outcome = if is_large { load.large(number).await } else { load.small(number).await };
                (is_large, outcome.map(|()| due.elapsed()))
            });
        }
        while let Some(ended) = running.join_next().await {
            match ended? {
                (false, Ok(latency)) => served.latencies.push(latency),
                (true, Ok(_)) => {}
                (_, Err(error)) => served.failures.push(format!("{error:#}")),
            }
        }
        served.latencies.sort_unstable();
        Ok(served)
    }

    async fn small(&self, number: u64) -> Result<()> {
        let path = object_path(&self.bucket, &format!("small/{}", number * 7 % KEYS));
        match number % 10 {
            0 => {
                let page = format!("/{}?list-type=2&max-keys=20", self.bucket);
                self.s3.call(Method::GET, &page, &[], Bytes::new()).await?.ok()?;
            }
            1..4 => drop(self.s3.call(Method::PUT, &path, &[], vec![1; BODY_SIZE]).await?.ok()?),
            _ => {
                let found = self.s3.call(Method::GET, &path, &[], Bytes::new()).await?.ok()?;
                ensure!(found.body == vec![1; BODY_SIZE], "{path} has wrong content");
            }
        }
        Ok(())
    }

    async fn large(&self, number: u64) -> Result<()> {
        if (number / LARGE_EVERY).is_multiple_of(2) {
            return self.s3.put(&self.bucket, "large-too", vec![2; LARGE_SIZE]).await.map(drop);
        }
        let found = self.s3.get(&self.bucket, "large").await?;
        ensure!(found.is_some_and(|body| body == vec![2; LARGE_SIZE]), "the large object has wrong content");
        Ok(())
    }
}
