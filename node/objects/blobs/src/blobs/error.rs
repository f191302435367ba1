//! Errors of blob operations.

use meridian_chunks::{ChunkError, StreamError};
use meridian_control::{ControlError, Refusal, TTLS_MAX};
use meridian_rows::ObjectError;
use meridian_types::DatacenterId;

#[derive(Debug, thiserror::Error)]
pub enum BlobError {
    /// The blob was never written, was deleted, has expired, or has a different cookie than the requested fid. The
    /// client can't distinguish these cases.
    #[error("there is no such blob")]
    NotFound,
    /// This cluster never assigned the fid, or the offset N in the form `FID_N` is beyond the assigned range of fids.
    #[error("this fid was not assigned: request one from /dir/assign")]
    NotAssigned,
    #[error(
        "volume {volume} belongs to datacenter {datacenter}: write there, or request another fid from /dir/assign here"
    )]
    OtherDatacenter { volume: u32, datacenter: DatacenterId },
    #[error("this fid already stores different content; request a new fid from /dir/assign")]
    Exists,
    #[error("a blob may have at most {size_max} bytes; store larger data as a file or an S3 object")]
    TooLarge { size_max: usize },
    #[error("the body has {received} bytes, but {expected} were announced")]
    Incomplete { expected: u64, received: u64 },
    #[error("the request body was interrupted")]
    Body(#[source] StreamError),
    #[error("Content-MD5 does not match the body")]
    BadDigest,
    #[error("{argument}: {reason}")]
    InvalidArgument { argument: &'static str, reason: String },
    /// The existing machines can't satisfy the replica code. The text names what is missing (code-fits-machines).
    #[error("{0}")]
    Impossible(String),
    /// A limit of this node is exceeded. The client should slow down and retry (503).
    #[error("over a limit: {0}")]
    Busy(&'static str),
    /// The operation is not possible now (503). A write may or may not have taken effect, and is safe to repeat.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// The client has to ask another node, or for another fid (503). Unlike `Unavailable`, it is no sign of a fault.
    #[error("unavailable: {0}")]
    Elsewhere(String),
}

impl From<ObjectError> for BlobError {
    fn from(error: ObjectError) -> Self {
        match error {
            ObjectError::Busy(what) => Self::Busy(what),
            ObjectError::Unavailable { reason, .. } => Self::Unavailable(reason),
            ObjectError::InvalidArgument { reason, .. } => Self::Impossible(reason),
            error => Self::Unavailable(error.to_string()),
        }
    }
}

impl From<ControlError> for BlobError {
    fn from(error: ControlError) -> Self {
        match error {
            ControlError::Placement(error) => Self::Impossible(error.to_string()),
            ControlError::Refused(Refusal::TooManyTtls) => Self::Impossible(format!(
                "the limit of {TTLS_MAX} different ttl values is reached: use an existing value, or set the ttl on \
                 the write instead of the assignment"
            )),
            error => {
                tracing::error!(%error, "could not lease a volume for a blob");
                Self::Unavailable(format!("no volume accepts writes now: {error}"))
            }
        }
    }
}

impl From<ChunkError> for BlobError {
    fn from(error: ChunkError) -> Self {
        match error {
            ChunkError::Body(error) => Self::Body(error),
            error => ObjectError::from(error).into(),
        }
    }
}
