//! Measures the raw speed of the disk during a benchmark run, for comparison with the server's results.

use std::fs::File;
use std::io::Write;
use std::time::Instant;

use anyhow::Result;
use serde::Serialize;

const SYNCS: usize = 200;
const LARGE_BYTES: usize = 4 << 20;
/// The probe writes as many bytes as the `large-put` workload does by default, so that both grow the page cache by the
/// same amount. This keeps their results comparable. The host of a virtual machine may allocate memory on demand, and
/// growing the page cache is then the largest cost of a write.
const LARGE_WRITES: usize = 64;

#[derive(Debug, Clone, Copy, Serialize)]
pub struct DiskProbe {
    /// Median time of an append of 4 KiB and its fdatasync.
    pub fsync_p50_us: f64,
    /// The throughput of one writer that appends 4 MiB at a time and calls fdatasync after each append, like
    /// `dd oflag=dsync`.
    pub synced_bytes_per_second: f64,
}

/// Measures the disk that holds the temporary directory.
pub fn probe() -> Result<DiskProbe> {
    let mut file = tempfile::tempfile()?;
    let mut micros = Vec::with_capacity(SYNCS);
    for _ in 0..SYNCS {
        micros.push(append(&mut file, &[7; 4096])? * 1e6);
    }
    micros.sort_by(f64::total_cmp);
    let block = vec![7; LARGE_BYTES];
    let mut seconds = 0.0;
    for _ in 0..LARGE_WRITES {
        seconds += append(&mut file, &block)?;
    }
    let synced_bytes_per_second = (LARGE_BYTES * LARGE_WRITES) as f64 / seconds;
    Ok(DiskProbe { fsync_p50_us: micros[SYNCS / 2], synced_bytes_per_second })
}

/// Appends `block` and syncs it. Returns the elapsed time in seconds.
#[allow(clippy::disallowed_methods, reason = "it measures the disk")]
fn append(file: &mut File, block: &[u8]) -> Result<f64> {
    let started = Instant::now();
    file.write_all(block)?;
    file.sync_data()?;
    Ok(started.elapsed().as_secs_f64())
}
