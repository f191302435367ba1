//! An external KMS: the transit engine of OpenBao or Vault (docs/design/security.md).
//!
//! For each named key, a node makes a random *wrapping key*, and has the KMS encrypt it. The ciphertext is stored with
//! every object whose data key depends on it. To use the wrapping key, any node has the KMS decrypt the ciphertext.
//!
//! Invariants: a wrapping key is used for at most `TransitConfig::cache` after the KMS was last asked for it. It seals
//! nothing before the KMS has decrypted it once, so a token that may only encrypt can't write unreadable objects.
//!
//! Source: <https://openbao.org/api-docs/secret/transit/>

pub(super) mod renewal;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use meridian_env::{Cache, entropy};
use meridian_outside::{Dependency, DependencyKind, Watched};
use meridian_rows::{ObjectError, RefusalCode};
use meridian_s3_client::HttpClient;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use zeroize::Zeroizing;

const PROBED_KEY: &str = "probe";
/// How long a request may wait for the KMS, including the wait for a slot.
const DEADLINE: Duration = Duration::from_secs(5);
const REQUESTS_MAX: usize = 32;
/// After this time a node makes a new wrapping key.
const WRAPPING_KEY_AGE_MAX: Duration = Duration::from_secs(3600);
const CACHED_KEYS_MAX: usize = 16_384;
/// The longest ciphertext that is stored, in bytes.
const CIPHERTEXT_LENGTH_MAX: usize = 1024;

pub(super) type WrappingKey = Arc<Zeroizing<[u8; 32]>>;

/// Where the KMS is.
#[derive(Debug, Clone)]
pub struct TransitConfig {
    /// The address of the engine, such as `https://bao.example:8200/v1/transit`.
    pub url: String,
    /// The file with the token. It is read for each request, so that an agent can replace the token.
    pub token: PathBuf,
    /// Reads that file, and may block.
    pub read_file: fn(PathBuf) -> std::io::Result<String>,
    pub namespace: Option<HeaderValue>,
    /// Precedes the names of keys in the KMS.
    pub key_prefix: String,
    pub cache: Duration,
    pub client: HttpClient,
}

/// The wrapping key for new objects.
#[derive(Clone)]
struct Current {
    key: WrappingKey,
    ciphertext: String,
    made: Instant,
    /// When the KMS was last asked whether this key is of its newest version.
    confirmed: Instant,
}

pub(super) struct Transit {
    config: TransitConfig,
    dependency: Dependency,
    requests: Semaphore,
    /// By the name of the key.
    current: Mutex<BTreeMap<String, Current>>,
    /// By name and ciphertext: the wrapping key, and when the KMS was asked.
    opened: Cache<(String, String), (WrappingKey, Instant), CACHED_KEYS_MAX>,
    token_end: Mutex<Option<renewal::TokenEnd>>,
}

impl Transit {
    pub fn new(config: TransitConfig) -> Self {
        Self {
            dependency: Dependency::new(DependencyKind::Kms, format!("the KMS at {}", config.url)),
            config,
            requests: Semaphore::new(REQUESTS_MAX),
            current: Mutex::default(),
            opened: Cache::default(),
            token_end: Mutex::default(),
        }
    }

    /// The wrapping key for a new object, and its ciphertext.
    ///
    /// # Errors
    /// As `open`.
    pub async fn current(&self, name: &str) -> Result<(WrappingKey, String), ObjectError> {
        let (known, asked) = (self.current.lock().get(name).cloned(), Instant::now());
        if let Some(known) = known.as_ref().filter(|known| known.confirmed.elapsed() < self.config.cache) {
            return Ok((Arc::clone(&known.key), known.ciphertext.clone()));
        }
        let plaintext = BASE64.encode(entropy::secret::<32>());
        let new = self.call("encrypt", name, json!({ "plaintext": plaintext }), "ciphertext").await?.to_string();
        if new.is_empty() || new.len() > CIPHERTEXT_LENGTH_MAX {
            return Err(self.unavailable("its ciphertext has an unexpected length"));
        }
        // Readers need one request for each wrapping key, so the old one stays unless the KMS has rotated its key.
        let old = known
            .filter(|it| it.made.elapsed() < WRAPPING_KEY_AGE_MAX && version_of(&it.ciphertext) == version_of(&new));
        let (key, ciphertext, made) = match old {
            Some(old) if self.decrypt(name, &old.ciphertext).await.is_ok() => (old.key, old.ciphertext, old.made),
            _ => (self.decrypt(name, &new).await?, new, asked),
        };
        let current = Current { key: Arc::clone(&key), ciphertext: ciphertext.clone(), made, confirmed: asked };
        self.current.lock().insert(name.to_owned(), current);
        Ok((key, ciphertext))
    }

    /// # Errors
    /// `Unavailable` if the KMS is down, sealed or refuses the token. `Refused` with the code
    /// `KMS.KMSInvalidStateException` if the key or its version does not exist there.
    pub async fn open(&self, name: &str, ciphertext: &str) -> Result<WrappingKey, ObjectError> {
        let place = (name.to_owned(), ciphertext.to_owned());
        if let Some((key, _)) = self.opened.get(&place).filter(|(_, at)| at.elapsed() < self.config.cache) {
            return Ok(key);
        }
        self.decrypt(name, ciphertext).await
    }

    async fn decrypt(&self, name: &str, ciphertext: &str) -> Result<WrappingKey, ObjectError> {
        let (place, asked) = ((name.to_owned(), ciphertext.to_owned()), Instant::now());
        let plaintext = self.call("decrypt", name, json!({ "ciphertext": ciphertext }), "plaintext").await?;
        let key = BASE64.decode(&*plaintext).ok().map(Zeroizing::new).and_then(|key| key[..].try_into().ok());
        let key = Arc::new(Zeroizing::new(key.ok_or_else(|| self.unavailable("it has returned no key of 256 bits"))?));
        self.opened.insert(place, (Arc::clone(&key), asked));
        Ok(key)
    }

    pub fn watched(self: &Arc<Self>) -> Watched {
        self.dependency.probed_by(Arc::clone(self), Self::probe)
    }

    /// Checks that the KMS responds, and accepts the token for some time yet. It sends a ciphertext that no key can
    /// open.
    async fn probe(self: Arc<Self>) -> Result<(), String> {
        // A narrow policy may allow only the keys that are in use.
        let name = self.current.lock().keys().next().cloned().unwrap_or_else(|| PROBED_KEY.to_owned());
        let url = format!("{}/decrypt/{}", self.config.url, name_in_kms(&self.config.key_prefix, &name));
        let (status, reply) = self.send(Method::POST, url, json!({ "ciphertext": "vault:v1:" })).await?;
        if !matches!(status, StatusCode::OK | StatusCode::BAD_REQUEST) {
            return Err(format!("it responded with {status}: {}", reason_in(&reply)));
        }
        let Some(left) = self.token_end.lock().and_then(|end| end.near()) else { return Ok(()) };
        let left = meridian_types::short_duration(left.as_millis() as u64);
        Err(format!("the token for the KMS ends in {left}, and can't be renewed; replace it"))
    }

    async fn send(&self, method: Method, url: String, body: Value) -> Result<(StatusCode, Value), String> {
        let exchange = async {
            let _slot = self.requests.acquire().await;
            let body = if method == Method::GET { Bytes::new() } else { Bytes::from(body.to_string()) };
            let mut request = Request::builder().method(method).uri(url);
            if let Some(namespace) = &self.config.namespace {
                request = request.header("x-vault-namespace", namespace);
            }
            let request = request.header("x-vault-token", self.token().await?).body(body);
            let request = request.map_err(|error| error.to_string())?;
            self.config.client.call(request, DEADLINE).await.map_err(|error| error.to_string())
        };
        let late = || Err(format!("no response within {} s", DEADLINE.as_secs()));
        let in_time = async { tokio::time::timeout(DEADLINE, exchange).await.unwrap_or_else(|_| late()) };
        let response = self.dependency.call(in_time, fault).await?;
        Ok((response.status(), serde_json::from_slice(response.body()).unwrap_or_default()))
    }

    /// Returns the text of `field` in the response.
    async fn call(&self, verb: &str, name: &str, body: Value, field: &str) -> Result<Zeroizing<String>, ObjectError> {
        let name = name_in_kms(&self.config.key_prefix, name);
        let sent = self.send(Method::POST, format!("{}/{verb}/{name}", self.config.url), body).await;
        let (status, reply) = sent.map_err(|reason| self.unavailable(&reason))?;
        let reason = reason_in(&reply);
        match (status, reply["data"][field].as_str()) {
            (StatusCode::OK, Some(text)) => Ok(Zeroizing::new(text.to_owned())),
            (StatusCode::BAD_REQUEST, _) => Err(ObjectError::Refused {
                code: RefusalCode::KmsInvalidState,
                message: format!("The KMS can't {verb} with its key {name}: {reason}"),
            }),
            (status, _) => Err(self.unavailable(&format!("{verb} with the key {name}: {status}: {reason}"))),
        }
    }

    async fn token(&self) -> Result<HeaderValue, String> {
        let (path, read) = (self.config.token.clone(), self.config.read_file);
        let text = meridian_env::spawn_blocking(move || read(path)).await;
        let text = text.map_err(|error| error.to_string())?.map_err(|error| format!("read its token: {error}"))?;
        let mut token = HeaderValue::from_str(text.trim()).map_err(|_| "its token is not one line")?;
        token.set_sensitive(true);
        Ok(token)
    }

    fn unavailable(&self, reason: &str) -> ObjectError {
        tracing::warn!(kms = self.config.url, reason, "the KMS can't be used");
        ObjectError::unavailable(format!("the KMS can't be used, so encrypted objects have to wait: {reason}"))
    }
}

/// A refusal may concern only the key that a client has named. The probe finds out whether it is the token.
fn fault(sent: &Result<Response<Bytes>, String>) -> Option<String> {
    match sent {
        Ok(response) => response.status().is_server_error().then(|| format!("it responded with {}", response.status())),
        Err(reason) => Some(reason.clone()),
    }
}

fn reason_in(reply: &Value) -> String {
    reply["errors"][0].as_str().unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ")
}

/// The version of the KMS's key, such as `vault:v2`.
fn version_of(ciphertext: &str) -> Option<&str> {
    Some(ciphertext.rsplit_once(':')?.0)
}

/// Different names stay different. Bytes that the KMS does not accept in a name become a dot and two hex digits.
fn name_in_kms(prefix: &str, name: &str) -> String {
    let whole = format!("{prefix}{name}");
    let encoded = whole.bytes().enumerate().map(|(place, byte)| {
        let is_plain = byte.is_ascii_alphanumeric() || byte == b'_' || (byte == b'-' && place + 1 < whole.len());
        if is_plain { char::from(byte).to_string() } else { format!(".{byte:02x}") }
    });
    encoded.collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn names_stay_different_and_can_not_leave_their_path() {
        let names = ["aws/s3", "aws-s3", "aws.2fs3", "a_b-", "../x?"].map(|name| super::name_in_kms("m-", name));
        assert_eq!(names, ["m-aws.2fs3", "m-aws-s3", "m-aws.2e2fs3", "m-a_b.2d", "m-.2e.2e.2fx.3f"]);
    }
}
