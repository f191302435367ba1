//! The part of the chaos suite that `make test` runs: all scenarios, and a few seeds.

use std::process::Command;

/// Runs the suite, checks its exit code, and returns its output.
fn run(arguments: &str, code: i32) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_meridian-chaos"));
    let output = command.arg("--jobs=1").args(arguments.split(' ')).output().unwrap();
    let [printed, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    assert_eq!(output.status.code(), Some(code), "{printed}{errors}");
    printed
}

#[test]
fn all_scenarios_pass() {
    run("--scenarios --keep-going", 0);
}

#[test]
fn seeds_pass_and_have_the_same_trace_in_two_processes() {
    assert!(run("--seeds=3 --twice", 0).contains("3 runs, 0 with a violation"));
}
