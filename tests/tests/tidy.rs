//! Style rules that a tool can check: headers, names, lengths and the layout. Fails with a list of what to fix.

#[path = "tidy/cycles.rs"]
mod cycles;
#[path = "tidy/dependencies.rs"]
mod dependencies;
#[path = "tidy/layout.rs"]
mod layout;
#[path = "tidy/outside.rs"]
mod outside;
#[path = "tidy/pages.rs"]
mod pages;
#[path = "tidy/refusals.rs"]
mod refusals;
#[path = "tidy/source.rs"]
mod source;

use std::fs;
use std::path::{Path, PathBuf};

/// A file with more lines is too long: split it.
const LINES_MAX: usize = 800;
/// The most characters in a line. rustfmt does not wrap comments and strings.
const COLUMNS_MAX: usize = 120;
/// Names that do not describe the content.
const BANNED_NAMES: [&str; 6] = ["util", "utils", "common", "helper", "helpers", "manager"];
/// Banned words, each with the usual technical terms to write instead.
const BANNED_WORDS: [(&str, &str); 8] = [
    ("answer", "response"),
    ("somebody", "a client, a caller"),
    ("mend", "fix, repair"),
    ("told", "reported, notified"),
    ("lacks", "is missing"),
    ("whoever", "the client, the caller"),
    ("patience", "timeout"),
    ("hands", "sends, transfers"),
];
/// The *pure* crates, which do no I/O. They receive the current time and events as arguments, and return the effects to
/// execute.
const PURE_CRATES: [&str; 5] = ["proto/types", "topology", "replicator", "node/metadata/index", "node/base/policy"];
/// The modules of the S3 gateway. Each module may use only the modules that are listed before it.
const S3_MODULES: [&str; 6] = ["protocol", "auth", "object", "bucket", "iam", "server"];
/// Dependencies and paths that a pure crate must not use.
const IMPURE_DEPENDENCIES: [&str; 11] =
    ["tokio", "tonic", "rocksdb", "rand", "openraft", "hyper", "axum", "chitchat", "parking_lot", "rustix", "tracing"];
const IMPURE_PATHS: [&str; 10] = [
    "std::fs",
    "TcpStream",
    "UdpSocket",
    "std::thread",
    "Instant::now",
    "SystemTime",
    "tokio::",
    "thread_rng",
    "HashMap<",
    "HashSet<",
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace").to_owned()
}

fn rust_files(directory: &Path) -> Vec<PathBuf> {
    files(directory, &["rs"])
}

fn files(directory: &Path, extensions: &[&str]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            if !["target", ".git", "node_modules"].iter().any(|name| path.ends_with(name)) {
                found.extend(files(&path, extensions));
            }
        } else if path.extension().is_some_and(|extension| extensions.iter().any(|wanted| extension == *wanted)) {
            found.push(path);
        }
    }
    found.sort();
    found
}

fn shown(path: &Path) -> String {
    path.strip_prefix(root()).unwrap_or(path).display().to_string()
}

fn demand_none(what: &str, problems: &[String]) {
    assert!(problems.is_empty(), "{what}:\n  {}", problems.join("\n  "));
}

#[test]
fn every_file_starts_with_a_header() {
    let bare: Vec<String> = rust_files(&root())
        .iter()
        .filter(|path| !fs::read_to_string(path).unwrap().starts_with("//!"))
        .map(|path| shown(path))
        .collect();
    demand_none("files without a //! header", &bare);
}

#[test]
fn files_do_not_exceed_their_maximum_length() {
    let long: Vec<String> = rust_files(&root())
        .iter()
        .map(|path| (fs::read_to_string(path).unwrap().lines().count(), path))
        .filter(|(lines, _)| *lines > LINES_MAX)
        .map(|(lines, path)| format!("{} has {lines} lines, at most {LINES_MAX}", shown(path)))
        .collect();
    demand_none("files that are too long", &long);
}

#[test]
fn lines_do_not_exceed_their_maximum_width() {
    let mut wide = Vec::new();
    for path in rust_files(&root()) {
        let text = fs::read_to_string(&path).unwrap();
        let lines = text.lines().zip(1..).filter(|(line, _)| line.chars().count() > COLUMNS_MAX);
        wide.extend(lines.map(|(_, number)| format!("{}:{number}", shown(&path))));
    }
    demand_none(&format!("lines with more than {COLUMNS_MAX} characters"), &wide);
}

/// Each such method can add seconds to every build; node/base/boxed/src/implementation.rs says why.
#[test]
fn traits_are_implemented_without_async_trait() {
    let mut found = Vec::new();
    for path in rust_files(&root()) {
        let text = fs::read_to_string(&path).unwrap();
        let lines: Vec<&str> = text.lines().map(str::trim).collect();
        // `#[boxed]` can't add functions to an `Arc`.
        let is_slow = |pair: &[&str]| {
            pair[0].ends_with("async_trait]") && pair[1].starts_with("impl") && !pair[1].contains(" for Arc<")
        };
        let slow = lines.windows(2).zip(1..).filter(|(pair, _)| is_slow(pair));
        found.extend(slow.map(|(_, number)| format!("{}:{number}", shown(&path))));
    }
    demand_none("implementations that need #[boxed] instead of #[async_trait]", &found);
}

#[test]
fn file_and_module_names_are_descriptive() {
    let vague: Vec<String> = rust_files(&root())
        .iter()
        .filter(|path| {
            let stem = path.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default();
            let parents = path.components().filter_map(|part| part.as_os_str().to_str());
            BANNED_NAMES.contains(&stem) || parents.into_iter().any(|part| BANNED_NAMES.contains(&part))
        })
        .map(|path| shown(path))
        .collect();
    demand_none("files with vague names", &vague);
}

/// A test does so with a function `raises`, which takes a list of ids.
#[test]
fn every_health_check_is_raised_and_cleared_by_a_test() {
    let sources = ["chaos/suite", "tests/clients", "tests/tests"]
        .into_iter()
        .flat_map(|it| files(&root().join(it), &["rs", "py"]));
    let sources: Vec<String> = sources.map(|path| fs::read_to_string(path).unwrap()).collect();
    let lists =
        || sources.iter().flat_map(|text| text.split("raises(").skip(1)).filter_map(|rest| rest.split(']').next());
    let kinds = fs::read_to_string(root().join("node/maintenance/src/health/check.rs")).unwrap();
    let rows = kinds.lines().filter(|line| line.contains("\" Warning \"") || line.contains("\" Error \""));
    let ids: Vec<String> = rows.filter_map(|row| Some(format!("\"{}\"", row.split('"').nth(1)?))).collect();
    assert!(ids.len() > 30, "{ids:?}");
    let missing = ids.into_iter().filter(|id| !lists().any(|list| list.contains(id)));
    demand_none("health checks that no test raises and clears", &missing.collect::<Vec<_>>());
}

#[test]
fn every_end_to_end_test_is_compiled() {
    let directory = root().join("tests/tests");
    let manifest: toml::Table = toml::from_str(&fs::read_to_string(root().join("tests/Cargo.toml")).unwrap()).unwrap();
    let programs: Vec<&str> =
        manifest["test"].as_array().unwrap().iter().filter_map(|it| it["name"].as_str()).collect();
    let is_missing = |path: &Path| {
        let (name, folder) = (path.file_stem().unwrap().to_str().unwrap(), path.parent().unwrap());
        let parent = if folder == directory { folder.join("main.rs") } else { folder.with_extension("rs") };
        let listed = fs::read_to_string(parent).unwrap();
        name != "main" && !programs.contains(&name) && !listed.lines().any(|line| line == format!("mod {name};"))
    };
    let is_of_program = |path: &Path| programs.iter().any(|name| path.starts_with(directory.join(name)));
    let missing = rust_files(&directory).into_iter().filter(|path| !is_of_program(path) && is_missing(path));
    demand_none("files in tests/tests that no module declares", &missing.map(|path| shown(&path)).collect::<Vec<_>>());
}

#[test]
fn design_pages_are_listed_and_those_named_in_comments_exist() {
    let directory = root().join("docs/design");
    let index = fs::read_to_string(directory.join("README.md")).unwrap();
    let mut problems = Vec::new();
    for entry in fs::read_dir(&directory).unwrap().flatten() {
        let name = entry.file_name().into_string().unwrap();
        if name != "README.md" && !index.contains(&format!("]({name})")) {
            problems.push(format!("docs/design/README.md does not list {name}"));
        }
    }
    for path in rust_files(&root()) {
        for line in fs::read_to_string(&path).unwrap().lines() {
            let comment = line.split_once("//").map_or("", |(_, comment)| comment);
            for (page, _) in comment.split("docs/design/").skip(1).filter_map(|rest| rest.split_once(".md")) {
                if !directory.join(format!("{page}.md")).exists() {
                    problems.push(format!("{}: there is no design page {page}.md", shown(&path)));
                }
            }
        }
    }
    demand_none("design pages", &problems);
}

#[test]
fn functions_named_in_the_architecture_document_exist() {
    let text = fs::read_to_string(root().join("docs/architecture.md")).unwrap();
    let section = text.split("\n## ").find(|section| section.starts_with("The path of one write")).unwrap();
    let (mut source, mut count, mut missing) = (None, 0, Vec::new());
    // In the text, a file name is followed by names of functions in that file. The next `.`, `;` or `:` ends the list
    // of functions.
    for (place, part) in section.split('`').enumerate() {
        match place % 2 == 1 {
            true if part.ends_with(".rs") => source = Some((part, fs::read_to_string(root().join(part)).unwrap())),
            true => {
                if let Some((file, source)) = &source {
                    count += 1;
                    let is_there = ["(", "<"].iter().any(|end| source.contains(&format!("fn {part}{end}")));
                    if !is_there {
                        missing.push(format!("{file} has no function {part}"));
                    }
                }
            }
            false if part.contains(['.', ';', ':']) => source = None,
            false => {}
        }
    }
    demand_none("docs/architecture.md", &missing);
    assert!(count > 20, "only {count} functions were found in the text");
}

#[test]
fn code_contains_no_banned_words() {
    let this_file = Path::new(file!()).file_name();
    let mut problems = Vec::new();
    for path in rust_files(&root()).iter().filter(|path| path.file_name() != this_file) {
        for (number, line) in fs::read_to_string(path).unwrap().lines().enumerate() {
            let line = line.to_lowercase();
            let words = line.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
            for (word, instead) in words.filter_map(|word| BANNED_WORDS.iter().find(|(banned, _)| *banned == word)) {
                problems.push(format!("{}:{}: {word}; write {instead}", shown(path), number + 1));
            }
        }
    }
    demand_none("private vocabulary", &problems);
}

#[test]
fn no_unfinished_code_is_left() {
    let this_file = Path::new(file!()).file_name();
    let mut problems = Vec::new();
    for path in rust_files(&root()).iter().filter(|path| path.file_name() != this_file) {
        for (number, line) in fs::read_to_string(path).unwrap().lines().enumerate() {
            let at = || format!("{}:{}", shown(path), number + 1);
            if ["todo!(", "unimplemented!(", "dbg!(", "#[ignore"].iter().any(|mark| line.contains(mark)) {
                problems.push(format!("{}: {}", at(), line.trim()));
            }
            if line.contains("TODO") || line.contains("FIXME") {
                problems.push(format!("{}: put it into docs/roadmap.md instead: {}", at(), line.trim()));
            }
            if line.trim_start().starts_with("use ") && line.contains("::*;") {
                problems.push(format!("{}: glob import", at()));
            }
        }
    }
    problems.retain(|problem| !problem.ends_with("use super::*;: glob import") && !is_test_glob(problem));
    demand_none("unfinished code", &problems);
}

/// `use super::*` and proptest's prelude are accepted in test modules.
fn is_test_glob(problem: &str) -> bool {
    let Some((place, "glob import")) = problem.rsplit_once(": ") else { return false };
    let (path, number) = place.rsplit_once(':').expect("a place is FILE:LINE");
    let text = fs::read_to_string(root().join(path)).unwrap();
    let line = text.lines().nth(number.parse::<usize>().unwrap() - 1).unwrap();
    line.contains("super::*") || line.contains("prelude::*")
}

#[test]
fn pure_crates_have_no_io() {
    let mut problems = Vec::new();
    for krate in PURE_CRATES {
        let manifest: toml::Table =
            toml::from_str(&fs::read_to_string(root().join(krate).join("Cargo.toml")).unwrap()).unwrap();
        let dependencies = manifest["dependencies"].as_table().unwrap();
        for name in IMPURE_DEPENDENCIES.iter().filter(|name| dependencies.contains_key(**name)) {
            problems.push(format!("{krate} depends on {name}"));
        }
        for path in rust_files(&root().join(krate).join("src")) {
            let text = fs::read_to_string(&path).unwrap();
            let code = text.split("#[cfg(test)]").next().unwrap_or_default();
            if path.components().any(|part| part.as_os_str() == "tests") || path.ends_with("tests.rs") {
                continue;
            }
            for (number, line) in code.lines().enumerate().filter(|(_, line)| !line.trim_start().starts_with("//")) {
                if let Some(reached) = IMPURE_PATHS.iter().find(|reached| line.contains(**reached)) {
                    problems.push(format!("{}:{} uses {reached}", shown(&path), number + 1));
                }
            }
        }
    }
    demand_none("impure dependencies and paths in pure crates", &problems);
}

#[test]
fn modules_of_the_s3_gateway_use_only_lower_ones() {
    let source = root().join("node/gateways/s3/src");
    let mut problems = Vec::new();
    for path in rust_files(&source) {
        let inside = path.strip_prefix(&source).unwrap().with_extension("");
        let module = inside.iter().next().unwrap().to_str().unwrap();
        if module == "lib" {
            continue;
        }
        let Some(position) = S3_MODULES.iter().position(|name| *name == module) else {
            problems.push(format!("{} belongs to no module of {S3_MODULES:?}", shown(&path)));
            continue;
        };
        let higher: Vec<String> = S3_MODULES[position + 1..].iter().map(|name| format!("crate::{name}")).collect();
        for (number, line) in fs::read_to_string(&path).unwrap().lines().enumerate() {
            if let Some(used) = higher.iter().find(|used| line.contains(used.as_str())) {
                problems.push(format!("{}:{} uses {used}", shown(&path), number + 1));
            }
        }
    }
    demand_none("imports from higher modules", &problems);
}

/// Planted bugs are deliberate bugs that the simulations must find. Only the crates in `chaos` enable one, and no
/// shipped crate depends on them.
#[test]
fn no_planted_bug_can_be_enabled_in_the_binary() {
    let mut problems = Vec::new();
    for path in rust_files(&root()).iter().filter(|path| !path.ends_with("tidy.rs")) {
        let (text, place) = (fs::read_to_string(path).unwrap(), shown(path));
        let may_enable = place.starts_with("chaos/") || place == "proto/types/src/plant.rs";
        for (number, line) in text.lines().enumerate() {
            if line.contains("enable_on_this_thread") && !may_enable {
                problems.push(format!("{place}:{} enables a planted bug", number + 1));
            }
        }
    }
    let workspace: toml::Table = toml::from_str(&fs::read_to_string(root().join("Cargo.toml")).unwrap()).unwrap();
    for member in workspace["workspace"]["members"].as_array().unwrap().iter().filter_map(|member| member.as_str()) {
        let text = fs::read_to_string(root().join(member).join("Cargo.toml")).unwrap();
        let manifest: toml::Table = toml::from_str(&text).unwrap();
        let is_chaos = |name: &String| name.starts_with("meridian-chaos") || name == "meridian-simulator";
        let is_shipped = member != "tests" && !member.starts_with("chaos");
        if is_shipped && manifest["dependencies"].as_table().unwrap().keys().any(is_chaos) {
            problems.push(format!("{member} depends on the simulation"));
        }
    }
    demand_none("planted bugs that could reach the binary", &problems);
}

/// Elsewhere, an addition to a type would be written or read without its feature level.
#[test]
fn only_the_encoding_module_calls_postcard() {
    // The store of the simulation never outlives its process.
    const CALLERS: [&str; 2] = ["proto/types/src/encoding.rs", "node/metadata/store/src/database/in_memory.rs"];
    let calls = |path: &PathBuf| {
        let source = fs::read_to_string(path).unwrap();
        source.split("#[cfg(test)]\nmod tests {").next().is_some_and(|shipped| shipped.contains("postcard::"))
    };
    let callers = rust_files(&root()).into_iter().filter(calls).map(|path| shown(&path));
    let is_test = |path: &str| path.ends_with("tests.rs") || path.contains("tests/");
    let problems: Vec<String> = callers.filter(|path| !is_test(path) && !CALLERS.contains(&path.as_str())).collect();
    demand_none("files that must use meridian_types::encoding instead of postcard", &problems);
}
