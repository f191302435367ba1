//! Maps S3's notification configuration to the event rules of a bucket.
//!
//! A client specifies a webhook where S3 expects a queue, with the ARN `arn:meridian:sqs::NAME:webhook`. Unlike S3,
//! Meridian sends no test event when the configuration is set.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/API_PutBucketNotificationConfiguration.html>

use meridian_admin_api::EventRule;
use meridian_object::event_rules;
use s3s::{S3Error, S3ErrorCode, S3Request, S3Response, S3Result, dto};

use crate::auth::authorized::{bucket_row, failed};
use crate::bucket::BucketGateway;
use crate::bucket::documents::fingerprint;
use crate::protocol::errors::{error, malformed_xml, not_implemented};

/// The parts of the ARN before and after the name of a webhook.
const ARN_START: &str = "arn:meridian:sqs::";
const ARN_END: &str = ":webhook";

impl BucketGateway {
    pub(crate) async fn on_put_bucket_notification_configuration(
        &self,
        request: S3Request<dto::PutBucketNotificationConfigurationInput>,
    ) -> S3Result<S3Response<dto::PutBucketNotificationConfigurationOutput>> {
        let S3Request { input, extensions, .. } = request;
        let row = bucket_row(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let rules = rules_of(input.notification_configuration)?;
        self.objects.buckets().set_event_rules(&row.name, rules).await.map_err(failed(&extensions))?;
        Ok(S3Response::new(dto::PutBucketNotificationConfigurationOutput::default()))
    }

    pub(crate) async fn on_get_bucket_notification_configuration(
        &self,
        request: S3Request<dto::GetBucketNotificationConfigurationInput>,
    ) -> S3Result<S3Response<dto::GetBucketNotificationConfigurationOutput>> {
        let expected = request.input.expected_bucket_owner.as_deref();
        let row = bucket_row(&self.objects, &request.extensions, &request.input.bucket, expected).await?;
        let queues: Vec<_> = event_rules(&row).into_iter().map(queue_of).collect();
        Ok(S3Response::new(dto::GetBucketNotificationConfigurationOutput {
            queue_configurations: (!queues.is_empty()).then_some(queues),
            ..Default::default()
        }))
    }
}

/// # Errors
/// `NotImplemented` for EventBridge; `InvalidArgument` for destinations that are not webhooks.
fn rules_of(configuration: dto::NotificationConfiguration) -> S3Result<Vec<EventRule>> {
    if configuration.event_bridge_configuration.is_some() {
        return Err(not_implemented("Amazon EventBridge"));
    }
    let has_others = configuration.lambda_function_configurations.is_some_and(|others| !others.is_empty())
        || configuration.topic_configurations.is_some_and(|others| !others.is_empty());
    if has_others {
        return Err(no_destination());
    }
    configuration.queue_configurations.unwrap_or_default().into_iter().map(rule_of).collect()
}

fn no_destination() -> S3Error {
    let text = "Unable to validate the following destination configurations: a destination is a queue named \
                arn:meridian:sqs::NAME:webhook, with the name of a webhook";
    error(S3ErrorCode::InvalidArgument, text)
}

fn rule_of(queue: dto::QueueConfiguration) -> S3Result<EventRule> {
    let name = queue.queue_arn.strip_prefix(ARN_START).and_then(|rest| rest.strip_suffix(ARN_END));
    let mut rule = EventRule {
        id: String::new(),
        webhook: name.ok_or_else(no_destination)?.to_owned(),
        events: queue.events.into_iter().map(String::from).collect(),
        ..EventRule::default()
    };
    let filters = queue.filter.and_then(|filter| filter.key).and_then(|key| key.filter_rules).unwrap_or_default();
    for filter in filters {
        let value = filter.value.unwrap_or_default();
        match filter.name.as_ref().map(|name| name.as_str().to_ascii_lowercase()).as_deref() {
            Some("prefix") if rule.prefix.is_empty() => rule.prefix = value,
            Some("suffix") if rule.suffix.is_empty() => rule.suffix = value,
            _ => return Err(malformed_xml()),
        }
    }
    rule.id = queue.id.filter(|id| !id.is_empty()).unwrap_or_else(|| made_id(&rule));
    Ok(rule)
}

/// Generates an id for a rule without one. The id is a hash of the rule. If a client sends the same configuration
/// again, the rule keeps its id, and the delivery of events to the webhook continues from the same position.
fn made_id(rule: &EventRule) -> String {
    fingerprint([&rule.webhook, &rule.prefix, &rule.suffix].into_iter().chain(&rule.events).map(String::as_str))
}

fn queue_of(rule: EventRule) -> dto::QueueConfiguration {
    let filters = [(dto::FilterRuleName::PREFIX, rule.prefix), (dto::FilterRuleName::SUFFIX, rule.suffix)];
    let filters = filters.into_iter().filter(|(_, value)| !value.is_empty());
    let filters: Vec<dto::FilterRule> = filters
        .map(|(name, value)| dto::FilterRule { name: Some(dto::FilterRuleName::from_static(name)), value: Some(value) })
        .collect();
    let key = (!filters.is_empty()).then_some(dto::S3KeyFilter { filter_rules: Some(filters) });
    dto::QueueConfiguration {
        events: rule.events.into_iter().map(dto::Event::from).collect(),
        filter: key.map(|key| dto::NotificationConfigurationFilter { key: Some(key) }),
        id: Some(rule.id),
        queue_arn: format!("{ARN_START}{}{ARN_END}", rule.webhook),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::document_xml::from_text;

    fn parsed(inner: &str) -> S3Result<Vec<EventRule>> {
        rules_of(from_text(&format!("<NotificationConfiguration>{inner}</NotificationConfiguration>"))?)
    }

    fn queue(arn: &str, rest: &str) -> String {
        let event = "<Event>s3:ObjectCreated:*</Event>";
        format!("<QueueConfiguration><Queue>{arn}</Queue>{event}{rest}</QueueConfiguration>")
    }

    #[test]
    fn a_queue_configuration_maps_to_a_webhook_rule_and_back() {
        let filter =
            |name: &str, value: &str| format!("<FilterRule><Name>{name}</Name><Value>{value}</Value></FilterRule>");
        let filters = filter("Prefix", "in/") + &filter("suffix", ".jpg");
        let rest = format!("<Id>one</Id><Filter><S3Key>{filters}</S3Key></Filter>");
        let rules = parsed(&queue("arn:meridian:sqs::orders:webhook", &rest)).unwrap();
        let expected = EventRule {
            id: "one".to_owned(),
            webhook: "orders".to_owned(),
            events: vec!["s3:ObjectCreated:*".to_owned()],
            prefix: "in/".to_owned(),
            suffix: ".jpg".to_owned(),
            added_unix_ms: 0,
        };
        assert_eq!(rules, std::slice::from_ref(&expected));
        assert_eq!(rule_of(queue_of(expected.clone())).unwrap(), expected);
        assert!(parsed("").unwrap().is_empty());
    }

    #[test]
    fn the_generated_id_of_a_rule_is_deterministic() {
        let text = queue("arn:meridian:sqs::orders:webhook", "");
        assert_eq!(parsed(&text).unwrap(), parsed(&text).unwrap());
        assert_eq!(parsed(&text).unwrap()[0].id.len(), 16);
    }

    #[test]
    fn other_destinations_are_refused() {
        for arn in ["arn:aws:sqs:us-east-1:1:queue", "https://example.com", "arn:meridian:sqs::orders"] {
            assert_eq!(parsed(&queue(arn, "")).unwrap_err().code().as_str(), "InvalidArgument", "{arn}");
        }
    }
}
