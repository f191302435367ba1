//! `secrets.toml`, the private file beside `node.toml`.

use meridian_sigv4::ClusterKey;
use serde::{Deserialize, Serialize};

use super::{ConfigError, field};

/// `secrets.toml`.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Secrets {
    pub access_key: String,
    pub secret_key: String,
    /// The key that encrypts gossip datagrams, as 64 hex digits.
    pub gossip_key: String,
    /// The key that encrypts the users' secret keys and session tokens, as 64 hex digits. It is the same in every
    /// datacenter.
    pub cluster_key: String,
}

impl std::fmt::Debug for Secrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secrets(..)")
    }
}

impl Secrets {
    pub fn gossip_key_bytes(&self) -> Result<[u8; 32], ConfigError> {
        let mut key = [0; 32];
        hex::decode_to_slice(self.gossip_key.as_bytes(), &mut key)
            .map_err(|_| field("gossip_key", "is not 64 hex digits", "take it from another node of the cluster"))?;
        Ok(key)
    }

    /// The key that encrypts secret keys and session tokens.
    ///
    /// # Errors
    /// If `cluster_key` is not a valid key.
    pub fn cluster_key_sealer(&self) -> Result<ClusterKey, ConfigError> {
        ClusterKey::from_hex(&self.cluster_key)
            .map_err(|_| field("cluster_key", "is not 64 hex digits", "take it from another node of the cluster"))
    }
}
