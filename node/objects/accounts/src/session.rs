//! Temporary credentials: an access key, a secret key, and a token that contains the identity, the expiry and the
//! limits. None of this is stored. The token is sealed (encrypted) under the cluster key. The secret key is derived
//! from the cluster key and the access key. So every datacenter can verify the token and the secret key locally.
//!
//! The plaintext of a token:
//!
//! ```text
//! version u8 = 1 | postcard: who, issued_unix_ms, expires_unix_ms, policy, tags, source key
//! ```
//!
//! Invariants: a token can be opened only with the access key that it was created for. Rights are looked up at each
//! request, so deleting or changing a role or user also affects its sessions. A token names its source key: the
//! long-lived access key that created the session. If one session creates another, the new session inherits the source
//! key. Each use of a session checks that the source key is still active. A session from single sign-on has no source
//! key, and can't create another session.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use meridian_boxed::boxed;
use meridian_env::entropy;
use meridian_index::MemberKind;
use meridian_index::present;
use meridian_index::query::{self, Rights};
use meridian_rows::ObjectError;
use meridian_sigv4::{ClusterKey, KeyVersion, NONCE_LENGTH, Purpose, SecretKey};
use meridian_types::encoding::{append_versioned, decode_versioned};
use serde::{Deserialize, Serialize};

use crate::accounts::Accounts;
use crate::disabling::Standings;
use crate::identity::{ADMINISTRATOR, Identity, identity};
use crate::key_format::{ACCESS_KEY_LENGTH, ACCESS_KEY_PREFIX, KEY_VERSION_DIGITS, session_key_version};
use crate::member::unique_digits;

/// The longest duration of a session. When this time has passed since the cluster key was replaced, all tokens under
/// the old key have expired.
pub const SESSION_MS_MAX: u64 = 36 * 3600 * 1000;
/// Longest token that is decoded, in bytes.
const TOKEN_LENGTH_MAX: usize = 8192;

/// The identity of a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionOf {
    /// An assumed role. `role` is the id of the role's row, and `session` is the name that the caller gave the session.
    Role { role: String, session: String },
    /// A user, by the name of its row.
    User { name: String },
    /// A role that was assumed with a token for `audience` from the provider with this id.
    WebRole { role: String, session: String, provider: String, audience: String },
    /// A user of an OIDC provider, with the groups and policies that its token has named.
    Claims {
        provider: String,
        audience: String,
        subject: String,
        name: String,
        groups: Vec<String>,
        policies: Vec<String>,
    },
    /// A user of the LDAP directory, by the name with which it has signed in, and its entry.
    Directory { login: String, dn: String },
}

/// The content of a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionClaims {
    pub of: SessionOf,
    pub issued_unix_ms: u64,
    pub expires_unix_ms: u64,
    /// A policy that limits the session's rights.
    pub policy: Option<String>,
    pub tags: BTreeMap<String, String>,
    /// `None` for a session from single sign-on.
    pub source: Option<SourceKey>,
}

/// The long-lived access key that a session derives from. The session ends when this key is deleted, disabled or gets
/// another secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceKey {
    pub access_key: String,
    secret_digest: String,
}

impl SourceKey {
    pub fn new(access_key: &str, secret_key: &SecretKey) -> Self {
        Self { access_key: access_key.to_owned(), secret_digest: secret_key.digest() }
    }
}

/// Temporary credentials. The secret is returned only once.
pub struct Session {
    pub access_key: String,
    pub secret_key: String,
    pub token: String,
}

impl Session {
    /// Whether the token is short enough to be accepted. Policies and tags make it long.
    pub fn is_usable(&self) -> bool {
        self.token.len() <= TOKEN_LENGTH_MAX
    }
}

/// The identity that sent a session's request.
#[derive(Debug, Clone)]
pub struct SessionHolder {
    pub identity: Arc<Identity>,
    pub secret_key: SecretKey,
    pub policy: Option<Arc<str>>,
    pub source: Option<SourceKey>,
    /// Whether the session is from single sign-on. `source` is then `None`.
    pub is_from_outside: bool,
}

/// Why a token is refused.
#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    /// The token is malformed, or this cluster did not issue it for this access key.
    #[error("the token is malformed or does not belong to the access key")]
    Invalid,
    #[error("the token has expired")]
    Expired,
    /// The role, the user or the source access key of the session was deleted or disabled.
    #[error("the role, user or access key of the token does not exist any more")]
    Gone,
    #[error(transparent)]
    Unknown(#[from] ObjectError),
}

impl Accounts {
    /// Creates temporary credentials that become invalid when the access key `claims.source` does.
    pub fn create_session(&self, claims: &SessionClaims) -> Session {
        let digits = unique_digits::<{ ACCESS_KEY_LENGTH - ACCESS_KEY_PREFIX.len() }>();
        let KeyVersion { version, key, .. } = self.cluster_keys.in_use();
        let access_key = match version {
            0 => format!("{ACCESS_KEY_PREFIX}{digits}"),
            _ => format!("{ACCESS_KEY_PREFIX}{digits}{version:0KEY_VERSION_DIGITS$X}"),
        };
        let (claims, nonce) = (encode(claims), entropy::secret::<NONCE_LENGTH>());
        let sealed = key.seal_as(version, Purpose::SessionToken, &access_key, &claims, nonce);
        Session { secret_key: secret_text(&key, &access_key), token: BASE64.encode(sealed), access_key }
    }

    /// The secret key of a session, which does not depend on its token; `None` if the access key is not a session's.
    pub fn session_secret(&self, access_key: &str) -> Option<SecretKey> {
        let version = self.cluster_keys.get(session_key_version(access_key)?).ok()?;
        Some(SecretKey::new(secret_text(&version.key, access_key)))
    }

    /// The identity that sent a session's request, with its current rights.
    ///
    /// # Errors
    /// `SessionError`.
    #[boxed]
    pub async fn session_holder(&self, access_key: &str, token: &str) -> Result<SessionHolder, SessionError> {
        let claims = self.claims(access_key, token)?;
        // `Expired` must prove that nothing else is wrong, because a request that has begun in time may finish.
        let identity = Arc::new(self.session_identity(&claims).await?.ok_or(SessionError::Gone)?);
        if claims.expires_unix_ms <= self.rows.now_unix_ms() {
            return Err(SessionError::Expired);
        }
        let policy = claims.policy.map(Arc::from);
        let secret_key = self.session_secret(access_key).ok_or(SessionError::Invalid)?;
        let is_from_outside = !matches!(claims.of, SessionOf::Role { .. } | SessionOf::User { .. });
        Ok(SessionHolder { identity, secret_key, policy, source: claims.source, is_from_outside })
    }

    fn claims(&self, access_key: &str, token: &str) -> Result<SessionClaims, SessionError> {
        let version = session_key_version(access_key).filter(|_| token.len() <= TOKEN_LENGTH_MAX);
        let version = version.and_then(|version| self.cluster_keys.get(version).ok());
        let version = version.ok_or(SessionError::Invalid)?;
        if !version.is_recent(SESSION_MS_MAX, self.rows.now_unix_ms()) {
            return Err(SessionError::Expired);
        }
        let sealed = BASE64.decode(token).map_err(|_| SessionError::Invalid)?;
        let opened = version.key.open(Purpose::SessionToken, access_key, &sealed);
        decode(&opened.map_err(|_| SessionError::Invalid)?).ok_or(SessionError::Invalid)
    }

    async fn session_identity(&self, claims: &SessionClaims) -> Result<Option<Identity>, ObjectError> {
        let with_tags = |mut identity: Identity| {
            identity.tags.extend(claims.tags.clone());
            identity
        };
        let (name, kind) = match &claims.of {
            SessionOf::User { name } if name == ADMINISTRATOR => {
                return Ok(Some(Identity::clone(self.administrator())));
            }
            SessionOf::User { name } => (name, MemberKind::User),
            SessionOf::Role { role, .. } => (role, MemberKind::Role),
            SessionOf::WebRole { role, provider, audience, .. } => {
                if self.trusted_provider(provider, audience).await?.is_none() {
                    return Ok(None);
                }
                (role, MemberKind::Role)
            }
            SessionOf::Claims { provider, audience, subject, name, groups, policies } => {
                let found = self.claimed_identity(provider, audience, subject, name, groups, policies).await?;
                return self.unless_disabled(found.map(with_tags), claims).await;
            }
            SessionOf::Directory { login, dn } => {
                return self.unless_disabled(self.directory_identity(login, dn).await?.map(with_tags), claims).await;
            }
        };
        let is_wanted = |rights: &Rights| {
            let standings = Standings::of(rights);
            // The session of a user ends with its source key. That key also shows that the name still means this user.
            let has_key = |source: &SourceKey| present(&rights.user.access_keys).any(|it| it.0 == source.access_key);
            let is_admitted = match kind {
                MemberKind::User => claims.source.as_ref().is_none_or(has_key),
                _ => standings.admit_member(&rights.user),
            };
            rights.user.profile.kind == kind
                && self.has_its_account(rights)
                && is_admitted
                && standings.admit_session(claims.issued_unix_ms)
        };
        let found = self.rows.look_up(query::RightsOf { name: name.clone() }, Option::is_some).await?.filter(is_wanted);
        Ok(found.map(identity).map(with_tags).map(|mut identity| {
            if let SessionOf::Role { session, .. } | SessionOf::WebRole { session, .. } = &claims.of {
                identity.id = format!("{}:{session}", identity.id);
                identity.role_session = Some(session.clone());
            }
            identity
        }))
    }

    /// The identity of a user from outside, unless its account was disabled since the session began.
    async fn unless_disabled(
        &self,
        found: Option<Identity>,
        claims: &SessionClaims,
    ) -> Result<Option<Identity>, ObjectError> {
        let Some(identity) = found else { return Ok(None) };
        let standings = self.standings_of_account(&identity.account).await?;
        Ok(standings.is_some_and(|it| it.admit_session(claims.issued_unix_ms)).then_some(identity))
    }
}

fn secret_text(cluster_key: &ClusterKey, access_key: &str) -> String {
    BASE64.encode(cluster_key.derive(Purpose::SessionSecret, access_key))
}

fn encode(claims: &SessionClaims) -> Vec<u8> {
    append_versioned(Vec::new(), claims)
}

fn decode(bytes: &[u8]) -> Option<SessionClaims> {
    decode_versioned(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claims() -> SessionClaims {
        SessionClaims {
            of: SessionOf::Role { role: "AROA1".to_owned(), session: "s".to_owned() },
            issued_unix_ms: 7,
            expires_unix_ms: 300,
            policy: Some("{}".to_owned()),
            tags: [("k".to_owned(), "v".to_owned())].into(),
            source: Some(SourceKey { access_key: "A".to_owned(), secret_digest: "d".to_owned() }),
        }
    }

    /// Clients store tokens, so this encoding must never change. A new format needs a new version.
    #[test]
    fn golden_bytes() {
        assert_eq!(hex::encode(encode(&claims())), "01000541524f4131017307ac0201027b7d01016b01760101410164");
        assert_eq!(decode(&encode(&claims())), Some(claims()));
        let [a, b, c, d] = ["a", "b", "c", "d"].map(|text| move || text.to_owned());
        let of_claims = SessionOf::Claims {
            provider: a(),
            audience: b(),
            subject: c(),
            name: d(),
            groups: vec![a()],
            policies: vec![],
        };
        for (of, bytes) in [
            (SessionOf::WebRole { role: a(), session: b(), provider: c(), audience: d() }, "020161016201630164"),
            (of_claims, "03016101620163016401016100"),
            (SessionOf::Directory { login: a(), dn: b() }, "0401610162"),
        ] {
            assert_eq!(
                hex::encode(encode(&SessionClaims { of, ..claims() })),
                format!("01{bytes}07ac0201027b7d01016b01760101410164")
            );
        }
    }

    #[test]
    fn truncated_extended_and_newer_claims_are_rejected() {
        let bytes = encode(&claims());
        assert!((0..bytes.len()).all(|length| decode(&bytes[..length]).is_none()));
        assert_eq!(decode(&[&bytes[..], &[0]].concat()), None);
        assert_eq!(decode(&[&[9], &bytes[1..]].concat()), None);
    }

    #[test]
    fn session_sources_depend_on_key_and_secret() {
        let source = SourceKey::new("AK/1", &SecretKey::new("s"));
        assert_ne!(source, SourceKey::new("AK/1", &SecretKey::new("t")));
        assert_ne!(source, SourceKey::new("AK/2", &SecretKey::new("s")));
    }
}
