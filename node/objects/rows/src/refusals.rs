//! The kinds of refusals that callers tell apart. Their texts are for clients only.

use std::fmt;

/// The error code of `ObjectError::Refused`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalCode {
    // S3 and KMS.
    AccessDenied,
    BadDigest,
    EntityTooLarge,
    EntityTooSmall,
    IllegalLocationConstraint,
    InvalidBucketName,
    InvalidBucketState,
    InvalidRequest,
    InvalidStorageClass,
    InvalidWriteOffset,
    MalformedTrailer,
    NoSuchBucket,
    OperationAborted,
    KmsAlreadyExists,
    KmsDisabled,
    KmsInvalidState,
    KmsLimitExceeded,
    KmsNotFound,
    // Virtual disks.
    GenerationEnded,
    // The file API.
    Conflict,
    Incomplete,
    TooLarge,
    UnsupportedMediaType,
}

impl RefusalCode {
    /// The code that clients see.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::AccessDenied => "AccessDenied",
            Self::BadDigest => "BadDigest",
            Self::EntityTooLarge => "EntityTooLarge",
            Self::EntityTooSmall => "EntityTooSmall",
            Self::IllegalLocationConstraint => "IllegalLocationConstraintException",
            Self::InvalidBucketName => "InvalidBucketName",
            Self::InvalidBucketState => "InvalidBucketState",
            Self::InvalidRequest => "InvalidRequest",
            Self::InvalidStorageClass => "InvalidStorageClass",
            Self::InvalidWriteOffset => "InvalidWriteOffset",
            Self::MalformedTrailer => "MalformedTrailerError",
            Self::NoSuchBucket => "NoSuchBucket",
            Self::OperationAborted => "OperationAborted",
            Self::KmsAlreadyExists => "KMS.AlreadyExistsException",
            Self::KmsDisabled => "KMS.DisabledException",
            Self::KmsInvalidState => "KMS.KMSInvalidStateException",
            Self::KmsLimitExceeded => "KMS.LimitExceededException",
            Self::KmsNotFound => "KMS.NotFoundException",
            Self::GenerationEnded => "GenerationEnded",
            Self::Conflict => "Conflict",
            Self::Incomplete => "Incomplete",
            Self::TooLarge => "TooLarge",
            Self::UnsupportedMediaType => "UnsupportedMediaType",
        }
    }
}

impl fmt::Display for RefusalCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The condition of a request that does not hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailedCondition {
    IfMatch,
    IfNoneMatch,
    IfUnmodifiedSince,
    SourceIfMatch,
    SourceIfNoneMatch,
    SourceIfModifiedSince,
    SourceIfUnmodifiedSince,
    State,
    ChangedDuringEdit,
    WrittenMeanwhile,
}

impl FailedCondition {
    /// The name of the header that has set the condition.
    pub fn header(self) -> Option<&'static str> {
        (!matches!(self, Self::State | Self::ChangedDuringEdit | Self::WrittenMeanwhile)).then(|| self.as_str())
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::IfMatch => "If-Match",
            Self::IfNoneMatch => "If-None-Match",
            Self::IfUnmodifiedSince => "If-Unmodified-Since",
            Self::SourceIfMatch => "x-amz-copy-source-If-Match",
            Self::SourceIfNoneMatch => "x-amz-copy-source-If-None-Match",
            Self::SourceIfModifiedSince => "x-amz-copy-source-If-Modified-Since",
            Self::SourceIfUnmodifiedSince => "x-amz-copy-source-If-Unmodified-Since",
            Self::State => "the object is not in the required state",
            Self::ChangedDuringEdit => "the object was changed during the edit",
            Self::WrittenMeanwhile => "the key was written meanwhile",
        }
    }
}

impl fmt::Display for FailedCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
