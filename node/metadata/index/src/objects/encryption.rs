//! How an object is encrypted, as recorded in its row: the method, and the object's data key. The data key encrypts the
//! object's bytes, and is itself stored sealed (encrypted).
//!
//! Decrypting the data key requires a master key, which is never stored here. The crate `meridian-object` encrypts and
//! decrypts data keys.
//!
//! Invariants: these fields are written with the object version. Only the sealing of the data key can change. A
//! customer's key (SSE-C) is never stored: the row holds only the data key, sealed with it.

use serde::{Deserialize, Serialize};

use crate::objects::attributes::Attributes;

/// How one version's bytes are encrypted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Encryption {
    pub method: EncryptionMethod,
    /// The sealed data key. It is bound to the bucket, the object's name and `method` (docs/formats/sealed.md).
    pub sealed_key: Vec<u8>,
    /// Sorted by offset. Empty unless an edit has put together chunks of several writes.
    pub positions: Vec<KeyPosition>,
}

/// The key that seals the data key. Discriminants are on disk: never reuse one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EncryptionMethod {
    /// SSE-S3: a version of the store's own key.
    Managed { version: u32 },
    /// SSE-KMS: a version of a named key.
    Kms {
        /// The id of the named key, as the client sent it.
        key_id: String,
        version: u32,
        /// The encryption context that the client sent: JSON, encoded as base64.
        context: Option<String>,
        /// Whether the client requested an S3 Bucket Key. The flag is returned to clients but has no effect, because
        /// data keys are generated locally either way.
        bucket_key: bool,
    },
    /// SSE-C: the key that the client sends with each request.
    Customer,
}

/// The part number and the index with which the chunk at `offset` was encrypted. The following chunks count on from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyPosition {
    /// In the object's plaintext. A reference begins there.
    pub offset: u64,
    pub part: u16,
    pub index: u32,
}

impl Attributes {
    /// See `Encryption::places`.
    pub fn key_positions(&self) -> &[KeyPosition] {
        self.encryption.as_ref().map_or(&[], |encryption| &encryption.positions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let kms = EncryptionMethod::Kms { key_id: "k".to_owned(), version: 3, context: None, bucket_key: true };
        let positions = vec![KeyPosition { offset: 300, part: 4, index: 5 }];
        for (method, positions, golden) in [
            (EncryptionMethod::Managed { version: 2 }, Vec::new(), "0002010900"),
            (kms, Vec::new(), "01016b030001010900"),
            (EncryptionMethod::Customer, positions, "02010901ac020405"),
        ] {
            let encryption = Encryption { method, sealed_key: vec![9], positions };
            let bytes = postcard::to_allocvec(&encryption).unwrap();
            assert_eq!(hex::encode(&bytes), golden);
            assert_eq!(postcard::from_bytes::<Encryption>(&bytes).unwrap(), encryption);
        }
    }
}
