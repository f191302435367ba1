//! Event rules: which changes of a bucket's objects are sent to which webhook. The bucket's configuration stores them
//! as JSON; the S3 gateway presents them as an S3 notification configuration.
//!
//! ```text
//! {"version":1,"rules":[{"id":"a","webhook":"orders","events":["s3:ObjectCreated:*"],"prefix":"in/","suffix":"",
//!   "added_unix_ms":1790000000000}]}
//! ```
//!
//! A rule only names a webhook. The webhook's address is in each node's configuration, so that bucket owners can't make
//! nodes send requests to arbitrary addresses. This module sends nothing; `meridian-events` does.
//!
//! Invariants: rule ids are unique in a bucket, because delivery progress is stored under them. A rule can name only
//! events that Meridian sends. Each rule stores the time at which it was added, and editing the rule does not change
//! this time. Delivery starts from that time, so no event is missed if a datacenter receives the rule late.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_admin_api::EventRule;
use meridian_boxed::boxed;
use meridian_index::{BucketRow, DocumentKind, EventKind, EventTarget, ObjectEvent, query};
use meridian_rows::ObjectError;
use meridian_types::limits::CLOCK_SKEW_MS_MAX_DEFAULT;
use meridian_types::{BucketName, DatacenterId, Timestamp};
use serde::{Deserialize, Serialize};

use super::Buckets;

/// The maximum number of rules of a bucket, as in S3.
pub const EVENT_RULES_MAX: usize = 100;
/// Longest id, in bytes.
const ID_LENGTH_MAX: usize = 255;
/// Longest prefix or suffix, in bytes (S3).
const FILTER_LENGTH_MAX: usize = 1024;
/// A new rule also applies to changes whose timestamp is up to this many milliseconds before the rule was added. The
/// clocks of two nodes differ, so a change can have such a timestamp although it was made after the rule was added.
const START_MARGIN_MS: u64 = 2 * CLOCK_SKEW_MS_MAX_DEFAULT;
const VERSION: u32 = 1;
const ARGUMENT: &str = "event rule";

/// The names of the webhooks of a node, each with the ids of the accounts that may use it. `None`: all may.
pub type Webhooks = BTreeMap<String, Option<BTreeSet<String>>>;

/// The events that rules can name, without `s3:`.
static EVENTS: [(EventKind, &str); 9] = [
    (EventKind::Written, "ObjectCreated:Put"),
    (EventKind::Posted, "ObjectCreated:Post"),
    (EventKind::Copied, "ObjectCreated:Copy"),
    (EventKind::Completed, "ObjectCreated:CompleteMultipartUpload"),
    (EventKind::Removed, "ObjectRemoved:Delete"),
    (EventKind::Marked, "ObjectRemoved:DeleteMarkerCreated"),
    (EventKind::TagsSet, "ObjectTagging:Put"),
    (EventKind::TagsRemoved, "ObjectTagging:Delete"),
    (EventKind::AclSet, "ObjectAcl:Put"),
];

#[derive(Serialize, Deserialize)]
struct Document {
    version: u32,
    rules: Vec<EventRule>,
}

/// The name of an event in messages, such as `ObjectCreated:Put`.
pub fn event_name(kind: EventKind) -> &'static str {
    EVENTS.iter().find(|(known, _)| *known == kind).map_or(EVENTS[0].1, |(_, name)| *name)
}

pub fn wants_event(rule: &EventRule, event: &ObjectEvent) -> bool {
    let key = event.key.as_str();
    key.starts_with(&rule.prefix) && key.ends_with(&rule.suffix) && names_kind(rule, event.kind)
}

/// The query for the progress of this rule in a partition, and for the events that wait for it.
pub fn backlog_query(rule: &EventRule, own: DatacenterId, target: EventTarget) -> query::Backlog {
    let kinds = EventKind::ALL.into_iter().filter(|kind| names_kind(rule, *kind)).collect();
    let (prefix, suffix) = (rule.prefix.clone(), rule.suffix.clone());
    query::Backlog { own, target, begins: events_begin(rule), prefix, suffix, kinds }
}

fn names_kind(rule: &EventRule, kind: EventKind) -> bool {
    rule.events.iter().any(|pattern| matches(pattern, event_name(kind)))
}

/// The rule gets the events of changes whose timestamp is later than this time.
pub fn events_begin(rule: &EventRule) -> Timestamp {
    Timestamp::from_unix_ms(rule.added_unix_ms.saturating_sub(START_MARGIN_MS))
}

/// # Errors
/// A message that states what is wrong with the rule and how to correct it.
fn check_rule(rule: &EventRule, webhooks: &BTreeSet<&str>) -> Result<(), String> {
    if rule.id.is_empty() || rule.id.len() > ID_LENGTH_MAX || rule.id.contains(char::is_control) {
        return Err(format!("its id must have 1 to {ID_LENGTH_MAX} bytes, without control characters"));
    }
    if !webhooks.contains(rule.webhook.as_str()) {
        let known: Vec<&str> = webhooks.iter().copied().collect();
        let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        return Err(format!(
            "there is no webhook {:?} for the bucket's owner on this node (known: {known}); add it to node.toml as \
             a [[webhook]], or add the owner to its `accounts`",
            rule.webhook
        ));
    }
    if rule.prefix.len() > FILTER_LENGTH_MAX || rule.suffix.len() > FILTER_LENGTH_MAX {
        return Err(format!("its prefix and suffix may have at most {FILTER_LENGTH_MAX} bytes"));
    }
    if rule.events.is_empty() {
        return Err("it names no event, such as s3:ObjectCreated:*".to_owned());
    }
    let all = || EVENTS.iter().map(|(_, name)| name);
    match rule.events.iter().find(|pattern| !all().any(|name| matches(pattern, name))) {
        Some(unknown) => Err(format!("the event {unknown} is never sent; see docs/reference/events.md")),
        None => Ok(()),
    }
}

/// Whether `pattern` matches the event `name`. A pattern is a full event name, or a wildcard such as
/// `s3:ObjectCreated:*`.
fn matches(pattern: &str, name: &str) -> bool {
    let Some(pattern) = pattern.strip_prefix("s3:") else { return false };
    match pattern.strip_suffix('*') {
        Some(group) => group.ends_with(':') && name.starts_with(group),
        None => pattern == name,
    }
}

/// The event rules of a bucket. If they can't be read, this logs a line and returns no rules.
pub fn event_rules(bucket: &BucketRow) -> Vec<EventRule> {
    let Some(text) = bucket.settings.document(DocumentKind::Notification) else { return Vec::new() };
    parse(text).unwrap_or_else(|reason| {
        tracing::error!(bucket = %bucket.name, reason, "the event rules of a bucket have no effect on this node");
        Vec::new()
    })
}

/// # Errors
/// Why the rules can't be used.
fn parse(text: &str) -> Result<Vec<EventRule>, String> {
    match serde_json::from_str::<Document>(text) {
        Ok(Document { version: VERSION, rules }) => Ok(rules),
        Ok(Document { version, .. }) => Err(format!("they are of a newer release (version {version})")),
        Err(error) => Err(format!("they can't be read: {error}")),
    }
}

/// Sets `added_unix_ms` in each rule. If `known` has a rule with the same id, that rule's time is kept. A new rule gets
/// the current time.
fn keep_times(rules: &mut [EventRule], known: &[EventRule], now_unix_ms: u64) {
    for rule in rules {
        let known = known.iter().find(|known| known.id == rule.id);
        rule.added_unix_ms = known.map_or(now_unix_ms, |known| known.added_unix_ms);
    }
}

fn text_of(rules: Vec<EventRule>) -> Result<Option<String>, ObjectError> {
    if rules.is_empty() {
        return Ok(None);
    }
    let text = serde_json::to_string(&Document { version: VERSION, rules });
    text.map(Some).map_err(|error| invalid(error.to_string()))
}

fn invalid(reason: String) -> ObjectError {
    ObjectError::InvalidArgument { argument: ARGUMENT, reason }
}

impl Buckets {
    /// Replaces all event rules of a bucket.
    ///
    /// # Errors
    /// `InvalidArgument` that names the rule and what is wrong with it; `NoSuchBucket`, `Busy`, `Unavailable`.
    #[boxed]
    pub async fn set_event_rules(&self, name: &BucketName, rules: Vec<EventRule>) -> Result<(), ObjectError> {
        let revised = self.revise_event_rules(name, |known| {
            known.clone_from(&rules);
            Ok(())
        });
        revised.await.map(drop)
    }

    /// Adds a rule, or replaces the one with the same id.
    ///
    /// # Errors
    /// As `set_event_rules`.
    #[boxed]
    pub async fn add_event_rule(&self, name: &BucketName, rule: EventRule) -> Result<Arc<BucketRow>, ObjectError> {
        self.revise_event_rules(name, |rules| {
            rules.retain(|known| known.id != rule.id);
            rules.push(rule.clone());
            Ok(())
        })
        .await
    }

    /// Removes a rule. Events that its webhook has not received are dropped.
    ///
    /// # Errors
    /// `InvalidArgument`: there is no such rule; `NoSuchBucket`, `Busy`, `Unavailable`.
    #[boxed]
    pub async fn remove_event_rule(&self, name: &BucketName, id: &str) -> Result<Arc<BucketRow>, ObjectError> {
        self.revise_event_rules(name, |rules| {
            let count = rules.len();
            rules.retain(|known| known.id != id);
            let is_removed = rules.len() < count;
            is_removed.then_some(()).ok_or_else(|| invalid(format!("the bucket {name} has no event rule {id:?}")))
        })
        .await
    }

    async fn revise_event_rules(
        &self,
        name: &BucketName,
        revise: impl Fn(&mut Vec<EventRule>) -> Result<(), ObjectError>,
    ) -> Result<Arc<BucketRow>, ObjectError> {
        let bucket = self.bucket_row_linearizable(name).await?;
        let revised = self.revise_document(name, DocumentKind::Notification, |text| {
            let known = text.map(parse).transpose().map_err(invalid)?.unwrap_or_default();
            let mut rules = known.clone();
            revise(&mut rules)?;
            keep_times(&mut rules, &known, self.rows.wall().unix_ms());
            self.check_rules(&rules, &known, &bucket.owner)?;
            text_of(rules)
        });
        revised.await??;
        self.bucket_row_linearizable(name).await
    }

    /// Rules that are `known` pass, so that one of them does not prevent the removal of another.
    fn check_rules(&self, rules: &[EventRule], known: &[EventRule], owner: &str) -> Result<(), ObjectError> {
        if rules.is_empty() {
            return Ok(());
        }
        if rules.len() > EVENT_RULES_MAX {
            return Err(invalid(format!("a bucket has at most {EVENT_RULES_MAX} event rules")));
        }
        let usable = self.node.webhooks.iter().filter(|(_, accounts)| accounts.iter().all(|it| it.contains(owner)));
        let (mut ids, usable) = (BTreeSet::new(), usable.map(|(name, _)| name.as_str()).collect());
        for rule in rules {
            let checked = if known.contains(rule) { Ok(()) } else { check_rule(rule, &usable) };
            let checked = checked.and_then(|()| match ids.insert(rule.id.as_str()) {
                true => Ok(()),
                false => Err("another rule has the same id".to_owned()),
            });
            checked.map_err(|reason| invalid(format!("{:?}: {reason}", rule.id)))?;
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use meridian_index::VersionId;
    use meridian_types::{BucketId, DatacenterId, Stamp};

    use super::*;

    fn rule(events: &[&str]) -> EventRule {
        let events = events.iter().map(|event| (*event).to_owned()).collect();
        EventRule { id: "one".to_owned(), webhook: "orders".to_owned(), events, ..EventRule::default() }
    }

    fn event(kind: EventKind, key: &str) -> ObjectEvent {
        ObjectEvent {
            requester: None,
            kind,
            bucket: BucketId([1; 16]),
            key: key.parse().unwrap(),
            stamp: Stamp::new(Timestamp::ZERO, DatacenterId::new(1).unwrap()),
            version: VersionId::Null,
            size: 0,
            etag: String::new(),
        }
    }

    #[test]
    fn rules_select_events_by_name_and_key() {
        let created = rule(&["s3:ObjectCreated:*"]);
        assert!(
            wants_event(&created, &event(EventKind::Written, "a"))
                && wants_event(&created, &event(EventKind::Completed, "a"))
        );
        assert!(!wants_event(&created, &event(EventKind::Removed, "a")));
        assert!(wants_event(&rule(&["s3:ObjectCreated:Copy"]), &event(EventKind::Copied, "a")));
        assert!(!wants_event(&rule(&["s3:ObjectCreated:Put"]), &event(EventKind::Copied, "a")));
        assert!(!wants_event(&rule(&["s3:ObjectCreated:Copy"]), &event(EventKind::Completed, "a")));
        let narrow = EventRule { prefix: "in/".to_owned(), suffix: ".jpg".to_owned(), ..created };
        assert!(wants_event(&narrow, &event(EventKind::Written, "in/a.jpg")));
        assert!(!wants_event(&narrow, &event(EventKind::Written, "in/a.png")));
        assert!(!wants_event(&narrow, &event(EventKind::Written, "out/a.jpg")));
    }

    #[test]
    fn rules_that_would_send_nothing_are_refused() {
        let webhooks: BTreeSet<&str> = ["orders"].into();
        assert_eq!(check_rule(&rule(&["s3:ObjectCreated:*", "s3:ObjectAcl:Put"]), &webhooks), Ok(()));
        for wrong in ["s3:ObjectRestore:Post", "ObjectCreated:*", "s3:Object*", "s3:*", ""] {
            assert!(check_rule(&rule(&[wrong]), &webhooks).is_err(), "{wrong}");
        }
        assert!(check_rule(&rule(&[]), &webhooks).is_err());
        assert!(check_rule(&rule(&["s3:ObjectCreated:*"]), &BTreeSet::new()).unwrap_err().contains("known: none"));
        assert!(check_rule(&EventRule { id: String::new(), ..rule(&["s3:ObjectCreated:*"]) }, &webhooks).is_err());
    }

    #[test]
    fn editing_the_rules_keeps_the_time_at_which_each_was_added() {
        let at =
            |id: &str, added_unix_ms| EventRule { id: id.to_owned(), added_unix_ms, ..rule(&["s3:ObjectAcl:Put"]) };
        let mut rules = [at("one", 0), at("two", 9)];
        keep_times(&mut rules, &[at("one", 1_790_000_005_000)], 1_790_000_008_000);
        assert_eq!(rules.each_ref().map(|rule| rule.added_unix_ms), [1_790_000_005_000, 1_790_000_008_000]);
        assert_eq!(events_begin(&rules[0]).unix_ms(), 1_790_000_004_000);
    }

    /// This text is stored in the catalog, so its format must never change.
    #[test]
    fn stored_rules_have_a_fixed_form() {
        let rule = EventRule { added_unix_ms: 5, ..rule(&["s3:ObjectCreated:*"]) };
        let text = text_of(vec![rule]).unwrap().unwrap();
        let rule = r#"{"id":"one","webhook":"orders","events":["s3:ObjectCreated:*"],"prefix":"","suffix":"""#;
        assert_eq!(text, format!(r#"{{"version":1,"rules":[{rule},"added_unix_ms":5}}]}}"#));
        assert!(text_of(Vec::new()).unwrap().is_none());
    }
}
