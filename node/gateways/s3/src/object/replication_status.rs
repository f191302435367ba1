//! `x-amz-replication-status`: the progress of an object's replication, for buckets that have a replication
//! configuration. Objects are replicated with or without such a configuration. The configuration only selects the
//! objects whose status is shown.
//!
//! Invariants: COMPLETED means that every datacenter has the object's metadata, and that the bytes are wherever the
//! replica code requires a copy. This is the case if the object was written at or before the time that
//! `DurableEverywhere` returns. An object that was written in another datacenter is a REPLICA. If a bucket keeps no
//! copies in other datacenters, its objects have no status.

use meridian_object::{BucketRow, DocumentKind, ObjectInfo, Objects};
use s3s::dto;

use crate::object::DurableEverywhere;
use crate::protocol::document_xml::from_text;

pub(crate) fn replication_status(
    objects: &Objects,
    durable: Option<&DurableEverywhere>,
    bucket: Option<&BucketRow>,
    info: &ObjectInfo,
) -> Option<dto::ReplicationStatus> {
    let (bucket, durable) = (bucket?, durable?);
    let text = bucket.settings.document(DocumentKind::Replication)?;
    if !objects.buckets().keeps_copies_elsewhere(bucket) || !covers(text, bucket.name.as_str(), info) {
        return None;
    }
    let status = if info.stamp.datacenter != objects.datacenter() {
        dto::ReplicationStatus::REPLICA
    } else if info.stamp.timestamp <= durable() {
        dto::ReplicationStatus::COMPLETED
    } else {
        dto::ReplicationStatus::PENDING
    };
    Some(dto::ReplicationStatus::from_static(status))
}

/// Whether the destination of a rule is the bucket `own` itself. Any other destination is that of a backup.
pub(crate) fn names_own_bucket(rule: &dto::ReplicationRule, own: &str) -> bool {
    rule.destination.bucket.strip_prefix("arn:aws:s3:::") == Some(own)
}

/// Whether any enabled rule of the bucket `own` applies to an object.
fn covers(text: &str, own: &str, info: &ObjectInfo) -> bool {
    let Ok(document) = from_text::<dto::ReplicationConfiguration>(text) else { return false };
    let rules = document.rules.iter().filter(|rule| rule.status.as_str() == "Enabled" && names_own_bucket(rule, own));
    rules.into_iter().any(|rule| {
        let tag = |tag: &dto::Tag| (tag.key.clone().unwrap_or_default(), tag.value.clone().unwrap_or_default());
        let (prefix, tags): (Option<String>, Vec<_>) = match &rule.filter {
            Some(filter) => match &filter.and {
                Some(and) => (and.prefix.clone(), and.tags.iter().flatten().map(tag).collect()),
                None => (filter.prefix.clone(), filter.tag.iter().map(tag).collect()),
            },
            None => (rule.prefix.clone(), Vec::new()),
        };
        let has = |tag: &(String, String)| info.attributes.tags.contains(tag);
        info.key.as_str().starts_with(prefix.as_deref().unwrap_or_default()) && tags.iter().all(has)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_object::{Attributes, VersionId};
    use meridian_types::{DatacenterId, Stamp, Timestamp};

    #[test]
    fn enabled_rules_select_objects_by_prefix_and_tag() {
        let info = |key: &str, tags: &[(&str, &str)]| ObjectInfo {
            written_class: None,
            key: key.parse().unwrap(),
            size: 0,
            etag: "e".to_owned(),
            attributes: Attributes {
                tags: tags.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
                ..Attributes::default()
            },
            stamp: Stamp::new(Timestamp::ZERO, DatacenterId::new(1).unwrap()),
            version: VersionId::Null,
            shown_version: None,
            last_modified_unix_ms: 0,
            parts: Vec::new(),
            checksums: Vec::new(),
        };
        let document = |rule: &str| {
            format!(
                "<ReplicationConfiguration><Role>r</Role><Rule>{rule}<Destination><Bucket>arn:aws:s3:::b</Bucket>\
                 </Destination></Rule></ReplicationConfiguration>"
            )
        };
        let on = "<Status>Enabled</Status>";
        let tag = "<Filter><Tag><Key>k</Key><Value>v</Value></Tag></Filter>";
        for (rule, expected) in [
            (format!("{on}<Prefix>a/</Prefix>"), true),
            (format!("{on}<Prefix>b/</Prefix>"), false),
            (format!("{on}<Filter><Prefix/></Filter>"), true),
            ("<Status>Disabled</Status><Prefix/>".to_owned(), false),
            (format!("{on}{tag}"), true),
            (format!("{on}{}", tag.replace(">v<", ">w<")), false),
        ] {
            assert_eq!(covers(&document(&rule), "b", &info("a/x", &[("k", "v")])), expected, "{rule}");
        }
        assert!(!covers("<", "b", &info("a/x", &[])));
        assert!(!covers(&document(&format!("{on}<Prefix/>")), "other", &info("a/x", &[])), "a rule for another bucket");
    }
}
