//! The keys under which mounts and WebDAV set files aside: a file that is deleted while it is open, and a destination
//! that is being replaced. Such a key lies outside the prefixes for which policies were written.
//!
//! Invariant: a caller can use a file that was set aside only if it could use the file under its original key.

/// Followed by an id, a slash and the original key.
const DELETED_PREFIX: &str = ".meridian/deleted/";
/// Follows the name of a file or folder, and is followed by `REPLACED_DIGITS` hexadecimal digits.
const REPLACED_SUFFIX: &str = ".replaced-";
const REPLACED_DIGITS: usize = 8;

/// The key that a file had before it was set aside; `None` for every other key.
pub(crate) fn original_key(key: &str) -> Option<String> {
    let deleted = key.strip_prefix(DELETED_PREFIX).and_then(|rest| Some(rest.split_once('/')?.1));
    if deleted.is_none() && !key.contains(REPLACED_SUFFIX) {
        return None;
    }
    let is_id = |id: &str| id.len() == REPLACED_DIGITS && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    let names = deleted.unwrap_or(key).split('/').map(|mut name| {
        while let Some((before, _)) = name.rsplit_once(REPLACED_SUFFIX).filter(|(_, id)| is_id(id)) {
            name = before;
        }
        name
    });
    Some(names.collect::<Vec<_>>().join("/")).filter(|original| original != key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn side_keys_name_their_original() {
        for key in ["a.replaced-0123abcd/b", "a/b.replaced-0123abcd", ".meridian/deleted/1f/a.replaced-00000000/b"] {
            assert_eq!(original_key(key).as_deref(), Some("a/b"), "{key}");
        }
        for key in ["a/b", "a.replaced-by-b", "a.replaced-0123abcd.txt", ".meridian/deleted/1f"] {
            assert_eq!(original_key(key), None, "{key}");
        }
    }
}
