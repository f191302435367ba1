//! No imports run in a circle between two folders, at any depth, nor between the top-level modules of a crate. A folder
//! is a module with all modules below it. An item belongs to the module that defines it, not to one that exports it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use crate::demand_none;
use crate::layout::shipped_crates;
use crate::source::{SourceFile, closing, end_of_item, outermost};

type Name<'t> = Vec<&'t str>;

/// All paths of the `use` tree or the path that begins at `place`, each after `prefix`.
fn paths<'t>(tokens: &'t [String], mut place: usize, mut prefix: Name<'t>) -> Vec<Name<'t>> {
    while tokens[place] != "{" {
        prefix.push(&tokens[place]);
        if tokens.get(place + 1).is_none_or(|next| next != "::") {
            return vec![prefix];
        }
        place += 2;
    }
    let starts = outermost(tokens, place).into_iter().filter(|(at, _)| *at == place + 1 || tokens[at - 1] == ",");
    starts
        .filter(|(at, _)| *at < closing(tokens, place))
        .flat_map(|(at, _)| paths(tokens, at, prefix.clone()))
        .collect()
}

/// The path from the root of the crate.
fn absolute<'t>(module: &[&'t str], path: &[&'t str]) -> Name<'t> {
    path.iter().fold(module.to_vec(), |mut name, word| {
        match *word {
            "crate" => name.clear(),
            "super" => drop(name.pop()),
            "self" => {}
            word => name.push(word),
        }
        name
    })
}

/// Each set of neighbours that import each other.
fn cycles(files: &[SourceFile]) -> BTreeSet<BTreeSet<String>> {
    let modules: BTreeSet<Name> = files.iter().map(|file| file.module.iter().map(String::as_str).collect()).collect();
    let (mut exports, mut imports) = (BTreeMap::new(), Vec::new());
    for SourceFile { module, tokens, .. } in files {
        let (module, mut place): (Name, _) = (module.iter().map(String::as_str).collect(), 0);
        while place + 1 < tokens.len() {
            let before = if place == 0 { "" } else { &tokens[place - 1] };
            if tokens[place] == "use" && ["pub", ")"].contains(&before) {
                for path in paths(tokens, place + 1, Vec::new()) {
                    exports.insert([&module, &path[path.len() - 1..]].concat(), absolute(&module, &path));
                }
                place = end_of_item(tokens, place) - 1;
            } else if ["crate", "super"].contains(&&*tokens[place]) && tokens[place + 1] == "::" && before != "::" {
                imports
                    .extend(paths(tokens, place, Vec::new()).iter().map(|it| (module.clone(), absolute(&module, it))));
            }
            place += 1;
        }
    }
    let mut reached = BTreeMap::<Name, BTreeSet<Name>>::new();
    for (from, mut to) in imports {
        loop {
            let known = (0..=to.len()).rfind(|length| modules.contains(&to[..*length])).unwrap_or(0);
            match to.get(..=known).and_then(|item| exports.get(item).filter(|source| *source != item)) {
                Some(source) => to.clone_from(source),
                None => break to.truncate(known),
            }
        }
        if let Some(fork) = from.iter().zip(&to).position(|(one, other)| one != other) {
            reached.entry(from[..=fork].to_vec()).or_default().insert(to[..=fork].to_vec());
        }
    }
    for via in reached.keys().cloned().collect::<Vec<_>>() {
        let further = reached[&via].clone();
        reached.values_mut().filter(|all| all.contains(&via)).for_each(|all| all.extend(further.iter().cloned()));
    }
    let counts =
        |name: &Name| name.len() == 1 || modules.iter().any(|it| it.len() > name.len() && it.starts_with(name));
    let circles = reached.iter().map(|(name, all)| {
        let back = all.iter().filter(|other| reached.get(*other).is_some_and(|all| all.contains(name)));
        (back.clone().filter(|it| counts(it)).count(), back.map(|it| it.join("::")).collect())
    });
    circles.filter(|(folders, _)| *folders > 1).map(|(_, circle)| circle).collect()
}

#[test]
fn no_imports_run_in_a_circle_between_folders() {
    let found = shipped_crates().map(|(folder, files)| (folder, cycles(&files))).filter(|(_, all)| !all.is_empty());
    demand_none("import cycles", &found.map(|(folder, all)| format!("{folder}: {all:?}")).collect::<Vec<_>>());
}

#[test]
fn cycles_are_found_at_any_depth_through_groups_exports_and_super() {
    let file = |module: &str, text: &str| SourceFile {
        path: PathBuf::from(module),
        module: module.split_terminator('/').map(str::to_owned).collect(),
        tokens: crate::source::tokens(text),
    };
    let mut files = vec![
        file("", "pub use top::c::{Third, Fourth};"),
        file("top", ""),
        file("top/a", ""),
        file("top/a/inner", "use super::super::b::Second;"),
        file("top/b", "use crate::{top::b::Own, Third};"),
        file("top/c", "use std::a;"),
    ];
    assert_eq!(cycles(&files).len(), 0);
    files.push(file("top/c/more", "crate::top::a::first()"));
    assert_eq!(cycles(&files), [["top::a", "top::b", "top::c"].map(str::to_owned).into()].into());
}
