//! Removes the keys from a page of a listing that `object_store` can't represent. It would refuse the whole page for
//! `a//b`, and list `/a` as `a`.

use meridian_s3_client::xml;
use object_store::path::Path;

/// The elements of S3 and Azure that stand for an object or a folder, each with the child that has its name.
const ENTRIES: [(&str, &str); 4] =
    [("Contents", "Key"), ("CommonPrefixes", "Prefix"), ("Blob", "Name"), ("BlobPrefix", "Name")];

pub(crate) fn without_odd_keys(page: &str) -> String {
    ENTRIES.into_iter().fold(page.to_owned(), |page, (element, child)| {
        let (start, end) = (format!("<{element}>"), format!("</{element}>"));
        let is_path = |entry: &str| {
            xml::text(entry, child).is_some_and(|name| !name.starts_with('/') && Path::parse(name).is_ok())
        };
        let pieces = page.split_inclusive(&end).map(|piece| match piece.find(&start) {
            Some(at) if !is_path(&piece[at..]) => &piece[..at],
            _ => piece,
        });
        pieces.collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_odd_keys_are_removed() {
        let page = |keys: &[&str]| {
            let entries = keys.iter().map(|key| format!("<Contents><Key>{key}</Key></Contents>"));
            format!("<R>{}<Next>t</Next></R>", entries.collect::<String>())
        };
        let all = ["/a", "a&amp;b", "a//b", "b/", "Icon&#13;", "c/../d", "e"];
        assert_eq!(without_odd_keys(&page(&all)), page(&["a&amp;b", "b/", "e"]));
    }
}
