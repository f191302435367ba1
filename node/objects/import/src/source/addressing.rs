//! Decides which keys may be sent to the source (import-never-weakens).
//!
//! In S3 a key is an opaque text, but some stores treat it as a path. SeaweedFS resolves `open/../../payroll/a` to an
//! object of another bucket, and reads `\` as `/`. MinIO drops a leading slash. A client that may use `open/*` here
//! would reach everything that the import's access key can reach. Other stores, such as AWS, do store such keys, and an
//! import must copy them. So a key with one of these forms is sent only after the source has itself listed a key of
//! that form. A store that resolves a form never lists it.
//!
//! Invariants: a key enters the path of a request only as an `Address`. The prefix and the marker of a listing follow
//! the same rule as keys.

use super::{PAGE_MAX, Source, SourceError, encode};

/// A form of key that a store may resolve to another key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    /// A segment `.` or `..`.
    Dots = 1,
    /// A separator at the beginning, or directly after another one.
    EmptySegment = 2,
    Backslash = 4,
}

/// The place of a `Form` in a text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Doubt {
    form: Form,
    /// The byte offset at which the form begins.
    start: usize,
    /// The byte offset of the separator that completes the form, or the length of the text.
    end: usize,
}

/// Whether the last segment of a text is complete. The prefix `a/.` selects `a/.profile`, and has no segment `.`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Extent {
    Key,
    Prefix,
}

/// The set of forms that a source is known to store literally.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LiteralForms(u8);

impl LiteralForms {
    fn first_doubt(self, text: &str, extent: Extent) -> Option<Doubt> {
        doubts(text, extent).into_iter().find(|doubt| self.0 & doubt.form as u8 == 0)
    }

    /// Learns from the keys that the source has listed for `prefix`. A source may repeat the prefix in the keys that it
    /// lists, so a doubtful prefix proves nothing.
    pub(super) fn learn<'k>(&mut self, prefix: &str, keys: impl Iterator<Item = &'k String>) {
        if self.first_doubt(prefix, Extent::Key).is_none() {
            keys.flat_map(|key| doubts(key, Extent::Key)).for_each(|doubt| self.0 |= doubt.form as u8);
        }
    }
}

/// A key that names the same object at the source as here.
#[derive(Debug, Clone, Copy)]
pub(super) struct Address<'k>(&'k str);

impl Address<'_> {
    /// The bucket itself.
    pub(super) const BUCKET: Address<'static> = Address("");

    /// The part of a request's path that follows the bucket.
    pub(super) fn path(self, folder: &str) -> String {
        if self.0.is_empty() { String::new() } else { format!("/{}{}", encode(folder, false), encode(self.0, false)) }
    }
}

impl Source {
    /// # Errors
    /// `Unaddressable` if the source has no such key and might resolve it to another; those of `remaining_doubt`.
    pub(super) async fn address<'k>(&self, key: &'k str, version: Option<&str>) -> Result<Address<'k>, SourceError> {
        // A store may use a version id as a file name. No store issues ids with dot segments.
        let has_dots = |id: &str| doubts(id, Extent::Key).iter().any(|doubt| doubt.form == Form::Dots);
        if key.is_empty() || version.is_some_and(has_dots) || self.remaining_doubt(key, Extent::Key).await?.is_some() {
            return Err(SourceError::Unaddressable);
        }
        Ok(Address(key))
    }

    /// Whether a listing may be sent with this prefix. If not, the source has no key with the prefix.
    pub(super) async fn takes_prefix(&self, prefix: &str) -> Result<bool, SourceError> {
        Ok(self.remaining_doubt(prefix, Extent::Prefix).await?.is_none())
    }

    /// A marker that may be sent, and that selects the same keys of the source as `after`.
    pub(super) async fn marker(&self, after: Option<&str>) -> Result<Option<String>, SourceError> {
        let Some(after) = after else { return Ok(None) };
        Ok(Some(match self.remaining_doubt(after, Extent::Key).await? {
            Some(doubt) => plain_marker(after, doubt),
            None => after.to_owned(),
        }))
    }

    /// Looks at the source for keys with the forms in `text`. Returns the first form that the source does not have at
    /// that place.
    ///
    /// # Errors
    /// `Invalid` if one page of a listing does not decide it; the errors of a listing.
    async fn remaining_doubt(&self, text: &str, extent: Extent) -> Result<Option<Doubt>, SourceError> {
        let first_doubt = || self.literal.lock().first_doubt(text, extent);
        // Each round learns one of the three forms, or returns.
        while let Some(doubt) = first_doubt() {
            let traits = self.traits().await?;
            if traits.is_minio && doubt.form == Form::Backslash {
                // MinIO stores a backslash literally or refuses it. Without this, none could be written back.
                self.literal.lock().0 |= Form::Backslash as u8;
                continue;
            }
            let (prefix, kind) = (&text[..doubt.start], if traits.has_versions { "versions" } else { "list-type=2" });
            let query =
                format!("delimiter=%2F&encoding-type=url&max-keys={PAGE_MAX}&prefix={}&{kind}", self.sent_key(prefix));
            let document = self.document(Address::BUCKET, &query).await?;
            let is_encoded = document.text_of("EncodingType") == "url";
            let names = document.children.iter().filter_map(|entry| entry.child("Key").or(entry.child("Prefix")));
            let names: Vec<String> =
                names.map(|name| self.listed_key(&name.text, is_encoded)).collect::<Result<_, _>>()?;
            self.literal.lock().learn(prefix, names.iter());
            if first_doubt() != Some(doubt) {
                continue;
            }
            if document.text_of("IsTruncated") == "true" && names.iter().all(|name| name.as_str() < text) {
                let text = format!("it is not known whether the source has {text:?}; wait for the end of the import");
                return Err(SourceError::Invalid(text));
            }
            return Ok(Some(doubt));
        }
        Ok(None)
    }
}

/// All forms in a text, from left to right.
fn doubts(text: &str, extent: Extent) -> Vec<Doubt> {
    let is_dots = |segment: &str| matches!(segment, "." | "..");
    let (mut found, mut start) = (Vec::new(), 0);
    for (end, separator) in text.match_indices(['/', '\\']) {
        if is_dots(&text[start..end]) {
            found.push(Doubt { form: Form::Dots, start, end });
        } else if start == end {
            found.push(Doubt { form: Form::EmptySegment, start, end });
        }
        if separator == "\\" {
            found.push(Doubt { form: Form::Backslash, start: end, end });
        }
        start = end + 1;
    }
    if extent == Extent::Key && is_dots(&text[start..]) {
        found.push(Doubt { form: Form::Dots, start, end: text.len() });
    }
    found
}

/// The neighbour of `after` in byte order that does not have the doubtful form.
fn plain_marker(after: &str, doubt: Doubt) -> String {
    match after.as_bytes().get(doubt.end) {
        Some(separator) => format!("{}{}{}", &after[..doubt.end], char::from(separator - 1), char::MAX),
        None => format!("{after}\u{1}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOUBTFUL: [&str; 9] = ["open/../hr/a", "..", "a/.", "./a", "/a", "a//b", "a\\b", "a\\..\\b", "ä/../"];

    #[test]
    fn keys_that_a_store_may_resolve_are_doubted() {
        let nothing = LiteralForms::default();
        for key in DOUBTFUL {
            assert!(nothing.first_doubt(key, Extent::Key).is_some(), "{key}");
        }
        for key in ["a", "a/", "a/b.c", "a/.../b", "a/..b/.c", "a/%2e%2e/b", "a?b#c", "tab\there"] {
            assert_eq!(nothing.first_doubt(key, Extent::Key), None, "{key}");
        }
        assert_eq!(nothing.first_doubt("a/.", Extent::Prefix), None, "this prefix selects hidden files");
    }

    #[test]
    fn a_listed_key_proves_only_its_own_forms() {
        let mut literal = LiteralForms::default();
        literal.learn("a/..", ["a/../b".to_owned()].iter());
        literal.learn("", ["back\\slash".to_owned()].iter());
        assert_eq!(literal.first_doubt("a\\b", Extent::Key), None);
        assert_eq!(literal.first_doubt("a\\..\\b", Extent::Key).map(|doubt| doubt.form), Some(Form::Dots));
        literal.learn("x/", ["x/../".to_owned()].iter());
        assert_eq!(literal.first_doubt("a\\..\\b", Extent::Key), None);
    }

    #[test]
    fn a_plain_marker_selects_the_same_plain_keys() {
        let nothing = LiteralForms::default();
        let keys =
            ["!", "...", ".a", "a", "a.", "a/!", "a/..!", "a/...", "a/0", "a[b", "a]", "open/..a", "open/a", "ö"];
        for after in DOUBTFUL {
            let marker = plain_marker(after, nothing.first_doubt(after, Extent::Key).unwrap());
            assert_eq!(nothing.first_doubt(&marker, Extent::Key), None, "{marker}");
            for key in keys {
                assert_eq!(key > after, key > marker.as_str(), "{key} after {after}");
            }
        }
    }
}
