//! The floors and ceilings for what the owner of a bucket may keep (docs/design/stolen-keys.md). Administrators have
//! none. No I/O.

use meridian_admin_api::OwnerLimits;
use meridian_index::{BucketRow, DefaultRetention, DocumentKind, RetentionMode};
use meridian_rows::{ObjectError, RefusalCode};

const DAY_MS: u64 = 86_400_000;
/// A client computes the end of a lock before it sends the request.
const RETENTION_SLACK_MS: u64 = 3_600_000;

/// The limits that hold for the sender of a request.
#[derive(Default)]
pub struct EnforcedLimits(pub OwnerLimits);

impl EnforcedLimits {
    pub fn check_window(&self, window_ms: u64) -> Result<(), ObjectError> {
        check_ceiling("a window", window_ms, self.0.window_ms_max)
    }

    pub fn check_snapshot_lock(&self, lock_ms: u64) -> Result<(), ObjectError> {
        check_ceiling("the lock of a snapshot", lock_ms, self.0.snapshot_lock_ms_max)
    }

    /// `count` is the number of the owner's snapshots, with the new ones.
    pub fn check_snapshots(&self, count: u64) -> Result<(), ObjectError> {
        let most = self.0.snapshots_max.filter(|most| count > *most);
        most.map_or(Ok(()), |most| Err(refused(format!("the owner may have at most {most} snapshots"))))
    }

    /// Checks the mode and the length of the retention of a version. `None` removes or bypasses a retention.
    pub(crate) fn check_retention(&self, retention: Option<(RetentionMode, u64)>) -> Result<(), ObjectError> {
        let meets = |least| {
            retention
                .is_some_and(|it| it.0 == RetentionMode::Compliance && it.1.saturating_add(RETENTION_SLACK_MS) >= least)
        };
        if let Some(least) = self.0.retention_ms_min.filter(|least| !meets(*least)) {
            return Err(refused(format!("a retention must be in compliance mode, for at least {}", in_words(least))));
        }
        // An administrator can lift one in governance mode.
        let firm = retention.filter(|(mode, _)| *mode == RetentionMode::Compliance);
        check_ceiling("a retention in compliance mode", firm.map_or(0, |(_, ms)| ms), self.0.retention_ms_max)
    }

    pub(crate) fn check_default_retention(&self, default: Option<DefaultRetention>) -> Result<(), ObjectError> {
        self.check_retention(default.map(|it| (it.mode, (u64::from(it.days) + 365 * u64::from(it.years)) * DAY_MS)))
    }
}

/// The limits that are set for this bucket itself.
pub fn own_limits(bucket: &BucketRow) -> OwnerLimits {
    let text = bucket.settings.document(DocumentKind::OwnerLimits);
    text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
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
