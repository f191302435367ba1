//! Finds the address of a client behind a load balancer, from `X-Forwarded-For` or the PROXY protocol.
//!
//! Invariant: only a trusted proxy can name another address than its own, and only in the one configured way.
//!
//! Source: <https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use http::HeaderMap;
use ipnet::IpNet;
use ppp::{v1, v2};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt};

/// The longest header of version 1, and the most bytes after the fixed part of version 2.
const LINE_SIZE_MAX: usize = 107;
const PAYLOAD_SIZE_MAX: usize = 4096;
/// No header of version 1 is shorter, and this part of version 2 is its signature.
const START_SIZE: usize = 12;

/// How a proxy passes on the address of its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AddressSource {
    XForwardedFor,
    ProxyProtocol,
}

/// The proxies whose word on a client's address counts.
#[derive(Debug, Clone)]
pub struct TrustedProxies {
    networks: Vec<IpNet>,
    source: AddressSource,
}

impl TrustedProxies {
    /// `networks` are addresses, or blocks such as `10.0.0.0/8`.
    ///
    /// # Errors
    /// The first text that is neither.
    pub fn new(networks: &[String], source: AddressSource) -> Result<Self, &str> {
        let parsed = networks.iter().map(|it| it.parse().or(it.parse::<IpAddr>().map(IpNet::from)).or(Err(&it[..])));
        Ok(Self { networks: parsed.collect::<Result<_, _>>()?, source })
    }

    fn trusts(&self, address: SocketAddr) -> bool {
        self.networks.iter().any(|network| network.contains(&address.ip().to_canonical()))
    }

    /// The client of a connection. Reads exactly the header of the PROXY protocol, if `peer` must send one.
    pub(crate) async fn of_connection(
        &self,
        stream: &mut (impl AsyncRead + Unpin),
        peer: SocketAddr,
    ) -> io::Result<SocketAddr> {
        if self.source != AddressSource::ProxyProtocol || !self.trusts(peer) {
            return Ok(peer);
        }
        let (mut header, invalid) = (vec![0; START_SIZE], || io::Error::other("it begins with no valid PROXY header"));
        stream.read_exact(&mut header).await?;
        if header == v2::PROTOCOL_PREFIX {
            let (kind, size) = (stream.read_u16().await?, stream.read_u16().await?);
            let mut payload = vec![0; Some(size.into()).filter(|it| *it <= PAYLOAD_SIZE_MAX).ok_or_else(invalid)?];
            stream.read_exact(&mut payload).await?;
            let header = [&header[..], &kind.to_be_bytes(), &size.to_be_bytes(), &payload].concat();
            let header = v2::Header::try_from(&header[..]).map_err(|_| invalid())?;
            return Ok(match (header.command, header.addresses) {
                (v2::Command::Proxy, v2::Addresses::IPv4(it)) => (it.source_address, it.source_port).into(),
                (v2::Command::Proxy, v2::Addresses::IPv6(it)) => (it.source_address, it.source_port).into(),
                _ => peer, // the proxy's own check of health
            });
        }
        while header.starts_with(b"PROXY ") && !header.ends_with(b"\r\n") && header.len() < LINE_SIZE_MAX {
            header.push(stream.read_u8().await?);
        }
        Ok(match v1::Header::try_from(&header[..]).map_err(|_| invalid())?.addresses {
            v1::Addresses::Tcp4(it) => (it.source_address, it.source_port).into(),
            v1::Addresses::Tcp6(it) => (it.source_address, it.source_port).into(),
            v1::Addresses::Unknown => peer,
        })
    }

    /// The client of a request: the last address in the chain that is not trusted. Each proxy appends the address of
    /// its peer, so all before that one may be forged. An entry that is no address gives 0.0.0.0.
    pub(crate) fn of_request(&self, headers: &HeaderMap, mut peer: SocketAddr) -> SocketAddr {
        if self.source != AddressSource::XForwardedFor {
            return peer;
        }
        let lines = headers.get_all("x-forwarded-for").iter().rev();
        for entry in lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b',')) {
            if !self.trusts(peer) {
                break;
            }
            let text = std::str::from_utf8(entry).unwrap_or_default().trim();
            match text.parse().or_else(|_| text.parse().map(|address| SocketAddr::new(address, 0))) {
                Ok(address) => peer = address,
                Err(_) => return (Ipv4Addr::UNSPECIFIED, 0).into(),
            }
        }
        peer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxies(source: AddressSource) -> TrustedProxies {
        TrustedProxies::new(&["10.0.0.0/8".to_owned(), "::1".to_owned()], source).unwrap()
    }

    #[test]
    fn only_the_entries_of_trusted_proxies_count() {
        for (peer, lines, client) in [
            ("10.0.0.1:5", &[][..], "10.0.0.1"),
            ("9.9.9.9:5", &["1.1.1.1"], "9.9.9.9"),
            ("[::ffff:10.0.0.1]:5", &["1.1.1.1, 2.2.2.2:80"], "2.2.2.2"),
            ("[::1]:5", &["1.1.1.1", "2001:db8::1,10.0.0.2"], "2001:db8::1"),
            ("10.0.0.1:5", &["1.1.1.1, unknown"], "0.0.0.0"),
        ] {
            let headers = lines.iter().map(|line| ("x-forwarded-for".parse().unwrap(), line.parse().unwrap()));
            let (headers, peer): (HeaderMap, _) = (headers.collect(), peer.parse().unwrap());
            assert_eq!(proxies(AddressSource::XForwardedFor).of_request(&headers, peer).ip().to_string(), client);
            assert_eq!(proxies(AddressSource::ProxyProtocol).of_request(&headers, peer), peer);
        }
    }

    #[tokio::test]
    async fn exactly_the_proxy_header_is_read() {
        let binary =
            |command: u8| [v2::PROTOCOL_PREFIX, &[command, 0x11, 0, 12, 1, 2, 3, 4, 5, 6, 7, 8, 0, 9, 0, 80]].concat();
        for (peer, header, client) in [
            ("10.0.0.1:5", b"PROXY TCP4 1.2.3.4 5.6.7.8 9 80\r\n".to_vec(), Some("1.2.3.4:9")),
            ("10.0.0.1:5", b"PROXY UNKNOWN\r\n".to_vec(), Some("10.0.0.1:5")),
            ("10.0.0.1:5", binary(0x21), Some("1.2.3.4:9")),
            ("10.0.0.1:5", binary(0x20), Some("10.0.0.1:5")),
            ("10.0.0.1:5", b"GET / HTTP/1.1\r\n".to_vec(), None),
            ("10.0.0.1:5", b"PROXY ".repeat(100), None),
            ("9.9.9.9:5", Vec::new(), Some("9.9.9.9:5")),
        ] {
            let (sent, proxies) = ([&header[..], b"rest"].concat(), proxies(AddressSource::ProxyProtocol));
            let mut stream = &sent[..];
            let found = proxies.of_connection(&mut stream, peer.parse().unwrap()).await.ok();
            assert_eq!(found.map(|it| it.to_string()).as_deref(), client);
            assert!(client.is_none() || stream == b"rest");
        }
    }
}
