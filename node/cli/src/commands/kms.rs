//! `meridian kms`: the named keys that objects are encrypted under.
//!
//! The keys are in the catalog, and the command changes them through the admin API. It edits the nodes' key lists
//! (`kms.toml`) instead if `--file` is given, or if no node runs. The command then says so. Nodes add their lists to
//! the catalog.
//!
//! Invariant: when a command changes a key, the key gets the same number of versions in every list that the command
//! edits.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use meridian_admin_api::{AdminApi, KmsKey, KmsKeyAction, KmsKeyRequest};
use meridian_admin_client::AdminClient;
use meridian_server::UsageError;
use meridian_server::config::NodeConfig;
use meridian_server::secrets::key_list::KeyList;
use meridian_server::setup::node_files;

use super::user::warn_unconfirmed;
use crate::arguments::{ConnectionArgs, KeyLists, KmsCommand};
use crate::client::ready_path;
use crate::output::{Table, remark, show, table};

pub async fn kms(connection: &ConnectionArgs, command: KmsCommand) -> Result<ExitCode> {
    let (key_lists, request) = match command {
        KmsCommand::List { key_lists } => (key_lists, None),
        KmsCommand::Create { id, key_lists } => (key_lists, Some(KmsKeyRequest { id, change: KmsKeyAction::Create })),
        KmsCommand::Rotate { id, key_lists } => (key_lists, Some(KmsKeyRequest { id, change: KmsKeyAction::Rotate })),
        KmsCommand::Disable { id, key_lists } => (key_lists, Some(KmsKeyRequest { id, change: KmsKeyAction::Disable })),
        KmsCommand::Enable { id, key_lists } => (key_lists, Some(KmsKeyRequest { id, change: KmsKeyAction::Enable })),
    };
    if let Some(file) = &key_lists.file {
        return in_lists(connection, std::slice::from_ref(file), request.as_ref(), "--file is given");
    }
    let ready_file = key_lists.dir.as_ref().map(|directory| directory.join("ready.json"));
    let ready_file = ready_file.or_else(|| connection.ready_file.clone());
    let client = ConnectionArgs { ready_file, ..connection.clone() }.client()?;
    let error = match in_catalog(connection, &client, request.as_ref()).await {
        Err(error) => error,
        done => return done,
    };
    let is_down = client.texts("/healthz").await.iter().all(|(_, text)| text.is_none());
    match lists(connection, &key_lists) {
        Ok(lists) if is_down => in_lists(connection, &lists, request.as_ref(), "no node responds"),
        _ => Err(error),
    }
}

async fn in_catalog(
    connection: &ConnectionArgs,
    client: &AdminClient,
    request: Option<&KmsKeyRequest>,
) -> Result<ExitCode> {
    let Some(request) = request else {
        let keys = client.list_kms_keys().await?;
        return show(connection, &keys, || rows_of(&keys));
    };
    let done = client.change_kms_key(request).await?;
    let key = KmsKey { id: request.id.clone(), versions: done.versions, disabled: done.disabled };
    let still = if key.disabled { "the key still works" } else { "the key keeps its old state" };
    let code = show(connection, &done, || rows_of(&[key]))?;
    warn_unconfirmed(&done.change, still);
    Ok(code)
}

fn in_lists(
    connection: &ConnectionArgs,
    lists: &[PathBuf],
    request: Option<&KmsKeyRequest>,
    reason: &str,
) -> Result<ExitCode> {
    let Some(KmsKeyRequest { id, change }) = request else {
        let keys: Vec<KmsKey> = all_keys(lists)?.into_values().collect();
        remark(format!("{reason}, so this shows only kms.toml; the cluster may know more keys and newer states"));
        return show(connection, &keys, || rows_of(&keys));
    };
    let key = match change {
        KmsKeyAction::Create if all_keys(lists)?.contains_key(id) => {
            bail!("key {id} already exists; give it a new version with `meridian kms rotate`");
        }
        KmsKeyAction::Create => edit(lists, id, |_| ())?,
        KmsKeyAction::Rotate => {
            let newest = known(lists, id)?.versions;
            let next = newest.checked_add(1).context("the key has reached the maximum number of versions")?;
            edit(lists, id, |key| key.versions = next)?
        }
        KmsKeyAction::Disable | KmsKeyAction::Enable => {
            let versions = known(lists, id)?.versions;
            edit(lists, id, |key| (key.versions, key.disabled) = (versions, *change == KmsKeyAction::Disable))?
        }
    };
    remark(format!(
        "{reason}, so only kms.toml was changed; copy it to the nodes. The cluster may keep the state that it already \
         has for this key: check it with `meridian kms list` while the nodes run"
    ));
    show(connection, &key, || rows_of(std::slice::from_ref(&key)))
}

/// Returns the paths of the key lists of all nodes in the cluster directory.
fn lists(connection: &ConnectionArgs, key_lists: &KeyLists) -> Result<Vec<PathBuf>> {
    let files = node_files(&directory(connection, key_lists)?)?;
    files.iter().map(|file| Ok(NodeConfig::load(file)?.encryption.keys)).collect()
}

/// Finds the cluster directory. The directory must belong to the cluster that is specified by the connection options.
/// Otherwise the command would change another cluster's keys.
fn directory(connection: &ConnectionArgs, key_lists: &KeyLists) -> Result<PathBuf> {
    if let Some(directory) = &key_lists.dir {
        return Ok(directory.clone());
    }
    let beside = match (&connection.ready_file, &connection.endpoint) {
        (None, Some(_)) => None,
        (named, _) => ready_path(named.as_deref())?.parent().map(Path::to_owned),
    };
    let holds_nodes =
        |directory: &PathBuf| node_files(directory).is_ok_and(|files| files.iter().all(|file| file.exists()));
    let advice = "specify the cluster directory with --dir D, or one list with --file F";
    beside.filter(holds_nodes).ok_or_else(|| UsageError(advice.to_owned()).into())
}

/// Every key in any of the lists, with its newest version.
fn all_keys(lists: &[PathBuf]) -> Result<BTreeMap<String, KmsKey>> {
    let mut keys: BTreeMap<String, KmsKey> = BTreeMap::new();
    for list in lists {
        for key in KeyList::load(list)?.entries() {
            let found = keys.entry(key.id.clone()).or_insert_with(|| key.clone());
            found.versions = found.versions.max(key.versions);
            found.disabled |= key.disabled;
        }
    }
    Ok(keys)
}

fn known(lists: &[PathBuf], id: &str) -> Result<KmsKey> {
    all_keys(lists)?.remove(id).with_context(|| format!("there is no key {id}; see `meridian kms list`"))
}

/// Changes a key in every list, and returns it. If a list does not contain the key yet, the key is added first.
fn edit(lists: &[PathBuf], id: &str, set: impl Fn(&mut KmsKey)) -> Result<KmsKey> {
    let change = |list: &mut KeyList| -> Result<()> {
        list.add(id)?;
        set(list.entry(id).context("the key was just added")?);
        Ok(())
    };
    for list in lists {
        KeyList::update(list, change).with_context(|| format!("change {}", list.display()))?;
    }
    known(lists, id)
}

fn rows_of(keys: &[KmsKey]) -> Table {
    let mut rows = table(&["ID", "VERSIONS", "STATE"]);
    for key in keys {
        let state = if key.disabled { "disabled" } else { "enabled" };
        rows.add_row(vec![key.id.clone(), key.versions.to_string(), state.to_owned()]);
    }
    rows
}
