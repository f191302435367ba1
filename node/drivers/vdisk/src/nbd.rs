//! An NBD server for one disk. All numbers of the protocol are big-endian.
//!
//! A write is durable before its reply. So FLUSH and FUA have nothing to do, and all connections see the same bytes.
//!
//! Invariants: requests reach the disk in the order of their arrival. Each holds a share of one memory budget, from
//! before its payload is read until its reply is sent. Only a connection without other requests may exceed the budget,
//! so that a stalled client can't stop the others.

mod handshake;
#[cfg(test)]
mod tests;

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, BufWriter};
use tokio::sync::{OwnedRwLockReadGuard, OwnedSemaphorePermit, RwLock, Semaphore, mpsc};
use tokio::time::timeout;

use crate::engine::{Disk, DiskError};

/// The largest read or write, in bytes.
const PAYLOAD_SIZE_MAX: u32 = 32 << 20;
/// Each request counts as at least this many bytes, which limits their number.
const COST_MIN: u32 = 32 << 10;
const EXTENTS_MAX: usize = COST_MIN as usize / 8;
const SOCKET_BUFFER_SIZE: usize = 64 << 10;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
/// A client that stops within a message loses its connection, because other connections need the budget.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);

const REQUEST_MAGIC: u32 = 0x2560_9513;
const SIMPLE_MAGIC: u32 = 0x6744_6698;
const STRUCTURED_MAGIC: u32 = 0x668e_33ef;

const READ: u16 = 0;
const WRITE: u16 = 1;
const DISCONNECT: u16 = 2;
const FLUSH: u16 = 3;
const TRIM: u16 = 4;
const WRITE_ZEROES: u16 = 6;
const BLOCK_STATUS: u16 = 7;

/// FUA, NO_HOLE, DF, REQ_ONE and FAST_ZERO. NO_HOLE changes nothing, because a log can't reserve blocks.
const REQUEST_FLAGS: u16 = 0b1_1111;
const ONLY_ONE_EXTENT: u16 = 1 << 3;
/// HAS_FLAGS, SEND_FLUSH and CAN_MULTI_CONN.
const EXPORT_FLAGS: u16 = 1 | 1 << 2 | 1 << 8;
/// SEND_FUA, SEND_TRIM, SEND_WRITE_ZEROES and SEND_FAST_ZERO.
const WRITABLE_FLAGS: u16 = 1 << 3 | 1 << 5 | 1 << 6 | 1 << 11;
const READ_ONLY_FLAG: u16 = 1 << 1;

const LAST_CHUNK: u16 = 1;
const CHUNK_NONE: u16 = 0;
const CHUNK_DATA: u16 = 1;
const CHUNK_STATUS: u16 = 5;
const CHUNK_ERROR: u16 = 1 << 15 | 1;
/// The number that this server gives to the context `base:allocation`.
const ALLOCATION_ID: u32 = 1;
const HOLE_OF_ZEROS: u32 = 0b11;

const EPERM: u32 = 1;
const EIO: u32 = 5;
const EINVAL: u32 = 22;
const ENOSPC: u32 = 28;

/// A disk as NBD clients see it. Cheap to clone.
#[derive(Clone)]
pub struct Export {
    pub(crate) disk: Disk,
    pub(crate) is_read_only: bool,
    name: Arc<str>,
    budget: Arc<Semaphore>,
    budget_bytes: u32,
    /// Each request of one connection holds a read guard.
    in_progress: Arc<RwLock<()>>,
}

/// What a request holds until its reply is sent.
pub(crate) struct Share {
    _bytes: Option<OwnedSemaphorePermit>,
    _in_progress: OwnedRwLockReadGuard<()>,
}

/// What a client has chosen in the handshake.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Agreed {
    is_structured: bool,
    has_allocation: bool,
}

struct Request {
    flags: u16,
    command: u16,
    cookie: u64,
    offset: u64,
    length: u32,
    payload: Bytes,
    share: Share,
}

impl Export {
    /// Clients may ask for `name` or for the empty name. The requests of all connections share `budget_bytes`. Beyond
    /// that, each connection can have one request.
    pub fn new(disk: Disk, name: &str, is_read_only: bool, budget_bytes: u32) -> Self {
        let budget_bytes = budget_bytes.max(COST_MIN);
        let budget = Arc::new(Semaphore::new(budget_bytes as usize));
        Self { disk, is_read_only, name: name.into(), budget, budget_bytes, in_progress: Arc::default() }
    }

    /// Serves one connection until the client ends it.
    ///
    /// # Errors
    /// The connection fails, or the client stalls or breaks the protocol.
    pub async fn serve(&self, mut socket: impl AsyncRead + AsyncWrite + Send + Unpin) -> io::Result<()> {
        match timeout(HANDSHAKE_TIMEOUT, handshake::negotiate(self, &mut socket)).await?? {
            Some(agreed) => self.transmit(socket, agreed).await,
            None => Ok(()),
        }
    }

    pub(crate) fn flags(&self) -> u16 {
        EXPORT_FLAGS | if self.is_read_only { READ_ONLY_FLAG } else { WRITABLE_FLAGS }
    }

    /// Waits until the budget has room for a request of `length` bytes, or the connection has no other request.
    pub(crate) async fn reserve(&self, length: u32) -> Share {
        let share = Arc::clone(&self.budget).acquire_many_owned(length.clamp(COST_MIN, self.budget_bytes));
        let bytes = tokio::select! {
            biased;
            share = share => Some(share.expect("the budget is never closed")),
            _idle = self.in_progress.write() => None,
        };
        Share { _bytes: bytes, _in_progress: Arc::clone(&self.in_progress).read_owned().await }
    }

    /// Serves a connection after its handshake.
    pub(crate) async fn transmit(&self, socket: impl AsyncRead + AsyncWrite + Send, agreed: Agreed) -> io::Result<()> {
        let connection = Self { in_progress: Arc::default(), ..self.clone() };
        let (input, output) = tokio::io::split(socket);
        let requests = stream::try_unfold(BufReader::with_capacity(SOCKET_BUFFER_SIZE, input), |mut input| async {
            io::Result::Ok(connection.receive(&mut input).await?.map(|request| (request, input)))
        });
        // The budget limits this queue.
        let (finished, mut replies) = mpsc::unbounded_channel();
        let execute = requests.boxed().try_for_each_concurrent(None, move |request| {
            let finished = finished.clone();
            async move {
                let outcome = self.execute(&request, agreed).await;
                finished.send((reply(&request, outcome, agreed), request.share)).ok();
                Ok(())
            }
        });
        let send = async {
            let mut output = BufWriter::with_capacity(SOCKET_BUFFER_SIZE, output);
            while let Some((mut reply, _share)) = replies.recv().await {
                timeout(STALL_TIMEOUT, output.write_all_buf(&mut reply)).await??;
                if replies.is_empty() {
                    timeout(STALL_TIMEOUT, output.flush()).await??;
                }
            }
            Ok(())
        };
        futures::future::try_join(execute.boxed(), send.boxed()).await.map(drop)
    }

    async fn receive(&self, input: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Request>> {
        let mut head = [0; 28];
        match input.read_exact(&mut head).await {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
            outcome => outcome?,
        };
        let mut head = &head[..];
        let (magic, flags, command) = (head.get_u32(), head.get_u16(), head.get_u16());
        let (cookie, offset, length) = (head.get_u64(), head.get_u64(), head.get_u32());
        if magic != REQUEST_MAGIC || (command == WRITE && length > PAYLOAD_SIZE_MAX) {
            return Err(invalid("a request is malformed, or writes more than 32 MiB"));
        }
        if command == DISCONNECT {
            return Ok(None);
        }
        let share = self.reserve(if matches!(command, READ | WRITE) { length } else { 0 }).await;
        let mut payload = Vec::new();
        if command == WRITE {
            payload = vec![0; length as usize];
            timeout(STALL_TIMEOUT, input.read_exact(&mut payload)).await??;
        }
        Ok(Some(Request { flags, command, cookie, offset, length, payload: payload.into(), share }))
    }

    /// Returns the payload of the reply, or an error number.
    async fn execute(&self, request: &Request, agreed: Agreed) -> Result<Bytes, u32> {
        let Request { flags, command, offset, length, .. } = *request;
        let is_inside = offset.checked_add(length.into()).is_some_and(|end| end <= self.disk.size());
        let outcome = match command {
            _ if flags & !REQUEST_FLAGS != 0 => return Err(EINVAL),
            WRITE | WRITE_ZEROES | TRIM if self.is_read_only => return Err(EPERM),
            WRITE | WRITE_ZEROES if !is_inside => return Err(ENOSPC),
            FLUSH => Ok(Bytes::new()),
            _ if !is_inside => return Err(EINVAL),
            READ | WRITE | WRITE_ZEROES | TRIM if length == 0 => Ok(Bytes::new()),
            READ if length <= PAYLOAD_SIZE_MAX => self.disk.read(offset, length as usize).await,
            WRITE => self.disk.write(offset, request.payload.clone()).await.map(|()| Bytes::new()),
            WRITE_ZEROES | TRIM => self.disk.zero(offset, length.into()).await.map(|()| Bytes::new()),
            BLOCK_STATUS if agreed.has_allocation && length > 0 => self.allocation(request).await,
            _ => return Err(EINVAL),
        };
        outcome.map_err(|error| {
            log_failure(offset, &error);
            EIO
        })
    }

    async fn allocation(&self, request: &Request) -> Result<Bytes, DiskError> {
        let count = if request.flags & ONLY_ONE_EXTENT == 0 { EXTENTS_MAX } else { 1 };
        let mut payload = ALLOCATION_ID.to_be_bytes().to_vec();
        for extent in self.disk.extents(request.offset, request.length.into()).await?.iter().take(count) {
            payload.put_u32(extent.length as u32);
            payload.put_u32(if extent.is_data { 0 } else { HOLE_OF_ZEROS });
        }
        Ok(payload.into())
    }
}

/// Logs the cause of an I/O error, which the client does not learn. The end of a disk is reported by its owner.
pub(crate) fn log_failure(offset: u64, error: &DiskError) {
    if !matches!(error, DiskError::Fenced | DiskError::Closed) {
        tracing::error!(offset, %error, "a request to the disk failed");
    }
}

fn reply(request: &Request, outcome: Result<Bytes, u32>, agreed: Agreed) -> impl Buf + use<> {
    let (error, payload) = outcome.map_or_else(|error| (error, Bytes::new()), |payload| (0, payload));
    let mut head = Vec::with_capacity(28);
    if agreed.is_structured && matches!(request.command, READ | BLOCK_STATUS) {
        let (kind, fields) = match request.command {
            // The error number is followed by the length of an empty message.
            _ if error != 0 => (CHUNK_ERROR, [&error.to_be_bytes()[..], &[0, 0]].concat()),
            _ if payload.is_empty() => (CHUNK_NONE, Vec::new()),
            READ => (CHUNK_DATA, request.offset.to_be_bytes().to_vec()),
            _ => (CHUNK_STATUS, Vec::new()),
        };
        head.put_u32(STRUCTURED_MAGIC);
        head.put_u16(LAST_CHUNK);
        head.put_u16(kind);
        head.put_u64(request.cookie);
        head.put_u32((fields.len() + payload.len()) as u32);
        head.put_slice(&fields);
    } else {
        head.put_u32(SIMPLE_MAGIC);
        head.put_u32(error);
        head.put_u64(request.cookie);
    }
    Bytes::from(head).chain(payload)
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason)
}
