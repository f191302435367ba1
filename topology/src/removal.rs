//! Which failures a cluster survives before the removal of a node, a disk or a datacenter, and no longer after it.
//! It compares the two shapes as they are when repair has ended. It does no I/O.

use std::collections::BTreeSet;

use meridian_types::{Ratio, ReplicaCode};

use crate::{Survival, auto_code, control_voters_count};

/// A datacenter, and how it stores its objects.
#[derive(Debug, Clone)]
pub struct Site {
    pub name: String,
    pub nodes: Vec<SiteNode>,
    /// The default replica code. `None` for `auto`.
    pub code: Option<ReplicaCode>,
    /// The erasure codes that have all their segments here.
    pub ratios: BTreeSet<Ratio>,
    pub has_copies_elsewhere: bool,
}

#[derive(Debug, Clone)]
pub struct SiteNode {
    pub rack: String,
    /// Its drives for objects.
    pub disks: usize,
}

/// How many of each kind a datacenter may lose at once, and still have all objects by itself.
#[derive(Default)]
struct Survived {
    disks: usize,
    nodes: usize,
    racks: usize,
    /// It takes writes while any one node is down.
    keeps_writing: bool,
}

impl Site {
    /// The failures that it survives with its nodes, and not with the nodes `after`. Each completes the words "it will
    /// no longer survive".
    pub fn no_longer_survived(&self, after: &[SiteNode]) -> Vec<String> {
        let name = &self.name;
        let place = match self.has_copies_elsewhere {
            true => format!("in {name} without the copies in other datacenters"),
            false => format!("in {name}"),
        };
        let now = self.with_copies(&self.nodes);
        let then = self.with_copies(after);
        let mut lost: Vec<String> = now.beyond(&then).map(|what| format!("the loss of {what} {place}")).collect();
        if now.keeps_writing && !then.keeps_writing {
            lost.push(format!("the failure of a node in {name} without an interruption of writes"));
        }
        for ratio in &self.ratios {
            let fewer = Survived::with_segments(*ratio, &self.nodes).beyond(&Survived::with_segments(*ratio, after));
            lost.extend(fewer.map(|what| format!("the loss of {what} {place}, for objects in the code {ratio}")));
        }
        lost
    }

    fn with_copies(&self, nodes: &[SiteNode]) -> Survived {
        let racks = || nodes.iter().map(|node| node.rack.as_str());
        let code = self.code.unwrap_or_else(|| auto_code(0, racks()));
        let wanted = 1 + usize::from(code.other_racks()) + usize::from(code.same_rack());
        let spare = wanted.min(nodes.len()).saturating_sub(1);
        Survived {
            disks: match nodes {
                [only] if self.code.is_none() => usize::from(only.disks > 1),
                _ => spare,
            },
            nodes: spare,
            racks: usize::from(code.other_racks()).min(racks().collect::<BTreeSet<_>>().len().saturating_sub(1)),
            keeps_writing: control_voters_count(nodes.len()) > 1 && nodes.len() > wanted,
        }
    }
}

impl Survived {
    fn with_segments(ratio: Ratio, nodes: &[SiteNode]) -> Self {
        let disks: Vec<usize> = nodes.iter().map(|node| node.disks).collect();
        let found = Survival::of(ratio.segments(), ratio.parity(), &disks);
        found.map_or_else(Self::default, |it| Self {
            disks: it.disks,
            nodes: it.nodes_with_recovery,
            ..Self::default()
        })
    }

    /// The greatest loss of each kind that `self` survives, unless `other` survives it too.
    fn beyond(&self, other: &Self) -> std::vec::IntoIter<String> {
        let disks = (self.disks > other.disks).then(|| counted(self.disks, "disk"));
        let nodes = (self.nodes > other.nodes).then(|| counted(self.nodes, "node"));
        let racks = (self.racks > other.racks).then(|| counted(self.racks, "rack"));
        [disks, nodes, racks].into_iter().flatten().collect::<Vec<_>>().into_iter()
    }
}

/// Like `Site::no_longer_survived`, for a cluster in which `staying` datacenters remain when one is removed. `code` is
/// the default replica code.
pub fn datacenters_no_longer_survived(code: ReplicaCode, staying: usize) -> Vec<String> {
    let is_weakened = staying > 0 && usize::from(code.other_datacenters()) >= staying;
    is_weakened.then(|| format!("the loss of {}", counted(staying, "datacenter"))).into_iter().collect()
}

fn counted(count: usize, noun: &str) -> String {
    if count == 1 { format!("a {noun}") } else { format!("{count} {noun}s") }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node in each of `racks`, each with so many disks.
    fn nodes(racks: &str, disks: usize) -> Vec<SiteNode> {
        racks.chars().map(|rack| SiteNode { rack: rack.to_string(), disks }).collect()
    }

    fn site(code: Option<&str>, nodes: Vec<SiteNode>) -> Site {
        let code = code.map(|code| code.parse().unwrap());
        Site { name: "a".to_owned(), nodes, code, ratios: BTreeSet::new(), has_copies_elsewhere: false }
    }

    #[test]
    fn a_smaller_site_names_only_what_it_has_survived_before() {
        let lost = |code, before, after| site(code, nodes(before, 1)).no_longer_survived(&nodes(after, 1));
        let writes = "the failure of a node in a without an interruption of writes";
        assert!(lost(None, "1111", "111").is_empty());
        assert_eq!(lost(None, "111", "11"), [writes]);
        assert_eq!(lost(None, "11", "1"), ["the loss of a disk in a", "the loss of a node in a"]);
        assert_eq!(lost(None, "1122", "112"), ["the loss of a rack in a"]);
        assert!(lost(Some("000"), "11", "1").is_empty());
        assert_eq!(lost(Some("002"), "1111", "111"), [writes]);
    }

    #[test]
    fn the_only_node_needs_two_disks_and_an_erasure_code_one_for_each_segment() {
        assert!(site(None, nodes("1", 3)).no_longer_survived(&nodes("1", 2)).is_empty());
        assert_eq!(site(None, nodes("1", 2)).no_longer_survived(&nodes("1", 1)), ["the loss of a disk in a"]);
        let coded = Site { ratios: Ratio::new(4, 2).into_iter().collect(), ..site(None, nodes("1", 6)) };
        assert_eq!(coded.no_longer_survived(&nodes("1", 5)), ["the loss of 2 disks in a, for objects in the code 4+2"]);
    }

    #[test]
    fn a_datacenter_is_missed_only_if_the_code_has_used_all_of_them() {
        let lost = |code: &str, staying| datacenters_no_longer_survived(code.parse().unwrap(), staying);
        assert_eq!(lost("101", 1), ["the loss of a datacenter"]);
        assert_eq!(lost("201", 2), ["the loss of 2 datacenters"]);
        assert!(lost("101", 2).is_empty() && lost("001", 1).is_empty());
    }
}
