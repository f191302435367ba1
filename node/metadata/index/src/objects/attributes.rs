//! The properties that a client sets on an object in addition to its bytes. Headers, metadata and tags are set with the
//! write. Tags, locks and access control can be changed individually later.
//!
//! [`Attributes`] holds the values that are set with the write, and never changes. [`Annotations`] holds the values
//! that are changed later, each with the timestamp (stamp) of its change. An annotation does not change the stamp of
//! the write, and only the stamps of the writes decide which version is current. So a change of tags in one datacenter
//! can't undo a new write of the same key in another datacenter. Within one version, the latest change of each
//! annotation wins. Locks are the exception: a change replaces only the locks that it has seen (see `locks`).
//!
//! Invariants: `Annotations::join` is commutative, associative and idempotent (property test in `merge`); a merge never
//! shortens a retention date that was set in COMPLIANCE mode.

use meridian_types::Stamp;
use serde::{Deserialize, Serialize};

use crate::objects::encryption::Encryption;
use crate::objects::locks::{Guards, Locks};
use crate::objects::transition::Transition;

/// Headers, user metadata and tags, returned to clients unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    pub content_type: Option<String>,
    pub cache_control: Option<String>,
    pub content_disposition: Option<String>,
    pub content_encoding: Option<String>,
    pub content_language: Option<String>,
    pub expires: Option<String>,
    pub user_metadata: Vec<(String, String)>,
    pub tags: Vec<(String, String)>,
    pub website_redirect: Option<String>,
    /// The storage class that clients see. A name without a `ClassRow` is only a label. `None` is STANDARD.
    pub storage_class: Option<String>,
    /// The account that wrote the object, if that is not the bucket's owner.
    pub owner: Option<String>,
    /// The ACL, in the text format of the S3 gateway. `None` means the ACL `private`.
    pub acl: Option<String>,
    pub retention: Option<Retention>,
    /// `None`: never set.
    pub legal_hold: Option<bool>,
    /// `None`: not encrypted.
    pub encryption: Option<Box<Encryption>>,
}

/// The strictness of a retention (S3 Object Lock). Discriminants are on disk: never reuse one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetentionMode {
    /// Callers with the bypass permission may shorten or ignore the retention.
    Governance,
    /// The retention can never be shortened.
    Compliance,
}

/// The date until which a version may not be deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    pub mode: RetentionMode,
    /// Milliseconds since the Unix epoch.
    pub until_unix_ms: u64,
}

/// A value with the stamp of the change that set it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamped<T> {
    pub stamp: Stamp,
    pub value: T,
}

/// The attributes that were changed after the write. A field is `None` if the value that was set with the write still
/// applies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Annotations {
    pub tags: Option<Stamped<Vec<(String, String)>>>,
    pub retention: Option<Stamped<Option<Retention>>>,
    pub legal_hold: Option<Stamped<bool>>,
    pub acl: Option<Stamped<Option<String>>>,
    /// The furthest retention date that was ever set in COMPLIANCE mode. It applies regardless of `retention`.
    pub compliance_until_unix_ms: u64,
    /// Changed user metadata.
    pub metadata: Option<Stamped<Vec<(String, String)>>>,
    /// Which datacenters have set locks, including the locks of the write itself.
    pub guards: Guards,
    /// The value of `metadata` that the first added lock has seen, with the stamp of that lock. It applies instead of
    /// `metadata`, which a datacenter that did not know of the lock may have changed.
    pub locked_metadata: Option<Stamped<Option<UserMetadata>>>,
    /// No client has made this change, so `stamps` omits it. So does `join`, because it is merged together with the
    /// chunks (`ObjectVersion::adopt_list`).
    pub transition: Option<Transition>,
    /// Set in a cloud drive, if the remote has this version.
    pub remote: Option<Stamped<RemoteCopy>>,
    /// See `ObjectBody::shares_chunks`. It is set with the write and never changes.
    pub shares_chunks: bool,
    /// The data key, sealed under a later cluster key. `ObjectBody::adopt_sealed_key` copies it to the attributes.
    pub sealed_key: Option<Stamped<Vec<u8>>>,
}

/// Names and values.
pub(crate) type UserMetadata = Vec<(String, String)>;

/// One change of an existing object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    Tags(Vec<(String, String)>),
    Retention(Option<Retention>),
    LegalHold(bool),
    Acl(Option<String>),
    /// Replaces the user metadata.
    Metadata(Vec<(String, String)>),
    /// The same data key, sealed again. Only nodes make this change.
    SealedKey(Vec<u8>),
}

impl Annotations {
    /// The stamps of all changes that are still in effect.
    pub fn stamps(&self) -> impl Iterator<Item = Stamp> + use<> {
        let tags = self.tags.as_ref().map(|change| change.stamp);
        let retention = self.retention.as_ref().map(|change| change.stamp);
        let legal_hold = self.legal_hold.as_ref().map(|change| change.stamp);
        let acl = self.acl.as_ref().map(|change| change.stamp);
        let metadata = self.metadata.as_ref().map(|change| change.stamp);
        [tags, retention, legal_hold, acl, metadata]
            .into_iter()
            .flatten()
            .chain(self.remote.as_ref().map(|it| it.stamp))
            .chain(self.sealed_key.as_ref().map(|it| it.stamp))
    }

    /// Merges `other` into these annotations. For each annotation, the change with the later stamp wins.
    pub(crate) fn join(&mut self, other: &Annotations) {
        fn later<T: Clone>(own: &mut Option<Stamped<T>>, other: Option<&Stamped<T>>) {
            if let Some(other) = other
                && own.as_ref().is_none_or(|own| own.stamp < other.stamp)
            {
                *own = Some(other.clone());
            }
        }
        later(&mut self.tags, other.tags.as_ref());
        later(&mut self.retention, other.retention.as_ref());
        later(&mut self.legal_hold, other.legal_hold.as_ref());
        later(&mut self.remote, other.remote.as_ref());
        later(&mut self.acl, other.acl.as_ref());
        later(&mut self.sealed_key, other.sealed_key.as_ref());
        later(&mut self.metadata, other.metadata.as_ref());
        if let Some(theirs) = &other.locked_metadata
            && self.locked_metadata.as_ref().is_none_or(|own| own.stamp > theirs.stamp)
        {
            self.locked_metadata = Some(theirs.clone());
        }
        self.guards.join(&other.guards);
        self.shares_chunks |= other.shares_chunks;
        self.compliance_until_unix_ms = self.compliance_until_unix_ms.max(other.compliance_until_unix_ms);
    }

    /// Records that a lock with this stamp protects the current user metadata, unless an earlier lock does.
    pub(crate) fn lock_metadata(&mut self, stamp: Stamp) {
        let value = self.metadata.as_ref().map(|changed| changed.value.clone());
        self.locked_metadata.get_or_insert(Stamped { stamp, value });
    }

    pub(crate) fn set(&mut self, stamp: Stamp, change: Change) {
        match change {
            Change::Tags(value) => self.tags = Some(Stamped { stamp, value }),
            Change::LegalHold(value) => self.legal_hold = Some(Stamped { stamp, value }),
            Change::Acl(value) => self.acl = Some(Stamped { stamp, value }),
            Change::Metadata(value) => self.metadata = Some(Stamped { stamp, value }),
            Change::SealedKey(value) => self.sealed_key = Some(Stamped { stamp, value }),
            Change::Retention(value) => {
                if let Some(Retention { mode: RetentionMode::Compliance, until_unix_ms }) = value {
                    self.compliance_until_unix_ms = self.compliance_until_unix_ms.max(until_unix_ms);
                }
                self.retention = Some(Stamped { stamp, value });
            }
        }
    }
}

impl Attributes {
    /// These attributes, updated with the changes since the write. The retention is the one that applied at its last
    /// change; `ObjectBody::retention_at` also considers that a COMPLIANCE retention may have ended since.
    pub fn annotated(mut self, annotations: Option<&Annotations>) -> Attributes {
        let Some(annotations) = annotations else { return self };
        if let Some(tags) = &annotations.tags {
            self.tags.clone_from(&tags.value);
        }
        let metadata = match &annotations.locked_metadata {
            Some(locked) => locked.value.as_ref(),
            None => annotations.metadata.as_ref().map(|changed| &changed.value),
        };
        if let Some(metadata) = metadata {
            self.user_metadata.clone_from(metadata);
        }
        if let Some(acl) = &annotations.acl {
            self.acl.clone_from(&acl.value);
        }
        if let Some(moved) = &annotations.transition {
            self.storage_class.clone_from(&moved.class);
        }
        let locks = Locks::of(&self, Some(annotations));
        if annotations.legal_hold.is_some() {
            self.legal_hold = Some(locks.is_held);
        }
        if let Some(changed) = &annotations.retention {
            self.retention = locks.retention(changed.stamp.timestamp.unix_ms());
        }
        self
    }
}

/// The object in the remote bucket that has the bytes of a version.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteCopy {
    /// The remote's ETag, without quotes.
    pub etag: String,
    /// For a write of a client: when the remote has stored it, by the remote's clock, in milliseconds since 1970.
    pub written_ms: Option<u64>,
    /// The CRC-32C of each MiB. Empty if the bytes were never here, or if there are too many.
    pub sums: Vec<u32>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::attributes::RemoteCopy;
    use crate::testing::{origin_at, stamp};

    #[test]
    fn annotations_have_fixed_bytes() {
        assert_eq!(postcard::to_allocvec(&Annotations::default()).unwrap(), [0; 12]);
        let at = stamp(5, 1);
        let mut all = Annotations {
            transition: Some(Transition { stamp: at, class: Some("C".to_owned()), first_fids: Vec::new() }),
            remote: Some(Stamped { stamp: at, value: RemoteCopy::default() }),
            shares_chunks: true,
            ..Annotations::default()
        };
        let pairs = vec![("k".to_owned(), "v".to_owned())];
        let retention = Change::Retention(Some(Retention { mode: RetentionMode::Compliance, until_unix_ms: 9 }));
        let changes = [Change::Tags(pairs.clone()), retention, Change::LegalHold(false), Change::Acl(None)];
        for change in changes.into_iter().chain([Change::Metadata(pairs), Change::SealedKey(vec![7])]) {
            all.guards.record(at, origin_at(7), &change);
            all.set(at, change);
        }
        all.lock_metadata(at);
        let bytes = postcard::to_allocvec(&all).unwrap();
        // One text for each field.
        let golden = [
            "01050101016b0176",
            "010501010109",
            "01050100",
            "01050100",
            "09",
            "01050101016b0176",
            "010501000709000100000000",
            "0105010101016b0176",
            "01050101014300",
            "010501000000",
            "01",
            "0105010107",
        ]
        .concat();
        assert_eq!(hex::encode(&bytes), golden);
        assert_eq!(postcard::from_bytes::<Annotations>(&bytes).unwrap(), all);
    }
}
