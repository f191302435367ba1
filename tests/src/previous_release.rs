//! The binary of the previous release, which `.ci/previous-release.sh` builds before the tests.

use std::path::PathBuf;

use crate::machine::Lacking;

/// The commit that the previous release is built from.
const COMMIT: &str = include_str!("../previous-release");

/// # Errors
/// The binary was not built. Either the clone does not contain the commit, or the tests were not started by `make`.
pub fn previous_release() -> Result<PathBuf, Lacking> {
    let home = || PathBuf::from(std::env::var_os("HOME").unwrap_or_default()).join(".cache/meridian");
    let cache = std::env::var_os("MERIDIAN_CACHE").map_or_else(home, PathBuf::from);
    let program = cache.join("releases").join(COMMIT.trim()).join("meridian");
    if program.exists() {
        return Ok(program);
    }
    Err(Lacking(format!("{} is missing: run `make e2e TEST=upgrade`", program.display())))
}
