//! Named points at which a test can pause a debug build and then kill it. This lets the test cause a crash exactly
//! between two steps whose order matters, without depending on timing.
//!
//! `MERIDIAN_STOP_AT=NAME=PATH` stops the first task that reaches the point with that name. The task creates the file
//! PATH and waits forever. Optimised builds have no such points.
//!
//! Invariant: without the variable nothing happens.

use std::fs::OpenOptions;

/// The variable that names a point and a file.
const VARIABLE: &str = "MERIDIAN_STOP_AT";

/// Marks the stop point with this name.
pub async fn stop_point(name: &str) {
    if !cfg!(debug_assertions) {
        return;
    }
    let Ok(wanted) = std::env::var(VARIABLE) else { return };
    let Some((place, path)) = wanted.split_once('=') else { return };
    if place == name && OpenOptions::new().write(true).create_new(true).open(path).is_ok() {
        tracing::warn!(place, path, "held for a test");
        std::future::pending::<()>().await;
    }
}
