//! The admin client of the command line: one signed HTTP call to a REST endpoint.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::select_ok;
use futures::stream::FuturesOrdered;
use http::{Method, Request, Response, StatusCode};
use meridian_admin_api::{ErrorBody, SealedReport};
use meridian_authorities::{Authorities, client_config};
use meridian_boxed::boxed;
use meridian_env::SystemClock;
use meridian_s3_client::{Api, HttpClient, InvalidRequest, SendError, Signer};
use meridian_server::UsageError;
use meridian_server::setup::{ReadyDatacenter, ReadyFile, ReadyNode, read_ready};
use meridian_sigv4::{Credentials, PayloadClaim, PayloadHash, Purpose, SecretKey};
use rustls::ClientConfig;
use serde::de::DeserializeOwned;

use crate::arguments::ConnectionArgs;
use crate::output::remark;

/// A machine that is down does not respond at all, not even with a refusal. So connecting needs a timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of an ordinary call. If the server has to wait for something, the caller passes its own timeout.
pub const CALL_DEADLINE: Duration = Duration::from_secs(15);
/// How long a node may take to respond to the liveness check before a later endpoint is preferred. The check is made
/// only if there are several endpoints.
const ALIVE_DEADLINE: Duration = Duration::from_secs(2);

const ACCESS_KEY_VARIABLE: &str = "MERIDIAN_ACCESS_KEY";
const SECRET_KEY_VARIABLE: &str = "MERIDIAN_SECRET_KEY";

/// Calls the REST port of one node. A ready file (`ready.json`) lists the endpoints and the keys of a cluster. If the
/// client uses such a file, it calls the first node that responds. So an operator can still inspect the other
/// datacenters when one is lost.
pub struct AdminClient {
    /// The REST addresses, in the order in which they are tried. There is at least one.
    endpoints: Vec<String>,
    /// Whether the warning about using an endpoint other than the first has been logged.
    fallback_logged: AtomicBool,
    signer: Signer,
    http: HttpClient,
}

impl AdminClient {
    /// Finds the endpoints and the keys. With `--endpoint`, the keys come from the environment or from the ready file.
    /// Without it, both the endpoints and the keys come from the ready file that `find_ready` selects.
    pub fn connect(connection: &ConnectionArgs) -> Result<Self> {
        Self::connect_among(connection, |_, _, _| true)
    }

    /// Like `connect`, but uses only the datacenter that contains `node`. It calls `node` itself only if that has no
    /// siblings, because a removed node may never learn of its removal.
    pub fn connect_beside(connection: &ConnectionArgs, node: &str) -> Result<Self> {
        Self::connect_among(connection, |_, datacenter, called| {
            let is_beside = called.name != node || datacenter.nodes.len() == 1;
            is_beside && datacenter.nodes.iter().any(|other| other.name == node)
        })
    }

    /// Like `connect`, but uses only the node `name`.
    pub fn connect_to_node(connection: &ConnectionArgs, name: &str) -> Result<Self> {
        Self::connect_among(connection, |_, _, node| node.name == name)
    }

    /// Like `connect`, but uses only the datacenter `name`.
    pub fn connect_to(connection: &ConnectionArgs, name: &str) -> Result<Self> {
        Self::connect_among(connection, |_, datacenter, _| datacenter.name == name)
    }

    /// Like `connect`, but avoids the datacenters in `names`, which may be lost.
    pub fn connect_beyond(connection: &ConnectionArgs, names: &[String]) -> Result<Self> {
        Self::connect_among(connection, |_, datacenter, _| !names.contains(&datacenter.name))
    }

    /// Like `connect`, but never falls back to another datacenter: with a ready file, only the nodes of the first
    /// datacenter are tried. Commands that name a node by its number need this, because the numbers are unique only
    /// within a datacenter.
    pub fn connect_to_first(connection: &ConnectionArgs) -> Result<Self> {
        Self::connect_among(connection, |position, _, _| position == 0)
    }

    fn connect_among(
        connection: &ConnectionArgs,
        is_used: impl Fn(usize, &ReadyDatacenter, &ReadyNode) -> bool,
    ) -> Result<Self> {
        let without =
            |name: &str| UsageError(format!("--endpoint needs {name} in the environment, or a --ready-file with keys"));
        let (endpoints, access_key, secret_key, ca_pem) = match (&connection.endpoint, &connection.ready_file) {
            (Some(endpoint), ready_file) if std::env::var_os(ACCESS_KEY_VARIABLE).is_none() => {
                let ready = match ready_file {
                    Some(path) => read_ready(path)?,
                    None => {
                        let default = find_ready(None).ok().filter(|ready| names(ready, endpoint));
                        default.ok_or_else(|| without(ACCESS_KEY_VARIABLE))?
                    }
                };
                (vec![endpoint.clone()], ready.access_key, ready.secret_key, ready.ca_pem)
            }
            (Some(endpoint), _) => {
                let key = |name: &str| std::env::var(name).map_err(|_| without(name));
                (vec![endpoint.clone()], key(ACCESS_KEY_VARIABLE)?, key(SECRET_KEY_VARIABLE)?, None)
            }
            (None, ready_file) => {
                let ready = find_ready(ready_file.as_deref())?;
                let datacenters = ready.datacenters.iter().enumerate();
                let nodes =
                    datacenters.flat_map(|(position, dc)| dc.nodes.iter().map(move |node| (position, dc, node)));
                let nodes = nodes.filter(|(position, dc, node)| is_used(*position, dc, node)).map(|(_, _, node)| node);
                (nodes.map(|node| node.rest.clone()).collect(), ready.access_key, ready.secret_key, ready.ca_pem)
            }
        };
        let first = endpoints.first().ok_or_else(|| UsageError("the ready file names no such node".to_owned()))?;
        let ca_pem = connection.ca_file.as_deref().map(read_ca).transpose()?.or(ca_pem);
        let http = http_client(first, ca_pem.as_deref())?;
        let signer = admin_signer(access_key, secret_key);
        let endpoints = endpoints.iter().map(|endpoint| endpoint.trim_end_matches('/').to_owned()).collect();
        Ok(Self { endpoints, fallback_logged: AtomicBool::new(false), signer, http })
    }

    /// The same endpoints and keys, for the crates under `node/clients`.
    pub fn api(&self) -> Api {
        Api::new(self.endpoints.clone(), self.http.clone(), self.signer.clone())
    }

    /// Returns the first endpoint that is alive. If there is only one endpoint, it is returned without a check.
    ///
    /// # Errors
    /// If there are several and none responds within `CALL_DEADLINE`.
    async fn endpoint(&self) -> Result<&str> {
        let first = &self.endpoints[0];
        if self.endpoints.len() == 1 {
            return Ok(first);
        }
        let Some(endpoint) = first_alive(&self.endpoints, |endpoint| self.is_alive(endpoint)).await else {
            bail!("no node responds at {}; is the cluster running?", self.endpoints.join(", "))
        };
        if endpoint != first && !self.fallback_logged.swap(true, Ordering::Relaxed) {
            remark(format!("{first} does not respond; using {endpoint}"));
        }
        Ok(endpoint)
    }

    async fn is_alive(&self, endpoint: &str) -> bool {
        self.text(format!("{endpoint}/healthz"), CALL_DEADLINE).await.is_some()
    }

    /// The body of the response to an unsigned GET, if its status is 200.
    async fn text(&self, uri: String, deadline: Duration) -> Option<String> {
        self.text_of(Request::get(uri).body(Bytes::new()).ok()?, deadline).await
    }

    async fn text_of(&self, request: Request<Bytes>, deadline: Duration) -> Option<String> {
        let response = self.http.call(request, deadline).await.ok()?;
        (response.status() == StatusCode::OK).then(|| String::from_utf8_lossy(response.body()).into_owned())
    }

    /// Sends a GET to all endpoints, and returns each endpoint with its response body. The body is `None`
    /// unless the endpoint responds with 200 in time.
    pub async fn texts(&self, path: &str) -> Vec<(String, Option<String>)> {
        let requests = self.endpoints.iter().map(|endpoint| async move {
            let (request, payload) = (Request::get(format!("{endpoint}{path}")), PayloadHash::of(b""));
            let text = match self.signer.sign(request, &PayloadClaim::Hash(payload), Bytes::new()) {
                Ok(request) => self.text_of(request, ALIVE_DEADLINE).await,
                Err(_) => None,
            };
            (endpoint.clone(), text)
        });
        futures::future::join_all(requests).await
    }

    /// A signed GET of `path`, decoded from JSON.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.call(Method::GET, path, Bytes::new(), CALL_DEADLINE).await
    }

    /// Like `get`, but with the given deadline. Use it if the server waits for other nodes before it responds.
    pub async fn get_within<T: DeserializeOwned>(&self, path: &str, deadline: Duration) -> Result<T> {
        self.call(Method::GET, path, Bytes::new(), deadline).await
    }

    /// Signs with other keys from now on.
    pub fn use_keys(&mut self, access_key: String, secret_key: String) {
        self.signer = admin_signer(access_key, secret_key);
    }

    /// Like `post`, for a response that contains secrets. The server seals (encrypts) the response under the secret key
    /// that signs the request. `context` must be the context string that the server used for sealing.
    pub async fn post_sealed<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl serde::Serialize,
        context: &str,
        deadline: Duration,
    ) -> Result<T> {
        let SealedReport { sealed } = self.post(path, body, deadline).await?;
        let sealed = hex::decode(sealed).context("read a sealed response")?;
        let opened = self.signer.credentials().secret_key.sealer().open(Purpose::Response, context, &sealed);
        Ok(serde_json::from_slice(&opened.context("open a sealed response")?)?)
    }

    /// A signed POST of a JSON body.
    pub async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl serde::Serialize,
        deadline: Duration,
    ) -> Result<T> {
        self.call(Method::POST, path, serde_json::to_vec(body)?.into(), deadline).await
    }

    /// A signed PUT of a JSON body.
    pub async fn put<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl serde::Serialize,
        deadline: Duration,
    ) -> Result<T> {
        self.call(Method::PUT, path, serde_json::to_vec(body)?.into(), deadline).await
    }

    /// A signed call with a JSON body or an empty one.
    pub async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&impl serde::Serialize>,
    ) -> Result<T> {
        let body = body.map_or_else(|| Ok(Bytes::new()), |body| serde_json::to_vec(body).map(Bytes::from))?;
        self.call(method, path, body, CALL_DEADLINE).await
    }

    /// Sends a signed request to the S3 gateway through the REST port. `path` begins with the bucket.
    /// Returns the status and the body.
    #[boxed]
    pub async fn s3(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<(StatusCode, String)> {
        let endpoint = self.endpoint().await?;
        let mut request = Request::builder().method(method).uri(format!("{endpoint}{path}"));
        // Set the length explicitly, because hyper would omit it for an empty body.
        request = request.header("content-length", body.len());
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let signer = Signer::for_s3(self.signer.credentials().clone(), Arc::new(SystemClock::new()));
        let mut request = signer.sign(request, &PayloadClaim::Hash(PayloadHash::of(&body)), body)?;
        *request.uri_mut() = format!("{endpoint}/ui/s3{path}").parse()?;
        let response = call(&self.http, request, CALL_DEADLINE, endpoint, "cluster").await?;
        Ok((response.status(), String::from_utf8_lossy(response.body()).into_owned()))
    }

    async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
        deadline: Duration,
    ) -> Result<T> {
        let (uri, body) = self.exchange(method, path, body, deadline).await?;
        serde_json::from_slice(&body).with_context(|| format!("read the response of {uri}"))
    }

    /// Returns the address that was called, and the body of a successful response.
    #[boxed]
    async fn exchange(&self, method: Method, path: &str, body: Bytes, deadline: Duration) -> Result<(String, Bytes)> {
        let endpoint = self.endpoint().await?;
        let uri = format!("{endpoint}{path}");
        let request = Request::builder().method(method).uri(&uri).header("content-type", "application/json");
        let request = self.signer.sign(request, &PayloadClaim::Hash(PayloadHash::of(&body)), body);
        let request = request.map_err(|error| match error {
            InvalidRequest::Http(error) => invalid_endpoint(endpoint, &error).into(),
            other => anyhow::Error::from(other),
        })?;
        let response = call(&self.http, request, deadline, endpoint, "cluster").await?;
        let (status, body) = (response.status(), response.into_body());
        match status {
            StatusCode::OK => Ok((uri, body)),
            StatusCode::BAD_REQUEST => bail!(UsageError(error_text(status, &body))),
            _ => bail!("{}", error_text(status, &body)),
        }
    }
}

/// Requests `/readyz` from an endpoint. Returns the status, and the reason if the node is not ready. The request needs
/// no keys.
///
/// # Errors
/// If the endpoint does not respond within `CALL_DEADLINE`.
pub async fn get_ready(endpoint: &str, ca_pem: Option<&str>) -> Result<(StatusCode, serde_json::Value)> {
    let uri = format!("{}/readyz", endpoint.trim_end_matches('/'));
    let http = http_client(endpoint, ca_pem)?;
    let request = Request::get(uri).body(Bytes::new()).map_err(|error| invalid_endpoint(endpoint, &error))?;
    let response = call(&http, request, CALL_DEADLINE, endpoint, "node").await?;
    Ok((response.status(), serde_json::from_slice(response.body()).unwrap_or_default()))
}

/// Sends a request to `endpoint`. `server` says in an error what should be running there.
async fn call(
    http: &HttpClient,
    request: Request<Bytes>,
    deadline: Duration,
    endpoint: &str,
    server: &str,
) -> Result<Response<Bytes>> {
    let uri = request.uri().clone();
    http.call(request, deadline).await.map_err(|error| match error {
        SendError::Timeout(_) => anyhow::anyhow!("{uri} did not respond within {} s", deadline.as_secs()),
        failed => anyhow::Error::from(failed).context(format!("reach {endpoint}; is the {server} running?")),
    })
}

fn invalid_endpoint(endpoint: &str, error: &http::Error) -> UsageError {
    UsageError(format!("--endpoint {endpoint:?}: {error}; write http://HOST:PORT"))
}

fn admin_signer(access_key: String, secret_key: String) -> Signer {
    Signer::for_admin(Credentials { access_key, secret_key: SecretKey::new(secret_key) }, Arc::new(SystemClock::new()))
}

/// A client for `endpoint`, with the errors of `tls_config`.
pub fn http_client(endpoint: &str, ca_pem: Option<&str>) -> Result<HttpClient> {
    Ok(HttpClient::new(tls_config(endpoint, ca_pem)?, Some(CONNECT_TIMEOUT)))
}

/// The TLS configuration for a client of `endpoint`. It trusts only the CAs in `ca_pem`, and not those of the system.
///
/// # Errors
/// `UsageError` if the endpoint uses `https` and `ca_pem` is missing or contains no certificate.
pub fn tls_config(endpoint: &str, ca_pem: Option<&str>) -> Result<ClientConfig> {
    let roots = ca_pem.and_then(|pem| Authorities::Pem(pem).load().ok());
    if roots.is_none() && endpoint.starts_with("https:") {
        let advice =
            "the certificate can't be verified without a CA; give --ca-file, or a --ready-file that contains the CA";
        bail!(UsageError(format!("{endpoint}: {advice}")));
    }
    Ok(client_config(roots))
}

/// Reads the file that `--ca-file` specifies.
pub fn read_ca(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))
}

fn error_text(status: StatusCode, body: &[u8]) -> String {
    serde_json::from_slice::<ErrorBody>(body)
        .map(|body| body.error)
        .unwrap_or_else(|_| format!("the endpoint responded {status}; is it the REST port of a node?"))
}

/// Whether an endpoint is one of the cluster's nodes.
fn names(ready: &ReadyFile, endpoint: &str) -> bool {
    let mut nodes = ready.datacenters.iter().flat_map(|datacenter| &datacenter.nodes);
    nodes.any(|node| node.rest == endpoint.trim_end_matches('/'))
}

/// Where the Debian package keeps the configuration of its cluster. Only root and the service's user can read this
/// file.
const PACKAGE_READY_FILE: &str = "/etc/meridian/ready.json";

/// Reads the ready file at `named`. If `named` is `None`, reads the ready file of the default development cluster. If
/// that file does not exist, reads the ready file of the Debian package.
pub fn find_ready(named: Option<&Path>) -> Result<ReadyFile> {
    read_ready(&ready_path(named)?)
}

/// The path of the file that `find_ready` reads.
///
/// # Errors
/// `UsageError` if no file is named, and none of the default files exists.
pub fn ready_path(named: Option<&Path>) -> Result<PathBuf> {
    first_ready_path(named, [development_directory().join("ready.json"), PACKAGE_READY_FILE.into()])
}

/// The default directory of `meridian dev`.
pub fn development_directory() -> PathBuf {
    let base = std::env::var_os("XDG_DATA_HOME").map(PathBuf::from).unwrap_or_else(|| {
        std::env::var_os("HOME").map_or_else(|| PathBuf::from("."), |home| Path::new(&home).join(".local/share"))
    });
    base.join("meridian/dev")
}

fn first_ready_path(named: Option<&Path>, defaults: [PathBuf; 2]) -> Result<PathBuf> {
    let advice = "no cluster is given: set --ready-file or MERIDIAN_READY_FILE to its ready.json, or --endpoint with \
                  MERIDIAN_ACCESS_KEY and MERIDIAN_SECRET_KEY";
    let found = named.map(Path::to_owned).or_else(|| defaults.into_iter().find(|path| path.exists()));
    found.ok_or_else(|| UsageError(advice.to_owned()).into())
}

/// Returns the earliest endpoint of the list that responds within `ALIVE_DEADLINE`. If all are slower, as they are on a
/// busy machine or behind a long link, returns the one that responds first within `CALL_DEADLINE`.
async fn first_alive<'a, Check: Future<Output = bool>>(
    endpoints: &'a [String],
    is_alive: impl Fn(&'a str) -> Check,
) -> Option<&'a str> {
    let is_alive = &is_alive;
    let check = |endpoint: &'a str, deadline| async move {
        let response = tokio::time::timeout(deadline, is_alive(endpoint)).await;
        response.is_ok_and(|is_alive| is_alive).then_some(endpoint).ok_or(())
    };
    let mut quick: FuturesOrdered<_> = endpoints.iter().map(|endpoint| check(endpoint, ALIVE_DEADLINE)).collect();
    while let Some(response) = quick.next().await {
        if let Ok(endpoint) = response {
            return Some(endpoint);
        }
    }
    let slow = endpoints.iter().map(|endpoint| Box::pin(check(endpoint, CALL_DEADLINE)));
    select_ok(slow).await.ok().map(|(endpoint, _)| endpoint)
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::json;

    use super::*;
    use crate::arguments::Cli;

    #[test]
    fn without_a_development_cluster_the_ready_file_of_the_package_is_used() {
        let directory = tempfile::tempdir().unwrap();
        let defaults = ["development.json", "package.json"].map(|name| directory.path().join(name));
        assert!(first_ready_path(None, defaults.clone()).is_err());
        std::fs::write(&defaults[1], "").unwrap();
        assert_eq!(first_ready_path(None, defaults.clone()).unwrap(), defaults[1]);
        assert_eq!(first_ready_path(Some(Path::new("named")), defaults).unwrap(), Path::new("named"));
    }

    #[test]
    fn connect_to_first_uses_only_the_nodes_of_the_first_datacenter() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("ready.json");
        let datacenter = |name: &str, ports: [u16; 2]| {
            let url = |port| format!("http://127.0.0.1:{port}");
            let nodes = ports.map(|port| json!({ "name": name, "s3": url(port), "rest": url(port) }));
            json!({ "name": name, "region": name, "s3": url(ports[0]), "rest": url(ports[0]), "nodes": nodes })
        };
        let datacenters = [datacenter("dc-a", [1, 2]), datacenter("dc-b", [3, 4])];
        let ready = json!({ "datacenters": datacenters, "access_key": "a", "secret_key": "s" });
        std::fs::write(&path, ready.to_string()).unwrap();
        let line = ["meridian", "--ready-file", path.to_str().unwrap(), "status"];
        let connection = Cli::parse_from(line).connection;
        assert_eq!(AdminClient::connect(&connection).unwrap().endpoints.len(), 4);
        let first = AdminClient::connect_to_first(&connection).unwrap().endpoints;
        assert_eq!(first, ["http://127.0.0.1:1", "http://127.0.0.1:2"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_node_is_used_if_no_other_responds_sooner() {
        let chosen = async |seconds: [&str; 3]| {
            let endpoints = seconds.map(str::to_owned);
            let is_alive = |endpoint: &str| {
                let response = tokio::time::sleep(Duration::from_secs(endpoint.parse().unwrap()));
                async {
                    response.await;
                    true
                }
            };
            first_alive(&endpoints, is_alive).await.map(str::to_owned)
        };
        assert_eq!(chosen(["1", "0", "0"]).await.as_deref(), Some("1"));
        assert_eq!(chosen(["9", "1", "0"]).await.as_deref(), Some("1"));
        assert_eq!(chosen(["60", "9", "5"]).await.as_deref(), Some("5"));
        assert_eq!(chosen(["60", "60", "60"]).await, None);
    }
}
