//! The list of lost writes: `meridian dc lost-writes`, and the file that `meridian dc forget` writes.
//!
//! The file has one line of JSON for each lost write, and a last line with a summary.
//!
//! Invariants: the file is replaced atomically; a reverted write that was listed after a datacenter was declared
//! lost is never erased.

use std::fmt::{Display, Formatter};
use std::fs::File;
use std::io::{BufWriter, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use meridian_admin_api::{AdminApi, DepartureProgress};
use meridian_admin_client::departure::{Departure, ListStore, LostList};
use meridian_admin_client::drill::time;
use meridian_types::short_bytes;
use serde_json::Value;

use super::through;
use crate::arguments::ConnectionArgs;
use crate::output::{remark, say, say_json, table};

pub(super) struct ListFile(pub PathBuf);

impl Display for ListFile {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        self.0.display().fmt(f)
    }
}

impl ListStore for ListFile {
    /// Reads the list that an earlier run has saved. The name of the datacenter and `known_until_ms` identify the loss.
    /// The list is empty if there is no file, or if the file has only a preview from before the loss. The list of
    /// another loss is renamed, so that it is not overwritten.
    ///
    /// # Errors
    /// The file can't be read or renamed.
    fn read(&self, loss: &DepartureProgress) -> Result<LostList> {
        let (path, name, known_until_ms) = (&self.0, loss.name.as_str(), loss.known_until_ms);
        let (mut list, shown) = (LostList::default(), path.display());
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
        if list.writes().next().is_some()
            && (summary["datacenter"] != name || summary["known_until_ms"] != known_until_ms)
        {
            let aside = with_suffix(path, &summary["known_until_ms"].as_u64().unwrap_or(0).to_string());
            std::fs::rename(path, &aside).with_context(|| format!("rename {shown}"))?;
            remark(format!("{shown} was the list of another loss, and is now {}", aside.display()));
            return Ok(LostList::default());
        }
        Ok(list)
    }

    #[allow(clippy::disallowed_methods, reason = "the file belongs to a command, not to a running node")]
    fn save(&self, list: &LostList, summary: &Departure) -> Result<()> {
        let path = &self.0;
        let write = || -> Result<()> {
            let new = with_suffix(path, "new");
            let mut file = BufWriter::new(File::create(&new)?);
            for write in list.writes() {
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
        through(&client).fetch_reverted(&mut list, name).await?;
    } else {
        let datacenters = client.datacenters().await?;
        for asked in datacenters.iter().filter(|row| matches!(row.state.as_str(), "member" | "leaving")) {
            let fetched = async { through(&connection.client_in(&asked.name)?).fetch_reverted(&mut list, name).await };
            fetched.await.with_context(|| format!("ask {} (--endpoint asks only one datacenter)", asked.name))?;
        }
    }
    through(&client).fetch_undecodable(&mut list, name, false).await?;
    if connection.json {
        say_json(&list.writes().collect::<Vec<_>>())?;
    } else if list.writes().next().is_none() {
        say(format!("no write is recorded as lost with {name}"))?;
    } else {
        let mut rows = table(&["BUCKET", "KEY", "VERSION", "SIZE", "WRITTEN", "NOW"]);
        for write in list.writes().cloned() {
            let fate = if write.kept { "kept; too few segments" } else { "removed" };
            let now = write.now.map_or_else(|| fate.to_owned(), |now| format!("as of {}", time(now.written_ms)));
            let (size, written) = (short_bytes(write.size), time(write.written_ms));
            rows.add_row(vec![write.bucket, write.key, write.version, size, written, now]);
        }
        say(rows)?;
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use meridian_admin_api::LostWriteListing;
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
        let loss = |known_until_ms| DepartureProgress { name: "dc-a".to_owned(), known_until_ms, ..Default::default() };
        let read = |path: &Path, known_until_ms| ListFile(path.to_owned()).read(&loss(known_until_ms)).unwrap();
        let run = |state: &str, keys: &[&str]| {
            let mut list = read(&path, 7);
            keys.iter().for_each(|key| list.add(write(key)));
            let (datacenter, state) = ("dc-a".to_owned(), state.to_owned());
            let summary = Departure { datacenter, state, known_until_ms: 7, ..Departure::default() };
            ListFile(path.clone()).save(&list, &summary).unwrap();
            list.count()
        };
        assert_eq!(run("member", &["previewed"]), 1);
        assert_eq!(run("lost", &["a", "b"]), 2, "a preview from before the loss is replaced");
        assert_eq!(run("lost", &["b", "c"]), 3);
        assert_eq!(run("forgotten", &[]), 3);
        assert_eq!(read(&path, 8).count(), 0, "this is another loss");
        assert_eq!(read(&with_suffix(&path, "7"), 7).count(), 3);
    }
}
