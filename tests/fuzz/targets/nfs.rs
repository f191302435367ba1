//! `meridian_fuzz::nfs` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| meridian_fuzz::nfs::check(input));
