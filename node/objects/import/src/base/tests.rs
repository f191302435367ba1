//! Tests how a local listing page is merged with a page of the source store. The source store is the source of an
//! import.

use meridian_index::{ListedObject, imported_position};
use meridian_types::{DatacenterId, Timestamp};

use super::*;

const WRITTEN_MS: u64 = 1_790_000_000_000;

/// A listing entry. With `modified_ms`, it is an object from the source store that was last modified at that time. With
/// `None`, it is an object that was written here.
fn entry(key: &str, modified_ms: Option<u64>) -> Box<ListedObject> {
    let stamp = Stamp::new(Timestamp::from_unix_ms(WRITTEN_MS), DatacenterId::new(1).unwrap());
    Box::new(ListedObject {
        key: key.parse().unwrap(),
        stamp,
        modified_ms: modified_ms.unwrap_or(WRITTEN_MS),
        size: modified_ms.unwrap_or_default(),
        etag: String::new(),
        content_type: None,
        storage_class: None,
        owner: None,
        checksums: Vec::new(),
        user_metadata: Vec::new(),
    })
}

fn page<const N: usize>(entries: [Box<ListedObject>; N], common_prefixes: &[&str], next: Option<&str>) -> ListPage {
    ListPage {
        entries: entries.into(),
        common_prefixes: common_prefixes.iter().map(|prefix| (*prefix).to_owned()).collect(),
        truncated: next.is_some(),
        next: next.map(str::to_owned),
    }
}

/// The page that a listing returns if no further page of either side is needed.
fn merge_pages(here: ListPage, there: ListPage, limit: usize) -> ListPage {
    let query = meridian_index::ListQuery { limit, ..Default::default() };
    let (mut listing, (pages, end)) = (LayeredListing::over_remote(query, 0), layers(here, there));
    listing.take_through(pages.map(|page| vec![page]).into(), end);
    assert_eq!(listing.next_query(), None);
    listing.into()
}

fn keys(page: &ListPage) -> Vec<(&str, u64)> {
    page.entries.iter().map(|entry| (entry.key.as_str(), entry.size)).collect()
}

#[test]
fn a_merged_page_shows_client_writes_and_objects_that_are_not_imported_yet() {
    let here = page([entry("a", None), entry("b", Some(5)), entry("c", Some(5))], &["x/"], None);
    let there = page([entry("a", Some(9)), entry("b", Some(9)), entry("c", Some(5))], &["x/", "y/"], None);
    let merged = merge_pages(here, there, 10);
    assert_eq!(keys(&merged), [("a", 0), ("b", 9), ("c", 5)], "the source store's newer b must win");
    assert_eq!((merged.common_prefixes.len(), merged.truncated, merged.next), (2, false, None));
}

#[test]
fn a_merged_page_ends_no_later_than_a_truncated_input_page() {
    let here = || page([entry("a", None), entry("c", None)], &[], Some("c"));
    let there = || page([entry("b", Some(1)), entry("d", Some(1))], &[], None);
    let merged = merge_pages(here(), there(), 3);
    assert_eq!(keys(&merged), [("a", 0), ("b", 1), ("c", 0)], "d must wait for the next page");
    assert_eq!((merged.truncated, merged.next.as_deref()), (true, Some("c")));
    let merged = merge_pages(here(), there(), 2);
    assert_eq!((keys(&merged).len(), merged.truncated, merged.next.as_deref()), (2, true, Some("b")));
    assert_eq!(layers(page([], &[], None), page([], &[], Some("b"))).1.as_deref(), Some("b"), "a page of deleted keys");
}

fn version(key: &str, modified_ms: u64) -> VersionInfo {
    let place = imported_position(modified_ms, 1);
    let (key, id) = (key.parse().unwrap(), VersionId::Stamp(place));
    source_version(key, id, place, VersionName::Own(id), modified_ms, None)
}

fn versions(versions: Vec<VersionInfo>, truncated: bool) -> VersionsPage {
    let next_key = versions.last().map(|version| version.key.as_str().to_owned()).filter(|_| truncated);
    VersionsPage { versions, common_prefixes: Vec::new(), truncated, next_key, next_version: None }
}

#[test]
fn versions_of_both_stores_are_merged_in_order() {
    let here = versions(vec![version("a", 9), version("a", 5), version("b", 1)], false);
    let there = versions(vec![version("a", 7), version("c", 1)], true);
    let merged = merge_version_pages(here, there, 10, None);
    let seen = |page: &VersionsPage| -> Vec<(String, u64, bool)> {
        let versions = page.versions.iter();
        versions.map(|it| (it.key.as_str().to_owned(), it.last_modified_unix_ms, it.is_latest)).collect()
    };
    let expected = [("a", 9, true), ("a", 7, false), ("a", 5, false), ("b", 1, true), ("c", 1, true)];
    assert_eq!(seen(&merged), expected.map(|(key, at, is_latest)| (key.to_owned(), at, is_latest)));
    assert!(merged.truncated && merged.next_key.as_deref() == Some("c"));
    // The source store's page is empty, because all its versions are already stored here. That page still covers the
    // keys up to `b`, so the next merged page begins after all versions of `b`.
    let here = versions(vec![version("a", 5), version("b", 7), version("b", 6), version("c", 1)], true);
    let there = VersionsPage { next_key: Some("b".to_owned()), ..versions(Vec::new(), true) };
    let merged = merge_version_pages(here, there, 10, None);
    assert_eq!((seen(&merged).len(), merged.next_key.as_deref()), (3, Some("b")));
    assert_eq!(merged.next_version, Some(VersionId::Stamp(imported_position(0, 0))));
    let continued = versions(vec![version("a", 5)], false);
    let merged = merge_version_pages(continued, versions(Vec::new(), false), 10, Some("a"));
    assert_eq!(seen(&merged), [("a".to_owned(), 5, false)], "a continued key must have no latest version");
}
