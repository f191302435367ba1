//! A health check: one thing that is wrong, with a stable id. No I/O.

use meridian_admin_api::{Check, Severity};

macro_rules! kinds {
    ($($kind:ident $id:literal $severity:ident $section:literal,)*) => {
        /// The kinds of checks. docs/troubleshooting.md explains each.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum CheckKind {
            $($kind,)*
        }

        impl CheckKind {
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            /// Its id, its severity, and the anchor of its section in docs/troubleshooting.md.
            pub fn row(self) -> (&'static str, Severity, &'static str) {
                match self {
                    $(Self::$kind => ($id, Severity::$severity, $section),)*
                }
            }
        }
    };
}

kinds! {
    NodeDown "node-down" Warning "a-node-is-down",
    NodeNotReady "node-not-ready" Error "a-node-is-not-ready",
    VersionsDiffer "versions-differ" Warning "a-node-is-not-ready",
    WorkerFails "worker-fails" Warning "a-node-is-not-ready",
    RequestsFail "requests-fail" Error "requests-fail",
    ClockWrong "clock-wrong" Error "a-clock-is-wrong",
    CertificateExpires "certificate-expires" Warning "a-service-outside-fails",
    GroupUnavailable "group-unavailable" Error "most-nodes-of-a-datacenter-are-lost",
    MetadataReplicasMissing "metadata-replicas-missing" Warning "protection-is-missing",
    MetadataCopyMissing "metadata-copy-missing" Warning "protection-is-missing",
    MetadataDamaged "metadata-damaged" Error "the-metadata-of-a-node-is-damaged",
    MetadataDiskFull "metadata-disk-full" Warning "a-disk-is-full",
    DiskFailed "disk-failed" Error "a-disk-reports-errors",
    DiskFailing "disk-failing" Warning "a-disk-reports-errors",
    DiskWarning "disk-warning" Warning "a-disk-reports-errors",
    DiskFull "disk-full" Warning "a-disk-is-full",
    DiskFillsUp "disk-fills-up" Warning "a-disk-is-full",
    WritesRefused "writes-refused" Error "a-disk-is-full",
    CopiesMissing "copies-missing" Warning "protection-is-missing",
    TooFewCopies "too-few-copies" Warning "protection-is-missing",
    MirrorsMissing "mirrors-missing" Warning "protection-is-missing",
    MirrorsFilling "mirrors-filling" Warning "protection-is-missing",
    SecondDriveMissing "second-drive-missing" Warning "protection-is-missing",
    SegmentsMissing "segments-missing" Warning "protection-is-missing",
    SegmentsShareDisks "segments-share-disks" Warning "protection-is-missing",
    ConversionHeld "conversion-held" Warning "protection-is-missing",
    ConversionFails "conversion-fails" Warning "protection-is-missing",
    DataDamaged "data-damaged" Error "data-is-damaged",
    DataUnreadable "data-unreadable" Error "data-is-damaged",
    TierDamaged "tier-damaged" Error "data-is-damaged",
    NewTier "new-tier" Warning "protection-is-missing",
    NoFailover "no-failover" Warning "protection-is-missing",
    NoStandby "no-standby" Warning "a-bucket-has-no-standby",
    DatacentersDiffer "datacenters-differ" Warning "datacenters-differ",
    ConflictsUnreviewed "conflicts-unreviewed" Warning "changes-have-lost-a-conflict",
    NameTaken "name-taken" Warning "two-owners-created-one-name",
    LossBudgetExceeded "loss-budget-exceeded" Warning "a-datacenter-is-behind",
    DatacenterRebuilds "datacenter-rebuilds" Error "all-disks-of-a-datacenter-are-lost",
    SecondStore "second-store" Warning "a-node-began-a-second-store",
    DatacenterUnreachable "datacenter-unreachable" Error "a-datacenter-cannot-be-reached",
    ReplicationBehind "replication-behind" Warning "a-datacenter-is-behind",
    ReplicationStopped "replication-stopped" Error "a-datacenter-is-behind",
    KmsFails "kms-fails" Error "a-service-outside-fails",
    SignOnFails "sign-on-fails" Error "a-service-outside-fails",
    RemoteFails "remote-fails" Warning "a-service-outside-fails",
    SourceFails "source-fails" Warning "a-service-outside-fails",
    WebhookFails "webhook-fails" Warning "a-service-outside-fails",
    AuditFails "audit-fails" Warning "a-service-outside-fails",
    EventsUndelivered "events-undelivered" Warning "events-do-not-arrive",
    BackupFails "backup-fails" Warning "a-service-outside-fails",
}

impl CheckKind {
    pub fn id(self) -> &'static str {
        self.row().0
    }

    pub fn with_id(id: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.id() == id)
    }

    /// A stolen key must not be able to hide that a protection is about to end.
    pub fn may_be_muted(self) -> bool {
        self != Self::NewTier
    }

    /// Whether each datacenter finds it for the whole cluster.
    pub fn is_of_cluster(self) -> bool {
        use CheckKind::{DataUnreadable, DatacenterRebuilds, NameTaken, NewTier, NoFailover, NoStandby};
        matches!(self, NewTier | NoFailover | NoStandby | DataUnreadable | DatacenterRebuilds | NameTaken)
    }

    /// A check of this kind. Its datacenter is filled in later.
    pub fn of(self, subject: impl Into<String>, text: impl Into<String>, next_step: impl Into<String>) -> Check {
        Check {
            id: self.id().to_owned(),
            severity: self.row().1,
            datacenter: String::new(),
            subject: printable(&subject.into()),
            text: printable(&text.into()),
            next_step: next_step.into(),
            since_unix_ms: None,
            muted_until_unix_ms: None,
            age_ms: None,
        }
    }
}

/// A check may quote a key, or the message of another server. Neither must be able to control a terminal, to begin a
/// line that looks like another check, or to reverse the rest of its line.
fn printable(text: &str) -> String {
    let is_control =
        |letter: char| letter.is_control() || matches!(letter, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.replace(is_control, "\u{fffd}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_has_no_control_characters() {
        let check = CheckKind::RequestsFail.of("a\nb", "\x1b[2J\u{202e}ä", "");
        assert_eq!([check.subject, check.text], ["a\u{fffd}b", "\u{fffd}[2J\u{fffd}ä"]);
    }

    #[test]
    fn each_check_has_its_row_and_its_section_in_the_guide() {
        let guide = include_str!("../../../../docs/troubleshooting.md");
        let anchor = |line: &str| line.trim_start_matches(['#', ' ']).to_lowercase().replace(' ', "-");
        for (id, _, section) in CheckKind::ALL.iter().map(|kind| kind.row()) {
            let is_row = |line: &str| line.contains(&format!("`{id}`")) && line.contains(&format!("(#{section})"));
            assert!(guide.lines().any(is_row), "{id} has no row");
            assert!(guide.lines().any(|line| line.starts_with('#') && anchor(line) == section), "{section}");
        }
    }
}
