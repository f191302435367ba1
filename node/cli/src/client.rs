//! Finds the nodes and the keys that a command uses.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, Uri};
use meridian_admin_client::AdminClient;
use meridian_authorities::{Authorities, client_config};
use meridian_boxed::boxed;
use meridian_env::SystemClock;
use meridian_s3_client::{Api, HttpClient, SendError, Signer};
use meridian_server::UsageError;
use meridian_server::setup::{ReadyDatacenter, ReadyFile, ReadyNode, read_ready};
use meridian_sigv4::{Credentials, PayloadClaim, PayloadHash, SecretKey};
use rustls::ClientConfig;

use crate::arguments::ConnectionArgs;
use crate::output::remark;

/// A machine that is down does not respond at all, not even with a refusal. So connecting needs a timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of a request outside the admin API.
const CALL_DEADLINE: Duration = Duration::from_secs(15);

const ACCESS_KEY_VARIABLE: &str = "MERIDIAN_ACCESS_KEY";
const SECRET_KEY_VARIABLE: &str = "MERIDIAN_SECRET_KEY";

/// A ready file (`ready.json`) lists the endpoints and the keys of a cluster. A client that uses it calls the first
/// node that responds. So an operator can still inspect the other datacenters when one is lost.
impl ConnectionArgs {
    /// Finds the endpoints and the keys. With `--endpoint`, the keys come from the environment or from the ready file.
    /// Without it, both the endpoints and the keys come from the ready file that `find_ready` selects.
    pub fn client(&self) -> Result<AdminClient> {
        self.client_among(|_, _, _| true)
    }

    /// Like `client`, but uses only the datacenter that contains `node`. It calls `node` itself only if no sibling
    /// responds, because a removed node may never learn of its removal.
    pub fn client_beside(&self, node: &str) -> Result<AdminClient> {
        self.client_ending_with(Some(node), |_, datacenter, _| datacenter.nodes.iter().any(|other| other.name == node))
    }

    /// Like `client`, but uses only the node `name`.
    pub fn client_of_node(&self, name: &str) -> Result<AdminClient> {
        self.client_among(|_, _, node| node.name == name)
    }

    /// Like `client`, but uses only the datacenter `name`.
    pub fn client_in(&self, name: &str) -> Result<AdminClient> {
        self.client_among(|_, datacenter, _| datacenter.name == name)
    }

    /// Like `client`, but avoids the datacenters in `names`, which may be lost.
    pub fn client_beyond(&self, names: &[String]) -> Result<AdminClient> {
        self.client_among(|_, datacenter, _| !names.contains(&datacenter.name))
    }

    /// Like `client`, but never falls back to another datacenter: with a ready file, only the nodes of the first
    /// datacenter are tried. Commands that name a node by its number need this, because the numbers are unique only
    /// within a datacenter.
    pub fn client_of_first(&self) -> Result<AdminClient> {
        self.client_among(|position, _, _| position == 0)
    }

    fn client_among(&self, is_used: impl Fn(usize, &ReadyDatacenter, &ReadyNode) -> bool) -> Result<AdminClient> {
        self.client_ending_with(None, is_used)
    }

    fn client_ending_with(
        &self,
        last: Option<&str>,
        is_used: impl Fn(usize, &ReadyDatacenter, &ReadyNode) -> bool,
    ) -> Result<AdminClient> {
        let without =
            |name: &str| UsageError(format!("--endpoint needs {name} in the environment, or a --ready-file with keys"));
        let (endpoints, access_key, secret_key, ca_pem) = match (&self.endpoint, &self.ready_file) {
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
                let mut nodes: Vec<&ReadyNode> = nodes.collect();
                nodes.sort_by_key(|node| Some(node.name.as_str()) == last);
                (nodes.iter().map(|node| node.rest.clone()).collect(), ready.access_key, ready.secret_key, ready.ca_pem)
            }
        };
        let first = endpoints.first().ok_or_else(|| UsageError("the ready file names no such node".to_owned()))?;
        let ca_pem = self.ca_file.as_deref().map(read_ca).transpose()?.or(ca_pem);
        let http = http_client(first, ca_pem.as_deref())?;
        if let Err(error) = first.parse::<Uri>() {
            bail!(invalid_endpoint(first, &error.into()));
        }
        Ok(AdminClient::probing(Api::new(endpoints, http, admin_signer(access_key, secret_key)), remark))
    }
}

/// The same endpoints with other keys.
pub fn with_keys(client: &AdminClient, access_key: String, secret_key: String) -> AdminClient {
    let (api, signer) = (client.api(), admin_signer(access_key, secret_key));
    AdminClient::probing(Api::new(api.endpoints().to_vec(), api.http().clone(), signer), remark)
}

/// Sends a signed request to the S3 gateway through the REST port. `path` begins with the bucket.
/// Returns the status and the body.
#[boxed]
pub async fn s3(
    client: &AdminClient,
    method: Method,
    path: &str,
    headers: &[(&str, &str)],
    body: Bytes,
) -> Result<(StatusCode, String)> {
    let api = client.chosen().await?;
    let endpoint = api.endpoint();
    let mut request = Request::builder().method(method).uri(format!("{endpoint}{path}"));
    // Set the length explicitly, because hyper would omit it for an empty body.
    request = request.header("content-length", body.len());
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let signer = Signer::for_s3(api.signer().credentials().clone(), Arc::new(SystemClock::new()));
    let mut request = signer.sign(request, &PayloadClaim::Hash(PayloadHash::of(&body)), body)?;
    *request.uri_mut() = format!("{endpoint}/ui/s3{path}").parse()?;
    let response = call(api.http(), request, CALL_DEADLINE, endpoint, "cluster").await?;
    Ok((response.status(), String::from_utf8_lossy(response.body()).into_owned()))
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
        failed => {
            let other = if endpoint.starts_with("https:") { "without" } else { "with" };
            anyhow::Error::from(failed)
                .context(format!("reach {endpoint}; is the {server} running? Does it serve {other} TLS?"))
        }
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
    if !endpoint.contains("://") {
        bail!(UsageError(format!("--endpoint {endpoint:?}: write http://HOST:PORT or https://HOST:PORT")));
    }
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

/// Whether an endpoint is one of the cluster's nodes.
fn names(ready: &ReadyFile, endpoint: &str) -> bool {
    let mut nodes = ready.datacenters.iter().flat_map(|datacenter| &datacenter.nodes);
    nodes.any(|node| node.rest == endpoint.trim_end_matches('/'))
}

/// Where the Debian package keeps the configuration of its cluster. Only root and the service's user can read this
/// file.
const PACKAGE_READY_FILE: &str = "/etc/meridian/ready.json";

/// Reads the ready file at `named`. If `named` is `None`, reads the first that exists of these: that of the server in
/// `MERIDIAN_DATA`, that of the default development cluster, and that of the Debian package.
pub fn find_ready(named: Option<&Path>) -> Result<ReadyFile> {
    read_ready(&ready_path(named)?)
}

/// The path of the file that `find_ready` reads.
///
/// # Errors
/// `UsageError` if no file is named, and none of the default files exists.
pub fn ready_path(named: Option<&Path>) -> Result<PathBuf> {
    let of_server = server_directory().map(|data| data.join("ready.json"));
    first_ready_path(
        named,
        of_server.into_iter().chain([development_directory().join("ready.json"), PACKAGE_READY_FILE.into()]),
    )
}

/// The cluster directory for new nodes: `named`, or else that of the ready file, or else the current directory.
pub fn cluster_directory(named: Option<&Path>, connection: &ConnectionArgs) -> PathBuf {
    let beside = connection.ready_file.as_deref().and_then(Path::parent);
    let of_server = server_directory().filter(|it| it.join("ready.json").exists());
    named.or(beside).map(Path::to_owned).or(of_server).unwrap_or_else(|| PathBuf::from("."))
}

/// The directory in `MERIDIAN_DATA`. Of several, it is one that has the configuration.
fn server_directory() -> Option<PathBuf> {
    let all = crate::directories::expand(&[std::env::var_os("MERIDIAN_DATA")?.into()]).ok()?;
    all.into_iter().min_by_key(|directory| std::fs::read(directory.join("ready.json")).is_err())
}

/// The default directory of `meridian dev`.
pub fn development_directory() -> PathBuf {
    let base = std::env::var_os("XDG_DATA_HOME").map(PathBuf::from).unwrap_or_else(|| {
        std::env::var_os("HOME").map_or_else(|| PathBuf::from("."), |home| Path::new(&home).join(".local/share"))
    });
    base.join("meridian/dev")
}

fn first_ready_path(named: Option<&Path>, defaults: impl IntoIterator<Item = PathBuf>) -> Result<PathBuf> {
    let advice = "no cluster is given: set --ready-file or MERIDIAN_READY_FILE to its ready.json, or --endpoint with \
                  MERIDIAN_ACCESS_KEY and MERIDIAN_SECRET_KEY";
    let defaults: Vec<PathBuf> = defaults.into_iter().collect();
    let found = named.map(Path::to_owned).or_else(|| defaults.iter().find(|path| path.exists()).cloned());
    let tried = || defaults.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(", ");
    found.ok_or_else(|| UsageError(format!("{advice} (there is none of {})", tried())).into())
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
    fn the_client_of_the_first_datacenter_uses_only_its_nodes() {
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
        assert_eq!(connection.client().unwrap().api().endpoints().len(), 4);
        let first = connection.client_of_first().unwrap();
        assert_eq!(first.api().endpoints(), ["http://127.0.0.1:1", "http://127.0.0.1:2"]);
    }
}
