//! The output of commands. Results are written to standard output, and remarks to standard error.
//!
//! Invariants: if the reader closes the pipe early (`| head -1`), the command does not fail and its exit code does not
//! change. Any other failure to write a result is an error, for example a full disk.

use std::cell::RefCell;
use std::fmt::Display;
use std::io::{ErrorKind, Write};
use std::process::ExitCode;

use anyhow::{Context, Result};
use serde::Serialize;

use crate::arguments::ConnectionArgs;

/// What a command has printed.
#[derive(Debug, Default)]
pub struct Printed {
    pub results: String,
    pub remarks: String,
}

tokio::task_local! {
    static CAPTURED: RefCell<Printed>;
}

/// Runs `command`, and returns its output instead of printing it.
pub async fn capture<T>(command: impl Future<Output = T>) -> (T, Printed) {
    CAPTURED.scope(RefCell::default(), async { (command.await, CAPTURED.with(RefCell::take)) }).await
}

/// Writes one or several lines to standard output. Returns false if the reader has closed the pipe.
///
/// # Errors
/// If the write failed for any reason other than a closed pipe.
pub fn say(text: impl Display) -> Result<bool> {
    // Build the line first and write it once, so that output of other threads can't get in between.
    let line = format!("{text}\n");
    if CAPTURED.try_with(|printed| printed.borrow_mut().results.push_str(&line)).is_ok() {
        return Ok(true);
    }
    let mut output = std::io::stdout().lock();
    unless_closed(output.write_all(line.as_bytes()).and_then(|()| output.flush())).context("write to standard output")
}

/// Like `say`, for a value that is printed as JSON.
///
/// # Errors
/// As `say`.
pub fn say_json(value: &impl Serialize) -> Result<bool> {
    say(serde_json::to_string_pretty(value)?)
}

/// Prints `value` as JSON if `--json` was given. Otherwise prints the result of `text`.
pub fn show<T: Display>(
    connection: &ConnectionArgs,
    value: &impl Serialize,
    text: impl FnOnce() -> T,
) -> Result<ExitCode> {
    if connection.json { say_json(value) } else { say(text()) }?;
    Ok(ExitCode::SUCCESS)
}

/// Writes a remark to standard error. Write errors, such as a closed pipe, are ignored.
pub fn remark(text: impl Display) {
    let line = format!("{text}\n");
    if CAPTURED.try_with(|printed| printed.borrow_mut().remarks.push_str(&line)).is_err() {
        let _ = std::io::stderr().lock().write_all(line.as_bytes());
    }
}

/// Formats an error with its causes. A cause is omitted if the text already contains it.
pub fn in_words(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain().map(ToString::to_string).filter(|cause| !cause.is_empty()) {
        if text.is_empty() {
            text = cause;
        } else if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

fn unless_closed(written: std::io::Result<()>) -> std::io::Result<bool> {
    match written {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(error),
    }
}

/// Creates a table of plain columns without borders. It looks the same on a terminal and in a pipe.
pub fn table(header: &[&str]) -> Table {
    let mut table = comfy_table::Table::new();
    table.load_style(comfy_table::presets::NOTHING).set_header(header.iter().copied());
    Table(table)
}

/// Rows below a header.
pub struct Table(comfy_table::Table);

impl Table {
    pub fn add_row(&mut self, cells: Vec<String>) {
        self.0.add_row(cells);
    }

    /// Wraps text within cells if the terminal is too narrow. Do not use it for tables with values that users copy,
    /// because wrapping would split them.
    pub fn fitted(mut self) -> Self {
        self.0.set_content_arrangement(comfy_table::ContentArrangement::Dynamic);
        self
    }
}

impl Display for Table {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0.trim_fmt())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_pipe_is_ignored_but_a_full_disk_is_an_error() {
        assert!(unless_closed(Ok(())).unwrap());
        assert!(!unless_closed(Err(ErrorKind::BrokenPipe.into())).unwrap());
        assert!(unless_closed(Err(ErrorKind::StorageFull.into())).is_err());
    }

    #[test]
    fn a_cause_is_shown_once() {
        let no_file = || std::io::Error::from(ErrorKind::NotFound);
        let path = "node.toml".into();
        let error = anyhow::Error::from(meridian_server::config::ConfigError::Read { path, source: no_file() })
            .context("start");
        assert_eq!(in_words(&error), format!("start: read node.toml: {}", no_file()));
        assert_eq!(in_words(&anyhow::Error::from(no_file()).context("start")), format!("start: {}", no_file()));
    }

    #[test]
    fn table_rows_have_no_trailing_spaces() {
        let mut rows = table(&["NAME", "STATE"]);
        rows.add_row(vec!["dc-a".to_owned(), "a long one".to_owned()]);
        rows.add_row(vec!["dc-b".to_owned(), "ok".to_owned()]);
        assert_eq!(rows.to_string(), " NAME  STATE\n dc-a  a long one\n dc-b  ok");
    }
}
