//! Support for fault tests that need special privileges or tools, for example to cut a disk's power or to fail syncs.
//!
//! If a privilege or tool is missing on this machine, the test prints what is missing and passes without running.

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

/// Reports that a test was skipped. Writes to standard error directly, because the test runner would hide the output of
/// `eprintln!`.
pub fn skipped(test: &str, why: &Lacking) {
    let _ = writeln!(std::io::stderr(), "skipped: {test}: {why}");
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
