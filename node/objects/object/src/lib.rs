//! The operations on objects that the S3 and REST gateways call, one file per operation. Bytes are streamed both ways:
//! a body is split into chunks, and each chunk is durable in a volume before a reference to it is proposed to the raft
//! group of the key's partition.
//!
//! This crate does not parse protocols or authenticate clients. `meridian-volume` stores the bytes, `meridian-index`
//! defines the rows, and `meridian-partitions` runs the raft groups. This crate reaches other datacenters only through
//! `RemoteBytes` and `RemoteBuckets`.
//!
//! Invariants: an operation that returns `Ok` is durable. An operation that returns an error other than `Unavailable`
//! or `NotAcknowledged` has changed nothing visible. If a body fails in any way, nothing is committed. Bytes are
//! verified before they are sent.

mod ack;
mod assembled;
mod authorized_reads;
mod blob;
mod body;
mod bucket;
mod bucket_cache;
mod bucket_delete;
mod bucket_home;
mod bytes_in;
mod bytes_out;
mod change;
mod checksum;
mod copy;
mod default_encryption;
mod delete;
mod encryption;
mod error;
mod event_rules;
mod expiring;
mod get;
mod guard_locks;
mod head;
mod identity;
mod import;
mod incoming;
mod kms;
mod left_write_freezes;
mod lifecycle;
mod list;
mod loss_budget;
mod managed_policies;
mod md5_lanes;
mod member;
mod memory;
mod merge;
mod objects;
mod old_store;
mod precondition;
mod propose;
mod put;
mod quota;
mod read_lease;
mod read_row;
mod remote;
mod rename;
mod request_trace;
mod required_level;
mod restore;
mod sealed_texts;
mod session;
mod spool;
mod upload;
mod upload_list;
mod user;
mod version;
mod version_name;
mod write_freezing;
mod written_places;

pub use ack::{ACK_HEADER, Ack, AckTurn};
pub use blob::{
    BLOB_SIZE_MAX, BLOB_START_SIZE, BLOB_WORD_LENGTH_MAX, BlobAddress, BlobBody, BlobError, BlobGrant, BlobInfo,
    BlobNode, BlobOutcome, COUNT_MAX, OpenBlob, PutBlob, TOKEN_LIFETIME_MS, VolumeLocations, blob_expiry,
};
pub use body::{BodyFinish, ByteStream, StreamError};
pub use bucket::CreateBucketOutcome;
pub use change::{ChangeOutcome, ChangeRequest};
pub use checksum::{Hasher, computed_checksum};
pub use copy::{CopyDigest, CopyRequest, CopySource, Directive};
pub use default_encryption::{DefaultEncryption, DefaultMethod};
pub use delete::{DELETES_IN_REQUEST_MAX, DeleteItem, DeleteOutcome};
pub use encryption::{CustomerKey, MANAGED_KEY_ID, RequestedEncryption, key_name};
pub use error::ObjectError;
pub use event_rules::{EVENT_RULES_MAX, EventRule, event_name, event_rules};
pub use get::{GetOutcome, GetRequest};
pub use head::{HeadOutcome, ObjectInfo};
pub use identity::{ExplainedUser, Identity, KeyHolder, policy_arn};
pub use import::{ImportOutcome, ImportedBody, ImportedRow, ImportedSlot, ImportedVersion};
pub use kms::{EveryKey, KMS_CATALOG_LEVEL, KMS_KEYS_MAX, KmsKey, KmsKeys};
pub use lifecycle::{
    DAY_MS, Expiry, LifecycleConfig, LifecycleCounts, LifecycleFilter, LifecycleRule, NoncurrentExpiry, expiry_of,
};
pub use list::{ListPage, ListRequest};
pub use loss_budget::BudgetEvent;
pub use managed_policies::{MANAGED_ARN, MANAGED_POLICIES, ManagedPolicy, managed_policy};
pub use member::NewMember;
pub use objects::{Objects, ObjectsConfig};
pub use old_store::{Here, OldBytes, OldObject, OldStore, There};
pub use precondition::{EtagMatch, Preconditions, RangeSpec};
pub use put::{PutOutcome, PutRequest};
pub use quota::{Quota, UsageReport};
pub use remote::{RemoteBuckets, RemoteBytes, RemoteError, WriteFreezePosition, WriteFreezeReport, WriteFreezeStep};
pub use rename::{RenameOutcome, RenameRequest};
pub use request_trace::{AFTER_HEADER, RequestTrace};
pub use session::{SESSION_MS_MAX, Session, SessionClaims, SessionError, SessionHolder, SessionOf, SourceKey};
pub use spool::Spool;
pub use upload::{
    ChosenPart, CompleteOutcome, CompleteRequest, CopyPartRequest, CreateUploadOutcome, CreateUploadRequest,
    PartOutcome, PutPartRequest,
};
pub use upload_list::{ListPartsRequest, ListUploadsRequest, PartInfo, PartsPage, UploadInfo, UploadsPage};
pub use user::{ADMINISTRATOR, NewKey, NewUser, PlainKey};
pub use version::{ListVersionsRequest, VersionInfo, VersionsPage};
pub use version_name::VersionName;
pub use write_freezing::{freeze_bucket, write_freeze_outcome};
pub use written_places::{WRITTEN_HEADER, WrittenPlaces, WrittenPlacesError};

// Re-export the row types that requests and responses contain, so that gateways need not depend on the lower layers.
pub use meridian_replicator::{LossBudget, WhenUnreachable, WhenUnreachableError};

pub use meridian_index::{
    AccessKey, Attributes, BucketRow, BucketSettings, BucketState, Change, Checksum, ChecksumAlgorithm, Condition,
    DefaultRetention, DocumentKind, Encryption, EncryptionMethod, GroupChange, GroupRow, ListedChecksum, ListedObject,
    MemberKind, ObjectLock, PartSize, Profile, Retention, RetentionMode, SettingChange, SettingName, Stored,
    UploadChecksum, Usage, UserChange, UserRefusal, UserRow, VersionId, VersionIdError, Versioning, Wanted,
    imported_place, present,
};
