//! ONC RPC (RFC 5531) with the programs NFS and MOUNT: credentials, and the cache of replies.
//!
//! Invariant: all transmissions of a request that changes something share one execution, while it is in the cache.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_files::Caller;
use nfs3_types::nfs3::{NFS_PROGRAM, nfsstat3};
use nfs3_types::rpc::accept_stat;
use nfs3_types::{mount, nfs3};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::export::{Call, Export};
use crate::failure::Failure;
use crate::request::Request;
use crate::wire::{Reader, Writer};

/// The user and the group of clients without credentials, and of a squashed root.
pub const NOBODY: u32 = 65_534;
const REPLIES_MAX: usize = 16_384;
/// The most clients whose first contact is remembered.
const CLIENTS_MAX: usize = 4096;
/// How long a client of the previous process takes to send its open requests again.
const REPEATS_FOR: Duration = Duration::from_secs(2);
const GROUPS_MAX: u32 = 16;
const PATH_LENGTH_MAX: usize = 1024;

const CALL: u32 = 0;
const REPLY: u32 = 1;
const RPC_VERSION: u32 = 2;
const AUTH_NONE: u32 = 0;
const AUTH_UNIX: u32 = 1;
/// The starts of the bodies of replies.
const ACCEPTED: [u32; 3] = [0, AUTH_NONE, 0];
const OTHER_RPC_VERSION: [u32; 4] = [1, 0, RPC_VERSION, RPC_VERSION];
const BAD_CREDENTIALS: [u32; 3] = [1, 1, 1];

/// Responds to the RPC messages for one export. `serve` gets them from TCP connections.
pub struct Service {
    export: Arc<Export>,
    replies: Mutex<Replies>,
    /// Until when a client's requests may have reached the previous process too.
    repeats_until: Mutex<BTreeMap<IpAddr, Instant>>,
}

/// A reply in two parts, so that the bytes of a READ are not copied again.
pub type Reply = (Writer, Bytes);
type SharedResult = Arc<OnceCell<Result<Bytes, nfsstat3>>>;

#[derive(Default)]
struct Replies {
    by_token: BTreeMap<u64, SharedResult>,
    order: VecDeque<u64>,
}

impl Replies {
    fn entry(&mut self, token: u64) -> SharedResult {
        if self.order.len() > REPLIES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.by_token.remove(&oldest);
        }
        Arc::clone(self.by_token.entry(token).or_insert_with(|| {
            self.order.push_back(token);
            Arc::default()
        }))
    }
}

impl Service {
    pub fn new(export: Arc<Export>) -> Self {
        Self { export, replies: Mutex::default(), repeats_until: Mutex::default() }
    }

    /// `None` if the message is no RPC call.
    pub async fn respond(&self, client: IpAddr, message: &[u8]) -> Option<Reply> {
        let mut input = Reader(message);
        let xid: u32 = input.get()?;
        input.get::<u32>().filter(|kind| *kind == CALL)?;
        let head = Writer::of(xid).put(REPLY);
        if input.get::<u32>()? != RPC_VERSION {
            return Some((head.words(&OTHER_RPC_VERSION), Bytes::new()));
        }
        let [program, version, procedure]: [u32; 3] = [input.get()?, input.get()?, input.get()?];
        let Some(caller) = self.caller(&mut input) else { return Some((head.words(&BAD_CREDENTIALS), Bytes::new())) };
        let head = head.words(&ACCEPTED);
        let result = match program {
            nfs3::PROGRAM | mount::PROGRAM if version != nfs3::VERSION => {
                return Some((head.put(accept_stat::PROG_MISMATCH).words(&[nfs3::VERSION; 2]), Bytes::new()));
            }
            nfs3::PROGRAM if procedure == 0 => Ok(Reply::default()),
            nfs3::PROGRAM => self.nfs(client, xid, caller, procedure, input).await,
            mount::PROGRAM => self.mount(client, &caller, procedure, input).await.map(|reply| (reply, Bytes::new())),
            _ => Err(accept_stat::PROG_UNAVAIL),
        };
        Some(match result {
            Ok((start, rest)) => (Writer([head.put(accept_stat::SUCCESS).0, start.0].concat()), rest),
            Err(status) => (head.put(status), Bytes::new()),
        })
    }

    fn caller(&self, input: &mut Reader<'_>) -> Option<Caller> {
        let (flavor, mut body) = (input.get::<u32>()?, Reader(input.bytes()?));
        let _verifier = (input.get::<u32>()?, input.bytes()?);
        if flavor != AUTH_UNIX {
            return (flavor == AUTH_NONE).then_some(Caller { uid: NOBODY, gid: NOBODY, groups: Vec::new() });
        }
        let (_stamp, _machine) = (body.get::<u32>()?, body.bytes()?);
        let squashed = |id: u32| if id == 0 && self.export.config.squashes_root { NOBODY } else { id };
        let (uid, gid) = (squashed(body.get()?), squashed(body.get()?));
        let count = body.get::<u32>().filter(|count| *count <= GROUPS_MAX)?;
        Some(Caller { uid, gid, groups: (0..count).map(|_| body.get().map(squashed)).collect::<Option<_>>()? })
    }

    async fn nfs(
        &self,
        client: IpAddr,
        xid: u32,
        caller: Caller,
        number: u32,
        mut input: Reader<'_>,
    ) -> Result<Reply, accept_stat> {
        let (procedure, arguments) = (NFS_PROGRAM::try_from(number).or(Err(accept_stat::PROC_UNAVAIL))?, input.0);
        let handle = input.bytes().ok_or(accept_stat::GARBAGE_ARGS)?;
        let request = Request::parse(procedure, &mut input, self.export.now_ns()).ok_or(accept_stat::GARBAGE_ARGS)?;
        // The port is left out, because a client may connect again from another one.
        let token = request.changes().then(|| {
            let call = format!("{client} {xid} {number} {}", caller.uid);
            self.export.key.hash(&[b"request", call.as_bytes(), arguments])
        });
        let call = Call { caller, token: token.unwrap_or_default(), may_be_repeated: self.meet(client, REPEATS_FOR) };
        let shared = token.map(|token| self.replies.lock().entry(token)).unwrap_or_default();
        let executing = || async {
            match Box::pin(self.export.execute(call, handle, request)).await.map_err(Failure::status) {
                Err(status @ nfsstat3::NFS3ERR_JUKEBOX) => Err(status), // not cached
                result => Ok(result.map(|reply| Bytes::from(reply.0))),
            }
        };
        Ok(match shared.get_or_try_init(executing).await.and_then(Clone::clone) {
            Ok(rest) => (Writer::of(nfsstat3::NFS3_OK), rest),
            Err(status) => (Writer::of(status).words(request.failure_words()), Bytes::new()),
        })
    }

    /// Whether the client may be repeating requests. At its first contact, it may do so for the time `repeats_for`.
    fn meet(&self, client: IpAddr, repeats_for: Duration) -> bool {
        let (mut clients, now) = (self.repeats_until.lock(), Instant::now());
        clients.len() < CLIENTS_MAX && now < *clients.entry(client).or_insert(now + repeats_for)
    }

    async fn mount(
        &self,
        client: IpAddr,
        caller: &Caller,
        procedure: u32,
        mut input: Reader<'_>,
    ) -> Result<Writer, accept_stat> {
        Ok(match mount::MOUNT_PROGRAM::try_from(procedure).or(Err(accept_stat::PROC_UNAVAIL))? {
            mount::MOUNT_PROGRAM::MOUNTPROC3_MNT => {
                self.meet(client, Duration::ZERO);
                let path =
                    input.bytes().filter(|path| path.len() <= PATH_LENGTH_MAX).ok_or(accept_stat::GARBAGE_ARGS)?;
                // MOUNT has the same numbers for its errors, but none that asks for a repetition.
                match Box::pin(self.export.mount(caller, path)).await.map_err(Failure::status) {
                    Ok(handle) => Writer::of(nfsstat3::NFS3_OK).bytes(&handle).put(vec![AUTH_UNIX]),
                    Err(nfsstat3::NFS3ERR_JUKEBOX) => Writer::of(nfsstat3::NFS3ERR_IO),
                    Err(status) => Writer::of(status),
                }
            }
            mount::MOUNT_PROGRAM::MOUNTPROC3_EXPORT => Writer::of(true).bytes(b"/").put(false).put(false),
            // The list of mounts is only advisory, and is not kept.
            mount::MOUNT_PROGRAM::MOUNTPROC3_DUMP => Writer::of(false),
            _ => Writer::default(),
        })
    }
}
