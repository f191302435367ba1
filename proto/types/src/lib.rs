//! The basic types of Meridian: ids, stamps (which order changes), fids (which identify stored blobs), replica codes,
//! validated names, limits, and the framing that all small records on disk share.
//!
//! This crate does no I/O and uses no clock and no randomness. All input is parsed into these types where it enters the
//! program; the rest of the program therefore sees only valid values.

mod causal_token;
mod code;
pub mod encoding;
mod feature_level;
mod fid;
mod human_format;
mod ids;
mod layout;
pub mod limits;
mod names;
mod placement;
mod plant;
mod position;
mod record;
mod stamp;
mod trace_context;

pub use causal_token::{CausalToken, CausalTokenError};
pub use code::{ClassId, CodeChoice, ParseCodeError, ReplicaCode, WriteCode};
pub use feature_level::{FORMAT_NUMBER, FeatureLevel, NotInForce};
pub use fid::{Fid, ParseFidError};
pub use human_format::{short_bytes, short_count, short_duration};
pub use ids::{
    BucketId, ClusterId, Cookie, DatacenterId, DiskId, Epoch, FileGeneration, IdError, Incarnation, NeedleKey, NodeId,
    PartitionId, RequestId, UploadId, VolumeId,
};
pub use layout::{
    Coding, Layout, LayoutId, LayoutRecord, LayoutRule, ParseRatioError, PlacedLayout, Ratio, Remnant, RemoteDamage,
    RemoteObjects, RemotePlace, RetiredLayout, SEGMENTS_MAX, Scope, Segment, SegmentPlace,
};
pub use names::{
    BucketName, DatacenterName, NameError, NodeName, ObjectKey, TAKEN_STEM_LENGTH_MAX, aside_name, is_aside_name,
};
pub use placement::partition_of;
pub use plant::Planted;
pub use position::{EntryHash, LogPosition, Sequence};
pub use record::{RecordError, RecordKind, decode_front, decode_record, encode_record};
pub use stamp::{Stamp, Timestamp};
pub use trace_context::{TraceContext, TraceParent, TraceParentError};
