//! Manages the certificate of this node: generates the key for a renewal, stores the renewed certificate, and announces
//! the expiry time.
//!
//! The private key is generated here and never leaves the node. The CA signs only the public key. A renewed identity
//! (CAs, certificate and key) is stored as one file in the data directory, because the configuration may be read-only
//! for the node. The configured certificate is in the directory that the setting `node.tls` names. The renewed identity
//! overrides the certificate that was in this directory at the time of the renewal. If the operator later puts another
//! certificate into `node.tls`, the node uses that certificate instead, unless the renewed one was issued at the same
//! time or later.
//!
//! Invariants: a new certificate is installed only if it names this node and is signed by a trusted CA. An installation
//! can also replace the list of trusted CAs, so the signing CA must be in both the old and the new list. A wrong
//! certificate therefore can't lock the node out. The node remembers which CAs have signed its certificates. Once such
//! a CA is removed from the trusted CAs, the node never trusts it again. Replaying an old installation request that
//! lists the CA does not restore the trust.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use meridian_gossip::{ChitchatMembership, Membership};
use meridian_types::{NodeId, RecordError, RecordKind, decode_record, encode_record};
use meridian_wire::tls::{Identity, IdentityError};
use meridian_workers::Workers;
use parking_lot::Mutex;
use rcgen::KeyPair;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::data_files::{self, Mirrors};
use crate::lifetime::Lifetime;

/// The name of the file in the data directory.
const FILE: &str = "certificate";
/// Maximum number of signing CAs that are remembered; the oldest is forgotten first.
const SIGNERS_MAX: usize = 64;
/// The gossip key under which a node announces when its certificate expires. The value is in milliseconds since the
/// Unix epoch.
const EXPIRY_KEY: &str = "certificate_expires_ms";
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(5);

/// The SHA-256 hash of a certificate.
type Fingerprint = [u8; 32];

/// A renewed identity, all in PEM form.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Renewed {
    /// The certificate in `node.tls` that this identity replaces.
    replaces: String,
    authorities: String,
    certificate: String,
    key: String,
}

/// The content of the file.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Stored {
    renewed: Renewed,
    /// The authorities that have signed certificates of this node.
    signers: Vec<Fingerprint>,
}

impl Stored {
    fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        decode_record(RecordKind::Certificate, bytes)
    }
}

/// This node's TLS identity, and the state of its renewal.
pub struct NodeCertificate {
    /// The name that the certificate must have.
    server_name: String,
    file: PathBuf,
    mirrors: Arc<Mirrors>,
    /// The certificate in `node.tls`.
    configured: String,
    identity: Identity,
    /// The authorities that have signed certificates of this node.
    signers: Mutex<Vec<Fingerprint>>,
    /// The most recently generated key. It is kept here until its certificate is installed.
    next_key: Mutex<Option<KeyPair>>,
}

impl NodeCertificate {
    /// Reads the identity of the node that is called `server_name`.
    ///
    /// # Errors
    /// Returns the errors of `Identity::load`. Returns `Read` or `Pem` if the file of the renewed identity exists, but
    /// can't be read or is damaged.
    pub fn load(tls: &Path, data: &Path, server_name: String) -> Result<Self, IdentityError> {
        let (mut identity, file) = (Identity::load(tls)?, data.join(FILE));
        let configured = identity.certificate_pem();
        let mut signers = Vec::new();
        let bytes = match data_files::read(&file) {
            Ok(bytes) => Some(bytes),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(source) => return Err(IdentityError::Read { path: file, source }),
        };
        if let Some(bytes) = bytes {
            let stored = Stored::decode(&bytes)
                .map_err(|error| IdentityError::Pem { what: "the renewed certificate", reason: error.to_string() })?;
            signers = stored.signers;
            let renewed = stored.renewed;
            let newer = Identity::from_pem(&renewed.authorities, &renewed.certificate, &renewed.key)?;
            // A rotation also writes spare certificates, which may be in `tls`. A later rotation revokes them.
            if renewed.replaces == configured || (1..=newer.issued_unix_ms()).contains(&identity.issued_unix_ms()) {
                identity = newer;
            }
        }
        let (signers, next_key) = (Mutex::new(signers), Mutex::default());
        Ok(Self { server_name, file, mirrors: Arc::default(), configured, identity, signers, next_key })
    }

    /// Lets a renewal reach the other copy of the data directory too.
    pub(crate) fn with_mirrors(self, mirrors: &Arc<Mirrors>) -> Self {
        Self { mirrors: Arc::clone(mirrors), ..self }
    }

    /// The current identity. A renewal also updates all clones of this value.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Generates a key pair for the next certificate, and returns the public key. The key pair is lost if the node
    /// stops before the certificate is installed.
    ///
    /// # Errors
    /// When no key can be made.
    pub fn make_key(&self) -> Result<Vec<u8>> {
        let key = KeyPair::generate().context("make a key for the next certificate")?;
        let public = key.public_key_raw().to_vec();
        *self.next_key.lock() = Some(key);
        Ok(public)
    }

    /// Replaces the trusted CAs with `authorities_pem`, and the node's certificate with `certificate_pem`. If
    /// `certificate_pem` is empty, the node keeps its certificate. Writes files, so do not call it from an asynchronous
    /// task.
    ///
    /// # Errors
    /// If the authorities or the certificate are not usable or can't be stored. Nothing changes in that case.
    pub fn install(&self, authorities_pem: &str, certificate_pem: &str) -> Result<()> {
        let mut next_key = self.next_key.lock();
        let (certificate, key) = match certificate_pem {
            "" => (self.identity.certificate_pem(), self.identity.key_pem()),
            pem => {
                let key = next_key.as_ref().context("the node has restarted since it made a key; try again")?;
                (pem.to_owned(), key.serialize_pem())
            }
        };
        let mut signers = self.signers.lock();
        let trusted = authorities(&self.identity.authorities_pem())?;
        for (fingerprint, pem) in &trusted {
            if !signers.contains(fingerprint) && self.has_signed(pem) {
                signers.push(*fingerprint);
            }
        }
        let excess = signers.len().saturating_sub(SIGNERS_MAX);
        signers.drain(..excess);
        let is_retired = |(fingerprint, _): &(Fingerprint, String)| {
            signers.contains(fingerprint) && !trusted.iter().any(|(trusted, _)| trusted == fingerprint)
        };
        let (retired, accepted): (Vec<_>, Vec<_>) = authorities(authorities_pem)?.into_iter().partition(is_retired);
        if !retired.is_empty() {
            tracing::warn!(count = retired.len(), "ignoring retired CA certificates in a request");
        }
        let authorities: String = accepted.into_iter().map(|(_, pem)| pem).collect();
        let new = Identity::from_pem(&authorities, &certificate, &key)?;
        new.check_name(&self.server_name)?;
        // The new certificate must also be valid under the previous CAs, because the other nodes may trust only those.
        Identity::from_pem(&self.identity.authorities_pem(), &certificate, &key)?
            .check_name(&self.server_name)
            .context("the nodes trust another CA: use the newest copy of the cluster directory")?;
        let renewed = Renewed { replaces: self.configured.clone(), authorities, certificate, key };
        let stored = Stored { renewed, signers: signers.clone() };
        self.mirrors.write(&self.file, &encode_record(RecordKind::Certificate, &stored))?;
        self.identity.replace(&new);
        if !certificate_pem.is_empty() {
            *next_key = None;
        }
        Ok(())
    }

    /// Refuses a CA that this node does not trust yet, unless a trusted CA has endorsed it, or it is in the file
    /// `next-ca.pem` of the data directory. The holder of a CA's key can act as any node (`protected-bytes-wait`).
    ///
    /// # Errors
    /// The text says how to proceed.
    pub fn check_endorsed(&self, authorities_pem: &str, endorsement: Option<&(String, String)>) -> Result<()> {
        let (trusted, file) = (self.identity.authorities_pem(), self.file.with_file_name("next-ca.pem"));
        let known = authorities(&(trusted.clone() + &std::fs::read_to_string(&file).unwrap_or_default()))?;
        let signers = self.signers.lock().clone(); // `install` ignores those that are retired
        let is_known =
            |(new, _): &(Fingerprint, String)| signers.contains(new) || known.iter().any(|(it, _)| it == new);
        let is_endorsed = endorsement.is_some_and(|(certificate, key)| {
            let name = super::pki::endorsed_name(authorities_pem);
            Identity::from_pem(&trusted, certificate, key).is_ok_and(|it| it.check_name(&name).is_ok())
        });
        // One block could hide a second certificate from the first parser.
        let is_plain = authorities_pem.matches("-----BEGIN").count() == authorities(authorities_pem)?.len();
        anyhow::ensure!(
            is_plain && (is_endorsed || authorities(authorities_pem)?.iter().all(is_known)),
            "a new CA needs the key of the present one, ca/ca.key; if that is lost, copy ca/next.pem to {} on the \
             node that gets this command",
            file.display()
        );
        Ok(())
    }

    /// Whether this authority has signed the node's current certificate.
    fn has_signed(&self, authority_pem: &str) -> bool {
        let identity = Identity::from_pem(authority_pem, &self.identity.certificate_pem(), &self.identity.key_pem());
        identity.is_ok_and(|identity| identity.check_name(&self.server_name).is_ok())
    }

    /// When the certificate expires, in milliseconds since the Unix epoch.
    pub fn expires_unix_ms(&self) -> Option<u64> {
        expires_unix_ms(&self.identity.certificate_pem())
    }
}

/// Starts the worker that announces the expiry time of this node's certificate through gossip.
pub fn announce_expiry(workers: &Workers, gossip: &Arc<ChitchatMembership>, identity: Identity) {
    let gossip = Arc::clone(gossip);
    workers.now_and_every("announce certificate expiry", ANNOUNCE_INTERVAL, move || {
        let expires = expires_unix_ms(&identity.certificate_pem());
        let announced = expires.map_or(Ok(()), |expires| gossip.set(EXPIRY_KEY, &expires.to_string()));
        std::future::ready(announced.map_err(Into::into))
    });
}

/// The expiry time that `node` has announced for its certificate.
pub fn expiry_of(gossip: &Arc<ChitchatMembership>, node: NodeId) -> Option<u64> {
    gossip.read_member(node, |member| member.values.get(EXPIRY_KEY)?.parse().ok())
}

/// Splits a PEM text into its certificates, and returns each with its fingerprint.
fn authorities(pem: &str) -> Result<Vec<(Fingerprint, String)>> {
    const END: &str = "-----END CERTIFICATE-----";
    let blocks = pem.split_inclusive(END).filter(|block| block.ends_with(END));
    let certificates = blocks.map(|block| {
        let certificate = CertificateDer::from_pem_slice(block.as_bytes()).context("read the certificate of a CA")?;
        Ok((Sha256::digest(&certificate).into(), format!("{}\n", block.trim_start())))
    });
    certificates.collect()
}

/// Returns the earliest expiry time in a chain of certificates in PEM form.
fn expires_unix_ms(pem: &str) -> Option<u64> {
    let chain = CertificateDer::pem_slice_iter(pem.as_bytes()).flatten();
    chain.filter_map(|certificate| Some(Lifetime::of(&certificate)?.ends_unix_ms)).min()
}

#[cfg(test)]
mod tests {
    use meridian_wire::tls::{CA_FILE, CERTIFICATE_FILE, KEY_FILE};

    use super::*;
    use crate::secrets::pki::{Authority, Validity};

    const NAME: &str = "dc-a-1.dc-a.meridian";

    fn issued_at(issued_unix_ms: u64) -> Validity {
        Validity { issued_unix_ms, days: 20 }
    }

    #[test]
    fn the_expiry_is_read_from_utc_time_and_from_generalized_time() {
        for (year, expected) in [(2030, 1_893_456_000_000), (2055, 2_682_374_400_000)] {
            let mut params = rcgen::CertificateParams::new(vec![NAME.to_owned()]).unwrap();
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
            let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap().pem();
            assert_eq!(expires_unix_ms(&certificate), Some(expected), "{year}");
        }
        assert_eq!(expires_unix_ms("no certificate"), None);
    }

    #[test]
    fn a_renewed_certificate_is_used_after_a_restart_and_a_wrong_one_is_refused() {
        let (directory, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (authority, other) = (Authority::create("t").unwrap(), Authority::create("t").unwrap());
        let (node, datacenter) = ("dc-a-1".parse().unwrap(), "dc-a".parse().unwrap());
        let ca = authority.certificate_pem();
        let configure = |issued_unix_ms| {
            let issued = authority.issue(&node, &datacenter, issued_at(issued_unix_ms)).unwrap();
            let write = |name, text: &str| {
                crate::private_files::write_atomically(&directory.path().join(name), text.as_bytes()).unwrap()
            };
            write(CA_FILE, ca);
            write(CERTIFICATE_FILE, &issued.certificate_pem);
            write(KEY_FILE, &issued.key_pem);
            issued.certificate_pem
        };
        let load = || NodeCertificate::load(directory.path(), data.path(), NAME.to_owned()).unwrap();
        configure(1);
        let held = load();
        let key = held.make_key().unwrap();
        let signed = |authority: &Authority, node: &str| {
            authority.sign(&node.parse().unwrap(), &datacenter, key.clone(), issued_at(2)).unwrap()
        };
        held.install(ca, &signed(&authority, "dc-a-2")).unwrap_err();
        held.install(ca, &signed(&other, "dc-a-1")).unwrap_err();
        held.install(other.certificate_pem(), "").unwrap_err();
        held.install(other.certificate_pem(), &signed(&other, "dc-a-1")).unwrap_err();
        assert_eq!(held.identity.version(), 1, "a refused install must change nothing");
        let new = signed(&authority, "dc-a-1");
        held.install(&format!("{ca}{}", other.certificate_pem()), &new).unwrap();
        assert_eq!(load().identity.certificate_pem(), new);
        assert!(held.install(ca, &new).is_err(), "a key must not be used for a second install");

        // The first CA is retired. A replayed request must not make the node trust it again, even after a restart.
        let both = format!("{ca}{}", other.certificate_pem());
        let key = held.make_key().unwrap();
        let node = "dc-a-1".parse().unwrap();
        held.install(&both, &other.sign(&node, &datacenter, key, issued_at(3)).unwrap()).unwrap();
        held.install(other.certificate_pem(), "").unwrap();
        for held in [held, load()] {
            held.install(&both, "").unwrap();
            assert_eq!(authorities(&held.identity.authorities_pem()).unwrap().len(), 1);
            held.install(ca, "").unwrap_err();
            assert_eq!(held.identity.authorities_pem().trim(), other.certificate_pem().trim());
        }

        for spare_unix_ms in [2, 3] {
            configure(spare_unix_ms);
            assert_eq!(load().identity.authorities_pem().trim(), other.certificate_pem().trim(), "a spare has won");
        }
        let by_hand = configure(4);
        assert_eq!(load().identity.certificate_pem(), by_hand, "the operator's newer certificate must win");

        std::fs::remove_file(data.path().join(FILE)).unwrap();
        std::fs::create_dir(data.path().join(FILE)).unwrap();
        let unreadable = NodeCertificate::load(directory.path(), data.path(), NAME.to_owned());
        assert!(matches!(unreadable, Err(IdentityError::Read { .. })), "an unreadable file counted as missing");
    }
}
