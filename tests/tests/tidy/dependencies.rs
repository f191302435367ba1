//! The rules for manifests: every dependency is used, and plain cargo finds the program and all of its crates.
//!
//! A dependency that no source file names, such as one for generated code, needs a comment at the end of its line that
//! says why it is there.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::source::{shipped_files, tokens};
use crate::{demand_none, files, root, rust_files, shown};

const SECTIONS: [&str; 3] = ["dependencies", "dev-dependencies", "build-dependencies"];

/// A Cargo.toml with a package, of this workspace or of a separate one.
struct Package {
    folder: PathBuf,
    text: String,
    manifest: toml::Table,
}

impl Package {
    fn all() -> Vec<Self> {
        let manifests = files(&root(), &["toml"]).into_iter().filter(|path| path.ends_with("Cargo.toml"));
        let read = |path: PathBuf| {
            let text = fs::read_to_string(&path).unwrap();
            let manifest = toml::from_str(&text).unwrap();
            Self { folder: path.parent().unwrap().to_owned(), text, manifest }
        };
        manifests.map(read).filter(|package| package.manifest.contains_key("package")).collect()
    }

    fn is_shipped(&self) -> bool {
        !["chaos", "tests"].iter().any(|folder| self.folder.starts_with(root().join(folder)))
    }

    fn dependencies(&self, section: &str) -> impl Iterator<Item = (&String, &toml::Value)> {
        self.manifest.get(section).and_then(toml::Value::as_table).into_iter().flatten()
    }

    fn explains(&self, name: &str) -> bool {
        self.text.lines().any(|line| line.split([' ', '.']).next() == Some(name) && line.contains(" # "))
    }

    /// The files in its folder, those that its manifest names, and the folders of modules with a `#[path]`.
    fn sources(&self) -> BTreeSet<PathBuf> {
        let is_own = |path: &PathBuf| {
            path.ancestors().find(|folder| folder.join("Cargo.toml").exists()) == Some(self.folder.as_path())
        };
        let mut sources: BTreeSet<PathBuf> = rust_files(&self.folder).into_iter().filter(is_own).collect();
        let targets = ["bin", "test"].into_iter().filter_map(|kind| self.manifest.get(kind)?.as_array()).flatten();
        sources.extend(targets.filter_map(|target| Some(self.folder.join(target.get("path")?.as_str()?))));
        for source in sources.clone() {
            for line in fs::read_to_string(&source).unwrap().lines() {
                if let Some(module) = line.strip_prefix("#[path = \"").and_then(|rest| rest.strip_suffix("\"]")) {
                    sources.extend(rust_files(source.with_file_name(module).parent().unwrap()));
                }
            }
        }
        sources
    }

    /// The crates that are named by the code for which `section` lists the dependencies.
    fn named_crates(&self, section: &str) -> BTreeSet<String> {
        let read = |path: &Path| tokens(&fs::read_to_string(path).unwrap());
        let code: Vec<Vec<String>> = match section {
            "build-dependencies" => vec![read(&self.folder.join("build.rs"))],
            "dependencies" if self.is_shipped() => {
                shipped_files(&self.folder.join("src")).into_iter().map(|file| file.tokens).collect()
            }
            _ => self.sources().iter().map(|path| read(path)).collect(),
        };
        code.iter().flat_map(|tokens| beginnings_of_paths(tokens)).collect()
    }
}

fn beginnings_of_paths(tokens: &[String]) -> Vec<String> {
    let is_beginning = |place: &usize| {
        let before = |distance: usize| place.checked_sub(distance).map_or("", |at| tokens[at].as_str());
        let follows_module = before(1) == "::" && before(2) != "use" && before(2).starts_with(char::is_alphabetic);
        let is_path = tokens.get(place + 1).is_some_and(|next| next == "::");
        let is_word = tokens[*place].starts_with(char::is_alphabetic);
        is_word && (before(1) == "use" || (is_path && !follows_module && before(1) != "."))
    };
    (0..tokens.len()).filter(is_beginning).map(|place| tokens[place].clone()).collect()
}

fn name_in_code(dependency: &str) -> String {
    if dependency == "md-5" { "md5".to_owned() } else { dependency.replace('-', "_") }
}

fn workspace() -> toml::Value {
    let manifest: toml::Table = toml::from_str(&fs::read_to_string(root().join("Cargo.toml")).unwrap()).unwrap();
    manifest["workspace"].clone()
}

#[test]
fn only_the_first_word_of_a_path_names_a_crate() {
    let code = tokens("a::b::c(); use d as e; x.zip::<F>(::g::h); crate::http::i(); // j::k");
    assert_eq!(beginnings_of_paths(&code), ["a", "d", "g", "crate"]);
}

#[test]
fn every_dependency_of_a_crate_is_used() {
    let mut problems = Vec::new();
    for package in Package::all() {
        for section in SECTIONS.into_iter().filter(|section| package.manifest.contains_key(*section)) {
            let named = package.named_crates(section);
            for (name, _) in package.dependencies(section) {
                if !named.contains(&name_in_code(name)) && !package.explains(name) {
                    problems.push(format!("{}/Cargo.toml: {name} in [{section}]", shown(&package.folder)));
                }
            }
        }
    }
    demand_none(
        "unused dependencies; delete them, or move them to [dev-dependencies] if only tests use them",
        &problems,
    );
}

#[test]
fn every_dependency_of_the_workspace_is_used() {
    let packages = Package::all();
    let inherited: BTreeSet<&String> = packages
        .iter()
        .flat_map(|package| SECTIONS.into_iter().flat_map(|section| package.dependencies(section)))
        .filter_map(|(name, source)| source.get("workspace").map(|_| name))
        .collect();
    let workspace = workspace();
    let unused = workspace["dependencies"].as_table().unwrap().keys().filter(|name| !inherited.contains(name));
    demand_none("entries of [workspace.dependencies] that no crate uses", &unused.cloned().collect::<Vec<_>>());
}

#[test]
fn every_dependency_of_the_console_is_used() {
    let text = fs::read_to_string(root().join("node/gateways/console/package.json")).unwrap();
    let manifest: serde_json::Value = serde_json::from_str(&text).unwrap();
    let sources = files(&root(), &["ts", "tsx", "js", "css", "py"]).into_iter();
    let sources = sources.filter(|path| !path.parent().unwrap().ends_with("dist"));
    let code: String = sources.map(|path| fs::read_to_string(path).unwrap()).collect();
    let scripts = manifest["scripts"].to_string();
    let is_used = |name: &str| {
        let program = if name == "typescript" { "tsc" } else { name };
        let imports = [format!("\"{name}\""), format!("\"{name}/"), format!("node_modules/{name}/")];
        scripts.contains(program) || imports.iter().any(|import| code.contains(import))
    };
    let names = ["dependencies", "devDependencies"].into_iter().flat_map(|it| manifest[it].as_object().unwrap().keys());
    let unused: Vec<String> = names.filter(|name| !is_used(name)).cloned().collect();
    demand_none("unused packages in the console's package.json", &unused);
}

#[test]
fn plain_cargo_tests_exactly_the_crates_of_the_program() {
    let workspace = workspace();
    let listed = workspace["default-members"].as_array().unwrap().iter();
    let listed: BTreeSet<String> = listed.map(|folder| folder.as_str().unwrap().to_owned()).collect();
    let shipped = Package::all().into_iter().filter(Package::is_shipped).map(|package| shown(&package.folder));
    let different: Vec<String> = listed.symmetric_difference(&shipped.collect()).cloned().collect();
    demand_none("crates that are missing from default-members in Cargo.toml, or do not belong there", &different);
}

/// `cargo install --git URL` searches all folders except the hidden ones, and refuses to choose between packages.
#[test]
fn cargo_install_finds_one_package_with_a_program() {
    let has_program = |package: &Package| {
        let is_searched = package.manifest["package"].get("autobins").and_then(toml::Value::as_bool) != Some(false);
        let has_usual_file = ["src/main.rs", "src/bin"].iter().any(|path| package.folder.join(path).exists());
        package.manifest.contains_key("bin") || (is_searched && has_usual_file)
    };
    let folders = Package::all().into_iter().filter(has_program).map(|package| shown(&package.folder));
    let found: Vec<String> = folders.filter(|folder| !folder.split('/').any(|name| name.starts_with('.'))).collect();
    assert_eq!(found, ["node"], "declare other programs in a hidden folder, as chaos/suite/.programs does");
}
