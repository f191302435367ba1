//! The rules that keep the layout readable: layers, and a room for each kind of bucket. Test code is exempt.

use std::fs;
use std::path::Path;

use crate::source::{SourceFile, shipped_files};
use crate::{PURE_CRATES, demand_none, root, shown};

/// The folders of the workspace, the lowest layer first. A crate may depend on the crates of its own and of lower
/// layers. Cargo itself refuses a cycle inside a layer.
const LAYERS: [&[&str]; 16] = [
    &["proto/types"],
    &["topology", "replicator"],
    &["node/base", "gossip", "proto/wire", "proto/admin"],
    &["node/clients"],
    &["node/drivers"],
    &["node/metadata"],
    &["node/data"],
    &["node/objects"],
    &["node/replication"],
    &["node/maintenance"],
    &["node/gateways"],
    &["node/server"],
    &["node/cli"],
    &["node"],
    &["chaos"],
    &["tests"],
];

/// The folder and the manifest of each crate of the workspace.
fn members() -> Vec<(String, toml::Table)> {
    let manifest = |folder: &str| -> toml::Table {
        toml::from_str(&fs::read_to_string(root().join(folder).join("Cargo.toml")).unwrap()).unwrap()
    };
    let workspace = manifest(".");
    let folders = workspace["workspace"]["members"].as_array().unwrap().iter().filter_map(|member| member.as_str());
    folders.map(|folder| (folder.to_owned(), manifest(folder))).collect()
}

/// The folder and the files of each crate that is a part of the binary.
pub fn shipped_crates() -> impl Iterator<Item = (String, Vec<SourceFile>)> {
    let folders = members().into_iter().map(|(folder, _)| folder);
    folders.filter(|folder| !folder.starts_with("chaos") && folder != "tests").map(|folder| {
        let files = shipped_files(&root().join(&folder).join("src"));
        (folder, files)
    })
}

#[test]
fn crates_depend_only_on_lower_layers() {
    let layer = |folder: &str| {
        // A new folder in node/ must get a layer of its own, and not that of the binary.
        let holds = |layer: &&str| folder == *layer || (*layer != "node" && Path::new(folder).starts_with(layer));
        LAYERS.iter().position(|layer| layer.iter().any(holds)).unwrap_or_else(|| panic!("{folder} has no layer"))
    };
    let members = members();
    let mut problems = Vec::new();
    for (folder, manifest) in &members {
        let own = layer(folder);
        let dependencies = manifest["dependencies"].as_table().unwrap();
        let is_used = |used: &toml::Table| dependencies.contains_key(used["package"]["name"].as_str().unwrap());
        for (used, _) in members.iter().filter(|(_, manifest)| is_used(manifest)) {
            if layer(used) > own {
                problems.push(format!("{folder} depends on {used}, which lies above it"));
            } else if PURE_CRATES.contains(&folder.as_str()) && !PURE_CRATES.contains(&used.as_str()) {
                problems.push(format!("{folder} is pure, but depends on {used}"));
            }
        }
    }
    demand_none("dependencies that violate the layers", &problems);
}

/// Code that the simulation can't run would never be tested there, or would make seeds unrepeatable. Clippy can't check
/// this rule, because it does not distinguish shipped code from its tests.
#[test]
fn nodes_reach_threads_sockets_and_files_only_through_env() {
    const THREADS: &[&str] = &[
        "task :: spawn_blocking",
        ". spawn_blocking",
        "task :: block_in_place",
        "thread :: spawn",
        "thread :: Builder",
        "thread :: sleep",
    ];
    const SOCKETS: &[&str] = &["tokio :: net", "std :: net :: Tcp", "std :: net :: Udp"];
    const FILES: &[&str] = &["std :: fs", "tokio :: fs", " RealFileSystem"];
    // These don't run inside a node, or they are the way to the machine.
    const OUTSIDE: [&str; 4] = ["node/base/env", "node/cli", "node/drivers/csi", "node/drivers/mount"];
    let exceptions = [
        (THREADS, "node/base/traces"),                          // the exporter
        (THREADS, "node/base/workers"),                         // only on request
        (THREADS, "node/data/chunks/src/md5_lanes.rs"),         // not used in a simulation
        (THREADS, "node/gateways/http/listener/src/access.rs"), // the access log
        (THREADS, "node/metadata/raft/src/salvage.rs"),         // RocksDB's tables
        (THREADS, "node/drivers/vdisk/src/machine/"),           // devices and images of a host
        (SOCKETS, "node/drivers/vdisk/src/machine/"),           // NBD
        (SOCKETS, "node/server/src/config/address.rs"),         // DNS
        (FILES, "node/drivers/vdisk/src/machine/"),             // images
        (FILES, "node/base/authorities"),                       // certificates
        (FILES, "node/gateways/http/listener"),                 // certificates and the access log
        (FILES, "node/maintenance/src/disks/smart.rs"),         // reports that only root may write
        (FILES, "node/metadata/store"),                         // RocksDB's files
        (FILES, "node/server"),                                 // configuration, identity and secrets
        (FILES, "proto/wire/src/tls.rs"),                       // certificates
    ];
    let mut problems = Vec::new();
    for file in shipped_crates().filter(|(folder, _)| !OUTSIDE.contains(&folder.as_str())).flat_map(|(_, files)| files)
    {
        let (place, code) = (shown(&file.path), file.tokens.join(" "));
        let is_banned =
            |kind: &&[&str]| !exceptions.iter().any(|(allowed, at)| allowed == kind && place.starts_with(at));
        let used =
            [THREADS, SOCKETS, FILES].into_iter().filter(is_banned).flatten().filter(|path| code.contains(**path));
        problems.extend(used.map(|path| format!("{place} uses {}", path.replace(' ', ""))));
    }
    demand_none("uses of the machine that must go through meridian_env", &problems);
}

/// `kinds-are-a-table`. The files of a kind are those whose path has one of its words.
#[test]
fn only_the_table_and_the_files_of_a_kind_test_for_that_kind() {
    let kinds: [(&[&str], &[&str]); 5] = [
        (&["import"], &["BucketKind :: Import", "DocumentKind :: Import"]),
        (&["drive"], &["BucketKind :: Drive", "DocumentKind :: Drive", " Drive :: of"]),
        (&["fork", "objects/history/"], &["BucketKind :: For", "DocumentKind :: Fork", " Fork :: of"]),
        (&["disk"], &["BucketKind :: Vdisk", "DocumentKind :: Vdisk", ". is_vdisk (", "VdiskLabel :: of"]),
        (&["past", "fork", "objects/history/"], &["BucketKind :: Past", ". past_name ("]),
    ];
    // The table, the names of the settings, and the claims of names, which forks and disks share.
    let shared = ["index/src/buckets/kinds.rs", "index/src/buckets/row.rs", "index/src/apply/forks.rs"];
    let mut problems = Vec::new();
    for file in shipped_crates().flat_map(|(_, files)| files) {
        let (place, code) = (shown(&file.path), file.tokens.join(" "));
        let foreign = kinds.iter().filter(|(words, _)| !words.iter().any(|word| place.contains(word)));
        let tests = foreign.flat_map(|(_, tests)| *tests).chain(&["BucketKind :: Plain"]);
        let found = tests.filter(|test| code.contains(**test) && !shared.iter().any(|it| place.ends_with(it)));
        problems.extend(found.map(|test| format!("{place} uses {}", test.replace(' ', ""))));
    }
    demand_none("tests for a kind of bucket; ask for a capability or a trait instead", &problems);
}
