//! The list of lost writes: `meridian dc lost-writes`, and the file that `meridian dc forget` writes.
//!
//! The file has one line of JSON for each lost write, and a last line with a summary. The whole list is kept in memory.
//!
//! Invariants: the file is replaced atomically; a reverted write that was listed after a datacenter was declared
//! lost is never erased.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufWriter, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use meridian_admin_api::{AdminApi, DepartureRequest, LostWriteListing};
use meridian_admin_client::AdminClient;
use meridian_types::short_bytes;
use serde::Serialize;
use serde_json::Value;
use tokio::time::Instant;

use super::PROGRESS_INTERVAL;
use crate::arguments::ConnectionArgs;
use crate::output::{remark, say, say_json, table};

/// Lost writes without duplicates, by bucket, key, version, time and ETag.
#[derive(Debug, Default)]
pub(super) struct LostList(BTreeMap<(String, String, String, u64, String), LostWriteListing>);

impl LostList {
    /// The number of writes that are reverted.
    pub fn count(&self) -> u64 {
        self.0.len() as u64 - self.kept()
    }

    /// The number of versions that are kept, although too few of their segments remain.
    pub fn kept(&self) -> u64 {
        self.0.values().filter(|write| write.kept).count() as u64
    }

    /// The number of writes whose keys have an older version again.
    pub fn replaced_by_older(&self) -> u64 {
        self.0.values().filter(|write| write.now.is_some()).count() as u64
    }

    fn add(&mut self, write: LostWriteListing) {
        let LostWriteListing { bucket, key, version, written_ms, etag, .. } = write.clone();
        let name = (bucket, key, version, written_ms, etag);
        if !write.kept || !self.0.contains_key(&name) {
            self.0.insert(name, write);
        }
    }

    /// Adds the writes from all pages of a request.
    pub async fn fetch(&mut self, client: &AdminClient, mut request: DepartureRequest) -> Result<()> {
        let mut printed = Instant::now();
        loop {
            let page = client.lost_writes(&request).await?;
            page.writes.into_iter().for_each(|write| self.add(write));
            if page.next.is_none() {
                return Ok(());
            }
            if printed.elapsed() >= PROGRESS_INTERVAL {
                printed = Instant::now();
                remark(format!("searching for lost writes: {} so far", self.count()));
            }
            request.after = page.next;
        }
    }

    /// Adds the writes that were lost with the datacenter `name`, and that the client's datacenter has reverted.
    pub async fn fetch_reverted(&mut self, client: &AdminClient, name: &str) -> Result<()> {
        self.fetch(client, DepartureRequest { reverted: true, ..DepartureRequest::of(name) }).await
    }

    /// Replaces the kept versions by those that can't be decoded now, or without `name` if `dry_run` is set.
    pub async fn fetch_undecodable(&mut self, client: &AdminClient, name: &str, dry_run: bool) -> Result<()> {
        self.0.retain(|_, write| !write.kept);
        self.fetch(client, DepartureRequest { undecodable: true, dry_run, ..DepartureRequest::of(name) }).await
    }

    /// Reads the list that an earlier run has saved. The name of the datacenter and `known_until_ms` identify the loss.
    /// The list is empty if there is no file, or if the file has only a preview from before the loss. The list of
    /// another loss is renamed, so that it is not overwritten.
    ///
    /// # Errors
    /// The file can't be read or renamed.
    pub fn read(path: &Path, name: &str, known_until_ms: u64) -> Result<Self> {
        let (mut list, shown) = (Self::default(), path.display());
        let text = match std::fs::metadata(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(list),
            found => {
                ensure!(found?.is_file(), "{shown} is not a regular file; name another one with --report");
                std::fs::read_to_string(path).with_context(|| format!("read {shown}"))?
            }
        };
        let last = text.lines().last().and_then(|line| serde_json::from_str::<Value>(line).ok()).unwrap_or_default();
        let summary = &last["summary"];
        if summary["state"] != "lost" && summary["state"] != "forgotten" {
            return Ok(list);
        }
        text.lines().filter_map(|line| serde_json::from_str(line).ok()).for_each(|write| list.add(write));
        if !list.0.is_empty() && (summary["datacenter"] != name || summary["known_until_ms"] != known_until_ms) {
            let aside = with_suffix(path, &summary["known_until_ms"].as_u64().unwrap_or(0).to_string());
            std::fs::rename(path, &aside).with_context(|| format!("rename {shown}"))?;
            remark(format!("{shown} was the list of another loss, and is now {}", aside.display()));
            return Ok(Self::default());
        }
        Ok(list)
    }

    /// Replaces the file at `path` with this list, durably.
    #[allow(clippy::disallowed_methods, reason = "the file belongs to a command, not to a running node")]
    pub fn save(&self, path: &Path, summary: &impl Serialize) -> Result<()> {
        let write = || -> Result<()> {
            let new = with_suffix(path, "new");
            let mut file = BufWriter::new(File::create(&new)?);
            for write in self.0.values() {
                serde_json::to_writer(&mut file, write)?;
                file.write_all(b"\n")?;
            }
            serde_json::to_writer(&mut file, &serde_json::json!({ "summary": summary }))?;
            file.write_all(b"\n")?;
            file.into_inner().map_err(std::io::IntoInnerError::into_error)?.sync_all()?;
            std::fs::rename(&new, path)?;
            let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
            Ok(File::open(directory.unwrap_or(Path::new(".")))?.sync_all()?)
        };
        write().with_context(|| format!("write {}", path.display()))
    }
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{suffix}"));
    name.into()
}

/// Runs `dc lost-writes`. The datacenter that has reverted a write records it: the rebuilt datacenter itself, or the
/// one in which `dc forget` ran. So all datacenters are asked, unless `--endpoint` names one.
pub async fn lost_writes(connection: &ConnectionArgs, name: &str) -> Result<ExitCode> {
    let (mut list, client) = (LostList::default(), connection.client()?);
    if connection.endpoint.is_some() {
        list.fetch_reverted(&client, name).await?;
    } else {
        let datacenters = client.datacenters().await?;
        for asked in datacenters.iter().filter(|row| matches!(row.state.as_str(), "member" | "leaving")) {
            let fetched = async { list.fetch_reverted(&connection.client_in(&asked.name)?, name).await };
            fetched.await.with_context(|| format!("ask {} (--endpoint asks only one datacenter)", asked.name))?;
        }
    }
    list.fetch_undecodable(&client, name, false).await?;
    if connection.json {
        say_json(&list.0.values().collect::<Vec<_>>())?;
    } else if list.0.is_empty() {
        say(format!("no write is recorded as lost with {name}"))?;
    } else {
        let mut rows = table(&["BUCKET", "KEY", "VERSION", "SIZE", "WRITTEN", "NOW"]);
        for write in list.0.into_values() {
            let fate = if write.kept { "kept; too few segments" } else { "removed" };
            let now = write.now.map_or_else(|| fate.to_owned(), |now| format!("as of {}", time(now.written_ms)));
            let (size, written) = (short_bytes(write.size), time(write.written_ms));
            rows.add_row(vec![write.bucket, write.key, write.version, size, written, now]);
        }
        say(rows)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Formats a time that is given in milliseconds since the Unix epoch.
pub(in crate::commands) fn time(unix_ms: u64) -> String {
    let at = i64::try_from(unix_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    at.map_or_else(|| "an unknown time".to_owned(), |at| at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn write(key: &str) -> LostWriteListing {
        let write = json!({ "bucket": "b", "key": key, "version": "null", "size": 1, "etag": "e", "written_in": "dc-a",
            "written_ms": 5, "now": null });
        serde_json::from_value(write).unwrap()
    }

    #[test]
    fn a_repeated_command_keeps_the_writes_that_an_earlier_one_has_listed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("dc-a-lost.jsonl");
        let run = |state: &str, keys: &[&str]| {
            let mut list = LostList::read(&path, "dc-a", 7).unwrap();
            keys.iter().for_each(|key| list.add(write(key)));
            list.save(&path, &json!({ "datacenter": "dc-a", "state": state, "known_until_ms": 7 })).unwrap();
            list.count()
        };
        assert_eq!(run("member", &["previewed"]), 1);
        assert_eq!(run("lost", &["a", "b"]), 2, "a preview from before the loss is replaced");
        assert_eq!(run("lost", &["b", "c"]), 3);
        assert_eq!(run("forgotten", &[]), 3);
        assert_eq!(LostList::read(&path, "dc-a", 8).unwrap().count(), 0, "this is another loss");
        assert_eq!(LostList::read(&with_suffix(&path, "7"), "dc-a", 7).unwrap().count(), 3);
    }
}
