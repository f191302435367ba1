//! The version of this program, with the commit that it was built from.
//!
//! `make release` and `make dist` pass the commit as `MERIDIAN_COMMIT`. Other builds do not, because each commit would
//! then compile this crate again.

use std::sync::LazyLock;

/// The first digits of the commit, followed by `+changes` if the sources differed from it.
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
