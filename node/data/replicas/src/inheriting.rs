//! Compares a replica that this node has inherited with the other copies of its volume, and gives it their deletes.
//!
//! Invariant: the file has the deletes of every copy that responds before it is installed (deletes-travel-first).

use meridian_types::NeedleKey;
use meridian_volume::{DELETES_IN_MESSAGE_MAX, InheritedVolume, NEEDLE_HEADER_SIZE};

use crate::copying::Source;
use crate::directory::{Placement, Stage};
use crate::error::ReplicaError;
use crate::replicas::{Inner, Replicas};

/// What the other copies of a volume say about an inherited file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Agreement {
    Agrees,
    /// A copy has another needle at the same offset.
    Differs,
    /// No copy has responded.
    Unknown,
}

impl Replicas {
    /// `may_differ` says that the registry was lost since the volume was created. The file may then be from a disk that
    /// went back in time, and wrote other needles.
    ///
    /// # Errors
    /// `NoSuchVolume`, `Volume`.
    pub async fn compare_inherited(&self, file: &InheritedVolume, may_differ: bool) -> Result<Agreement, ReplicaError> {
        let inner = &self.inner;
        let volume = file.status().header.volume;
        let placement = inner.peers.placement(volume).ok_or(ReplicaError::NoSuchVolume(volume))?;
        let end = if let Stage::Sealed { length } = placement.stage { length } else { u64::MAX };
        let mut agreement = Agreement::Unknown;
        for source in inner.sources(&placement) {
            let has_deletes = match source {
                Source::Node(node) => !inner.peers.directory().is_some_and(|nodes| nodes.is_lost(node)),
                Source::Mirrors => agreement == Agreement::Unknown,
                Source::Segments => false,
            };
            if !has_deletes {
                continue;
            }
            let Ok(deletes) = inner.all_deletes_of(source, &placement).await else { continue };
            let witness = if may_differ { file.witness(&deletes, end).await? } else { None };
            if let Some(witness) = witness {
                match inner.piece(source, &placement, witness.offset, NEEDLE_HEADER_SIZE as u64).await {
                    Ok(bytes) if witness.matches(&bytes) => {}
                    Ok(bytes) if !bytes.is_empty() => return Ok(Agreement::Differs),
                    _ => continue,
                }
            }
            file.delete_all(deletes).await?;
            agreement = Agreement::Agrees;
        }
        Ok(agreement)
    }
}

impl Inner {
    async fn all_deletes_of(&self, source: Source, placement: &Placement) -> Result<Vec<(NeedleKey, u64)>, String> {
        let mut all = Vec::new();
        loop {
            let deletes = self.deletes_of(source, placement, all.len()).await?;
            all.extend_from_slice(&deletes);
            if deletes.len() < DELETES_IN_MESSAGE_MAX {
                return Ok(all);
            }
        }
    }
}
