//! The conditions of a WebDAV request: the headers of HTTP (RFC 9110 §13), and the header `If` (RFC 4918 §10.4).
//!
//! They are evaluated against the version that the request found. A write then names that version in its S3 request
//! (`Checked::is_conditional`), so a condition still holds when the write is committed.
//!
//! Invariant: an `If` header that can't be parsed refuses the request.

use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use meridian_files::Found;
use meridian_http_api::preconditions;
use meridian_object::{EtagMatch, ObjectError};

use crate::failure::Failure;
use crate::headers::header_text;
use crate::session::{Session, modified_unix_ms};
use crate::target::Target;

/// The maximum number of tests in an `If` header.
const TESTS_MAX: usize = 256;
/// The maximum number of lookups of other files for an `If` header.
const LOOKUPS_MAX: usize = 8;

/// The result of conditions that hold.
#[derive(Debug, Default)]
pub(crate) struct Checked {
    /// The lock tokens that the request has submitted.
    pub tokens: Vec<String>,
    /// Whether the conditions depend on the version of the request's target.
    pub is_conditional: bool,
    /// The ETags that the conditions required of other files.
    pub others: Vec<(Target, Option<Found>)>,
}

/// Tests that must all hold for one resource.
#[derive(Debug, PartialEq, Eq)]
struct List<'a> {
    /// A URL; `None` for the target of the request.
    resource: Option<&'a str>,
    /// Each test with its expected result.
    tests: Vec<(Test<'a>, bool)>,
}

#[derive(Debug, PartialEq, Eq)]
enum Test<'a> {
    Token(&'a str),
    Etag(&'a str),
}

/// Evaluates the conditions against `found`, the file or folder at `target`.
///
/// # Errors
/// 412; 304 for GET and HEAD; 400 for an invalid `If` header.
pub(crate) async fn check(
    session: &Session,
    target: &Target,
    found: Option<&Found>,
    parts: &Parts,
) -> Result<Checked, Failure> {
    let mut checked = Checked { is_conditional: check_http(parts, found)?, ..Checked::default() };
    let Some(text) = header_text(parts, "if")? else { return Ok(checked) };
    let lists = parse(text).ok_or_else(|| Failure::bad_request("the header If is invalid or too long"))?;
    let mut holds = false;
    for List { resource, tests } in lists {
        let resource = resource.map(Target::of_url).transpose()?;
        let mut all_hold = true;
        for (test, expected) in tests {
            let result = match (test, resource.as_ref().filter(|resource| *resource != target)) {
                (Test::Token(token), _) => {
                    checked.tokens.push(token.to_owned());
                    session.locks.is_valid(token, resource.as_ref())
                }
                (Test::Etag(etag), None) => {
                    checked.is_conditional = true;
                    found.is_some_and(|found| found.etag == etag)
                }
                (Test::Etag(_), Some(_)) if checked.others.len() >= LOOKUPS_MAX => {
                    return Err(Failure::bad_request("the header If names the ETags of too many files"));
                }
                (Test::Etag(etag), Some(other)) => {
                    let found = session.find(other).await?;
                    let is_same = found.as_ref().is_some_and(|found| found.etag == etag);
                    checked.others.push((other.clone(), found));
                    is_same
                }
            };
            all_hold &= result == expected;
        }
        holds |= all_hold;
    }
    if holds { Ok(checked) } else { Err(Failure::precondition()) }
}

/// Returns whether the request has a condition that a newer version could violate.
fn check_http(parts: &Parts, found: Option<&Found>) -> Result<bool, Failure> {
    header_text(parts, "if-match")?;
    let is_read = matches!(parts.method, Method::GET | Method::HEAD);
    let mut conditions = preconditions(&parts.headers);
    if !is_read {
        conditions.if_modified_since_unix_ms = None;
    }
    let is_conditional = matches!(conditions.if_match, Some(EtagMatch::OneOf(_)))
        || conditions.if_unmodified_since_unix_ms.is_some()
        || (!is_read && (conditions.if_match.is_some() || conditions.if_none_match.is_some()));
    match found.map(|found| conditions.judge(&found.etag, modified_unix_ms(found))) {
        Some(Err(ObjectError::NotModified { .. })) if is_read => Err(Failure::new(StatusCode::NOT_MODIFIED, "")),
        Some(Err(_)) => Err(Failure::precondition()),
        None if conditions.if_match.is_some() => Err(Failure::precondition()),
        _ => Ok(is_conditional),
    }
}

fn parse(text: &str) -> Option<Vec<List<'_>>> {
    let (mut lists, mut resource, mut count, mut rest) = (Vec::new(), None, 0, text.trim());
    while !rest.is_empty() {
        if let Some(tagged) = rest.strip_prefix('<') {
            let (url, behind) = tagged.split_once('>')?;
            (resource, rest) = (Some(url), behind.trim_start());
        }
        rest = rest.strip_prefix('(')?.trim_start();
        let mut tests = Vec::new();
        while tests.is_empty() || !rest.starts_with(')') {
            let is_negated = rest.get(..3).is_some_and(|word| word.eq_ignore_ascii_case("not"));
            if is_negated {
                rest = rest[3..].trim_start();
            }
            let (test, behind) = match rest.strip_prefix('<') {
                Some(token) => token.split_once('>').map(|(token, behind)| (Test::Token(token), behind))?,
                None => {
                    let (etag, behind) = rest.strip_prefix('[')?.split_once(']')?;
                    (Test::Etag(etag.trim().trim_start_matches("W/").trim_matches('"')), behind)
                }
            };
            tests.push((test, !is_negated));
            (count, rest) = (count + 1, behind.trim_start());
            if count > TESTS_MAX {
                return None;
            }
        }
        lists.push(List { resource, tests });
        rest = rest[1..].trim_start();
    }
    (!lists.is_empty()).then_some(lists)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_keep_the_resource_that_precedes_them() {
        let lists = parse("<http://h/dav/box/a> (<urn:x> [W/\"e\"]) (Not <DAV:no-lock>)").unwrap();
        let resource = Some("http://h/dav/box/a");
        assert_eq!(lists[0], List { resource, tests: vec![(Test::Token("urn:x"), true), (Test::Etag("e"), true)] });
        assert_eq!(lists[1], List { resource, tests: vec![(Test::Token("DAV:no-lock"), false)] });
    }

    #[test]
    fn an_invalid_header_is_not_ignored() {
        for text in ["", "()", "(<a>", "<a>", "(Not)", "([e)", "(<a>) x", &"(<a>)".repeat(TESTS_MAX + 1)] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
