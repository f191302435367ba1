//! The rules that keep the layout readable: layers, small folders, parts without import cycles, and structs that
//! belong to one part. Test code is exempt from the rules about imports and structs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use crate::source::{SourceFile, closing, end_of_item, outermost, shipped_files};
use crate::{PURE_CRATES, demand_none, root, rust_files, shown};

/// The folders of the workspace, the lowest layer first. A crate may depend on the crates of its own and of lower
/// layers. Cargo itself refuses a cycle inside a layer.
const LAYERS: [&[&str]; 16] = [
    &["proto/types", "proto/vdisk"],
    &["topology", "replicator"],
    &["node/base", "gossip", "proto/wire"],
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
/// The most source files side by side in one folder.
const FILES_MAX: usize = 25;
/// The most fields of a struct, unless it belongs to a pure core or is plain data.
const FIELDS_MAX: usize = 15;
/// A struct is plain data if it derives one of these traits (a file format, a report, the arguments of a command) ...
const PLAIN_DERIVES: [&str; 3] = ["Serialize", "Deserialize", "Args"];
/// ... or if its name has one of these endings (settings).
const PLAIN_ENDINGS: [&str; 2] = ["Config", "Limits"];
/// The pure cores that are not crates of their own.
const PURE_MODULES: [&str; 2] = ["node/data/control/src/state", "node/data/replicas/src/protocol"];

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

fn is_pure(path: &Path) -> bool {
    PURE_CRATES.iter().chain(&PURE_MODULES).any(|core| path.with_extension("").starts_with(root().join(core)))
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
    const FILES: &[&str] = &["std :: fs", "tokio :: fs", " RealDisk"];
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
        (FILES, "node/maintenance/src/disks/smart.rs"),         // sysfs, and reports that only root may write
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

#[test]
fn no_folder_holds_too_many_source_files() {
    let mut counts: BTreeMap<PathBuf, usize> = BTreeMap::new();
    for path in rust_files(&root()) {
        *counts.entry(path.parent().unwrap().to_owned()).or_default() += 1;
    }
    let full = counts.iter().filter(|(_, count)| **count > FILES_MAX);
    let problems = full.map(|(folder, count)| format!("{} has too many files: {count}", shown(folder)));
    demand_none(&format!("folders with more than {FILES_MAX} source files"), &problems.collect::<Vec<_>>());
}

/// The first segments of the path or the group of paths that begins at `place`.
fn heads(tokens: &[String], place: usize) -> Vec<&str> {
    if tokens[place] != "{" {
        return vec![&tokens[place]];
    }
    let starts = outermost(tokens, place).into_iter().filter(|(at, _)| *at == place + 1 || tokens[at - 1] == ",");
    starts.map(|(_, head)| head).collect()
}

/// For each part of a crate, the other parts that it uses, each with a file that does so. A part is a top-level module
/// with all modules below it. The code in the root of the crate is the part `crate`.
fn imports(files: &[SourceFile]) -> BTreeMap<&str, BTreeMap<&str, &Path>> {
    let mut owners: BTreeMap<&str, &str> = BTreeMap::new();
    let parts: BTreeSet<&str> = files.iter().filter_map(|file| Some(file.module.first()?.as_str())).collect();
    let mut imports: BTreeMap<&str, BTreeMap<&str, &Path>> = BTreeMap::new();
    // An item that the root exports again belongs to the part that defines it. Such an export is no import.
    for SourceFile { path, tokens, .. } in files.iter().filter(|file| file.module.is_empty()) {
        let mut place = 0;
        while place < tokens.len() {
            let is_export = tokens[place] == "use" && place > 0 && ["pub", ")"].contains(&tokens[place - 1].as_str());
            if is_export {
                let export = &tokens[place..end_of_item(tokens, place)];
                let from = export[1..].iter().find(|word| !["crate", "self", "::"].contains(&word.as_str())).unwrap();
                owners.extend(export.iter().map(|name| (name.as_str(), from.as_str())));
                place += export.len();
                continue;
            }
            if parts.contains(tokens[place].as_str()) && tokens.get(place + 1).is_some_and(|next| next == "::") {
                imports.entry("crate").or_default().insert(&tokens[place], path);
            }
            place += 1;
        }
    }
    owners.extend(parts.iter().map(|part| (*part, *part)));
    for SourceFile { path, module, tokens } in files.iter().filter(|file| !file.module.is_empty()) {
        let to_root = ["super", "::"].repeat(module.len());
        for place in (0..tokens.len()).filter(|place| *place == 0 || tokens[place - 1] != "::") {
            let begins = |prefix: &&[&str]| tokens[place..].iter().take(prefix.len()).eq(prefix.iter());
            let Some(prefix) = [&["crate", "::"][..], &to_root].into_iter().find(begins) else { continue };
            for head in heads(tokens, place + prefix.len()) {
                let used = owners.get(head).copied().unwrap_or("crate");
                if used != module[0] {
                    imports.entry(&module[0]).or_default().entry(used).or_insert(path);
                }
            }
        }
    }
    imports
}

/// The shortest way from `start` back to itself.
fn cycle<'a>(imports: &BTreeMap<&'a str, BTreeMap<&'a str, &Path>>, start: &'a str) -> Option<Vec<&'a str>> {
    let (mut ways, mut seen) = (std::collections::VecDeque::from([vec![start]]), BTreeSet::new());
    while let Some(way) = ways.pop_front() {
        for next in imports.get(way[way.len() - 1]).into_iter().flat_map(BTreeMap::keys) {
            let longer = [&way[..], &[*next]].concat();
            if *next == start {
                return Some(longer);
            }
            ways.extend(seen.insert(*next).then_some(longer));
        }
    }
    None
}

#[test]
fn no_imports_run_in_a_circle_between_the_parts_of_a_crate() {
    let mut problems = Vec::new();
    for (folder, files) in shipped_crates() {
        let (imports, mut reported) = (imports(&files), BTreeSet::new());
        for way in imports.keys().filter_map(|part| cycle(&imports, part)) {
            if reported.insert(way.iter().copied().collect::<BTreeSet<_>>()) {
                let file = |step: &[&str]| imports[step[0]][step[1]].file_name().unwrap().display().to_string();
                let steps: String = way.windows(2).map(|step| format!(" ({}) -> {}", file(step), step[1])).collect();
                problems.push(format!("{folder} has a cycle: {}{steps}", way[0]));
            }
        }
    }
    demand_none("import cycles", &problems);
}

/// The places of the names of the structs and enums that a file defines.
fn types(file: &SourceFile) -> impl Iterator<Item = usize> {
    (1..file.tokens.len()).filter(|place| ["struct", "enum"].contains(&file.tokens[place - 1].as_str()))
}

#[test]
fn no_struct_has_too_many_fields() {
    let mut problems = Vec::new();
    for (folder, files) in shipped_crates() {
        for file in files.iter().filter(|file| !is_pure(&file.path)) {
            let tokens = &file.tokens;
            for place in types(file) {
                let (name, item) = (&tokens[place], &tokens[place..end_of_item(tokens, place)]);
                let Some(open) = item.iter().position(|token| token == "{") else { continue };
                let fields = outermost(item, open).iter().filter(|(_, token)| *token == ":").count();
                let mut attributes = tokens[..place].iter().rev().take_while(|token| !";}".contains(token.as_str()));
                let is_plain = attributes.any(|word| PLAIN_DERIVES.contains(&word.as_str()))
                    || PLAIN_ENDINGS.iter().any(|ending| name.ends_with(ending));
                if fields > FIELDS_MAX && !is_plain {
                    problems.push(format!("{folder}: {name} has too many fields: {fields}, in {}", shown(&file.path)));
                }
            }
        }
    }
    demand_none(&format!("structs with more than {FIELDS_MAX} fields"), &problems);
}

/// The names of the types to which a file adds inherent methods.
fn extended(tokens: &[String]) -> Vec<&str> {
    let is_item = |place: &usize| *place == 0 || [";", "}", "]", "{"].contains(&tokens[place - 1].as_str());
    let names = (0..tokens.len()).filter(|place| tokens[*place] == "impl").filter(is_item).filter_map(|start| {
        let (mut name, mut depth, mut place) = (None, 0, start + 1);
        loop {
            match tokens[place].as_str() {
                "(" | "[" => place = closing(tokens, place),
                "<" => depth += 1,
                ">" => depth -= 1,
                _ if depth > 0 => {}
                "for" => return None,
                "{" | "where" => return name,
                word => name = Some(word),
            }
            place += 1;
        }
    });
    names.collect()
}

#[test]
fn the_methods_of_a_struct_are_in_one_folder() {
    let mut problems = Vec::new();
    for (folder, files) in shipped_crates() {
        let files: Vec<&SourceFile> = files.iter().filter(|file| !is_pure(&file.path)).collect();
        let defined: Vec<(&str, &Path)> = files
            .iter()
            .flat_map(|file| types(file).map(|place| (file.tokens[place].as_str(), file.path.as_path())))
            .collect();
        let mut places: BTreeMap<(&str, &Path), BTreeSet<&Path>> = BTreeMap::new();
        for file in &files {
            for name in extended(&file.tokens) {
                // Of several types with this name, the nearest one is meant.
                let nearness = |path: &Path| {
                    let (left, right) = (path.with_extension(""), file.path.with_extension(""));
                    (path == file.path, left.iter().zip(&right).take_while(|(left, right)| left == right).count())
                };
                let found = defined.iter().filter(|(other, _)| *other == name).max_by_key(|(_, path)| nearness(path));
                if let Some(definition) = found {
                    places.entry(*definition).or_default().insert(&file.path);
                }
            }
        }
        for ((name, _), paths) in places {
            // The file `x.rs` counts either with its neighbours, or with the files of the folder `x`.
            let homes = |path: &Path| [path.parent().unwrap().to_owned(), path.with_extension("")];
            let holds_all = |home: &PathBuf| paths.iter().all(|path| homes(path).contains(home));
            if !paths.iter().flat_map(|path| homes(path)).any(|home| holds_all(&home)) {
                let folders: BTreeSet<String> = paths.iter().map(|path| shown(path.parent().unwrap())).collect();
                problems.push(format!("{folder}: {name} has methods in several folders: {folders:?}"));
            }
        }
    }
    demand_none("structs that belong to more than one part", &problems);
}

#[test]
fn cycles_are_found_through_groups_exports_and_super() {
    let file = |module: &str, text: &str| SourceFile {
        path: PathBuf::from(module),
        module: module.split_terminator('/').map(str::to_owned).collect(),
        tokens: text.split(' ').map(str::to_owned).collect(),
    };
    let mut files = vec![
        file("", "mod a ; pub use c :: { Third , Fourth } ;"),
        file("a/inner", "use super :: super :: b :: Second ; use super :: c ;"),
        file("b", "use crate :: { b :: Own , Third } ;"),
        file("c", "use std :: a ;"),
    ];
    assert_eq!(cycle(&imports(&files), "a"), None);
    files.push(file("c/more", "crate :: a :: first ( )"));
    assert_eq!(cycle(&imports(&files), "a"), Some(vec!["a", "b", "c", "a"]));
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
