//! Creates and checks cookies and tokens. A fid is the id of a blob. It consists of a volume id, a needle key (the
//! blob's number in the volume) and a cookie. The cookie proves that this cluster assigned the fid. A token allows its
//! holder to write that fid. Needle keys are assigned in ranges of consecutive keys, called rows here.
//!
//! ```text
//! cookie = first 4 bytes of MAC("cookie", volume, first key, keys in the row)      the same for all fids of a row
//! token  = "1." expiry in hex seconds "." hex of MAC("token", volume, first key, cookie, expiry)
//! ```
//!
//! The length of a row is a power of two. A client requests `count` fids and gets the first. The others are `FID_1`,
//! `FID_2` and so on, with the same cookie. Both MACs are HMAC-SHA256 under separate secret keys, which are derived
//! from the cluster key.
//!
//! New cookies use the current version of the cluster key. Clients store fids for ever, so cookies of older versions
//! stay valid, even after the version is retired (no longer used for anything else). A token is valid for some minutes,
//! even if its key version is replaced meanwhile. Neither a cookie nor a token names its key version. So if a node is
//! missing a key version, a fid that was assigned under that version looks like a forged fid. A node that may be
//! missing a version therefore does not reject a fid that fails verification. It reports `Unavailable` instead.
//!
//! Invariants: reading and writing both need a valid cookie, and the cookie can't be computed without the cluster key.
//! A fid beyond the end of its row is invalid. MACs are compared in constant time.

use std::sync::Arc;

use meridian_boxed::boxed;
use meridian_control::TTL_MS_MAX;
use meridian_sigv4::{ClusterKeys, Deriver, KeyVersion, Purpose};
use meridian_types::{Cookie, DatacenterName, Fid, NeedleKey, ReplicaCode, VolumeId};
use parking_lot::RwLock;
use subtle::ConstantTimeEq;

use super::Blobs;
use super::error::BlobError;

/// The maximum number of fids in one assignment.
pub const COUNT_MAX: u64 = 1 << ROW_BITS_MAX;
const ROW_BITS_MAX: u32 = 15;
/// How long a token is valid.
pub const TOKEN_LIFETIME_MS: u64 = 10 * 60 * 1000;
const _: () = assert!(COUNT_MAX <= meridian_control::KEYS_IN_ROW_MAX);

/// A fid in the form that URLs use, `FID` or `FID_N`: the first fid of a row, and an offset from that fid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlobAddress {
    pub first: Fid,
    /// The offset: N in `FID_N`, or 0 if there is no suffix.
    pub delta: u32,
}

impl BlobAddress {
    /// The fid of the addressed needle: `first`, with `delta` added to its needle key. `None` on overflow.
    pub fn fid(&self) -> Option<Fid> {
        let key = self.first.key.0.checked_add(u64::from(self.delta))?;
        Some(Fid { key: NeedleKey(key), ..self.first })
    }
}

/// A row of assigned fids.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlobGrant {
    pub first: Fid,
    pub count: u64,
    /// Allows its holder to write these fids until the token expires.
    pub token: String,
}

/// The binary logarithm of the row length for `count` fids.
fn row_bits(count: u64) -> u32 {
    count.next_power_of_two().trailing_zeros()
}

/// Creates and checks cookies and tokens.
pub(crate) struct Capabilities {
    keys: ClusterKeys,
    /// A cache of the derived keys, with the value of `keys.changes()` at which they were derived.
    derived: RwLock<(u64, Arc<Derived>)>,
}

/// The keys that derive from all versions of the cluster key.
struct Derived {
    /// The first element belongs to the current version.
    versions: Vec<VersionKeys>,
    /// The keys of retired versions, which are used only for cookies.
    retired_cookies: Vec<Deriver>,
}

/// The keys that derive from one version of the cluster key.
struct VersionKeys {
    cookies: Deriver,
    tokens: Deriver,
    version: KeyVersion,
}

impl Capabilities {
    pub fn new(keys: ClusterKeys) -> Self {
        let derived = RwLock::new(derive(&keys));
        Self { keys, derived }
    }

    fn derived(&self) -> Arc<Derived> {
        let (changes, known) = { self.derived.read().clone() };
        if changes == self.keys.changes() {
            return known;
        }
        let new = derive(&self.keys);
        *self.derived.write() = new.clone();
        new.1
    }

    fn cookie(&self, volume: VolumeId, first: NeedleKey, bits: u32) -> Cookie {
        cookie(&self.derived().versions[0].cookies, volume, first, bits)
    }

    fn token(&self, first: Fid, expires_s: u64) -> String {
        self.derived().versions[0].token(first, expires_s)
    }

    /// Whether this cluster assigned the address. The cookie must be the MAC of a row that starts at `address.first`,
    /// and that row must be long enough to include `address.delta`.
    fn is_ours(&self, address: BlobAddress) -> bool {
        let Fid { volume, key: first, cookie: claimed } = address.first;
        let (shortest, derived) = (row_bits(u64::from(address.delta) + 1), self.derived());
        let of_versions = derived.versions.iter().map(|version| &version.cookies);
        let cookies: Vec<&Deriver> = of_versions.chain(&derived.retired_cookies).collect();
        (shortest..=ROW_BITS_MAX).any(|bits| {
            cookies.iter().any(|key| {
                let expected = cookie(key, volume, first, bits);
                bool::from(expected.0.to_be_bytes().ct_eq(&claimed.0.to_be_bytes()))
            })
        })
    }

    fn is_valid(&self, address: BlobAddress, claimed: &str, now_unix_ms: u64) -> bool {
        let expiry = claimed.strip_prefix("1.").and_then(|rest| Some(rest.split_once('.')?.0));
        let Some(expires_s) = expiry.and_then(|expiry| u64::from_str_radix(expiry, 16).ok()) else { return false };
        let derived = self.derived();
        let mut recent = derived.versions.iter().filter(|keys| keys.version.is_recent(TOKEN_LIFETIME_MS, now_unix_ms));
        let is_genuine = recent.any(|version| {
            let genuine = version.token(address.first, expires_s);
            bool::from(genuine.as_bytes().ct_eq(claimed.as_bytes()))
        });
        is_genuine && now_unix_ms / 1000 < expires_s
    }
}

fn derive(keys: &ClusterKeys) -> (u64, Arc<Derived>) {
    let (changes, versions) = keys.all();
    let versions = versions.into_iter().map(|version| VersionKeys {
        cookies: version.key.deriver(Purpose::BlobCookie),
        tokens: version.key.deriver(Purpose::BlobToken),
        version,
    });
    let retired_cookies = keys.retired().iter().map(|retired| retired.blob_ids.deriver()).collect();
    (changes, Arc::new(Derived { versions: versions.collect(), retired_cookies }))
}

fn cookie(key: &Deriver, volume: VolumeId, first: NeedleKey, bits: u32) -> Cookie {
    let mac = key.derive(&format!("{volume},{first},{bits}"));
    Cookie(u32::from_be_bytes([mac[0], mac[1], mac[2], mac[3]]))
}

impl VersionKeys {
    fn token(&self, first: Fid, expires_s: u64) -> String {
        let Fid { volume, key: first_key, cookie } = first;
        let mac = self.tokens.derive(&format!("{volume},{first_key},{},{expires_s}", cookie.0));
        format!("1.{expires_s:x}.{}", hex::encode(mac))
    }
}

impl Blobs {
    /// Assigns `count` fids in one writable volume of this node. With `ttl_ms`, it is an expiring volume, which is
    /// dropped as a whole after its blobs have expired.
    ///
    /// # Errors
    /// `InvalidArgument` if `count` is 0 or above `COUNT_MAX`, or `ttl_ms` is above `TTL_MS_MAX`; `Impossible` if the
    /// existing machines can't satisfy the replica code; `Unavailable`, also while a release without expiring volumes
    /// runs.
    #[boxed]
    pub async fn assign_blobs(
        &self,
        count: u64,
        code: Option<ReplicaCode>,
        ttl_ms: Option<u64>,
    ) -> Result<BlobGrant, BlobError> {
        if count == 0 || count > COUNT_MAX {
            let reason = format!("{count} is outside of 1..={COUNT_MAX}");
            return Err(BlobError::InvalidArgument { argument: "count", reason });
        }
        let code = self.control.codes().for_write(None, code);
        self.check_code(code.code)?;
        self.rows.vouch_for_date();
        let volume = match ttl_ms {
            Some(ttl_ms) if ttl_ms > TTL_MS_MAX => {
                let reason = "it is longer than 50 years; leave it out for blobs that do not expire".to_owned();
                return Err(BlobError::InvalidArgument { argument: "ttl", reason });
            }
            Some(ttl_ms) => self.control.lease_expiring_volume(code, ttl_ms).await?,
            None => self.control.lease_volume(code).await?,
        };
        let bits = row_bits(count);
        let key = self.control.next_keys(1 << bits).await?;
        let cookie = self.capabilities.cookie(volume, key, bits);
        let first = Fid { volume, key, cookie };
        let expires_s = (self.rows.now_unix_ms() + TOKEN_LIFETIME_MS) / 1000;
        Ok(BlobGrant { first, count, token: self.capabilities.token(first, expires_s) })
    }

    /// Whether a token currently allows writing and deleting this blob.
    ///
    /// # Errors
    /// `Unavailable`: this node can't decide now, because it may be missing a version of the cluster key.
    pub fn is_blob_token(&self, address: BlobAddress, token: &str) -> Result<bool, BlobError> {
        let capabilities = &self.capabilities;
        match capabilities.is_valid(address, token, self.rows.now_unix_ms()) && capabilities.is_ours(address) {
            false if capabilities.keys.may_be_outdated() => Err(keys_unknown()),
            is_valid => Ok(is_valid),
        }
    }

    /// The fid of an assigned address.
    ///
    /// # Errors
    /// `NotAssigned`; `Unavailable`: this node can't decide now, because it may be missing a version of the cluster
    /// key.
    pub(crate) fn assigned(&self, address: BlobAddress) -> Result<Fid, BlobError> {
        let capabilities = &self.capabilities;
        match address.fid().filter(|_| capabilities.is_ours(address)) {
            Some(fid) => Ok(fid),
            None if capabilities.keys.may_be_outdated() => Err(keys_unknown()),
            None => Err(BlobError::NotAssigned),
        }
    }

    /// The default replica code of this cluster, and the name of this datacenter.
    pub fn placement_defaults(&self) -> (ReplicaCode, &DatacenterName) {
        (self.control.default_code(), self.rows.region())
    }
}

fn keys_unknown() -> BlobError {
    let reason =
        "the fid or its token may use a new cluster key, which this node can't fetch from other nodes now; retry";
    BlobError::Unavailable(reason.to_owned())
}

#[cfg(test)]
mod tests {
    use meridian_sigv4::{ClusterKey, RetiredKey};

    use super::*;

    fn of_cluster(byte: u8) -> Capabilities {
        Capabilities::new(ClusterKey::new([byte; 32]).into())
    }

    fn row(count: u64) -> Fid {
        let volume = VolumeId::from_raw(0x301).unwrap();
        let first = NeedleKey(500);
        Fid { volume, key: first, cookie: of_cluster(1).cookie(volume, first, row_bits(count)) }
    }

    fn at(first: Fid, delta: u32) -> BlobAddress {
        BlobAddress { first, delta }
    }

    /// Clients store fids, so these values must never change. The expected values were computed independently of this
    /// code, with HMAC-SHA256 and the keys that `meridian_sigv4::seal` describes.
    #[test]
    fn golden_cookie_and_token() {
        assert_eq!(row(1).cookie, Cookie(0x6aab_bea3));
        let expected = "1.7d0.c8f0f4c4b5350568baf4dc5b6ce372377c43195e306e0dc8829aa4277a74c574";
        assert_eq!(of_cluster(1).token(row(1), 2_000), expected);
    }

    #[test]
    fn assigned_fid_ranges_extend_to_the_next_power_of_two() {
        for (count, reach) in [(1, 1), (2, 2), (3, 4), (5, 8), (COUNT_MAX, COUNT_MAX as u32)] {
            let first = row(count);
            assert!(of_cluster(1).is_ours(at(first, 0)) && of_cluster(1).is_ours(at(first, reach - 1)), "{count}");
            assert!(!of_cluster(1).is_ours(at(first, reach)), "{count}");
        }
        assert_eq!(at(row(4), 3).fid().map(|fid| fid.key), Some(NeedleKey(503)));
        assert_eq!(at(Fid { key: NeedleKey(u64::MAX), ..row(1) }, 1).fid(), None);
    }

    #[test]
    fn forged_fids_are_rejected() {
        let first = row(1);
        assert!(!of_cluster(2).is_ours(at(first, 0)), "the cookie of another cluster was accepted");
        let next = Fid { key: NeedleKey(501), ..first };
        assert!(!of_cluster(1).is_ours(at(next, 0)), "the cookie of another key was accepted");
        let other = Fid { volume: VolumeId::from_raw(0x401).unwrap(), ..first };
        assert!(!of_cluster(1).is_ours(at(other, 0)), "the cookie of another volume was accepted");
        assert!(!of_cluster(1).is_ours(at(Fid { cookie: Cookie(first.cookie.0 ^ 1), ..first }, 0)));
    }

    #[test]
    fn fids_outlive_their_cluster_key_and_tokens_do_not() {
        let keys = ClusterKeys::from(ClusterKey::new([1; 32]));
        let capabilities = Capabilities::new(keys.clone());
        let (old, replaced_ms) = (row(1), 1_000_000);
        let token = capabilities.token(old, 2_000_000);
        let version = |version, replaced_unix_ms| {
            let key = ClusterKey::new([version as u8 + 1; 32]);
            KeyVersion { version, key, replaced_unix_ms }
        };
        keys.replace(version(1, None), [version(0, Some(replaced_ms))], []);
        let new = Fid { cookie: capabilities.cookie(old.volume, old.key, 0), ..old };
        assert_ne!(new, old, "new cookies must use the new key version");
        assert!(capabilities.is_ours(at(old, 0)) && capabilities.is_ours(at(new, 0)));
        assert!(capabilities.is_valid(at(old, 0), &token, replaced_ms + TOKEN_LIFETIME_MS));
        assert!(!capabilities.is_valid(at(old, 0), &token, replaced_ms + TOKEN_LIFETIME_MS + 1));
        let retired = RetiredKey { version: 0, blob_ids: version(0, None).key.blob_id_key() };
        keys.replace(version(1, None), [], [retired]);
        assert!(capabilities.is_ours(at(old, 0)) && capabilities.is_ours(at(new, 0)));
        assert!(!capabilities.is_valid(at(old, 0), &token, 0), "a token of a retired key was accepted");
    }

    #[test]
    fn tokens_are_valid_for_their_fid_range_until_they_expire() {
        let (first, now) = (row(4), 1_000_000);
        let granted = of_cluster(1).token(first, 2_000);
        assert!(of_cluster(1).is_valid(at(first, 3), &granted, now));
        assert!(!of_cluster(1).is_valid(at(first, 0), &granted, 2_000_000), "an expired token was accepted");
        assert!(!of_cluster(2).is_valid(at(first, 0), &granted, now), "the token of another cluster was accepted");
        assert!(!of_cluster(1).is_valid(at(row(1), 0), &granted, now), "the token of another row was accepted");
        let later = granted.replacen("1.7d0.", "1.ffff.", 1);
        assert_ne!(later, granted);
        assert!(!of_cluster(1).is_valid(at(first, 0), &later, now), "a token with a forged expiry was accepted");
        for text in ["", "1.", "1.zz.", "2.7d0.00", &granted[..granted.len() - 1], &format!("{granted}0")] {
            assert!(!of_cluster(1).is_valid(at(first, 0), text, now), "{text:?}");
        }
    }
}
