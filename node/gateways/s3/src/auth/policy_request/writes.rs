//! The condition keys that a policy can test for a write. They describe the request's preconditions, its Object Lock
//! settings, and whether it creates an object. CreateBucket also has a condition key for the requested region.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/userguide/conditional-writes-enforce.html>,
//! <https://docs.aws.amazon.com/AmazonS3/latest/userguide/object-lock-managing.html>

use http::header::{IF_MATCH, IF_NONE_MATCH};
use meridian_policy::Context;
use s3s::dto;
use s3s::dto::TimestampFormat;

use super::PolicyRequest;
use crate::protocol::document_xml::from_text;
use crate::protocol::operation::Operation;
use crate::protocol::wire_values::{format_timestamp, unix_ms};

const DAY_MS: u64 = 24 * 3600 * 1000;

impl PolicyRequest<'_> {
    /// Whether the header `x-amz-object-lock-{lock}` takes effect in this operation. PutObjectRetention and
    /// PutObjectLegalHold use the values in their body, which may differ from the headers.
    pub(super) fn takes_lock(&self, lock: &str) -> bool {
        matches!(lock, "mode" | "retain-until-date" | "legal-hold")
            && !matches!(self.operation, Operation::PutObjectRetention | Operation::PutObjectLegalHold)
    }

    pub(super) fn add_write(&self, context: &mut Context) {
        let makes_object = match self.operation {
            Operation::PutObject
            | Operation::PostObject
            | Operation::CopyObject
            | Operation::RenameObject
            | Operation::CompleteMultipartUpload => true,
            Operation::CreateMultipartUpload | Operation::UploadPart | Operation::UploadPartCopy => {
                context.add("s3:ObjectCreationOperation", "false");
                return self.add_lock_of_header(context);
            }
            Operation::DeleteObject => false,
            Operation::PutObjectRetention | Operation::PutObjectLegalHold => return self.add_lock_of_body(context),
            Operation::CreateBucket => return self.add_region(context),
            _ => return,
        };
        if makes_object {
            context.add("s3:ObjectCreationOperation", "true");
        }
        for (header, key) in [(IF_MATCH, "s3:if-match"), (IF_NONE_MATCH, "s3:if-none-match")] {
            let value = self.headers.get(header).and_then(|value| value.to_str().ok());
            if let Some(value) = value.filter(|value| !value.is_empty()) {
                context.add(key, value); // an empty header sets no key, because s3s ignores it
            }
        }
        self.add_lock_of_header(context);
    }

    fn add_lock_of_header(&self, context: &mut Context) {
        let until = self.headers.get("x-amz-object-lock-retain-until-date").and_then(|value| value.to_str().ok());
        let until = until.and_then(|text| dto::Timestamp::parse(TimestampFormat::DateTime, text).ok());
        self.add_remaining_days(until.as_ref(), context);
    }

    fn document<T: for<'xml> s3s::xml::Deserialize<'xml>>(&self) -> Option<T> {
        from_text(std::str::from_utf8(self.body?).ok()?).ok()
    }

    fn add_lock_of_body(&self, context: &mut Context) {
        if self.operation == Operation::PutObjectLegalHold {
            let hold: Option<dto::ObjectLockLegalHold> = self.document();
            if let Some(status) = hold.and_then(|hold| hold.status) {
                context.add("s3:object-lock-legal-hold", status.as_str());
            }
            return;
        }
        let Some(retention) = self.document::<dto::ObjectLockRetention>() else { return };
        if let Some(mode) = &retention.mode {
            context.add("s3:object-lock-mode", mode.as_str());
        }
        let until = retention.retain_until_date.as_ref();
        if let Some(text) = until.and_then(|until| format_timestamp(until, TimestampFormat::DateTime)) {
            context.add("s3:object-lock-retain-until-date", text);
        }
        self.add_remaining_days(until, context);
    }

    /// Adds the number of days until the retention ends. The request arrives a moment after the client computed the
    /// date. The number is rounded up, so that a lock for ten days still counts as ten days.
    fn add_remaining_days(&self, until: Option<&dto::Timestamp>, context: &mut Context) {
        if let Some(until) = until {
            let days = unix_ms(until).saturating_sub(self.now_unix_ms).div_ceil(DAY_MS);
            context.add("s3:object-lock-remaining-retention-days", days.to_string());
        }
    }

    fn add_region(&self, context: &mut Context) {
        let configuration: Option<dto::CreateBucketConfiguration> = self.document();
        if let Some(region) = configuration.and_then(|configuration| configuration.location_constraint) {
            context.add("s3:LocationConstraint", region.as_str());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::{HeaderMap, HeaderName, HeaderValue, Uri};

    fn value(operation: Operation, headers: &[(&'static str, &'static str)], body: &str, key: &str) -> Option<String> {
        let pair = |(name, value): &(&'static str, &'static str)| {
            (HeaderName::from_static(name), HeaderValue::from_static(value))
        };
        let headers: HeaderMap = headers.iter().map(pair).collect();
        let request = PolicyRequest {
            operation,
            uri: &Uri::from_static("/b/k"),
            headers: &headers,
            peer: None,
            tls: None,
            now_unix_ms: 5 * DAY_MS + 1,
            body: Some(body.as_bytes()),
            principal: None,
        };
        request.context().get(key).map(|values| values.join(","))
    }

    #[test]
    fn preconditions_are_condition_keys_of_creates_and_deletes() {
        let given = [("if-none-match", "*")];
        for (operation, condition, makes) in [
            (Operation::PutObject, Some("*"), Some("true")),
            (Operation::CompleteMultipartUpload, Some("*"), Some("true")),
            (Operation::UploadPart, None, Some("false")),
            (Operation::DeleteObject, Some("*"), None),
            (Operation::GetObject, None, None),
        ] {
            assert_eq!(value(operation, &given, "", "s3:if-none-match").as_deref(), condition, "{operation:?}");
            assert_eq!(value(operation, &given, "", "s3:objectcreationoperation").as_deref(), makes, "{operation:?}");
        }
    }

    #[test]
    fn locks_in_headers_and_bodies_are_condition_keys() {
        let key = "s3:object-lock-remaining-retention-days";
        let until = [("x-amz-object-lock-retain-until-date", "1970-01-16T00:00:00Z")];
        for operation in [Operation::PutObject, Operation::CreateMultipartUpload] {
            assert_eq!(value(operation, &until, "", key).as_deref(), Some("10"), "days must be rounded up");
        }
        let body =
            "<Retention><Mode>COMPLIANCE</Mode><RetainUntilDate>1970-01-16T00:00:00Z</RetainUntilDate></Retention>";
        assert_eq!(value(Operation::PutObjectRetention, &[], body, key).as_deref(), Some("10"));
        assert_eq!(
            value(Operation::PutObjectRetention, &[], body, "s3:object-lock-mode").as_deref(),
            Some("COMPLIANCE")
        );
        let body = "<LegalHold><Status>ON</Status></LegalHold>";
        assert_eq!(value(Operation::PutObjectLegalHold, &[], body, "s3:object-lock-legal-hold").as_deref(), Some("ON"));
        assert_eq!(value(Operation::PutObject, &[], "", key), None);
    }

    #[test]
    fn headers_without_effect_set_no_condition_keys() {
        let days = "s3:object-lock-remaining-retention-days";
        assert_eq!(value(Operation::PutObject, &[("if-none-match", "")], "", "s3:if-none-match"), None);
        assert_eq!(value(Operation::PutObject, &[("x-amz-object-lock-mode", "")], "", "s3:object-lock-mode"), None);
        assert_eq!(value(Operation::PutObject, &[("x-amz-object-lock-remaining-retention-days", "5")], "", days), None);
        let (headers, body) =
            ([("x-amz-object-lock-mode", "GOVERNANCE")], "<Retention><Mode>COMPLIANCE</Mode></Retention>");
        let mode = value(Operation::PutObjectRetention, &headers, body, "s3:object-lock-mode");
        assert_eq!(mode.as_deref(), Some("COMPLIANCE"));
        assert_eq!(value(Operation::PutObject, &headers, "", "s3:object-lock-mode").as_deref(), Some("GOVERNANCE"));
    }

    #[test]
    fn the_region_in_create_bucket_is_a_condition_key() {
        let body =
            "<CreateBucketConfiguration><LocationConstraint>dc-b</LocationConstraint></CreateBucketConfiguration>";
        assert_eq!(value(Operation::CreateBucket, &[], body, "s3:LocationConstraint").as_deref(), Some("dc-b"));
        assert_eq!(value(Operation::CreateBucket, &[], "", "s3:LocationConstraint"), None);
    }
}
