//! Support for fault tests that need special privileges or tools, for example to cut a disk's power or to fail syncs.
//!
//! If a privilege or tool is missing on this machine, the test is reported as skipped (`.ci/skipped.sh`).

use std::fmt;
use std::io::Write;
use std::process::Command;

/// The reason why a fault can't be injected on this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lacking(pub String);

impl fmt::Display for Lacking {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// Adds the running test to the list of skipped tests, which is the file that `MERIDIAN_SKIPPED` names.
///
/// # Panics
/// If there is no such list, as under `cargo test`, because the test would then count as passed.
pub fn skipped(what: &str, why: &Lacking) {
    let Some(list) = std::env::var_os("MERIDIAN_SKIPPED") else { panic!("{what} can't be tested here: {why}") };
    let test = std::env::var("NEXTEST_TEST_NAME").unwrap_or_else(|_| what.to_owned());
    let line = format!("{test}: {}\n", why.0.replace('\n', " "));
    let added = std::fs::File::options().append(true).open(list).and_then(|mut list| list.write_all(line.as_bytes()));
    added.expect("the list of skipped tests can be written");
}

/// Runs a system tool and returns what it printed.
pub(crate) fn run(program: &str, arguments: &[&str]) -> Result<String, Lacking> {
    let path = format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default());
    let said = || format!("{program} {}", arguments.join(" "));
    let output = Command::new(program).args(arguments).env("PATH", path).env("LC_ALL", "C").output();
    let output = output.map_err(|error| Lacking(format!("{program}: {error}")))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }
    Err(Lacking(format!("{}: {}", said(), String::from_utf8_lossy(&output.stderr).trim())))
}
