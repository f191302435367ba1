//! An export: its state, and the path of a request through it.
//!
//! Locks are taken in this order: `paths`, the locks of names, the turns of nodes. A request runs to its end, also if
//! its client has gone.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use meridian_env::entropy;
use meridian_files::{Caller, ContentConfig, EXECUTE, FileError, FileTree, Found, READ, WRITE};
use meridian_types::limits::PART_NUMBER_MAX;
use nfs3_types::nfs3::{self, Nfs3Option, fattr3, nfsstat3, post_op_attr};
use parking_lot::Mutex;
use tokio::sync::{RwLock, RwLockWriteGuard, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::failure::{Failure, Outcome, require};
use crate::handle::{Handle, HandleKey};
use crate::node::{Node, Nodes};
use crate::records::{Claim, RENAMING, Records};
use crate::request::Request;
use crate::wire::{TRANSFER_SIZE_MAX, Writer, attributes_of, time_of};

mod content;
mod finding;
mod listing;
mod names;

/// How long attributes and the claim are used without a request to the store.
const FRESH_FOR: Duration = Duration::from_secs(1);
/// How often a request is attempted before its client is asked to repeat it.
const ATTEMPTS_MAX: usize = 10;
/// The most bytes in a name that is created or listed.
const NAME_LENGTH_MAX: usize = 255;
const NAME_LOCKS: usize = 1024;
/// The most directories that are read whole at the same time.
const SCANS_MAX: usize = 4;

pub struct ExportConfig {
    pub tree: FileTree,
    pub content: ContentConfig,
    pub mode: ExportMode,
    /// Treats the user and the group 0 of clients as `NOBODY`.
    pub squashes_root: bool,
    /// Signs the handles of an export that can't store a secret of its own. Must be the same after a restart.
    pub secret: Vec<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExportMode {
    Writable,
    /// Writes nothing to the bucket, so any number of processes can serve it.
    ReadOnly,
    /// Read-only, and nothing else changes the bucket either.
    Past,
}

pub struct Export {
    pub(crate) config: ExportConfig,
    pub(crate) key: HandleKey,
    /// Cancelled when a later process has taken the export over.
    pub(crate) replaced: CancellationToken,
    fsid: u64,
    records: Records,
    /// With the time of its last check. Only a writable export has one.
    claim: Option<(Claim, Mutex<Instant>)>,
    root: Arc<Node>,
    nodes: Mutex<Nodes>,
    /// Exclusive while a directory is renamed or removed. Holds the paths of a rename that has not ended.
    paths: RwLock<Option<(String, String)>>,
    /// A request shares the lock that was here when it began. See `alone`.
    running: Mutex<Arc<RwLock<()>>>,
    name_locks: Vec<tokio::sync::Mutex<()>>,
    listings: Mutex<VecDeque<Arc<listing::Listing>>>,
    scans: Semaphore,
    verifier: AtomicU64,
}

/// The circumstances of a request.
pub(crate) struct Call {
    pub caller: Caller,
    /// The same for each transmission of a request that changes something, also after a restart.
    pub token: u64,
    /// An earlier attempt or an earlier process may have executed the request.
    pub may_be_repeated: bool,
}

impl Export {
    /// Opens an export. A writable one is taken over from the process that has served it.
    ///
    /// # Errors
    /// Those of S3 requests; `Denied` also if the keys may not use `.meridian/nfs/`.
    pub async fn open(config: ExportConfig) -> Result<Arc<Self>, FileError> {
        let (tree, records) = (&config.tree, Records::new(&config.tree)?);
        let (claim, renaming) = match config.mode {
            ExportMode::Writable => (Some(records.claim().await?), records.read(RENAMING).await?),
            _ => (None, None),
        };
        let secret = claim.as_ref().map_or(&config.secret[..], |claim| &claim.secret);
        let name = format!("{}/{}\0", tree.bucket(), tree.key("")?);
        let key = HandleKey(blake3::derive_key("meridian nfs handles 1", &[name.as_bytes(), secret].concat()));
        let mut nodes = Nodes::default();
        Ok(Arc::new(Self {
            root: nodes.insert(Node::new(Handle::root(), None, tree.find("").await?, None)),
            fsid: key.hash(&[b"fsid"]),
            config,
            key,
            replaced: CancellationToken::new(),
            records,
            claim: claim.map(|claim| (claim, Mutex::new(Instant::now()))),
            nodes: Mutex::new(nodes),
            paths: RwLock::new(renaming),
            running: Mutex::default(),
            name_locks: (0..NAME_LOCKS).map(|_| tokio::sync::Mutex::default()).collect(),
            listings: Mutex::default(),
            scans: Semaphore::new(SCANS_MAX),
            verifier: AtomicU64::new(entropy::below(u64::MAX)),
        }))
    }

    /// Returns what follows the status in the reply.
    pub(crate) async fn execute(
        self: &Arc<Self>,
        mut call: Call,
        handle: &[u8],
        request: Request<'_>,
    ) -> Outcome<Writer> {
        require(self.is_writable() || !request.changes(), nfsstat3::NFS3ERR_ROFS)?;
        let mut is_alone = matches!(request, Request::Remove { is_directory: true, .. });
        for _ in 0..ATTEMPTS_MAX {
            match self.attempt(&call, handle, request, is_alone).await {
                Err(Failure::NotAlone) => is_alone = true,
                Err(Failure::Outdated) => {}
                // The client would repeat it as a new request, and might then fail on the effect of this one.
                Err(Failure::Unavailable) if request.changes_names() => call.may_be_repeated = true,
                outcome => return outcome,
            }
        }
        Err(Failure::Unavailable)
    }

    async fn attempt(
        self: &Arc<Self>,
        call: &Call,
        handle: &[u8],
        request: Request<'_>,
        is_alone: bool,
    ) -> Outcome<Writer> {
        self.check_claim().await?;
        let (mut exclusive, mut _shared) = (None, None);
        let _running = (!is_alone).then(|| Arc::clone(&self.running.lock()).try_read_owned());
        if is_alone {
            exclusive = Some(self.alone().await?);
        } else if _shared.insert(self.paths.read().await).is_some() {
            return Err(Failure::NotAlone);
        }
        let (node, caller) = (self.resolve(handle).await?, &call.caller);
        match request {
            Request::Attributes => Ok(Writer::of(self.attributes(&node, &node.shown()))),
            Request::SetAttributes { change, guard } => self.change(caller, &node, change, guard).await.map(Writer::of),
            Request::LookUp(name) => {
                let found = self.look_up(caller, &node, name).await?;
                Ok(Writer::default()
                    .bytes(&self.key.encode(&found.handle))
                    .put(self.shown(&found))
                    .put(self.shown(&node)))
            }
            Request::Access(wanted) => {
                Ok(Writer::of(self.shown(&node)).put(wanted & self.access(caller, &node.shown())))
            }
            Request::ReadLink => self.read_link(&node).await,
            Request::Read { offset, count } => self.read(caller, &node, offset, count).await,
            Request::Write { offset, is_stable, data } => self.write(caller, &node, offset, data, is_stable).await,
            Request::Commit => self.commit(&node).await,
            Request::Create(creation) => self.create(call, &node, creation).await,
            Request::Remove { name, is_directory } => {
                self.remove(call, &node, name, is_directory).await.map(Writer::of)
            }
            Request::Rename { name, to, new_name } => {
                let to = self.resolve(to).await?;
                self.rename(call, (&node, name), (&to, new_name), exclusive.as_deref_mut()).await
            }
            Request::Link => Err(nfsstat3::NFS3ERR_NOTSUPP.into()),
            Request::List { cookie, size_max, is_plus } => self.list(caller, &node, cookie, size_max, is_plus).await,
            Request::Space => {
                let ((tbytes, free), files) = (self.config.tree.space().await?, u64::from(u32::MAX));
                Ok(Writer::of(nfs3::FSSTAT3resok {
                    obj_attributes: self.shown(&node),
                    tbytes,
                    fbytes: free,
                    abytes: free,
                    tfiles: files,
                    ffiles: files,
                    afiles: files,
                    invarsec: 0,
                }))
            }
            Request::Properties => Ok(Writer::of(nfs3::FSINFO3resok {
                obj_attributes: self.shown(&node),
                rtmax: TRANSFER_SIZE_MAX,
                rtpref: TRANSFER_SIZE_MAX,
                rtmult: 4096,
                wtmax: TRANSFER_SIZE_MAX,
                wtpref: TRANSFER_SIZE_MAX,
                wtmult: 4096,
                dtpref: 64 << 10,
                // Clients apply this to reads too, and S3 clients store larger files than an export can write.
                maxfilesize: i64::MAX as u64,
                time_delta: time_of(1),
                properties: nfs3::FSF3_SYMLINK | nfs3::FSF3_HOMOGENEOUS | nfs3::FSF3_CANSETTIME,
            })),
            Request::PathLimits => Ok(Writer::of(nfs3::PATHCONF3resok {
                obj_attributes: self.shown(&node),
                linkmax: 1,
                name_max: NAME_LENGTH_MAX as u32,
                no_trunc: true,
                chown_restricted: true,
                case_insensitive: false,
                case_preserving: true,
            })),
        }
    }

    /// Excludes all other requests, and completes an interrupted rename. Waiting for `paths` stops new requests. So
    /// this first waits for those that run now: one of them may store a file for minutes.
    async fn alone(&self) -> Outcome<RwLockWriteGuard<'_, Option<(String, String)>>> {
        let next = Arc::new(RwLock::new(()));
        let _running = Arc::clone(&next).read_owned().await;
        let earlier = std::mem::replace(&mut *self.running.lock(), next);
        drop(earlier.write().await);
        let mut renaming = self.paths.write().await;
        self.finish_renaming(&mut renaming).await?;
        Ok(renaming)
    }

    /// The handle of a directory. `path` begins at the export's root, or with `/BUCKET/PREFIX`.
    pub(crate) async fn mount(&self, caller: &Caller, path: &[u8]) -> Outcome<Vec<u8>> {
        self.check_claim().await?;
        if self.paths.read().await.is_some() {
            drop(self.alone().await?);
        }
        let _shared = self.paths.read().await;
        let (tree, path) = (&self.config.tree, [path, b"/"].concat());
        let path = path.strip_prefix(format!("/{}/{}", tree.bucket(), tree.key("")?).as_bytes()).unwrap_or(&path);
        let mut node = Arc::clone(&self.root);
        self.refresh(&node).await?;
        for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
            node = self.look_up(caller, &node, name).await?;
        }
        require(node.shown().is_directory(), nfsstat3::NFS3ERR_NOTDIR)?;
        Ok(self.key.encode(&node.handle))
    }

    async fn check_claim(&self) -> Outcome<()> {
        if let Some((claim, checked)) = self.claim.as_ref().filter(|(_, at)| at.lock().elapsed() >= FRESH_FOR) {
            let now = Instant::now();
            if !self.records.holds(claim).await? {
                self.replaced.cancel();
                return Err(nfsstat3::NFS3ERR_JUKEBOX.into());
            }
            *checked.lock() = now;
        }
        Ok(())
    }

    fn access(&self, caller: &Caller, found: &Found) -> u32 {
        let changing = nfs3::ACCESS3_MODIFY | nfs3::ACCESS3_EXTEND;
        let rights = match found.is_directory() {
            true => [(EXECUTE, nfs3::ACCESS3_LOOKUP), (WRITE | EXECUTE, changing | nfs3::ACCESS3_DELETE)],
            false => [(EXECUTE, nfs3::ACCESS3_EXECUTE), (WRITE, changing)],
        };
        let has = |needed: u32| caller.may(needed, &found.attributes) && (self.is_writable() || needed & WRITE == 0);
        rights.into_iter().chain([(READ, nfs3::ACCESS3_READ)]).filter(|right| has(right.0)).map(|right| right.1).sum()
    }

    fn is_writable(&self) -> bool {
        self.config.mode == ExportMode::Writable
    }

    fn check_size(&self, size: u64) -> Outcome<()> {
        require(size <= self.config.content.part_size * u64::from(PART_NUMBER_MAX), nfsstat3::NFS3ERR_FBIG)
    }

    pub(crate) fn now_ns(&self) -> i128 {
        self.config.tree.client().now_ns()
    }

    fn attributes(&self, node: &Node, found: &Found) -> fattr3 {
        attributes_of(self.fsid, node.number(), found)
    }

    fn shown(&self, node: &Node) -> post_op_attr {
        Nfs3Option::Some(self.attributes(node, &node.shown()))
    }

    /// The tree that has the attributes of this path. The root of a bucket has no marker, so a reserved one stands in.
    fn tree_of(&self, path: &str) -> FileTree {
        let tree = &self.config.tree;
        if tree.key(path).is_ok_and(|key| key.is_empty()) { tree.reserved("nfs") } else { tree.clone() }
    }
}

/// Checks that the node is a directory in which the user has the rights `wanted`.
fn check_directory(caller: &Caller, directory: &Node, wanted: u32) -> Outcome<()> {
    let found = directory.shown();
    require(found.is_directory(), nfsstat3::NFS3ERR_NOTDIR)?;
    require(caller.may(wanted, &found.attributes), nfsstat3::NFS3ERR_ACCES)
}
