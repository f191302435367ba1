//! The errors of object operations, with S3's names where S3 has one.
//!
//! Invariants: the variant determines what the client can do next. Messages contain no needle cookie, no secret and no
//! file path of this node.

use meridian_chunks::{ChunkError, StreamError};
use meridian_index::{
    BucketKind, BucketRow, Capability, DocumentTooLarge, Outcome, Refusal, UploadOutcome, UserRefusal,
};
use meridian_partitions::MetaError;
use meridian_types::{BucketName, DatacenterId, ObjectKey, UploadId};

use crate::refusals::{FailedCondition, RefusalCode};
use crate::version_name::VersionName;

#[derive(Debug, thiserror::Error)]
pub enum ObjectError {
    #[error("there is no bucket {0}")]
    NoSuchBucket(BucketName),
    /// Another deletion of the bucket, or another move of its home, is in progress.
    #[error("bucket {0} is being deleted or its home is moving: retry when that has ended")]
    BucketBeingDeleted(BucketName),
    /// Writes must wait until the bucket's deletion or the move of its home has ended (freeze-bucket-everywhere): 503.
    #[error(
        "bucket {0} accepts no writes while it is being deleted or its home moves: retry; if this lasts, the \
         datacenter that began the change is unreachable"
    )]
    BucketFrozen(BucketName),
    /// The name belongs to another owner's bucket.
    #[error("bucket {0} exists and has another owner")]
    BucketAlreadyExists(BucketName),
    #[error("you already own bucket {0}")]
    BucketAlreadyOwnedByYou(BucketName),
    #[error("bucket {0} is not empty")]
    BucketNotEmpty(BucketName),
    #[error("there is no object {key} in bucket {bucket}")]
    NoSuchKey { bucket: BucketName, key: ObjectKey },
    #[error("there is no such version of {key}")]
    NoSuchVersion { key: ObjectKey, version: VersionName },
    /// The requested object is a delete marker. `named` is true if the request specified this version id.
    #[error("{version} of {key} is a delete marker")]
    DeleteMarker { key: ObjectKey, version: VersionName, named: bool, last_modified_unix_ms: u64 },
    /// A legal hold or a retention forbids the operation.
    #[error("the object is locked")]
    Locked,
    #[error("the bucket has no object lock configuration")]
    NoObjectLock,
    #[error("there is no upload {upload} of {key}")]
    NoSuchUpload { key: ObjectKey, upload: UploadId },
    /// The upload belongs to another datacenter (upload-has-one-datacenter).
    #[error("upload {upload} belongs to datacenter {datacenter}")]
    UploadElsewhere { upload: UploadId, datacenter: DatacenterId },
    /// The bucket's home is another datacenter, and only the home accepts its writes (home-takes-all-writes): 503.
    #[error(
        "only {home}, the home of bucket {bucket}, accepts its writes: send them there, or retry (the home may have \
         just moved); an upload that began elsewhere must begin again"
    )]
    HomeElsewhere { bucket: BucketName, home: String },
    /// Writes that the client has already seen in another datacenter did not arrive here within the time limit
    /// (session-waits-for-token). The gateway responds with 503, or forwards the read to `origin`, the datacenter that
    /// made these writes.
    #[error("{reason}")]
    SessionBehind { origin: Option<DatacenterId>, reason: String },
    #[error("part {0} is missing or its ETag differs")]
    InvalidPart(u16),
    #[error("parts are not in ascending order")]
    InvalidPartOrder,
    #[error("part {0} is smaller than 5 MiB and not the last")]
    EntityTooSmall(u16),
    #[error("{size} bytes exceed the limit of {size_max} for one request")]
    EntityTooLarge { size: u64, size_max: u64 },
    /// The row would exceed the size limit of a mutation: too many chunks or parts.
    #[error("the object's metadata is too large")]
    MetadataTooLarge,
    /// The argument's name and what is wrong with it.
    #[error("{argument}: {reason}")]
    InvalidArgument { argument: &'static str, reason: String },
    /// The bucket or its owner has reached its quota (403). The text states the usage and the limit.
    #[error("{0}")]
    QuotaExceeded(String),
    /// The source of a copy request is larger than 5 GiB.
    #[error("a copy source of {size} bytes exceeds the limit of {size_max} for one copy")]
    CopySourceTooLarge { size: u64, size_max: u64 },
    /// A request copies an object onto itself and changes nothing.
    #[error("a copy onto itself must change metadata or tags")]
    CopyOntoItself,
    #[error("Content-MD5 does not match the body")]
    BadDigest,
    /// A checksum that the gateway verified during the transfer does not match. Returned by a `BodyFinish` hook.
    #[error("the {algorithm} checksum does not match the body")]
    ChecksumMismatch { algorithm: String },
    /// An S3 error code with its message. The error comes from this crate or from the gateway's `BodyFinish` hook. An
    /// error from the hook is passed on unchanged.
    #[error("{code}: {message}")]
    Refused { code: RefusalCode, message: String },
    #[error("the body has {received} bytes, but {expected} were announced")]
    IncompleteBody { expected: u64, received: u64 },
    /// The body had more bytes than announced.
    #[error("the body has more than the announced {expected} bytes")]
    BodyTooLong { expected: u64 },
    #[error("the request body was interrupted")]
    Body(#[source] StreamError),
    #[error("the range lies outside of the object's {size} bytes")]
    InvalidRange { size: u64 },
    #[error("part {number} does not exist; the object has {parts} parts")]
    InvalidPartNumber { number: u16, parts: usize },
    #[error("a precondition failed: {0}")]
    PreconditionFailed(FailedCondition),
    /// The condition of a CompleteMultipartUpload holds, but the key has changed since the upload began (409). Contains
    /// the name of the condition's header.
    #[error("the key was changed during the upload: {0}")]
    ConditionConflict(&'static str),
    /// 304: contains the values for the response's headers.
    #[error("not modified")]
    NotModified { etag: String, last_modified_unix_ms: u64 },
    /// A refused change of a user or group.
    #[error("user or group {name:?}: {}", refusal_text(*.refusal))]
    UserRefused { name: String, refusal: UserRefusal },
    /// A limit of this node is exceeded. The client should slow down and retry (503).
    #[error("over a limit: {0}")]
    Busy(&'static str),
    /// The operation is not possible now (503 with Retry-After). A mutation may or may not have been committed.
    #[error("unavailable: {reason}")]
    Unavailable {
        reason: String,
        retry_after_s: u32,
        /// A client can get this error from a healthy cluster, by what it sends.
        is_of_request: bool,
    },
    /// The write is durable in the local datacenter (`region`) and is kept, but the other `datacenters` did not confirm
    /// in time that they have it (remote-ack-needs-bytes): 503.
    #[error(
        "the write is durable in {region}, but {datacenters} did not acknowledge it in time ({reason}): it is not \
         undone; wait for the others with `meridian replication wait --until` and the x-meridian-token of this response"
    )]
    NotAcknowledged { region: String, datacenters: String, reason: String },
    /// Damage or a bug: stored bytes or rows are invalid (500).
    #[error("storage: {0}")]
    Storage(String),
}

/// Checks that the kind of a bucket supports an operation (`kinds-are-a-table`).
///
/// # Errors
/// `Refused`, with the kind and what to do instead.
pub fn require(bucket: &BucketRow, what: Capability) -> Result<(), ObjectError> {
    let kind = bucket.kind();
    if kind.supports(what) { Ok(()) } else { Err(ObjectError::unsupported(&bucket.name, kind, what)) }
}

impl ObjectError {
    pub fn generation_ended(bucket: &BucketName) -> Self {
        let message = format!("this generation of the disk {bucket} has ended: see `meridian vdisk show {bucket}`");
        Self::Refused { code: RefusalCode::GenerationEnded, message }
    }

    /// The refusal of a cell of the table of kinds.
    pub fn unsupported(bucket: &BucketName, kind: BucketKind, what: Capability) -> Self {
        let ((kind, advice), what) = (kind.in_words(), what.as_str());
        let message = format!("{bucket} is {kind}, which does not support {what}: {advice}");
        Self::Refused { code: RefusalCode::InvalidRequest, message }
    }

    pub fn unavailable(reason: impl Into<String>) -> Self {
        Self::Unavailable { reason: reason.into(), retry_after_s: RETRY_AFTER_S, is_of_request: false }
    }

    /// `Unavailable` for a cause that a client can bring about, such as a forged token. It raises no health check.
    pub fn unavailable_for_request(reason: impl Into<String>) -> Self {
        Self::Unavailable { reason: reason.into(), retry_after_s: RETRY_AFTER_S, is_of_request: true }
    }

    /// The cause, if this error shows that the cluster does not serve (green-means-served). Overload does not count,
    /// nor does a write that was sent to the wrong datacenter, or a token that is ahead of this one.
    pub fn outage(&self) -> Option<String> {
        match self {
            Self::Unavailable { reason, is_of_request: false, .. }
            | Self::Storage(reason)
            | Self::Body(StreamError::Storage(reason)) => Some(reason.clone()),
            Self::BucketFrozen(_) | Self::NotAcknowledged { .. } => Some(self.to_string()),
            _ => None,
        }
    }
}

fn refusal_text(refusal: UserRefusal) -> &'static str {
    match refusal {
        UserRefusal::Exists => "it exists already; choose another name",
        UserRefusal::NotFound => "there is no such user",
        UserRefusal::AccessKeyTaken => "another user has that access key; choose another",
        UserRefusal::NoSuchAccessKey => "it has no such access key",
        UserRefusal::IdTaken => "another user has that id; choose another",
        UserRefusal::EmailTaken => "another user has that e-mail address; choose another",
        UserRefusal::NoSuchPolicy => "it has no such policy",
        UserRefusal::NoSuchGroup => "there is no such group",
        UserRefusal::TooMany => "it has too many keys, policies or groups, removed ones included; make a new one",
        UserRefusal::AccountFull => "its account has too many or too large users, roles and policies; delete some",
        UserRefusal::TooLarge => "its keys and policies would exceed 2 MiB; remove or shorten some policies",
        UserRefusal::Malformed => "a name, id or access key is empty or contains a NUL",
    }
}

/// The default value of `Retry-After`: an election or a restart takes about that long.
const RETRY_AFTER_S: u32 = 2;

impl From<ChunkError> for ObjectError {
    fn from(error: ChunkError) -> Self {
        match error {
            ChunkError::EntityTooLarge { size, size_max } => Self::EntityTooLarge { size, size_max },
            ChunkError::IncompleteBody { expected, received } => Self::IncompleteBody { expected, received },
            ChunkError::BodyTooLong { expected } => Self::BodyTooLong { expected },
            ChunkError::Body(error) => Self::Body(error),
            ChunkError::Impossible(reason) => Self::InvalidArgument { argument: "replication", reason },
            ChunkError::Busy(what) => Self::Busy(what),
            ChunkError::Unavailable(reason) => Self::unavailable(reason),
            ChunkError::Storage(what) => Self::Storage(what),
        }
    }
}

impl From<DocumentTooLarge> for ObjectError {
    fn from(refusal: DocumentTooLarge) -> Self {
        Self::Refused { code: RefusalCode::InvalidRequest, message: refusal.to_string() }
    }
}

/// The client's error for a partition's failure.
pub fn meta_error(error: MetaError) -> ObjectError {
    match error {
        MetaError::Busy { .. } => ObjectError::Busy("too many mutations are waiting for their partition"),
        MetaError::TooLarge { .. } => ObjectError::MetadataTooLarge,
        MetaError::NotInForce(refusal) => {
            ObjectError::Refused { code: RefusalCode::InvalidRequest, message: refusal.to_string() }
        }
        MetaError::Damaged { .. } | MetaError::NoSuchPartition { .. } => ObjectError::Storage(error.to_string()),
        MetaError::NotLeader { .. }
        | MetaError::Unavailable { .. }
        | MetaError::Unknown { .. }
        | MetaError::Skewed { .. }
        | MetaError::Clock { .. }
        | MetaError::NotHere { .. }
        | MetaError::DiskFailed { .. }
        | MetaError::Stopped => ObjectError::unavailable(error.to_string()),
    }
}

/// Converts an outcome that is a refusal to the client's error. Returns `None` for all other outcomes, which the caller
/// must handle itself.
pub fn refusal(outcome: &Outcome, bucket: &BucketName) -> Option<ObjectError> {
    Some(match outcome {
        Outcome::Refused(Refusal::PreconditionFailed) => ObjectError::PreconditionFailed(FailedCondition::State),
        Outcome::Upload(UploadOutcome::InvalidPart(number)) => ObjectError::InvalidPart(*number),
        Outcome::Upload(UploadOutcome::InvalidPartOrder) => ObjectError::InvalidPartOrder,
        Outcome::Upload(UploadOutcome::PartTooSmall(number)) => ObjectError::EntityTooSmall(*number),
        // The bucket's writes are blocked while the bucket is being deleted or its home moves. The client should retry:
        // the bucket's deletion may fail, and a move of its home usually ends within a second.
        Outcome::Refused(Refusal::Frozen) => ObjectError::BucketFrozen(bucket.clone()),
        Outcome::Refused(Refusal::BucketGone | Refusal::NoSuchBucket) => ObjectError::NoSuchBucket(bucket.clone()),
        Outcome::Refused(Refusal::Locked) => ObjectError::Locked,
        Outcome::Refused(Refusal::GenerationEnded) => ObjectError::generation_ended(bucket),
        Outcome::Refused(Refusal::NotForVdisks) => ObjectError::Refused {
            code: RefusalCode::InvalidRequest,
            message: format!("{bucket} is a virtual disk, which does not allow this: use `meridian vdisk`"),
        },
        Outcome::Refused(Refusal::HomeElsewhere { home }) => {
            ObjectError::HomeElsewhere { bucket: bucket.clone(), home: format!("datacenter {home}") }
        }
        Outcome::Refused(Refusal::TooLarge) => ObjectError::MetadataTooLarge,
        Outcome::Refused(Refusal::Incomplete) => ObjectError::unavailable(
            "this datacenter is still copying its metadata from the others (meridian replication status); use another \
             region until it is complete",
        ),
        Outcome::Refused(Refusal::NoMandate) => ObjectError::unavailable(
            "this datacenter is taking over the decision of conditional writes, and has not received all earlier \
             writes: retry, and see `meridian replication status`",
        ),
        Outcome::Refused(Refusal::BeingRenamed) => ObjectError::Busy("the object is being renamed"),
        Outcome::Refused(Refusal::TookTooLong) => {
            ObjectError::unavailable_for_request("the request exceeded the time limit for a write; retry")
        }
        _ => return None,
    })
}

/// The error for an internal bug: an operation returned an outcome that belongs to another kind of operation.
pub fn unexpected(operation: &'static str, outcome: &Outcome) -> ObjectError {
    ObjectError::Storage(format!("{operation} returned {outcome:?}"))
}

/// Converts an index error to `Storage`. An unreadable row is reported as damage, never as a missing object.
pub fn index_error(error: impl std::fmt::Display) -> ObjectError {
    ObjectError::Storage(format!("read the object index: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A download that fails halfway reports the text of the `ChunkError`, and one that fails at once the other text.
    #[test]
    fn an_error_of_chunks_keeps_its_text() {
        for error in [
            ChunkError::EntityTooLarge { size: 2, size_max: 1 },
            ChunkError::IncompleteBody { expected: 2, received: 1 },
            ChunkError::BodyTooLong { expected: 1 },
            ChunkError::Body(StreamError::Client("gone".to_owned())),
            ChunkError::Impossible("110 needs a second rack".to_owned()),
            ChunkError::Busy("memory"),
            ChunkError::unavailable("no volume"),
            ChunkError::Storage("damage".to_owned()),
        ] {
            assert_eq!(error.to_string(), ObjectError::from(error).to_string());
        }
    }
}
