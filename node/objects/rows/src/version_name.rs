//! How clients name a version: by a native version id, or by the id that an imported version had in its source store.

use std::fmt;
use std::str::FromStr;

use meridian_index::query::Which;
use meridian_index::{ObjectVersion, VersionId, VersionIdError};

/// The accepted lengths of version ids from other stores. S3 allows 1024 bytes. An id that is shorter than the minimum
/// is probably a client's mistake.
const ORIGINAL_LENGTH_MIN: usize = 20;
const ORIGINAL_LENGTH_MAX: usize = 1024;

/// A version as a request names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VersionName {
    Own(VersionId),
    /// An imported version, by the id that it had at its source.
    Original(String),
}

impl VersionName {
    /// The name that clients use for a version.
    pub fn of(row: &ObjectVersion) -> Self {
        let original = row.original.as_ref().and_then(|original| original.version_id.clone());
        original.map_or(Self::Own(row.version), Self::Original)
    }

    /// The version that a request names, for a query. Without a name, that is the current version.
    pub fn which(name: Option<&Self>) -> Which {
        match name {
            None => Which::Current,
            Some(Self::Own(version)) => Which::Version(*version),
            Some(Self::Original(id)) => Which::Imported(id.clone()),
        }
    }
}

impl From<VersionId> for VersionName {
    fn from(version: VersionId) -> Self {
        Self::Own(version)
    }
}

impl fmt::Display for VersionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Own(version) => version.fmt(f),
            Self::Original(id) => f.write_str(id),
        }
    }
}

impl FromStr for VersionName {
    type Err = VersionIdError;

    fn from_str(text: &str) -> Result<Self, VersionIdError> {
        let is_original = (ORIGINAL_LENGTH_MIN..=ORIGINAL_LENGTH_MAX).contains(&text.len())
            && text.bytes().all(|byte| byte.is_ascii_graphic());
        match text.parse() {
            Ok(version) => Ok(Self::Own(version)),
            Err(_) if is_original => Ok(Self::Original(text.to_owned())),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn native_version_ids_and_ids_of_other_stores_are_parsed() {
        assert_eq!("null".parse(), Ok(VersionName::Own(VersionId::Null)));
        for id in
            ["3sL4kqtJlcpXroDTDmJ+rmSpXd3dIbrHY+MTRCxf3vjVBH40Nr8X8gdRQBpUMLUo", "0a1b6c1e-24a5-4b4f-9c4e-1de1a4bd5f6c"]
        {
            assert_eq!(id.parse(), Ok(VersionName::Original(id.to_owned())));
            assert_eq!(id.parse::<VersionName>().unwrap().to_string(), id);
        }
        for text in ["", "Null", "3", "00000000000000AB02", &" ".repeat(32), &"x".repeat(1025)] {
            assert_eq!(text.parse::<VersionName>(), Err(VersionIdError), "{text:?}");
        }
    }
}
