//! The HTTP client of the command line. It uses plain HTTP, or TLS with the CA certificate from `--ca-file` or from the
//! ready file. The ready file, `ready.json`, lists the addresses and keys of a cluster.
//!
//! Invariant: only the given CAs are trusted, not the system's trust store.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use http_body_util::Full;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use meridian_server::UsageError;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};

/// A machine that is down does not respond at all, not even with a refusal. So connecting needs a timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub type HttpClient = Client<HttpsConnector<HttpConnector>, Full<Bytes>>;

/// A client that trusts the CA certificates in `ca_pem`. Plain HTTP needs no CA certificate.
///
/// # Errors
/// The errors of `tls_config`.
pub fn http_client(endpoint: &str, ca_pem: Option<&str>) -> Result<HttpClient> {
    let config = tls_config(endpoint, ca_pem)?;
    let mut tcp = HttpConnector::new();
    // Accept `https` URLs too, because the TLS connector wraps this TCP connector.
    tcp.enforce_http(false);
    // Headers and body are written separately, so Nagle's algorithm would delay the body.
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    let connector = HttpsConnectorBuilder::new().with_tls_config(config).https_or_http().enable_http1();
    let connector = connector.wrap_connector(tcp);
    Ok(Client::builder(TokioExecutor::new()).build(connector))
}

/// The TLS configuration for a client of `endpoint`. It trusts the CA certificates in `ca_pem`.
///
/// # Errors
/// `UsageError` if the endpoint uses `https` and `ca_pem` is missing or contains no certificate.
pub fn tls_config(endpoint: &str, ca_pem: Option<&str>) -> Result<ClientConfig> {
    let mut roots = RootCertStore::empty();
    if let Some(pem) = ca_pem {
        for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
            let certificate = certificate.map_err(|_| UsageError("the CA's certificate is not in PEM form".into()))?;
            roots.add(certificate).context("load the CA's certificate")?;
        }
    }
    if roots.is_empty() && endpoint.starts_with("https:") {
        let advice =
            "the certificate can't be verified without a CA; give --ca-file, or a --ready-file that contains the CA";
        return Err(UsageError(format!("{endpoint}: {advice}")).into());
    }
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .context("choose versions of TLS")?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(config)
}

/// Reads the file that `--ca-file` specifies.
///
/// # Errors
/// When it can't be read.
pub fn read_ca(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))
}
