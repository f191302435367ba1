//! TLS for client connections. Certificates and keys are read from files, and are reloaded when the files change. The
//! requested server name (SNI) selects the certificate.
//!
//! The files are checked every few seconds and at SIGHUP. New connections get the new certificate, and open connections
//! are not affected. If any certificate or key can't be used, all previous certificates stay in use. This happens, for
//! example, if only one file of a certificate and key pair was renewed, if the key belongs to another certificate, or
//! if other users can read the key. The failure is logged and counted once, and the files are loaded again when one of
//! them changes, or at SIGHUP.
//!
//! Invariants: a handshake always uses a certificate together with its matching key; if no certificate covers the
//! requested name, the first certificate is used; a file larger than `FILE_SIZE_MAX` is refused.

use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use meridian_workers::Health;
use parking_lot::{Mutex, RwLock};
use rustls::ServerConfig;
use rustls::client::verify_server_name;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::signal::unix::{SignalKind, signal};

use crate::counts::{TlsCounts, add_one};

/// How often the files are checked.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// The largest file that is read: a chain of certificates takes a few KiB.
const FILE_SIZE_MAX: u64 = 1 << 20;
/// The maximum number of identities on one port. An identity is a certificate together with its key.
const IDENTITIES_MAX: usize = 64;
/// The HTTP versions offered, in order of preference (RFC 7301).
const ALPN: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// Why the files can't be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsFileError {
    #[error("read {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{} has more than {FILE_SIZE_MAX} bytes, too large for a certificate or key", path.display())]
    TooLarge { path: PathBuf },
    #[error("{} can be read by others; chmod 600 it", path.display())]
    Exposed { path: PathBuf },
    #[error("{} is not {expected} in PEM form", path.display())]
    Pem { path: PathBuf, expected: &'static str },
    #[error("more than {IDENTITIES_MAX} certificates; use certificates that cover several names")]
    TooMany,
    #[error("{} and {} are not a valid certificate/key pair: {source}", certificate.display(), key.display())]
    Pair { certificate: PathBuf, key: PathBuf, source: rustls::Error },
}

/// The files of one identity, both in PEM form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdentityFiles {
    /// The server's certificate first, then the intermediate ones up to its CA.
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl IdentityFiles {
    fn stamps(&self) -> [Option<Stamp>; 2] {
        [&self.certificate, &self.key].map(|path| stamp(path))
    }
}

/// File metadata that shows whether a file has changed, without reading its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Stamp {
    modified: (i64, i64),
    size: u64,
    inode: u64,
    /// The mode, the owner and the group. A correction of these makes a refused key usable.
    access: (u32, u32, u32),
}

/// The certificates and keys that the server currently presents to clients.
#[derive(Debug)]
pub struct ClientTls {
    files: Vec<IdentityFiles>,
    current: RwLock<Arc<ServerConfig>>,
    /// Those in `current`, in the order of `files`.
    identities: RwLock<Vec<Arc<CertifiedKey>>>,
    /// The metadata of the files at the last load, whether it succeeded or not.
    seen: Mutex<Vec<[Option<Stamp>; 2]>>,
    /// The outcome of the last load.
    loaded: Mutex<Result<(), String>>,
    pub counts: TlsCounts,
}

impl ClientTls {
    /// Loads the default identity `first`, and the identities for further server names.
    ///
    /// # Errors
    /// `TlsFileError`, which names the file.
    pub fn open(first: IdentityFiles, further: Vec<IdentityFiles>) -> Result<Self, TlsFileError> {
        let files: Vec<IdentityFiles> = [first].into_iter().chain(further).collect();
        if files.len() > IDENTITIES_MAX {
            return Err(TlsFileError::TooMany);
        }
        let seen = files.iter().map(IdentityFiles::stamps).collect();
        let Loaded { config, identities } = load(&files)?;
        Ok(Self {
            files,
            current: RwLock::new(Arc::new(config)),
            identities: RwLock::new(identities),
            seen: Mutex::new(seen),
            loaded: Mutex::new(Ok(())),
            counts: TlsCounts::default(),
        })
    }

    /// The chains that clients get now, each with its file. The file may have other content by now.
    pub fn chains(&self) -> Vec<(&Path, Vec<CertificateDer<'static>>)> {
        let identities = self.identities.read();
        let files = self.files.iter().map(|files| files.certificate.as_path());
        files.zip(identities.iter().map(|identity| identity.cert.clone())).collect()
    }

    /// The configuration for the next connection.
    pub(crate) fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.current.read())
    }

    /// Reloads the files if they have changed since the last call, or if `anyway` is set. Returns `true` if they were
    /// reloaded successfully.
    pub fn look(&self, anyway: bool) -> bool {
        let mut seen = self.seen.lock();
        // Read the file metadata before the contents, so that the next check notices a write during the read.
        let now: Vec<_> = self.files.iter().map(IdentityFiles::stamps).collect();
        if *seen == now && !anyway {
            return false;
        }
        *seen = now;
        let loaded = load(&self.files);
        *self.loaded.lock() = loaded.as_ref().map(drop).map_err(ToString::to_string);
        match loaded {
            Ok(Loaded { config, identities }) => {
                *self.current.write() = Arc::new(config);
                *self.identities.write() = identities;
                add_one(&self.counts.reloaded);
                tracing::info!(certificate = %self.files[0].certificate.display(), "reloaded the TLS certificates");
                true
            }
            Err(failure) => {
                add_one(&self.counts.reload_failed);
                tracing::error!(%failure, "a changed certificate is unusable; the previous ones stay in use");
                false
            }
        }
    }

    /// Checks the files every `LOOK_INTERVAL`, and reloads them if they have changed. At SIGHUP, reloads them even if
    /// they look unchanged. Runs until the future is dropped.
    pub async fn follow(self: Arc<Self>, health: Health) {
        let mut hangups = match signal(SignalKind::hangup()) {
            Ok(hangups) => Some(hangups),
            Err(failure) => {
                tracing::warn!(
                    %failure,
                    "can't listen for SIGHUP; certificate files are reloaded only when they change"
                );
                None
            }
        };
        let mut ticks = tokio::time::interval(LOOK_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let hangup = async {
                match &mut hangups {
                    Some(hangups) => hangups.recv().await,
                    None => std::future::pending().await,
                }
            };
            let anyway = tokio::select! {
                _ = ticks.tick() => false,
                _ = hangup => true,
            };
            let tls = Arc::clone(&self);
            let _ = meridian_env::spawn_blocking(move || tls.look(anyway)).await;
            health.note(&self.loaded.lock());
        }
    }
}

fn stamp(path: &Path) -> Option<Stamp> {
    let metadata = std::fs::metadata(path).ok()?;
    let modified = (metadata.mtime(), metadata.mtime_nsec());
    let access = (metadata.mode(), metadata.uid(), metadata.gid());
    Some(Stamp { modified, size: metadata.size(), inode: metadata.ino(), access })
}

/// Selects the server's identity by the name that a client requests.
#[derive(Debug)]
struct ByName(Vec<Arc<CertifiedKey>>);

impl ResolvesServerCert for ByName {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let name = hello.server_name().and_then(|name| ServerName::try_from(name).ok());
        let named = name.and_then(|name| self.0.iter().find(|identity| is_for(identity, &name)));
        named.or_else(|| self.0.first()).cloned()
    }
}

/// Whether a certificate covers this name; a wildcard stands for one label.
fn is_for(identity: &CertifiedKey, name: &ServerName<'_>) -> bool {
    let certificate = identity.end_entity_cert().and_then(ParsedCertificate::try_from);
    certificate.is_ok_and(|certificate| verify_server_name(&certificate, name).is_ok())
}

struct Loaded {
    config: ServerConfig,
    identities: Vec<Arc<CertifiedKey>>,
}

fn load(files: &[IdentityFiles]) -> Result<Loaded, TlsFileError> {
    let identities: Vec<_> = files.iter().map(load_identity).collect::<Result<_, _>>()?;
    let first = &files[0];
    let mut config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])
        .map_err(|source| TlsFileError::Pair {
            certificate: first.certificate.clone(),
            key: first.key.clone(),
            source,
        })?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(ByName(identities.clone())));
    config.alpn_protocols = ALPN.map(<[u8]>::to_vec).into();
    Ok(Loaded { config, identities })
}

fn load_identity(files: &IdentityFiles) -> Result<Arc<CertifiedKey>, TlsFileError> {
    let IdentityFiles { certificate, key } = files;
    let pem = read(certificate, false)?;
    let not_pem = |path: &Path, expected| TlsFileError::Pem { path: path.to_owned(), expected };
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
    let chain = chain.ok().filter(|chain| !chain.is_empty()).ok_or_else(|| not_pem(certificate, "a certificate"))?;
    let private = PrivateKeyDer::from_pem_slice(&read(key, true)?).map_err(|_| not_pem(key, "a private key"))?;
    let identity = CertifiedKey::from_der(chain, private, &aws_lc_rs::default_provider());
    let pair = |source| TlsFileError::Pair { certificate: certificate.clone(), key: key.clone(), source };
    identity.map(Arc::new).map_err(pair)
}

fn read(path: &Path, is_secret: bool) -> Result<Vec<u8>, TlsFileError> {
    let failed = |source| TlsFileError::Read { path: path.to_owned(), source };
    let file = std::fs::File::open(path).map_err(failed)?;
    if is_secret && file.metadata().map_err(failed)?.mode() & 0o077 != 0 {
        return Err(TlsFileError::Exposed { path: path.to_owned() });
    }
    let mut bytes = Vec::new();
    file.take(FILE_SIZE_MAX + 1).read_to_end(&mut bytes).map_err(failed)?;
    if bytes.len() as u64 > FILE_SIZE_MAX {
        return Err(TlsFileError::TooLarge { path: path.to_owned() });
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;
    use std::sync::atomic::Ordering;

    struct Files {
        _directory: tempfile::TempDir,
        certificate: PathBuf,
        key: PathBuf,
    }

    impl Files {
        fn new() -> Self {
            let directory = tempfile::tempdir().unwrap();
            let (certificate, key) = (directory.path().join("cert.pem"), directory.path().join("key.pem"));
            let files = Self { _directory: directory, certificate, key };
            let (certificate, key) = pair();
            files.write(&certificate, &key);
            files
        }

        fn write(&self, certificate: &str, key: &str) {
            for (path, text) in [(&self.certificate, certificate), (&self.key, key)] {
                // Replace the file, so that its inode changes. Two writes to the same file within one clock tick would
                // have the same modification time.
                let partial = path.with_extension("partial");
                std::fs::write(&partial, text).unwrap();
                std::fs::rename(&partial, path).unwrap();
            }
            self.set_mode(0o600);
        }

        fn set_mode(&self, mode: u32) {
            std::fs::set_permissions(&self.key, std::fs::Permissions::from_mode(mode)).unwrap();
        }

        fn identity(&self) -> IdentityFiles {
            IdentityFiles { certificate: self.certificate.clone(), key: self.key.clone() }
        }

        fn open(&self) -> Result<ClientTls, TlsFileError> {
            ClientTls::open(self.identity(), Vec::new())
        }
    }

    fn pair() -> (String, String) {
        let made = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
        (made.cert.pem(), made.signing_key.serialize_pem())
    }

    fn config(tls: &ClientTls) -> Arc<ServerConfig> {
        Arc::clone(&tls.current.read())
    }

    #[test]
    fn invalid_certificate_files_are_reported() {
        let files = Files::new();
        files.set_mode(0o640);
        assert!(matches!(files.open(), Err(TlsFileError::Exposed { .. })));
        let (certificate, key) = pair();
        let (_, other) = pair();
        for (certificate, key, wanted) in [
            (certificate.as_str(), other.as_str(), "are not a valid certificate/key pair"),
            ("", key.as_str(), "cert.pem is not a certificate"),
            (certificate.as_str(), "-----BEGIN", "key.pem is not a private key"),
            (&"a".repeat(FILE_SIZE_MAX as usize + 1), key.as_str(), "more than"),
        ] {
            files.write(certificate, key);
            let failure = files.open().unwrap_err().to_string();
            assert!(failure.contains(wanted), "{failure}");
        }
        std::fs::remove_file(&files.key).unwrap();
        std::fs::write(&files.certificate, certificate).unwrap();
        assert!(files.open().unwrap_err().to_string().starts_with("read "));
    }

    #[test]
    fn server_name_selects_the_certificate() {
        let made = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            let made = rcgen::generate_simple_self_signed(names).unwrap();
            let files = Files::new();
            files.write(&made.cert.pem(), &made.signing_key.serialize_pem());
            load_identity(&files.identity()).unwrap()
        };
        let identities = [made(&["localhost"]), made(&["s3.a.test", "*.s3.a.test"]), made(&["b.test", "127.0.0.1"])];
        let chosen = |name: &str| {
            let name = ServerName::try_from(name.to_owned()).unwrap();
            identities.iter().position(|identity| is_for(identity, &name))
        };
        for (name, position) in [
            ("localhost", Some(0)),
            ("s3.a.test", Some(1)),
            ("photos.s3.a.test", Some(1)),
            ("PHOTOS.S3.A.TEST", Some(1)),
            ("x.photos.s3.a.test", None),
            ("b.test", Some(2)),
            ("127.0.0.1", Some(2)),
            ("c.test", None),
        ] {
            assert_eq!(chosen(name), position, "{name}");
        }
        let files = Files::new();
        let too_many = ClientTls::open(files.identity(), vec![files.identity(); IDENTITIES_MAX]);
        assert!(matches!(too_many, Err(TlsFileError::TooMany)));
    }

    #[test]
    fn a_key_is_loaded_after_only_its_mode_was_corrected() {
        let files = Files::new();
        let tls = files.open().unwrap();
        let (certificate, key) = pair();
        files.write(&certificate, &key);
        files.set_mode(0o644);
        assert!(!tls.look(false));
        files.set_mode(0o600);
        assert!(tls.look(false));
    }

    #[test]
    fn changed_certificates_are_loaded_and_invalid_ones_ignored() {
        let files = Files::new();
        let tls = files.open().unwrap();
        let first = config(&tls);
        assert!(!tls.look(false) && Arc::ptr_eq(&first, &config(&tls)), "unchanged files were reloaded");
        let (certificate, key) = pair();
        let (_, other) = pair();
        // Simulate a half-finished renewal: the key does not match the certificate.
        files.write(&certificate, &other);
        assert!(!tls.look(false) && Arc::ptr_eq(&first, &config(&tls)));
        assert!(!tls.look(false));
        let failed = || tls.counts.reload_failed.load(Ordering::Relaxed);
        assert_eq!(failed(), 1, "the failure must be counted once");
        files.write(&certificate, &key);
        assert!(tls.look(false) && !Arc::ptr_eq(&first, &config(&tls)));
        assert!(tls.look(true), "a forced check must reload");
        assert_eq!((tls.counts.reloaded.load(Ordering::Relaxed), failed()), (2, 1));
        std::fs::remove_file(&files.certificate).unwrap();
        assert!(!tls.look(false));
        assert_eq!(failed(), 2);
    }
}
