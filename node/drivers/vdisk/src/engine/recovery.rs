//! Reads the newest checkpoint and the log after it, and starts a generation.
//!
//! Invariants: the log ends at its first gap, unless a later record proves that the missing one was stored. The first
//! record of a generation is stored before all its other objects. An open disk never goes back.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::try_join;
use futures::{StreamExt, stream};
use meridian_types::Planted;

use super::DiskError;
use super::bucket::{Bucket, REQUESTS_MAX};
use super::format::{Builder, Head, Kind, Link, Name, unseal};
use super::state::{Mode, Shared};
use super::view::{Base, Record, View};
use crate::store::Store;

/// After so many failures with the same checkpoint, the cause is not a concurrent writer.
const ATTEMPTS_MAX: usize = 4;
/// Most heads are shorter, and need one request.
const HEAD_BYTES: u64 = 4096;
const GET_BYTES_MAX: u64 = 8 << 20;

pub async fn catch_up(shared: &Shared) -> Result<(), DiskError> {
    let _replaying = shared.replaying.lock().await;
    if shared.state.lock().mode != Mode::Following {
        return Ok(());
    }
    follow(shared, false).await
}

pub async fn take_over(shared: &Shared, store: Arc<dyn Store>, generation: u64) -> Result<(), DiskError> {
    let _replaying = shared.replaying.lock().await;
    if shared.state.lock().mode != Mode::Following {
        return Err(DiskError::Refused("the disk is writable already".into()));
    }
    *shared.bucket.store.lock() = store;
    follow(shared, true).await?;
    let (link, is_blank) = {
        let view = &shared.state.lock().view;
        let link = Link { previous: view.position(), acknowledged: view.position().number, size: view.size };
        (link, view.base.name.is_none() && view.totals.entries == 0)
    };
    if generation <= link.previous.generation {
        return Err(DiskError::Fenced);
    }
    let name = Name { generation, ..link.previous.next() };
    let (head, body) = Builder::new(name, false, 0).finish(link);
    let record = Arc::new(Record { name, bytes: body.len() as u64, head });
    shared.bucket.put(name, body).await?;
    if is_blank {
        shared.bucket.mark_used().await?;
    }
    let mut state = shared.state.lock();
    state.view.append(record);
    state.mode = Mode::Writing;
    Ok(())
}

async fn follow(shared: &Shared, is_fenced: bool) -> Result<(), DiskError> {
    let view = shared.state.lock().view.clone();
    let mut replay = Replay { bucket: &shared.bucket, known: view.position(), view, newest: None, goal: None };
    let mut attempts = 0;
    loop {
        let newest = replay.newest;
        match replay.attempt(is_fenced).await {
            Ok(()) => break,
            Err(DiskError::Damaged(_)) if replay.newest > newest => attempts = 0,
            Err(DiskError::Damaged(_)) if attempts + 1 < ATTEMPTS_MAX => {
                attempts += 1;
                // After a restore, the log does not continue the view.
                replay.view = View::default();
            }
            Err(error) => return Err(error),
        }
    }
    {
        let view = &mut shared.state.lock().view;
        *view = View { size: view.size.max(replay.view.size), ..replay.view };
    }
    shared.fit_cache();
    Ok(())
}

struct Replay<'r> {
    bucket: &'r Bucket,
    view: View,
    /// The position that readers have seen.
    known: Name,
    /// The newest checkpoint that was listed.
    newest: Option<Name>,
    /// The end of the log in the first listing. Stopping there keeps a fast writer from starving the replay.
    goal: Option<Name>,
}

impl Replay<'_> {
    async fn attempt(&mut self, is_fenced: bool) -> Result<(), DiskError> {
        let bucket = self.bucket;
        if self.view.position() == Name::default() {
            self.adopt(bucket.newest(Kind::Checkpoint).await?).await?;
        }
        let from = self.view.position();
        let log = bucket.list(Kind::Record.prefix(), Name { number: from.number.saturating_sub(1), ..from }.key());
        // In this order, the checkpoint covers all records that a writer has deleted before the listing.
        let (log, checkpoint) = if is_fenced {
            try_join(log, bucket.newest(Kind::Checkpoint)).await?
        } else {
            (log.await?, bucket.newest(Kind::Checkpoint).await?)
        };
        let mut log = BTreeMap::from_iter(log);
        self.goal = self.goal.or(log.keys().next_back().copied());
        self.adopt(checkpoint).await?;
        let position = self.view.position();
        if position < from || (!self.view.tail.is_empty() && !log.contains_key(&position)) {
            return Err(from.damaged("is missing"));
        }
        if self.goal.is_some_and(|goal| goal > position) {
            self.replay(&log.split_off(&position.next())).await?;
        }
        if self.view.position() < self.known {
            return Err(self.known.damaged("is missing. If the disk was restored, attach it again"));
        }
        if self.view.position() == Name::default()
            && (bucket.is_used().await? || bucket.newest(Kind::Table).await?.is_some())
        {
            return Err(DiskError::Damaged("its checkpoint and its log are lost: restore a snapshot".into()));
        }
        Ok(())
    }

    async fn adopt(&mut self, checkpoint: Option<(Name, u64)>) -> Result<(), DiskError> {
        let Some((name, bytes)) = checkpoint else {
            return self.view.base.name.map_or(Ok(()), |name| Err(name.damaged("is missing")));
        };
        self.newest = self.newest.max(Some(name));
        if self.view.base.name != Some(name) {
            let mut body = Vec::new();
            for start in (0..bytes).step_by(GET_BYTES_MAX as usize) {
                body.extend_from_slice(&self.bucket.get(name, start..bytes.min(start + GET_BYTES_MAX)).await?);
            }
            self.view.adopt(Arc::new(Base::new(name, unseal(name, 0, &body)?)));
        }
        Ok(())
    }

    /// `log` has the listed records after the view.
    async fn replay(&mut self, log: &BTreeMap<Name, u64>) -> Result<(), DiskError> {
        let Some((&last, &last_bytes)) = log.last_key_value() else { return Ok(()) };
        let (bucket, position) = (self.bucket, self.view.position());
        // Each generation says where the one before it ends.
        let (mut end, mut stretches) = (last, Vec::new());
        while end.generation > position.generation {
            let first = log.range(Name { number: 0, ..end }..=end).next();
            let (&first, &bytes) = first.ok_or_else(|| end.damaged("is missing"))?;
            stretches.push((first, end.number));
            end = read_record(bucket, first, bytes).await?.head.link.previous;
            if end.generation >= first.generation {
                return Err(end.damaged("is missing, and no checkpoint replaces it"));
            }
        }
        if end < position {
            return Err(last.damaged("does not continue the checkpoint"));
        }
        stretches.push((position.next(), end.number));

        for (first, end) in stretches.into_iter().rev() {
            let find = move |number| find_record(bucket, log, Name { number, ..first });
            let mut records = stream::iter(first.number..=end).map(find).buffered(REQUESTS_MAX).boxed();
            while let Some(record) = records.next().await {
                match record? {
                    Some(record) => self.view.append(Arc::new(record)),
                    None if Planted::DiskGapReplayed.is_enabled() => {}
                    None => {
                        let missing = self.view.position().next();
                        let acknowledged = read_record(bucket, last, last_bytes).await?.head.link.acknowledged;
                        // A concurrent writer may have stored and deleted the record since.
                        let is_current = bucket.newest(Kind::Checkpoint).await?.unzip().0 == self.view.base.name;
                        let is_end = missing.number > acknowledged && is_current;
                        return if is_end { Ok(()) } else { Err(missing.damaged("is missing")) };
                    }
                }
            }
        }
        Ok(())
    }
}

async fn find_record(bucket: &Bucket, log: &BTreeMap<Name, u64>, name: Name) -> Result<Option<Record>, DiskError> {
    // A listing is not atomic: it can show a new record, and miss the one before.
    let bytes = match log.get(&name) {
        Some(bytes) => Some(*bytes),
        None => bucket.list(&name.key(), String::new()).await?.pop().unzip().1,
    };
    let Some(bytes) = bytes else { return Ok(None) };
    read_record(bucket, name, bytes).await.map(Some)
}

async fn read_record(bucket: &Bucket, name: Name, bytes: u64) -> Result<Record, DiskError> {
    let mut from = bytes.saturating_sub(HEAD_BYTES);
    let mut end = bucket.get(name, from..bytes).await?;
    let start = bytes.saturating_sub(Head::length(name, &end)?);
    if start < from {
        (from, end) = (start, bucket.get(name, start..bytes).await?);
    }
    Ok(Record { name, bytes, head: Head::decode(name, &end, from)? })
}
