//! The other end of a connection: its address and how the connection is protected.

use std::net::SocketAddr;

use rustls::ProtocolVersion;

/// The TLS versions that clients may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsVersion {
    V1_2,
    V1_3,
}

impl TlsVersion {
    pub(crate) fn of(version: Option<ProtocolVersion>) -> Self {
        if version == Some(ProtocolVersion::TLSv1_3) { Self::V1_3 } else { Self::V1_2 }
    }

    /// Parses the name of a version: the inverse of `name`.
    pub fn named(name: &str) -> Option<Self> {
        [Self::V1_2, Self::V1_3].into_iter().find(|version| version.name() == name)
    }

    /// The name in S3's access logs.
    pub fn name(self) -> &'static str {
        match self {
            Self::V1_2 => "TLSv1.2",
            Self::V1_3 => "TLSv1.3",
        }
    }
}

/// The other end of one connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peer {
    pub address: SocketAddr,
    /// None over plain HTTP.
    pub tls: Option<TlsVersion>,
}

impl Peer {
    /// Whether the connection between the client and this process is protected from eavesdropping.
    pub fn is_secure(&self) -> bool {
        self.tls.is_some()
    }
}
