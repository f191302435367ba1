//! The key that seals (encrypts and authenticates) the gossip of one datacenter.

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Salt};
use meridian_types::{ClusterId, DatacenterId};
use parking_lot::RwLock;
use zeroize::Zeroizing;

/// The HKDF salt. It makes the gossip key differ from all other keys that are derived from the cluster's secret.
const SALT: &[u8] = b"meridian gossip key v1";

/// An AES-256-GCM key. It is never printed, and it is wiped from memory when it is dropped.
///
/// Nonces are 96 random bits. For up to 2^32 datagrams under one key, the probability of a repeated nonce stays below
/// 2^-32. A datacenter of 100 nodes takes months to send that many. Each datacenter has its own key.
#[derive(Clone)]
pub struct GossipKey(Zeroizing<[u8; Self::LENGTH]>);

impl GossipKey {
    pub const LENGTH: usize = 32;

    /// Creates a key from 32 random bytes.
    pub fn new(bytes: [u8; Self::LENGTH]) -> Self {
        Self(Zeroizing::new(bytes))
    }

    /// Derives the key of a datacenter from the cluster's secret by HKDF-SHA256 (RFC 5869). All nodes of the datacenter
    /// get the same key; a datagram of another cluster or datacenter cannot be decrypted.
    pub fn derive(secret: &[u8; 32], cluster: ClusterId, datacenter: DatacenterId) -> Self {
        struct Length;
        impl KeyType for Length {
            fn len(&self) -> usize {
                GossipKey::LENGTH
            }
        }
        let prk = Salt::new(HKDF_SHA256, SALT).extract(secret);
        let info: [&[u8]; 2] = [&cluster.0, &[datacenter.get()]];
        let mut key = Zeroizing::new([0; Self::LENGTH]);
        prk.expand(&info, Length)
            .and_then(|okm| okm.fill(&mut key[..]))
            .expect("32 bytes are within what HKDF-SHA256 can give");
        Self(key)
    }

    pub(crate) fn bytes(&self) -> &[u8; Self::LENGTH] {
        &self.0
    }
}

/// The keys of a datacenter during a key rotation. Datagrams are encrypted with the first key, and decrypted with any
/// of the keys. Clones share the same key list.
#[derive(Debug, Clone)]
pub struct GossipKeys(Arc<RwLock<(u64, Arc<[GossipKey]>)>>);

impl From<GossipKey> for GossipKeys {
    fn from(key: GossipKey) -> Self {
        Self(Arc::new(RwLock::new((0, Arc::from([key])))))
    }
}

impl GossipKeys {
    /// Replaces all keys.
    pub fn replace(&self, first: GossipKey, others: impl IntoIterator<Item = GossipKey>) {
        let mut known = self.0.write();
        *known = (known.0 + 1, std::iter::once(first).chain(others).collect());
    }

    /// The number of replacements so far, and the current keys.
    pub(crate) fn get(&self) -> (u64, Arc<[GossipKey]>) {
        self.0.read().clone()
    }
}

impl fmt::Debug for GossipKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GossipKey(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn derive(secret: u8, cluster: u8, datacenter: u8) -> [u8; 32] {
        *GossipKey::derive(&[secret; 32], ClusterId([cluster; 16]), DatacenterId::new(datacenter).unwrap()).bytes()
    }

    #[test]
    fn each_cluster_and_datacenter_has_its_own_key() {
        let key = derive(1, 2, 3);
        assert_eq!(key, derive(1, 2, 3));
        for other in [derive(2, 2, 3), derive(1, 3, 3), derive(1, 2, 4)] {
            assert_ne!(key, other);
        }
    }

    #[test]
    fn the_derivation_does_not_change() {
        // If the derivation changed, old and new nodes could not read each other's gossip during an upgrade.
        #[rustfmt::skip]
        let golden = [
        0x25, 0x93, 0xcc, 0xdd, 0x5e, 0x45, 0x57, 0xc1, 0x88, 0x5f, 0xa2, 0xed, 0xb8, 0x87, 0xb1, 0xf9,
        0x6a, 0x83, 0x2c, 0x8b, 0xc6, 0x98, 0x17, 0x53, 0x5d, 0xc7, 0xb3, 0xdd, 0xe4, 0x57, 0x19, 0x52,
        ];
        assert_eq!(derive(1, 2, 3), golden);
    }

    #[test]
    fn a_key_is_never_printed() {
        assert_eq!(format!("{:?}", GossipKey::new([7; 32])), "GossipKey(..)");
    }
}
