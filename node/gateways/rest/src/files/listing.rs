//! Listings of buckets and directories, as pages of JSON.
//!
//! Invariants: entries are in the byte order of their names; `lastFileName` of one page is where the next one starts,
//! without gaps or duplicates; a page reads a bounded number of keys, so a name pattern with few matches gives short
//! pages.

use axum::http::{StatusCode, Uri};
use axum::response::Response;
use meridian_http_api::http_date;
use meridian_object::{BucketRange, ListRequest, ListedObject, ObjectError, Objects};
use serde::Serialize;
use utoipa::ToSchema;

use super::path::Directory;
use super::responses::invalid;
use crate::blob::{argument, json_response};

/// Default and maximum number of entries on a page.
const LIMIT_DEFAULT: usize = 100;
const LIMIT_MAX: usize = 1000;
/// Maximum number of keys that are read for one page when the request has a name pattern.
const LOOKED_AT_MAX: usize = 10_000;

/// A file or directory; field names are part of the interface.
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    full_path: String,
    is_directory: bool,
    file_size: u64,
    mtime: Option<String>,
    mime: Option<String>,
    etag: Option<String>,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Page {
    path: String,
    entries: Vec<Entry>,
    limit: usize,
    last_file_name: String,
    should_display_load_more: bool,
}

fn directory_entry(full_path: String) -> Entry {
    Entry { full_path, is_directory: true, file_size: 0, mtime: None, mime: None, etag: None }
}

fn limit(uri: &Uri) -> Result<usize, ObjectError> {
    let Some(text) = argument(uri, "limit") else { return Ok(LIMIT_DEFAULT) };
    let limit = text.parse().ok().filter(|limit| (1..=LIMIT_MAX).contains(limit));
    limit.ok_or_else(|| invalid("limit", format!("a number in 1..={LIMIT_MAX} is expected")))
}

pub(super) async fn buckets(objects: &Objects, uri: &Uri) -> Result<Response, ObjectError> {
    let (limit, after) = (limit(uri)?, argument(uri, "lastFileName").unwrap_or_default());
    let range = BucketRange { after: Some(after.to_string()), ..BucketRange::default() };
    let rows = objects.buckets().list_buckets(range, limit + 1, &|_| true).await?;
    let mut names: Vec<String> = rows.iter().map(|bucket| bucket.name.to_string()).collect();
    let more = names.len() > limit;
    names.truncate(limit);
    let last_file_name = names.last().cloned().unwrap_or_default();
    if let Some(pattern) = argument(uri, "namePattern").filter(|pattern| !pattern.is_empty()) {
        names.retain(|name| matches(&pattern, name));
    }
    let page = Page {
        path: "/buckets/".to_owned(),
        limit,
        last_file_name,
        should_display_load_more: more,
        entries: names.into_iter().map(|name| directory_entry(format!("/buckets/{name}/"))).collect(),
    };
    Ok(json_response(uri, StatusCode::OK, &page))
}

pub(super) async fn list(objects: &Objects, directory: &Directory, uri: &Uri) -> Result<Response, ObjectError> {
    let limit = limit(uri)?;
    let pattern = argument(uri, "namePattern").filter(|pattern| !pattern.is_empty());
    let mut after = argument(uri, "lastFileName").filter(|name| !name.is_empty());
    let (mut entries, mut looked_at, mut more) = (Vec::new(), 0, true);
    let mut is_there = directory.prefix.is_empty();
    while more && entries.len() < limit && looked_at < LOOKED_AT_MAX {
        let request = ListRequest {
            bucket: directory.bucket.clone(),
            prefix: directory.prefix.clone(),
            delimiter: Some("/".to_owned()),
            after: after.as_ref().map(|name| format!("{}{name}", directory.prefix)),
            limit: limit - entries.len(),
        };
        let page = objects.list(request).await?;
        looked_at += (page.entries.len() + page.common_prefixes.len()).max(1);
        more = page.truncated;
        let mut found: Vec<(String, Entry)> = Vec::new();
        for object in page.entries {
            is_there = true;
            let name = object.key.as_str()[directory.prefix.len()..].to_owned();
            if !name.is_empty() {
                // The directory's own marker object has an empty name, and is not listed.
                found.push((name, file_entry(directory, *object)));
            }
        }
        for prefix in page.common_prefixes {
            is_there = true;
            let path = format!("/buckets/{}/{prefix}", directory.bucket);
            found.push((prefix[directory.prefix.len()..].to_owned(), directory_entry(path)));
        }
        found.sort_by(|a, b| a.0.cmp(&b.0));
        after = page.next.map(|next| next[directory.prefix.len()..].to_owned()).or(after);
        let wanted = |name: &str| pattern.as_deref().is_none_or(|pattern| matches(pattern, name.trim_end_matches('/')));
        entries.extend(found.into_iter().filter(|(name, _)| wanted(name)));
    }
    if !is_there && after.is_none() {
        // A directory exists only while at least one key begins with the directory's prefix.
        let key = directory.prefix.parse().map_err(|error| invalid("path", format!("{error}")))?;
        return Err(ObjectError::NoSuchKey { bucket: directory.bucket.clone(), key });
    }
    let last = if more { after } else { entries.last().map(|(name, _)| name.clone()) };
    let page = Page {
        path: directory.path(),
        limit,
        last_file_name: last.unwrap_or_default(),
        should_display_load_more: more,
        entries: entries.into_iter().map(|(_, entry)| entry).collect(),
    };
    Ok(json_response(uri, StatusCode::OK, &page))
}

fn file_entry(directory: &Directory, object: ListedObject) -> Entry {
    Entry {
        full_path: format!("/buckets/{}/{}", directory.bucket, object.key),
        is_directory: false,
        file_size: object.size,
        mtime: Some(http_date(object.modified_ms)),
        mime: object.content_type,
        etag: Some(object.etag),
    }
}

/// Whether a name matches a pattern: `*` matches any text, `?` one character. The running time is at most proportional
/// to the product of the two lengths.
fn matches(pattern: &str, name: &str) -> bool {
    let (pattern, name): (Vec<char>, Vec<char>) = (pattern.chars().collect(), name.chars().collect());
    let (mut p, mut n, mut star) = (0, 0, None);
    while n < name.len() {
        match pattern.get(p) {
            Some('*') => {
                star = Some((p, n));
                p += 1;
            }
            Some(c) if *c == '?' || *c == name[n] => (p, n) = (p + 1, n + 1),
            _ => match star {
                Some((at, from)) => {
                    star = Some((at, from + 1));
                    (p, n) = (at + 1, from + 1);
                }
                None => return false,
            },
        }
    }
    pattern[p..].iter().all(|c| *c == '*')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_patterns_support_stars_and_question_marks() {
        for (pattern, name) in
            [("*", ""), ("*.jpg", "a.jpg"), ("a?c", "abc"), ("*b*", "abc"), ("é*", "éa"), ("a**", "a")]
        {
            assert!(matches(pattern, name), "{pattern} {name}");
        }
        for (pattern, name) in [("*.jpg", "a.png"), ("a?c", "ac"), ("", "a"), ("a", ""), ("*b", "abc"), ("a", "ab")] {
            assert!(!matches(pattern, name), "{pattern} {name}");
        }
        assert!(!matches(&"*a".repeat(50), &"a".repeat(1000).replace("aa", "ab")), "must not backtrack exponentially");
    }
}
