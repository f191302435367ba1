//! Trust in a server by the SHA-1 thumbprint of a certificate in its chain, as IAM has it for identity providers.
//!
//! Invariant: a certificate with a listed thumbprint counts only if it is the server's own, or has signed that one for
//! the server's name. Any server can send a copy of a certificate.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use sha1::{Digest, Sha1};

/// Like `client_config`, but also trusts the certificates with these thumbprints, which are in hex.
pub fn with_thumbprints(roots: RootCertStore, thumbprints: &[String]) -> ClientConfig {
    let mut config = crate::client_config(None);
    let verifier =
        Verifier { roots, thumbprints: thumbprints.to_vec(), provider: Arc::clone(config.crypto_provider()) };
    config.dangerous().set_certificate_verifier(Arc::new(verifier));
    config
}

#[derive(Debug)]
struct Verifier {
    roots: RootCertStore,
    thumbprints: Vec<String>,
    provider: Arc<CryptoProvider>,
}

impl Verifier {
    fn is_listed(&self, certificate: &CertificateDer<'_>) -> bool {
        let thumbprint = hex::encode(Sha1::digest(certificate));
        self.thumbprints.iter().any(|listed| listed.eq_ignore_ascii_case(&thumbprint))
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.is_listed(own) {
            return Ok(ServerCertVerified::assertion());
        }
        let mut roots = self.roots.clone();
        roots.add_parsable_certificates(chain.iter().filter(|it| self.is_listed(it)).cloned());
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&self.provider)).build();
        verifier.map_err(|_| CertificateError::UnknownIssuer)?.verify_server_cert(own, chain, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

    use super::*;

    #[test]
    fn a_listed_certificate_must_be_the_servers_own_or_have_signed_it() {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let params = CertificateParams::new(["idp".to_owned()]).unwrap();
        let signed = params.signed_by(&KeyPair::generate().unwrap(), &ca).unwrap();
        let forged = rcgen::generate_simple_self_signed(["idp".to_owned()]).unwrap().cert;
        let is_trusted = |listed: &CertificateDer<'_>, own: &CertificateDer<'_>, name: &'static str| {
            let (thumbprints, provider) =
                (vec![hex::encode(Sha1::digest(listed))], rustls::crypto::aws_lc_rs::default_provider());
            let verifier = Verifier { roots: RootCertStore::empty(), thumbprints, provider: Arc::new(provider) };
            let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(1_800_000_000));
            verifier.verify_server_cert(own, &[ca.der().clone()], &name.try_into().unwrap(), &[], now).is_ok()
        };
        assert!(is_trusted(ca.der(), signed.der(), "idp") && is_trusted(forged.der(), forged.der(), "idp"));
        assert!(!is_trusted(ca.der(), forged.der(), "idp") && !is_trusted(ca.der(), signed.der(), "other"));
        assert!(!is_trusted(forged.der(), signed.der(), "idp"));
    }
}
