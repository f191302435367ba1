//! The CA certificates with which Meridian verifies a server outside its cluster: a webhook, the receiver of traces,
//! the source of an import, or the endpoint of a command. Between nodes, only the cluster's own CA counts.

mod thumbprints;

use std::path::Path;
use std::sync::Arc;

use rustls::crypto::aws_lc_rs;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};

pub use thumbprints::with_thumbprints;

/// Where the trusted certificates come from.
#[derive(Debug, Clone, Copy)]
pub enum Authorities<'a> {
    /// The trust store of the system. `SSL_CERT_FILE` and `SSL_CERT_DIR` name another one.
    System,
    /// A file in PEM form.
    File(&'a Path),
    Pem(&'a str),
}

/// There is no certificate to trust.
#[derive(Debug, thiserror::Error)]
#[error("{place}: {reason}")]
pub struct AuthoritiesError {
    place: String,
    reason: String,
}

impl Authorities<'_> {
    /// Reads the certificates, and skips those that rustls can't use. Blocks.
    ///
    /// # Errors
    /// The file can't be read, or no certificate is left.
    pub fn load(self) -> Result<RootCertStore, AuthoritiesError> {
        let failed = |reason: String| {
            let place = match self {
                Self::System => "the system's trust store".to_owned(),
                Self::File(path) => path.display().to_string(),
                Self::Pem(_) => "the given text".to_owned(),
            };
            AuthoritiesError { place, reason }
        };
        let parse = |pem: &[u8]| CertificateDer::pem_slice_iter(pem).flatten().collect();
        let certificates: Vec<CertificateDer<'static>> = match self {
            Self::System => rustls_native_certs::load_native_certs().certs,
            Self::File(path) => parse(&std::fs::read(path).map_err(|error| failed(error.to_string()))?),
            Self::Pem(pem) => parse(pem.as_bytes()),
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates);
        if roots.is_empty() { Err(failed("it contains no certificate in PEM form".to_owned())) } else { Ok(roots) }
    }
}

/// The TLS settings of a client that trusts `roots`. With `None` it trusts no server, which suffices for plain HTTP.
pub fn client_config(roots: Option<RootCertStore>) -> ClientConfig {
    ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("aws-lc-rs supports the default versions of TLS")
        .with_root_certificates(roots.unwrap_or_else(RootCertStore::empty))
        .with_no_client_auth()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_given_certificates_are_trusted_and_there_must_be_one() {
        let pem = rcgen::generate_simple_self_signed(["ca".to_owned()]).unwrap().cert.pem();
        let unusable = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        assert_eq!(Authorities::Pem(&format!("{unusable}{pem}")).load().unwrap().len(), 1);
        assert!(Authorities::Pem(unusable).load().is_err() && Authorities::Pem("").load().is_err());
        let missing = Authorities::File(Path::new("/nowhere/ca.pem")).load().unwrap_err().to_string();
        assert!(missing.starts_with("/nowhere/ca.pem: "), "{missing}");
    }
}
