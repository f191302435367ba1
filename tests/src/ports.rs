//! Free loopback ports for a cluster: a range of 300 ports that no other test on this machine uses.

use std::fs::File;
use std::net::{TcpListener, UdpSocket};

use anyhow::{Result, bail};

/// The bounds of all ranges. They lie below the ephemeral ports of Linux (32768 and up), so that no outgoing connection
/// can occupy a reserved port.
const FIRST: u16 = 10_000;
const LAST: u16 = 32_000;
/// Size of a range: 100 ports for each of three datacenters.
const WIDTH: u16 = 300;

/// A range of ports that stays reserved until this value is dropped.
pub struct PortRange {
    base: u16,
    _lock: File,
}

impl PortRange {
    /// # Errors
    /// Every range is reserved or in use.
    pub fn take() -> Result<Self> {
        // Each user has a directory of their own, because one user can't write the files of another.
        let user = rustix::process::getuid().as_raw();
        let directory = std::env::temp_dir().join(format!("meridian-test-ports-{user}"));
        std::fs::create_dir_all(&directory)?;
        for base in (FIRST..LAST).step_by(usize::from(WIDTH)) {
            let lock = File::create(directory.join(base.to_string()))?;
            // The kernel releases the lock when the process ends, so a test that crashes does not leak its range.
            if lock.try_lock().is_ok() && is_free(base) {
                return Ok(Self { base, _lock: lock });
            }
        }
        bail!("no free range of {WIDTH} ports between {FIRST} and {LAST}")
    }

    pub fn base(&self) -> u16 {
        self.base
    }
}

fn is_free(base: u16) -> bool {
    (0..3)
        .flat_map(|dc| (0..5).map(move |port| base + 100 * dc + port))
        .all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok() && UdpSocket::bind(("127.0.0.1", port)).is_ok())
}
