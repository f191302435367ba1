//! The client of OpenID Connect providers: discovery, signing keys, the verification of tokens, and the exchange of an
//! authorization code.
//!
//! Invariants: a token is verified only with a public key that its registered issuer has published. Nothing in a token
//! makes the node contact another address. Bad tokens cause at most one fetch of the keys in `REFETCH_PAUSE`.
//!
//! Source: <https://openid.net/specs/openid-connect-core-1_0.html>, section 3.1.3.7; RFC 7636

mod es512;

use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, SHA384, SHA512, digest};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{Request, Response};
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{DecodingKey, Validation};
use meridian_admin_api::ProviderSettings;
use meridian_authorities::{Authorities, with_thumbprints};
use meridian_env::Cache;
use meridian_outside::{Dependency, DependencyKind, Watched};
use meridian_s3_client::{HttpClient, SendError};
use meridian_sigv4::percent_encoded;
use parking_lot::Mutex;
use rustls::RootCertStore;
use serde_json::Value;
use tokio::sync::{OnceCell, Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::identity::SignOnError;
use crate::providers::is_protected;

const DEADLINE: Duration = Duration::from_secs(5);
/// The keys are fetched again after this time, so that a withdrawn key stops working.
const KEYS_FRESH: Duration = Duration::from_secs(300);
/// While the provider is unreachable, its keys are used up to this age.
const KEYS_AGE_MAX: Duration = Duration::from_secs(3600);
const REFETCH_PAUSE: Duration = Duration::from_secs(5);
const KEYS_MAX: usize = 100;
/// The most providers in the cache.
const ISSUERS_MAX: usize = 256;
/// Concurrent exchanges of codes and requests for claims. Anonymous clients can cause them.
const EXCHANGES_MAX: usize = 32;
/// The allowed difference between the clocks of the provider and the node, for the start of a token's validity.
const LEEWAY_S: u64 = 60;
/// In bytes, as in AWS STS.
const TOKEN_LENGTH_MAX: usize = 20_000;
const TAGS_CLAIM: &str = "https://aws.amazon.com/tags";

/// A token whose signature, issuer, audience and times are verified.
#[derive(Debug, Clone)]
pub struct WebToken {
    pub subject: String,
    /// The client id that the token is for.
    pub audience: String,
    pub claims: Value,
}

impl WebToken {
    /// The strings of a claim. A name with dots may also lead into nested objects.
    pub fn texts(&self, claim: &str) -> Vec<&str> {
        let nested = || claim.split('.').try_fold(&self.claims, |value, name| value.get(name));
        self.claims.get(claim).or_else(nested).map(texts).unwrap_or_default()
    }

    /// The session tags, in either of the two forms that AWS defines. `None` if a tag does not have exactly one value.
    ///
    /// Source: <https://docs.aws.amazon.com/IAM/latest/UserGuide/id_session-tags.html>
    pub fn session_tags(&self) -> Option<Vec<(&str, &str)>> {
        let nested = self.claims[TAGS_CLAIM]["principal_tags"].as_object().into_iter().flatten();
        let flat = self.claims.as_object().into_iter().flatten().filter_map(|(name, value)| {
            Some((name.strip_prefix(TAGS_CLAIM)?.strip_prefix("/principal_tags/")?, value))
        });
        let tags = nested.map(|(key, value)| (key.as_str(), value)).chain(flat);
        tags.map(|(key, value)| <[&str; 1]>::try_from(texts(value)).ok().map(|[value]| (key, value))).collect()
    }
}

fn texts(value: &Value) -> Vec<&str> {
    match value {
        Value::Array(values) => values.iter().filter_map(Value::as_str).collect(),
        value => value.as_str().into_iter().collect(),
    }
}

/// What a browser has received from a provider, and what it had sent there.
pub struct AuthorizationCode<'a> {
    pub code: &'a str,
    pub verifier: &'a str,
    pub redirect_uri: &'a str,
    pub nonce: &'a str,
}

/// The unverified claims of a token, to find its provider.
pub(crate) fn peek(token: &str) -> Result<Value, SignOnError> {
    let claims = (token.len() <= TOKEN_LENGTH_MAX).then(|| jsonwebtoken::dangerous::insecure_decode_claims(token).ok());
    claims.flatten().ok_or_else(|| invalid("it is no JSON Web Token"))
}

fn header(token: &str) -> Option<Value> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').next()?).ok()?).ok()
}

/// The first client of the provider that the claims name as their audience, or else as the party that they were issued
/// to. The access tokens of Keycloak name their client only in that way.
pub(crate) fn audience<'s>(settings: &'s ProviderSettings, claims: &Value) -> Option<&'s String> {
    let is_issuer = claims["iss"].as_str().is_some_and(|issuer| settings.is_issuer(issuer));
    let named = |claim: &str| settings.client_ids.iter().find(|id| texts(&claims[claim]).contains(&id.as_str()));
    named("aud").or_else(|| named("azp")).filter(|_| is_issuer)
}

/// Whether the claim `at_hash` of an ID token says that `access_token` was issued with it.
pub(crate) fn is_issued_with(claims: &Value, access_token: &str) -> bool {
    [&SHA256, &SHA384, &SHA512].into_iter().any(|algorithm| {
        let hash = digest(algorithm, access_token.as_bytes());
        claims["at_hash"] == URL_SAFE_NO_PAD.encode(&hash.as_ref()[..algorithm.output_len() / 2])
    })
}

pub(crate) fn invalid(reason: &str) -> SignOnError {
    SignOnError::Invalid(format!("the token is not accepted: {reason}"))
}

/// What a provider has published.
struct Published {
    discovery: Value,
    /// JSON Web Keys.
    keys: Vec<Value>,
    fetched: Instant,
}

struct Issuer {
    client: HttpClient,
    dependency: Dependency,
    published: Mutex<Option<Arc<Published>>>,
    /// Locked during a fetch. Has the end and the error of the last one.
    last_fetch: tokio::sync::Mutex<Option<(Instant, String)>>,
}

pub(crate) struct Issuers {
    roots: OnceCell<RootCertStore>,
    /// By the URL, followed by the thumbprints.
    known: Cache<Vec<String>, Arc<Issuer>, ISSUERS_MAX>,
    exchanges: Semaphore,
}

impl Issuers {
    pub fn new(roots: Option<RootCertStore>) -> Self {
        Self { roots: OnceCell::new_with(roots), known: Cache::default(), exchanges: Semaphore::new(EXCHANGES_MAX) }
    }

    pub async fn verify(
        &self,
        settings: &ProviderSettings,
        token: &str,
        now_unix_ms: u64,
    ) -> Result<WebToken, SignOnError> {
        let header = header(token).ok_or_else(|| invalid("its header is not understood"))?;
        if header.get("crit").is_some() {
            return Err(invalid("it has critical extensions"));
        }
        let signed_claims = |key: &Value| {
            if header["alg"] == "ES512" {
                return peek(token).ok().filter(|_| es512::is_signed_by(token, key));
            }
            let mut validation = Validation::new(header["alg"].as_str()?.parse().ok()?);
            // The library would use the system's clock. `checked` covers these claims.
            (validation.validate_exp, validation.validate_aud) = (false, false);
            let key = DecodingKey::from_jwk(&serde_json::from_value::<Jwk>(key.clone()).ok()?).ok()?;
            Some(jsonwebtoken::decode::<Value>(token, &key, &validation).ok()?.claims)
        };
        let verified = |published: &Published| {
            published
                .keys
                .iter()
                .filter(|key| header["kid"].is_null() || key["kid"] == header["kid"])
                .find_map(signed_claims)
        };
        let issuer = self.issuer(settings).await;
        let found = match verified(&*issuer.published(settings, KEYS_FRESH).await?) {
            None => verified(&*issuer.published(settings, REFETCH_PAUSE).await?), // the keys may be new
            found => found,
        };
        checked(settings, found.ok_or_else(|| invalid("no key of the provider has signed it"))?, now_unix_ms / 1000)
    }

    /// An address from the provider's discovery document.
    pub async fn endpoint(&self, settings: &ProviderSettings, name: &str) -> Result<String, SignOnError> {
        let published = self.issuer(settings).await.published(settings, KEYS_FRESH).await?;
        endpoint(&published.discovery, name).map_err(|reason| unreachable(settings, &reason))
    }

    /// Probes the provider now.
    pub async fn probe(&self, settings: &ProviderSettings) -> Result<(), SignOnError> {
        self.issuer(settings).await.probe(settings).await.map_err(|reason| unreachable(settings, &reason))
    }

    /// Whether this node has had a reason to call the provider.
    pub fn is_used(&self, settings: &ProviderSettings) -> bool {
        self.known.get(&place(settings)).is_some()
    }

    pub async fn watched(&self, settings: ProviderSettings) -> Watched {
        let issuer = self.issuer(&settings).await;
        issuer.dependency.probed_by(Arc::clone(&issuer), move |issuer: Arc<Issuer>| {
            let settings = settings.clone();
            async move { issuer.probe(&settings).await }
        })
    }

    async fn slot(&self, settings: &ProviderSettings) -> Result<SemaphorePermit<'_>, SignOnError> {
        let slot = tokio::time::timeout(DEADLINE, self.exchanges.acquire()).await.ok().and_then(Result::ok);
        slot.ok_or_else(|| unreachable(settings, "too many users are signing in"))
    }

    /// Returns the ID token, which is not verified yet, and the access token.
    pub async fn exchange(
        &self,
        settings: &ProviderSettings,
        client_id: &str,
        secret: Option<&str>,
        code: &AuthorizationCode<'_>,
    ) -> Result<(String, String), SignOnError> {
        let (_slot, issuer) = (self.slot(settings).await?, self.issuer(settings).await);
        let published = issuer.published(settings, KEYS_FRESH).await?;
        let methods = texts(&published.discovery["token_endpoint_auth_methods_supported"]);
        let needs_form = methods.contains(&"client_secret_post") && !methods.contains(&"client_secret_basic");
        let form = form_urlencoded::Serializer::new(String::new())
            .extend_pairs([("grant_type", "authorization_code"), ("client_id", client_id), ("code", code.code)])
            .extend_pairs([("code_verifier", code.verifier), ("redirect_uri", code.redirect_uri)])
            .extend_pairs(secret.filter(|_| needs_form).map(|secret| ("client_secret", secret)))
            .finish();
        let mut request = Request::post(self.endpoint(settings, "token_endpoint").await?);
        if let Some(secret) = secret.filter(|_| !needs_form) {
            // RFC 6749, section 2.3.1
            let parts = [client_id, secret].map(|text| percent_encoded(text.as_bytes(), false));
            request = request.header(AUTHORIZATION, format!("Basic {}", STANDARD.encode(parts.join(":"))));
        }
        let request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded").body(Bytes::from(form));
        let reply = issuer.json(request).await.map_err(|reason| unreachable(settings, &reason))?;
        let refusal = || SignOnError::Invalid(format!("the provider has refused the code: {}", reply["error"]));
        let text = |name: &str| reply[name].as_str().map(str::to_owned);
        Ok((text("id_token").ok_or_else(refusal)?, text("access_token").unwrap_or_default()))
    }

    /// Adds the claims of the userinfo endpoint that are missing in `token`, if the settings say so. `access_token`
    /// must be of the same sign-in: for another client, the provider may name other groups.
    pub async fn add_userinfo(
        &self,
        settings: &ProviderSettings,
        token: &mut WebToken,
        access_token: &str,
    ) -> Result<(), SignOnError> {
        if !settings.mapping.as_ref().is_some_and(|mapping| mapping.userinfo) {
            return Ok(());
        }
        let (_slot, issuer) = (self.slot(settings).await?, self.issuer(settings).await);
        let request = Request::get(self.endpoint(settings, "userinfo_endpoint").await?);
        let request = request.header(AUTHORIZATION, format!("Bearer {access_token}")).body(Bytes::new());
        let request = request.map_err(|_| invalid("its access token is not one line"))?;
        let response = issuer.call(request).await;
        let response = response.map_err(|error| unreachable(settings, &error.to_string()))?;
        if response.status().is_client_error() {
            return Err(invalid("the userinfo endpoint refuses it; send an access token as WebIdentityAccessToken"));
        }
        let found = serde_json::from_slice::<Value>(response.body()).ok().filter(|_| response.status().is_success());
        let Some(Value::Object(found)) = found.filter(|found| found["sub"] == token.subject) else {
            return Err(unreachable(settings, "its userinfo endpoint has not returned the user's claims as JSON"));
        };
        for (name, value) in found {
            if token.claims.get(&name).is_none() {
                token.claims[name] = value;
            }
        }
        Ok(())
    }

    async fn issuer(&self, settings: &ProviderSettings) -> Arc<Issuer> {
        let system = async || meridian_env::spawn_blocking(|| Authorities::System.load().ok()).await.ok().flatten();
        let roots = self.roots.get_or_init(async || system().await.unwrap_or_else(RootCertStore::empty)).await;
        self.known.get_or_make(&place(settings), || {
            let client = HttpClient::new(with_thumbprints(roots.clone(), &settings.thumbprints), None);
            let dependency = Dependency::new(DependencyKind::SignOn, format!("the identity provider {}", settings.url));
            Arc::new(Issuer { client, dependency, published: Mutex::default(), last_fetch: Default::default() })
        })
    }
}

fn place(settings: &ProviderSettings) -> Vec<String> {
    std::iter::once(&settings.url).chain(&settings.thumbprints).cloned().collect()
}

impl Issuer {
    /// Fetches the provider's documents. The cache would hide a failure for `KEYS_AGE_MAX`.
    async fn probe(&self, settings: &ProviderSettings) -> Result<(), String> {
        let published = self.fetch(settings).await?;
        if published.keys.is_empty() {
            return Err("it has published no public key for signatures".to_owned());
        }
        let mapping = settings.mapping.clone().unwrap_or_default();
        let of_console = mapping.console_client.iter().flat_map(|_| ["authorization_endpoint", "token_endpoint"]);
        let mut needed = of_console.chain(mapping.userinfo.then_some("userinfo_endpoint"));
        needed.try_for_each(|name| endpoint(&published.discovery, name).map(drop))
    }

    async fn call(&self, request: Request<Bytes>) -> Result<Response<Bytes>, SendError> {
        let fault = |sent: &Result<Response<Bytes>, SendError>| match sent {
            Ok(reply) => reply.status().is_server_error().then(|| format!("it responded with {}", reply.status())),
            Err(error) => Some(error.to_string()),
        };
        self.dependency.call(self.client.call(request, DEADLINE), fault).await
    }

    /// Fetches the documents if they are older than `age_max`.
    async fn published(&self, settings: &ProviderSettings, age_max: Duration) -> Result<Arc<Published>, SignOnError> {
        let within = |age| self.published.lock().clone().filter(|it| it.fetched.elapsed() < age);
        if let Some(published) = within(age_max) {
            return Ok(published);
        }
        let mut last = self.last_fetch.lock().await;
        if last.as_ref().is_none_or(|(ended, _)| ended.elapsed() >= REFETCH_PAUSE) {
            let fetched =
                self.fetch(settings).await.map(|published| *self.published.lock() = Some(Arc::new(published)));
            *last = Some((Instant::now(), fetched.err().unwrap_or_default()));
        }
        within(KEYS_AGE_MAX).ok_or_else(|| unreachable(settings, last.as_ref().map_or("", |(_, reason)| reason)))
    }

    async fn fetch(&self, settings: &ProviderSettings) -> Result<Published, String> {
        let url = format!("{}/.well-known/openid-configuration", settings.url.trim_end_matches('/'));
        let discovery = self.json(Request::get(url).body(Bytes::new())).await?;
        if !discovery["issuer"].as_str().is_some_and(|issuer| settings.is_issuer(issuer)) {
            return Err("its discovery document is missing, or names another issuer".to_owned());
        }
        let set = self.json(Request::get(endpoint(&discovery, "jwks_uri")?).body(Bytes::new())).await?;
        let keys = set["keys"].as_array().ok_or("it has published no keys")?.iter().take(KEYS_MAX);
        // With a published symmetric key, everyone could sign.
        let keys = keys.filter(|key| matches!(key["kty"].as_str(), Some("RSA" | "EC" | "OKP")) && key["use"] != "enc");
        let keys: Vec<Value> = keys.cloned().collect();
        Ok(Published { discovery, keys, fetched: Instant::now() })
    }

    async fn json(&self, request: http::Result<Request<Bytes>>) -> Result<Value, String> {
        let response = self.call(request.map_err(|error| error.to_string())?).await;
        let response = response.map_err(|error| error.to_string())?;
        serde_json::from_slice(response.body())
            .map_err(|_| format!("it has responded {} without JSON", response.status()))
    }
}

fn endpoint(discovery: &Value, name: &str) -> Result<String, String> {
    let url = discovery[name].as_str().filter(|url| is_protected(url));
    url.map(str::to_owned).ok_or_else(|| format!("it names no {name} with https"))
}

fn unreachable(settings: &ProviderSettings, reason: &str) -> SignOnError {
    SignOnError::Unreachable(format!("the identity provider {} can't be used: {reason}", settings.url))
}

/// Checks the claims of a token whose signature is verified.
fn checked(settings: &ProviderSettings, claims: Value, now_s: u64) -> Result<WebToken, SignOnError> {
    let audience = audience(settings, &claims).ok_or_else(|| invalid("it is for another client"))?.clone();
    let subject = claims["sub"].as_str().filter(|it| (1..=255).contains(&it.len()));
    let subject = subject.ok_or_else(|| invalid("it has no subject of at most 255 bytes"))?.to_owned();
    if claims["exp"].as_f64().ok_or_else(|| invalid("it never expires"))? <= now_s as f64 {
        return Err(SignOnError::Expired);
    }
    if claims.get("nbf").is_some_and(|start| start.as_f64().is_none_or(|start| start > (now_s + LEEWAY_S) as f64)) {
        return Err(invalid("it is not valid yet"));
    }
    if claims.get("events").is_some() {
        return Err(invalid("it reports an event, such as a logout"));
    }
    Ok(WebToken { subject, audience, claims })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_claim_that_limits_a_token_is_checked() {
        let settings =
            ProviderSettings { url: "https://a/".into(), client_ids: vec!["c".into()], ..Default::default() };
        let good =
            json!({ "iss": "https://a", "aud": ["x", "c"], "sub": "s", "exp": 1001, "r": { "roles": ["g", 1] } });
        let token = checked(&settings, good.clone(), 1000).unwrap();
        assert_eq!((token.audience.as_str(), token.texts("r.roles")), ("c", vec!["g"]));
        let wrong = json!([
            ["iss", "https://a/b"],
            ["iss", null],
            ["aud", "x"],
            ["aud", null],
            ["sub", ""],
            ["exp", 1000],
            ["exp", "2000"],
            ["exp", null],
            ["nbf", 1061],
            ["nbf", "0"],
            ["events", {}],
        ]);
        for change in wrong.as_array().unwrap() {
            let mut claims = good.clone();
            claims[change[0].as_str().unwrap()] = change[1].clone();
            assert!(checked(&settings, claims, 1000).is_err(), "{change}");
        }
    }
}
