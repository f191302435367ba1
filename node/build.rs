//! Lists the files of the web console, which `make console` has bundled, so that the program embeds them. Only this
//! crate has them, so a change of the console compiles nothing else.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

const BUNDLE: &str = "gateways/console/dist";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={BUNDLE}");
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets it"));
    let mut entries = Vec::new();
    for file in fs::read_dir(Path::new(BUNDLE)).into_iter().flatten() {
        let file = file?;
        // A copy, because several clones may share a build folder.
        let copy = out.join(file.file_name());
        fs::copy(file.path(), &copy)?;
        entries.push(format!("({:?}, include_bytes!({copy:?})),", file.file_name()));
    }
    entries.sort();
    fs::write(out.join("console.rs"), format!("&[{}]", entries.concat()))
}
