//! Randomness of the operating system, and ids made from it.
//!
//! Invariants: bytes for cryptographic keys are generated only when they are needed. Bytes for ids are generated in
//! advance, to save time: every write needs two ids. Each byte is used once.

use std::cell::RefCell;

use meridian_types::{Cookie, RequestId};

use crate::simulation;

/// The number of bytes that a thread generates in advance. One large call is much cheaper than many small ones.
const AHEAD: usize = 512;

struct Ahead {
    bytes: [u8; AHEAD],
    used: usize,
}

thread_local! {
    static DRAWN: RefCell<Ahead> = const { RefCell::new(Ahead { bytes: [0; AHEAD], used: AHEAD }) };
}

/// Fills `bytes` with random bytes suitable for cryptographic keys.
pub fn fill(bytes: &mut [u8]) {
    if let Some(machine) = simulation::current() {
        return machine.fill_random(bytes);
    }
    // Without entropy a node can create neither keys nor ids, so it must not continue.
    aws_lc_rs::rand::fill(bytes).expect("the operating system gives entropy");
}

/// Random bytes suitable for cryptographic keys.
pub fn secret<const LENGTH: usize>() -> [u8; LENGTH] {
    let mut bytes = [0; LENGTH];
    fill(&mut bytes);
    bytes
}

fn array<const LENGTH: usize>() -> [u8; LENGTH] {
    DRAWN.with_borrow_mut(|ahead| {
        if ahead.used + LENGTH > AHEAD {
            fill(&mut ahead.bytes);
            ahead.used = 0;
        }
        let mut bytes = [0; LENGTH];
        bytes.copy_from_slice(&ahead.bytes[ahead.used..ahead.used + LENGTH]);
        ahead.used += LENGTH;
        bytes
    })
}

/// A new id for one raft proposal. Retries of the proposal use the same id (retry-under-request-id).
pub fn request_id() -> RequestId {
    RequestId(array())
}

/// A new cookie: the random part of the id of a needle (a blob in a volume).
pub fn cookie() -> Cookie {
    Cookie(u32::from_le_bytes(array()))
}

/// The random part of an upload id.
pub fn upload_bytes() -> [u8; 15] {
    array()
}

/// A number below `bound`, for spreading load and jitter; `bound` is at least 1.
pub fn below(bound: u64) -> u64 {
    assert!(bound > 0, "the bound must be at least 1");
    u64::from_le_bytes(array()) % bound
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_differ() {
        let mut ids: Vec<RequestId> = (0..1000).map(|_| request_id()).collect();
        ids.sort_unstable();
        ids.dedup();
        assert_eq!(ids.len(), 1000);
        assert!((0..100).all(|_| below(7) < 7));
    }
}
