//! The cluster's own certificates: a CA created by `meridian init`, and one certificate for each node.
//!
//! A node's certificate has the name `NODE.DC.meridian`. A connecting peer checks that this is the name of the node
//! that it wants to reach. The peer does not check the network address, so it can connect through a proxy. The CA's key
//! stays in the directory that `meridian init` wrote, where it is used to issue certificates for nodes that are added
//! later.

use anyhow::{Context, Result};
use jiff::ToSpan;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use meridian_env::{Clock, SystemClock, entropy};
use meridian_types::{DatacenterName, NodeName};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SerialNumber, SignatureAlgorithm,
};

/// Years for which certificates are valid. `meridian secrets rotate certificates` renews them.
const VALID_YEARS: i32 = 10;
/// `VALID_YEARS` in days.
pub const VALID_DAYS: u32 = 3652;

/// The common name in the certificates for the client ports.
pub const CLIENT_PORTS_SUBJECT: &str = "meridian client ports";

pub struct Authority {
    certificate_pem: String,
    issuer: Issuer<'static, KeyPair>,
}

/// When a node's certificate is issued, and for how long.
#[derive(Debug, Clone, Copy)]
pub struct Validity {
    /// A rotation revokes the certificates that were issued before its own.
    pub issued_unix_ms: u64,
    pub days: u32,
}

impl Validity {
    pub fn from_now(days: u32) -> Self {
        Self { issued_unix_ms: SystemClock::new().wall().unix_ms(), days }
    }
}

pub struct NodeCertificate {
    pub certificate_pem: String,
    pub key_pem: String,
}

impl Authority {
    /// A new CA for a cluster.
    pub fn create(cluster_name: &str) -> Result<Self> {
        let key = KeyPair::generate().context("make the CA's key")?;
        let params = params(cluster_name);
        let certificate = params.self_signed(&key).context("sign the CA's certificate")?;
        Ok(Self { certificate_pem: certificate.pem(), issuer: Issuer::new(params, key) })
    }

    /// Loads an existing CA with its key, to issue more certificates.
    pub fn load(cluster_name: &str, certificate_pem: String, key_pem: &str) -> Result<Self> {
        let key = KeyPair::from_pem(key_pem).context("read the CA's key")?;
        Ok(Self { certificate_pem, issuer: Issuer::new(params(cluster_name), key) })
    }

    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// A certificate for the client ports, valid for `names`: addresses or DNS names. The certificate can't be used for
    /// connections between nodes. A node rejects any peer that presents this certificate, as a TLS client or as a TLS
    /// server.
    pub fn issue_for_clients(&self, names: Vec<String>) -> Result<NodeCertificate> {
        let key = KeyPair::generate().context("make a key for the client ports")?;
        let mut params = CertificateParams::new(names).context("name the client ports")?;
        params.distinguished_name = name(CLIENT_PORTS_SUBJECT);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        // Some clients require this extension (RFC 5280, section 4.2.1.1).
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params);
        let certificate = params.signed_by(&key, &self.issuer).context("sign the client ports' certificate")?;
        Ok(NodeCertificate { certificate_pem: certificate.pem(), key_pem: key.serialize_pem() })
    }

    /// Issues the key and the certificate of one node. The node uses them both as a TLS server and as a TLS client.
    pub fn issue(&self, node: &NodeName, datacenter: &DatacenterName, validity: Validity) -> Result<NodeCertificate> {
        let key = KeyPair::generate().context("make a node's key")?;
        let certificate_pem = self.sign(node, datacenter, key.public_key_raw().to_vec(), validity)?;
        Ok(NodeCertificate { certificate_pem, key_pem: key.serialize_pem() })
    }

    /// Issues a certificate for a key that the node has generated itself. `public_key` is a point on the curve P-256.
    pub fn sign(
        &self,
        node: &NodeName,
        datacenter: &DatacenterName,
        public_key: Vec<u8>,
        validity: Validity,
    ) -> Result<String> {
        self.sign_name(meridian_wire::tls::server_name(node, datacenter), public_key, validity)
    }

    /// Proves that the holder of this CA's key wants the nodes to trust `authorities_pem`. It is a certificate with its
    /// key, for a name that no node can have.
    pub fn endorse(&self, authorities_pem: &str) -> Result<NodeCertificate> {
        let (key, name) = (KeyPair::generate().context("make a key")?, endorsed_name(authorities_pem));
        let certificate_pem = self.sign_name(name, key.public_key_raw().to_vec(), Validity::from_now(2))?;
        Ok(NodeCertificate { certificate_pem, key_pem: key.serialize_pem() })
    }

    fn sign_name(&self, server_name: String, public_key: Vec<u8>, validity: Validity) -> Result<String> {
        let mut params = CertificateParams::new(vec![server_name.clone()]).context("name a node")?;
        params.distinguished_name = name(&server_name);
        let serial = meridian_wire::serial_number(validity.issued_unix_ms, entropy::secret());
        params.serial_number = Some(SerialNumber::from_slice(&serial));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        set_validity(&mut params);
        let end = today().checked_add(i64::from(validity.days).days()).context("the certificate's last day")?;
        params.not_after = rcgen::date_time_ymd(i32::from(end.year()), end.month() as u8, end.day() as u8);
        let certificate = params.signed_by(&NodeKey(public_key), &self.issuer).context("sign a node's certificate")?;
        Ok(certificate.pem())
    }
}

pub(crate) fn endorsed_name(authorities_pem: &str) -> String {
    let digest = <sha2::Sha256 as sha2::Digest>::digest(authorities_pem);
    format!("h{}.new.authority.endorsement.invalid", hex::encode(&digest[..24]))
}

/// The public key of a node.
struct NodeKey(Vec<u8>);

impl PublicKeyData for NodeKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// The parameters of a cluster's CA. The CA's distinguished name must not change, because certificates identify their
/// issuer by this name.
fn params(cluster_name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = name(&format!("meridian cluster {cluster_name}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params);
    params
}

fn name(common_name: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    name
}

#[allow(clippy::disallowed_methods, reason = "certificates are made by commands, before there is a node")]
fn today() -> Date {
    jiff::Timestamp::now().to_zoned(TimeZone::UTC).date()
}

fn set_validity(params: &mut CertificateParams) {
    let year = i32::from(today().year());
    // Validity begins on 1 January of the previous year, so that a node accepts the certificate even if its clock is
    // behind.
    params.not_before = rcgen::date_time_ymd(year - 1, 1, 1);
    params.not_after = rcgen::date_time_ymd(year + VALID_YEARS, 1, 1);
}
