//! `meridian_fuzz::nbd` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| meridian_fuzz::nbd::check(input));
