//! XDR, and the attributes of files as NFS sends them.
//!
//! The decoder of `nfs3_types` allocates what a length announces before it reads: up to 16 GiB for four bytes of input.
//! So it gets only types of a fixed size, and `Reader` borrows all others from the request.

use meridian_files::{FileKind, Found, NewAttributes};
use nfs3_types::nfs3::{
    Nfs3Option, fattr3, ftype3, nfstime3, sattr3, set_atime, set_mtime, specdata3, wcc_attr, wcc_data,
};
use nfs3_types::xdr_codec::{Opaque, Pack, Unpack};

/// The most bytes in one READ, WRITE or listing.
pub const TRANSFER_SIZE_MAX: u32 = 1 << 20;
pub const NS_PER_S: i128 = 1_000_000_000;

/// The unread rest of a message. Its methods return `None` for invalid input.
pub struct Reader<'m>(pub &'m [u8]);

impl<'m> Reader<'m> {
    /// `Copy` excludes the types that allocate.
    pub fn get<T: Unpack + Copy>(&mut self) -> Option<T> {
        Some(T::unpack(&mut self.0).ok()?.0)
    }

    pub fn optional<T: Pack + Unpack + Copy>(&mut self) -> Option<Option<T>> {
        self.get().map(option_of)
    }

    pub fn bytes(&mut self) -> Option<&'m [u8]> {
        let length = self.get::<u32>()? as usize;
        let (padded, rest) = self.0.split_at_checked(length.checked_next_multiple_of(4)?)?;
        self.0 = rest;
        Some(&padded[..length])
    }

    pub fn change(&mut self, now_ns: i128) -> Option<Change> {
        let (sattr3 { mode, uid, gid, size, atime, mtime }, _) = sattr3::unpack(&mut self.0).ok()?;
        let mut is_touch = true;
        let mut given = |time: nfstime3| {
            is_touch = false;
            Some(i128::from(time.seconds) * NS_PER_S + i128::from(time.nseconds))
        };
        let accessed_ns = match atime {
            set_atime::DONT_CHANGE => None,
            set_atime::SET_TO_SERVER_TIME => Some(now_ns),
            set_atime::SET_TO_CLIENT_TIME(time) => given(time),
        };
        let modified_ns = match mtime {
            set_mtime::DONT_CHANGE => None,
            set_mtime::SET_TO_SERVER_TIME => Some(now_ns),
            set_mtime::SET_TO_CLIENT_TIME(time) => given(time),
        };
        let permissions = option_of(mode).map(|mode| mode & 0o7777);
        let [uid, gid] = [uid, gid].map(|id| option_of(id).filter(|id| *id != u32::MAX)); // as in chown(2)
        let new = NewAttributes { permissions, uid, gid, modified_ns, accessed_ns };
        Some(Change { new, size: option_of(size), is_touch })
    }
}

fn option_of<T: Pack + Unpack>(value: Nfs3Option<T>) -> Option<T> {
    value.is_some().then(|| value.unwrap())
}

/// The attributes that a client sets.
#[derive(Clone, Copy, Default)]
pub struct Change {
    pub new: NewAttributes,
    pub size: Option<u64>,
    /// No time is of the client's choice.
    pub is_touch: bool,
}

/// A message, or a part of one.
#[derive(Default)]
pub struct Writer(pub Vec<u8>);

impl Writer {
    pub fn of(value: impl Pack) -> Self {
        Self::default().put(value)
    }

    pub fn put(mut self, value: impl Pack) -> Self {
        self.0.reserve(value.packed_size());
        value.pack(&mut self.0).expect("a message fits into memory");
        self
    }

    pub fn words(self, words: &[u32]) -> Self {
        words.iter().copied().fold(self, Self::put)
    }

    pub fn bytes(self, bytes: &[u8]) -> Self {
        self.put(Opaque::borrowed(bytes))
    }
}

/// NFS has no times before 1970 or after 2106.
pub fn time_of(ns: i128) -> nfstime3 {
    let ns = ns.clamp(0, i128::from(u32::MAX) * NS_PER_S);
    nfstime3 { seconds: (ns / NS_PER_S) as u32, nseconds: (ns % NS_PER_S) as u32 }
}

/// A device number in the format of Linux, which mounts store too. `None` if it does not fit.
pub fn device_of(major: u32, minor: u32) -> Option<u32> {
    (major < 1 << 12 && minor < 1 << 20).then_some((minor & 0xff) | (major << 8) | ((minor & !0xff) << 12))
}

pub fn attributes_of(fsid: u64, number: u64, found: &Found) -> fattr3 {
    let (file, device) = (&found.attributes, found.attributes.device);
    fattr3 {
        type_: match file.kind {
            FileKind::File => ftype3::NF3REG,
            FileKind::Directory => ftype3::NF3DIR,
            FileKind::Link => ftype3::NF3LNK,
            FileKind::Pipe => ftype3::NF3FIFO,
            FileKind::Socket => ftype3::NF3SOCK,
            FileKind::CharacterDevice => ftype3::NF3CHR,
            FileKind::BlockDevice => ftype3::NF3BLK,
        },
        mode: file.permissions,
        nlink: 1, // for a directory: the number of subdirectories is not known
        uid: file.uid,
        gid: file.gid,
        size: found.size,
        used: found.size,
        rdev: specdata3 { specdata1: (device >> 8) & 0xfff, specdata2: (device & 0xff) | ((device >> 12) & !0xff) },
        fsid,
        fileid: number,
        atime: time_of(file.accessed_ns.unwrap_or(file.modified_ns)),
        mtime: time_of(file.modified_ns),
        ctime: time_of(file.changed_ns),
    }
}

/// A client that has cached the state `before` knows from this that the only change was its own.
pub fn transition(before: &Found, after: fattr3) -> wcc_data {
    let (mtime, ctime) = (time_of(before.attributes.modified_ns), time_of(before.attributes.changed_ns));
    wcc_data { before: Nfs3Option::Some(wcc_attr { size: before.size, mtime, ctime }), after: Nfs3Option::Some(after) }
}
