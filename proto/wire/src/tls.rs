//! The identity of a node and the mutual TLS based on it, for gRPC (HTTP/2) and for the bulk port (HTTP/1.1), over
//! which nodes exchange the bytes of objects.
//!
//! Each side presents a certificate that was issued by the cluster's own certificate authority (CA), and refuses a peer
//! without such a certificate. The CA may also have issued certificates for other purposes, such as for the client
//! ports. So a server also requires that the certificate names a member of the cluster. A client requires that the
//! server's certificate names the intended node, `NODE.DC.meridian`. The address that the client dials is not checked,
//! because it may belong to a proxy or be changed by network address translation. This module does not issue
//! certificates; `meridian init` does.
//!
//! Invariants: aws-lc-rs is the only crypto provider; every server configuration requires a client certificate, and the
//! configuration of the bulk port also checks that this certificate names a member; a private key is never printed; a
//! key file that other users can read is refused.

use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use meridian_types::{DatacenterName, NodeName};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::sync::watch;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::caller::Members;
use crate::member_verifier::MemberVerifier;
use crate::pipe::Pipe;
use crate::revocation::{Revocation, issued_unix_ms};
use crate::trusted_stream::{TrustedStream, chain_of};

/// The CA certificate in a node's directory. The file holds several certificates while the CA is being replaced.
pub const CA_FILE: &str = "ca.pem";
/// The node's certificate. Its names include `NODE.DC.meridian`. The node uses it both as a server and as a client.
pub const CERTIFICATE_FILE: &str = "node.pem";
/// The node's private key; only its owner may read it.
pub const KEY_FILE: &str = "node.key";

/// The only protocol of the bulk port.
pub const BULK_ALPN: &[u8] = b"http/1.1";
const GRPC_ALPN: &[u8] = b"h2";
/// The time limit for a peer to finish its handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why an identity can't be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("read {path}: {source}")]
    Read { path: PathBuf, source: io::Error },
    #[error("{path} has mode {mode:04o}: others can read this private key; chmod 600 it")]
    KeyExposed { path: PathBuf, mode: u32 },
    #[error("{what} is not PEM: {reason}")]
    Pem { what: &'static str, reason: String },
    #[error("{what} holds no certificate")]
    Empty { what: &'static str },
    #[error("the identity is not usable: {0}")]
    Rustls(#[from] rustls::Error),
    #[error("the authority's certificate is not usable: {0}")]
    Verifier(#[from] rustls::server::VerifierBuilderError),
}

/// The name in a node's certificate: `NODE.DC.meridian`.
pub fn server_name(node: &NodeName, datacenter: &DatacenterName) -> String {
    format!("{node}.{datacenter}.meridian")
}

/// Makes aws-lc-rs the default crypto provider of the process; call it first in `main`. Calling it again is harmless.
pub fn install_provider() {
    // Ignore the error, which only means that an earlier call has installed a provider.
    let _ = aws_lc_rs::default_provider().install_default();
}

/// A node's certificate and key, and the authority that it trusts. All clones share this state. After `replace`, new
/// connections use the new certificate, key and authority. An open connection continues as long as the certificate of
/// its peer is trusted.
#[derive(Clone)]
pub struct Identity(Arc<Shared>);

struct Shared {
    loaded: RwLock<Arc<Loaded>>,
    revocations: RwLock<Vec<Revocation>>,
    /// Notifies the open connections after `loaded` or `revocations` has changed.
    changes: watch::Sender<()>,
}

struct Loaded {
    /// Increases with each `replace`.
    version: u64,
    ca_pem: String,
    certificate_pem: String,
    key_pem: String,
    /// Verifies that a trusted CA has signed a certificate.
    verifier: Arc<dyn ClientCertVerifier>,
    bulk_client: Arc<ClientConfig>,
    grpc_client: Arc<ClientConfig>,
    grpc_server: Arc<ServerConfig>,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Identity(..)") // holds a private key: never log it
    }
}

impl Identity {
    /// Reads `ca.pem`, `node.pem` and `node.key` of a node's directory.
    ///
    /// # Errors
    /// `Read` if a file can't be read. `KeyExposed` if the group or other users may read the key file. Otherwise the
    /// errors of `from_pem`.
    pub fn load(directory: &Path) -> Result<Self, IdentityError> {
        let read = |file: &str| {
            let path = directory.join(file);
            fs::read_to_string(&path).map_err(|source| IdentityError::Read { path, source })
        };
        check_key_mode(&directory.join(KEY_FILE))?;
        Self::from_pem(&read(CA_FILE)?, &read(CERTIFICATE_FILE)?, &read(KEY_FILE)?)
    }

    /// Creates an identity from PEM texts. Checks that they parse and that the key belongs to the certificate.
    ///
    /// # Errors
    /// `Pem`, `Empty`, or rustls's own reason.
    pub fn from_pem(ca_pem: &str, certificate_pem: &str, key_pem: &str) -> Result<Self, IdentityError> {
        install_provider();
        let client = |protocol| client(protocol, authority(ca_pem)?, chain(certificate_pem)?, key(key_pem)?);
        let verifier = client_verifier(ca_pem)?;
        let grpc_server = server(GRPC_ALPN, Arc::clone(&verifier), chain(certificate_pem)?, key(key_pem)?)?;
        let loaded = RwLock::new(Arc::new(Loaded {
            version: 1,
            ca_pem: ca_pem.to_owned(),
            certificate_pem: certificate_pem.to_owned(),
            key_pem: key_pem.to_owned(),
            verifier,
            bulk_client: Arc::new(client(BULK_ALPN)?),
            grpc_client: Arc::new(client(GRPC_ALPN)?),
            grpc_server: Arc::new(grpc_server),
        }));
        Ok(Self(Arc::new(Shared { loaded, revocations: RwLock::default(), changes: watch::Sender::new(()) })))
    }

    /// Replaces the identity of all clones by `new`. The revocations stay.
    pub fn replace(&self, new: &Identity) {
        let Loaded { ca_pem, certificate_pem, key_pem, verifier, bulk_client, grpc_client, grpc_server, .. } =
            &*new.loaded();
        let mut loaded = self.0.loaded.write().unwrap_or_else(PoisonError::into_inner);
        *loaded = Arc::new(Loaded {
            version: loaded.version + 1,
            ca_pem: ca_pem.clone(),
            certificate_pem: certificate_pem.clone(),
            key_pem: key_pem.clone(),
            verifier: Arc::clone(verifier),
            bulk_client: Arc::clone(bulk_client),
            grpc_client: Arc::clone(grpc_client),
            grpc_server: Arc::clone(grpc_server),
        });
        drop(loaded);
        self.0.changes.send_replace(());
    }

    /// Replaces the list of revocations. Open connections to peers with a revoked certificate break.
    pub fn set_revocations(&self, revocations: Vec<Revocation>) {
        *self.0.revocations.write().unwrap_or_else(PoisonError::into_inner) = revocations;
        self.0.changes.send_replace(());
    }

    /// When this node's certificate was issued, in milliseconds since the Unix epoch; 0 if it does not state that.
    pub fn issued_unix_ms(&self) -> u64 {
        chain(&self.loaded().certificate_pem).map_or(0, |chain| issued_unix_ms(&chain[0]))
    }

    /// Whether the first certificate of `chain` is signed by a trusted CA, and is not revoked.
    pub(crate) fn trusts(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some((leaf, intermediates)) = chain.split_first() else { return false };
        let is_signed = self.loaded().verifier.verify_client_cert(leaf, intermediates, UnixTime::now()).is_ok();
        let revocations = self.0.revocations.read().unwrap_or_else(PoisonError::into_inner);
        is_signed && !revocations.iter().any(|revocation| revocation.covers(leaf))
    }

    /// Receives a message whenever the result of `trusts` may have changed.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.0.changes.subscribe()
    }

    /// Performs the TLS handshake with the bulk port of the node `name` (see `server_name`). The caller must limit its
    /// duration.
    ///
    /// # Errors
    /// The error of the handshake, or `PermissionDenied` if the certificate of that node is revoked.
    pub async fn connect_bulk<IO: Pipe>(
        &self,
        name: ServerName<'static>,
        pipe: IO,
    ) -> io::Result<TrustedStream<TlsStream<IO>>> {
        self.connect(self.rustls_client(), name, pipe).await
    }

    /// As `connect_bulk`, for the gRPC port.
    pub(crate) async fn connect_grpc<IO: Pipe>(
        &self,
        name: ServerName<'static>,
        pipe: IO,
    ) -> io::Result<TrustedStream<TlsStream<IO>>> {
        let config = Arc::clone(&self.loaded().grpc_client);
        self.connect(config, name, pipe).await
    }

    async fn connect<IO: Pipe>(
        &self,
        config: Arc<ClientConfig>,
        name: ServerName<'static>,
        pipe: IO,
    ) -> io::Result<TrustedStream<TlsStream<IO>>> {
        let stream = TlsConnector::from(config).connect(name, pipe).await?;
        let (identity, chain) = (self.clone(), chain_of(stream.get_ref().1));
        let mut stream = TrustedStream::new(stream, vec![self.changes()], move || identity.trusts(&chain));
        stream.check()?;
        Ok(stream)
    }

    /// Checks that one of the trusted CAs has signed the node's certificate, and that the certificate is valid for
    /// `server_name`.
    ///
    /// # Errors
    /// Those of `from_pem`, or rustls's own reason.
    pub fn check_name(&self, server_name: &str) -> Result<(), IdentityError> {
        let Loaded { ca_pem, certificate_pem, .. } = &*self.loaded();
        let chain = chain(certificate_pem)?;
        let name = ServerName::try_from(server_name).map_err(|_| rustls::Error::General("bad server name".into()))?;
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(authority(ca_pem)?), provider()).build()?;
        verifier.verify_server_cert(&chain[0], &chain[1..], &name, &[], UnixTime::now())?;
        Ok(())
    }

    /// Increases with each `replace`; never 0.
    pub fn version(&self) -> u64 {
        self.loaded().version
    }

    pub fn certificate_pem(&self) -> String {
        self.loaded().certificate_pem.clone()
    }

    /// The trusted CA certificates.
    pub fn authorities_pem(&self) -> String {
        self.loaded().ca_pem.clone()
    }

    /// The private key: never log it.
    pub fn key_pem(&self) -> String {
        self.loaded().key_pem.clone()
    }

    /// The server configuration of the bulk port. It uses TLS 1.3 and HTTP/1.1, and accepts only certificates of
    /// members. The caller must limit the duration of the handshake to `HANDSHAKE_TIMEOUT`.
    ///
    /// # Errors
    /// Those of `from_pem`.
    pub fn rustls_server(&self, members: Members) -> Result<Arc<ServerConfig>, IdentityError> {
        let Loaded { ca_pem, certificate_pem, key_pem, .. } = &*self.loaded();
        let verifier = Arc::new(MemberVerifier { authority: client_verifier(ca_pem)?, members });
        Ok(Arc::new(server(BULK_ALPN, verifier, chain(certificate_pem)?, key(key_pem)?)?))
    }

    /// The client configuration of the bulk port. It uses TLS 1.3 and HTTP/1.1. One configuration serves all
    /// connections until the identity is replaced, so that TLS sessions can be resumed. It knows no revocations, so
    /// nodes connect with `connect_bulk`.
    pub fn rustls_client(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.loaded().bulk_client)
    }

    /// The server configuration of the gRPC port. It requires client certificates. `MembersOnly` checks the names in
    /// them.
    pub(crate) fn grpc_server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.loaded().grpc_server)
    }

    fn loaded(&self) -> Arc<Loaded> {
        Arc::clone(&self.0.loaded.read().unwrap_or_else(PoisonError::into_inner))
    }
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

fn client(
    protocol: &[u8],
    roots: RootCertStore,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<ClientConfig, IdentityError> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)?;
    config.alpn_protocols.push(protocol.to_vec());
    Ok(config)
}

fn server(
    protocol: &[u8],
    verifier: Arc<dyn ClientCertVerifier>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<ServerConfig, IdentityError> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)?;
    config.alpn_protocols.push(protocol.to_vec());
    Ok(config)
}

fn client_verifier(ca_pem: &str) -> Result<Arc<dyn ClientCertVerifier>, IdentityError> {
    Ok(WebPkiClientVerifier::builder_with_provider(Arc::new(authority(ca_pem)?), provider()).build()?)
}

fn chain(certificate_pem: &str) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    certificates("the node's certificate", certificate_pem)
}

fn key(key_pem: &str) -> Result<PrivateKeyDer<'static>, IdentityError> {
    PrivateKeyDer::from_pem_slice(key_pem.as_bytes())
        .map_err(|error| IdentityError::Pem { what: "the node's key", reason: error.to_string() })
}

fn authority(ca_pem: &str) -> Result<RootCertStore, IdentityError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates("the authority's certificate", ca_pem)? {
        roots.add(certificate)?;
    }
    Ok(roots)
}

fn certificates(what: &'static str, pem: &str) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    let chain: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|error| IdentityError::Pem { what, reason: error.to_string() })?;
    if chain.is_empty() { Err(IdentityError::Empty { what }) } else { Ok(chain) }
}

/// Refuses a key that its group or other users may read.
fn check_key_mode(path: &Path) -> Result<(), IdentityError> {
    use std::os::unix::fs::PermissionsExt;
    let metadata = fs::metadata(path).map_err(|source| IdentityError::Read { path: path.into(), source })?;
    let mode = metadata.permissions().mode() & 0o777;
    if mode & 0o077 == 0 { Ok(()) } else { Err(IdentityError::KeyExposed { path: path.into(), mode }) }
}
