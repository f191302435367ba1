//! Lists a bucket that has a base. Its own rows and each ancestor or remote store are *layers*, and the topmost layer
//! with an item decides about a key. A key is in another partition in each layer, so only the gateway can combine them.
//!
//! Invariants: a common prefix is listed only if a visible object is under it. A page is truncated exactly when another
//! item follows, so it is never short. Over a remote store, both hold only within a number of requests.

use std::collections::{BTreeMap, VecDeque};

use meridian_types::BucketId;
use meridian_types::limits::LIST_PAGE_MAX;
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::keys;
use crate::kv::KvRead;
use crate::objects::list::{Current, CurrentKind, ListPage, ListQuery, list};
use crate::objects::listed::ListedObject;
use crate::objects::version_list::{VersionListQuery, list_versions};

/// After this many pages of a remote store, a page that is not empty is returned, although it is short.
const REMOTE_PAGES_MAX: usize = 16;

/// A listing in progress. Run `next_query` in every partition of every layer, pass the pages to `take`, and repeat.
pub struct LayeredListing {
    /// Its `after` advances.
    query: ListQuery,
    partitions: usize,
    is_exhausted: bool,
    /// Items that are read and not listed yet. If the first is `Markers`, the next queries search for an object in it.
    pending: VecDeque<(String, LayerItem)>,
    searched_through: Option<String>,
    /// Doubles with each query that finds nothing, so that long runs of deleted keys take few queries.
    rows_min: usize,
    /// Over a remote store: how many more queries may search in common prefixes. The rest are listed unchecked.
    searches_left: Option<usize>,
    pages: usize,
    /// Complete when `next_query` returns `None`.
    pub page: ListPage,
}

/// One page of one layer in one partition, by key or common prefix.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerPage {
    pub items: BTreeMap<String, LayerItem>,
    pub truncated: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LayerItem {
    Object(Box<ListedObject>),
    /// The key is deleted.
    Marker,
    /// A common prefix with an object.
    Folder,
    /// A common prefix with nothing but delete markers.
    Markers,
}

impl LayerPage {
    /// A page without delete markers.
    pub fn of(entries: Vec<Box<ListedObject>>, common_prefixes: Vec<String>, truncated: bool) -> Self {
        let objects = entries.into_iter().map(|object| (object.key.to_string(), LayerItem::Object(object)));
        let folders = common_prefixes.into_iter().map(|prefix| (prefix, LayerItem::Folder));
        Self { items: objects.chain(folders).collect(), truncated }
    }
}

/// Lists one page of a layer. `hides` is true for a fork that has a layer below it.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn list_layer(kv: &dyn KvRead, bucket: BucketId, query: &ListQuery, hides: bool) -> Result<LayerPage, IndexError> {
    if !hides {
        let ListPage { entries, common_prefixes, truncated } = list(kv, bucket, query)?;
        return Ok(LayerPage::of(entries, common_prefixes, truncated));
    }
    let ListQuery { prefix, delimiter, after, limit } = query.clone();
    let after = after.map(|key| (key, None));
    let (page, mut items) =
        (list_versions(kv, bucket, &VersionListQuery { prefix, delimiter, after, limit })?, BTreeMap::new());
    for version in page.versions {
        let item = match Current::of(&keys::object_null(bucket, &version.key), &version.row.encode())?.kind {
            CurrentKind::Object(object) => LayerItem::Object(object),
            CurrentKind::DeleteMarker => LayerItem::Marker,
        };
        items.insert(version.key.to_string(), item);
    }
    for prefix in page.common_prefixes {
        let first = ListQuery { prefix, limit: 1, ..ListQuery::default() };
        let is_empty = list(kv, bucket, &first)?.entries.is_empty();
        items.insert(first.prefix, if is_empty { LayerItem::Markers } else { LayerItem::Folder });
    }
    Ok(LayerPage { items, truncated: page.truncated })
}

impl LayeredListing {
    /// `query.limit` and `partitions` are at least 1.
    pub fn new(query: ListQuery, partitions: usize) -> Self {
        let (pending, page) = Default::default();
        Self {
            query,
            partitions,
            is_exhausted: false,
            pending,
            searched_through: None,
            rows_min: 1,
            searches_left: None,
            pages: 0,
            page,
        }
    }

    /// A listing whose lowest layer is a remote store, where each query is slow.
    pub fn over_remote(query: ListQuery, searches_max: usize) -> Self {
        Self { searches_left: Some(searches_max), ..Self::new(query, 1) }
    }

    /// Where the next page begins, if there is one. Call it when `next_query` has returned `None`.
    pub fn next_position(&self) -> Option<String> {
        let last_key = self.page.entries.last().map(|entry| entry.key.to_string());
        last_key.max(self.page.common_prefixes.last().cloned()).filter(|_| self.page.truncated)
    }

    pub fn next_query(&mut self) -> Option<ListQuery> {
        loop {
            let missing = self.query.limit - self.page.entries.len() - self.page.common_prefixes.len();
            if let Some((prefix, item @ LayerItem::Markers)) = self.pending.front_mut() {
                if self.searches_left != Some(0) {
                    self.searches_left = self.searches_left.map(|left| left - 1);
                    let after = self.searched_through.clone();
                    return Some(ListQuery { prefix: prefix.clone(), delimiter: None, after, limit: self.rows_min });
                }
                *item = LayerItem::Folder;
            }
            match self.pending.pop_front() {
                None if self.searches_left.is_some() && !self.is_exhausted => {
                    self.page.truncated =
                        missing == 0 || (self.pages >= REMOTE_PAGES_MAX && missing < self.query.limit);
                    self.pages += 1;
                    let limit = if self.pages == 1 { missing } else { LIST_PAGE_MAX };
                    return (!self.page.truncated).then(|| ListQuery { limit, ..self.query.clone() });
                }
                None => {
                    // Keys are distributed by hash, so with this margin one query usually fills the page.
                    let share = (missing + 1).div_ceil(self.partitions);
                    let limit = (share + 3 * share.isqrt()).max(self.rows_min);
                    return (!self.is_exhausted).then(|| ListQuery { limit, ..self.query.clone() });
                }
                Some(_) if missing == 0 => {
                    self.page.truncated = true;
                    return None;
                }
                Some((_, LayerItem::Object(object))) => self.page.entries.push(object),
                Some((prefix, _)) => self.page.common_prefixes.push(prefix),
            }
        }
    }

    /// `layers` has the topmost layer first.
    pub fn take(&mut self, layers: Vec<Vec<LayerPage>>) {
        let truncated = layers.iter().flatten().filter(|page| page.truncated);
        let end = truncated.filter_map(|page| page.items.keys().next_back()).min().cloned();
        self.take_through(layers, end);
    }

    /// Like `take`, for pages that cover all names through `end`, or all names if that is `None`.
    pub fn take_through(&mut self, layers: Vec<Vec<LayerPage>>, end: Option<String>) {
        let mut items = BTreeMap::new();
        for pages in layers.into_iter().rev() {
            let all = pages.into_iter().flat_map(|page| page.items);
            let (doubtful, certain): (Vec<_>, Vec<_>) = all.partition(|(_, item)| *item == LayerItem::Markers);
            items.extend(doubtful.into_iter().chain(certain));
        }
        items.retain(|name, item| *item != LayerItem::Marker && end.as_ref().is_none_or(|end| name <= end));
        let factor = if self.searches_left.is_some() { LIST_PAGE_MAX } else { 2 };
        self.rows_min = if items.is_empty() { (self.rows_min * factor).min(LIST_PAGE_MAX) } else { 1 };
        self.searched_through = None;
        match self.pending.front_mut() {
            None => {
                (self.is_exhausted, self.query.after, self.pending) = (end.is_none(), end, items.into_iter().collect())
            }
            Some((_, searched)) if !items.is_empty() => *searched = LayerItem::Folder,
            Some(_) if end.is_some() => self.searched_through = end,
            Some(_) => drop(self.pending.pop_front()),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, prop, proptest};

    use super::*;
    use crate::VersionMode;
    use crate::testing::{BUCKET, Group, delete_in, put};

    proptest! {
        #[test]
        fn layers_list_like_one_bucket_with_the_same_writes(
            writes in prop::collection::vec(prop::collection::vec(("[ab/]{1,3}", any::<bool>()), 0..24), 1..4),
            (prefix, delimiter) in ("[ab/]{0,1}", prop::option::of("[b/]")),
            (after, limit, is_remote) in (prop::option::of("[ab/]{1,2}"), 1..12_usize, any::<bool>()),
        ) {
            let (mut flat, mut layers) = (Group::new(1), Vec::new());
            for (depth, writes) in (0..).zip(&writes) {
                let mut partitions = [Group::new(1), Group::new(1)];
                for (key, is_put) in writes {
                    let write = if *is_put { put(key, depth) } else { delete_in(VersionMode::Suspended, key) };
                    flat.propose(write.clone());
                    partitions[(key.bytes().map(usize::from).sum::<usize>() >> depth) % 2].propose(write);
                }
                layers.insert(0, (partitions, depth > 0));
            }
            let query = ListQuery { prefix, delimiter, after, limit };
            let mut listing = match is_remote {
                true => LayeredListing::over_remote(query.clone(), 1000),
                false => LayeredListing::new(query.clone(), 2),
            };
            while let Some(query) = listing.next_query() {
                let page = |group: &Group, hides| list_layer(&group.kv, BUCKET, &query, hides).unwrap();
                let pages = layers.iter().map(|(all, hides)| all.iter().map(|it| page(it, *hides)).collect());
                listing.take(pages.collect());
            }
            let shown = |page: ListPage| {
                let entries: Vec<_> = page.entries.into_iter().map(|it| (it.key, it.etag)).collect();
                (entries, page.common_prefixes, page.truncated)
            };
            let (found, mut expected) = (shown(listing.page), shown(list(&flat.kv, BUCKET, &query).unwrap()));
            // A full page costs no further request to a remote.
            expected.2 |= is_remote && found.2 && found.0.len() + found.1.len() == limit;
            assert_eq!(found, expected);
        }
    }
}
