//! An address of the form `host:port` in `node.toml`. Other nodes connect to this address. It also determines the local
//! address on which the node listens.
//!
//! The host is an IP address or a DNS name. A name is resolved again for each connection, so that a machine or
//! container can change its address.
//!
//! Invariants: a host name contains only letters, digits, `-`, `_` and `.`; the port is not 0.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Longest DNS name (RFC 1035, section 2.3.4).
const HOST_LENGTH_MAX: usize = 253;

/// The address of a node's port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address {
    host: Host,
    port: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Host {
    Ip(IpAddr),
    Name(String),
}

/// Why a text is not an address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not an address: write host:port, such as 127.0.0.1:9000, [::1]:9000 or node-1.example:9000")]
pub struct AddressError {
    text: String,
}

impl Address {
    /// # Errors
    /// If `host` is neither an IP address nor a DNS name, or `port` is 0.
    pub fn new(host: &str, port: u16) -> Result<Self, AddressError> {
        let refused = || AddressError { text: format!("{host}:{port}") };
        let host = match host.parse::<IpAddr>() {
            Ok(ip) => Host::Ip(ip),
            Err(_) if is_name(host) => Host::Name(host.to_owned()),
            Err(_) => return Err(refused()),
        };
        if port == 0 { Err(refused()) } else { Ok(Self { host, port }) }
    }

    /// The address on which the node listens. If the host is a DNS name, the node listens on every interface.
    pub fn bind(&self) -> SocketAddr {
        match self.host {
            Host::Ip(ip) => SocketAddr::new(ip, self.port),
            Host::Name(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, self.port)),
        }
    }

    /// The address to connect to. A DNS name is resolved at each call, and the first result is used.
    ///
    /// # Errors
    /// If the name can't be resolved.
    pub async fn resolve(&self) -> std::io::Result<SocketAddr> {
        match &self.host {
            Host::Ip(ip) => Ok(SocketAddr::new(*ip, self.port)),
            Host::Name(name) => tokio::net::lookup_host((name.as_str(), self.port))
                .await?
                .next()
                .ok_or_else(|| std::io::Error::other(format!("{name} has no address"))),
        }
    }

    /// The address for a client on this machine. An address bound on every interface is reached by loopback.
    pub fn reachable(&self) -> Self {
        let host = match &self.host {
            Host::Ip(IpAddr::V4(ip)) if ip.is_unspecified() => Host::Ip(Ipv4Addr::LOCALHOST.into()),
            Host::Ip(IpAddr::V6(ip)) if ip.is_unspecified() => Host::Ip(Ipv6Addr::LOCALHOST.into()),
            other => other.clone(),
        };
        Self { host, port: self.port }
    }

    /// This address, with the host of `other` if it stands for every interface.
    #[must_use]
    pub fn or_host_of(&self, other: &Self) -> Self {
        let is_everywhere = matches!(self.host, Host::Ip(ip) if ip.is_unspecified());
        Self { host: if is_everywhere { &other.host } else { &self.host }.clone(), port: self.port }
    }

    /// Whether only this machine can reach it.
    pub fn is_loopback(&self) -> bool {
        match &self.host {
            Host::Ip(ip) => ip.is_loopback(),
            Host::Name(name) => name == "localhost",
        }
    }

    /// The IP address or the name.
    pub fn host(&self) -> String {
        match &self.host {
            Host::Ip(ip) => ip.to_string(),
            Host::Name(name) => name.clone(),
        }
    }

    pub fn port(&self) -> u16 {
        self.port
    }
}

fn is_name(host: &str) -> bool {
    let label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
    };
    // Refuse a last label that consists only of digits, because such a host is probably a mistyped IP address.
    let last = host.rsplit('.').next().unwrap_or_default();
    host.len() <= HOST_LENGTH_MAX && host.split('.').all(label) && !last.bytes().all(|byte| byte.is_ascii_digit())
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Ip(ip) => SocketAddr::new(*ip, self.port).fmt(f),
            Host::Name(name) => write!(f, "{name}:{}", self.port),
        }
    }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let refused = || AddressError { text: text.to_owned() };
        let (host, port) = text.rsplit_once(':').ok_or_else(refused)?;
        let port = port.parse().map_err(|_| refused())?;
        let unbracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        Self::new(unbracketed.unwrap_or(host), port).map_err(|_| refused())
    }
}

impl TryFrom<String> for Address {
    type Error = AddressError;

    fn try_from(text: String) -> Result<Self, AddressError> {
        text.parse()
    }
}

impl From<Address> for String {
    fn from(address: Address) -> String {
        address.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_addresses_round_trip_and_invalid_addresses_are_rejected() {
        for text in ["127.0.0.1:9000", "[::1]:9000", "dc-a-1:9002", "node_1.dc-a.example:65535"] {
            assert_eq!(text.parse::<Address>().unwrap().to_string(), text);
        }
        for text in ["", "9000", ":9000", "dc-a-1", "dc-a-1:0", "dc-a-1:70000", "a b:1", "1.2.3:9000", "a..b:1", "-:x"]
        {
            let error = text.parse::<Address>().unwrap_err().to_string();
            assert!(error.contains("write host:port"), "{text}: {error}");
        }
    }

    #[test]
    fn a_node_known_by_name_listens_on_every_interface() {
        let address = |text: &str| text.parse::<Address>().unwrap();
        assert_eq!(address("dc-a-1:9000").bind().to_string(), "0.0.0.0:9000");
        assert_eq!(address("127.0.0.1:9000").bind().to_string(), "127.0.0.1:9000");
        assert_eq!(address("0.0.0.0:9000").reachable().to_string(), "127.0.0.1:9000");
    }

    #[tokio::test]
    async fn a_name_is_resolved_at_each_use() {
        let resolved = "localhost:9000".parse::<Address>().unwrap().resolve().await.unwrap();
        assert!(resolved.ip().is_loopback() && resolved.port() == 9000);
    }
}
