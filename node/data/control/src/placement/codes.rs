//! Which replica code new bytes get, and which one an existing volume should have now (docs/design/classes.md). Writes,
//! repair, conversions and health all ask here. It does no I/O.
//!
//! Invariants:
//! - A volume with a code that a bucket or a request has named does not follow the default (`named-codes-stay`).
//! - No volume is asked to change while this node does not know the classes and the datacenters.

use std::sync::Arc;

use meridian_index::{ClassList, ClassRow};
use meridian_topology::auto_code;
use meridian_types::{CodeChoice, FeatureLevel, ReplicaCode, WriteCode};

use crate::state::cluster_map::{MapNode, NodeState, awaits_successor};
use crate::state::records::VolumeRecord;

/// The default code in a node's configuration. It holds until the standard class gets one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ConfiguredCode {
    #[default]
    Auto,
    Named(ReplicaCode),
    /// Digits as release 0.1.0 has written them, which do not say who chose them. If every founding datacenter has got
    /// a copy, so do those that join. If the other two digits `are_chosen` by `init` too, the code becomes `auto`.
    Unmarked {
        code: ReplicaCode,
        are_chosen: bool,
    },
}

/// What decides the codes, at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Codes {
    configured: ConfiguredCode,
    /// `None` while the node starts.
    classes: Option<Arc<ClassList>>,
    /// The code of the standard class.
    standard: CodeChoice,
    /// Whether a further datacenter would raise `standard`, although it is not `auto`.
    is_growing: bool,
    auto: ReplicaCode,
    /// What `auto` will be when the nodes run that have been added.
    awaited: ReplicaCode,
}

/// The cluster, as far as it matters for the codes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Shape<'a> {
    /// The other datacenters that keep copies.
    pub(crate) keepers: usize,
    /// The datacenters with which the cluster began. It is 0 while the node starts.
    pub(crate) founders: usize,
    /// The nodes of this datacenter.
    pub(crate) nodes: &'a [MapNode],
    pub(crate) level: FeatureLevel,
}

/// The copies that a volume should have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WantedCopies {
    pub code: ReplicaCode,
    /// The replicas may be in any racks, because the code is `auto`.
    pub ignores_racks: bool,
}

impl Codes {
    pub(crate) fn new(configured: ConfiguredCode, classes: Option<Arc<ClassList>>, shape: Shape<'_>) -> Self {
        let auto_for = |states: &[NodeState]| {
            let nodes = shape.nodes.iter().filter(|node| states.contains(&node.state));
            auto_code(shape.keepers, nodes.map(|node| node.addresses.info.rack.as_str()))
        };
        let auto = match awaits_successor(shape.nodes) {
            true => auto_for(&[NodeState::Member, NodeState::Leaving]),
            false => auto_for(&[NodeState::Member]),
        };
        let of_row = classes.as_ref().and_then(|it| it.of(ReplicaCode::NONE)?.settings.choice());
        let is_everywhere =
            |code: ReplicaCode| (1..=usize::from(code.other_datacenters()) + 1).contains(&shape.founders);
        let (standard, is_growing) = match (of_row, configured) {
            (Some(choice), _) => (choice, false),
            (None, ConfiguredCode::Auto) => (CodeChoice::Auto, false),
            (None, ConfiguredCode::Unmarked { code, are_chosen }) if is_everywhere(code) => {
                let grown = code.with_other_datacenters(code.other_datacenters().max(auto.other_datacenters()));
                // A node of 0.1.0 that leads the control group would remove the further replicas again.
                let is_auto = are_chosen && shape.level > FeatureLevel::FIRST;
                (if is_auto { CodeChoice::Auto } else { CodeChoice::Named(grown) }, !is_auto)
            }
            (None, ConfiguredCode::Named(code) | ConfiguredCode::Unmarked { code, .. }) => {
                (CodeChoice::Named(code), false)
            }
        };
        let classes = classes.filter(|_| shape.founders > 0 || matches!(configured, ConfiguredCode::Named(_)));
        let awaited = auto_for(&[NodeState::Member, NodeState::Joining]);
        Self { configured, classes, standard, is_growing, auto, awaited }
    }

    /// Before anything is known.
    pub(crate) fn unknown() -> Self {
        Self::new(ConfiguredCode::Auto, None, Shape::default())
    }

    /// The setting of the standard class.
    pub fn standard(&self) -> CodeChoice {
        self.standard
    }

    /// The present digits of a setting.
    pub fn digits(&self, choice: CodeChoice) -> ReplicaCode {
        choice.named().unwrap_or(self.auto)
    }

    /// The code of the class, or else the one that the bucket or the request has `named`, or else the standard one.
    /// The datacenters of a class set the first digit.
    pub fn for_write(&self, class: Option<&ClassRow>, named: Option<ReplicaCode>) -> WriteCode {
        let own = class.and_then(own_choice);
        let code = self.digits(own.or(named.map(CodeChoice::Named)).unwrap_or(self.standard));
        let others = class.and_then(|row| row.settings.datacenters.len().checked_sub(1));
        let code = others.map_or(code, |others| code.with_other_datacenters(others as u8));
        WriteCode { code: code.with_class(class.and_then(ClassRow::id)), is_default: own.is_some() || named.is_none() }
    }

    /// The code that a write would get now, which has got `code` when it began.
    pub(crate) fn renewed(&self, code: WriteCode) -> WriteCode {
        match self.is_known(code.code) {
            true => self.for_write(self.class_of(code.code), (!code.is_default).then_some(code.code)),
            false => code,
        }
    }

    /// Whether this node knows all that decides about the volumes with this code.
    pub fn is_known(&self, code: ReplicaCode) -> bool {
        self.classes.is_some() && (code.class().is_none() || self.class_of(code).is_some())
    }

    /// Whether the replicas of a new volume may be in any racks.
    pub(crate) fn ignores_racks(&self, code: WriteCode) -> bool {
        code.is_default && code.code.other_racks() == 0 && self.default_of(code.code) == CodeChoice::Auto
    }

    /// The copies that a volume should have. Its mirrors are planned by `Mirroring::mirror_plan`.
    pub fn wanted(&self, record: &VolumeRecord) -> WantedCopies {
        let followed = self.followed(record);
        let code = match followed {
            // A node that replaces another one takes its replica, which must stay until then.
            Some(CodeChoice::Auto) if !record.secondaries.is_empty() && self.auto.local_copies() == 1 => self.awaited,
            Some(choice) => self.digits(choice),
            None => record.code,
        };
        let code = code.with_class(record.code.class()).at_least(record.least_code.unwrap_or_default());
        let is_pair = code.local() == ReplicaCode::TWO_NODES;
        WantedCopies { code, ignores_racks: is_pair && followed == Some(CodeChoice::Auto) }
    }

    pub fn follows_auto(&self, record: &VolumeRecord) -> bool {
        self.followed(record) == Some(CodeChoice::Auto)
    }

    /// Whether a volume changes with the code of its class.
    pub fn follows_default(&self, record: &VolumeRecord) -> bool {
        self.followed(record).is_some()
    }

    /// The part of its code that a volume keeps when the datacenter shrinks.
    pub(crate) fn named_part(&self, record: &VolumeRecord) -> ReplicaCode {
        if self.follows_auto(record) { record.least_code.unwrap_or_default() } else { self.wanted(record).code }
    }

    /// The number of mirrors that a volume should have, and whether a further datacenter would raise it.
    pub(crate) fn mirrors(&self, record: &VolumeRecord) -> (u8, bool) {
        let named = self.named_part(record).other_datacenters();
        let present = if self.follows_auto(record) { named } else { named.max(record.code.other_datacenters()) };
        let (default, grows) = if record.is_default { self.default_mirrors(record.code) } else { (0, false) };
        (present.max(if self.follows_auto(record) { self.auto.other_datacenters() } else { default }), grows)
    }

    /// The number of mirrors that the class of `code` has by default, and whether a further datacenter would raise it.
    pub(crate) fn default_mirrors(&self, code: ReplicaCode) -> (u8, bool) {
        let own = self.class_of(code).and_then(own_choice);
        let mirrors = self.digits(self.default_of(code)).other_datacenters();
        let grows = self.default_of(code) == CodeChoice::Auto || (own.is_none() && self.is_growing);
        (mirrors, grows && mirrors < ReplicaCode::DIGIT_MAX)
    }

    /// The setting whose changes apply to a volume.
    fn followed(&self, record: &VolumeRecord) -> Option<CodeChoice> {
        // Without `least_code`, the volume is from release 0.1.0 or was rebuilt from a mirror. `is_default` then says
        // nothing about its local digits.
        let had_default_digits = match self.configured {
            ConfiguredCode::Auto => record.code.local_copies() <= 2,
            ConfiguredCode::Named(code) | ConfiguredCode::Unmarked { code, .. } => code.local() == record.code.local(),
        };
        let is_default = record.is_default && (record.least_code.is_some() || had_default_digits);
        let choice = self.class_of(record.code).and_then(own_choice).or(is_default.then_some(self.standard));
        choice.filter(|_| self.is_known(record.code))
    }

    fn default_of(&self, code: ReplicaCode) -> CodeChoice {
        self.class_of(code).and_then(own_choice).unwrap_or(self.standard)
    }

    /// `None` for the standard class.
    fn class_of(&self, code: ReplicaCode) -> Option<&ClassRow> {
        code.class().and_then(|_| self.classes.as_ref()?.of(code))
    }
}

/// The setting of a class that takes the place of a bucket's. That of the standard class does not.
fn own_choice(class: &ClassRow) -> Option<CodeChoice> {
    class.settings.choice().filter(|_| class.id().is_some())
}

#[cfg(test)]
mod tests;
