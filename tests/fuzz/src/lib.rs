//! Properties that must hold for any input of a client, with one check function per fuzz target.
//! `tests/tests/fuzz_seeds.rs` runs the same functions on the files in `seeds/`. When the fuzzer finds a crash, add the
//! crashing input to `seeds/` as a regression test.
//!
//! Invariants: a check depends only on its input, and panics if a property does not hold.

pub mod chunked;
pub mod forms;
pub mod framing;
pub mod policies;
pub mod signatures;
