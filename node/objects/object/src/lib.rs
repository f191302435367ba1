//! The operations on objects that the S3 and REST gateways call, one file per operation. Bytes are streamed both ways:
//! a body is split into chunks, and each chunk is durable in a volume before a reference to it is proposed to the raft
//! group of the key's partition.
//!
//! `objects` has these operations. They use the parts `buckets`, `encryption`, `quotas` and `acks`, which own their
//! state and do not use each other. This crate does not parse protocols or
//! authenticate clients. It reaches bytes through `meridian-chunks`, and rows through `meridian-rows`.
//!
//! Invariants: an operation that returns `Ok` is durable. An operation that returns an error other than `Unavailable`
//! or `NotAcknowledged` has changed nothing visible. If a body fails in any way, nothing is committed. Bytes are
//! verified before they are sent.

mod acks;
mod buckets;
mod checksum;
mod encryption;
mod objects;
mod owner_limits;
mod precondition;
mod quotas;

pub use acks::{AckTurn, Acks};
pub use buckets::classes::{CLASSES_MAX, TransitionTarget};
pub use buckets::event_rules::{
    EVENT_RULES_MAX, Webhooks, backlog_query, event_name, event_rules, events_begin, wants_event,
};
pub use buckets::limits::UsageReport;
pub use buckets::past_names::check_new_name;
pub use buckets::remotes::RemoteStores;
pub use buckets::remotes::RemoteUsers;
pub use buckets::retainer::{BucketEvent, Retainer};
pub use buckets::succession::{Succeeded, SucceededIn};
pub use buckets::write_freezing::{freeze_bucket, write_freeze_outcome};
pub use buckets::{Buckets, CreateBucketOutcome};
pub use checksum::{BodyFinish, Hasher, computed_checksum};
pub use encryption::bucket_default::{DefaultEncryption, DefaultMethod};
pub use encryption::kms::{EveryKey, KMS_KEYS_MAX, Kms, KmsKeys};
pub use encryption::transit::TransitConfig;
pub use encryption::{CustomerKey, MANAGED_KEY_ID, NewEncryption, RequestedEncryption, invalid_request, key_name};
pub use objects::base::{Base, BaseBytes, VersionRef};
pub use objects::change::{ChangeOutcome, ChangeRequest};
pub use objects::copy::{CopyDigest, CopyRequest, CopySource, Directive};
pub use objects::copy_up::CopiedBody;
pub use objects::delete::{DELETES_IN_REQUEST_MAX, DeleteItem, DeleteOutcome};
pub use objects::edit::Edits;
pub use objects::edit::{ContentChange, EditRequest, invalid_write_offset};
pub use objects::get::{GetOutcome, GetRequest};
pub use objects::head::{CONTENT_TYPE_DEFAULT, HeadOutcome, ObjectInfo};
pub use objects::list::{ListPage, ListRequest};
pub use objects::merge;
pub use objects::put::{PutOutcome, PutRequest};
pub use objects::read_row::{ReadRow, read_row};
pub use objects::rename::Renames;
pub use objects::rename::{RenameOutcome, RenameRequest};
pub use objects::sealed_texts::SealedTexts;
pub use objects::upload::ImportUpload;
pub use objects::upload::Uploads;
pub use objects::upload::{
    ChosenPart, CompleteOutcome, CompleteRequest, CopyPartRequest, CreateUploadOutcome, CreateUploadRequest,
    PartOutcome, PutPartRequest,
};
pub use objects::upload_list::{ListPartsRequest, ListUploadsRequest, PartInfo, PartsPage, UploadInfo, UploadsPage};
pub use objects::version::{ListVersionsRequest, VersionInfo, VersionsPage, with_default_lock};
pub use objects::{Objects, ObjectsConfig};
pub use owner_limits::{EnforcedLimits, own_limits};
pub use precondition::{EtagMatch, Preconditions, RangeSpec};
pub use quotas::Quotas;

// Gateways need not depend on the lower crates for the types that requests and responses contain.
pub use meridian_accounts::{
    ADMINISTRATOR, Accounts, AuthorizationCode, CONDITION_TAG, ExplainedUser, Identity, KeyHolder, LdapConfig,
    MANAGED_ARN, MANAGED_POLICIES, ManagedPolicy, NewKey, NewMember, NewUser, PlainKey, Provider, Quota,
    SESSION_MS_MAX, Session, SessionClaims, SessionError, SessionHolder, SessionOf, SignOnConfig, SignOnError,
    SignedOn, SourceKey, Standings, WebToken, managed_policy, new_account_id, policy_arn,
};
pub use meridian_chunks::{ByteStream, CopyError, ForeignChunks, ForeignError, Spool, StreamError};
pub use meridian_index::{
    AccessKey, Attributes, BucketRange, BucketRow, BucketSettings, BucketState, Change, Checksum, ChecksumAlgorithm,
    ClassSettings, Compression, Condition, DefaultRetention, DocumentKind, Encryption, EncryptionMethod, GroupChange,
    GroupRow, Having, ListedChecksum, ListedObject, MemberKind, ObjectLock, PartSize, Profile, RemoteRow, Retention,
    RetentionMode, STANDARD_CLASS, SettingChange, SettingName, Standing, Stored, UploadChecksum, Usage, UserChange,
    UserRefusal, UserRow, VersionId, VersionIdError, Versioning, Wanted, imported_position, is_class_name, present,
};
pub use meridian_index::{
    BucketKind, Capability, Creation, Fork, HoldId, HoldKind, HoldRow, Moment, RESCUE_PREFIX, Schedule, VdiskBucket,
    VdiskLabel, VdiskWriter,
};
pub use meridian_remote::{RemoteSettings, SENDER_HEADER, Traffic as RemoteTraffic};
pub use meridian_replicator::{LossBudget, RequestKind, Requester, WhenUnreachable, WhenUnreachableError};
pub use meridian_rows::{
    ACK_HEADER, AFTER_HEADER, Ack, BudgetEvent, DECIDED_FOR_HEADER, FailedCondition, ForeignBytes, NAME_WAIT,
    NameReply, ObjectError, OtherDatacenters, RefusalCode, RequestSender, RequestTrace, VersionName, WRITTEN_HEADER,
    WriteFreezePosition, WriteFreezeReport, WriteFreezeStep, WrittenPositions, WrittenPositionsError,
    decider_unreachable, hand_over, move_decider, require, reserve_name,
};
