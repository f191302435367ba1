//! Names that are validated when they are parsed: buckets, keys, datacenters, nodes.
//!
//! Bucket names follow the S3 rules (docs.aws.amazon.com, "Bucket naming rules"). Keys are 1 to 1024 bytes of UTF-8.
//! They are taken literally: keys such as `../x`, `//` and `a/./b` are not normalized. A key must not contain NUL,
//! because NUL terminates a key in the rows of the object index.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::limits::OBJECT_KEY_LENGTH_MAX;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error(
        "bucket name {0:?}: must have 3 to 63 characters (a-z, 0-9, dots, hyphens), start and end with a letter or \
         digit, and not be an IP address"
    )]
    Bucket(String),
    #[error("a key must not be empty")]
    KeyEmpty,
    #[error("a key has at most 1024 bytes of UTF-8, this one has {0}")]
    KeyTooLong(usize),
    #[error("a key must not contain a NUL byte")]
    KeyWithNul,
    #[error("{kind} name {name:?}: must have 1 to 63 characters (a-z, 0-9, -), starting and ending with a-z or 0-9")]
    Label { kind: &'static str, name: String },
}

macro_rules! text_name {
    ($(#[$doc:meta])* $name:ident, $check:expr) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(Arc<str>);

        impl $name {
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $name {
            type Err = NameError;
            fn from_str(text: &str) -> Result<Self, NameError> {
                let check: fn(&str) -> Result<(), NameError> = $check;
                check(text)?;
                Ok(Self(text.into()))
            }
        }

        impl TryFrom<String> for $name {
            type Error = NameError;
            fn try_from(text: String) -> Result<Self, NameError> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> String {
                name.0.as_ref().to_owned()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:?}", &*self.0)
            }
        }
    };
}

text_name!(
    /// The name of a bucket, by S3's rules.
    BucketName,
    check_bucket
);
text_name!(
    /// The key of an object: 1 to 1024 bytes of UTF-8 without NUL.
    ObjectKey,
    check_key
);
text_name!(
    /// The name of a datacenter, which is also its S3 region.
    DatacenterName,
    |text| check_label("datacenter", text)
);
text_name!(
    /// The name of a node, unique in the cluster.
    NodeName,
    |text| check_label("node", text)
);

/// Separates a bucket's name from a moment in its past.
const PAST_INFIX: &str = "--at-";
const FORK_INFIX: &str = "--fork-";
/// How many characters of its name a fork keeps in its own name. A time still fits after that name.
const FORK_STEM_LENGTH_MAX: usize = 20;
/// The bucket of a disk has a short name, so that a snapshot's name of 45 characters fits after it.
const DISK_PREFIX: &str = "d--";
const DISK_DIGITS: usize = 10;
const TAKEN_INFIX: &str = "--taken-";
const TAKEN_DIGITS: usize = 12;
/// So many characters of a bucket's name fit before that infix and its digits.
pub const TAKEN_STEM_LENGTH_MAX: usize = 63 - TAKEN_INFIX.len() - TAKEN_DIGITS;

/// The name of a bucket or a user whose own name another owner has taken (`no-shared-name`).
pub fn aside_name(stem: &str, digest: &[u8; 16]) -> String {
    format!("{stem}{TAKEN_INFIX}{}", hex::encode(&digest[..TAKEN_DIGITS / 2]))
}

/// Whether `aside_name` can make this name. No client may create it.
pub fn is_aside_name(name: &str) -> bool {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    name.rsplit_once(TAKEN_INFIX).is_some_and(|(_, end)| end.len() == TAKEN_DIGITS && end.bytes().all(is_digit))
}

impl BucketName {
    /// The bucket and the moment, if the name has the form `BUCKET--at-MOMENT`.
    pub fn split_past(&self) -> Option<(&str, &str)> {
        self.0.rsplit_once(PAST_INFIX)
    }

    /// The part of the name that a new bucket must not have, if any.
    pub fn reserved_part(&self) -> Option<&'static str> {
        [PAST_INFIX, FORK_INFIX]
            .into_iter()
            .find(|part| self.0.contains(part))
            .or(self.is_of_vdisk().then_some(DISK_PREFIX))
            .or(is_aside_name(&self.0).then_some(TAKEN_INFIX))
    }

    /// The unique name of the bucket of a virtual disk: 48 bits in base 32.
    pub fn of_vdisk(random: [u8; 6]) -> Self {
        let number = random.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
        let digits =
            (0..DISK_DIGITS).rev().filter_map(|position| char::from_digit((number >> (5 * position)) as u32 % 32, 32));
        Self(DISK_PREFIX.chars().chain(digits).collect::<String>().into())
    }

    /// Whether `of_vdisk` can make this name.
    pub fn is_of_vdisk(&self) -> bool {
        self.disk_number().is_some()
    }

    pub(crate) fn disk_number(&self) -> Option<u64> {
        let digits = self.0.strip_prefix(DISK_PREFIX).filter(|digits| digits.len() == DISK_DIGITS)?;
        u64::from_str_radix(digits, 32).ok().filter(|number| number >> 48 == 0)
    }

    /// The unique name of a fork that is created under this name.
    #[must_use]
    pub fn of_fork(&self, random: [u8; 6]) -> Self {
        let stem = self.0[..self.0.len().min(FORK_STEM_LENGTH_MAX)].trim_end_matches(['.', '-']);
        Self(format!("{stem}{FORK_INFIX}{}", hex::encode(random)).into())
    }
}

fn check_bucket(text: &str) -> Result<(), NameError> {
    let bytes = text.as_bytes();
    let edge = |byte: Option<&u8>| byte.is_some_and(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    let inner = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'.' | b'-');
    let valid = (3..=63).contains(&bytes.len())
        && edge(bytes.first())
        && edge(bytes.last())
        && bytes.iter().all(inner)
        && !text.contains("..")
        && text.parse::<std::net::Ipv4Addr>().is_err();
    if valid { Ok(()) } else { Err(NameError::Bucket(text.chars().take(80).collect())) }
}

fn check_key(text: &str) -> Result<(), NameError> {
    match text.len() {
        0 => Err(NameError::KeyEmpty),
        length if length > OBJECT_KEY_LENGTH_MAX => Err(NameError::KeyTooLong(length)),
        _ if text.contains('\0') => Err(NameError::KeyWithNul),
        _ => Ok(()),
    }
}

fn check_label(kind: &'static str, text: &str) -> Result<(), NameError> {
    let bytes = text.as_bytes();
    let edge = |byte: Option<&u8>| byte.is_some_and(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    let valid = (1..=63).contains(&bytes.len())
        && edge(bytes.first())
        && edge(bytes.last())
        && bytes.iter().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || *b == b'-');
    if valid { Ok(()) } else { Err(NameError::Label { kind, name: text.chars().take(80).collect() }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_names_follow_the_s3_rules() {
        for good in ["abc", "a-b.c", "0ab", "a".repeat(63).as_str()] {
            assert!(good.parse::<BucketName>().is_ok(), "{good}");
        }
        for bad in ["A", "..", "ab", "1.2.3.4", "-ab", "ab-", "a..b", "a_b", "Abc", "a".repeat(64).as_str(), ""] {
            assert!(bad.parse::<BucketName>().is_err(), "{bad}");
        }
    }

    #[test]
    fn only_the_exact_form_of_an_aside_name_is_reserved() {
        let reserved = |name: &str| name.parse::<BucketName>().unwrap().reserved_part();
        assert_eq!(reserved(&aside_name(&"a".repeat(TAKEN_STEM_LENGTH_MAX), &[0xab; 16])), Some("--taken-"));
        assert_eq!(["photos--taken-2020", "photos--taken-in-the-spring"].map(reserved), [None, None]);
    }

    #[test]
    fn object_keys_are_taken_literally() {
        for good in ["../x", "//", "a/./b", " ", "é+%00", "a".repeat(1024).as_str()] {
            assert_eq!(good.parse::<ObjectKey>().unwrap().as_str(), good);
        }
        assert_eq!("".parse::<ObjectKey>(), Err(NameError::KeyEmpty));
        assert_eq!("a".repeat(1025).parse::<ObjectKey>(), Err(NameError::KeyTooLong(1025)));
        assert_eq!("a\0b".parse::<ObjectKey>(), Err(NameError::KeyWithNul));
    }

    #[test]
    fn stored_names_are_validated_when_read() {
        let bytes = postcard::to_stdvec("NOT A BUCKET").unwrap();
        assert!(postcard::from_bytes::<BucketName>(&bytes).is_err());
    }
}
