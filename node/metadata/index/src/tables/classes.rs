//! The rows of storage classes in the catalog (docs/design/classes.md).
//!
//! Invariants: a row is never removed, because volumes refer to it. Concurrent changes of a class all take effect,
//! unless they change the same setting. A merge never takes a datacenter away that a change has added.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::encoding::FieldSince;
use meridian_types::{ClassId, CodeChoice, DatacenterId, FeatureLevel, LayoutRule, ReplicaCode, Stamp, Timestamp};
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
    pub changes: ClassChanges,
}

/// When the parts of a class were set. `None` for a default of the standard class.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClassChanges {
    created: Option<Stamp>,
    /// When each datacenter was last added or removed.
    datacenters: BTreeMap<DatacenterId, Stamp>,
    disk_type: Option<Stamp>,
    compression: Option<Stamp>,
    layouts: Option<Stamp>,
    /// The last change of each datacenter that has made one.
    last: BTreeMap<DatacenterId, Timestamp>,
    /// When the copies inside a datacenter were last changed.
    #[serde(with = "FieldSince::<2>")]
    local_copies: Option<Stamp>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClassSettings {
    /// Read it with `choice`. With `is_auto`, only the first digit of an earlier code remains, for merges.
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
    #[serde(with = "FieldSince::<2>")]
    pub is_auto: bool,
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
    /// The replica code. `None`: that of the bucket, or for the standard class that of the configuration.
    pub fn choice(&self) -> Option<CodeChoice> {
        if self.is_auto { Some(CodeChoice::Auto) } else { self.code.map(CodeChoice::Named) }
    }

    pub fn choose(&mut self, choice: CodeChoice) {
        let first_digit = self.code.map(|code| ReplicaCode::NONE.with_other_datacenters(code.other_datacenters()));
        self.code = choice.named().or(first_digit);
        self.is_auto = choice == CodeChoice::Auto;
    }

    /// The part of the code that the later of two changes decides.
    fn local_copies(&self) -> (bool, Option<ReplicaCode>) {
        (self.is_auto, self.code.filter(|_| !self.is_auto).map(ReplicaCode::local))
    }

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
    /// The row after a change to `settings`, by a caller that has read the settings `seen`.
    pub(crate) fn changed(
        (name, known): (String, Option<Self>),
        seen: Option<&ClassSettings>,
        settings: ClassSettings,
        stamp: Stamp,
        level: FeatureLevel,
    ) -> Result<Self, RowRefusal> {
        if !is_class_name(&name) {
            return Err(RowRefusal::Malformed);
        }
        if known.as_ref().map(|known| &known.settings) != seen {
            return Err(RowRefusal::Changed);
        }
        let is_new = known.is_none() && name != STANDARD_CLASS;
        let (before, mut changes) = known.map(|known| (known.settings, known.changes)).unwrap_or_default();
        for (changed, differs) in [
            (&mut changes.created, false),
            (&mut changes.disk_type, before.disk_type != settings.disk_type),
            (&mut changes.compression, before.compression != settings.compression),
            (&mut changes.layouts, before.layouts != settings.layouts),
        ] {
            if is_new || differs {
                *changed = Some(stamp);
            }
        }
        if !is_new && level > FeatureLevel::FIRST && before.local_copies() != settings.local_copies() {
            changes.local_copies = Some(stamp);
        }
        changes
            .datacenters
            .extend(before.datacenters.symmetric_difference(&settings.datacenters).map(|id| (*id, stamp)));
        changes.last.insert(stamp.datacenter, stamp.timestamp);
        Ok(Self { name, settings, changes })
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
        self.stamps().into_iter().max().expect("a valid row has a change")
    }

    fn stamps(&self) -> Vec<Stamp> {
        self.changes.last.iter().map(|(by, at)| Stamp::new(*at, *by)).collect()
    }

    fn merged(&self, incoming: &Self) -> Self {
        let later = |stamp: &dyn Fn(&ClassChanges) -> Option<Stamp>| {
            if stamp(&self.changes) <= stamp(&incoming.changes) { incoming } else { self }
        };
        // Two classes that were created with one name may have copies that can't be combined. The later one decides.
        let mut row = later(&|it| it.created).clone();
        if self.changes.created == incoming.changes.created {
            let last = std::cmp::max_by_key(self, incoming, |it| (it.changes.local_copies, it.settings.local_copies()));
            let codes = [self.settings.code, incoming.settings.code].into_iter().flatten();
            let mirrors = codes.map(ReplicaCode::other_datacenters).max();
            row.settings.code = mirrors.map(|it| last.settings.code.unwrap_or_default().with_other_datacenters(it));
            row.settings.is_auto = last.settings.is_auto;
            row.changes.local_copies = last.changes.local_copies;
            for id in self.changes.datacenters.keys() {
                let last = later(&|it| it.datacenters.get(id).copied());
                row.changes.datacenters.insert(*id, last.changes.datacenters[id]);
                row.settings.datacenters.remove(id);
                row.settings.datacenters.extend(last.settings.datacenters.get(id));
            }
        }
        let last = later(&|it| it.disk_type);
        (row.settings.disk_type, row.changes.disk_type) = (last.settings.disk_type.clone(), last.changes.disk_type);
        let last = later(&|it| it.compression);
        (row.settings.compression, row.changes.compression) = (last.settings.compression, last.changes.compression);
        let last = later(&|it| it.layouts);
        (row.settings.layouts, row.changes.layouts) = (last.settings.layouts.clone(), last.changes.layouts);
        row.settings.remotes_since_ms.clone_from(&last.settings.remotes_since_ms);
        for (by, at) in self.changes.last.iter().chain(&incoming.changes.last) {
            row.changes.last.entry(*by).and_modify(|known| *known = (*known).max(*at)).or_insert(*at);
        }
        row
    }

    fn is_valid(&self) -> bool {
        is_class_name(&self.name) && !self.changes.last.is_empty()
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

row!(ClassRow, ClassRow);
