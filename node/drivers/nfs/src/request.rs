//! The arguments of the NFS procedures. Parsing them allocates nothing.

use meridian_files::FileKind;
use nfs3_types::nfs3::{NFS_PROGRAM, createmode3, ftype3, nfstime3, stable_how};

use crate::wire::{Change, Reader, device_of};

/// What follows the handle with which every procedure begins.
#[derive(Clone, Copy)]
pub enum Request<'m> {
    Attributes,
    SetAttributes { change: Change, guard: Option<nfstime3> },
    LookUp(&'m [u8]),
    Access(u32),
    ReadLink,
    Read { offset: u64, count: u32 },
    Write { offset: u64, is_stable: bool, data: &'m [u8] },
    Create(Creation<'m>),
    Remove { name: &'m [u8], is_directory: bool },
    Rename { name: &'m [u8], to: &'m [u8], new_name: &'m [u8] },
    Link,
    List { cookie: u64, size_max: u32, is_plus: bool },
    Space,
    Properties,
    PathLimits,
    Commit,
}

/// CREATE, MKDIR, SYMLINK or MKNOD.
#[derive(Clone, Copy)]
pub struct Creation<'m> {
    pub name: &'m [u8],
    pub kind: FileKind,
    pub change: Change,
    pub may_exist: bool,
    /// Identifies an exclusive creation.
    pub verifier: Option<u64>,
    pub link_target: &'m [u8],
    pub device: u32,
}

impl<'m> Request<'m> {
    pub fn parse(procedure: NFS_PROGRAM, input: &mut Reader<'m>, now_ns: i128) -> Option<Self> {
        Some(match procedure {
            NFS_PROGRAM::NFSPROC3_NULL => return None,
            NFS_PROGRAM::NFSPROC3_GETATTR => Self::Attributes,
            NFS_PROGRAM::NFSPROC3_SETATTR => {
                Self::SetAttributes { change: input.change(now_ns)?, guard: input.optional()? }
            }
            NFS_PROGRAM::NFSPROC3_LOOKUP => Self::LookUp(input.bytes()?),
            NFS_PROGRAM::NFSPROC3_ACCESS => Self::Access(input.get()?),
            NFS_PROGRAM::NFSPROC3_READLINK => Self::ReadLink,
            NFS_PROGRAM::NFSPROC3_READ => Self::Read { offset: input.get()?, count: input.get()? },
            NFS_PROGRAM::NFSPROC3_WRITE => {
                let (offset, count) = (input.get()?, input.get::<u32>()?);
                let is_stable = input.get::<stable_how>()? != stable_how::UNSTABLE;
                Self::Write { offset, is_stable, data: input.bytes()?.get(..count as usize)? }
            }
            NFS_PROGRAM::NFSPROC3_CREATE
            | NFS_PROGRAM::NFSPROC3_MKDIR
            | NFS_PROGRAM::NFSPROC3_SYMLINK
            | NFS_PROGRAM::NFSPROC3_MKNOD => Self::Create(Creation::parse(procedure, input, now_ns)?),
            NFS_PROGRAM::NFSPROC3_REMOVE => Self::Remove { name: input.bytes()?, is_directory: false },
            NFS_PROGRAM::NFSPROC3_RMDIR => Self::Remove { name: input.bytes()?, is_directory: true },
            NFS_PROGRAM::NFSPROC3_RENAME => {
                Self::Rename { name: input.bytes()?, to: input.bytes()?, new_name: input.bytes()? }
            }
            NFS_PROGRAM::NFSPROC3_LINK => Self::Link,
            NFS_PROGRAM::NFSPROC3_READDIR | NFS_PROGRAM::NFSPROC3_READDIRPLUS => {
                let (cookie, _verifier, count) = (input.get()?, input.get::<u64>()?, input.get()?);
                let is_plus = procedure == NFS_PROGRAM::NFSPROC3_READDIRPLUS;
                Self::List { cookie, size_max: if is_plus { input.get()? } else { count }, is_plus }
            }
            NFS_PROGRAM::NFSPROC3_FSSTAT => Self::Space,
            NFS_PROGRAM::NFSPROC3_FSINFO => Self::Properties,
            NFS_PROGRAM::NFSPROC3_PATHCONF => Self::PathLimits,
            NFS_PROGRAM::NFSPROC3_COMMIT => Self::Commit, // the whole file, whatever the range
        })
    }

    pub fn changes_names(&self) -> bool {
        matches!(self, Self::Create(_) | Self::Remove { .. } | Self::Rename { .. } | Self::Link)
    }

    pub fn changes(&self) -> bool {
        self.changes_names() || matches!(self, Self::SetAttributes { .. } | Self::Write { .. })
    }

    /// What follows the status of a failure: a zero for each optional set of attributes.
    pub fn failure_words(&self) -> &'static [u32] {
        match self {
            Self::Attributes => &[],
            Self::Rename { .. } => &[0; 4],
            Self::Link => &[0; 3],
            _ if self.changes() || matches!(self, Self::Commit) => &[0; 2],
            _ => &[0],
        }
    }
}

impl<'m> Creation<'m> {
    fn parse(procedure: NFS_PROGRAM, input: &mut Reader<'m>, now_ns: i128) -> Option<Self> {
        let (name, mut mode) = (input.bytes()?, createmode3::GUARDED);
        let kind = match procedure {
            NFS_PROGRAM::NFSPROC3_MKDIR => FileKind::Directory,
            NFS_PROGRAM::NFSPROC3_SYMLINK => FileKind::Link,
            NFS_PROGRAM::NFSPROC3_MKNOD => match input.get()? {
                ftype3::NF3BLK => FileKind::BlockDevice,
                ftype3::NF3CHR => FileKind::CharacterDevice,
                ftype3::NF3SOCK => FileKind::Socket,
                ftype3::NF3FIFO => FileKind::Pipe,
                _ => return None,
            },
            _ => {
                mode = input.get()?;
                FileKind::File
            }
        };
        let (change, verifier) = match mode {
            createmode3::EXCLUSIVE => (Change::default(), Some(input.get()?)),
            _ => (input.change(now_ns)?, None),
        };
        let link_target = if kind == FileKind::Link { input.bytes()? } else { &[] };
        let is_device = matches!(kind, FileKind::BlockDevice | FileKind::CharacterDevice);
        let device = if is_device { device_of(input.get()?, input.get()?)? } else { 0 };
        Some(Self { name, kind, change, may_exist: mode == createmode3::UNCHECKED, verifier, link_target, device })
    }
}
