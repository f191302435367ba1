//! Properties that must hold for any input of a client, with one check function per fuzz target.
//! `tests/tests/fuzz_seeds.rs` runs the same functions on the files in `seeds/`. When the fuzzer finds a crash, add the
//! crashing input to `seeds/` as a regression test.
//!
//! Invariants: a check depends only on its input, and panics if a property does not hold.

pub mod chunked;
pub mod forms;
pub mod framing;
pub mod nbd;
pub mod nfs;
pub mod policies;
pub mod signatures;
pub mod tokens;

/// Runs `work` with a clock that skips all waits. Panics if it takes more than a day on that clock.
fn in_virtual_time(work: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let day = std::time::Duration::from_secs(24 * 3600);
    runtime.block_on(async { tokio::time::timeout(day, Box::pin(work)).await }).expect("it hangs");
}
