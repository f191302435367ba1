//! The backups of a bucket, and the destinations that its owner may use.
//!
//! Invariants: only an administrator chooses a destination, because backups use the operator's credentials. S3
//! requests never change a backup that was added with `meridian backup add`.

pub(crate) mod drives;

use std::fmt;

use meridian_admin_api::BackupRequest;
use meridian_boxed::boxed;
use meridian_env::entropy;
use meridian_index::{BackupScope, BucketRow, DocumentKind, Having, RemoteLocation, SettingChange, VersionMode};
use meridian_object::{Objects, RemoteUsers};
use meridian_remote::object_store::path::Path;
use meridian_rows::ObjectError;
use meridian_types::{BucketName, DatacenterId};
use serde::{Deserialize, Serialize};

/// The most backups of a bucket, and the most allowed destinations.
const BACKUPS_MAX: usize = 8;
/// In bytes.
const DESTINATION_LENGTH_MAX: usize = 512;
const PREFIX_LENGTH_MAX: usize = 1024;
const VERSION: u32 = 1;
/// Where the segments of tiers are, below the prefix of a remote.
const TIER_FOLDER: &str = "tier";

/// A continuous copy of the current objects of a bucket in a remote store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// Random. The progress is stored under it.
    pub id: u64,
    pub to: Destination,
    /// The datacenter that runs the backup while it is a member.
    pub datacenter: DatacenterId,
    /// As in `BackupRequest`, like the next two fields.
    pub prefix: String,
    pub deletes: bool,
    pub overwrites: bool,
    /// It comes from S3's replication configuration.
    pub is_rule: bool,
    /// How many comparisons were requested.
    pub requests: u32,
    /// An operator has seen the keys that were missed up to this time, in milliseconds since the Unix epoch.
    pub acknowledged_ms: u64,
    /// It writes the changes of a cloud drive back.
    #[serde(skip)]
    pub is_write_back: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    pub remote: String,
    /// `None`: below the bucket and the prefix that the remote was registered with.
    pub bucket: Option<String>,
    /// Without a slash at either end.
    pub prefix: String,
}

#[derive(Default, Serialize, Deserialize)]
struct Document {
    version: u32,
    backups: Vec<Backup>,
    allowed: Vec<Destination>,
}

impl Backup {
    pub fn write_back(id: u64, to: Destination, datacenter: DatacenterId) -> Self {
        let (prefix, deletes, overwrites) = (String::new(), true, true);
        Self {
            id,
            to,
            datacenter,
            prefix,
            deletes,
            overwrites,
            is_rule: false,
            requests: 0,
            acknowledged_ms: 0,
            is_write_back: true,
        }
    }

    pub fn scope(&self, bucket: &BucketRow, own: DatacenterId) -> BackupScope {
        let Self { id, prefix, is_write_back, requests, acknowledged_ms, datacenter, .. } = self.clone();
        let (is_inherited, has_versions) = (datacenter != own, bucket.settings.version_mode() != VersionMode::Null);
        let (has_rules, bucket) = (bucket.settings.document(DocumentKind::Lifecycle).is_some(), bucket.id);
        BackupScope {
            id,
            own,
            bucket,
            prefix,
            has_versions,
            has_rules,
            is_write_back,
            is_inherited,
            requests,
            acknowledged_ms,
        }
    }
}

impl Destination {
    fn below(remote: &str, location: &RemoteLocation, folder: &str) -> Self {
        let prefix = format!("{}/{folder}", location.prefix()).trim_matches('/').to_owned();
        Self { remote: remote.to_owned(), bucket: Some(location.bucket().to_owned()), prefix }
    }

    fn contains(&self, other: &Self) -> bool {
        let is_below = self.prefix.is_empty() || format!("{}/", other.prefix).starts_with(&format!("{}/", self.prefix));
        (&self.remote, &self.bucket) == (&other.remote, &other.bucket) && is_below
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.contains(other) || other.contains(self)
    }

    /// Whether `text` is this destination, or its remote.
    fn is_named(&self, text: &str) -> bool {
        self.remote == text || self.to_string() == text.trim_end_matches('/')
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.remote)?;
        let mut parts = self.bucket.iter().chain([&self.prefix]).filter(|part| !part.is_empty());
        parts.try_for_each(|part| write!(out, "/{part}"))
    }
}

impl Document {
    fn parse(text: Option<&str>) -> Result<Self, ObjectError> {
        match text.map(serde_json::from_str::<Self>) {
            None => Ok(Self { version: VERSION, ..Self::default() }),
            Some(Ok(document)) if document.version == VERSION => Ok(document),
            Some(_) => Err(ObjectError::Storage("the backups of the bucket are of a newer release".to_owned())),
        }
    }

    fn of(bucket: &BucketRow) -> Self {
        Self::parse(bucket.settings.document(DocumentKind::Backups)).unwrap_or_else(|error| {
            tracing::error!(bucket = %bucket.name, %error, "backups do not run on this node");
            Self::default()
        })
    }

    /// Replaces the backups that `is_replaced` selects. One that keeps its destination and prefix keeps its progress.
    fn replace(&mut self, is_replaced: impl Fn(&Backup) -> bool, new: &[Backup]) -> Result<(), ObjectError> {
        let old: Vec<Backup> = self.backups.extract_if(.., |it| is_replaced(it)).collect();
        for mut backup in new.iter().cloned() {
            if let Some(old) = old.iter().find(|old| (&old.to, &old.prefix) == (&backup.to, &backup.prefix)) {
                (backup.id, backup.datacenter, backup.requests) = (old.id, old.datacenter, old.requests);
                backup.acknowledged_ms = old.acknowledged_ms;
                backup.requests = backup.requests.wrapping_add(u32::from(backup != *old));
            }
            let collides = |it: &&Backup| match it.to == backup.to {
                true => it.prefix.starts_with(&backup.prefix) || backup.prefix.starts_with(&it.prefix),
                false => it.to.overlaps(&backup.to),
            };
            if let Some(other) = self.backups.iter().find(collides) {
                return Err(invalid(format!("another backup of this bucket writes the same keys to {}", other.to)));
            }
            self.backups.push(backup);
        }
        Ok(())
    }
}

/// The backups of a bucket.
pub fn backups(bucket: &BucketRow) -> Vec<Backup> {
    Document::of(bucket).backups.into_iter().chain(drives::write_back(bucket)).collect()
}

/// The destinations that the replication configuration of a bucket may name.
pub fn allowed_destinations(bucket: &BucketRow) -> Vec<Destination> {
    Document::of(bucket).allowed
}

fn invalid(reason: String) -> ObjectError {
    ObjectError::InvalidArgument { argument: "backup", reason }
}

/// Adds a backup that this datacenter runs, or changes the one with the same destination and prefix.
///
/// # Errors
/// `InvalidArgument` that says what is wrong; `NoSuchBucket`, `Busy`, `Unavailable`.
#[boxed]
pub async fn add_backup(objects: &Objects, name: &BucketName, request: BackupRequest) -> Result<(), ObjectError> {
    let new = [new_backup(objects, name, request, false).await?];
    let is_same = |it: &Backup| !it.is_rule && (&it.to, &it.prefix) == (&new[0].to, &new[0].prefix);
    revise_backups(objects, name, |document| document.replace(is_same, &new)).await
}

/// Lets the replication configuration of a bucket name the destination `to`.
///
/// # Errors
/// As `add_backup`.
#[boxed]
pub async fn allow_backup(objects: &Objects, name: &BucketName, to: String) -> Result<(), ObjectError> {
    let to = new_backup(objects, name, BackupRequest { to, ..BackupRequest::default() }, true).await?.to;
    let allow = |document: &mut Document| {
        document.allowed.retain(|known| *known != to);
        document.allowed.push(to.clone());
        Ok(())
    };
    revise_backups(objects, name, allow).await
}

/// Replaces the backups that come from the replication configuration.
///
/// # Errors
/// As `add_backup`; also if a destination is not allowed, unless the sender `is_admin`.
#[boxed]
pub async fn set_backup_rules(
    objects: &Objects,
    name: &BucketName,
    rules: Vec<BackupRequest>,
    is_admin: bool,
) -> Result<(), ObjectError> {
    let known = Document::of(&*objects.buckets().bucket_row_linearizable(name).await?);
    if rules.is_empty() && !known.backups.iter().any(|it| it.is_rule) {
        return Ok(());
    }
    let refusal =
        || invalid(format!("an administrator must allow the destination with `meridian backup allow {name} --to`"));
    let mut new = Vec::new();
    for rule in rules.into_iter().take(BACKUPS_MAX + 1) {
        // Checked first, so that other errors reveal nothing about remotes and other buckets.
        if !is_admin && !known.allowed.iter().any(|it| it.is_named(&rule.to)) {
            return Err(refusal());
        }
        new.push(new_backup(objects, name, rule, true).await?);
    }
    let replace = |document: &mut Document| match new.iter().all(|it| is_admin || document.allowed.contains(&it.to)) {
        true => document.replace(|it| it.is_rule, &new),
        false => Err(refusal()),
    };
    revise_backups(objects, name, replace).await
}

/// Ends the backups to a destination or a remote, and the permission for it. The remote keeps its objects. If a
/// backup comes from the replication configuration, that whole configuration is removed.
///
/// # Errors
/// As `add_backup`.
#[boxed]
pub async fn remove_backup(objects: &Objects, name: &BucketName, to: &str) -> Result<(), ObjectError> {
    let ends_rules = |document: &Document| document.backups.iter().any(|it| it.is_rule && it.to.is_named(to));
    if ends_rules(&Document::of(&*objects.buckets().bucket_row_linearizable(name).await?)) {
        objects.buckets().change_bucket(name, SettingChange::Document(DocumentKind::Replication, None)).await?;
    }
    let remove = |document: &mut Document| {
        if !document.backups.iter().map(|it| &it.to).chain(&document.allowed).any(|it| it.is_named(to)) {
            return Err(invalid(format!("{name} has no backup to {to}: see `meridian backup list`")));
        }
        let ends_rules = ends_rules(document);
        document.allowed.retain(|it| !it.is_named(to));
        document.replace(|it| it.to.is_named(to) || (it.is_rule && ends_rules), &[])
    };
    revise_backups(objects, name, remove).await
}

/// Makes the backups of a bucket compare every key with the remote.
///
/// # Errors
/// As `add_backup`.
#[boxed]
pub async fn verify_backups(objects: &Objects, name: &BucketName) -> Result<(), ObjectError> {
    let request = |document: &mut Document| {
        document.backups.iter_mut().for_each(|it| it.requests = it.requests.wrapping_add(1));
        document.backups.first().map(drop).ok_or_else(|| invalid(format!("{name} has no backup")))
    };
    revise_backups(objects, name, request).await
}

/// Removes the keys that were missed until now from the lists of a bucket's backups.
///
/// # Errors
/// As `add_backup`.
#[boxed]
pub async fn acknowledge_misses(objects: &Objects, name: &BucketName) -> Result<(), ObjectError> {
    let now_ms = objects.rows().wall().unix_ms();
    let acknowledge = |document: &mut Document| {
        document.backups.iter_mut().for_each(|it| it.acknowledged_ms = now_ms);
        document.backups.first().map(drop).ok_or_else(|| invalid(format!("{name} has no backup")))
    };
    revise_backups(objects, name, acknowledge).await
}

/// Parses `REMOTE[/BUCKET[/PREFIX]]`. A remote alone stands for the usual place of the backup of `name`.
///
/// # Errors
/// `InvalidArgument`; those of `usable_remote`.
#[boxed]
pub async fn destination(objects: &Objects, text: &str, name: &BucketName) -> Result<Destination, ObjectError> {
    let mut parts = text.trim_end_matches('/').splitn(3, '/').map(str::to_owned);
    let (remote, bucket) = (parts.next().unwrap_or_default(), parts.next());
    let is_plain = bucket.iter().flat_map(|it| it.bytes()).all(|it| it.is_ascii_alphanumeric() || b"-._".contains(&it));
    if !is_plain || text.len() > DESTINATION_LENGTH_MAX || Path::parse(text).is_err() {
        return Err(invalid(format!("a destination is REMOTE[/BUCKET[/PREFIX]], in {DESTINATION_LENGTH_MAX} bytes")));
    }
    let location = objects.buckets().remote_stores().usable_remote(&remote).await?.location;
    Ok(match bucket {
        Some(_) => Destination { remote, bucket, prefix: parts.next().unwrap_or_default() },
        None => Destination::below(&remote, &location, &format!("backups/{name}")),
    })
}

async fn new_backup(
    objects: &Objects,
    name: &BucketName,
    request: BackupRequest,
    is_rule: bool,
) -> Result<Backup, ObjectError> {
    let BackupRequest { to, prefix, deletes, overwrites } = request;
    if prefix.len() > PREFIX_LENGTH_MAX || prefix.contains('\0') {
        return Err(invalid("no key can begin with this prefix".to_owned()));
    }
    let to = destination(objects, &to, name).await?;
    let location = objects.buckets().remote_stores().remote_row(&to.remote).await?.location;
    for alias in objects.buckets().remote_stores().remotes_of_store(&location).await? {
        let tier = Destination::below(&to.remote, &alias.location, TIER_FOLDER);
        if to.overlaps(&tier) {
            return Err(invalid(format!("tiers store their data in {tier}: name only the remote, or another prefix")));
        }
    }
    check_unused(objects, &location, &to, Some(name)).await?;
    let (id, datacenter) = (entropy::below(u64::MAX), objects.rows().datacenter());
    Ok(Backup {
        id,
        to,
        datacenter,
        prefix,
        deletes,
        overwrites,
        is_rule,
        requests: 0,
        acknowledged_ms: 0,
        is_write_back: false,
    })
}

/// Refuses a place in `store` that a bucket other than `own` writes to, through any remote.
async fn check_unused(
    objects: &Objects,
    store: &RemoteLocation,
    place: &Destination,
    own: Option<&BucketName>,
) -> Result<(), ObjectError> {
    let aliases = objects.buckets().remote_stores().remotes_of_store(store).await?;
    for other in objects.buckets().buckets_with(&Having::BACKUPS).await? {
        for used in backups(&other).into_iter().map(|it| it.to).chain(allowed_destinations(&other)) {
            let is_other = own != Some(&other.name) && aliases.iter().any(|it| it.name == used.remote);
            if is_other && used.overlaps(&Destination { remote: used.remote.clone(), ..place.clone() }) {
                let reason = format!("the bucket {} uses {used}: choose another bucket or prefix", other.name);
                return Err(ObjectError::InvalidArgument { argument: "location", reason });
            }
        }
    }
    Ok(())
}

async fn revise_backups(
    objects: &Objects,
    name: &BucketName,
    revise: impl Fn(&mut Document) -> Result<(), ObjectError>,
) -> Result<(), ObjectError> {
    let revised = objects.buckets().revise_document(name, DocumentKind::Backups, |text| {
        let mut document = Document::parse(text)?;
        revise(&mut document)?;
        match document.backups.len().max(document.allowed.len()) {
            0 => Ok(None),
            1..=BACKUPS_MAX => serde_json::to_string(&document).map(Some).map_err(|it| invalid(it.to_string())),
            _ => Err(invalid(format!("a bucket has at most {BACKUPS_MAX} backups"))),
        }
    });
    revised.await??;
    objects.buckets().bucket_row_linearizable(name).await.map(drop)
}

/// The backups and cloud drives of a cluster, as users of its remotes.
pub struct BackupUses<'o>(pub &'o Objects);

#[boxed]
impl RemoteUsers for BackupUses<'_> {
    async fn uses(&self, remote: &str) -> Result<Vec<String>, ObjectError> {
        let use_by = |bucket: &BucketRow| {
            let backup = backups(bucket).into_iter().find(|backup| backup.to.remote == remote)?;
            Some(format!("{} {}", if backup.is_write_back { "cloud drive" } else { "backup of" }, bucket.name))
        };
        Ok(self.0.buckets().buckets_with(&Having::BACKUPS).await?.iter().filter_map(use_by).collect())
    }

    async fn check_tier_folder(&self, remote: &str, location: &RemoteLocation) -> Result<(), ObjectError> {
        check_unused(self.0, location, &Destination::below(remote, location, TIER_FOLDER), None).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_fixed_and_a_changed_backup_keeps_its_progress() {
        let text = concat!(
            r#"{"version":1,"backups":[{"id":7,"to":{"remote":"r","bucket":"b","prefix":"p"},"datacenter":1,"#,
            r#""prefix":"","deletes":false,"overwrites":false,"is_rule":false,"requests":0,"acknowledged_ms":0}],"#,
            r#""allowed":[]}"#
        );
        let mut document = Document::parse(Some(text)).unwrap();
        assert_eq!(serde_json::to_string(&document).unwrap(), text);
        let changed = Backup { id: 8, deletes: true, ..document.backups[0].clone() };
        document.replace(|_| true, std::slice::from_ref(&changed)).unwrap();
        assert_eq!((document.backups[0].id, document.backups[0].requests), (7, 1));
        for (prefix, is_free) in [("p", false), ("p/q", false), ("", false), ("pq", true)] {
            let other = Backup { to: Destination { prefix: prefix.into(), ..changed.to.clone() }, ..changed.clone() };
            assert_eq!(document.replace(|_| false, &[other]).is_ok(), is_free, "{prefix}");
        }
    }
}
