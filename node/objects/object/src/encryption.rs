//! Selects the key that protects an object. The choice depends on the request and on the bucket's default encryption.
//! Each object has its own random data key, which is stored sealed (encrypted) under the selected key.
//!
//! ```text
//! SSE-S3, SSE-KMS   cluster key ── id, version ── key of that version ── seals ── the object's data key
//! SSE-C                                           the customer's key  ── seals ── the object's data key
//! ```
//!
//! `meridian-cipher` encrypts bytes under a data key. The keys that seal data keys for SSE-S3 and SSE-KMS are not
//! stored. Each of them is derived from the cluster key (a secret that all nodes share), a KMS key id and the version
//! of that KMS key, so that every datacenter can read what another one wrote (docs/design/security.md). With an
//! external KMS, they also depend on a key that only this service can decrypt (the module `transit`).
//!
//! Invariants: a sealed data key is bound to its bucket, object key and encryption method, and can't be unsealed if any
//! of them differs. A customer's key is neither stored nor logged. A client with a wrong customer key learns only that
//! access is denied.

pub(crate) mod bucket_default;
pub(crate) mod kms;
pub(crate) mod transit;

use std::fmt;
use std::sync::Arc;

use meridian_cipher::{DATA_KEY_LENGTH, DataKey};
use meridian_env::entropy;
use meridian_index::{Attributes, BucketRow, Encryption, EncryptionMethod};
use meridian_rows::{ObjectError, RefusalCode};
use meridian_sigv4::{ClusterKey, ClusterKeys, NONCE_LENGTH, Purpose, SealError, key_version, split_sealed};
use meridian_types::{BucketId, ObjectKey};
use zeroize::{Zeroize, Zeroizing};

use self::bucket_default::{DefaultEncryption, DefaultMethod};
use self::kms::Kms;
use self::transit::renewal::TokenRenewal;
use self::transit::{Transit, TransitConfig};

/// The id of the built-in key. This key seals the data keys of SSE-S3. It is also used for SSE-KMS if no key id is
/// given.
pub const MANAGED_KEY_ID: &str = "aws/s3";
const CUSTOMER_KEY_LENGTH: usize = 32;

/// The encryption that a write requests.
#[derive(Debug, Clone, Default)]
pub enum RequestedEncryption {
    /// The bucket's default.
    #[default]
    BucketDefault,
    /// SSE-S3.
    Managed,
    Kms {
        /// `None` selects the built-in key, `MANAGED_KEY_ID`.
        key_id: Option<String>,
        /// The encryption context, as Base64-encoded JSON.
        context: Option<String>,
        /// The `BucketKeyEnabled` flag of S3. `None` selects the bucket's default.
        bucket_key: Option<bool>,
    },
    Customer(CustomerKey),
}

impl RequestedEncryption {
    /// The encryption for a rewrite or a copy that must be protected like the stored object. An object without
    /// encryption gets the bucket's default.
    ///
    /// # Errors
    /// `Refused` for SSE-C, because only the client has that key.
    pub fn like(stored: Option<&Encryption>) -> Result<Self, ObjectError> {
        match stored.map(|encryption| encryption.method.clone()) {
            None => Ok(Self::BucketDefault),
            Some(EncryptionMethod::Managed { .. }) => Ok(Self::Managed),
            Some(EncryptionMethod::Kms { key_id, context, bucket_key, .. }) => {
                Ok(Self::Kms { key_id: Some(key_id), context, bucket_key: Some(bucket_key) })
            }
            Some(EncryptionMethod::Customer) => {
                Err(invalid_request("The object is encrypted with a customer's key, which this request does not have."))
            }
        }
    }
}

/// A key that a client sent with its request (SSE-C).
#[derive(Clone)]
pub struct CustomerKey(Zeroizing<[u8; CUSTOMER_KEY_LENGTH]>);

impl fmt::Debug for CustomerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CustomerKey(..)")
    }
}

impl CustomerKey {
    /// Returns `None` unless `bytes` has exactly 256 bits.
    pub fn new(bytes: &[u8]) -> Option<Self> {
        let mut key = Zeroizing::new([0; CUSTOMER_KEY_LENGTH]);
        if bytes.len() != CUSTOMER_KEY_LENGTH {
            return None;
        }
        key.copy_from_slice(bytes);
        Some(Self(key))
    }
}

/// The encryption settings and the data key of a new object or upload.
#[derive(Debug, Clone)]
pub struct NewEncryption {
    pub encryption: Box<Encryption>,
    pub(crate) key: Arc<DataKey>,
}

impl NewEncryption {
    /// The ETag of an object whose plaintext has this MD5. As in S3, the ETag is the MD5 for unencrypted objects and
    /// SSE-S3. For SSE-KMS and SSE-C, the ETag is derived from the MD5 and the data key, and does not reveal the MD5.
    /// Without an MD5, it is random.
    pub(crate) fn etag(this: Option<&Self>, md5: Option<[u8; 16]>) -> String {
        let Some(md5) = md5 else { return random_etag() };
        match this {
            Some(new) if !matches!(new.encryption.method, EncryptionMethod::Managed { .. }) => {
                hex::encode(new.key.etag(md5))
            }
            _ => hex::encode(md5),
        }
    }
}

/// The hyphen shows clients that this is no MD5, and the zero that it can't be computed from parts either.
pub(crate) fn random_etag() -> String {
    let mut random = [0; 16];
    entropy::fill(&mut random);
    format!("{}-0", hex::encode(random))
}

/// Creates and unseals the data keys of objects.
pub(crate) struct DataKeys {
    kms: Kms,
    cluster_keys: ClusterKeys,
    transit: Option<Arc<Transit>>,
}

/// The key that seals a data key, and what is stored to find it again.
struct Sealer {
    key: ClusterKey,
    cluster_key_version: u32,
    /// The ciphertext of the wrapping key. It is empty without an external KMS.
    wrapped: String,
}

impl Sealer {
    fn seal(&self, context: &str, data_key: &DataKey) -> Vec<u8> {
        let nonce = entropy::secret::<NONCE_LENGTH>();
        let mut sealed =
            self.key.seal_as(self.cluster_key_version, Purpose::DataKey, context, data_key.expose(), nonce);
        sealed.extend_from_slice(self.wrapped.as_bytes());
        sealed
    }
}

impl DataKeys {
    pub(crate) fn watched_kms(&self) -> Option<meridian_outside::Watched> {
        self.transit.as_ref().map(Transit::watched)
    }

    pub(crate) fn token_renewal(&self) -> Option<TokenRenewal> {
        self.transit.clone().map(TokenRenewal::new)
    }

    pub(crate) fn new(kms: Kms, cluster_keys: ClusterKeys, transit: Option<TransitConfig>) -> Self {
        Self { kms, cluster_keys, transit: transit.map(|config| Arc::new(Transit::new(config))) }
    }

    /// Creates the data key of a new object, or of an upload.
    ///
    /// # Errors
    /// `Refused` for a missing or disabled key, `Storage` for a bucket whose default can't be read, `Unavailable` if an
    /// external KMS can't be used.
    pub(crate) async fn new_encryption(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        requested: &RequestedEncryption,
    ) -> Result<Option<NewEncryption>, ObjectError> {
        let Some(method) = self.chosen_method(DefaultEncryption::of(bucket)?, requested)? else { return Ok(None) };
        let sealer = match (named(&method), requested) {
            (Some((name, version)), _) => self.sealer(name, version).await?,
            (None, RequestedEncryption::Customer(key)) => {
                Sealer { key: ClusterKey::new(*key.0), cluster_key_version: 0, wrapped: String::new() }
            }
            (None, _) => unreachable!("only a request with a customer's key gets this method"),
        };
        let mut random = [0; DATA_KEY_LENGTH];
        entropy::fill(&mut random);
        let data_key = DataKey::new(random);
        random.zeroize();
        let sealed_key = sealer.seal(&sealing_context(bucket.id, key, &method), &data_key);
        let encryption = Box::new(Encryption { method, sealed_key, positions: Vec::new() });
        Ok(Some(NewEncryption { encryption, key: Arc::new(data_key) }))
    }

    /// Whether a rewrite of this object would be sealed by the same keys. Only then may new bytes get its data key:
    /// after a rotation, the old key must not open them.
    pub(crate) fn is_current(&self, bucket: &BucketRow, attributes: &Attributes) -> bool {
        let stored = attributes.encryption.as_deref();
        let method = RequestedEncryption::like(stored)
            .and_then(|requested| self.chosen_method(DefaultEncryption::of(bucket)?, &requested));
        method.is_ok_and(|method| method.as_ref() == stored.map(|stored| &stored.method))
            && stored.is_none_or(|stored| {
                let (sealed, wrapped) = split_sealed(&stored.sealed_key, DATA_KEY_LENGTH);
                key_version(sealed).is_ok_and(|version| version == self.cluster_keys.in_use().version)
                    && wrapped.is_empty() == self.transit.is_none()
            })
    }

    /// Selects the encryption of a write. Returns `None` if the object is not encrypted.
    fn chosen_method(
        &self,
        default: Option<DefaultEncryption>,
        requested: &RequestedEncryption,
    ) -> Result<Option<EncryptionMethod>, ObjectError> {
        let default_bucket_key = default.as_ref().is_some_and(|default| default.bucket_key);
        let (key_id, context, bucket_key) = match (requested, default.map(|default| default.method)) {
            (RequestedEncryption::Customer(_), _) => return Ok(Some(EncryptionMethod::Customer)),
            (RequestedEncryption::BucketDefault, None) => return Ok(None),
            (RequestedEncryption::Managed, _) | (RequestedEncryption::BucketDefault, Some(DefaultMethod::Managed)) => {
                return Ok(Some(EncryptionMethod::Managed { version: self.kms.version_to_seal(MANAGED_KEY_ID)? }));
            }
            (RequestedEncryption::Kms { key_id, context, bucket_key }, _) => {
                (key_id.clone(), context.clone(), bucket_key.unwrap_or(default_bucket_key))
            }
            (RequestedEncryption::BucketDefault, Some(DefaultMethod::Kms { key_id })) => {
                (key_id, None, default_bucket_key)
            }
        };
        let key_id = key_id.unwrap_or_else(|| MANAGED_KEY_ID.to_owned());
        let version = self.kms.version_to_seal(key_name(&key_id))?;
        Ok(Some(EncryptionMethod::Kms { key_id, version, context, bucket_key }))
    }

    /// Unseals the data key of a stored object. Returns `None` if the object is not encrypted.
    ///
    /// # Errors
    /// `Refused` if a customer's key is missing, wrong or unexpected, or if the KMS key is disabled. `Unavailable` if
    /// an external KMS can't be used.
    pub(crate) async fn data_key(
        &self,
        bucket: BucketId,
        key: &ObjectKey,
        attributes: &Attributes,
        customer: Option<&CustomerKey>,
    ) -> Result<Option<Arc<DataKey>>, ObjectError> {
        let Some(encryption) = attributes.encryption.as_deref() else {
            return match customer {
                None => Ok(None),
                Some(_) => Err(invalid_request("The encryption parameters are not applicable to this object.")),
            };
        };
        let (sealed, wrapped) = split_sealed(&encryption.sealed_key, DATA_KEY_LENGTH);
        let sealer = match (named(&encryption.method), customer) {
            (None, Some(customer)) => ClusterKey::new(*customer.0),
            (None, None) => {
                return Err(invalid_request(
                    "The object was stored using a form of Server Side Encryption. The correct parameters must be \
                     provided to retrieve the object.",
                ));
            }
            (Some(_), Some(_)) => {
                return Err(invalid_request("The encryption parameters are not applicable to this object."));
            }
            (Some((name, version)), None) => self.opener(sealed, wrapped, name, version).await?,
        };
        let context = sealing_context(bucket, key, &encryption.method);
        let opened = sealer.open(Purpose::DataKey, &context, sealed);
        let opened = opened.ok().and_then(|key| <[u8; DATA_KEY_LENGTH]>::try_from(&key[..]).ok());
        match (opened, &encryption.method) {
            (Some(key), _) => Ok(Some(Arc::new(DataKey::new(key)))),
            (None, EncryptionMethod::Customer) => {
                Err(ObjectError::Refused { code: RefusalCode::AccessDenied, message: "Access Denied".to_owned() })
            }
            (None, _) => {
                Err(ObjectError::Storage("an object's data key can't be decrypted with the cluster key".to_owned()))
            }
        }
    }

    /// Reseals an object's data key when the object is renamed from `from` to `to`. The data is not re-encrypted.
    /// Returns `None` for SSE-C.
    ///
    /// # Errors
    /// Those of `data_key`.
    pub(crate) async fn sealed_again(
        &self,
        from_bucket: BucketId,
        bucket: BucketId,
        from: &ObjectKey,
        to: &ObjectKey,
        attributes: &Attributes,
        encryption: &Encryption,
    ) -> Result<Option<Encryption>, ObjectError> {
        let method = encryption.method.clone();
        let Some((name, version)) = named(&method) else { return Ok(None) };
        let Some(data_key) = self.data_key(from_bucket, from, attributes, None).await? else { return Ok(None) };
        let sealed_key = self.sealer(name, version).await?.seal(&sealing_context(bucket, to, &method), &data_key);
        Ok(Some(Encryption { method, sealed_key, positions: encryption.positions.clone() }))
    }

    async fn sealer(&self, name: &str, version: u32) -> Result<Sealer, ObjectError> {
        let wrapping = match &self.transit {
            Some(transit) => Some(Box::pin(transit.current(name)).await?),
            None => None,
        };
        let cluster_key = self.cluster_keys.in_use();
        let key = named_key(&cluster_key.key, name, version);
        let (key, wrapped) = match wrapping {
            Some((wrapping, wrapped)) => (combined(&key, &wrapping), wrapped),
            None => (key, String::new()),
        };
        Ok(Sealer { key, cluster_key_version: cluster_key.version, wrapped })
    }

    /// Returns the key that unseals a sealed data key.
    async fn opener(&self, sealed: &[u8], wrapped: &[u8], name: &str, version: u32) -> Result<ClusterKey, ObjectError> {
        self.kms.enabled_kms_key(name)?;
        let cluster_key = key_version(sealed).and_then(|version| self.cluster_keys.get(version));
        let cluster_key = cluster_key.map_err(|error| match error {
            SealError::UnknownKey(_) => ObjectError::unavailable(error.to_string()),
            _ => ObjectError::Storage(format!("an object's data key: {error}")),
        })?;
        let key = named_key(&cluster_key.key, name, version);
        if wrapped.is_empty() {
            return Ok(key);
        }
        let transit = self.transit.as_ref().ok_or_else(|| {
            ObjectError::unavailable("the object's key is in an external KMS, and this node has no [kms] section")
        })?;
        let wrapping = Box::pin(transit.open(name, &String::from_utf8_lossy(wrapped))).await?;
        Ok(combined(&key, &wrapping))
    }
}

/// The name and the version of the key that a method uses. `None` for SSE-C.
fn named(method: &EncryptionMethod) -> Option<(&str, u32)> {
    match method {
        EncryptionMethod::Managed { version } => Some((MANAGED_KEY_ID, *version)),
        EncryptionMethod::Kms { key_id, version, .. } => Some((key_name(key_id), *version)),
        EncryptionMethod::Customer => None,
    }
}

/// A key that can be computed only from both, so that neither the cluster nor the KMS can read objects alone.
fn combined(named: &ClusterKey, wrapping: &[u8; 32]) -> ClusterKey {
    ClusterKey::new(named.derive(Purpose::ObjectKey, &Zeroizing::new(hex::encode(wrapping))))
}

/// Derives one version of a named key from the cluster key. The result is the same in every datacenter.
fn named_key(cluster_key: &ClusterKey, name: &str, version: u32) -> ClusterKey {
    let mut key = cluster_key.derive(Purpose::ObjectKey, &format!("{name}/{version}"));
    let sealer = ClusterKey::new(key);
    key.zeroize();
    sealer
}

/// Extracts the name of a KMS key from its id. Clients send the id as `arn:aws:kms:REGION:ACCOUNT:key/NAME`,
/// `…:alias/NAME` or the name alone. For an alias, the result keeps the prefix `alias/`.
pub fn key_name(id: &str) -> &str {
    let Some(rest) = id.strip_prefix("arn:") else { return id };
    let resource = rest.splitn(5, ':').last().unwrap_or(rest);
    resource.strip_prefix("key/").unwrap_or(resource)
}

/// The context that a sealed data key is bound to. Its fields are separated by NUL, which an object key can't contain.
/// So no two objects have the same context.
fn sealing_context(bucket: BucketId, key: &ObjectKey, method: &EncryptionMethod) -> String {
    let (method, context) = match method {
        EncryptionMethod::Managed { .. } => ("managed", None),
        EncryptionMethod::Kms { context, .. } => ("kms", context.as_deref()),
        EncryptionMethod::Customer => ("customer", None),
    };
    format!("{}\0{method}\0{}\0{key}", hex::encode(bucket.0), context.unwrap_or_default())
}

pub fn invalid_request(message: &str) -> ObjectError {
    ObjectError::Refused { code: RefusalCode::InvalidRequest, message: message.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kms_keys_are_named_by_id_or_arn() {
        for (id, name) in [
            ("reports", "reports"),
            ("arn:aws:kms:dc-a:111122223333:key/reports", "reports"),
            ("arn:aws:kms:dc-a:1:alias/reports", "alias/reports"),
            ("alias/aws/s3", "alias/aws/s3"),
            ("arn:aws:kms:dc-a:1:key/a:b", "a:b"),
            ("arn:x", "x"),
        ] {
            assert_eq!(key_name(id), name);
        }
    }

    #[test]
    fn data_keys_are_bound_to_their_location_and_method() {
        let key = |text: &str| text.parse::<ObjectKey>().unwrap();
        let kms = |context: Option<&str>| EncryptionMethod::Kms {
            key_id: "k".to_owned(),
            version: 1,
            context: context.map(str::to_owned),
            bucket_key: false,
        };
        let contexts = [
            sealing_context(BucketId([1; 16]), &key("a"), &EncryptionMethod::Customer),
            sealing_context(BucketId([2; 16]), &key("a"), &EncryptionMethod::Customer),
            sealing_context(BucketId([1; 16]), &key("b"), &EncryptionMethod::Customer),
            sealing_context(BucketId([1; 16]), &key("a"), &EncryptionMethod::Managed { version: 1 }),
            sealing_context(BucketId([1; 16]), &key("a"), &kms(None)),
            sealing_context(BucketId([1; 16]), &key("a"), &kms(Some("a"))),
        ];
        for (position, context) in contexts.iter().enumerate() {
            assert!(!contexts[..position].contains(context), "{context:?}");
        }
    }

    /// Stored objects depend on this derivation.
    #[test]
    fn golden_key_with_an_external_kms() {
        let key = combined(&ClusterKey::new([7; 32]), &[9; 32]);
        assert_eq!(
            hex::encode(key.derive(Purpose::DataKey, "")),
            "759adccda9d2b8a93590fb7a28ceb9b132a38e025c019d773bb7ebb62e3df1cf"
        );
    }

    #[test]
    fn customer_keys_have_256_bits_and_are_not_printed() {
        assert!(CustomerKey::new(&[1; 31]).is_none() && CustomerKey::new(&[1; 33]).is_none());
        let requested = RequestedEncryption::Customer(CustomerKey::new(&[65; 32]).unwrap());
        assert_eq!(format!("{requested:?}"), "Customer(CustomerKey(..))");
    }
}
