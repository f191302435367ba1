//! `meridian kms`: the named keys that objects are encrypted under.
//!
//! Each node has a file that lists the keys (its key list). The command edits these files and sends no requests. A
//! running node reloads its file when it changes.
//!
//! Invariant: when a command changes a key, the key gets the same number of versions in every list that the command
//! edits.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail};

use super::user::show;
use crate::cli::{ConnectionArgs, KeyPlace, KmsCommand};
use crate::client::UsageError;
use crate::config::NodeConfig;
use crate::dev::default_directory;
use crate::init::node_files;
use crate::key_list::{KeyEntry, KeyList};
use crate::output::{Table, table};

pub fn kms(connection: &ConnectionArgs, command: KmsCommand) -> Result<ExitCode> {
    match command {
        KmsCommand::List { place } => {
            let keys: Vec<KeyEntry> = all_keys(&lists(connection, &place)?)?.into_values().collect();
            show(connection, &keys, || rows_of(&keys))
        }
        KmsCommand::Create { id, place } => {
            let lists = lists(connection, &place)?;
            if all_keys(&lists)?.contains_key(&id) {
                bail!("key {id} already exists; give it a new version with `meridian kms rotate`");
            }
            change(connection, &lists, &id, |list| list.add(&id).map(drop))
        }
        KmsCommand::Rotate { id, place } => {
            let lists = lists(connection, &place)?;
            let newest = known(&lists, &id)?.versions;
            let next = newest.checked_add(1).context("the key has reached the maximum number of versions")?;
            change(connection, &lists, &id, |list| set(list, &id, |key| key.versions = next))
        }
        KmsCommand::Disable { id, place } => set_disabled(connection, &place, &id, true),
        KmsCommand::Enable { id, place } => set_disabled(connection, &place, &id, false),
    }
}

fn set_disabled(connection: &ConnectionArgs, place: &KeyPlace, id: &str, disabled: bool) -> Result<ExitCode> {
    let lists = lists(connection, place)?;
    let versions = known(&lists, id)?.versions;
    change(connection, &lists, id, |list| {
        set(list, id, |key| {
            key.versions = key.versions.max(versions);
            key.disabled = disabled;
        })
    })
}

/// Returns the paths of the key lists to use: the file given with `--file`, or else the list of every node in the
/// cluster directory.
fn lists(connection: &ConnectionArgs, place: &KeyPlace) -> Result<Vec<PathBuf>> {
    if let Some(file) = &place.file {
        return Ok(vec![file.clone()]);
    }
    let files = node_files(&directory(connection, place)?)?;
    files.iter().map(|file| Ok(NodeConfig::load(file)?.encryption.keys)).collect()
}

/// Finds the cluster directory. The directory must belong to the cluster that is specified by the connection options.
/// Otherwise the command would change another cluster's keys.
fn directory(connection: &ConnectionArgs, place: &KeyPlace) -> Result<PathBuf> {
    if let Some(directory) = &place.dir {
        return Ok(directory.clone());
    }
    let beside = match (&connection.ready_file, &connection.endpoint) {
        (None, None) => return Ok(default_directory()),
        (ready_file, _) => ready_file.as_deref().and_then(Path::parent).map(Path::to_owned),
    };
    let holds_nodes =
        |directory: &PathBuf| node_files(directory).is_ok_and(|files| files.iter().all(|file| file.exists()));
    let advice = "keys are stored in files: specify the cluster directory with --dir D, or one list with --file F";
    beside.filter(holds_nodes).ok_or_else(|| UsageError(advice.to_owned()).into())
}

/// Every key in any of the lists, with its newest version.
fn all_keys(lists: &[PathBuf]) -> Result<BTreeMap<String, KeyEntry>> {
    let mut keys: BTreeMap<String, KeyEntry> = BTreeMap::new();
    for list in lists {
        for key in KeyList::load(list)?.entries() {
            let found = keys.entry(key.id.clone()).or_insert_with(|| key.clone());
            found.versions = found.versions.max(key.versions);
            found.disabled |= key.disabled;
        }
    }
    Ok(keys)
}

fn known(lists: &[PathBuf], id: &str) -> Result<KeyEntry> {
    all_keys(lists)?.remove(id).with_context(|| format!("there is no key {id}; see `meridian kms list`"))
}

/// Changes a key in one list. If this list does not contain the key yet, the key is added first.
fn set(list: &mut KeyList, id: &str, set: impl Fn(&mut KeyEntry)) -> Result<()> {
    list.add(id)?;
    set(list.entry(id).context("the key was just added")?);
    Ok(())
}

fn change(
    connection: &ConnectionArgs,
    lists: &[PathBuf],
    id: &str,
    change: impl Fn(&mut KeyList) -> Result<()>,
) -> Result<ExitCode> {
    for list in lists {
        KeyList::update(list, &change).with_context(|| format!("change {}", list.display()))?;
    }
    let key = known(lists, id)?;
    show(connection, &key, || rows_of(std::slice::from_ref(&key)))
}

fn rows_of(keys: &[KeyEntry]) -> Table {
    let mut rows = table(&["ID", "VERSIONS", "STATE"]);
    for key in keys {
        let state = if key.disabled { "disabled" } else { "enabled" };
        rows.add_row(vec![key.id.clone(), key.versions.to_string(), state.to_owned()]);
    }
    rows
}
