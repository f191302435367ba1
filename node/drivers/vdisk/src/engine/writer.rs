//! Group commit: one task packs waiting writes into records, which are stored concurrently and acknowledged in order.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_types::Planted;
use tokio::sync::oneshot;

use super::cache::Item;
use super::config::Limits;
use super::format::{BLOCK, BLOCK_BYTES, Builder, Entry, Link, Name, ZEROS};
use super::policy::{self, Due};
use super::state::{Mode, Shared};
use super::view::Record;
use super::{DiskError, reader};

const FLIGHTS_MAX: usize = 8;
const WAITING_MAX: usize = 1 << 16;
const LAST_RECORD_TIMEOUT: Duration = Duration::from_secs(1);

type Reply = oneshot::Sender<Result<(), DiskError>>;

pub enum Change {
    Write { offset: u64, data: Bytes },
    Zero { offset: u64, length: u64 },
    Grow { size: u64 },
}

impl Change {
    /// About how much of a record it takes.
    fn bytes(&self) -> usize {
        match self {
            Self::Write { data, .. } => data.len().max(BLOCK_BYTES),
            Self::Zero { .. } | Self::Grow { .. } => BLOCK_BYTES,
        }
    }
}

#[derive(Default)]
pub struct Pipeline {
    waiting: VecDeque<(Change, Reply)>,
    waiting_bytes: usize,
    /// The records that are not acknowledged, in order.
    flights: VecDeque<Flight>,
}

struct Flight {
    record: Arc<Record>,
    body: Bytes,
    replies: Vec<Reply>,
    is_stored: bool,
}

impl Flight {
    fn acknowledge(&mut self) {
        for reply in self.replies.drain(..) {
            reply.send(Ok(())).ok();
        }
    }
}

impl Pipeline {
    pub fn flight_bytes(&self) -> usize {
        self.flights.iter().map(|flight| flight.body.len()).sum()
    }

    /// A put is expensive, so small writes get a second record only if it has as many as the first, and no third.
    fn is_ready(&self, limits: &Limits) -> bool {
        let is_large = self.waiting_bytes >= limits.tuning.batch_bytes;
        let is_worthwhile = match self.flights.len() {
            0 => true,
            1 => is_large || self.waiting.len() >= self.flights[0].replies.len(),
            flights => is_large && flights < FLIGHTS_MAX && self.flight_bytes() < limits.flight_bytes,
        };
        is_worthwhile && !self.waiting.is_empty()
    }

    /// The changes for the next record, and their size.
    fn take(&mut self, limits: &Limits) -> (Vec<(Change, Reply)>, usize) {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(next) =
            self.waiting.pop_front_if(|next| bytes == 0 || bytes + next.0.bytes() < limits.record_bytes)
        {
            bytes += next.0.bytes();
            batch.push(next);
        }
        self.waiting_bytes -= bytes;
        (batch, bytes)
    }

    fn push(&mut self, change: Change) -> oneshot::Receiver<Result<(), DiskError>> {
        let (reply, outcome) = oneshot::channel();
        self.waiting_bytes += change.bytes();
        self.waiting.push_back((change, reply));
        outcome
    }
}

/// Queues the change at the first poll, and waits until it is durable.
pub async fn submit(shared: &Shared, mut change: Change) -> Result<(), DiskError> {
    let (mut outcomes, record_bytes) = (Vec::new(), shared.limits.record_bytes);
    {
        let mut state = shared.state.lock();
        state.check()?;
        match state.mode {
            Mode::Following => return Err(DiskError::ReadOnly),
            Mode::Closing => return Err(DiskError::Closed),
            Mode::Writing if state.pipeline.waiting.len() >= WAITING_MAX => {
                return Err(DiskError::Refused(format!("{WAITING_MAX} writes are waiting already")));
            }
            Mode::Writing => {}
        }
        while let Change::Write { offset, data } = &mut change
            && data.len() > record_bytes
        {
            let end = (*offset + record_bytes as u64) / BLOCK * BLOCK;
            let data = data.split_to((end - *offset) as usize);
            outcomes.push(state.pipeline.push(Change::Write { offset: std::mem::replace(offset, end), data }));
        }
        outcomes.push(state.pipeline.push(change));
        if state.pipeline.is_ready(&shared.limits) {
            shared.wake_writer.notify_one();
        }
    }
    let mut result = Ok(());
    for mut outcome in outcomes {
        result = result.and(tokio::select! {
            biased;
            Ok(result) = &mut outcome => result,
            error = shared.ended() => outcome.try_recv().unwrap_or(Err(error)),
        });
    }
    result
}

/// Runs until the disk is closed or fails.
pub async fn run(shared: Arc<Shared>) -> Result<(), DiskError> {
    let (limits, first) = (&shared.limits, shared.state.lock().view.position());
    let mut previous = first;
    loop {
        let batch = {
            let state = &mut *shared.state.lock();
            let pipeline = &mut state.pipeline;
            if state.mode == Mode::Closing && pipeline.waiting.is_empty() && pipeline.flights.is_empty() {
                break;
            }
            let is_ready = pipeline.is_ready(limits) && !policy::is_log_full(&state.view, limits, state.is_behind);
            is_ready.then(|| pipeline.take(limits))
        };
        let Some((batch, bytes)) = batch else {
            shared.wake_writer.notified().await;
            // Lets writes that have arrived together share a record.
            tokio::task::yield_now().await;
            continue;
        };
        let name = previous.next();
        let (mut builder, mut replies, mut size) = (Builder::new(name, limits.is_compressed, bytes), Vec::new(), 0);
        for (change, reply) in batch {
            let result = match change {
                Change::Write { offset, data } => {
                    add(&shared, &mut builder, offset, data.len() as u64, Some(&data)).await
                }
                Change::Zero { offset, length } => add(&shared, &mut builder, offset, length, None).await,
                Change::Grow { size: new } => {
                    size = new.max(size);
                    Ok(())
                }
            };
            match result {
                Ok(()) => replies.push(reply),
                Err(DiskError::Fenced) => return result,
                Err(_) => drop(reply.send(result)),
            }
        }
        let (head, body) = builder.finish(link(&shared, previous, size));
        let record = Arc::new(Record { name, bytes: body.len() as u64, head });
        let flight = Flight { record, body: body.clone(), replies, is_stored: false };
        shared.state.lock().pipeline.flights.push_back(flight);
        shared.spawn(store(shared.clone(), name, body));
        previous = name;
    }
    if previous != first {
        // This empty record reveals a later loss of the last writes. They are durable without it.
        let (_, body) = Builder::new(previous.next(), false, 0).finish(link(&shared, previous, 0));
        tokio::time::timeout(LAST_RECORD_TIMEOUT, shared.bucket.put(previous.next(), body)).await.ok();
    }
    Err(DiskError::Closed)
}

fn link(shared: &Shared, previous: Name, size_min: u64) -> Link {
    let view = &shared.state.lock().view;
    Link { previous, acknowledged: view.position().number, size: view.size.max(size_min) }
}

/// Adds a write, or zeros. After an error, nothing was added.
async fn add(
    shared: &Shared,
    builder: &mut Builder,
    offset: u64,
    length: u64,
    data: Option<&[u8]>,
) -> Result<(), DiskError> {
    let end = offset + length;
    let whole_start = offset.next_multiple_of(BLOCK).min(end);
    let whole_end = (end / BLOCK * BLOCK).max(whole_start);
    let slice = |start: u64, end: u64| data.map(|data| &data[(start - offset) as usize..(end - offset) as usize]);
    let mut edges = [Vec::new(), Vec::new()];
    for (edge, (start, end)) in edges.iter_mut().zip([(offset, whole_start), (whole_end, end)]) {
        if start < end {
            let new = slice(start, end).unwrap_or(&ZEROS[..(end - start) as usize]);
            *edge = newest_block(shared, builder, start / BLOCK).await?;
            edge[(start % BLOCK) as usize..][..new.len()].copy_from_slice(new);
        }
    }
    builder.add(offset / BLOCK, &edges[0]);
    match slice(whole_start, whole_end) {
        Some(data) => builder.add(whole_start / BLOCK, data),
        None if whole_start < whole_end => builder.push(Entry::hole(whole_start / BLOCK..whole_end / BLOCK)),
        None => {}
    }
    builder.add(whole_end / BLOCK, &edges[1]);
    Ok(())
}

/// A block with all earlier writes, also those that are not acknowledged.
async fn newest_block(shared: &Shared, builder: &Builder, block: u64) -> Result<Vec<u8>, DiskError> {
    let mut output = ZEROS.to_vec();
    {
        let state = shared.state.lock();
        let flights = state.pipeline.flights.iter().map(|flight| (&flight.record.head.entries, &flight.body[..]));
        for (entries, body) in flights.chain([(&builder.entries, &builder.body[..])]).rev() {
            if let Some(entry) = entries.iter().rev().find_map(|entry| entry.clip(block..block + 1)) {
                return entry.decode(body, 0, &mut output).map(|()| output);
            }
        }
    }
    reader::read_blocks(shared, block, &mut output).await?;
    Ok(output)
}

async fn store(shared: Arc<Shared>, name: Name, body: Bytes) -> Result<(), DiskError> {
    let retries = shared.bucket.retries();
    shared.bucket.put(name, body.clone()).await?;
    if (body.len() as u64) < shared.limits.small_bytes {
        // Merging the record then needs no request.
        shared.bucket.cache.lock().insert(name, 0, Item::Data(body));
    }
    let state = &mut *shared.state.lock();
    let flights = &mut state.pipeline.flights;
    let flight = flights.iter_mut().find(|flight| flight.record.name == name).expect("it stays until it is stored");
    flight.is_stored = true;
    if Planted::DiskAckBeforeEarlier.is_enabled() {
        flight.acknowledge();
    }
    while let Some(mut flight) = flights.pop_front_if(|flight| flight.is_stored) {
        state.view.append(flight.record.clone());
        flight.acknowledge();
    }
    if !state.pipeline.waiting.is_empty() || state.mode == Mode::Closing {
        shared.wake_writer.notify_one();
    }
    if policy::checkpoint_due(&state.view, &shared.limits) != Due::No || retries != shared.bucket.retries() {
        shared.wake_compaction.notify_one();
    }
    Ok(())
}
