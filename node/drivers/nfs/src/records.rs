//! The small objects that a writable export keeps below `.meridian/nfs/` (docs/formats/nfs.md).
//!
//! ```text
//! version (1) | JSON | checksum of both (8)
//! ```

use bytes::Bytes;
use meridian_env::entropy;
use meridian_files::{FileError, FileTree};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const VERSION: u8 = 1;
const CLAIM: &str = "export";
/// The record with the old and the new path of the directory that is being renamed.
pub const RENAMING: &str = "renaming";
/// How often a process tries to claim an export while others do the same.
const CLAIMS_MAX: usize = 8;

pub struct Records {
    tree: FileTree,
    prefix: String,
}

/// Says which process serves the export.
#[derive(Serialize, Deserialize)]
pub struct Claim {
    pub secret: [u8; 32],
    /// Greater for each process.
    generation: u64,
}

/// Where a visited directory or a renamed file is.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Whereabouts {
    /// Numbers of directories, with names. A rename stores its destination and then its source, before it begins.
    #[serde(rename = "places")]
    pub locations: Vec<(u64, String)>,
    /// The token of the request for that rename.
    pub request: u64,
}

impl Records {
    pub fn new(tree: &FileTree) -> Result<Self, FileError> {
        let export = hex::encode(checksum(tree.key("")?.as_bytes()));
        Ok(Self { tree: tree.clone(), prefix: format!(".meridian/nfs/{export}/") })
    }

    /// Takes the export over from any other process.
    pub async fn claim(&self) -> Result<Claim, FileError> {
        for _ in 0..CLAIMS_MAX {
            let (etag, old) = self.read_version::<Claim>(CLAIM).await?.unzip();
            let now_ms = (self.tree.client().now_ns() / 1_000_000) as u64;
            let new = match &old {
                Some(old) => Claim { secret: old.secret, generation: old.generation.saturating_add(1).max(now_ms) },
                None => Claim { secret: entropy::secret(), generation: now_ms },
            };
            match (self.replace_claim(&new, etag).await, old) {
                (Err(FileError::Changed), _) => {}
                // Clients must be able to delete files when the quota is full.
                (Err(FileError::NoSpace(_)), Some(old)) => return Ok(old),
                (stored, _) => return stored.map(|()| new),
            }
        }
        Err(FileError::Changed)
    }

    /// Whether no later process has claimed the export. Stores the claim again if a restore has removed it.
    pub async fn holds(&self, own: &Claim) -> Result<bool, FileError> {
        match self.read_version::<Claim>(CLAIM).await? {
            Some((_, stored)) if stored.generation >= own.generation => Ok(stored.generation == own.generation),
            older => match self.replace_claim(own, older.map(|(etag, _)| etag)).await {
                Ok(()) | Err(FileError::NoSpace(_)) => Ok(true),
                Err(error) => Err(error),
            },
        }
    }

    async fn replace_claim(&self, claim: &Claim, etag: Option<String>) -> Result<(), FileError> {
        let condition = etag.map_or(("if-none-match", "*".to_owned()), |etag| ("if-match", format!("\"{etag}\"")));
        let key = self.key(CLAIM);
        self.tree.client().put((self.tree.bucket(), &key), &[], encode(claim), Some(condition)).await.map(drop)
    }

    pub async fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, FileError> {
        Ok(self.read_version(name).await?.map(|(_, record)| record))
    }

    async fn read_version<T: DeserializeOwned>(&self, name: &str) -> Result<Option<(String, T)>, FileError> {
        let key = self.key(name);
        let (etag, bytes) = match self.tree.client().read_whole(self.tree.bucket(), &key).await {
            Err(FileError::NotFound) => return Ok(None),
            read => read?,
        };
        let damaged = || FileError::Failed(format!("{key} is damaged or from a newer release; restore or delete it"));
        Ok(Some((etag, decode(&bytes).ok_or_else(damaged)?)))
    }

    pub async fn write(&self, name: &str, record: &impl Serialize) -> Result<(), FileError> {
        self.tree.client().put((self.tree.bucket(), &self.key(name)), &[], encode(record), None).await.map(drop)
    }

    /// A failure is only logged, because a record is always checked against the files.
    pub async fn delete(&self, name: &str) {
        if let Err(error) = self.tree.client().delete(self.tree.bucket(), &self.key(name)).await {
            tracing::info!(%error, name, "an unused record of an export was not deleted");
        }
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }
}

fn checksum(bytes: &[u8]) -> [u8; 8] {
    let hash = blake3::hash(bytes);
    std::array::from_fn(|at| hash.as_bytes()[at])
}

fn encode(record: &impl Serialize) -> Bytes {
    let mut bytes = vec![VERSION];
    serde_json::to_writer(&mut bytes, record).expect("a record consists of numbers and texts");
    bytes.extend(checksum(&bytes));
    bytes.into()
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (content, _) = bytes.split_last_chunk().filter(|(content, sum)| checksum(content) == **sum)?;
    serde_json::from_slice(content.strip_prefix(&[VERSION])?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_have_fixed_bytes_and_any_change_is_refused() {
        let record = Whereabouts { locations: vec![(1, "a".to_owned())], request: 2 };
        let bytes = encode(&record);
        let (content, sum) = bytes.split_at(bytes.len() - 8);
        assert_eq!(content, b"\x01{\"places\":[[1,\"a\"]],\"request\":2}");
        assert_eq!(hex::encode(sum), "414b77c871533038");
        assert_eq!(decode(&bytes), Some(record));
        for at in 0..bytes.len() {
            let mut damaged = bytes.to_vec();
            damaged[at] ^= 1;
            assert_eq!(decode::<Whereabouts>(&damaged), None);
        }
    }
}
