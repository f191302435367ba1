//! Deletes needles (stored blobs) of a volume on all of its replicas in this datacenter.
//!
//! Invariants: success means that the deletes are durable on every replica, so the caller may then remove the metadata
//! rows that refer to the needles; needles that are already deleted are skipped, so that a batch may be repeated after
//! any failure.

use bytes::Bytes;
use futures::future::join_all;
use meridian_types::{Fid, NeedleKey, NodeId, VolumeId};
use meridian_volume::{VolumeError, VolumeLayout};

use crate::call::Verb;
use crate::directory::{Placement, Stage};
use crate::error::{PeerError, Refusal, ReplicaError};
use crate::replicas::Replicas;

/// Maximum number of needles in one call.
pub const KEYS_IN_CALL_MAX: usize = 1 << 16;

impl Replicas {
    /// Deletes up to `KEYS_IN_CALL_MAX` needles of one volume. On success, the deletes are durable on every replica
    /// that is not declared lost. `end_offset` is the greatest end offset of these needles.
    ///
    /// # Errors
    /// The error of the first replica that failed. Replicas that did not fail have deleted the needles. `NoSuchVolume`
    /// if the volume is not registered here.
    pub async fn delete_all(
        &self,
        volume: VolumeId,
        keys: Vec<NeedleKey>,
        end_offset: u64,
    ) -> Result<(), ReplicaError> {
        // A dropped volume has no needles left, and its files have already been removed.
        if self.inner.peers.placement(volume).is_some_and(|placement| placement.stage == Stage::Dropped) {
            return Ok(());
        }
        assert!(keys.len() <= KEYS_IN_CALL_MAX, "the caller splits its batches");
        let placement = self.inner.peers.placement(volume).ok_or(ReplicaError::NoSuchVolume(volume))?;
        // The replica that replaces a lost one gets the deletes from the others. It may be impossible to make before.
        let is_lost = |node: &NodeId| self.inner.peers.directory().is_some_and(|it| it.is_lost(*node));
        let has_survivor = !placement.replicas().all(|node| is_lost(&node));
        let nodes: Vec<NodeId> = placement.replicas().filter(|node| !(has_survivor && is_lost(node))).collect();
        let deletes = nodes.into_iter().map(|node| self.delete_on(node, &placement, &keys, end_offset));
        join_all(deletes).await.into_iter().collect()
    }

    /// Like `delete`, but also reaches the old and the new file of a replica that is moving. Use this for a needle that
    /// clients address directly, so that it is not read again (deletes-travel-first).
    ///
    /// # Errors
    /// As `delete`. `Unreadable` if the registry can't be read. The failure of a replaced file is not an error.
    pub async fn delete_in_all_files(&self, fid: Fid) -> Result<(), ReplicaError> {
        let Some((directory, placement)) = self.inner.peers.directory().zip(self.inner.peers.placement(fid.volume))
        else {
            return self.delete(fid).await;
        };
        let outcome = self.delete(fid).await;
        if outcome.as_ref().is_err_and(|error| !error.is_no_such_needle()) {
            return outcome;
        }
        // If the placement has changed meanwhile, it is not known which one `delete` has used.
        let is_unchanged = directory.volume(fid.volume).as_ref() == Some(&placement);
        let mut reached: Vec<NodeId> = placement.replicas().filter(|_| is_unchanged).collect();
        // Each round reaches another node. A copy that begins after the last round gets the delete from its source.
        loop {
            let holders = directory.file_holders(fid.volume).await;
            let holders = holders.map_err(|reason| ReplicaError::Unreadable { volume: fid.volume, reason })?;
            let former = holders.former.iter().filter(|node| directory.is_live(**node));
            let Some(&node) = holders.current.iter().chain(former).find(|node| !reached.contains(node)) else {
                return outcome;
            };
            let deleted = self.delete_if_present(node, &placement, fid).await;
            if holders.current.contains(&node) {
                deleted?;
            }
            reached.push(node);
        }
    }

    async fn delete_if_present(&self, node: NodeId, placement: &Placement, fid: Fid) -> Result<(), ReplicaError> {
        if node == self.node() {
            return match self.inner.layouts.delete(fid).await {
                Err(VolumeError::NoSuchNeedle(_) | VolumeError::NoSuchVolume(_)) => Ok(()),
                outcome => Ok(outcome?),
            };
        }
        let verb = Verb::Delete { key: fid.key, cookie: fid.cookie };
        match self.inner.peers.request_from(node, placement, verb, &[], self.inner.config.timings.call_max).await {
            Err(PeerError::Refused { refusal: Refusal::NoSuchNeedle | Refusal::NoSuchVolume(_), .. }) => Ok(()),
            outcome => Ok(outcome?),
        }
    }

    /// Passes the deletes of a replaced file to the current replicas. Call this before the file is removed, because it
    /// may have accepted deletes after it was copied (deletes-travel-first).
    ///
    /// # Errors
    /// If no replica has stored them. One is enough, because the others fetch deletes from it.
    pub async fn pass_on_deletes(&self, volume: VolumeId) -> Result<(), ReplicaError> {
        let Some((placement, file)) = self.inner.peers.placement(volume).zip(self.state(volume)) else { return Ok(()) };
        let Stage::Sealed { length } = placement.stage else { return Ok(()) };
        let mut passed = 0;
        loop {
            // A damaged file is replaced too, and must not stay for ever.
            let deletes = self.inner.volumes.deletes(volume, file.header.generation, passed, KEYS_IN_CALL_MAX).await;
            let deletes = deletes.inspect_err(|error| tracing::warn!(%volume, %error, "can't read a file's deletes"));
            let keys: Vec<NeedleKey> = deletes.into_iter().flatten().map(|(key, _)| key).collect();
            if keys.is_empty() {
                return Ok(());
            }
            let calls = placement.replicas().map(|node| self.delete_on(node, &placement, &keys, length));
            join_all(calls).await.into_iter().reduce(Result::or).unwrap_or(Ok(()))?;
            passed += keys.len();
        }
    }

    async fn delete_on(
        &self,
        node: NodeId,
        placement: &Placement,
        keys: &[NeedleKey],
        end: u64,
    ) -> Result<(), ReplicaError> {
        let inner = &self.inner;
        if node == self.node() {
            return Ok(inner.volumes.delete_keys(placement.volume, keys.to_vec(), end).await?);
        }
        let (verb, deadline) = (Verb::DeleteAll { end }, inner.config.timings.call_max);
        Ok(inner.peers.request_from::<()>(node, placement, verb, &[encode_keys(keys)], deadline).await?)
    }
}

fn encode_keys(keys: &[NeedleKey]) -> Bytes {
    keys.iter().flat_map(|key| key.0.to_le_bytes()).collect()
}

/// Returns `None` if the bytes are not a list of at most `KEYS_IN_CALL_MAX` keys.
pub(crate) fn decode_keys(bytes: &[u8]) -> Option<Vec<NeedleKey>> {
    let (keys, rest) = bytes.as_chunks::<8>();
    let is_list = rest.is_empty() && keys.len() <= KEYS_IN_CALL_MAX;
    is_list.then(|| keys.iter().map(|key| NeedleKey(u64::from_le_bytes(*key))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn needle_keys_round_trip_as_little_endian_bytes() {
        let keys = vec![NeedleKey(258), NeedleKey(u64::MAX)];
        let bytes = encode_keys(&keys);
        assert_eq!(bytes[..8], [2, 1, 0, 0, 0, 0, 0, 0]);
        assert_eq!(decode_keys(&bytes), Some(keys));
        assert_eq!(decode_keys(&bytes[1..]), None);
    }
}
