//! Runs the fuzz checks on their seed files, without the fuzzer. Every input that ever caused a crash is a seed file.
//! These inputs therefore serve as regression tests, even where `cargo fuzz` can't be installed.

use std::path::Path;

#[path = "../fuzz/src/lib.rs"]
mod targets;

type Check = fn(&[u8]);

#[test]
fn fuzz_targets_accept_every_seed() {
    let checks: [(&str, Check); 8] = [
        ("signatures", targets::signatures::check),
        ("chunked", targets::chunked::check),
        ("forms", targets::forms::check),
        ("policies", targets::policies::check),
        ("framing", targets::framing::check),
        ("nbd", targets::nbd::check),
        ("nfs", targets::nfs::check),
        ("tokens", targets::tokens::check),
    ];
    let seeds = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/seeds");
    for (target, check) in checks {
        let mut count = 0;
        for seed in std::fs::read_dir(seeds.join(target)).unwrap() {
            let path = seed.unwrap().path();
            // If a check panics, the last path in the output is the seed that caused it.
            println!("{}", path.display());
            check(&std::fs::read(path).unwrap());
            count += 1;
        }
        assert!(count > 0, "{target} has no seeds");
    }
}
