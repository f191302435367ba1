//! The rows of storage classes in the catalog (docs/design/classes.md).
//!
//! Invariants: a row is never removed, because volumes refer to it. Of two rows of one class, the later one wins.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{ClassId, DatacenterId, LayoutRule, ReplicaCode, Stamp};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::keys;
use crate::kv::KvRead;
use crate::record::row;
use crate::tables::table::{RowRefusal, Table};

/// The class of data for which no other is named. It exists without a row.
pub const STANDARD_CLASS: &str = "STANDARD";
/// The maximum length of the name of a class, in bytes.
const NAME_LENGTH_MAX: usize = 32;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClassRow {
    pub name: String,
    pub settings: ClassSettings,
    pub updated: Stamp,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClassSettings {
    /// `None`: the code of the bucket.
    pub code: Option<ReplicaCode>,
    /// Unless it is empty, each of these datacenters stores the bytes, and no other does (class-names-datacenters).
    pub datacenters: BTreeSet<DatacenterId>,
    /// `None`: any disk.
    pub disk_type: Option<String>,
    pub compression: Compression,
    /// How sealed volumes are stored, by age. Without a rule, they stay whole files.
    pub layouts: Vec<LayoutRule>,
    /// Since when `layouts` has named each of its remotes, in milliseconds since the Unix epoch.
    pub remotes_since_ms: BTreeMap<String, u64>,
}

/// Which objects are compressed, if their content shrinks. Discriminants are on disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Compression {
    Off,
    #[default]
    Unencrypted,
    All,
}

impl ClassSettings {
    /// The remotes that get no protected bytes yet, each with the time at which that ends (`protected-bytes-wait`).
    pub fn new_remotes(&self, now_ms: u64, wait_ms: u64) -> impl Iterator<Item = (&str, u64)> {
        let ends =
            self.remotes_since_ms.iter().map(move |(name, since)| (name.as_str(), since.saturating_add(wait_ms)));
        ends.filter(move |(_, end_ms)| wait_ms > 0 && *end_ms > now_ms)
    }

    /// Whether a datacenter may store bytes of this class.
    pub fn allows(&self, datacenter: DatacenterId) -> bool {
        self.datacenters.is_empty() || self.datacenters.contains(&datacenter)
    }
}

impl ClassRow {
    /// Checks that this row may replace `known`, which the caller has seen with the stamp `seen`.
    pub(crate) fn replacing(self, known: Option<Self>, seen: Option<Stamp>) -> Result<Self, RowRefusal> {
        if !self.is_valid() {
            return Err(RowRefusal::Malformed);
        }
        if known.map(|known| known.updated) == seen { Ok(self) } else { Err(RowRefusal::Changed) }
    }

    /// What the volumes of the class are marked with.
    pub fn id(&self) -> Option<ClassId> {
        (self.name != STANDARD_CLASS).then(|| ClassId::derive(&self.name))
    }
}

impl Table for ClassRow {
    const PREFIX: &'static [u8] = keys::CLASSES;
    const NAME: &'static str = "class";
    const NOUN: &'static str = "storage class";

    fn name(&self) -> &str {
        &self.name
    }

    fn updated(&self) -> Stamp {
        self.updated
    }

    fn is_valid(&self) -> bool {
        is_class_name(&self.name)
    }
}

/// All classes that have a row, sorted by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClassList(pub Vec<ClassRow>);

impl ClassList {
    /// # Errors
    /// `IndexError` when the store fails or a row is damaged.
    pub fn read(kv: &dyn KvRead) -> Result<Self, IndexError> {
        ClassRow::all(kv).map(Self)
    }

    pub fn named(&self, name: &str) -> Option<&ClassRow> {
        self.0.iter().find(|row| row.name == name)
    }

    /// The class of a volume.
    pub fn of(&self, code: ReplicaCode) -> Option<&ClassRow> {
        self.0.iter().find(|row| row.id() == code.class())
    }

    /// Whether a datacenter may get a copy of a volume. It may not while the volume's class has not arrived here.
    pub fn allows(&self, code: ReplicaCode, datacenter: DatacenterId) -> bool {
        code.class().is_none() || self.of(code).is_some_and(|row| row.settings.allows(datacenter))
    }
}

/// Whether `name` can name a class: up to 32 letters, digits, `-` and `_`.
pub fn is_class_name(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    (1..=NAME_LENGTH_MAX).contains(&name.len()) && name.bytes().all(is_plain)
}

row!(ClassRow, ClassRow, 1);
