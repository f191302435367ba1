//! Parses and checks the fields of requests. This module is pure.

use std::collections::BTreeMap;
use std::fmt;

use http::StatusCode;
use meridian_admin_api::{AdminError, BLOCK_SIZE, DISK_SIZE_MAX, NewVdisk, Vdisk};
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

use crate::wire::{CapacityRange, Mode, VolumeCapability};

/// A node id is this prefix and the host name of the node's agent.
pub const NODE_PREFIX: &str = "host/";
/// Kubernetes names volumes and snapshots with these prefixes and a UUID.
pub const VOLUME_PREFIX: &str = "pvc-";
pub const SNAPSHOT_PREFIX: &str = "snapshot-";
const HASHED_PREFIX: &str = "csi-";
const UUID_LENGTH: usize = 36;
const NAME_LENGTH_MAX: usize = 128;
const TOKEN_PREFIX: &str = "after:";
const SIZE_DEFAULT: u64 = 1 << 30;

/// `disk/ID` or `bucket/NAME`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeId<'a> {
    Disk(&'a str),
    Bucket(&'a str),
}

impl<'a> VolumeId<'a> {
    /// Fails with NOT_FOUND if no volume can have this id.
    pub fn parse(text: &'a str) -> Result<Self, Status> {
        match required("the volume id", text)?.split_once('/') {
            Some(("disk", id)) if is_name(id) => Ok(Self::Disk(id)),
            Some(("bucket", name)) if is_name(name) => Ok(Self::Bucket(name)),
            _ => Err(Status::not_found(format!("there is no volume {text:?}: expected disk/ID or bucket/NAME"))),
        }
    }

    pub fn kind(self) -> Kind {
        if matches!(self, Self::Disk(_)) { Kind::Disk } else { Kind::Bucket }
    }

    /// The id of the disk, for operations that buckets don't have.
    pub fn disk(self) -> Result<&'a str, Status> {
        let Self::Disk(id) = self else { return Err(only_disks()) };
        Ok(id)
    }
}

impl fmt::Display for VolumeId<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disk(id) => write!(f, "disk/{id}"),
            Self::Bucket(name) => write!(f, "bucket/{name}"),
        }
    }
}

pub fn only_disks() -> Status {
    Status::invalid_argument("only disks have snapshots and clones here; for a bucket use `meridian snapshot`")
}

/// Splits `DISK@NAME`.
pub fn parse_snapshot_id(text: &str) -> Result<(&str, &str), Status> {
    let parts = required("the snapshot id", text)?.split_once('@');
    let parts = parts.filter(|(disk, name)| is_name(disk) && is_name(name));
    parts.ok_or_else(|| Status::not_found(format!("there is no snapshot {text:?}: expected DISK-ID@NAME")))
}

/// Whether `text` is safe as a segment of a URL and as an argument of a command.
pub fn is_name(text: &str) -> bool {
    text.len() <= NAME_LENGTH_MAX
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte))
}

pub fn required<'a>(what: &str, text: &'a str) -> Result<&'a str, Status> {
    if text.is_empty() { Err(missing(what)) } else { Ok(text) }
}

pub fn missing(what: &str) -> Status {
    Status::invalid_argument(format!("{what} is missing"))
}

/// Translates a refusal of the cluster. After UNAVAILABLE, Kubernetes assumes that the call may have had its effect.
pub fn status_of(status: Option<StatusCode>, message: String) -> Status {
    let code = match status.map(|status| status.as_u16()) {
        Some(400) => Code::InvalidArgument,
        Some(401 | 403) => Code::PermissionDenied,
        Some(404) => Code::NotFound,
        Some(409) => Code::FailedPrecondition,
        _ => Code::Unavailable,
    };
    Status::new(code, message)
}

pub fn refused(error: AdminError) -> Status {
    status_of(error.status, error.message)
}

/// Turns NOT_FOUND into `None`.
pub fn found<T>(outcome: Result<T, Status>) -> Result<Option<T>, Status> {
    outcome.map(Some).or_else(|status| if status.code() == Code::NotFound { Ok(None) } else { Err(status) })
}

/// A user who names a secret expects that its keys limit the access.
pub fn refuse_secrets(secrets: &BTreeMap<String, String>) -> Result<(), Status> {
    let refusal =
        || Status::invalid_argument("the driver uses its own keys; remove the secret from the volume's class");
    secrets.is_empty().then_some(()).ok_or_else(refusal)
}

/// The name in the cluster. Names that Kubernetes generates are kept. Others are hashed, because CSI allows any text.
pub fn stored_name(prefix: &str, name: &str) -> String {
    if is_generated(prefix, name) {
        return name.to_owned();
    }
    format!("{HASHED_PREFIX}{}", &blake3::hash(name.as_bytes()).to_hex()[..UUID_LENGTH])
}

/// Whether `stored_name` can return this name for a volume.
pub fn is_provisioned(name: &str) -> bool {
    is_generated(VOLUME_PREFIX, name) || is_generated(HASHED_PREFIX, name)
}

fn is_generated(prefix: &str, name: &str) -> bool {
    let is_hex = |part: &str| !part.is_empty() && part.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    name.strip_prefix(prefix).is_some_and(|rest| rest.len() == UUID_LENGTH && rest.split('-').all(is_hex))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Disk,
    Bucket,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileSystem {
    Ext4,
    Xfs,
}

impl FileSystem {
    pub fn named(name: &str) -> Option<Self> {
        [Self::Ext4, Self::Xfs].into_iter().find(|known| known.name() == name)
    }

    pub fn name(self) -> &'static str {
        if self == Self::Xfs { "xfs" } else { "ext4" }
    }
}

/// How a volume is used.
#[derive(Debug)]
pub struct Access {
    pub mode: Mode,
    pub is_block: bool,
    /// `None`: the one that the disk has, or ext4 for an empty disk.
    pub file_system: Option<FileSystem>,
    pub flags: Vec<String>,
}

impl Access {
    pub fn parse(capability: &VolumeCapability, kind: Kind) -> Result<Self, Status> {
        let mode = capability.access_mode.unwrap_or_default().mode();
        let (is_block, mount) = (capability.block.is_some(), capability.mount.clone().unwrap_or_default());
        let file_system = FileSystem::named(&mount.fs_type);
        let problem = match kind {
            _ if mode == Mode::Unset => "the access mode is missing",
            _ if is_block == capability.mount.is_some() => "the access type must be either block or mount",
            Kind::Disk if matches!(mode, Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter) => {
                "only one node can use a disk that is written; use a class with `kind: bucket` to share a volume"
            }
            Kind::Disk if file_system.is_none() && !mount.fs_type.is_empty() => "the file system must be ext4 or xfs",
            Kind::Bucket if is_block => "a bucket can't be a block volume",
            Kind::Bucket if !mount.fs_type.is_empty() || !mount.mount_flags.is_empty() => {
                "a bucket takes no file system type and no mount options"
            }
            _ => return Ok(Self { mode, is_block, file_system, flags: mount.mount_flags }),
        };
        Err(Status::invalid_argument(problem))
    }

    pub fn is_read_only(&self) -> bool {
        matches!(self.mode, Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly)
    }

    /// The smallest disk on which `mkfs` makes a file system with a journal, in bytes.
    pub fn size_min(&self) -> u64 {
        match self.file_system {
            _ if self.is_block => BLOCK_SIZE,
            Some(FileSystem::Xfs) => 300 << 20,
            _ => 16 << 20,
        }
    }
}

/// The sizes that a caller accepts, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Sizes {
    pub least: u64,
    most: u64,
}

impl Sizes {
    pub fn parse(range: Option<CapacityRange>) -> Result<Self, Status> {
        let range = range.unwrap_or_default();
        match (u64::try_from(range.required_bytes), u64::try_from(range.limit_bytes)) {
            (Ok(least), Ok(0)) => Ok(Self { least, most: i64::MAX as u64 }),
            (Ok(least), Ok(most)) if least <= most => Ok(Self { least, most }),
            _ => Err(Status::invalid_argument("the capacity is negative or above its limit")),
        }
    }

    pub fn contains(self, size: u64) -> bool {
        (self.least..=self.most).contains(&size)
    }

    /// Demands the default size if the caller has demanded none.
    pub fn or_default(self) -> Self {
        let default = SIZE_DEFAULT.min(self.most / BLOCK_SIZE * BLOCK_SIZE);
        if self.least == 0 { Self { least: default, ..self } } else { self }
    }

    /// The smallest accepted size that is at least `floor`.
    pub fn choose(self, kind: Kind, floor: u64) -> Result<u64, Status> {
        let (unit, most) = if kind == Kind::Disk { (BLOCK_SIZE, self.most.min(DISK_SIZE_MAX)) } else { (1, self.most) };
        let size = self.least.max(floor).max(1).next_multiple_of(unit);
        let refusal = || Status::out_of_range(format!("the volume needs {size} bytes, but the limit is {most}"));
        (size <= most).then_some(size).ok_or_else(refusal)
    }
}

/// The parameters without those that Kubernetes adds.
pub fn own_parameters(all: &BTreeMap<String, String>) -> impl Iterator<Item = (&String, &String)> {
    all.iter().filter(|(key, _)| !key.starts_with("csi.storage.k8s.io/"))
}

pub fn unknown_parameter(key: &str) -> Status {
    Status::invalid_argument(format!("the parameter {key:?} does not apply; docs/csi.md lists the parameters"))
}

/// Parses the parameters of a StorageClass. A bucket uses only the class and the replica code.
pub fn parse_parameters(all: &BTreeMap<String, String>) -> Result<(Kind, NewVdisk), Status> {
    let kind = match all.get("kind").map(String::as_str) {
        None | Some("disk") => Kind::Disk,
        Some("bucket") => Kind::Bucket,
        Some(_) => return Err(Status::invalid_argument("kind must be disk or bucket")),
    };
    let mut new = NewVdisk::default();
    for (key, value) in own_parameters(all) {
        let flag = || value.parse().map_err(|_| Status::invalid_argument(format!("{key} must be true or false")));
        match (key.as_str(), kind) {
            ("kind", _) => {}
            ("class", _) => new.class = Some(value.clone()).filter(|class| class != "STANDARD"),
            ("replication", _) => new.replica_code = Some(value.clone()),
            ("thick", Kind::Disk) => new.thick = flag()?,
            ("compressed", Kind::Disk) => new.compressed = flag()?,
            ("encrypted", Kind::Disk) => new.encrypted = flag()?,
            ("remoteAck", Kind::Disk) => new.remote_ack = flag()?,
            ("kmsKey", Kind::Disk) => new.kms_key = Some(value.clone()),
            ("failover", Kind::Disk) => new.failover = value.split(',').map(|name| name.trim().to_owned()).collect(),
            _ => return Err(unknown_parameter(key)),
        }
    }
    new.encrypted |= new.kms_key.is_some();
    Ok((kind, new))
}

/// The first parameter that asks for something that `disk` does not have.
pub fn unmet_parameter(wanted: &NewVdisk, disk: &Vdisk) -> Option<&'static str> {
    let differs = |wanted: &Option<String>, found: &Option<String>| wanted.is_some() && wanted != found;
    let fails_over = |name: &String| disk.failover.iter().any(|point| point.datacenter == *name);
    let unmet = [
        ("class", differs(&wanted.class, &disk.class)),
        ("replication", differs(&wanted.replica_code, &disk.replica_code)),
        ("kmsKey", differs(&wanted.kms_key, &disk.kms_key)),
        ("thick", wanted.thick && !disk.thick),
        ("compressed", wanted.compressed && !disk.compressed),
        ("encrypted", wanted.encrypted && !disk.encrypted),
        ("remoteAck", wanted.remote_ack && !disk.remote_ack),
        ("failover", !wanted.failover.iter().all(fails_over)),
    ];
    unmet.into_iter().find_map(|(name, is_unmet)| is_unmet.then_some(name))
}

/// One page of a list, and the token of the next. A token names an id, so that deletions shift nothing.
pub fn page<T>(mut all: Vec<T>, id: fn(&T) -> &str, token: &str, most: i32) -> Result<(Vec<T>, String), Status> {
    let most = usize::try_from(most).map_err(|_| Status::invalid_argument("max_entries is negative"))?;
    if !token.is_empty() {
        let after = token.strip_prefix(TOKEN_PREFIX).ok_or_else(|| Status::aborted("invalid token; list again"))?;
        all.retain(|entry| id(entry) > after);
    }
    all.sort_by(|left, right| id(left).cmp(id(right)));
    if most == 0 || all.len() <= most {
        return Ok((all, String::new()));
    }
    all.truncate(most);
    let next = format!("{TOKEN_PREFIX}{}", id(&all[most - 1]));
    Ok((all, next))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_cannot_reach_other_routes_or_become_options() {
        assert_eq!(VolumeId::parse("disk/a~1").unwrap(), VolumeId::Disk("a~1"));
        for id in ["a", "disk/", "disk/..", "disk/--force", "bucket/a/quota", "bucket/a?b", "bucket/a%2f"] {
            assert_eq!(VolumeId::parse(id).unwrap_err().code(), Code::NotFound, "{id}");
        }
    }

    #[test]
    fn stored_names_are_stable_and_distinct() {
        let generated = "pvc-0b5c3f0e-6c1d-4b7a-9a57-3f6f1f0c2d11";
        assert_eq!(stored_name(VOLUME_PREFIX, generated), generated);
        let hashed = stored_name(VOLUME_PREFIX, "");
        assert_eq!(hashed, "csi-af1349b9f5f9a1a6a0404dea36dcc9499bcb");
        assert_ne!(stored_name(VOLUME_PREFIX, &hashed), hashed);
        assert!(is_provisioned(generated) && is_provisioned(&hashed) && !is_provisioned("pvc-backups"));
    }

    #[test]
    fn sizes_are_rounded_up_within_their_limits() {
        let size = |required_bytes, limit_bytes| {
            let sizes = Sizes::parse(Some(CapacityRange { required_bytes, limit_bytes }));
            sizes.and_then(|sizes| sizes.or_default().choose(Kind::Disk, 0)).map_err(|status| status.code())
        };
        assert_eq!([size(0, 0), size(1, 0), size(0, 9000)], [Ok(SIZE_DEFAULT), Ok(4096), Ok(8192)]);
        assert_eq!([size(5000, 5000), size(0, 1), size(i64::MAX, 0)], [Err(Code::OutOfRange); 3]);
        assert_eq!([size(-1, 0), size(2, 1)], [Err(Code::InvalidArgument); 2]);
    }

    #[test]
    fn a_token_survives_the_deletion_of_its_entry() {
        let (first, token) = page(vec!["c", "a", "b"], |id| id, "", 2).unwrap();
        assert_eq!(first, ["a", "b"]);
        assert_eq!(page(vec!["c", "a"], |id| id, &token, 2).unwrap(), (vec!["c"], String::new()));
    }
}
