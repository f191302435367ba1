//! Lists the objects in the source of an import, that is, in the S3 store that is being copied. These listings serve
//! the list requests of clients. The pages are always in byte order, and have common prefixes as S3 defines them.
//!
//! Sources differ. If the delimiter is not `/`, MinIO and SeaweedFS do not continue a listing after a common prefix. If
//! a page should begin after a common prefix, Garage returns that prefix again. SeaweedFS does not list in byte order:
//! it returns `b/1` before `b-1`. This module uses only behaviour that all these sources implement correctly.

use meridian_object::ListRequest;

use crate::reconcile::SourceVersion;
use crate::source::{CurrentPage, Selection, Source, SourceError};

/// The only delimiter that every source understands.
const DIRECTORY: &str = "/";
/// Sorts after any text that can follow a prefix.
const LAST: char = char::MAX;
/// Maximum number of pages that are read and sorted if the source does not list in byte order.
const SORTED_PAGES_MAX: usize = 20;
const PAGE_MAX: usize = 1000;

/// A page of a listing: the current objects and common prefixes after the requested start key, in byte order.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Listed {
    pub objects: Vec<(String, SourceVersion)>,
    pub common_prefixes: Vec<String>,
    /// The key or common prefix after which the next page begins; `None` on the last page.
    pub next: Option<String>,
}

/// The common prefix of a key; `None` if the key has no common prefix and appears in the listing as an object.
pub fn common_prefix<'k>(prefix: &str, delimiter: Option<&str>, key: &'k str) -> Option<&'k str> {
    let delimiter = delimiter.filter(|delimiter| !delimiter.is_empty())?;
    let end = key.strip_prefix(prefix)?.find(delimiter)?;
    Some(&key[..prefix.len() + end + delimiter.len()])
}

/// The `start-after` value to send to the source. If `after` is within a common prefix, that prefix has already been
/// listed, so the value skips all keys under it.
pub fn start_after(prefix: &str, delimiter: Option<&str>, after: Option<&str>) -> Option<String> {
    let after = after.filter(|after| !after.is_empty())?;
    Some(match common_prefix(prefix, delimiter, after) {
        Some(listed) => format!("{listed}{LAST}"),
        None => after.to_owned(),
    })
}

/// A page of current objects; `None` if the source does not list in byte order and has more than `SORTED_PAGES_MAX`
/// pages to sort.
///
/// # Errors
/// `SourceError`.
pub async fn list(source: &Source, request: &ListRequest) -> Result<Option<Listed>, SourceError> {
    let delimiter = request.delimiter.as_deref();
    let after = start_after(&request.prefix, delimiter, request.after.as_deref());
    let mut selection = Selection {
        prefix: request.prefix.clone(),
        delimiter: delimiter.filter(|delimiter| *delimiter == DIRECTORY).map(str::to_owned),
        after: after.clone(),
        token: None,
        limit: request.limit,
    };
    if !source.traits().await?.is_tree_ordered {
        let CurrentPage { objects, common_prefixes, truncated, .. } = source.list_current(&selection).await?;
        let last = objects.last().map(|(key, _)| key).max(common_prefixes.last()).cloned();
        let next = last.filter(|_| truncated);
        return Ok(Some(rolled_up(request, Listed { objects, common_prefixes, next })));
    }
    (selection.after, selection.limit) = (None, PAGE_MAX);
    let mut all = Listed::default();
    for _ in 0..SORTED_PAGES_MAX {
        let page = source.list_current(&selection).await?;
        all.objects.extend(page.objects);
        all.common_prefixes.extend(page.common_prefixes);
        selection.token = page.token;
        if !page.truncated {
            all.objects.retain(|(key, _)| after.as_ref().is_none_or(|after| key > after));
            all.common_prefixes.retain(|prefix| after.as_ref().is_none_or(|after| prefix > after));
            all.objects.sort_by(|(one, _), (other, _)| one.cmp(other));
            return Ok(Some(rolled_up(request, all)));
        }
    }
    Ok(None)
}

/// Replaces keys by their common prefixes where the source has not done it.
fn rolled_up(request: &ListRequest, mut page: Listed) -> Listed {
    page.objects.retain(|(key, _)| match common_prefix(&request.prefix, request.delimiter.as_deref(), key) {
        Some(prefix) => {
            page.common_prefixes.push(prefix.to_owned());
            false
        }
        None => true,
    });
    page.common_prefixes.sort();
    page.common_prefixes.dedup();
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_page_skips_all_keys_under_a_listed_prefix() {
        let start = |delimiter, after| start_after("a/", delimiter, Some(after));
        assert_eq!(start(Some("/"), "a/b/").as_deref(), Some("a/b/\u{10ffff}"));
        assert_eq!(start(Some("/"), "a/b/c/d").as_deref(), Some("a/b/\u{10ffff}"));
        assert_eq!(start(Some("/"), "a/b").as_deref(), Some("a/b"));
        assert_eq!((start(None, "a/b/").as_deref(), start(Some("/"), "")), (Some("a/b/"), None));
    }

    #[test]
    fn keys_are_rolled_up_by_any_delimiter() {
        let request = ListRequest {
            bucket: "bucket".parse().unwrap(),
            prefix: "a".to_owned(),
            delimiter: Some("--".to_owned()),
            after: None,
            limit: 9,
        };
        let version = SourceVersion { id: None, modified_ms: 1, etag: None, size: 1 };
        let objects = ["a", "a--b", "a--c", "a-d", "ab--c"].map(|key| (key.to_owned(), version.clone())).to_vec();
        let page = rolled_up(&request, Listed { objects, common_prefixes: Vec::new(), next: None });
        let keys: Vec<_> = page.objects.iter().map(|(key, _)| key.as_str()).collect();
        assert_eq!((keys, page.common_prefixes), (vec!["a", "a-d"], vec!["a--".to_owned(), "ab--".to_owned()]));
    }
}
