//! The access keys of sessions, which callers can't choose for a long-lived key.

use meridian_rows::ObjectError;
use meridian_sigv4::{ClusterKeys, SealError};

/// The prefix of the access keys of sessions. Callers can't create a long-lived access key in this format.
pub(crate) const ACCESS_KEY_PREFIX: &str = "ASIA";

pub(crate) const ACCESS_KEY_LENGTH: usize = 20;

/// The access key of a session ends with the version of the cluster key, in this many hex digits. Version 0 is omitted.
/// The version must be in the access key because it is needed to derive the secret key, which happens before the token
/// is read.
pub(crate) const KEY_VERSION_DIGITS: usize = 8;

/// Whether an access key belongs to a session.
pub(crate) fn is_session_key(access_key: &str) -> bool {
    session_key_version(access_key).is_some()
}

/// Checks that this node knows the version of the cluster key that a session's access key names. Without this check, a
/// node that does not know the version yet would refuse a valid access key as invalid.
///
/// # Errors
/// `Unavailable`: the version is not known yet. This node gets it within seconds.
pub(crate) fn check_key_version(keys: &ClusterKeys, access_key: &str) -> Result<(), ObjectError> {
    match session_key_version(access_key).map(|version| keys.get(version)) {
        Some(Err(error @ SealError::UnknownKey(_))) => Err(ObjectError::unavailable_for_request(error.to_string())),
        _ => Ok(()),
    }
}

/// The version of the cluster key that a session's access key was made under.
pub(crate) fn session_key_version(access_key: &str) -> Option<u32> {
    let is_session = access_key.starts_with(ACCESS_KEY_PREFIX) && access_key.is_ascii();
    match access_key.len() {
        ACCESS_KEY_LENGTH if is_session => Some(0),
        length if is_session && length == ACCESS_KEY_LENGTH + KEY_VERSION_DIGITS => {
            u32::from_str_radix(&access_key[ACCESS_KEY_LENGTH..], 16).ok()
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use meridian_sigv4::ClusterKey;

    use super::*;

    /// The node learns a new cluster key within seconds. So it must report a retryable error, not an invalid session.
    #[test]
    fn an_unknown_cluster_key_version_is_reported_as_unavailable() {
        let keys = ClusterKeys::from(ClusterKey::new([1; 32]));
        let of_version = |version: u32| check_key_version(&keys, &format!("ASIAABCDEFGHIJKLMNOP{version:08X}"));
        assert!(matches!(of_version(7), Err(ObjectError::Unavailable { .. })));
        for other in ["ASIAABCDEFGHIJKLMNOP", "MRDNABCDEFGHIJKLMNOP", ""] {
            check_key_version(&keys, other).unwrap();
        }
    }

    #[test]
    fn session_keys_are_recognized_by_their_format() {
        assert!(is_session_key("ASIAABCDEFGHIJKLMNOP"));
        assert!(!is_session_key("ASIAABC") && !is_session_key("MRDNABCDEFGHIJKLMNOP"));
        assert_eq!(session_key_version("ASIAABCDEFGHIJKLMNOP"), Some(0));
        assert_eq!(session_key_version("ASIAABCDEFGHIJKLMNOP0102A304"), Some(0x0102_a304));
        assert!(!is_session_key("ASIAABCDEFGHIJKLMNOP0102X304"));
    }
}
