//! Injects faults into the syncs of a process, using strace. The selected fdatasync calls are skipped, and return
//! either EIO or a false success.
//!
//! strace counts the calls of each thread separately, and counts only calls on the selected files.
//!
//! Invariant: `injected` reads the faults from strace's output, so a test can prove that its fault really happened.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use anyhow::Result;
use tempfile::TempDir;

use crate::machine::{Lacking, run};

/// What a selected fdatasync call returns. In both cases, nothing is synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncResponse {
    /// EIO, as from a broken disk.
    Failure,
    /// Success, as from a disk that confirms a sync without storing the data.
    Success,
}

/// A planned fault, and the directory in which strace records its output.
#[derive(Debug)]
pub struct SyncFault {
    directory: TempDir,
    response: SyncResponse,
    /// Which calls are affected, in the notation of strace. `5` selects the fifth call of each thread. `5+` selects the
    /// fifth call and all later ones.
    when: String,
    files: Vec<PathBuf>,
}

impl SyncFault {
    /// Plans a fault for the fdatasync calls that `when` selects. Only calls on `files` are counted. If `files` is
    /// empty, calls on every file are counted.
    pub fn new(response: SyncResponse, when: &str, files: Vec<PathBuf>) -> Result<Self> {
        Ok(Self { directory: tempfile::tempdir()?, response, when: when.to_owned(), files })
    }

    /// # Errors
    /// strace is missing or can't inject faults on this machine.
    pub fn check() -> Result<(), Lacking> {
        let lacking = |error: String| Lacking(error);
        let probe = Self::new(SyncResponse::Failure, "1", Vec::new()).map_err(|error| lacking(error.to_string()))?;
        let file = probe.directory.path().join("probe");
        std::fs::write(&file, "probe").map_err(|error| lacking(error.to_string()))?;
        let file = file.to_str().ok_or_else(|| lacking("the temporary path is not UTF-8".to_owned()))?;
        let words = probe.wrapper();
        let words: Vec<&str> = words.iter().map(String::as_str).chain(["sync", "--data", file]).collect();
        let outcome = run(words[0], &words[1..]);
        match (probe.injected().as_slice(), outcome) {
            ([_, ..], _) => Ok(()),
            ([], Err(error)) => Err(error),
            ([], Ok(_)) => Err(lacking("strace does not inject errors here".to_owned())),
        }
    }

    /// The command prefix that runs a program under strace with this fault.
    pub fn wrapper(&self) -> Vec<String> {
        let response = match self.response {
            SyncResponse::Failure => "error=EIO",
            SyncResponse::Success => "retval=0",
        };
        let inject = format!("inject=fdatasync:{response}:when={}", self.when);
        let mut words: Vec<String> =
            ["strace", "-f", "--seccomp-bpf", "-qq", "-y", "-e", "trace=fdatasync,fsync", "-e", &inject]
                .map(str::to_owned)
                .into();
        for file in &self.files {
            words.extend(["-P".to_owned(), file.display().to_string()]);
        }
        words.extend(["-o".to_owned(), self.trace().display().to_string()]);
        words
    }

    fn trace(&self) -> PathBuf {
        self.directory.path().join("trace")
    }

    /// The calls into which a fault was injected, each with the path of its file.
    pub fn injected(&self) -> Vec<String> {
        injected(&std::fs::read_to_string(self.trace()).unwrap_or_default())
    }
}

/// Finds the injected calls in the output of strace. If another thread interrupts a call, strace prints the call in two
/// lines. The two lines are joined here, because only the first line contains the path.
fn injected(trace: &str) -> Vec<String> {
    let mut unfinished = HashMap::new();
    let mut found = Vec::new();
    for line in trace.lines() {
        let thread = line.split_whitespace().next().unwrap_or_default();
        if let Some(call) = line.strip_suffix("<unfinished ...>") {
            unfinished.insert(thread, call);
        } else if line.ends_with("(INJECTED)") {
            let begun =
                if line.contains("resumed>") { unfinished.get(thread).copied().unwrap_or_default() } else { "" };
            found.push(format!("{begun}{line}"));
        }
    }
    found
}

/// The files in `directory` whose names end with `ending`, sorted.
pub fn files_ending(directory: &Path, ending: &str) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.to_string_lossy().ends_with(ending) {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_trace_lines_keep_their_path() {
        let trace = "7 fdatasync(5</d/1.log> <unfinished ...>\n8 fdatasync(6</d/1.data>) = 0\n\
            7  <... fdatasync resumed>)          = -1 EIO (Input/output error) (INJECTED)\n\
            8 fdatasync(6</d/1.data>) = -1 EIO (Input/output error) (INJECTED)\n";
        let found = injected(trace);
        assert_eq!(found.len(), 2);
        assert!(found[0].contains("1.log>") && found[1].contains("1.data>"), "{found:?}");
    }
}
