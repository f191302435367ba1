//! Keeps the health checks of this datacenter in its control group: since when each has lasted, which are muted, and
//! the log of their changes (docs/design/health.md). The REST gateway finds the checks.
//!
//! Invariant: the stored record never hides a check. A node reports what it finds now, and only adds times from here.

mod check;
mod survey;
mod surveys;

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_admin_api::{Check, DatacenterStatus, HealthEvent};
use meridian_control::HealthRecord;
use meridian_replication::{Local, in_words};
use serde::{Deserialize, Serialize};

pub use self::check::CheckKind;
pub use self::survey::Survey;
pub use self::surveys::Surveys;

const DAY_MS: u64 = 24 * 3600 * 1000;
const EVENT_AGE_MS_MAX: u64 = 30 * DAY_MS;
const EVENTS_MAX: usize = 300;
/// The most stored checks of one kind, so that a hundred failed disks can't push another kind out.
const CHECKS_OF_KIND_MAX: usize = 8;
/// In bytes.
const TEXT_LENGTH_MAX: usize = 400;
const MUTE_MS_MAX: u64 = 30 * DAY_MS;
/// A check whose text alone has changed is stored again after this time.
const TEXT_AGE_MS_MAX: u64 = 60_000;
const ATTEMPTS_MAX: usize = 4;

/// What `HealthRecord::present` holds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Present {
    checks: Vec<Check>,
    stored_ms: u64,
    /// The end of the mute of each id.
    mutes: BTreeMap<String, u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Log {
    present: Present,
    /// The oldest first.
    events: Vec<HealthEvent>,
}

impl Present {
    fn parse(text: &str) -> Self {
        serde_json::from_str(text).unwrap_or_default()
    }

    fn annotate(&self, mut check: Check, now_ms: u64) -> Check {
        check.since_unix_ms = self.checks.iter().find(|it| it.is_same(&check)).and_then(|it| it.since_unix_ms);
        check.muted_until_unix_ms = self.mutes.get(&check.id).copied().filter(|until| *until > now_ms);
        check
    }
}

impl Log {
    fn of(record: &HealthRecord) -> Self {
        Self {
            present: Present::parse(&record.present),
            events: serde_json::from_str(&record.events).unwrap_or_default(),
        }
    }

    fn add_event(&mut self, unix_ms: u64, change: &str, id: &str, subject: &str, text: &str) {
        let [change, id, subject, text] = [change, id, subject, text].map(str::to_owned);
        self.events.push(HealthEvent { unix_ms, change, id, subject, text });
        self.events.retain(|event| event.unix_ms + EVENT_AGE_MS_MAX > unix_ms);
        self.events.drain(..self.events.len().saturating_sub(EVENTS_MAX));
    }

    fn record(&mut self, found: &[Check], now_ms: u64) {
        let (before, mut checks) = (self.present.checks.clone(), Vec::<Check>::new());
        for check in found {
            if checks.iter().filter(|it| it.id == check.id).count() < CHECKS_OF_KIND_MAX {
                let mut check = self.present.annotate(check.clone(), now_ms);
                check.text.truncate(check.text.floor_char_boundary(TEXT_LENGTH_MAX));
                checks.push(Check { since_unix_ms: check.since_unix_ms.or(Some(now_ms)), ..check });
            }
        }
        let mut is_due = checks != before && now_ms.abs_diff(self.present.stored_ms) >= TEXT_AGE_MS_MAX;
        for (change, these, others) in [("cleared", &before, &checks), ("raised", &checks, &before)] {
            for check in these.iter().filter(|check| !others.iter().any(|it| it.is_same(check))) {
                self.add_event(now_ms, change, &check.id, &check.subject, &check.text);
                is_due = true;
            }
        }
        if is_due {
            (self.present.checks, self.present.stored_ms) = (checks, now_ms);
        }
    }

    fn mute(&mut self, id: &str, for_ms: u64, now_ms: u64) {
        self.present.mutes.insert(id.to_owned(), now_ms + for_ms);
        self.present.mutes.retain(|_, until| *until > now_ms);
        self.add_event(now_ms, if for_ms > 0 { "muted" } else { "unmuted" }, id, "", "");
    }
}

/// See the module.
pub struct HealthLog(pub(crate) Arc<Local>);

impl HealthLog {
    /// Whether this node is the one that records the checks.
    pub fn is_recorder(&self) -> bool {
        self.0.control.leader().is_some_and(|(node, _)| node == self.0.node())
    }

    fn now_ms(&self) -> u64 {
        self.0.clock.wall().unix_ms()
    }

    /// Gives the checks that this node has found their datacenter, their times and their mutes.
    pub fn annotated(&self, found: Vec<Check>) -> Vec<Check> {
        let (present, now_ms) = (Present::parse(&self.0.control.health().present), self.now_ms());
        let datacenter = self.0.config.datacenter_name.to_string();
        found
            .into_iter()
            .map(|check| present.annotate(Check { datacenter: datacenter.clone(), ..check }, now_ms))
            .collect()
    }

    /// The checks of this datacenter that were recorded last.
    pub fn recorded(&self) -> Vec<Check> {
        self.annotated(Present::parse(&self.0.control.health().present).checks)
    }

    /// The checks that another datacenter has recorded, and those of `seen` that it has not recorded yet. They stay
    /// while its report is stale, because silence is no sign that a fault has ended.
    pub fn reported_by(&self, other: &DatacenterStatus, mut seen: Vec<Check>) -> Vec<Check> {
        let (present, age_ms) = (Present::parse(&other.health), other.report_age_ms.filter(|_| other.stale));
        let mut checks = present.checks.clone();
        // It records a check only after some seconds.
        let down = other.nodes_registered.saturating_sub(other.nodes_live);
        if down > 0 && checks.iter().chain(&seen).all(|check| check.id != CheckKind::NodeDown.id()) {
            let (name, step) = (&other.name, "see `meridian status` in that datacenter");
            seen.push(CheckKind::NodeDown.of(name, format!("{down} nodes of {name} do not respond"), step));
        }
        seen.retain(|check| !checks.iter().any(|it| it.is_same(check)));
        checks.extend(seen.into_iter().map(|check| Check { datacenter: other.name.clone(), ..check }));
        checks.into_iter().map(|check| present.annotate(Check { age_ms, ..check }, self.now_ms())).collect()
    }

    /// The changes of the last 30 days, the oldest first. At most `EVENTS_MAX` are kept.
    pub fn events(&self) -> Vec<HealthEvent> {
        let (mut events, now_ms) = (Log::of(&self.0.control.health()).events, self.now_ms());
        events.retain(|event| event.unix_ms + EVENT_AGE_MS_MAX > now_ms);
        events
    }

    /// Stores `found` as all checks of this datacenter, and logs the changes.
    ///
    /// # Errors
    /// Why the control group has not stored them.
    pub async fn record(&self, found: &[Check]) -> Result<(), String> {
        self.revise(|log, now_ms| log.record(found, now_ms)).await
    }

    /// The kind with this id, if it may be muted for so many milliseconds.
    ///
    /// # Errors
    /// Why not.
    pub fn mutable(id: &str, for_ms: u64) -> Result<CheckKind, String> {
        match CheckKind::with_id(id) {
            None => Err(format!("there is no check {id}; `meridian status` shows the ids")),
            Some(kind) if !kind.may_be_muted() => {
                Err(format!("{id} announces the end of a protection, and can't be muted"))
            }
            Some(_) if for_ms > MUTE_MS_MAX => Err("a check can be muted for at most 30 days".to_owned()),
            Some(kind) => Ok(kind),
        }
    }

    /// Mutes the checks of one kind in this datacenter for so many milliseconds. 0 ends that.
    ///
    /// # Errors
    /// As `record`.
    pub async fn mute(&self, kind: CheckKind, for_ms: u64) -> Result<(), String> {
        self.revise(|log, now_ms| log.mute(kind.id(), for_ms, now_ms)).await
    }

    async fn revise(&self, change: impl Fn(&mut Log, u64)) -> Result<(), String> {
        for _ in 0..ATTEMPTS_MAX {
            let stored = self.0.control.health();
            let before = Log::of(&stored);
            let mut log = before.clone();
            change(&mut log, self.now_ms());
            if log == before {
                return Ok(());
            }
            let present = serde_json::to_string(&log.present).map_err(in_words)?;
            let events = serde_json::to_string(&log.events).map_err(in_words)?;
            let record = HealthRecord { revision: stored.revision + 1, present, events };
            if self.0.control.set_health(record).await.map_err(in_words)? {
                return Ok(());
            }
        }
        Err("the checks keep changing; try again".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_keeps_its_beginning_and_only_its_changes_are_logged() {
        let (mut log, down) = (Log::default(), |text: &str| [CheckKind::NodeDown.of("n", text, "")]);
        log.record(&down("1 volume"), 1000);
        let first = log.clone();
        log.record(&down("2 volumes"), 2000);
        assert_eq!(log, first, "a text alone is not stored at once");
        log.record(&down("3 volumes"), 61_000);
        assert_eq!(
            (log.present.checks[0].since_unix_ms, log.present.checks[0].text.as_str()),
            (Some(1000), "3 volumes")
        );
        log.mute("node-down", 5, 62_000);
        let is_muted = |now_ms| log.present.annotate(down("")[0].clone(), now_ms).is_muted();
        assert!(is_muted(62_004) && !is_muted(62_005));
        log.record(&[], 63_000);
        assert_eq!(log.events.iter().map(|it| &it.change).collect::<Vec<_>>(), ["raised", "muted", "cleared"]);
        log.record(&down(""), 63_000 + EVENT_AGE_MS_MAX);
        assert_eq!(log.events.len(), 1);
    }

    #[test]
    fn many_checks_of_one_kind_hide_no_other() {
        let (mut log, disks) = (Log::default(), (0..999).map(|it| CheckKind::DiskFull.of(it.to_string(), "", "")));
        log.record(&disks.chain([CheckKind::NewTier.of("", "", "")]).collect::<Vec<_>>(), 1);
        assert_eq!(log.present.checks.len(), CHECKS_OF_KIND_MAX + 1);
        assert!(HealthLog::mutable("new-tier", 1).is_err() && HealthLog::mutable("disk-full", 1).is_ok());
    }
}
