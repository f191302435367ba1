//! Layouts in a remote (docs/design/tiers.md): their keys, uploads, reads, checks and deletes. Any node reads from the
//! remote itself. The nodes with a stub keep a copy of each index, in a file with the segment's name.
//!
//! Invariants: an upload succeeds only after all of it was read back (verify-before-release). A remote that is slow
//! takes a bounded amount of memory, and delays no read from another one.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use meridian_cipher::DataKey;
use meridian_env::entropy;
use meridian_remote::object_store::path::Path;
use meridian_remote::object_store::{self, ObjectStore, ObjectStoreExt};
use meridian_remote::{RemoteError, Remotes};
use meridian_sigv4::{ClusterKeys, Purpose, key_version};
use meridian_types::{
    Coding, Layout, LayoutId, NeedleKey, PlacedLayout, Planted, RemotePlace, RetiredLayout, Segment, VolumeId,
};
use meridian_volume::{Division, IndexedNeedle, SegmentName};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::{Instant, timeout};

use super::Layouts;
use super::building::{Progress, Stripes, text};
use super::call::{PIECE_SIZE_MAX, SegmentCall, SegmentRequest};
use super::reading::{coding_of, name_of};
use super::remote_segment::{self, REMOTE_PART_SIZE, ReadFailure, RemoteSegment, SegmentCipher, Upload};

/// The most reads of clients that one node sends to one remote at once. Each is of at most one needle.
const READS_AT_ONCE_MAX: usize = 32;
/// The time for a client's read, including the wait for its turn.
const READ_DEADLINE: Duration = Duration::from_secs(15);
/// The time for a read in the background, which is of at most one part.
const BACKGROUND_DEADLINE: Duration = Duration::from_secs(120);
/// The most needles that are kept for readers who take them in pieces, and for how long after the last piece.
const HELD_MAX: usize = 32;
const HELD_FOR: Duration = Duration::from_secs(5);
/// The most segments that wait for a check.
const SUSPECTS_MAX: usize = 4096;

struct HeldNeedle {
    name: (SegmentName, NeedleKey),
    bytes: Arc<OnceCell<Bytes>>,
    used: Instant,
}

#[derive(Default)]
pub(super) struct Tier {
    access: OnceLock<(Arc<dyn Remotes>, ClusterKeys)>,
    turns: Mutex<BTreeMap<String, Arc<Semaphore>>>,
    /// The one that was used last is first.
    held: Mutex<VecDeque<HeldNeedle>>,
    /// Segments that should be checked, each at a position of its content.
    suspects: Mutex<BTreeMap<SegmentName, u64>>,
}

impl Tier {
    fn access(&self) -> Result<&(Arc<dyn Remotes>, ClusterKeys), String> {
        self.access.get().ok_or_else(|| text("this node is starting"))
    }

    async fn store(&self, remote: &str) -> Result<Arc<dyn ObjectStore>, String> {
        self.access()?.0.open(remote, None).await.map_err(text)
    }

    fn seal(&self, (volume, id): (VolumeId, LayoutId), key: &DataKey) -> Result<Vec<u8>, String> {
        let keys = Some(&self.access()?.1).filter(|keys| !keys.may_be_outdated());
        let keys = keys.ok_or("this node may have missed a rotation of the cluster key")?;
        Ok(keys.seal(Purpose::LayoutKey, &format!("{volume}.{id}"), key.expose(), entropy::secret()))
    }

    fn unseal(&self, (volume, id): (VolumeId, LayoutId), place: &RemotePlace) -> Result<DataKey, String> {
        let key = self.access()?.1.open(Purpose::LayoutKey, &format!("{volume}.{id}"), &place.sealed_key);
        Ok(DataKey::new(key.map_err(text)?[..].try_into().map_err(text)?))
    }

    fn suspect(&self, name: SegmentName, position: u64) {
        let mut suspects = self.suspects.lock();
        if suspects.len() < SUSPECTS_MAX {
            suspects.entry(name).or_insert(position);
        }
    }

    /// The cell that the readers of a needle share. It is given up with the needle's last piece.
    fn hold(&self, name: (SegmentName, NeedleKey), is_last: bool) -> Arc<OnceCell<Bytes>> {
        let mut held = self.held.lock();
        let known = held.iter().position(|it| it.name == name).and_then(|at| held.remove(at));
        let bytes = known.map(|it| it.bytes).unwrap_or_default();
        if !is_last {
            held.truncate(HELD_MAX - 1);
            held.push_front(HeldNeedle { name, bytes: Arc::clone(&bytes), used: Instant::now() });
        }
        bytes
    }

    pub(super) fn free_unused(&self) {
        self.held.lock().retain(|it| it.used.elapsed() < HELD_FOR || Arc::strong_count(&it.bytes) > 1);
    }
}

fn place_of(placed: &PlacedLayout) -> &RemotePlace {
    placed.layout.remote().expect("only a remote layout is read here")
}

fn too_slow(placed: &PlacedLayout, deadline: Duration) -> String {
    format!("the remote {} has not responded within {} s", place_of(placed).name, deadline.as_secs())
}

impl Layouts {
    /// Call this only once. Before the call, no remote can be used.
    pub fn attach_remotes(&self, remotes: Arc<dyn Remotes>, keys: ClusterKeys) {
        self.tier.access.get_or_init(|| (remotes, keys));
    }

    /// The remote that has replaced the files of a volume.
    pub fn remote_of(&self, volume: VolumeId) -> Option<String> {
        Some(self.record(volume)?.released_remote()?.name.clone())
    }

    /// Makes the key of a new layout. The remote is tried first, so that an outage leaves no cancelled layouts.
    ///
    /// # Errors
    /// Why the remote does not store and return a small object.
    pub async fn new_place(&self, layout: (VolumeId, LayoutId), name: String) -> Result<RemotePlace, String> {
        let (store, local, content) = (self.tier.store(&name).await?, self.local, Bytes::from_static(&[0; 16]));
        let path = format!("{}/probe-{}-{}", remote_segment::folder(local.cluster), local.datacenter, local.node);
        let (path, failed) = (Path::from(path), |error| text(RemoteError::new(&name, &error)));
        store.put(&path, content.clone().into()).await.map_err(failed)?;
        let found = store.get_range(&path, 0..content.len() as u64).await.map_err(failed)?;
        store.delete(&path).await.map_err(failed)?;
        if found != content {
            return Err(format!("the remote {name} returns wrong bytes"));
        }
        Ok(RemotePlace { sealed_key: self.tier.seal(layout, &DataKey::new(entropy::secret()))?, name })
    }

    /// The key of a layout, sealed under the version of the cluster key that is in use. It is unchanged if it was.
    ///
    /// # Errors
    /// Why it can't be unsealed.
    pub fn resealed(&self, layout: (VolumeId, LayoutId), place: &RemotePlace) -> Result<Vec<u8>, String> {
        let is_current = key_version(&place.sealed_key) == Ok(self.tier.access()?.1.in_use().version);
        if is_current || Planted::LayoutKeyNotResealed.is_enabled() {
            return Ok(place.sealed_key.clone());
        }
        self.tier.seal(layout, &self.tier.unseal(layout, place)?)
    }

    async fn remote_segment(&self, placed: &PlacedLayout, index: u8) -> Result<RemoteSegment, String> {
        let (place, name) = (place_of(placed), name_of(placed, index));
        let cipher = SegmentCipher { name, key: self.tier.unseal((name.volume, name.layout), place)? };
        let (store, path) = (self.tier.store(&place.name).await?, remote_segment::path(self.local.cluster, name));
        Ok(RemoteSegment { remote: place.name.clone(), store, path, cipher })
    }

    /// One request to the remote. `range` must not be empty.
    async fn download(&self, placed: &PlacedLayout, index: u8, range: Range<u64>) -> Result<Bytes, ReadFailure> {
        let segment = self.remote_segment(placed, index).await.map_err(ReadFailure::Unavailable)?;
        let read =
            timeout(BACKGROUND_DEADLINE, segment.read(range, coding_of(placed).segments[usize::from(index)].length));
        let read = read.await.map_err(|_| ReadFailure::Unavailable(too_slow(placed, BACKGROUND_DEADLINE)))?;
        if let Err(ReadFailure::Damaged(position, _)) = read {
            self.tier.suspect(segment.cipher.name, position);
        }
        read
    }

    /// A range of the content. A part of the index comes from the nearest copy.
    pub(super) async fn remote_content(
        &self,
        placed: &PlacedLayout,
        index: u8,
        range: Range<u64>,
    ) -> Result<Bytes, String> {
        let (Layout { volume, id, datacenters, .. }, size) = (&placed.layout, range.end - range.start);
        if size == 0 {
            return Ok(Bytes::new());
        }
        if let Some(start) = range.start.checked_sub(coding_of(placed).segments[usize::from(index)].index_position) {
            let call = SegmentCall::Index { start, end: start + size };
            let request = SegmentRequest { volume: *volume, layout: *id, index, call };
            let mut nodes = self.file_nodes(*volume);
            nodes.retain(|node| self.nodes.is_up(*node));
            nodes.sort_by_key(|node| *node != self.local.node);
            let mut copied = self.call_any(nodes, request, Bytes::new()).await;
            let others = || self.context.get().map(|context| context.datacenters()).unwrap_or_default();
            if copied.is_err()
                && let Some((other, _)) =
                    others().into_iter().find(|(id, responds)| *responds && datacenters.contains(id))
            {
                copied = self.call_datacenter(other, request, Bytes::new()).await;
            }
            if let Some(bytes) = copied.ok().filter(|bytes| bytes.len() as u64 == size) {
                return Ok(bytes);
            }
        }
        self.download(placed, index, range).await.map_err(text)
    }

    /// The bytes of `IndexedNeedle::parts`. A reader of data gets all pieces of a needle from one request.
    pub(super) async fn remote_parts(
        &self,
        placed: &PlacedLayout,
        index: u8,
        needle: &IndexedNeedle,
        range: &Range<u32>,
        is_data: bool,
    ) -> Result<[Bytes; 2], String> {
        let (parts, whole) = (needle.parts(range), needle.in_segment());
        let new = || Arc::new(Semaphore::new(READS_AT_ONCE_MAX));
        let turns = Arc::clone(self.tier.turns.lock().entry(place_of(placed).name.clone()).or_insert_with(new));
        let (cell, end) = match is_data {
            true => (self.tier.hold((name_of(placed, index), needle.key), range.end >= needle.length), whole.end),
            false => (Arc::default(), parts[0].end.max(parts[1].end)),
        };
        let read = cell.get_or_try_init(|| async {
            let _turn = turns.acquire().await;
            self.download(placed, index, whole.start..end).await.map_err(text)
        });
        let bytes = timeout(READ_DEADLINE, read).await.map_err(|_| too_slow(placed, READ_DEADLINE))??;
        // Copies, because a slice would keep the whole needle in the memory of a slow reader.
        let at = |position: u64| (position - whole.start) as usize;
        Ok(parts.map(|part| Bytes::copy_from_slice(&bytes[at(part.start)..at(part.end)])))
    }

    /// Like `encode`, for a remote layout. Writing and reading back are half of the progress each.
    pub(super) async fn upload(
        &self,
        pending: &PlacedLayout,
        division: Division,
        progress: Progress<'_>,
    ) -> Result<Layout, String> {
        let (Layout { volume, id, .. }, coding) = (&pending.layout, coding_of(pending));
        let all = (0..coding.segments.len() as u8).map(|index| self.remote_segment(pending, index));
        let mut uploads: Vec<Upload> = try_join_all(all).await?.into_iter().map(Upload::new).collect();
        let mut stripes = Stripes::new(self, pending, division);
        let sent: Result<(), String> = async {
            while let Some(pieces) = stripes.next().await? {
                self.record(*volume).filter(|it| it.layout(*id).is_some()).ok_or("its upload was cancelled")?;
                let pieces = uploads.iter_mut().zip(&pieces).filter(|(_, piece)| !piece.is_empty());
                let pushes: Vec<_> = pieces.map(|(upload, piece)| upload.push(piece)).collect();
                try_join_all(pushes).await?;
                progress(stripes.done / 2);
            }
            try_join_all(uploads.iter_mut().map(Upload::finish)).await.map(drop)
        }
        .await;
        join_all(uploads.into_iter().map(Upload::abort)).await;
        sent?;
        let (mut written, mut done) = (pending.clone(), stripes.done);
        written.layout.coding = Some(Coding { segments: stripes.finish(), ..coding.clone() });
        if Planted::UploadNotReadBack.is_enabled() {
            return Ok(written.layout);
        }
        for (index, segment) in (0..).zip(&coding_of(&written).segments) {
            let mut hasher = blake3::Hasher::new();
            for start in (0..segment.length).step_by(REMOTE_PART_SIZE as usize) {
                let range = start..segment.length.min(start + REMOTE_PART_SIZE);
                let bytes = self.download(&written, index, range).await.map_err(text)?;
                hasher.update(&bytes);
                done += bytes.len() as u64;
                progress(done / 2);
            }
            if hasher.finalize() != segment.hash {
                return Err(format!("segment {index} was read back with other bytes"));
            }
        }
        Ok(written.layout)
    }

    /// Stores the index of a remote segment on this node. Durable on return.
    pub(super) async fn copy_index(&self, placed: &PlacedLayout, index: u8) -> Result<(), String> {
        let (coding, mut hasher) = (coding_of(placed), blake3::Hasher::new());
        let segment = coding.segments[usize::from(index)];
        let length = segment.length - segment.index_position;
        let mut draft = self
            .volumes
            .segment_files()
            .begin_segment(name_of(placed, index), length, self.disk_type(coding), false)
            .await
            .map_err(text)?;
        for start in (segment.index_position..segment.length).step_by(PIECE_SIZE_MAX as usize) {
            let bytes = self.remote_content(placed, index, start..segment.length.min(start + PIECE_SIZE_MAX)).await?;
            hasher.update(&bytes);
            draft = draft.append(bytes).await.map_err(text)?;
        }
        let copy = Segment { needles: 0, index_position: 0, length, hash: hasher.finalize().into(), ..segment };
        self.volumes.segment_files().finish_segment(draft, coding.generation, copy).await.map_err(text)
    }

    /// Fails unless this node can read a needle of each segment, and no damage is known (verify-before-release).
    pub(super) async fn probe_remote(&self, placed: &PlacedLayout) -> Result<(), String> {
        if Planted::RemoteNotReadByHolders.is_enabled() {
            return Ok(());
        }
        let (coding, list) = (coding_of(placed), self.needles_of(placed).await?);
        for index in 0..coding.segments.len() as u8 {
            if self
                .record(placed.layout.volume)
                .is_some_and(|it| it.objects.damage_of(placed.layout.id, index).is_some())
            {
                return Err(format!("segment {index} is missing or damaged in the remote {}", place_of(placed).name));
            }
            let keys = coding.keys_of(index.into());
            let smallest = list.needles.iter().filter(|it| keys.contains(&it.key)).min_by_key(|it| it.length);
            if let Some(needle) = smallest {
                self.download(placed, index, needle.in_segment()).await.map_err(text)?;
            }
        }
        Ok(())
    }

    /// Reads the first block of a remote segment, which also shows its length, and then the blocks that have failed
    /// before, and a random one. Returns the position and the description of the first damage.
    ///
    /// # Errors
    /// The remote does not respond. The segment is then listed by `suspects`.
    pub async fn check_remote(&self, placed: &PlacedLayout, index: u8) -> Result<Option<(u64, String)>, String> {
        let (name, length) = (name_of(placed, index), coding_of(placed).segments[usize::from(index)].length);
        let known = self.record(name.volume).and_then(|record| record.objects.damage_of(name.layout, index));
        let (suspected, mut found) = (self.tier.suspects.lock().get(&name).copied(), None);
        let positions = [Some(0), known, suspected, Some(entropy::below(length.max(1)))];
        for position in positions.into_iter().flatten().filter(|it| *it < length).collect::<Vec<_>>() {
            match self.download(placed, index, position..position + 1).await {
                Ok(_) => {}
                // A passing fault at the first block must not make a lasting one forgotten.
                Err(ReadFailure::Damaged(_, reason)) => {
                    found = Some((known.filter(|_| position == 0).unwrap_or(position), reason));
                    break;
                }
                Err(ReadFailure::Unavailable(reason)) => {
                    self.tier.suspect(name, position);
                    return Err(reason);
                }
            }
        }
        self.tier.suspects.lock().remove(&name);
        Ok(found)
    }

    /// The remote segments in which a read on this node has met damage, or whose check did not end.
    pub fn suspects(&self) -> Vec<SegmentName> {
        let mut suspects = self.tier.suspects.lock();
        suspects.retain(|name, _| self.record(name.volume).is_some_and(|it| it.layout(name.layout).is_some()));
        suspects.keys().copied().collect()
    }

    /// Deletes the objects of a layout. Call it only when `remote-deletes-wait` allows it. May be repeated.
    ///
    /// # Errors
    /// Why the remote has not deleted them.
    pub async fn delete_remote(&self, volume: VolumeId, retired: &RetiredLayout) -> Result<(), String> {
        let store = self.tier.store(&retired.remote).await?;
        for index in 0..retired.segments {
            let name = SegmentName { volume, layout: retired.id, index };
            match store.delete(&remote_segment::path(self.local.cluster, name)).await {
                Ok(()) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(text(RemoteError::new(&retired.remote, &error))),
            }
        }
        Ok(())
    }
}
