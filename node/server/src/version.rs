//! The version of this program, with the commit that it was built from.
//!
//! `make release` and `make dist` pass the commit as `MERIDIAN_COMMIT`. Other builds do not pass it, to avoid
//! recompiling this crate after each commit.

use std::sync::LazyLock;

/// The abbreviated commit hash, followed by `+changes` if the sources had uncommitted changes.
pub const COMMIT: Option<&str> = option_env!("MERIDIAN_COMMIT");

/// What `meridian --version` prints after the name.
pub fn text() -> &'static str {
    static TEXT: LazyLock<String> = LazyLock::new(|| with_commit(COMMIT));
    &TEXT
}

fn with_commit(commit: Option<&str>) -> String {
    let version = env!("CARGO_PKG_VERSION");
    match commit.filter(|commit| !commit.is_empty()) {
        Some(commit) => format!("{version} (commit {commit})"),
        None => version.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_names_the_commit_if_it_is_known() {
        assert!(with_commit(Some("0123456789ab")).ends_with(" (commit 0123456789ab)"));
        assert_eq!(with_commit(None), env!("CARGO_PKG_VERSION"));
        assert_eq!(with_commit(Some("")), env!("CARGO_PKG_VERSION"));
    }
}
