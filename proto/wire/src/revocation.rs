//! Revocation of node certificates (`replaced-is-revoked`).
//!
//! The serial number of a node's certificate states when the certificate was issued. A rotation revokes all
//! certificates that were issued before it. So no list of old certificates is needed, and none can be overlooked.
//!
//! ```text
//! "MRDN"(4)  issued(8)  unique(8)      the time is in milliseconds since the Unix epoch, big-endian
//! ```
//!
//! Invariant: a certificate with any other serial number counts as issued at time 0, so every rotation revokes it.

use rustls::pki_types::CertificateDer;

use crate::caller::names_any;

/// The first bytes of a serial number that contains a time.
const MARK: &[u8; 4] = b"MRDN";
/// The DER bytes before the serial number: the version of the certificate (3), and the head of an integer of 20 bytes.
const BEFORE_SERIAL: [u8; 7] = [0xa0, 3, 2, 1, 2, 2, 20];

/// The certificates that one rotation has revoked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Revocation {
    pub issued_before_unix_ms: u64,
    /// The nodes that took no part in the rotation, by the names in their certificates (`tls::server_name`).
    pub except: Vec<String>,
}

impl Revocation {
    pub(crate) fn covers(&self, certificate: &CertificateDer<'_>) -> bool {
        issued_unix_ms(certificate) < self.issued_before_unix_ms && !names_any(certificate, &self.except)
    }
}

/// The serial number of a node's certificate. `unique` distinguishes certificates that are issued at the same time.
pub fn serial_number(issued_unix_ms: u64, unique: [u8; 8]) -> Vec<u8> {
    [&MARK[..], &issued_unix_ms.to_be_bytes()[..], &unique[..]].concat()
}

/// When a certificate was issued, or 0 if its serial number contains no time.
pub(crate) fn issued_unix_ms(certificate: &CertificateDer<'_>) -> u64 {
    // Enter `Certificate` and then `TBSCertificate`, to reach the fields (RFC 5280, section 4.1).
    let fields = content(certificate).and_then(content);
    let time = fields.and_then(|fields| fields.strip_prefix(&BEFORE_SERIAL)?.strip_prefix(MARK)?.first_chunk::<8>());
    time.map_or(0, |time| u64::from_be_bytes(*time))
}

/// Skips the tag and the length of a DER value.
fn content(value: &[u8]) -> Option<&[u8]> {
    let first = *value.get(1)?;
    value.get(2 + if first < 0x80 { 0 } else { usize::from(first & 0x7f) }..)
}
