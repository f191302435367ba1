//! Replaces the C library's `clock_gettime` and `getrandom` in the simulator's process. The standard library, tokio,
//! openraft and chitchat take their time and their seeds from these functions, and offer no other way to set them.
//!
//! Invariant: on a thread that does not simulate, both functions call the kernel.

#![allow(unsafe_code, reason = "functions of the C library have raw pointers and fixed symbol names")]

use std::cell::{Cell, RefCell};
use std::time::Duration;

use libc::{c_int, c_uint, c_void, clockid_t, size_t, ssize_t, timespec};
use meridian_env::Random;

/// The clocks of one machine.
#[derive(Clone, Copy)]
pub(crate) struct Readings {
    pub monotonic: Duration,
    /// The time since 1970.
    pub wall: Duration,
}

thread_local! {
    static READINGS: Cell<Option<Readings>> = const { Cell::new(None) };
    static RANDOM: RefCell<Option<Random>> = const { RefCell::new(None) };
}

/// From now on, the clocks of this thread stand still at `readings`.
pub(crate) fn set_clocks(readings: Readings) {
    READINGS.set(Some(readings));
}

/// From now on, the entropy of this thread depends only on `seed`.
pub(crate) fn seed_entropy(seed: u64) {
    RANDOM.set(Some(Random::new(seed)));
}

/// # Safety
/// `time` must be valid for writing.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let now = match (READINGS.get(), clock) {
        (Some(readings), libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE) => readings.wall,
        (Some(readings), libc::CLOCK_MONOTONIC | libc::CLOCK_MONOTONIC_COARSE) => readings.monotonic,
        // SAFETY: the system call has the same contract as this function.
        _ => return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as c_int,
    };
    // SAFETY: the caller guarantees that the pointer is valid.
    unsafe { time.write(timespec { tv_sec: now.as_secs() as _, tv_nsec: now.subsec_nanos().into() }) };
    0
}

/// # Safety
/// `buffer` must be valid for writing `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: size_t, flags: c_uint) -> ssize_t {
    RANDOM.with_borrow_mut(|random| {
        let Some(random) = random else {
            // SAFETY: the system call has the same contract as this function.
            return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as ssize_t;
        };
        for offset in 0..length {
            // SAFETY: the offset lies within the buffer.
            unsafe { buffer.cast::<u8>().add(offset).write(random.next_u64() as u8) };
        }
        length as ssize_t
    })
}
