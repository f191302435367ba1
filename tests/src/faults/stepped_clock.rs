//! Makes the wall clock of a single process jump, like a clock that NTP corrects. A preloaded library shifts the time
//! that the process reads.
//!
//! Invariant: the machine's clock is never set.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use crate::machine::{Lacking, run};

const SOURCE: &str = include_str!("stepped_clock.c");

/// The clock of the processes that are started with the command prefix from `SteppedClock::wrapper`.
pub struct SteppedClock {
    directory: TempDir,
    step: File,
}

impl SteppedClock {
    /// # Errors
    /// Fails if there is no C compiler.
    pub fn new() -> Result<Self, Lacking> {
        let lacking = |error: std::io::Error| Lacking(error.to_string());
        let directory = tempfile::tempdir().map_err(lacking)?;
        let path = |name: &str| directory.path().join(name);
        std::fs::write(path("clock.c"), SOURCE).map_err(lacking)?;
        std::fs::write(path("step"), 0i64.to_ne_bytes()).map_err(lacking)?;
        let text = |name: &str| path(name).to_string_lossy().into_owned();
        run("cc", &["-shared", "-fPIC", "-O1", "-o", &text("clock.so"), &text("clock.c")])?;
        let step = File::options().write(true).open(path("step")).map_err(lacking)?;
        Ok(Self { directory, step })
    }

    /// The command prefix that makes a program use this clock.
    pub fn wrapper(&self) -> Vec<String> {
        let set = |name: &str, file: &Path| format!("{name}={}", file.display());
        let directory = self.directory.path();
        vec![
            "env".to_owned(),
            set("LD_PRELOAD", &directory.join("clock.so")),
            set("MERIDIAN_TEST_CLOCK_STEP", &directory.join("step")),
        ]
    }

    /// Sets how far the wall clock of the processes under `wrapper` is ahead of the machine's clock.
    pub fn set_ahead_ms(&self, ahead_ms: i64) -> Result<()> {
        let written = self.step.write_at(&ahead_ms.to_ne_bytes(), 0).context("write the step")?;
        ensure!(written == size_of::<i64>(), "short write to the step file");
        Ok(())
    }
}
