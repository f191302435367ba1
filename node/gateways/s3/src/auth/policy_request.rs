//! The values of a request's condition keys, for the evaluation of policies.
//!
//! Invariants: a condition key is absent if the request has no value for it; facts about the caller come from the
//! verified principal, never from headers.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/userguide/amazon-s3-policy-keys.html>

mod writes;

use std::net::IpAddr;
use std::sync::Arc;

use http::header::{REFERER, USER_AGENT};
use http::{HeaderMap, Uri};
use meridian_http_listener::TlsVersion;
use meridian_policy::Context;
use meridian_sigv4::{AmzDate, DATE_HEADER, form_decoded, percent_decoded};
use s3s::dto;

use crate::auth::extra_rules::{BUCKET_CREATION, copies_tags};
use crate::protocol::context::RequestContext;
use crate::protocol::document_xml::{from_text, tags_in};
use crate::protocol::operation::{Operation, query_value};
use crate::protocol::principal::Principal;
use crate::protocol::signature_fields::{scheme_of, session_token};
use crate::protocol::sse::{CUSTOMER_KEY, KMS_KEY_ID, SOURCE_KEY};

/// When a session's token was issued; policies use it to reject older sessions.
pub(crate) const TOKEN_ISSUE_TIME: &str = "aws:TokenIssueTime";

/// The root element of the TagResource request body.
pub(crate) const RESOURCE_TAGS: &str = "TagResourceRequest";

/// A request, as input for the evaluation of policies.
#[derive(Clone, Copy)]
pub(crate) struct PolicyRequest<'a> {
    pub operation: Operation,
    pub uri: &'a Uri,
    pub headers: &'a HeaderMap,
    pub peer: Option<IpAddr>,
    /// `None` if the connection has no TLS, or TLS ends at a proxy.
    pub tls: Option<TlsVersion>,
    pub now_unix_ms: u64,
    /// The XML body, if the request has one.
    pub body: Option<&'a [u8]>,
    pub principal: Option<&'a Principal>,
}

impl<'a> PolicyRequest<'a> {
    /// Creates a request whose `body` is `None`.
    pub fn new(
        operation: Operation,
        uri: &'a Uri,
        headers: &'a HeaderMap,
        context: &'a RequestContext,
        now_unix_ms: u64,
    ) -> Self {
        let tls = context.client.and_then(|client| client.tls);
        let principal = context.principal().map(Arc::as_ref);
        Self { operation, uri, headers, peer: context.peer, tls, now_unix_ms, body: None, principal }
    }

    /// The first value of a query parameter, decoded.
    pub fn query(&self, wanted: &str) -> Option<String> {
        query_value(self.uri, wanted)
    }

    pub fn version(&self) -> Option<String> {
        self.query("versionId").filter(|version| !version.is_empty())
    }

    pub fn context(&self) -> Context {
        let mut context = Context::new();
        self.add_caller(&mut context);
        self.add_environment(&mut context);
        self.add_write(&mut context);
        for (parameter, key) in [
            ("prefix", "s3:prefix"),
            ("delimiter", "s3:delimiter"),
            ("max-keys", "s3:max-keys"),
            ("versionId", "s3:VersionId"),
        ] {
            if let Some(value) = self.query(parameter) {
                context.add(key, value);
            }
        }
        for (name, value) in self.headers {
            let (name, Ok(value)) = (name.as_str(), value.to_str()) else { continue };
            let is_secret = name == CUSTOMER_KEY || name == SOURCE_KEY;
            if !name.starts_with("x-amz-") || is_secret || matches!(name, "x-amz-security-token" | "x-amz-tagging") {
                continue;
            }
            if value.is_empty() {
                continue; // s3s treats it as absent, so it has no effect
            }
            if name == KMS_KEY_ID {
                add_kms_key(&mut context, value);
                continue;
            }
            let value = match name {
                "x-amz-copy-source" => copy_source(value),
                _ => value.to_owned(),
            };
            if let Some(lock) = name.strip_prefix("x-amz-object-lock-").filter(|lock| self.takes_lock(lock)) {
                context.add(&format!("s3:object-lock-{lock}"), value.clone());
            }
            context.add(&format!("s3:{name}"), value);
        }
        self.add_tags(&mut context);
        context
    }

    fn add_caller(&self, context: &mut Context) {
        let Some(identity) = self.principal.map(|principal| &principal.identity) else {
            context.add("aws:PrincipalType", "Anonymous");
            context.add("aws:userid", "anonymous");
            return;
        };
        let (kind, resource) = match (identity.is_account(), &identity.role_session) {
            (true, _) => ("Account", "root".to_owned()),
            (false, None) if identity.path.is_empty() => ("User", format!("user/{}", identity.name)),
            (false, None) => ("User", format!("user{}{}", identity.path, identity.name)),
            // As in IAM, the ARN names the role, not its session.
            (false, Some(_)) => ("AssumedRole", format!("role{}{}", identity.path, identity.name)),
        };
        context.add("aws:PrincipalType", kind);
        if identity.role_session.is_none() {
            context.add("aws:username", identity.name.clone());
        }
        for (key, value) in &identity.tags {
            // A session stores its issue time in the tag `aws:TokenIssueTime`. The condition key of this tag is its
            // plain name; all other tags get the prefix `aws:PrincipalTag/`. Clients can't forge this tag, because they
            // can't set tags that begin with `aws:`.
            let name = match key.strip_prefix(meridian_object::CONDITION_TAG) {
                Some(name) => name.to_owned(),
                None if key == TOKEN_ISSUE_TIME => key.clone(),
                None => format!("aws:PrincipalTag/{key}"),
            };
            context.add(&name, value.clone());
        }
        // AWS services never call Meridian, either directly or on behalf of a user.
        context.add("aws:PrincipalIsAWSService", "false");
        context.add("aws:ViaAWSService", "false");
        if session_token(self.headers, self.uri).is_some() {
            context.add("aws:MultiFactorAuthPresent", "false"); // only sessions have this key
        }
        context.add("aws:userid", identity.id.clone());
        context.add("aws:PrincipalAccount", identity.account.clone());
        context.add("aws:PrincipalArn", format!("arn:aws:iam::{}:{resource}", identity.account));
    }

    fn add_environment(&self, context: &mut Context) {
        context.add("aws:SecureTransport", self.tls.is_some().to_string());
        if let Some(version) = self.tls {
            context.add("s3:TlsVersion", version.name().trim_start_matches("TLSv"));
        }
        if let Some(peer) = self.peer {
            context.add("aws:SourceIp", peer.to_canonical().to_string());
        }
        for (header, key) in [(USER_AGENT, "aws:UserAgent"), (REFERER, "aws:Referer")] {
            if let Some(value) = self.headers.get(header).and_then(|value| value.to_str().ok()) {
                context.add(key, value);
            }
        }
        let seconds = self.now_unix_ms / 1000;
        context.add("aws:EpochTime", seconds.to_string());
        context.add("aws:CurrentTime", seconds.to_string());
        // Without a principal there is no valid signature, whatever the headers contain.
        if let Some((scheme, in_query)) = self.principal.and_then(|_| scheme_of(self.headers, self.uri)) {
            let kind = match (self.operation, in_query) {
                (Operation::PostObject, _) => "POST",
                (_, true) => "REST-QUERY-STRING",
                (_, false) => "REST-HEADER",
            };
            context.add("s3:authType", kind);
            context.add("s3:signatureversion", scheme);
            let signed = self.headers.get(DATE_HEADER).and_then(|value| value.to_str().ok().map(str::to_owned));
            let signed = signed.or_else(|| self.query("X-Amz-Date")).and_then(|text| AmzDate::parse(&text).ok());
            if let Some(signed) = signed {
                context.add("s3:signatureAge", signed.distance_ms(self.now_unix_ms).to_string());
            }
        }
    }

    fn add_tags(&self, context: &mut Context) {
        let of_bucket =
            matches!(self.operation, Operation::CreateBucket | Operation::PutBucketTagging | Operation::TagResource);
        for (name, value) in self.request_tags() {
            if !of_bucket {
                context.add(&format!("s3:RequestObjectTag/{name}"), value.clone());
                context.add("s3:RequestObjectTagKeys", name.clone());
            }
            context.add(&format!("aws:RequestTag/{name}"), value);
            context.add("aws:TagKeys", name);
        }
        if self.operation == Operation::UntagResource {
            removed_names(self.uri).into_iter().for_each(|name| context.add("aws:TagKeys", name));
        }
    }

    fn request_tags(&self) -> Vec<(String, String)> {
        let document = || std::str::from_utf8(self.body?).ok();
        let tags: Option<Vec<dto::Tag>> = match self.operation {
            Operation::PutObjectTagging | Operation::PutBucketTagging => {
                document().and_then(|document| from_text::<dto::Tagging>(document).ok()).map(|tagging| tagging.tag_set)
            }
            Operation::CreateBucket => self.body.and_then(|body| tags_in(BUCKET_CREATION, body).ok()?),
            Operation::TagResource => self.body.and_then(|body| tags_in(RESOURCE_TAGS, body).ok()?),
            _ if copies_tags(self.operation, self.headers) => None,
            _ => return self.tags_of_header(),
        };
        let pairs = tags.into_iter().flatten().filter_map(|tag| Some((tag.key?, tag.value.unwrap_or_default())));
        pairs.collect()
    }

    fn tags_of_header(&self) -> Vec<(String, String)> {
        let header = self.headers.get("x-amz-tagging").and_then(|value| value.to_str().ok()).unwrap_or_default();
        let pairs = header.split('&').filter(|pair| !pair.is_empty());
        let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        pairs.filter_map(|(name, value)| Some((form_decoded(name)?, form_decoded(value)?))).collect()
    }
}

/// A policy that has the name of a key also matches its ARN, which clients copy from responses.
pub(crate) fn add_kms_key(context: &mut Context, id: &str) {
    let name = Some(meridian_object::key_name(id)).filter(|name| *name != id);
    for form in [id].into_iter().chain(name) {
        context.add("s3:x-amz-server-side-encryption-aws-kms-key-id", form);
    }
}

/// Normalizes a copy source to `BUCKET/KEY` in the same way as s3s. A leading slash is removed, even if it is encoded,
/// and a plus sign is not decoded as a space.
fn copy_source(header: &str) -> String {
    let source = percent_decoded(header).unwrap_or_else(|| header.to_owned());
    source.strip_prefix('/').map(str::to_owned).unwrap_or(source)
}

/// The tag keys that an UntagResource request removes. Each is in its own `tagKeys` parameter.
pub(crate) fn removed_names(uri: &Uri) -> Vec<String> {
    let pairs = uri.query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
    pairs.filter(|(name, _)| *name == "tagKeys").filter_map(|(_, value)| form_decoded(value)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::testing::principal;
    use http::HeaderValue;

    #[test]
    fn all_spellings_of_a_copy_source_are_normalized_to_the_same_name() {
        for header in ["photos/a+b", "/photos/a+b", "%2Fphotos/a%2Bb", "photos%2fa%2bb"] {
            assert_eq!(copy_source(header), "photos/a+b", "{header}");
        }
    }

    #[test]
    fn condition_keys_come_only_from_the_request() {
        let headers: HeaderMap = [
            ("x-amz-acl", "public-read"),
            ("x-amz-copy-source", "/photos/a%20b"),
            ("x-amz-tagging", "color=red&a%20b=c"),
            ("referer", "http://example.com/x"),
            ("authorization", "AWS4-HMAC-SHA256 Credential=a"),
        ]
        .into_iter()
        .map(|(name, value)| (http::HeaderName::from_static(name), HeaderValue::from_bytes(value.as_bytes()).unwrap()))
        .collect();
        let uri = Uri::from_static("/b?prefix=home%2Fann&max-keys=5&delimiter=");
        let ann = principal("ann", false);
        let request = PolicyRequest {
            operation: Operation::PutObject,
            uri: &uri,
            headers: &headers,
            peer: Some("::ffff:10.1.2.3".parse().unwrap()),
            tls: Some(TlsVersion::V1_3),
            now_unix_ms: 5000,
            body: None,
            principal: Some(&ann),
        };
        let context = request.context();
        for (key, expected) in [
            ("s3:prefix", "home/ann"),
            ("s3:max-keys", "5"),
            ("s3:delimiter", ""),
            ("s3:x-amz-acl", "public-read"),
            ("s3:x-amz-copy-source", "photos/a b"),
            ("s3:RequestObjectTag/color", "red"),
            ("s3:RequestObjectTag/a b", "c"),
            ("aws:SourceIp", "10.1.2.3"),
            ("aws:Referer", "http://example.com/x"),
            ("aws:username", "ann"),
            ("aws:SecureTransport", "true"),
            ("s3:TlsVersion", "1.3"),
            ("aws:PrincipalArn", "arn:aws:iam::ann:root"),
            ("s3:authType", "REST-HEADER"),
            ("s3:signatureversion", "AWS4-HMAC-SHA256"),
        ] {
            assert_eq!(context.get(key), Some(&[expected.to_owned()][..]), "{key}");
        }
        assert_eq!(context.get("s3:VersionId"), None);
        let anonymous = PolicyRequest { principal: None, tls: None, ..request }.context();
        assert_eq!(anonymous.get("aws:SecureTransport"), Some(&["false".to_owned()][..]));
        assert_eq!((anonymous.get("aws:username"), anonymous.get("s3:authType")), (None, None));
    }

    #[test]
    fn tags_in_a_request_body_become_condition_keys() {
        let (uri, headers) = (Uri::from_static("/b/k?tagging&tagKeys=b"), HeaderMap::new());
        let tag = "<Tag><Key>a</Key><Value>1</Value></Tag>";
        let tagging = format!("<Tagging><TagSet>{tag}</TagSet></Tagging>");
        let creation = format!("<CreateBucketConfiguration><Tags>{tag}</Tags></CreateBucketConfiguration>");
        let resource = format!("<TagResourceRequest><Tags>{tag}</Tags></TagResourceRequest>");
        for (operation, body, key, of_object, names) in [
            (Operation::PutObjectTagging, &tagging, Some("1"), Some("1"), Some("a")),
            (Operation::PutBucketTagging, &tagging, Some("1"), None, Some("a")),
            (Operation::CreateBucket, &creation, Some("1"), None, Some("a")),
            (Operation::TagResource, &resource, Some("1"), None, Some("a")),
            (Operation::UntagResource, &String::new(), None, None, Some("b")),
            (Operation::PutBucketCors, &tagging, None, None, None),
        ] {
            let request = PolicyRequest {
                operation,
                uri: &uri,
                headers: &headers,
                peer: None,
                tls: None,
                now_unix_ms: 0,
                body: Some(body.as_bytes()),
                principal: None,
            };
            let context = request.context();
            let value = |key| context.get(key).map(|values| values.join(","));
            let found = [value("aws:requesttag/a"), value("s3:requestobjecttag/a"), value("aws:tagkeys")];
            assert_eq!(found, [key, of_object, names].map(|it| it.map(str::to_owned)), "{operation:?}");
            assert_eq!(request.version(), None);
        }
    }
}
