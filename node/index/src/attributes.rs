//! The properties that a client sets on an object in addition to its bytes. Headers, metadata and tags are set with the
//! write. Tags, locks and access control can be changed individually later.
//!
//! [`Attributes`] holds the values that are set with the write, and never changes. [`Annotations`] holds the values
//! that are changed later, each with the timestamp (stamp) of its change. An annotation does not change the stamp of
//! the write, and only the stamps of the writes decide which version is current. So a change of tags in one datacenter
//! can't undo a new write of the same key in another datacenter. Within one version, the latest change of each
//! annotation wins.
//!
//! Invariants: `Annotations::join` is commutative, associative and idempotent (property test in `merge`); a merge never
//! shortens a retention date that was set in COMPLIANCE mode.

use meridian_types::Stamp;
use serde::{Deserialize, Serialize};

use crate::encryption::Encryption;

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
    /// The storage class is only returned to clients. It does not affect how the object is stored. `None` is STANDARD.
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
    /// Changed user metadata. `stored_annotations` serializes it separately, because rows of older releases do not have
    /// this field.
    #[serde(skip)]
    pub metadata: Option<Stamped<Vec<(String, String)>>>,
}

/// One change of an existing object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    Tags(Vec<(String, String)>),
    Retention(Option<Retention>),
    LegalHold(bool),
    Acl(Option<String>),
    /// Replaces the user metadata. Requires feature level 2 or higher, because older releases do not understand this
    /// change.
    Metadata(Vec<(String, String)>),
}

/// The error for a version that cannot be removed, or whose retention cannot be changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Locked;

impl Annotations {
    /// The stamps of all changes that are still in effect.
    pub fn stamps(&self) -> impl Iterator<Item = Stamp> + use<> {
        let tags = self.tags.as_ref().map(|change| change.stamp);
        let retention = self.retention.as_ref().map(|change| change.stamp);
        let legal_hold = self.legal_hold.as_ref().map(|change| change.stamp);
        let acl = self.acl.as_ref().map(|change| change.stamp);
        let metadata = self.metadata.as_ref().map(|change| change.stamp);
        [tags, retention, legal_hold, acl, metadata].into_iter().flatten()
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
        later(&mut self.acl, other.acl.as_ref());
        later(&mut self.metadata, other.metadata.as_ref());
        self.compliance_until_unix_ms = self.compliance_until_unix_ms.max(other.compliance_until_unix_ms);
    }

    pub(crate) fn set(&mut self, stamp: Stamp, change: Change) {
        match change {
            Change::Tags(value) => self.tags = Some(Stamped { stamp, value }),
            Change::LegalHold(value) => self.legal_hold = Some(Stamped { stamp, value }),
            Change::Acl(value) => self.acl = Some(Stamped { stamp, value }),
            Change::Metadata(value) => self.metadata = Some(Stamped { stamp, value }),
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
    /// These attributes, updated with the changes since the write.
    pub fn annotated(mut self, annotations: Option<&Annotations>) -> Attributes {
        let Some(annotations) = annotations else { return self };
        if let Some(tags) = &annotations.tags {
            self.tags.clone_from(&tags.value);
        }
        if let Some(metadata) = &annotations.metadata {
            self.user_metadata.clone_from(&metadata.value);
        }
        if let Some(acl) = &annotations.acl {
            self.acl.clone_from(&acl.value);
        }
        if let Some(legal_hold) = &annotations.legal_hold {
            self.legal_hold = Some(legal_hold.value);
        }
        self.retention = effective_retention(self.retention, Some(annotations));
        self
    }
}

/// The effective retention. A retention that was set after the write replaces the retention in `written`. A concurrent
/// change cannot shorten a COMPLIANCE date.
fn effective_retention(written: Option<Retention>, annotations: Option<&Annotations>) -> Option<Retention> {
    let floor = annotations.map_or(0, |annotations| annotations.compliance_until_unix_ms);
    let set = annotations.and_then(|annotations| annotations.retention.as_ref());
    let retention = set.map_or(written, |set| set.value);
    if floor > retention.map_or(0, |retention| retention.until_unix_ms) {
        return Some(Retention { mode: RetentionMode::Compliance, until_unix_ms: floor });
    }
    retention
}

/// Whether a version with these attributes may be removed at the given time.
///
/// # Errors
/// `Locked` under a legal hold or a retention that has not expired.
pub(crate) fn check_removal(attributes: &Attributes, now_unix_ms: u64, bypass_governance: bool) -> Result<(), Locked> {
    if attributes.legal_hold == Some(true) {
        return Err(Locked);
    }
    match attributes.retention {
        Some(Retention { until_unix_ms, .. }) if until_unix_ms <= now_unix_ms => Ok(()),
        Some(Retention { mode: RetentionMode::Governance, .. }) if bypass_governance => Ok(()),
        Some(_) => Err(Locked),
        None => Ok(()),
    }
}

/// Whether a retention may replace another at the given time. A retention may always be extended in the same mode.
///
/// # Errors
/// `Locked` if the change shortens or removes an unexpired retention, or changes its mode. `bypass_governance` permits
/// such changes of a GOVERNANCE retention.
pub(crate) fn check_retention_change(
    existing: Option<Retention>,
    new: Option<Retention>,
    now_unix_ms: u64,
    bypass_governance: bool,
) -> Result<(), Locked> {
    let Some(existing) = existing.filter(|existing| existing.until_unix_ms > now_unix_ms) else { return Ok(()) };
    let extends = new.is_some_and(|new| new.mode == existing.mode && new.until_unix_ms >= existing.until_unix_ms);
    match existing.mode {
        _ if extends => Ok(()),
        RetentionMode::Governance if bypass_governance => Ok(()),
        RetentionMode::Governance | RetentionMode::Compliance => Err(Locked),
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Annotations, Attributes, Change, Locked, Retention, RetentionMode, check_removal, check_retention_change,
    };
    use crate::testing::stamp;

    fn retention(mode: RetentionMode, until_unix_ms: u64) -> Option<Retention> {
        Some(Retention { mode, until_unix_ms })
    }

    #[test]
    fn retention_is_enforced_until_its_date_and_governance_can_be_bypassed() {
        let locked = |retention, on| Attributes { retention, legal_hold: Some(on), ..Attributes::default() };
        let governance = locked(retention(RetentionMode::Governance, 10), false);
        let compliance = locked(retention(RetentionMode::Compliance, 10), false);
        assert_eq!(check_removal(&governance, 9, false), Err(Locked));
        assert_eq!(check_removal(&governance, 9, true), Ok(()));
        assert_eq!(check_removal(&governance, 10, false), Ok(()));
        assert_eq!(check_removal(&compliance, 9, true), Err(Locked));
        assert_eq!(check_removal(&compliance, 10, false), Ok(()));
        assert_eq!(check_removal(&locked(None, true), 99, true), Err(Locked));
        assert_eq!(check_removal(&locked(None, false), 0, false), Ok(()));
    }

    #[test]
    fn retention_can_be_extended_but_not_weakened() {
        use RetentionMode::{Compliance, Governance};
        let change = |existing, new, bypass| check_retention_change(existing, new, 5, bypass);
        assert_eq!(change(None, retention(Compliance, 9), false), Ok(()));
        assert_eq!(change(retention(Compliance, 5), None, false), Ok(()), "the retention has expired");
        for mode in [Governance, Compliance] {
            assert_eq!(change(retention(mode, 9), retention(mode, 10), false), Ok(()));
            assert_eq!(change(retention(mode, 9), retention(mode, 8), false), Err(Locked));
            assert_eq!(change(retention(mode, 9), None, false), Err(Locked));
            assert_eq!(change(retention(mode, 9), retention(mode, 8), true).is_ok(), mode == Governance);
        }
        assert_eq!(change(retention(Compliance, 9), retention(Governance, 20), true), Err(Locked));
        assert_eq!(change(retention(Governance, 9), retention(Compliance, 20), false), Err(Locked));
    }

    #[test]
    fn concurrent_changes_do_not_shorten_compliance_retention() {
        let (mut long, mut short) = (Annotations::default(), Annotations::default());
        long.set(stamp(5, 1), Change::Retention(retention(RetentionMode::Compliance, 100)));
        short.set(stamp(6, 2), Change::Retention(retention(RetentionMode::Compliance, 50)));
        long.join(&short);
        assert_eq!(Attributes::default().annotated(Some(&long)).retention, retention(RetentionMode::Compliance, 100));
        short.set(stamp(7, 2), Change::Retention(retention(RetentionMode::Governance, 200)));
        long.join(&short);
        assert_eq!(Attributes::default().annotated(Some(&long)).retention, retention(RetentionMode::Governance, 200));
    }
}
