//! The section `[limits]`.

use meridian_types::limits;
use serde::{Deserialize, Serialize};

use super::{ConfigError, field, is_default};

const OWNER_HISTORY_DAYS_MAX: u64 = 90;
/// Thirty years. Backup tools lock for up to 9,999 days.
const OWNER_RETENTION_DAYS_MAX: u64 = 10_958;

/// Limits of one node, in MiB or as counts.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LimitsSection {
    /// Block cache of the metadata store; shared by all nodes of one process.
    pub cache_mib: usize,
    /// Write buffers of the metadata store; shared by all nodes of one process.
    pub write_buffers_mib: usize,
    /// Memory for buffering the object data of fast clients.
    pub chunk_budget_mib: usize,
    /// Memory for object data that came from elsewhere, or was decoded. 0 switches this cache off.
    #[serde(skip_serializing_if = "is_default::<{ limits::OBJECT_CACHE_MIB_DEFAULT }>")]
    pub object_cache_mib: u64,
    /// Maximum number of connections at the S3 port.
    pub s3_connections_max: usize,
    /// Maximum number of concurrent TLS handshakes at each client port.
    pub handshakes_max: usize,
    /// Maximum number of concurrent requests of one access key, at both client ports together. 0 means no limit.
    pub requests_per_key_max: usize,
    /// The ceilings for the owners of buckets, unless `meridian bucket limits` has set others.
    #[serde(skip_serializing_if = "is_default::<OWNER_HISTORY_DAYS_MAX>")]
    pub owner_window_days_max: u64,
    #[serde(skip_serializing_if = "is_default::<OWNER_HISTORY_DAYS_MAX>")]
    pub owner_snapshot_lock_days_max: u64,
    #[serde(skip_serializing_if = "is_default::<OWNER_RETENTION_DAYS_MAX>")]
    pub owner_retention_days_max: u64,
    /// Size at which a volume is sealed (closed for appends) and another one is used.
    pub volume_size_mib: u64,
    /// A volume with fewer live bytes gets no erasure code.
    #[serde(skip_serializing_if = "is_default::<{ limits::CODED_KIB_MIN_DEFAULT }>")]
    pub coded_kib_min: u64,
}

impl Default for LimitsSection {
    fn default() -> Self {
        Self {
            cache_mib: 48,
            write_buffers_mib: 48,
            chunk_budget_mib: 96,
            object_cache_mib: limits::OBJECT_CACHE_MIB_DEFAULT,
            s3_connections_max: 4096,
            handshakes_max: 256,
            requests_per_key_max: 3072,
            owner_window_days_max: OWNER_HISTORY_DAYS_MAX,
            owner_snapshot_lock_days_max: OWNER_HISTORY_DAYS_MAX,
            owner_retention_days_max: OWNER_RETENTION_DAYS_MAX,
            volume_size_mib: limits::VOLUME_SIZE_MAX >> 20,
            coded_kib_min: limits::CODED_KIB_MIN_DEFAULT,
        }
    }
}

pub(super) fn check(limits: &LimitsSection) -> Result<(), ConfigError> {
    let volume_mib_max = limits::VOLUME_SIZE_MAX >> 20;
    if limits.volume_size_mib == 0 || limits.volume_size_mib > volume_mib_max {
        let problem = format!("{} is outside 1..={volume_mib_max}", limits.volume_size_mib);
        return Err(field("limits.volume_size_mib", problem, "leave it out for the largest size"));
    }
    let needed = [
        ("limits.cache_mib", limits.cache_mib),
        ("limits.write_buffers_mib", limits.write_buffers_mib),
        ("limits.chunk_budget_mib", limits.chunk_budget_mib),
        ("limits.s3_connections_max", limits.s3_connections_max),
        ("limits.handshakes_max", limits.handshakes_max),
    ];
    match needed.into_iter().find(|(_, value)| *value == 0) {
        Some((name, _)) => Err(field(name, "is 0, so nothing would ever be served", "leave it out for the default")),
        None => Ok(()),
    }
}
