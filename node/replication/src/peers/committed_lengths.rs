//! Finds the known committed lengths of this datacenter's volumes (seal-keeps-acknowledged). A committed length is
//! known from the last report of the volume's primary replica, or from the length of a mirror. A volume is sealed at
//! the length of one of its replicas. Before the seal, the replica's length is compared with the known committed
//! lengths, so that no committed bytes are lost.
//!
//! Invariants: Every returned length was committed at some time, because mirrors accept only committed bytes
//! (committed-bytes-only). If a datacenter does not respond within `RESPONSE_WAIT`, the method `mirrored` fails. The
//! method `committed` ignores that datacenter, so the result may be too small, just as when a mirror lags behind.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use meridian_boxed::boxed;
use meridian_control::{CommittedLengths, VolumeRecord};
use meridian_replicas::MirrorReader;
use meridian_topology::FileCensus;
use meridian_types::{FileGeneration, NodeId, VolumeId};
use meridian_volume::DELETES_IN_MESSAGE_MAX;
use meridian_wire::replication::MirrorsRequest;

use crate::error::reason_of;
use crate::peers::{Peers, RANGE_BYTES_MAX, Source, deletes_path, range_path, request_mirrors};

/// Deadline for reading one range of a mirror.
const READ_MAX: Duration = Duration::from_secs(60);
/// How long a datacenter may take to report the length of its mirror.
const RESPONSE_WAIT: Duration = Duration::from_secs(1);

/// A weak reference avoids a cycle: `Peers` owns `Control`, and `Control` owns this value.
pub(crate) struct KnownFiles(pub Weak<Peers>);

#[boxed]
impl CommittedLengths for KnownFiles {
    async fn committed(&self, volume: VolumeId) -> u64 {
        let Some(peers) = self.0.upgrade() else { return 0 };
        let peers = &*peers;
        let reported = peers.siblings.iter().filter_map(|sibling| sibling.volume(volume));
        let reported = reported.filter(|file| !file.mirror).map(|file| file.committed).max();
        let Some(record) = peers.local.control.volume(volume) else { return reported.unwrap_or(0) };
        let mirrors = mirroring(peers, &record);
        let lengths = join_all(mirrors.iter().map(|source| mirror_length(peers, source, volume, false))).await;
        // Ignore mirrors that do not respond.
        lengths.into_iter().filter_map(Result::ok).chain(reported).max().unwrap_or(0)
    }

    async fn mirrored(&self, volume: VolumeId) -> Result<u64, String> {
        let peers = self.0.upgrade().ok_or("this node is stopping")?;
        let record = peers.local.control.volume(volume).ok_or("it is not registered")?;
        if let Some(id) = record.mirrors.iter().find(|id| peers.is_unknown(**id)) {
            return Err(format!("datacenter {id} has a mirror, and this node is not connected to it yet"));
        }
        let mirrors = mirroring(&peers, &record);
        let lengths = join_all(mirrors.iter().map(|source| mirror_length(&peers, source, volume, true))).await;
        Ok(lengths.into_iter().collect::<Result<Vec<u64>, String>>()?.into_iter().max().unwrap_or(0))
    }

    fn reported_mirrors(&self) -> FileCensus {
        self.0.upgrade().map(|peers| peers.reachable_mirrors()).unwrap_or_default()
    }

    fn incomplete_files(&self, node: NodeId) -> Vec<VolumeId> {
        self.0.upgrade().map(|peers| peers.incomplete_files(node)).unwrap_or_default()
    }

    fn has_last_bytes(&self, volume: VolumeId) -> bool {
        self.0.upgrade().is_none_or(|peers| peers.has_last_bytes(volume))
    }
}

/// The datacenters that mirror a volume.
fn mirroring(peers: &Peers, record: &VolumeRecord) -> Vec<Arc<Source>> {
    let sources = peers.sources.all().into_iter();
    sources.filter(|source| record.mirrors.contains(&source.id())).collect()
}

/// The length of a volume's mirror in another datacenter. With `fence`, bytes in transit can't increase it later.
async fn mirror_length(peers: &Peers, source: &Source, volume: VolumeId, fence: bool) -> Result<u64, String> {
    let (client, caller) = (source.client(), peers.local.caller());
    let request = MirrorsRequest { caller, volume: volume.get(), fence };
    let reply = request_mirrors(client, RESPONSE_WAIT, request).await;
    let reply = reply.map_err(|status| format!("{}: {}", source.peer.name, reason_of(&status)))?;
    let Some(copy) = reply.mirrors.into_iter().find(|copy| copy.volume == volume.get()) else { return Ok(0) };
    if copy.live { Ok(copy.length_bytes) } else { Err(format!("node {}, which has a mirror, is silent", copy.node)) }
}

#[boxed]
impl MirrorReader for KnownFiles {
    async fn range(
        &self,
        volume: VolumeId,
        generation: FileGeneration,
        offset: u64,
        size_max: usize,
    ) -> Result<Bytes, String> {
        let path = range_path(volume, generation, offset, size_max, Duration::ZERO);
        self.read(volume, &path, size_max.max(RANGE_BYTES_MAX)).await
    }

    async fn deletes(&self, volume: VolumeId, generation: FileGeneration, skip: usize) -> Result<Bytes, String> {
        self.read(volume, &deletes_path(volume, generation, skip), DELETES_IN_MESSAGE_MAX * 16).await
    }
}

impl KnownFiles {
    /// Tries the mirrors in turn and returns the first non-empty response. A mirror that lags behind may not have the
    /// requested bytes yet.
    async fn read(&self, volume: VolumeId, path: &str, size_max: usize) -> Result<Bytes, String> {
        let peers = self.0.upgrade().ok_or("this node is stopping")?;
        let record = peers.local.control.volume(volume).ok_or("it is not registered")?;
        let (mut empty, mut reason) = (None::<Bytes>, "it has no mirrors".to_owned());
        for source in mirroring(&peers, &record) {
            for link in source.links_in_turn() {
                match link.mirrors.get(path, size_max, READ_MAX).await {
                    Ok(bytes) if !bytes.is_empty() => return Ok(bytes),
                    Ok(bytes) => empty = Some(bytes),
                    Err(error) => reason = error.to_string(),
                }
            }
        }
        empty.ok_or(reason)
    }
}
