//! The volumes that an agent serves, kept in a file beside its socket (docs/formats/agent.md).
//!
//! The file is valid only until the machine restarts. So it is replaced by a rename, but never synced.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::process::Process;
use crate::machine::is_in_use;

const VERSION: &str = "1";

/// The key of a disk is its name or id. That of a bucket is its mount point, which begins with a slash.
pub struct Records {
    path: PathBuf,
    boot: String,
    entries: Mutex<BTreeMap<String, Record>>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Record {
    pub served: Served,
    pub read_only: bool,
    pub process: Process,
    /// The open device. It keeps the kernel from giving the number to another disk after the process has ended.
    #[serde(skip)]
    pub pin: Option<Arc<File>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Served {
    Device(String),
    Bucket(String),
}

impl Record {
    pub fn new(served: Served, read_only: bool, process: Process) -> Self {
        let pin = if let Served::Device(device) = &served { File::open(device).ok().map(Arc::new) } else { None };
        Self { served, read_only, process, pin }
    }
}

impl Records {
    pub fn load(path: PathBuf) -> io::Result<Self> {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned();
        let stored = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            stored => stored?,
        };
        let damaged = || io::Error::other(format!("{} is damaged or newer; restart the machine", path.display()));
        let entries = decode(&boot, &String::from_utf8_lossy(&stored)).ok_or_else(damaged)?.into_iter();
        let entries = entries.filter(|(_, old)| match &old.served {
            Served::Device(device) => old.process.is_running() || is_in_use(device).unwrap_or(true),
            Served::Bucket(_) => true,
        });
        let entries = entries.map(|(key, old)| (key, Record::new(old.served, old.read_only, old.process)));
        Ok(Self { path, boot, entries: Mutex::new(entries.collect()) })
    }

    /// Without their pins.
    pub fn all(&self) -> BTreeMap<String, Record> {
        self.entries.lock().iter().map(|(key, record)| (key.clone(), Record { pin: None, ..record.clone() })).collect()
    }

    pub fn take_pin(&self, key: &str) -> Option<Arc<File>> {
        self.entries.lock().get_mut(key)?.pin.take()
    }

    pub fn set(&self, key: &str, record: Option<Record>) -> io::Result<()> {
        let mut entries = self.entries.lock();
        entries.remove(key);
        entries.extend(record.map(|record| (key.to_owned(), record)));
        let next = self.path.with_added_extension("new");
        fs::write(&next, encode(&self.boot, &serde_json::to_string(&*entries)?))?;
        fs::rename(next, &self.path)
    }
}

fn encode(boot: &str, json: &str) -> String {
    format!("{boot} {VERSION} {}\n{json}", blake3::hash(json.as_bytes()))
}

fn decode(boot: &str, stored: &str) -> Option<BTreeMap<String, Record>> {
    if !stored.starts_with(boot) {
        return Some(BTreeMap::new());
    }
    let (_, json) = stored.split_once('\n').filter(|(_, json)| encode(boot, json) == stored)?;
    serde_json::from_str(json).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_checked_and_end_with_a_restart_of_the_machine() {
        let json = r#"{"d":{"served":{"device":"/dev/nbd0"},"read_only":false,"process":{"id":7,"start_ticks":9}}}"#;
        let stored = format!("boot 1 {}\n{json}", blake3::hash(json.as_bytes()));
        assert_eq!(serde_json::to_string(&decode("boot", &stored).unwrap()).unwrap(), json);
        assert!(decode("later", &stored).unwrap().is_empty());
        assert!(decode("boot", &stored.replace("nbd0", "nbd1")).is_none());
        assert!(decode("boot", &stored.replace("boot 1", "boot 2")).is_none());
    }
}
