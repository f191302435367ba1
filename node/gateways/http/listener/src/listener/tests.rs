//! Tests of the listener: stalled, excess and failed handshakes, and the peer information that handlers get over plain
//! HTTP and TLS.

use std::sync::atomic::{AtomicU64, Ordering};

use http_body_util::Full;
use hyper_util::rt::TokioExecutor;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ProtocolVersion, RootCertStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;

use super::*;
use crate::tls::IdentityFiles;

/// The timeout for events that should happen at once. It is long enough for a busy machine.
const SOON: Duration = Duration::from_secs(20);

struct Server {
    address: SocketAddr,
    counts: Arc<ListenerCounts>,
    certificate: String,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
    _directory: tempfile::TempDir,
}

impl Server {
    /// Starts a server that responds to each request with the TLS version, the HTTP version and the host.
    async fn start(limits: ListenerLimits, tls: bool) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (certificate, key) = (directory.path().join("cert.pem"), directory.path().join("key.pem"));
        let made = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
        std::fs::write(&certificate, made.cert.pem()).unwrap();
        std::fs::write(&key, made.signing_key.serialize_pem()).unwrap();
        std::fs::set_permissions(&key, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        let tls = tls.then(|| Arc::new(ClientTls::open(IdentityFiles { certificate, key }, Vec::new()).unwrap()));
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, counts) = (socket.local_addr().unwrap(), Arc::new(ListenerCounts::default()));
        let refusal = b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n";
        let listener =
            Listener { name: "test", limits, tls, refusal, counts: Arc::clone(&counts), access: None, proxies: None };
        let (stop, stopped) = oneshot::channel();
        let handler = |request: Request<RequestBody>, peer: Peer| async move {
            let tls = peer.tls.map_or("none", TlsVersion::name);
            let host = request.headers()["host"].to_str().unwrap().to_owned();
            Response::new(Full::new(Bytes::from(format!("{tls} {:?} {host}", request.version()))))
        };
        let stopped = async {
            let _ = stopped.await;
        };
        let task = tokio::spawn(async move { listener.serve(socket.into(), handler, stopped).await });
        let certificate = made.cert.pem();
        Self { address, counts, certificate, stop, task, _directory: directory }
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    async fn connect_tls(
        &self,
        version: &'static rustls::SupportedProtocolVersion,
        alpn: &[&[u8]],
    ) -> tokio_rustls::client::TlsStream<TcpStream> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.certificate.as_bytes()).unwrap()).unwrap();
        let mut config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .with_protocol_versions(&[version])
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        let connector = TlsConnector::from(Arc::new(config));
        connector.connect(ServerName::try_from("localhost").unwrap(), self.connect().await).await.unwrap()
    }

    async fn stop(self) {
        self.stop.send(()).unwrap();
        tokio::time::timeout(SOON, self.task).await.expect("the listener did not stop").unwrap();
    }
}

async fn until(counter: &AtomicU64, wanted: u64) {
    let reached = async {
        while counter.load(Ordering::Relaxed) != wanted {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(SOON, reached).await.expect("the counter did not reach the wanted value");
}

async fn is_closed(stream: &mut TcpStream) -> bool {
    let read = tokio::time::timeout(SOON, stream.read(&mut [0; 1])).await;
    matches!(read, Ok(Ok(0) | Err(_)))
}

async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> String {
    stream.write_all(b"GET / HTTP/1.1\r\nHost: a.test\r\nConnection: close\r\n\r\n").await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn handlers_get_the_transport_of_a_request() {
    let server = Server::start(ListenerLimits::default(), true).await;
    for (version, name) in [(&rustls::version::TLS12, "TLSv1.2"), (&rustls::version::TLS13, "TLSv1.3")] {
        let stream = server.connect_tls(version, &[b"http/1.1"]).await;
        assert!(exchange(stream).await.ends_with(&format!("{name} HTTP/1.1 a.test")));
    }
    let stream = server.connect_tls(&rustls::version::TLS13, &[b"http/1.1", b"h2"]).await;
    let session = stream.get_ref().1;
    assert_eq!(session.alpn_protocol(), Some(&b"h2"[..]), "HTTP/2 must be preferred");
    assert_eq!(session.protocol_version(), Some(ProtocolVersion::TLSv1_3));
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    let driver = tokio::spawn(connection);
    let request = Request::get("https://b.test:9000/x").body(Full::<Bytes>::default()).unwrap();
    let response = sender.send_request(request).await.unwrap().into_body();
    let body = http_body_util::BodyExt::collect(response).await.unwrap().to_bytes();
    assert_eq!(body, "TLSv1.3 HTTP/2.0 b.test:9000");
    drop(sender);
    let _ = driver.await;
    assert_eq!(server.counts.handshakes_ok.load(Ordering::Relaxed), 3);
    server.stop().await;

    let server = Server::start(ListenerLimits::default(), false).await;
    assert!(exchange(server.connect().await).await.ends_with("none HTTP/1.1 a.test"));
    server.stop().await;
}

#[tokio::test]
async fn slow_tls_handshakes_time_out() {
    let limits = ListenerLimits { handshake_timeout: Duration::from_millis(100), ..Default::default() };
    let server = Server::start(limits, true).await;
    let mut silent = server.connect().await;
    let mut slow = server.connect().await;
    slow.write_all(&[0x16, 0x03, 0x01]).await.unwrap(); // the start of a record, and then nothing
    assert!(is_closed(&mut silent).await && is_closed(&mut slow).await);
    until(&server.counts.handshakes_late, 2).await;
    let mut plain = server.connect().await;
    plain.write_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
    let mut response = Vec::new();
    let _ = plain.read_to_end(&mut response).await;
    assert!(!response.starts_with(b"HTTP"), "plain HTTP got a response on a TLS port: {response:?}");
    until(&server.counts.handshakes_failed, 1).await;
    until(&server.counts.connections, 0).await;
    server.stop().await;
}

/// Connects a client that sends its TLS ClientHello and nothing more.
async fn says_hello(server: &Server) -> TcpStream {
    let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let name = ServerName::try_from("localhost").unwrap();
    let mut hello = Vec::new();
    rustls::ClientConnection::new(Arc::new(config), name).unwrap().write_tls(&mut hello).unwrap();
    let mut stream = server.connect().await;
    stream.write_all(&hello).await.unwrap();
    stream.read_exact(&mut [0; 64]).await.unwrap(); // the server replied, so the handshake holds a slot
    stream
}

#[tokio::test]
async fn silent_connections_block_neither_handshakes_nor_shutdown() {
    let limits =
        ListenerLimits { handshakes_max: 2, handshake_timeout: Duration::from_secs(3600), ..Default::default() };
    let server = Server::start(limits, true).await;
    let mut silent = Vec::new();
    for _ in 0..20 {
        let mut stream = server.connect().await;
        stream.write_all(&[0x16, 0x03, 0x01]).await.unwrap();
        silent.push(stream);
    }
    until(&server.counts.connections, 20).await;
    assert!(exchange(server.connect_tls(&rustls::version::TLS13, &[]).await).await.contains("TLSv1.3"));
    assert_eq!(server.counts.handshakes_refused.load(Ordering::Relaxed), 0);
    // Clients that have sent their hello now hold all handshake slots. A new client can still connect, because the
    // server closes the oldest handshake.
    let (mut oldest, mut second) = (says_hello(&server).await, says_hello(&server).await);
    assert!(exchange(server.connect_tls(&rustls::version::TLS12, &[]).await).await.contains("TLSv1.2"));
    let ended = tokio::time::timeout(SOON, oldest.read_to_end(&mut Vec::new())).await;
    assert!(ended.is_ok(), "the oldest handshake was not closed");
    until(&server.counts.handshakes_refused, 1).await;
    let waits = tokio::time::timeout(Duration::from_millis(50), second.read_to_end(&mut Vec::new())).await;
    assert!(waits.is_err(), "the newer handshake was closed too");
    server.stop().await;
}

#[tokio::test]
async fn incomplete_headers_and_idle_connections_time_out() {
    for tls in [false, true] {
        let limits = ListenerLimits { header_timeout: Duration::from_millis(200), ..Default::default() };
        let server = Server::start(limits, tls).await;
        for begun in [&b""[..], b"GET / HT", b"GET / HTTP/1.1\r\nHost: a\r\n", b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"] {
            let mut response = Vec::new();
            let ended = if tls {
                let mut stream = server.connect_tls(&rustls::version::TLS13, &[b"http/1.1"]).await;
                stream.write_all(begun).await.unwrap();
                tokio::time::timeout(SOON, stream.read_to_end(&mut response)).await
            } else {
                let mut stream = server.connect().await;
                stream.write_all(begun).await.unwrap();
                tokio::time::timeout(SOON, stream.read_to_end(&mut response)).await
            };
            assert!(ended.is_ok(), "{tls}: the connection was not closed");
            assert_eq!(response.starts_with(b"HTTP/1.1 200"), begun.ends_with(b"\r\n\r\n"), "{tls}: {response:?}");
        }
        until(&server.counts.connections, 0).await;
        server.stop().await;
    }
}

#[tokio::test]
async fn connections_over_the_limit_get_a_response_over_plain_http_only() {
    for tls in [false, true] {
        let server = Server::start(ListenerLimits { connections_max: 0, ..Default::default() }, tls).await;
        let mut response = Vec::new();
        let _ = server.connect().await.read_to_end(&mut response).await;
        assert_eq!(response.starts_with(b"HTTP/1.1 503"), !tls, "{response:?}");
        until(&server.counts.connections_refused, 1).await;
        server.stop().await;
    }
}
