//! Decides into which layout a sealed volume is converted next (docs/design/erasure-codes.md). It does no I/O.
//!
//! Invariants: only a volume's owner chooses a code across datacenters or a remote (owner-chooses-datacenters). Any
//! holder may return to whole files, because that drops nothing before all holders have them.

use meridian_types::{Coding, DatacenterId, Layout, LayoutRule, Planted, Ratio, ReplicaCode, Scope};

use crate::coding::{SegmentNodes, Tolerance, default_ratio, ratio_across, spread};

/// A volume keeps its layout although it seems so much too young for it, because a clock may have been set back.
const AGE_TOLERANCE_MS: u64 = 3600 * 1000;

/// A sealed volume, as the node with its primary replica or its mirror sees it.
#[derive(Debug, Clone)]
pub struct ConvertedVolume<'a> {
    pub code: ReplicaCode,
    /// The datacenter that decides.
    pub own: DatacenterId,
    /// At the owner: the datacenters with a mirror, and their numbers of nodes. `None` for a mirror.
    pub mirrors: Option<Vec<(DatacenterId, usize)>>,
    /// The rules of its class, by age. `None` if the class is not known here.
    pub rules: Option<&'a [LayoutRule]>,
    /// The age of its newest needle.
    pub age_ms: u64,
    pub live_bytes: u64,
    /// A volume with fewer live bytes stays in its files.
    pub coded_bytes_min: u64,
    /// Its newest layout, if it has one.
    pub layout: Option<&'a Layout>,
    /// No conversion is in progress.
    pub is_settled: bool,
    /// The layout has lost a datacenter, or more segments than it has parity.
    pub is_broken: bool,
    /// Compaction is wanted whatever share is deleted.
    pub is_forced: bool,
    /// Its owner is forgotten, and the file here is complete.
    pub is_inherited: bool,
    /// A node of this datacenter is being added or replaced (passing-states-change-nothing).
    pub are_members_changing: bool,
}

/// What happens to a volume next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Conversion {
    None,
    /// It should be coded, but can't be for this reason.
    Held(String),
    /// New segments in this datacenter.
    Inside(Ratio),
    /// New segments, in the given datacenter each.
    Across(Ratio, Vec<DatacenterId>),
    /// New segments in the remote with this name.
    Remote(String),
    /// Whole files.
    Decode,
}

/// The rule for a volume of this age.
pub fn rule_at(rules: &[LayoutRule], age_ms: u64) -> Option<&LayoutRule> {
    rules.iter().filter(|rule| rule.after_ms <= age_ms).max_by_key(|rule| rule.after_ms)
}

/// The next conversion of `volume`.
pub fn plan_conversion(volume: &ConvertedVolume<'_>, nodes: &SegmentNodes) -> Conversion {
    let coded = volume.layout.and_then(|layout| Some((layout, layout.coding.as_ref()?)));
    if coded.is_some() && volume.is_broken {
        return Conversion::Decode;
    }
    if let Some((coding, place)) = coded.and_then(|(layout, coding)| Some((coding, layout.remote()?))) {
        return volume.after_tier(coding, &place.name);
    }
    let is_across = coded.is_some_and(|(layout, _)| layout.id.is_shared());
    let may_decide = volume.mirrors.is_some() || !is_across || Planted::AnyHolderChoosesLayout.is_enabled();
    let Some(rules) = volume.rules.filter(|_| volume.is_settled && may_decide && volume.live_bytes > 0) else {
        return Conversion::None;
    };
    let present = coded.map(|(layout, coding)| match is_across {
        true => Conversion::Across(coding.ratio, coding.segments.iter().map(|it| it.datacenter).collect()),
        false if volume.are_members_changing => Conversion::Inside(coding.ratio),
        false if volume.tolerance(coding.ratio).fits(nodes, layout.segments_in(volume.own).count()) => {
            Conversion::Inside(coding.ratio)
        }
        false => Conversion::Decode,
    });
    let wanted = match rule_at(rules, volume.age_ms) {
        None => match rule_at(rules, volume.age_ms.saturating_add(AGE_TOLERANCE_MS)) {
            Some(rule) if !is_across || rule.scope == Scope::Across || rule.remote.is_some() => Conversion::None,
            _ => Conversion::Decode,
        },
        Some(LayoutRule { remote: Some(name), .. }) if volume.mirrors.is_some() => {
            return Conversion::Remote(name.clone());
        }
        Some(LayoutRule { remote: Some(_), .. }) => Conversion::None,
        Some(rule) if rule.scope == Scope::Across => volume.across(rule, nodes),
        Some(rule) if is_across || (volume.mirrors.is_none() && rule.scope == Scope::Owner) => Conversion::Decode,
        Some(rule) => volume.inside(rule, nodes, present.as_ref()),
    };
    let Some(((_, coding), present)) = coded.zip(present) else {
        let stays = wanted == Conversion::Decode || volume.live_bytes < volume.coded_bytes_min;
        return if stays { Conversion::None } else { wanted };
    };
    let deleted_bytes = coding.needle_bytes().saturating_sub(volume.live_bytes);
    // Compaction across datacenters sends the live bytes over the WAN again.
    let share = if is_across { 2 } else { 4 };
    let is_due = deleted_bytes > 0 && (volume.is_forced || deleted_bytes * share >= coding.needle_bytes());
    match wanted {
        Conversion::None | Conversion::Held(_) if is_due || present == Conversion::Decode => present,
        wanted if wanted == present && !is_due && present != Conversion::Decode => Conversion::None,
        wanted => wanted,
    }
}

impl ConvertedVolume<'_> {
    /// What segments inside this datacenter must survive.
    pub fn tolerance(&self, ratio: Ratio) -> Tolerance {
        Tolerance::new(ratio, if self.mirrors.is_some() { self.code } else { ReplicaCode::NONE })
    }

    /// The next conversion of a volume whose newest layout is in the remote `present`. It leaves only for another
    /// remote or for whole files. The latter is possible before the release too, which a datacenter may hold up.
    fn after_tier(&self, coding: &Coding, present: &str) -> Conversion {
        let Some(rules) = self.rules.filter(|_| self.mirrors.is_some() || self.is_inherited) else {
            return Conversion::None;
        };
        let remote_at = |age_ms| rule_at(rules, age_ms).and_then(|rule| rule.remote.as_deref());
        let soon = remote_at(self.age_ms.saturating_add(AGE_TOLERANCE_MS)).filter(|name| *name == present);
        let deleted_bytes = coding.needle_bytes().saturating_sub(self.live_bytes);
        let is_due = deleted_bytes > 0 && (self.is_forced || deleted_bytes * 2 >= coding.needle_bytes());
        match soon.or(remote_at(self.age_ms)) {
            // Nobody uploads or drops an inherited volume, so this is how it leaves the remote.
            name if self.is_inherited && (name != Some(present) || self.live_bytes == 0) => Conversion::Decode,
            _ if self.is_inherited || self.live_bytes == 0 => Conversion::None,
            None => Conversion::Decode,
            Some(name) if name != present && !self.is_settled => Conversion::Decode,
            Some(name) if self.is_settled && (name != present || is_due) => Conversion::Remote(name.to_owned()),
            Some(_) => Conversion::None,
        }
    }

    fn across(&self, rule: &LayoutRule, nodes: &SegmentNodes) -> Conversion {
        let Some(mirrors) = &self.mirrors else { return Conversion::None };
        let datacenters: Vec<DatacenterId> = [self.own].into_iter().chain(mirrors.iter().map(|it| it.0)).collect();
        let own_nodes = nodes.values().filter(|node| node.is_member()).count();
        let nodes = mirrors.iter().map(|(_, nodes)| *nodes).fold(own_nodes, usize::min);
        // A ratio that was the default stays, so that a new node does not send all data over the WAN again.
        let present = self.layout.filter(|it| it.id.is_shared() && it.datacenters.len() == datacenters.len());
        let defaults = [3, 4].map(|nodes| ratio_across(datacenters.len(), nodes));
        let present = present.and_then(|it| Some(it.coding.as_ref()?.ratio)).filter(|it| defaults.contains(&Some(*it)));
        let ratio = rule.ratio.or(present).or_else(|| ratio_across(datacenters.len(), nodes));
        match ratio.filter(|_| datacenters.len() >= 3).map(|ratio| (ratio, spread(ratio, &datacenters))) {
            Some((ratio, Some(places))) => Conversion::Across(ratio, places),
            Some((ratio, None)) => Conversion::Held(format!(
                "{ratio} does not survive the loss of one of {} datacenters",
                datacenters.len()
            )),
            None => Conversion::Held("a code across datacenters needs copies in three of them".to_owned()),
        }
    }

    fn inside(&self, rule: &LayoutRule, nodes: &SegmentNodes, present: Option<&Conversion>) -> Conversion {
        let disks: Vec<usize> = nodes.values().filter(|node| node.is_member()).map(|node| node.disks).collect();
        let has_copy_elsewhere = self.mirrors.as_ref().is_none_or(|mirrors| !mirrors.is_empty());
        let default = default_ratio(&disks, has_copy_elsewhere);
        let ratio = match (rule.ratio, present) {
            (Some(ratio), _) => ratio,
            // A failed disk or node changes the default, and must not cause a conversion.
            (None, Some(Conversion::Inside(present)))
                if self.are_members_changing || default.is_none_or(|it| !is_better(it, *present)) =>
            {
                *present
            }
            (None, _) if self.are_members_changing => return Conversion::None,
            (None, _) => match default {
                Some(ratio) => ratio,
                None => return Conversion::Held("there are too few nodes or disks for an erasure code".to_owned()),
            },
        };
        if present == Some(&Conversion::Inside(ratio)) {
            return Conversion::Inside(ratio);
        }
        match place_inside(nodes, self.tolerance(ratio), ratio, 0, 0) {
            Ok(_) => Conversion::Inside(ratio),
            Err(reason) => Conversion::Held(reason),
        }
    }
}

/// Whether a code survives more than another one, or as much in less space.
fn is_better(one: Ratio, other: Ratio) -> bool {
    one.parity() > other.parity() || (one.parity() == other.parity() && one.overhead() < other.overhead())
}

/// The nodes for all segments of a new layout inside a datacenter. See `Tolerance::place`.
///
/// # Errors
/// Why there is no place with a disk for each segment that is as safe as the replica code (never-weaker).
pub fn place_inside(
    nodes: &SegmentNodes,
    tolerance: Tolerance,
    ratio: Ratio,
    size_bytes: u64,
    turn: u32,
) -> Result<Vec<meridian_types::NodeId>, String> {
    let count = ratio.segments();
    let mut roomy = nodes.clone();
    roomy.values_mut().for_each(|node| node.disks = node.roomy_disks);
    match tolerance.place(&roomy, count, size_bytes, turn) {
        None | Some((_, true)) => Err(format!("{ratio} needs {count} working disks with room")),
        Some((places, false)) => match tolerance.weakness(nodes, &places) {
            Some(reason) => Err(format!("{ratio} is not used, because {reason}")),
            None => Ok(places),
        },
    }
}

#[cfg(test)]
mod tests;
