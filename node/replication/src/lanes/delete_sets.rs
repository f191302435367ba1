//! Replicates the deletes of each volume to every node that holds a copy: mirrors in other datacenters, and the other
//! replicas of the volume's own datacenter.
//!
//! The deletes of a volume are a set that only grows (`deletes-travel-first`). Each node announces a token, which is a
//! hash of its counts of deletes, with the lists of volumes. When the token of a node changes or is not known, the
//! others ask that node how many deletes each volume has. They then fetch the deletes that they have not applied yet.
//! After a restart a node fetches all deletes again, which is harmless, because applying a delete twice changes
//! nothing. So a copy has every delete soon after a network partition ends, however long the partition lasted.
//!
//! While the owner of a volume can't be reached, and after it was lost, the deletes also come from the mirrors of the
//! other datacenters. So a delete survives if it has reached one mirror.
//!
//! Invariants: a failed fetch is retried; nothing is fetched while nothing has changed; each node is also asked in
//! turn, so deletes arrive even if no token does.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use meridian_control::RebuildStage;
use meridian_replicas::PeerClient;
use meridian_types::{DatacenterId, FileGeneration, NeedleKey, Planted, Timestamp, VolumeId};
use meridian_volume::{DELETES_IN_MESSAGE_MAX, DeleteCount, VolumeLayout, decode_deletes};
use meridian_wire::limits::PAGE_SIZE_MAX;
use meridian_wire::replication::{DeletesToken, ListCursor, ListPage};
use meridian_workers::Health;
use parking_lot::Mutex;
use prost::Message;

use crate::lanes::Lanes;
use crate::peers::numbered_list::{ListCopy, NumberedList, PAGES_MAX, encoded, row_hash};
use crate::peers::{Link, Source, delete_counts_path, deletes_path};

/// The pause between two rounds is this value times the number of queried nodes, and at least `ROUND_MIN`.
const ROUND_PER_NODE: Duration = Duration::from_millis(20);
const ROUND_MIN: Duration = Duration::from_secs(1);
/// Once in this many rounds, the next node in turn is queried whatever its token says.
const ROUNDS_PER_TURN: usize = 5;
/// How often a node computes its token.
pub(super) const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);
/// Deadline of one request.
const DEADLINE: Duration = Duration::from_secs(20);
/// The size of a delete in a list of deletes.
const DELETE_SIZE: usize = 16;

/// The counts of deletes of this node's files, by the datacenter that owns the volumes.
#[derive(Default)]
pub(crate) struct DeleteCounts(Mutex<BTreeMap<DatacenterId, NumberedList>>);

impl DeleteCounts {
    /// The next page of the counts of `owner`, as an encoded `ListPage`.
    pub(crate) fn page(&self, layout: &dyn VolumeLayout, owner: DatacenterId, cursor: ListCursor) -> Bytes {
        let (mut lists, counts) = (self.0.lock(), layout.delete_counts());
        let list = lists.entry(owner).or_default();
        if list.hash() != hash_of(&counts, owner) {
            list.set_all(rows(&counts, owner).map(|(volume, row)| (volume, Bytes::copy_from_slice(&row))).collect());
        }
        encoded(&list.page(cursor))
    }
}

/// For each volume of `owner`: the generation (u32) and the count (u64), little-endian.
fn rows(counts: &[DeleteCount], owner: DatacenterId) -> impl Iterator<Item = (u32, [u8; 12])> {
    counts.iter().filter(move |it| it.volume.datacenter() == owner).map(|it| {
        let mut row = [0; 12];
        row[..4].copy_from_slice(&it.generation.0.to_le_bytes());
        row[4..].copy_from_slice(&it.count.to_le_bytes());
        (it.volume.get(), row)
    })
}

/// `None` if the row is malformed, or if its volume does not belong to `owner`.
fn decode_count(volume: u32, row: &[u8], owner: DatacenterId) -> Option<DeleteCount> {
    let volume = VolumeId::from_raw(volume).ok().filter(|volume| volume.datacenter() == owner)?;
    let (generation, count) = row.split_first_chunk()?;
    let (generation, count) =
        (FileGeneration(u32::from_le_bytes(*generation)), u64::from_le_bytes(count.try_into().ok()?));
    Some(DeleteCount { volume, generation, mirror: false, count })
}

fn hash_of(counts: &[DeleteCount], owner: DatacenterId) -> u64 {
    rows(counts, owner).fold(0, |hash, (volume, row)| hash.wrapping_add(row_hash(volume, &row)))
}

/// The token of the list with this hash. Never 0.
fn token_of(hash: u64) -> u64 {
    hash | 1
}

/// Publishes the token that a request for the counts of this datacenter's volumes would get from this node.
pub(super) fn announce(lanes: &Lanes) {
    if !lanes.peers.siblings().is_empty() || !lanes.peers.sources().is_empty() {
        let counts = lanes.layout.delete_counts();
        lanes.changes.set_deletes_token(token_of(hash_of(&counts, lanes.local.own())));
    }
}

/// Records the tokens that came with a list of the source's volumes.
pub(super) fn take_tokens(source: &Source, tokens: &[DeletesToken]) {
    let tokens: BTreeMap<u32, u64> = tokens.iter().map(|it| (it.node, it.token)).collect();
    for link in source.links_in_turn() {
        link.deletes_token.store(tokens.get(&link.node.0).copied().unwrap_or(0), Ordering::Relaxed);
    }
}

/// A position in the deletes of another node's file.
#[derive(Clone, Copy, Default)]
struct Cursor {
    count: u64,
    /// The delete before the position. A file that was rebuilt has its deletes in another order.
    last: Option<(NeedleKey, u64)>,
}

/// Another node that holds replicas or mirrors. The local node fetches deletes from it.
struct Holder {
    owner: DatacenterId,
    bulk: Arc<PeerClient>,
    has_mirrors: bool,
    /// The token that the node has announced; 0 if none is known.
    announced: u64,
    /// The token of the last list of counts that was processed completely, with all its deletes fetched.
    known: u64,
    counts: ListCopy,
    /// How far the deletes of each volume were fetched from the holder since the local node started.
    taken: BTreeMap<(VolumeId, FileGeneration), Cursor>,
}

/// Keeps fetching the deletes of a source datacenter's volumes until it is stopped.
pub(crate) async fn follow_source(lanes: Arc<Lanes>, source: Arc<Source>, health: Health) {
    let mut holders = Holders::new(source.id(), false);
    loop {
        holders.pause().await;
        health.note(&holders.round(&lanes, links_of(&source, source.responds())).await);
    }
}

/// Keeps fetching deletes from the other nodes of this datacenter until it is stopped.
pub(crate) async fn follow_siblings(lanes: Arc<Lanes>, health: Health) {
    let mut holders = Holders::new(lanes.local.own(), false);
    loop {
        holders.pause().await;
        let links = lanes.peers.siblings().iter().map(|it| (Arc::clone(&it.bulk), it.known_deletes())).collect();
        health.note(&holders.round(&lanes, links).await);
    }
}

/// Keeps fetching the deletes of the volumes of `owner` from their mirrors in other datacenters, while `owner` is
/// unreachable, forgotten or being rebuilt. Once it is rebuilt, one more complete round is enough.
pub(crate) async fn follow_mirrors(lanes: Arc<Lanes>, owner: DatacenterId, health: Health) {
    let (mut holders, mut was_final, mut is_complete) = (Holders::new(owner, true), false, false);
    loop {
        let rebuild = lanes.local.control.repairs().rebuild().filter(|_| owner == lanes.local.own());
        let is_silent = lanes.peers.sources().get(owner).is_some_and(|source| source.is_silent())
            || lanes.peers.adopted().contains(owner);
        let is_final = rebuild.is_some_and(|it| it.stage == RebuildStage::Complete);
        if std::mem::replace(&mut was_final, is_final) != is_final {
            // Earlier rounds have skipped the volumes that had no file here yet.
            (holders, is_complete) = (Holders::new(owner, true), false);
        }
        if is_complete || !(is_final || is_silent || rebuild.is_some()) {
            health.succeeded();
            tokio::time::sleep(ROUND_MIN).await;
            continue;
        }
        holders.pause().await;
        let others = lanes.peers.sources().all().into_iter().filter(|source| source.id() != owner);
        // The tokens of a datacenter do not cover its mirrors.
        let links: Vec<_> = others.flat_map(|source| links_of(&source, false)).collect();
        let has_links = !links.is_empty();
        let outcome = holders.round(&lanes, links).await;
        is_complete = is_final && has_links && outcome.is_ok();
        health.note(&outcome);
    }
}

/// Fetches the deletes of the volumes of `owner` from every node of the other datacenters that are not given up.
pub(super) async fn take_from_all(lanes: &Lanes, owner: DatacenterId) -> Result<(), String> {
    let others = lanes.peers.sources().all().into_iter().filter(|source| !lanes.peers.is_given_up(source.id()));
    let links = others.filter(|source| source.id() != owner).flat_map(|source| links_of(&source, false));
    Holders::new(owner, true).round(lanes, links.collect()).await
}

/// A client for a node, and the token that the node has announced, or 0.
type Announced = (Arc<PeerClient>, u64);

/// The nodes of a datacenter, unless it is forgotten.
fn links_of(source: &Source, with_tokens: bool) -> Vec<Announced> {
    if source.choice.lock().is_forgotten() {
        return Vec::new();
    }
    let token = |link: &Link| if with_tokens { link.deletes_token.load(Ordering::Relaxed) } else { 0 };
    source.links_in_turn().iter().map(|link| (Arc::clone(&link.mirrors), token(link))).collect()
}

/// The nodes that are queried for the deletes of one datacenter's volumes.
struct Holders {
    owner: DatacenterId,
    has_mirrors: bool,
    all: Vec<Holder>,
    /// `VolumeStates::replacements` at the last round.
    replacements: u64,
    rounds: usize,
    /// The number of nodes that the last round has queried.
    queried: usize,
}

impl Holders {
    fn new(owner: DatacenterId, has_mirrors: bool) -> Self {
        Self { owner, has_mirrors, all: Vec::new(), replacements: 0, rounds: 0, queried: 0 }
    }

    async fn pause(&self) {
        tokio::time::sleep(ROUND_MIN.max(ROUND_PER_NODE * self.queried as u32)).await;
    }

    /// Fetches the new deletes of each node in `links`.
    async fn round(&mut self, lanes: &Lanes, links: Vec<Announced>) -> Result<(), String> {
        let Self { owner, has_mirrors, .. } = *self;
        if std::mem::replace(&mut self.replacements, lanes.local.volumes.replacements()) != self.replacements {
            self.all.clear(); // a disk may have returned with files that miss deletes
        }
        self.all.retain(|holder| links.iter().any(|(bulk, _)| Arc::ptr_eq(bulk, &holder.bulk)));
        for (bulk, announced) in links {
            match self.all.iter_mut().find(|holder| Arc::ptr_eq(&bulk, &holder.bulk)) {
                Some(holder) => holder.announced = announced,
                None => {
                    let (counts, taken) = Default::default();
                    self.all.push(Holder { owner, bulk, has_mirrors, announced, known: 0, counts, taken });
                }
            }
        }
        self.rounds += 1;
        let turn = self.rounds % (self.all.len() * ROUNDS_PER_TURN).max(1);
        let due = self.all.iter_mut().enumerate();
        let due =
            due.filter(|(index, it)| it.known == 0 || it.known != it.announced || index * ROUNDS_PER_TURN == turn);
        let outcomes = join_all(due.map(|(_, holder)| holder.query(lanes))).await;
        self.queried = outcomes.len();
        for reason in outcomes.iter().filter_map(|outcome| outcome.as_ref().err()) {
            tracing::debug!(%owner, reason, "can't fetch the deletes of volumes; will retry");
        }
        outcomes.into_iter().collect()
    }
}

impl Holder {
    /// Brings `counts` up to date.
    async fn copy_counts(&mut self) -> Result<(), String> {
        for _ in 0..PAGES_MAX {
            let path = delete_counts_path(self.owner, self.counts.cursor());
            let bytes = self.bulk.get(&path, 2 * PAGE_SIZE_MAX, DEADLINE).await.map_err(|error| error.to_string())?;
            if self.counts.take(&ListPage::decode(bytes).map_err(|error| error.to_string())?).is_some() {
                return Ok(());
            }
        }
        Err("the counts of deletes do not end".to_owned())
    }

    async fn query(&mut self, lanes: &Lanes) -> Result<(), String> {
        self.copy_counts().await?;
        let token = token_of(self.counts.cursor().hash);
        if token == self.known {
            return Ok(());
        }
        let counts = self.counts.rows().iter().map(|(volume, row)| decode_count(*volume, row, self.owner));
        let counts = counts.collect::<Option<Vec<_>>>().ok_or("a list of deletes does not decode")?;
        self.taken.retain(|(volume, _), _| counts.binary_search_by_key(volume, |it| it.volume).is_ok());
        let mut failed = None;
        for DeleteCount { volume, generation, count, .. } in counts {
            let taken = self.taken.get(&(volume, generation)).copied().unwrap_or_default();
            let is_here =
                || lanes.local.volumes.state(volume).is_some_and(|state| state.header.generation == generation);
            // A restored disk may have appended other needles than the mirrors know. It can't have in a volume that
            // a rebuild has registered, which has no creation time.
            let may_differ = || lanes.local.control.volume(volume).is_some_and(|it| it.created > Timestamp::ZERO);
            let is_refused = || self.has_mirrors && (may_differ() || Planted::DeletesNotRelayed.is_enabled());
            if taken.count == count || !is_here() || is_refused() {
                continue;
            }
            match take_after(&*lanes.layout, &self.bulk, volume, generation, taken).await {
                Ok(reached) => {
                    self.taken.insert((volume, generation), reached);
                }
                Err(reason) => failed = Some(format!("volume {volume}: {reason}")),
            }
        }
        self.known = if failed.is_none() { token } else { 0 };
        failed.map_or(Ok(()), Err)
    }
}

/// Fetches the deletes of a volume from another node, except for the first `skip` deletes, and applies them durably.
/// Returns how many deletes of this volume the other node has.
pub async fn take_deletes(
    layout: &dyn VolumeLayout,
    bulk: &PeerClient,
    volume: VolumeId,
    generation: FileGeneration,
    skip: u64,
) -> Result<u64, String> {
    Ok(take_after(layout, bulk, volume, generation, Cursor { count: skip, last: None }).await?.count)
}

/// Begins again if the cursor does not fit the other node's file.
async fn take_after(
    layout: &dyn VolumeLayout,
    bulk: &PeerClient,
    volume: VolumeId,
    generation: FileGeneration,
    mut cursor: Cursor,
) -> Result<Cursor, String> {
    let mut expected = cursor.last;
    loop {
        let skip = cursor.count - u64::from(expected.is_some());
        let path = deletes_path(volume, generation, usize::try_from(skip).unwrap_or(usize::MAX));
        let bytes = bulk.get(&path, DELETES_IN_MESSAGE_MAX * DELETE_SIZE, DEADLINE).await;
        let deletes = decode_deletes(&bytes.map_err(|error| error.to_string())?).ok_or("invalid delete list")?;
        if expected.take().is_some_and(|expected| deletes.first() != Some(&expected)) {
            cursor = Cursor::default();
            continue;
        }
        if let Some(new @ [.., last]) = deletes.get((cursor.count - skip) as usize..) {
            layout.delete_all(volume, new).await.map_err(|error| error.to_string())?;
            cursor = Cursor { count: skip + deletes.len() as u64, last: Some(*last) };
        }
        if deletes.len() < DELETES_IN_MESSAGE_MAX {
            return Ok(cursor);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_counts_of_one_owner_round_trip_and_have_the_hash_of_their_list() {
        let counted = |raw, mirror, count| DeleteCount {
            volume: VolumeId::from_raw(raw).unwrap(),
            generation: FileGeneration(3),
            mirror,
            count,
        };
        let owner = DatacenterId::new(1).unwrap();
        let counts = [counted(0x101, false, 7), counted(0x102, true, 9), counted(0x201, false, 1)];
        let mut list = NumberedList::default();
        list.set_all(rows(&counts, owner).map(|(volume, row)| (volume, Bytes::copy_from_slice(&row))).collect());
        let decoded: Vec<_> = list.rows().iter().map(|(volume, row)| decode_count(*volume, row, owner)).collect();
        assert_eq!(decoded, [Some(counts[0]), Some(counts[2])]);
        assert_eq!(list.rows()[&0x101][..], [3, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(list.hash(), hash_of(&counts, owner));
        assert_ne!(list.hash(), hash_of(&[counted(0x101, false, 8), counts[2]], owner));
        assert_eq!(decode_count(0x102, &[0; 12], owner), None, "a volume of another datacenter");
        assert_eq!(decode_count(0x101, &[0; 11], owner), None);
        assert_ne!(token_of(hash_of(&[], owner)), 0, "token 0 is reserved for 'no list known'");
    }
}
