//! The part of the chaos suite that `make test` runs: the short scenarios, and a few seeds.

use std::process::Command;

/// Runs the suite, checks its exit code, and returns its output.
fn run(arguments: &str, code: i32) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_meridian-chaos"));
    let output = command.arg("--jobs=1").args(arguments.split(' ')).output().unwrap();
    let [printed, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    assert_eq!(output.status.code(), Some(code), "{printed}{errors}");
    printed
}

/// The scenarios are split into several tests, so that they run side by side.
macro_rules! shards {
    ($($name:ident: $shard:literal),*) => {$(
        #[test]
        fn $name() {
            run(concat!("--scenarios --length=short --keep-going --shard=", $shard), 0);
        }
    )*};
}

shards!(scenarios_0: 0, scenarios_1: 1, scenarios_2: 2, scenarios_3: 3);
shards!(scenarios_4: 4, scenarios_5: 5, scenarios_6: 6, scenarios_7: 7);

#[test]
fn a_failure_is_reported_with_its_timeline_and_the_command_that_repeats_it() {
    let report = run("--scenario=lock-during-a-cut --plant=UnseenLockIgnored", 1);
    for part in ["2 datacenters of 1 nodes", "DELETE /bucket/key", "VIOLATION C2", "Repeat it: make chaos SEED=1"] {
        assert!(report.contains(part), "{report}");
    }
}

#[test]
fn seeds_pass_and_have_the_same_trace_in_two_processes() {
    assert!(run("--seeds=3 --twice", 0).contains("3 runs, 0 with a violation"));
}
