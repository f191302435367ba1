//! The form in which rows and log entries store an ETag. An MD5 is packed into 16 bytes instead of 32 hex digits.
//!
//! ```text
//! 0 text | 1 md5 [u8; 16] | 2 md5 [u8; 16], parts u32
//! ```
//!
//! Invariants: unpacking returns exactly the original text. So an ETag is packed only if its hex digits are lower case
//! and its part count has no leading zeros. Human-readable serde formats keep the text.

use std::borrow::Cow;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

const MD5_LENGTH: usize = 16;

/// Discriminants are on disk: never reuse one.
#[derive(Serialize, Deserialize)]
enum Packed<'a> {
    Text(Cow<'a, str>),
    Md5([u8; MD5_LENGTH]),
    Multipart([u8; MD5_LENGTH], u32),
}

fn pack(etag: &str) -> Packed<'_> {
    let (digits, parts) = match etag.split_at_checked(2 * MD5_LENGTH) {
        Some((digits, "")) => (digits, None),
        Some((digits, rest)) if let Some(parts) = rest.strip_prefix('-') => (digits, Some(parts)),
        _ => return Packed::Text(Cow::Borrowed(etag)),
    };
    let mut md5 = [0; MD5_LENGTH];
    let has_capitals = digits.bytes().fold(false, |found, byte| found | byte.is_ascii_uppercase());
    if has_capitals || hex::decode_to_slice(digits, &mut md5).is_err() {
        return Packed::Text(Cow::Borrowed(etag));
    }
    let Some(parts) = parts else { return Packed::Md5(md5) };
    let canonical = !parts.starts_with('0') && parts.bytes().all(|byte| byte.is_ascii_digit());
    match parts.parse() {
        Ok(count) if canonical => Packed::Multipart(md5, count),
        _ => Packed::Text(Cow::Borrowed(etag)),
    }
}

pub(crate) fn serialize<S: Serializer>(etag: &str, serializer: S) -> Result<S::Ok, S::Error> {
    if serializer.is_human_readable() { etag.serialize(serializer) } else { pack(etag).serialize(serializer) }
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    if deserializer.is_human_readable() {
        return String::deserialize(deserializer);
    }
    Ok(match Packed::deserialize(deserializer)? {
        Packed::Text(text) => text.into_owned(),
        Packed::Md5(md5) => hex::encode(md5),
        Packed::Multipart(md5, parts) => format!("{}-{parts}", hex::encode(md5)),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{prop_assert_eq, proptest};

    use serde::{Deserialize, Serialize};

    use super::{deserialize, pack, serialize};

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Holder(#[serde(serialize_with = "serialize", deserialize_with = "deserialize")] String);

    fn round_trip(text: &str) -> usize {
        let bytes = postcard::to_stdvec(&Holder(text.to_owned())).unwrap();
        assert_eq!(postcard::from_bytes::<Holder>(&bytes).unwrap().0, text);
        bytes.len()
    }

    #[test]
    fn md5_etags_are_packed_and_other_texts_are_kept() {
        let md5 = "0123456789abcdef0123456789abcdef";
        assert_eq!(round_trip(md5), 17);
        assert_eq!(round_trip(&format!("{md5}-10000")), 19);
        for text in ["", "-", "x", &md5.to_uppercase(), &format!("{md5}-"), &format!("{md5}-01"), &format!("{md5}-+1")]
        {
            round_trip(text);
        }
        round_trip(&format!("{md5}-99999999999"));
        assert!(matches!(pack(&md5[..30]), super::Packed::Text(_)));
    }

    proptest! {
        #[test]
        fn any_etag_round_trips(text in "([0-9a-f]{32}(-[0-9]{1,6})?)|.{0,40}") {
            let bytes = postcard::to_stdvec(&Holder(text.clone())).unwrap();
            prop_assert_eq!(postcard::from_bytes::<Holder>(&bytes).unwrap().0, text);
        }
    }
}
