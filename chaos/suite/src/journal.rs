//! The record of a run: its timeline, how often each thing happened, and the violation that ended it.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A promise that was broken.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Violation {
    /// The number of the check (docs/rules.md), such as `C2`.
    pub check: String,
    /// The path of the key concerned, or of a prefix. It is empty if the violation concerns the whole cluster.
    pub subject: String,
    pub text: String,
}

impl Violation {
    pub fn new(check: &str, subject: &str, text: String) -> Self {
        Self { check: check.to_owned(), subject: subject.to_owned(), text }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {}: {}", self.check, self.subject, self.text)
    }
}

impl std::error::Error for Violation {}

/// Counts a check in the journal of a cluster, and returns a `Violation` unless the condition holds.
macro_rules! check {
    ($cluster:expr, $check:literal, $subject:expr, $condition:expr, $($text:tt)+) => {{
        $cluster.journal.count(concat!("check ", $check));
        let holds: bool = $condition;
        if !holds {
            return Err($crate::journal::Violation::new($check, $subject, format!($($text)+)).into());
        }
    }};
}
pub(crate) use check;

/// The result of one run.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Report {
    pub violation: Option<Violation>,
    /// The faults and commands, and the requests for the subject of the violation. Empty if there is none.
    pub timeline: Vec<String>,
    pub counts: BTreeMap<String, u64>,
    pub seconds: u64,
    /// A hash of all messages and all entries of the journal.
    pub trace_hash: u64,
}

#[derive(Default)]
struct Entries {
    /// Each line with its subject.
    lines: Vec<(String, String)>,
    counts: BTreeMap<String, u64>,
    last: Duration,
}

/// Cheap to clone.
#[derive(Clone, Default)]
pub struct Journal {
    entries: Arc<Mutex<Entries>>,
    is_printed: bool,
}

impl Journal {
    /// If `is_printed`, each entry is also written to the standard error.
    pub fn new(is_printed: bool) -> Self {
        Self { is_printed, ..Self::default() }
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().expect("nothing panics under this lock")
    }

    pub fn note(&self, at: Duration, subject: &str, text: impl fmt::Display) {
        let line = format!("{:9.3} {text}", at.as_secs_f64());
        if self.is_printed {
            eprintln!("{line}");
        }
        let mut entries = self.entries();
        entries.lines.push((subject.to_owned(), line));
        entries.last = at;
    }

    pub fn count(&self, name: &str) {
        *self.entries().counts.entry(name.to_owned()).or_default() += 1;
    }

    pub fn report(&self, violation: Option<Violation>, network_hash: u64) -> Report {
        let (entries, mut hasher) = (self.entries(), DefaultHasher::new());
        (network_hash, &entries.lines).hash(&mut hasher);
        let is_shown = |subject: &str| {
            violation.as_ref().is_some_and(|violation| {
                subject.is_empty() || (!violation.subject.is_empty() && subject.starts_with(&violation.subject))
            })
        };
        let timeline =
            entries.lines.iter().filter(|(subject, _)| is_shown(subject)).map(|(_, line)| line.clone()).collect();
        Report {
            violation,
            timeline,
            counts: entries.counts.clone(),
            seconds: entries.last.as_secs(),
            trace_hash: hasher.finish(),
        }
    }
}
