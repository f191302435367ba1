//! What the website configuration of a bucket means: its checks, and its redirects. This module does no I/O.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/userguide/how-to-page-redirect.html>

use http::StatusCode;
use meridian_sigv4::percent_encoded;
use s3s::dto::{RoutingRule, WebsiteConfiguration};
use s3s::{S3ErrorCode, S3Result};

use crate::protocol::errors::{error, invalid_request, malformed_xml};

/// The most routing rules, as in S3.
const RULES_MAX: usize = 50;

/// Where a request has arrived, and what it names.
pub(crate) struct Visit<'a> {
    pub protocol: &'a str,
    pub host: &'a str,
    pub key: &'a str,
}

pub(super) fn checked_website(website: WebsiteConfiguration) -> S3Result<WebsiteConfiguration> {
    let invalid = |text: &str| Err(error(S3ErrorCode::InvalidArgument, text));
    match (&website.index_document, &website.redirect_all_requests_to) {
        (None, Some(to)) if website.error_document.is_none() && website.routing_rules.is_none() => {
            check_address(to.protocol.as_ref().map(|it| it.as_str()), Some(&to.host_name))?;
        }
        (_, Some(_)) => {
            return invalid("RedirectAllRequestsTo cannot be provided in conjunction with other Routing Rules.");
        }
        (Some(index), None) if !index.suffix.is_empty() && !index.suffix.contains('/') => {}
        (Some(_), None) => return invalid("The IndexDocument Suffix is not well formed"),
        (None, None) => {
            return invalid("A value for IndexDocument Suffix must be provided if RedirectAllRequestsTo is empty");
        }
    }
    if website.error_document.as_ref().is_some_and(|document| document.key.is_empty()) {
        return invalid("The ErrorDocument Key is not well formed");
    }
    match website.routing_rules.as_deref() {
        Some([]) => return Err(malformed_xml()),
        Some(rules) if rules.len() > RULES_MAX => {
            return Err(invalid_request("A website has at most 50 routing rules."));
        }
        rules => rules.unwrap_or_default().iter().try_for_each(check_rule)?,
    }
    Ok(website)
}

fn check_address(protocol: Option<&str>, host: Option<&str>) -> S3Result<()> {
    if protocol.is_some_and(|it| !matches!(it, "http" | "https")) {
        return Err(invalid_request(
            "Invalid protocol, protocol can be http or https. If not defined the protocol will be selected \
             automatically.",
        ));
    }
    match host.is_some_and(|host| host.is_empty() || !host.bytes().all(|byte| byte.is_ascii_graphic())) {
        true => Err(invalid_request("The HostName of a redirect must be printable ASCII without spaces.")),
        false => Ok(()),
    }
}

fn check_rule(RoutingRule { condition, redirect }: &RoutingRule) -> S3Result<()> {
    check_address(redirect.protocol.as_ref().map(|it| it.as_str()), redirect.host_name.as_deref())?;
    let is_outside = |code: Option<&String>, range: std::ops::Range<u16>| {
        code.is_some_and(|code| !code.parse().is_ok_and(|code| range.contains(&code)))
    };
    let code = condition.as_ref().and_then(|it| it.http_error_code_returned_equals.as_ref());
    Err(invalid_request(if redirect.replace_key_prefix_with.is_some() && redirect.replace_key_with.is_some() {
        "You can only define ReplaceKeyPrefix or ReplaceKey but not both."
    } else if condition.as_ref().is_some_and(|it| code.is_none() && it.key_prefix_equals.is_none()) {
        "Condition cannot be empty. To redirect all requests without a condition, the condition element shouldn't be \
         present."
    } else if is_outside(redirect.http_redirect_code.as_ref(), 301..400) {
        "The provided HTTP redirect code is not valid. Valid codes are 3XX except 300."
    } else if is_outside(code, 400..600) {
        "The provided HTTP error code is not valid. Valid codes are 4XX or 5XX."
    } else {
        return Ok(());
    }))
}

impl Visit<'_> {
    /// The status and the location of the first redirect that applies. `failure` is the status with which the read of
    /// the object has failed, or `None` before that read.
    pub fn redirect(
        &self,
        website: &WebsiteConfiguration,
        failure: Option<StatusCode>,
    ) -> Option<(StatusCode, String)> {
        if let Some(to) = &website.redirect_all_requests_to {
            let location = self.location(to.protocol.as_ref().map(|it| it.as_str()), Some(&to.host_name), self.key);
            return Some((StatusCode::MOVED_PERMANENTLY, location));
        }
        website.routing_rules.iter().flatten().find_map(|RoutingRule { condition, redirect }| {
            let code = condition.as_ref().and_then(|it| it.http_error_code_returned_equals.as_deref());
            let prefix = condition.as_ref().and_then(|it| it.key_prefix_equals.as_deref()).unwrap_or_default();
            let rest = self.key.strip_prefix(prefix).filter(|_| code == failure.as_ref().map(StatusCode::as_str))?;
            let key = match (&redirect.replace_key_with, &redirect.replace_key_prefix_with) {
                (Some(key), _) => key.clone(),
                (None, new) => format!("{}{rest}", new.as_deref().unwrap_or(prefix)),
            };
            let status = redirect.http_redirect_code.as_ref().and_then(|code| code.parse().ok());
            let protocol = redirect.protocol.as_ref().map(|it| it.as_str());
            let location = self.location(protocol, redirect.host_name.as_deref(), &key);
            Some((status.filter(StatusCode::is_redirection).unwrap_or(StatusCode::MOVED_PERMANENTLY), location))
        })
    }

    /// Without a protocol or host it is only a path, so that it is right behind a proxy too. Such a path never begins
    /// with two slashes, which would name a host.
    pub fn location(&self, protocol: Option<&str>, host: Option<&str>, key: &str) -> String {
        // Applications in one page are sent to a fragment, as in `#!/`.
        let path = percent_encoded(key.as_bytes(), true);
        let kept = self.key.matches('#').count() == 0;
        let path = if kept { path.replacen("%23%21", "#!", 1).replacen("%23", "#", 1) } else { path };
        match (protocol, host) {
            (None, None) if !path.starts_with('/') => format!("/{path}"),
            _ => format!("{}://{}/{path}", protocol.unwrap_or(self.protocol), host.unwrap_or(self.host)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::document_xml::from_text;

    #[test]
    fn the_first_rule_that_applies_redirects() {
        let rule = |condition: &str, redirect: &str| {
            format!("<RoutingRule><Condition>{condition}</Condition><Redirect>{redirect}</Redirect></RoutingRule>")
        };
        let rules = [
            rule("<KeyPrefixEquals>old/</KeyPrefixEquals>", "<ReplaceKeyPrefixWith></ReplaceKeyPrefixWith>"),
            rule(
                "<HttpErrorCodeReturnedEquals>404</HttpErrorCodeReturnedEquals>",
                "<HostName>b</HostName><ReplaceKeyPrefixWith>#!/</ReplaceKeyPrefixWith>",
            ),
        ];
        let text =
            format!("<WebsiteConfiguration><RoutingRules>{}</RoutingRules></WebsiteConfiguration>", rules.concat());
        let website = from_text(&text).unwrap();
        for (key, failure, location) in [
            ("old/a b", None, Some("/a%20b")),
            ("old//other.example", None, Some("https://a//other.example")),
            ("new", None, None),
            ("new", Some(StatusCode::FORBIDDEN), None),
            ("new", Some(StatusCode::NOT_FOUND), Some("https://b/#!/new")),
        ] {
            let found = Visit { protocol: "https", host: "a", key }.redirect(&website, failure);
            assert_eq!(found.map(|(_, location)| location).as_deref(), location);
        }
    }
}
