//! Reads a whole bucket back. Every key is read by GET and checked against the `Ledger` of acknowledged writes. Then
//! the listing is compared with the results of the GETs.
//!
//! Invariants: no client changes the bucket while it is read; a key that can't be read counts as a failure, not as a
//! missing key.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use http::Method;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::checks::ledger::{Ledger, Moment, Reader};
use crate::load::found_in;
use crate::s3::{HttpResponse, S3, object_path};

/// Number of concurrent GETs.
const READS_AT_ONCE: usize = 8;
/// How long a GET is retried while it returns 5xx, as it may just after a node has started.
const READ_DEADLINE: Duration = Duration::from_secs(20);
/// Pause between two attempts to read a key.
const READ_PAUSE: Duration = Duration::from_millis(25);

/// The content of a key: the number of the write that stored it, and its ETag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    pub number: u64,
    pub etag: String,
}

/// Which keys are compared with LIST.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Compare all keys. Use this when no more changes can arrive from other datacenters.
    Everything,
    /// Compare the keys that are changed only by the clients of this datacenter. Other keys may change at any moment by
    /// replication.
    Own,
    /// Compare no keys, because the other datacenters are down. A GET is also allowed to fail, because an object's
    /// bytes may exist only in those datacenters.
    Alone,
}

/// Reads every key of the ledger in one datacenter, and checks each value against the ledger. Then compares the
/// bucket's listing with the results. Returns the keys that exist, with their content.
///
/// # Errors
/// A key has wrong content or can't be read, or LIST differs. The error lists all such keys.
pub async fn read_back(
    s3: &S3,
    bucket: &'static str,
    datacenter: &str,
    ledger: &Arc<Ledger>,
    replicated: Moment,
    scope: Scope,
) -> Result<BTreeMap<String, Found>> {
    let places = Arc::new(Semaphore::new(READS_AT_ONCE));
    let mut reads = JoinSet::new();
    for key in ledger.keys() {
        let place = Arc::clone(&places).acquire_owned().await?;
        let (s3, ledger, datacenter) = (s3.clone(), Arc::clone(ledger), datacenter.to_owned());
        reads.spawn(async move {
            let found = read_key(&s3, bucket, &key, &datacenter, &ledger, replicated, scope).await;
            drop(place);
            (key, found)
        });
    }
    let (mut there, mut faults) = (BTreeMap::new(), Vec::new());
    while let Some(read) = reads.join_next().await {
        match read? {
            (key, Ok(Some(found))) => drop(there.insert(key, found)),
            (_, Ok(None)) => {}
            (_, Err(error)) => faults.push(format!("{error:#}")),
        }
    }
    if scope != Scope::Alone {
        let prefix = if scope == Scope::Own { format!("{datacenter}/") } else { String::new() };
        let listed: BTreeMap<String, String> = s3.list(bucket, &prefix).await.context("LIST")?.into_iter().collect();
        let got = there.iter().filter(|(key, _)| key.starts_with(&prefix));
        let got: BTreeMap<String, String> = got.map(|(key, found)| (key.clone(), found.etag.clone())).collect();
        faults.extend(differences(&got, &listed));
    }
    if faults.is_empty() {
        return Ok(there);
    }
    faults.sort();
    bail!("{} faults in {datacenter}:\n{}", faults.len(), faults.join("\n"))
}

async fn read_key(
    s3: &S3,
    bucket: &str,
    key: &str,
    datacenter: &str,
    ledger: &Ledger,
    replicated: Moment,
    scope: Scope,
) -> Result<Option<Found>> {
    let path = object_path(bucket, key);
    let until = Instant::now() + READ_DEADLINE;
    loop {
        let reader = Reader { datacenter, began: ledger.now(), replicated };
        let response = s3.call(Method::GET, &path, &[], Bytes::new()).await;
        if let Some(there) = judged(key, &response, ledger, reader, scope).with_context(|| datacenter.to_owned())? {
            return Ok(there);
        }
        if Instant::now() >= until {
            bail!("{key} in {datacenter} can't be read: {}", shown(&response));
        }
        tokio::time::sleep(READ_PAUSE).await;
    }
}

fn shown(response: &Result<HttpResponse>) -> String {
    match response {
        Ok(response) => format!("{} {}", response.status, response.text()),
        Err(error) => format!("{error:#}"),
    }
}

/// Checks a response and returns its content. Returns `None` if the response is inconclusive, such as a 503.
fn judged(
    key: &str,
    response: &Result<HttpResponse>,
    ledger: &Ledger,
    reader: Reader<'_>,
    scope: Scope,
) -> Result<Option<Option<Found>>> {
    let Some(found) = found_in(key, response)? else {
        // The object's metadata may have arrived while its bytes are only in datacenters that are down.
        let excused = scope == Scope::Alone && ledger.may_have_come_from_elsewhere(key, reader);
        return Ok(excused.then_some(None));
    };
    ledger.judge(key, found, reader).map_err(anyhow::Error::msg)?;
    let etag = response.as_ref().ok().and_then(|response| response.header("etag")).unwrap_or_default().to_owned();
    Ok(Some(found.map(|number| Found { number, etag })))
}

/// Compares LIST with the result of the GETs: keys and ETags.
fn differences(got: &BTreeMap<String, String>, listed: &BTreeMap<String, String>) -> Vec<String> {
    let plain = |etag: &String| etag.replace("&quot;", "\"");
    let missing = got.iter().filter_map(|(key, etag)| match listed.get(key) {
        None => Some(format!("{key}: GET finds it, LIST does not")),
        Some(other) if plain(other) != plain(etag) => Some(format!("{key}: its ETag is {etag}, in LIST {other}")),
        Some(_) => None,
    });
    let extra = listed.keys().filter(|key| !got.contains_key(*key));
    missing.chain(extra.map(|key| format!("{key}: LIST has it, GET does not"))).collect()
}
