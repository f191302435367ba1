//! Named scenarios: scripts for faults that a seed has found, and for behaviour that takes long in real time. Unlike a
//! seed, a script keeps its meaning when the code or the random plans change. Each ends with the checks of every run.

mod audit;
mod backups;
mod classes;
mod clocks;
mod codes;
mod conflicts;
mod datacenters;
mod deciders;
mod disks;
mod drives;
mod failover;
mod founding;
mod history;
mod imports;
mod kinds;
mod large;
mod layouts;
mod leases;
mod links;
mod long;
mod metadata_copies;
mod names;
mod nodes;
mod objects;
mod outside;
mod protection;
mod reclaim;
mod remotes;
mod renames;
mod scene;
mod small_writes;
mod splits;
mod succession;
mod takeover;
mod tiers;
mod transitions;
mod twins;
mod vdisks;
mod webhooks;

use anyhow::Result;
use futures::future::LocalBoxFuture;
use meridian_types::Planted;

use crate::cluster::Cluster;
use crate::plan::{Origin, Settings};

pub type Script = for<'c> fn(&'c Cluster) -> LocalBoxFuture<'c, Result<()>>;

pub struct Scenario {
    /// The name of the script's function, with hyphens.
    pub name: String,
    pub settings: Settings,
    pub script: Script,
    /// The scenario fails with each of these bugs.
    pub catches: &'static [Planted],
}

impl Scenario {
    pub fn is_long(&self) -> bool {
        long::NAMES.contains(&self.name.as_str())
    }
}

pub async fn run(cluster: &Cluster, script: Script) -> Result<()> {
    scene::Scene(cluster).spread_groups().await?;
    script(cluster).await
}

macro_rules! scenario {
    ($script:ident, $settings:expr $(, $bug:ident)*) => {
        Scenario {
            name: stringify!($script).replace('_', "-"),
            settings: $settings,
            script: |cluster| Box::pin($script(Scene(cluster))),
            catches: &[$(meridian_types::Planted::$bug),*],
        }
    };
}
use scenario;

pub fn all() -> Vec<Scenario> {
    let of_clusters = [clocks::all, datacenters::all, disks::all, large::all, leases::all, links::all, nodes::all];
    let of_data = [
        audit::all,
        backups::all,
        classes::all,
        codes::all,
        conflicts::all,
        deciders::all,
        drives::all,
        failover::all,
        founding::all,
        history::all,
        imports::all,
        kinds::all,
        layouts::all,
        metadata_copies::all,
        names::all,
        objects::all,
        outside::all,
        protection::all,
        protection::recovery::all,
        protection::health::all,
        protection::survival::all,
        reclaim::all,
        remotes::all,
        renames::all,
        small_writes::all,
        splits::all,
        succession::all,
        takeover::all,
        tiers::all,
        transitions::all,
        twins::all,
        vdisks::all,
        webhooks::all,
    ];
    of_clusters.into_iter().chain(of_data).flat_map(|all| all()).collect()
}

/// A cluster with one partition and a named code: a copy in every datacenter, and a second local one.
fn shape(datacenters: u64, nodes: u64) -> Settings {
    let origin = Origin::Code([datacenters - 1, 0, u64::from(nodes > 1)]);
    let options = Settings::SHORT_WAITS.into();
    Settings {
        origin,
        datacenters,
        nodes,
        racks: 1,
        first_disks: 1,
        is_plain: false,
        partitions: 1,
        distance_ms: 5,
        options,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_of_a_long_scenario_exists() {
        let long: Vec<String> = all().into_iter().filter(Scenario::is_long).map(|scenario| scenario.name).collect();
        let unknown: Vec<_> = long::NAMES.iter().filter(|name| !long.iter().any(|known| known == *name)).collect();
        assert!(unknown.is_empty(), "{unknown:?}");
    }

    #[test]
    fn every_planted_bug_is_documented_and_has_a_scenario_or_a_model() {
        let scenarios = all();
        for bug in Planted::ALL {
            let has_scenario = scenarios.iter().any(|scenario| scenario.catches.contains(bug));
            let has_model = meridian_chaos::MODELS.iter().any(|model| model.catches.contains(bug));
            assert!(has_scenario || has_model, "nothing catches {bug:?}");
            assert!(include_str!("../../README.md").contains(&format!("`{bug:?}`")), "{bug:?} is not in the README");
        }
    }
}
