//! The section `[timing]` of `node.toml`.

use meridian_types::limits;
use serde::{Deserialize, Serialize};

use super::is_default;

const VERIFY_DAYS: u64 = 30;
const REMOTE_DELETE_MS: u64 = 7 * 24 * 3600 * 1000;
const PROTECTED_MOVE_MS: u64 = 7 * 24 * 3_600_000;
const UNCONFIRMED_DAYS_MAX: u64 = 7;
const RECLAIM_RETRY_MS: u64 = 30_000;
const DATE_PROBATION_MS_MAX: u64 = 24 * 3_600_000;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TimingSection {
    /// Maximum clock skew. A change from another datacenter is not applied while its timestamp is more than this far in
    /// the future. A node refuses writes if the error of its own clock exceeds this limit.
    pub clock_skew_ms_max: u64,
    pub raft_heartbeat_ms: u64,
    pub raft_election_ms_min: u64,
    pub raft_election_ms_max: u64,
    pub gossip_interval_ms: u64,
    /// A datacenter that lags more than this is shown with a warning. Beyond `lag_critical_ms`, it is shown as
    /// critical.
    pub lag_warn_ms: u64,
    pub lag_critical_ms: u64,
    /// If a node does not respond for this long, the open volumes with a replica on it are sealed, and volumes that
    /// have only one copy left are copied.
    pub silent_after_ms: u64,
    /// If a node does not respond for this long, its data is copied to other nodes.
    pub repair_after_ms: u64,
    /// A write that takes longer fails. Data that failed writes leave on the disks is deleted after this time.
    pub write_ms_max: u64,
    /// How long a download may continue after its object was replaced or deleted. The bytes are kept at least as long.
    #[serde(skip_serializing_if = "is_default::<{ limits::READ_GRACE_MS_DEFAULT }>")]
    pub read_grace_ms: u64,
    /// The time before the bytes of a deleted object are deleted again, if a node was unreachable at the first attempt.
    #[serde(skip_serializing_if = "is_default::<RECLAIM_RETRY_MS>")]
    pub reclaim_retry_ms: u64,
    /// Each node reads all of its volumes again within this many days, to find damage.
    #[serde(skip_serializing_if = "is_default::<VERIFY_DAYS>")]
    pub verify_days: u64,
    /// An object in a tier is deleted this long after the last datacenter has given it up.
    #[serde(skip_serializing_if = "is_default::<REMOTE_DELETE_MS>")]
    pub remote_delete_ms: u64,
    /// Bytes that a lock or a window protects move to a remote only when their class has named it for this long.
    #[serde(skip_serializing_if = "is_default::<PROTECTED_MOVE_MS>")]
    pub protected_move_ms: u64,
    /// A node whose clock has skipped this many days refuses writes until another datacenter confirms the date.
    #[serde(skip_serializing_if = "is_default::<UNCONFIRMED_DAYS_MAX>")]
    pub unconfirmed_days_max: u64,
    /// In a cluster of one datacenter, nothing expires by a date that has skipped ahead for at most this long.
    #[serde(skip_serializing_if = "is_default::<DATE_PROBATION_MS_MAX>")]
    pub date_probation_ms_max: u64,
    /// Stamps run ahead of the clock until this time, in seconds since 1970. It ends the wait after a fast clock.
    #[serde(skip_serializing_if = "is_default::<0>")]
    pub clock_ahead_until_s: u64,
    /// How long a request with `x-meridian-after` waits. That header identifies writes that the client has already seen
    /// in another datacenter, and the request waits until they have arrived here.
    pub session_wait_ms: u64,
    /// How long a request with `x-meridian-ack: remote` waits for the confirmation of other datacenters.
    pub remote_ack_wait_ms: u64,
    /// Under load, how long writes wait to travel to other datacenters together.
    pub batch_delay_ms: u64,
    /// For how long a stopping node reports "not ready" while it still serves, so that load balancers stop sending
    /// requests.
    pub stop_notice_ms: u64,
    /// Added to this node's wall clock; for tests of skewed clocks.
    pub clock_offset_ms: i64,
}

impl Default for TimingSection {
    fn default() -> Self {
        Self {
            clock_skew_ms_max: limits::CLOCK_SKEW_MS_MAX_DEFAULT,
            // With these values, a failed leader is detected after at most two election timeouts (1100 + 1100 ms), so
            // writes resume within 3 s.
            raft_heartbeat_ms: 300,
            raft_election_ms_min: 700,
            raft_election_ms_max: 1100,
            gossip_interval_ms: 1000,
            lag_warn_ms: 10_000,
            lag_critical_ms: 60_000,
            silent_after_ms: 60_000,
            repair_after_ms: 900_000,
            write_ms_max: 24 * 3600 * 1000,
            read_grace_ms: limits::READ_GRACE_MS_DEFAULT,
            reclaim_retry_ms: RECLAIM_RETRY_MS,
            verify_days: VERIFY_DAYS,
            remote_delete_ms: REMOTE_DELETE_MS,
            protected_move_ms: PROTECTED_MOVE_MS,
            unconfirmed_days_max: UNCONFIRMED_DAYS_MAX,
            date_probation_ms_max: DATE_PROBATION_MS_MAX,
            clock_ahead_until_s: 0,
            session_wait_ms: 5_000,
            remote_ack_wait_ms: 10_000,
            batch_delay_ms: 50,
            stop_notice_ms: 5_000,
            clock_offset_ms: 0,
        }
    }
}
