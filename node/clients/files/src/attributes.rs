//! POSIX attributes of a file as user metadata of its object.
//!
//! ```text
//! mode    st_mode in decimal, with the type of the file
//! uid gid in decimal
//! mtime   seconds since 1970, with up to nine decimals
//! ctime   when content or attributes changed, in the same form; omitted if equal to mtime
//! atime   if a program has set it; reads do not change it
//! rdev    device number in decimal
//! xattr   percent-encoded JSON: {"user.name": "base64 of the value"}
//! ```
//!
//! These are the names and formats of s3fs, and rclone writes `mtime` in the same format. Files therefore keep their
//! attributes if one of these tools stored them. Other metadata of the object is kept. An object without
//! these attributes is shown with the mount's default owner and permissions.
//!
//! `meridian-file` has the file's id in hexadecimal, and optionally a dot and its origin (docs/formats/nfs.md).
//!
//! Invariants: other clients write metadata too, so `FileAttributes::of` accepts any metadata. That function restores
//! every attribute that `FileAttributes::metadata` has encoded.

use std::collections::BTreeMap;
use std::fmt::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use meridian_env::entropy;
use meridian_types::limits::USER_METADATA_SIZE_MAX;

use crate::error::FileError;
use crate::text::{percent_decoded, percent_encoded};

/// If a directory has this permission bit, new entries inherit the group of the directory.
pub const SETGID: u32 = 0o2000;
const TYPE_MASK: u32 = 0o170_000;
const TYPE_DIRECTORY: u32 = 0o040_000;
const TYPE_FILE: u32 = 0o100_000;
const TYPE_LINK: u32 = 0o120_000;
const TYPE_PIPE: u32 = 0o010_000;
const TYPE_SOCKET: u32 = 0o140_000;
const TYPE_CHARACTERS: u32 = 0o020_000;
const TYPE_BLOCKS: u32 = 0o060_000;
const PERMISSIONS_MASK: u32 = 0o7777;
const NS_PER_S: i128 = 1_000_000_000;

pub(crate) const ID_NAME: &str = "meridian-file";
const NAMES: [&str; 9] = ["mode", "uid", "gid", "mtime", "ctime", "atime", "rdev", "xattr", ID_NAME];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    File,
    Directory,
    /// A symbolic link. The content of the object is the target.
    Link,
    /// A named pipe. Pipes, sockets and devices are stored as empty objects that only the kernel interprets.
    Pipe,
    Socket,
    CharacterDevice,
    BlockDevice,
}

impl FileKind {
    /// The file type of a `st_mode`; a regular file if it has no type bits.
    pub fn of_mode(mode: u32) -> Self {
        match mode & TYPE_MASK {
            TYPE_DIRECTORY => Self::Directory,
            TYPE_LINK => Self::Link,
            TYPE_PIPE => Self::Pipe,
            TYPE_SOCKET => Self::Socket,
            TYPE_CHARACTERS => Self::CharacterDevice,
            TYPE_BLOCKS => Self::BlockDevice,
            _ => Self::File,
        }
    }
}

/// The default owner and permissions, for objects that have no POSIX attributes in their metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    pub uid: u32,
    pub gid: u32,
    /// The permission bits that are cleared from the default mode of files and directories.
    pub umask: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileAttributes {
    /// Stays the same when the file is written or renamed. A copy through S3 has it too. 0 if there is none.
    pub id: u64,
    /// Empty, or what an NFS export needs to give a renamed file its first handle.
    pub origin: String,
    pub kind: FileKind,
    /// The lower twelve bits of `st_mode`.
    pub permissions: u32,
    pub uid: u32,
    pub gid: u32,
    /// When the content changed; nanoseconds since 1970, like the other times.
    pub modified_ns: i128,
    /// When content or attributes changed.
    pub changed_ns: i128,
    /// The access time. `None` if no program has set it; `modified_ns` is then shown instead.
    pub accessed_ns: Option<i128>,
    /// The device number; 0 for other files.
    pub device: u32,
    pub extended: BTreeMap<String, Vec<u8>>,
    /// The object's other user metadata, which is preserved unchanged.
    pub other: Vec<(String, String)>,
}

impl FileAttributes {
    /// The attributes of a new file, with a random id.
    pub fn new(kind: FileKind, permissions: u32, owner: Owner, modified_ns: i128) -> Self {
        let Owner { uid, gid, .. } = owner;
        let permissions = permissions & PERMISSIONS_MASK;
        Self {
            id: 1 + entropy::below(u64::MAX),
            origin: String::new(),
            kind,
            permissions,
            uid,
            gid,
            modified_ns,
            changed_ns: modified_ns,
            accessed_ns: None,
            device: 0,
            extended: BTreeMap::new(),
            other: Vec::new(),
        }
    }

    /// The attributes of an object with this metadata. `is_directory` is true if the object's key ends with a slash.
    pub fn of(metadata: &[(String, String)], is_directory: bool, owner: Owner, stored_ns: i128) -> Self {
        let value = |name: &str| metadata.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str());
        let number = |name| value(name).and_then(|text| text.parse::<u32>().ok());
        let mode = number("mode");
        let kind = match mode.map(FileKind::of_mode) {
            _ if is_directory => FileKind::Directory,
            None | Some(FileKind::Directory) => FileKind::File,
            Some(kind) => kind,
        };
        let usual = if is_directory { 0o777 } else { 0o666 };
        let extended = value("xattr").and_then(extended_of).unwrap_or_default();
        let modified_ns = value("mtime").and_then(nanoseconds).unwrap_or(stored_ns);
        let (id, origin) = value(ID_NAME).map(|text| text.split_once('.').unwrap_or((text, ""))).unwrap_or_default();
        Self {
            id: u64::from_str_radix(id, 16).unwrap_or_default(),
            origin: origin.to_owned(),
            kind,
            permissions: mode.map_or(usual & !owner.umask, |mode| mode & PERMISSIONS_MASK),
            uid: number("uid").unwrap_or(owner.uid),
            gid: number("gid").unwrap_or(owner.gid),
            modified_ns,
            changed_ns: value("ctime").and_then(nanoseconds).unwrap_or(modified_ns),
            accessed_ns: value("atime").and_then(nanoseconds),
            device: number("rdev").unwrap_or_default(),
            extended,
            other: metadata.iter().filter(|(name, _)| !NAMES.contains(&name.as_str())).cloned().collect(),
        }
    }

    /// The metadata of the object.
    ///
    /// # Errors
    /// `AttributesTooLarge` if the metadata exceeds the 2 KiB that S3 allows.
    pub fn metadata(&self) -> Result<Vec<(String, String)>, FileError> {
        let mut metadata = vec![
            ("mode".to_owned(), self.mode().to_string()),
            ("uid".to_owned(), self.uid.to_string()),
            ("gid".to_owned(), self.gid.to_string()),
            ("mtime".to_owned(), seconds(self.modified_ns)),
        ];
        let changed_ns = Some(self.changed_ns).filter(|changed_ns| *changed_ns != self.modified_ns);
        metadata.extend(changed_ns.map(|ns| ("ctime".to_owned(), seconds(ns))));
        metadata.extend(self.accessed_ns.map(|ns| ("atime".to_owned(), seconds(ns))));
        if self.device != 0 {
            metadata.push(("rdev".to_owned(), self.device.to_string()));
        }
        if !self.extended.is_empty() {
            let values = self.extended.iter().map(|(name, value)| (name.as_str(), STANDARD.encode(value)));
            let json = serde_json::to_string(&values.collect::<BTreeMap<_, _>>()).unwrap_or_default();
            metadata.push(("xattr".to_owned(), percent_encoded(&json, "")));
        }
        metadata.extend(self.other.iter().cloned());
        let size: usize = metadata.iter().map(|(name, value)| name.len() + value.len()).sum();
        let id = format!("{:x}{}{}", self.id, if self.origin.is_empty() { "" } else { "." }, self.origin);
        // A file whose metadata was full before it had an id must remain writable.
        if self.id != 0 && size + ID_NAME.len() + id.len() <= USER_METADATA_SIZE_MAX {
            metadata.push((ID_NAME.to_owned(), id));
        }
        if size > USER_METADATA_SIZE_MAX { Err(FileError::AttributesTooLarge) } else { Ok(metadata) }
    }

    /// Records that the content was changed at this time.
    pub fn note_write(&mut self, now_ns: i128) {
        (self.modified_ns, self.changed_ns) = (now_ns, now_ns);
    }

    /// Makes this a new entry of a directory that has the `SETGID` bit and this group.
    pub fn inherit_group(&mut self, gid: u32) {
        self.gid = gid;
        self.permissions |= if self.kind == FileKind::Directory { SETGID } else { 0 };
    }

    /// `st_mode`.
    pub fn mode(&self) -> u32 {
        let kind = match self.kind {
            FileKind::File => TYPE_FILE,
            FileKind::Directory => TYPE_DIRECTORY,
            FileKind::Link => TYPE_LINK,
            FileKind::Pipe => TYPE_PIPE,
            FileKind::Socket => TYPE_SOCKET,
            FileKind::CharacterDevice => TYPE_CHARACTERS,
            FileKind::BlockDevice => TYPE_BLOCKS,
        };
        kind | self.permissions
    }
}

fn extended_of(text: &str) -> Option<BTreeMap<String, Vec<u8>>> {
    let values: BTreeMap<String, String> = serde_json::from_str(&percent_decoded(text)?).ok()?;
    values.into_iter().map(|(name, value)| Some((name, STANDARD.decode(value).ok()?))).collect()
}

/// Formats a time as decimal seconds, without trailing zeros in the fraction.
fn seconds(ns: i128) -> String {
    let (whole, rest) = (ns.div_euclid(NS_PER_S), ns.rem_euclid(NS_PER_S));
    let mut text = whole.to_string();
    if rest > 0 {
        let _ = write!(text, ".{rest:09}");
        text.truncate(text.trim_end_matches('0').len());
    }
    text
}

/// The reverse of `seconds`. The fraction is always added, even to a negative number of seconds.
fn nanoseconds(text: &str) -> Option<i128> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let whole: i64 = whole.parse().ok()?;
    let digits = fraction.get(..fraction.len().min(9))?;
    let rest: i128 = if digits.is_empty() { 0 } else { digits.parse::<u32>().ok()?.into() };
    let scale = 10_i128.pow(9 - u32::try_from(digits.len()).ok()?);
    Some(i128::from(whole) * NS_PER_S + rest * scale)
}

/// The id of a file, if its metadata has one.
pub(crate) fn stored_id(metadata: &[(String, String)]) -> Option<&str> {
    metadata.iter().find(|(name, _)| name == ID_NAME)?.1.split('.').next()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, prop_assert_eq, proptest};

    use super::*;

    const OWNER: Owner = Owner { uid: 1000, gid: 100, umask: 0o022 };

    fn pairs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn objects_of_other_clients_are_files() {
        let plain = FileAttributes::of(&pairs(&[("colour", "red"), ("mode", "x")]), false, OWNER, 7);
        assert_eq!((plain.kind, plain.permissions, plain.uid, plain.modified_ns), (FileKind::File, 0o644, 1000, 7));
        assert_eq!(plain.other, pairs(&[("colour", "red")]));
        let directory = FileAttributes::of(&[], true, OWNER, 7);
        assert_eq!((directory.kind, directory.permissions), (FileKind::Directory, 0o755));
        // `mode` is a symbolic link in the format of s3fs, and `mtime` is in the format of rclone.
        let link = FileAttributes::of(&pairs(&[("mode", "41471"), ("mtime", "1700000000.25")]), false, OWNER, 7);
        assert_eq!((link.kind, link.permissions), (FileKind::Link, 0o777));
        assert_eq!(link.modified_ns, 1_700_000_000_250_000_000);
        assert_eq!(FileAttributes::of(&pairs(&[("mtime", "1.12345678é")]), false, OWNER, 7).modified_ns, 7);
    }

    #[test]
    fn attributes_above_the_metadata_size_limit_are_refused() {
        let mut attributes = FileAttributes::new(FileKind::File, 0o644, OWNER, 0);
        attributes.extended.insert("user.a".to_owned(), vec![0; 2048]);
        assert_eq!(attributes.metadata(), Err(FileError::AttributesTooLarge));
    }

    proptest! {
        #[test]
        fn attributes_round_trip_through_metadata(
            (permissions, uid, gid) in (0u32..0o10000, any::<u32>(), any::<u32>()),
            modified_ns in -(1i64 << 60)..1 << 60,
            (changed_ns, accessed_ns) in (any::<i32>(), any::<Option<i32>>()),
            value in proptest::collection::vec(any::<u8>(), 0..40),
            (kind, device) in (0u32..16, any::<u32>()),
        ) {
            let kind = Some(FileKind::of_mode(kind << 12)).filter(|kind| *kind != FileKind::Directory);
            let kind = kind.unwrap_or(FileKind::File);
            let mut attributes = FileAttributes::new(kind, permissions, OWNER, modified_ns.into());
            (attributes.uid, attributes.gid, attributes.device) = (uid, gid, device);
            (attributes.changed_ns, attributes.accessed_ns) = (changed_ns.into(), accessed_ns.map(i128::from));
            attributes.extended.insert("user.é".to_owned(), value);
            attributes.other = pairs(&[("colour", "red")]);
            prop_assert_eq!(FileAttributes::of(&attributes.metadata().unwrap(), false, OWNER, 0), attributes);
        }
    }
}
