//! The floors and ceilings for what the owner of a bucket may keep (docs/design/stolen-keys.md). Administrators have
//! none. No I/O.

use meridian_index::{BucketRow, DefaultRetention, DocumentKind, RetentionMode};
use meridian_rows::{ObjectError, RefusalCode};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

const DAY_MS: u64 = 86_400_000;
/// A client computes the end of a lock before it sends the request.
const RETENTION_SLACK_MS: u64 = 3_600_000;

/// Durations are in milliseconds. An absent ceiling is that of the cluster. It is stored as JSON, and field names are
/// part of the interface.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct OwnerLimits {
    pub window_ms_max: Option<u64>,
    pub snapshot_lock_ms_max: Option<u64>,
    /// The most snapshots of the owner.
    pub snapshots_max: Option<u64>,
    /// With it, the owner can neither use the governance mode nor bypass it.
    pub retention_ms_min: Option<u64>,
    pub retention_ms_max: Option<u64>,
}

impl OwnerLimits {
    /// The limits that are set for this bucket itself.
    pub fn of(bucket: &BucketRow) -> Self {
        let text = bucket.settings.document(DocumentKind::OwnerLimits);
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self {
            window_ms_max: self.window_ms_max.or(other.window_ms_max),
            snapshot_lock_ms_max: self.snapshot_lock_ms_max.or(other.snapshot_lock_ms_max),
            snapshots_max: self.snapshots_max.or(other.snapshots_max),
            retention_ms_min: self.retention_ms_min.or(other.retention_ms_min),
            retention_ms_max: self.retention_ms_max.or(other.retention_ms_max),
        }
    }

    pub fn check_window(&self, window_ms: u64) -> Result<(), ObjectError> {
        check_ceiling("a window", window_ms, self.window_ms_max)
    }

    pub fn check_snapshot_lock(&self, lock_ms: u64) -> Result<(), ObjectError> {
        check_ceiling("the lock of a snapshot", lock_ms, self.snapshot_lock_ms_max)
    }

    /// `count` is the number of the owner's snapshots, with the new ones.
    pub fn check_snapshots(&self, count: u64) -> Result<(), ObjectError> {
        let most = self.snapshots_max.filter(|most| count > *most);
        most.map_or(Ok(()), |most| Err(refused(format!("the owner may have at most {most} snapshots"))))
    }

    /// Checks the mode and the length of the retention of a version. `None` removes or bypasses a retention.
    pub(crate) fn check_retention(&self, retention: Option<(RetentionMode, u64)>) -> Result<(), ObjectError> {
        let meets = |least| {
            retention
                .is_some_and(|it| it.0 == RetentionMode::Compliance && it.1.saturating_add(RETENTION_SLACK_MS) >= least)
        };
        if let Some(least) = self.retention_ms_min.filter(|least| !meets(*least)) {
            return Err(refused(format!("a retention must be in compliance mode, for at least {}", in_words(least))));
        }
        // An administrator can lift one in governance mode.
        let firm = retention.filter(|(mode, _)| *mode == RetentionMode::Compliance);
        check_ceiling("a retention in compliance mode", firm.map_or(0, |(_, ms)| ms), self.retention_ms_max)
    }

    pub(crate) fn check_default_retention(&self, default: Option<DefaultRetention>) -> Result<(), ObjectError> {
        self.check_retention(default.map(|it| (it.mode, (u64::from(it.days) + 365 * u64::from(it.years)) * DAY_MS)))
    }
}

fn check_ceiling(what: &str, ms: u64, most: Option<u64>) -> Result<(), ObjectError> {
    most.filter(|most| ms > *most)
        .map_or(Ok(()), |most| Err(refused(format!("{what} may last at most {}", in_words(most)))))
}

fn in_words(ms: u64) -> String {
    if ms.is_multiple_of(DAY_MS) { format!("{} days", ms / DAY_MS) } else { format!("{} seconds", ms / 1000) }
}

fn refused(reason: String) -> ObjectError {
    let message = format!("In this bucket, {reason}. An administrator can change that with `meridian bucket limits`");
    ObjectError::Refused { code: RefusalCode::AccessDenied, message }
}
