//! Builds the body of a webhook request: event records in the format of AWS S3, version 2.1.
//!
//! The fields about the request have a fixed value if the log entry does not name it.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/userguide/notification-content-structure.html>

use meridian_index::{BucketRow, EventKind, ObjectEvent};
use meridian_object::event_name;
use serde_json::{Value, json};

/// Placeholder for unknown values.
const UNKNOWN: &str = "unknown";

/// The record of an event of `bucket`. `region` names the datacenter that accepted the write.
pub(crate) fn record(bucket: &BucketRow, rule: &str, region: &str, event: &ObjectEvent) -> Value {
    let requester = event.requester.as_deref();
    let principal = requester.map_or(UNKNOWN, |it| it.principal.as_deref().unwrap_or("Anonymous"));
    let address = requester.and_then(|it| it.address).map_or(UNKNOWN.to_owned(), |it| it.to_string());
    let request_id = requester.map_or(UNKNOWN, |it| &it.request_id);
    let mut object = json!({
        "key": key_text(event.key.as_str()),
        "sequencer": sequencer(event),
    });
    if !matches!(event.kind, EventKind::Removed | EventKind::Marked) {
        object["size"] = event.size.into();
        object["eTag"] = event.etag.as_str().into();
    }
    if event.version.stamp().is_some() {
        object["versionId"] = event.version.to_string().into();
    }
    json!({
        "eventVersion": "2.1",
        "eventSource": "aws:s3",
        "awsRegion": region,
        "eventTime": time_text(event.stamp.timestamp.unix_ms()),
        "eventName": event_name(event.kind),
        "userIdentity": { "principalId": principal },
        "requestParameters": { "sourceIPAddress": address },
        "responseElements": { "x-amz-request-id": request_id, "x-amz-id-2": request_id },
        "s3": {
            "s3SchemaVersion": "1.0",
            "configurationId": rule,
            "bucket": {
                "name": bucket.name.as_str(),
                "ownerIdentity": { "principalId": bucket.owner },
                "arn": format!("arn:aws:s3:::{}", bucket.name),
            },
            "object": object,
        },
    })
}

/// The event's stamp in hex. Sorting these strings puts the events of one object key in order.
fn sequencer(event: &ObjectEvent) -> String {
    event.stamp.to_bytes().iter().map(|byte| format!("{byte:02X}")).collect()
}

/// Encodes an object key like a value of an HTML form, but keeps slashes.
fn key_text(key: &str) -> String {
    form_urlencoded::byte_serialize(key.as_bytes()).collect::<String>().replace("%2F", "/")
}

/// `2024-01-01T00:00:00.000Z`
pub(crate) fn time_text(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    time.unwrap_or_default().strftime("%Y-%m-%dT%H:%M:%S%.3fZ").to_string()
}

#[cfg(test)]
mod tests {
    use meridian_index::{BucketSettings, BucketState, VersionId};
    use meridian_types::{BucketId, BucketName, DatacenterId, Stamp, Timestamp};

    use super::*;

    #[test]
    fn records_have_the_form_of_aws() {
        let stamp = Stamp::new(Timestamp::from_unix_ms(1_790_000_000_123), DatacenterId::new(2).unwrap());
        let name: BucketName = "photos".parse().unwrap();
        let bucket = BucketRow {
            id: BucketId::derive(&name, 0),
            name,
            deletions: 0,
            created: stamp,
            updated: stamp,
            owner: "ann".to_owned(),
            state: BucketState::Active,
            settings: BucketSettings::default(),
            changes: Default::default(),
            creation: None,
            artificial: None,
        };
        let event = |kind, version| ObjectEvent {
            kind,
            bucket: bucket.id,
            key: "in/a b+ü.jpg".parse().unwrap(),
            stamp,
            version,
            size: 7,
            etag: "0123".to_owned(),
            requester: None,
        };
        let events = [event(EventKind::Written, VersionId::Null), event(EventKind::Removed, VersionId::Stamp(stamp))];
        let [written, removed] = events.map(|event| record(&bucket, "rule", "dc-b", &event));
        assert_eq!(written["eventTime"], "2026-09-21T14:13:20.123Z");
        assert_eq!((&written["eventName"], &written["awsRegion"]), (&json!("ObjectCreated:Put"), &json!("dc-b")));
        let object = &written["s3"]["object"];
        assert_eq!((&object["key"], &object["size"]), (&json!("in/a+b%2B%C3%BC.jpg"), &json!(7)));
        assert_eq!(object["sequencer"].as_str().unwrap().len(), 18);
        assert!(object.get("versionId").is_none() && written["s3"]["configurationId"] == "rule");
        let object = &removed["s3"]["object"];
        assert!(object.get("eTag").is_none() && object["versionId"] == VersionId::Stamp(stamp).to_string());
    }
}
