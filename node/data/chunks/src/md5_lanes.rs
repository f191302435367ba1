//! Computes the MD5 of several request bodies at once. Each body uses one lane of the processor's vector registers.
//!
//! S3 requires an MD5 for every object. Hashing a single body is sequential, and limited to about 0.6 GB per second.
//! Hashing eight bodies in parallel takes only slightly longer than hashing one body. So a single thread hashes all
//! large bodies while they arrive. Each body is passed to the thread in pieces. To fill the lanes, the thread waits for
//! pieces of several bodies. It waits for as many bodies as it has recently hashed together, but for at most eight. The
//! thread stops waiting if a body can't continue until its piece is hashed. The thread hashes in steps of `STEP_SIZE`,
//! and adds newly arrived pieces between two steps.
//!
//! Invariants: a body is hashed in order, because the thread has only one piece of each body at a time. The digests
//! equal those of `Md5` (tested against that implementation). At most `QUEUE_MAX` pieces wait for the thread, and at
//! most `UNHASHED_SIZE_MAX` bytes of one body are buffered for it.

use std::sync::OnceLock;

use bytes::{Buf, Bytes};
use md5_many::{Md5Many, Md5State};
use meridian_env::simulation::is_simulated;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{mpsc, oneshot};

use crate::error::ChunkError;

/// The size of an MD5 block.
const BLOCK_SIZE: usize = 64;
/// The maximum number of bodies that are hashed in parallel. It is the number of lanes in the widest registers.
const LANES_MAX: usize = 16;
/// Hashing this many lanes in parallel takes half as long as hashing `LANES_MAX` lanes.
const LANES_HALF: usize = 8;
/// The number of bytes of each body that one step hashes. New pieces can join only between steps.
const STEP_SIZE: usize = 64 << 10;
/// The maximum number of pieces in the thread's queue. When the queue is full, senders wait.
const QUEUE_MAX: usize = 256;

/// Up to this size, hashing costs less than passing the data to another thread.
const INLINE_SIZE_MAX: usize = 64 << 10;
/// The smallest piece that is passed to the thread while the body is still arriving.
const PIECE_SIZE_MIN: usize = 256 << 10;
/// A body waits for the thread when this many of its bytes are not hashed yet.
const WAITING_SIZE_MAX: usize = 512 << 10;
/// The maximum number of unhashed bytes of one body in memory: the piece that the thread has, plus the bytes that have
/// arrived since.
pub(crate) const UNHASHED_SIZE_MAX: usize = 2 * WAITING_SIZE_MAX;

/// The MD5 of a body that arrives in pieces.
pub(crate) struct BodyMd5 {
    state: Hashed,
    /// Bytes that have not been hashed or passed to the thread yet. They are copied, because a reference to a small
    /// piece could keep a large connection buffer alive.
    waiting: Vec<u8>,
}

enum Hashed {
    Here(Md5State),
    /// The thread is hashing a piece, and returns the state through this channel.
    Away(oneshot::Receiver<Md5State>),
}

impl BodyMd5 {
    pub(crate) fn new() -> Self {
        Self { state: Hashed::Here(Md5State::new()), waiting: Vec::new() }
    }

    /// Adds the body's next bytes, and waits if too many bytes are not hashed yet.
    ///
    /// # Errors
    /// `Storage` if the hashing thread is not available.
    pub(crate) async fn update(&mut self, mut data: &[u8]) -> Result<(), ChunkError> {
        if let Hashed::Here(state) = &mut self.state
            && self.waiting.is_empty()
            && state.bytes_hashed() + data.len() as u64 <= INLINE_SIZE_MAX as u64
        {
            state.update(data);
            return Ok(());
        }
        while !data.is_empty() {
            let (next, rest) = data.split_at(data.len().min(WAITING_SIZE_MAX - self.waiting.len()));
            self.waiting.extend_from_slice(next);
            data = rest;
            let must_go = self.waiting.len() == WAITING_SIZE_MAX;
            if must_go || (self.waiting.len() >= PIECE_SIZE_MIN && !self.is_away()?) {
                self.hand_over().await?;
            }
        }
        Ok(())
    }

    /// Hashes everything that has arrived, so that no bytes remain buffered.
    ///
    /// # Errors
    /// As `update`.
    pub(crate) async fn settle(&mut self) -> Result<(), ChunkError> {
        if self.waiting.len() > INLINE_SIZE_MAX {
            self.hand_over().await?;
        }
        let mut state = self.here().await?;
        state.update(&self.waiting);
        self.waiting = Vec::new();
        self.state = Hashed::Here(state);
        Ok(())
    }

    /// # Errors
    /// As `update`.
    pub(crate) async fn finish(mut self) -> Result<[u8; 16], ChunkError> {
        self.settle().await?;
        Ok(self.here().await?.finalize())
    }

    /// Whether the thread is still hashing a piece of this body.
    fn is_away(&mut self) -> Result<bool, ChunkError> {
        if let Hashed::Away(result) = &mut self.state {
            match result.try_recv() {
                Ok(state) => self.state = Hashed::Here(state),
                Err(TryRecvError::Empty) => return Ok(true),
                Err(TryRecvError::Closed) => return Err(ended()),
            }
        }
        Ok(false)
    }

    /// Returns the state, waiting for the thread if necessary.
    async fn here(&mut self) -> Result<Md5State, ChunkError> {
        if self.is_away()? {
            queue()?.send(Message::Hurry).await.map_err(|_| ended())?;
        }
        match &mut self.state {
            Hashed::Here(state) => Ok(*state),
            Hashed::Away(result) => result.await.map_err(|_| ended()),
        }
    }

    /// Passes all waiting bytes to the thread, once it has finished the previous piece.
    async fn hand_over(&mut self) -> Result<(), ChunkError> {
        let mut state = self.here().await?;
        if is_simulated() {
            // The thread belongs to the whole process, and a simulation has many nodes in one process.
            state.update(&std::mem::take(&mut self.waiting));
            self.state = Hashed::Here(state);
            return Ok(());
        }
        let (result, hashed) = oneshot::channel();
        let data = std::mem::replace(&mut self.waiting, Vec::with_capacity(WAITING_SIZE_MAX)).into();
        let piece = Piece { state, data, result };
        queue()?.send(Message::Piece(piece)).await.map_err(|_| ended())?;
        self.state = Hashed::Away(hashed);
        Ok(())
    }
}

impl Drop for BodyMd5 {
    /// A body is dropped early when its client disconnects. If the thread still has a piece of this body, the thread
    /// must then finish that piece without waiting for other bodies.
    fn drop(&mut self) {
        if let Hashed::Away(_) = self.state
            && let Ok(queue) = queue()
        {
            let _ = queue.try_send(Message::Hurry); // if the queue is full, the thread is already working
        }
    }
}

enum Message {
    Piece(Piece),
    /// A body is waiting for its hash, so the thread must start without filling more lanes.
    Hurry,
}

/// Consecutive bytes of one body, and the state of its hash.
struct Piece {
    state: Md5State,
    data: Bytes,
    result: oneshot::Sender<Md5State>,
}

impl Piece {
    /// Hashes the partial MD5 blocks at the start and at the end of the piece separately, because parallel hashing
    /// needs whole blocks in all lanes. Returns the number of remaining bytes in whole blocks, or 0 if the piece is
    /// finished.
    fn align(&mut self) -> usize {
        let begun = (self.state.bytes_hashed() % BLOCK_SIZE as u64) as usize;
        let before = if begun == 0 { 0 } else { (BLOCK_SIZE - begun).min(self.data.len()) };
        self.state.update(&self.data.split_to(before));
        let blocks = self.data.len() / BLOCK_SIZE * BLOCK_SIZE;
        if blocks == 0 {
            self.state.update(&self.data);
        }
        blocks
    }
}

fn ended() -> ChunkError {
    ChunkError::Storage("hashing ended early".to_owned())
}

/// The queue of the process's hashing thread, which is started at its first use.
fn queue() -> Result<&'static mpsc::Sender<Message>, ChunkError> {
    static QUEUE: OnceLock<Option<mpsc::Sender<Message>>> = OnceLock::new();
    let queue = QUEUE.get_or_init(|| {
        let (sender, messages) = mpsc::channel(QUEUE_MAX);
        let thread = std::thread::Builder::new().name("md5".to_owned()).spawn(move || run(messages));
        thread.inspect_err(|error| tracing::error!(%error, "no thread for MD5")).is_ok().then_some(sender)
    });
    queue.as_ref().ok_or_else(ended)
}

fn run(mut messages: mpsc::Receiver<Message>) {
    let engine = Md5Many::new();
    let mut lanes: Vec<Piece> = Vec::with_capacity(LANES_MAX);
    let (mut wanted, mut hurries) = (1, false);
    loop {
        while lanes.len() < LANES_MAX {
            let waits = lanes.is_empty() || (lanes.len() < wanted && !hurries);
            match if waits { messages.blocking_recv() } else { messages.try_recv().ok() } {
                Some(Message::Piece(piece)) => {
                    lanes.push(piece);
                    wanted = wanted.max(lanes.len().min(LANES_HALF));
                }
                Some(Message::Hurry) if lanes.is_empty() => {}
                Some(Message::Hurry) => {
                    hurries = true;
                    if waits {
                        // The other bodies are slow or have ended, so expect fewer from now on.
                        wanted = lanes.len();
                    }
                }
                None if waits => return,
                None => break,
            }
        }
        lanes = step(engine, lanes);
        hurries &= !lanes.is_empty();
    }
}

/// Hashes the next blocks of all lanes, and returns the pieces that are not finished yet. The hash state of each
/// finished piece is sent back to its body.
fn step(engine: Md5Many, lanes: Vec<Piece>) -> Vec<Piece> {
    let mut running = Vec::with_capacity(LANES_MAX);
    let mut size = STEP_SIZE;
    for mut lane in lanes {
        match lane.align() {
            0 => {
                let _ = lane.result.send(lane.state); // the receiver may be gone
            }
            blocks => {
                size = size.min(blocks);
                running.push(lane);
            }
        }
    }
    if let [lane] = &mut running[..] {
        lane.state.update(&lane.data[..size]);
    } else if !running.is_empty() {
        let mut states: Vec<Md5State> = running.iter().map(|lane| lane.state).collect();
        let mut inputs: Vec<&[u8]> = running.iter().map(|lane| &lane.data[..size]).collect();
        // Pad the batch to a register size. Unused lanes cost nothing, and a batch of any other size is slower.
        let width = width(engine, running.len());
        states.resize(width, Md5State::new());
        inputs.resize(width, inputs[0]);
        engine.update_many(&mut states, &inputs);
        for (lane, state) in running.iter_mut().zip(states) {
            lane.state = state;
        }
    }
    for lane in &mut running {
        lane.data.advance(size);
    }
    running
}

/// Rounds the number of bodies up to a number of lanes that matches a register size.
fn width(engine: Md5Many, bodies: usize) -> usize {
    let lanes = engine.lanes();
    if lanes == LANES_MAX && bodies <= LANES_HALF { LANES_HALF } else { bodies.next_multiple_of(lanes) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use md5::{Digest, Md5};

    /// Bytes that depend on the body and the position.
    fn bytes_of(body: usize, length: usize) -> Bytes {
        (0..length).map(|at| (at * 31 + body * 7 + (at >> 8)) as u8).collect()
    }

    /// The MD5 of a body that arrives in pieces of `cut` bytes.
    async fn hashed(data: Bytes, cut: usize) -> [u8; 16] {
        let (mut md5, mut rest) = (BodyMd5::new(), data);
        while !rest.is_empty() {
            md5.update(&rest.split_to(rest.len().min(cut))).await.unwrap();
        }
        md5.finish().await.unwrap()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn md5_of_any_number_of_bodies_is_correct() {
        for bodies in 1..=2 * LANES_MAX + 1 {
            let tasks: Vec<_> = (0..bodies)
                .map(|body| {
                    // The lengths are close to the sizes of blocks, steps and pieces. Some pieces end in the middle of
                    // a block.
                    let lengths = [0, 1, 64, INLINE_SIZE_MAX, INLINE_SIZE_MAX + 1, PIECE_SIZE_MIN + 7, 1_100_001];
                    let length = lengths[(body * 5 + bodies) % 7];
                    let cut = [63, 64, 1000, 70_000, 500_000][body % 5];
                    let data = bytes_of(body, length);
                    let expected: [u8; 16] = Md5::digest(&data).into();
                    let task = tokio::spawn(async move { hashed(data, cut).await });
                    (expected, task)
                })
                .collect();
            for (expected, task) in tasks {
                assert_eq!(task.await.unwrap(), expected);
            }
        }
    }

    #[test]
    fn md5_batches_fill_the_simd_lanes() {
        let engine = Md5Many::new();
        for bodies in 1..=LANES_MAX {
            let width = width(engine, bodies);
            assert!(
                width >= bodies && (width.is_multiple_of(engine.lanes()) || width == LANES_HALF),
                "{bodies}: {width}"
            );
        }
    }
}
