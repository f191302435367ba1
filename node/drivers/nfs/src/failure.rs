//! Why an attempt at a procedure has no result.

use meridian_files::FileError;
use nfs3_types::nfs3::nfsstat3;

pub type Outcome<T> = Result<T, Failure>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// The client gets this status.
    Status(nfsstat3),
    /// The store does not serve requests now.
    Unavailable,
    /// What this process knew about a file was outdated. The next attempt reads it again.
    Outdated,
    /// The procedure must run while no other does.
    NotAlone,
}

impl Failure {
    pub fn status(self) -> nfsstat3 {
        match self {
            Self::Status(status) => status,
            _ => nfsstat3::NFS3ERR_JUKEBOX, // the client repeats the request later
        }
    }
}

impl From<nfsstat3> for Failure {
    fn from(status: nfsstat3) -> Self {
        Self::Status(status)
    }
}

impl From<FileError> for Failure {
    fn from(error: FileError) -> Self {
        Self::Status(match error {
            FileError::Unavailable(_) | FileError::Locked => return Self::Unavailable,
            FileError::Changed => return Self::Outdated,
            FileError::NotFound => nfsstat3::NFS3ERR_NOENT,
            FileError::Exists => nfsstat3::NFS3ERR_EXIST,
            FileError::NotEmpty => nfsstat3::NFS3ERR_NOTEMPTY,
            FileError::IsDirectory => nfsstat3::NFS3ERR_ISDIR,
            FileError::NotDirectory => nfsstat3::NFS3ERR_NOTDIR,
            FileError::Denied(_) => nfsstat3::NFS3ERR_ACCES,
            FileError::NoSpace(_) | FileError::AttributesTooLarge => nfsstat3::NFS3ERR_NOSPC,
            FileError::TooLarge => nfsstat3::NFS3ERR_FBIG,
            FileError::BadName | FileError::NoAttribute => nfsstat3::NFS3ERR_INVAL,
            FileError::LongName => nfsstat3::NFS3ERR_NAMETOOLONG,
            FileError::Failed(cause) => {
                tracing::warn!(cause, "an NFS request fails with an I/O error");
                nfsstat3::NFS3ERR_IO
            }
        })
    }
}

pub fn require(is_true: bool, otherwise: nfsstat3) -> Outcome<()> {
    if is_true { Ok(()) } else { Err(otherwise.into()) }
}
