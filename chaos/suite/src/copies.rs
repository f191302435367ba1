//! The checker of `grown-equals-made`. However a cluster has come to its shape, old and new objects must end up with
//! the copies that `init` promises for it. It searches the simulated disks for their bytes, and asks no node where
//! they are.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::Result;
use meridian_server::config::NodeConfig;

use crate::cluster::Cluster;
use crate::data_disks::DataDisks;
use crate::history::Value;
use crate::protection::files_by_disk;
use crate::workloads::{Inventory, Kept, WITNESS_BYTES_MIN};

/// Files are sampled at this distance. Wherever an object begins, one sample falls among that many of its first bytes.
const STRIDE_BYTES: usize = 512;
const SAMPLE_BYTES: usize = 8;

/// The hardware of a node.
#[derive(Debug)]
struct Machine {
    datacenter: String,
    rack: String,
    name: String,
    /// The number of its disks that take objects.
    disks: usize,
    /// For each value, the disks that have its bytes.
    found: BTreeMap<Value, BTreeSet<PathBuf>>,
}

impl Machine {
    fn copies(&self, value: Value) -> usize {
        self.found.get(&value).map_or(0, BTreeSet::len)
    }
}

pub async fn equal_those_of_init(cluster: &Cluster, archive: &Inventory) -> Result<()> {
    // A layout takes the bytes of an object apart, or moves them to a remote.
    if cluster.may_be_weakened() || cluster.has_typed("--layout") || cluster.testbed.simulator().is_none() {
        return Ok(());
    }
    archive.add_witnesses(cluster, &cluster.nodes()).await;
    let mut items = archive.kept(cluster);
    items.retain(|item| item.value.0 >= WITNESS_BYTES_MIN && !item.value.can_be_compressed());
    let attempt = async || {
        let machines = search(cluster, &items).await.map_err(|error| format!("{error:#}"))?;
        for item in &items {
            if let Some(shortage) = shortage(&machines, item) {
                let holders = machines.iter().filter(|it| it.copies(item.value) > 0).map(|it| &it.name);
                return Err(format!("{} {shortage}: it is on {:?}", item.path, holders.collect::<Vec<_>>()));
            }
        }
        Ok(())
    };
    cluster.eventually("grown-equals-made", "", attempt).await
}

async fn search(cluster: &Cluster, items: &[Kept]) -> Result<Vec<Machine>> {
    let mut samples = BTreeMap::new();
    for item in items {
        let bytes = item.value.bytes();
        samples.extend((0..STRIDE_BYTES).map(|start| (bytes.slice(start..start + SAMPLE_BYTES), item.value)));
    }
    let mut machines = Vec::new();
    for node in cluster.nodes() {
        let device = cluster.testbed.simulator().map(|simulator| simulator.disk(node.machine.number));
        let mut found: BTreeMap<Value, BTreeSet<PathBuf>> = BTreeMap::new();
        for (disk, names) in files_by_disk(cluster, &node, "") {
            for content in names.iter().filter_map(|name| device.as_ref()?.content(&disk.join("volumes").join(name))) {
                for value in content.chunks(STRIDE_BYTES).filter_map(|chunk| samples.get(chunk.get(..SAMPLE_BYTES)?)) {
                    found.entry(*value).or_default().insert(disk.clone());
                }
            }
        }
        machines.push(Machine {
            datacenter: node.datacenter.name.clone(),
            rack: NodeConfig::load(&node.machine.home.join("node.toml"))?.member.rack,
            name: node.machine.name.clone(),
            disks: DataDisks(cluster, &node).active().await?.len(),
            found,
        });
    }
    Ok(machines)
}

/// What an object is missing. Every datacenter keeps a copy, and the one that has taken the write keeps two. If that
/// one has left, the only remaining datacenter keeps two.
fn shortage(machines: &[Machine], item: &Kept) -> Option<String> {
    let datacenters: BTreeSet<&String> = machines.iter().map(|machine| &machine.datacenter).collect();
    datacenters.iter().find_map(|name| {
        let site: Vec<&Machine> = machines.iter().filter(|machine| machine.datacenter == **name).collect();
        let holders: Vec<&Machine> = site.iter().copied().filter(|machine| machine.copies(item.value) > 0).collect();
        let keeps_two = datacenters.len() == 1 || item.datacenter.as_ref() == Some(*name);
        let has_rack_to_spare = site.iter().all(|lost| racks(site.iter().filter(|it| it.name != lost.name)) >= 2);
        let missing = match site[..] {
            _ if holders.is_empty() => "a copy",
            _ if !keeps_two => return None,
            [only] if only.copies(item.value) < only.disks.min(2) => "a copy on a second disk",
            [_, _, ..] if holders.len() < 2 => "a copy on a second node",
            _ if has_rack_to_spare && racks(holders.iter()) < 2 => "a copy in a second rack",
            _ => return None,
        };
        Some(format!("is missing {missing} of {name}"))
    })
}

fn racks<'m>(machines: impl Iterator<Item = &'m &'m Machine>) -> usize {
    machines.map(|machine| &machine.rack).collect::<BTreeSet<_>>().len()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a machine: its datacenter, its rack, the number of its disks, and of those with the object.
    fn shortage_of(written_in: &str, words: &str) -> String {
        let value = Value(WITNESS_BYTES_MIN);
        let machine = |(number, word): (usize, &str)| {
            let count = |place: usize| word[place..=place].parse::<usize>().unwrap();
            let holding = (0..count(3)).map(|disk| PathBuf::from(disk.to_string())).collect();
            Machine {
                datacenter: word[..1].to_owned(),
                rack: word[1..2].to_owned(),
                name: number.to_string(),
                disks: count(2),
                found: BTreeMap::from([(value, holding)]),
            }
        };
        let machines: Vec<Machine> = words.split(' ').enumerate().map(machine).collect();
        let datacenter = Some(written_in.to_owned());
        let item = Kept { path: String::new(), value, acknowledged: std::time::Duration::ZERO, datacenter };
        shortage(&machines, &item).unwrap_or_default()
    }

    #[test]
    fn the_expected_copies_follow_from_the_hardware() {
        for enough in ["ax11", "ax22 bx21", "ax11 ax11 ay10", "ax11 ay11 az10 bx11 bx10"] {
            assert_eq!(shortage_of("a", enough), "", "{enough}");
        }
        assert_eq!(shortage_of("a", "ax11 bx10"), "is missing a copy of b");
        assert_eq!(shortage_of("a", "ax21"), "is missing a copy on a second disk of a");
        assert_eq!(shortage_of("a", "ax22 ax10"), "is missing a copy on a second node of a");
        assert_eq!(shortage_of("a", "ax11 ax11 ay10 ay10"), "is missing a copy in a second rack of a");
        assert_eq!(shortage_of("gone", "ax11 ax10"), "is missing a copy on a second node of a");
        assert_eq!(shortage_of("gone", "ax11 ax10 bx11"), "");
    }
}
