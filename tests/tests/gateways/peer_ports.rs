//! Sends invalid input to the ports between nodes (gRPC, bulk and gossip), with and without a node's certificate, and
//! fills them with silent connections. The node must not panic, and must keep serving.

use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use meridian_tests::{Cluster, ClusterOptions, Random, Shape};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};

const DEADLINE: Duration = Duration::from_secs(60);
const ROUNDS: usize = 150;
/// More than either port accepts.
const SILENT_CONNECTIONS: usize = 2400;
const NUMBERS: [&str; 7] = ["0", "1", "-1", "4294967296", "18446744073709551615", "%00", ""];
/// Each `N` is replaced by one of `NUMBERS`.
const BULK_REQUESTS: [&str; 8] = [
    "GET /v1/needle/N,01637037d6?from=N&to=N",
    "GET /v1/prefix/N,01637037d6?size=N",
    "GET /v1/volume/N/N?offset=N&length=N",
    "GET /v1/deletes/N/N?skip=N",
    "GET /v1/delete-counts?known=N",
    "PUT /v1/s3/N/N",
    "POST /v1/replica/N/N",
    "GET /N",
];
const GRPC_PATHS: [&str; 5] = [
    "/meridian.secrets.v1.Secrets/Exchange",
    "/meridian.replication.v1.Replication/Status",
    "/meridian.replication.v1.Replication/PullLogs",
    "/meridian.raft.v1.Raft/Exchange",
    "/",
];

/// The ports of a cluster's only node, and the certificate with which that node would call them.
struct Ports {
    grpc: String,
    bulk: String,
    gossip: String,
    name: ServerName<'static>,
    tls: rustls::ClientConfig,
}

impl Ports {
    fn of(cluster: &Cluster) -> Result<Self> {
        let home = cluster.node_directory("dc-a");
        let file: toml::Table = toml::from_str(&std::fs::read_to_string(home.join("node.toml"))?)?;
        let text = |key: &str| file["datacenter"][0]["node"][0][key].as_str().map(str::to_owned).context("a text");
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(&std::fs::read(cluster.directory().join("ca/ca.pem"))?)?)?;
        let certificate = CertificateDer::from_pem_slice(&std::fs::read(home.join("tls/node.pem"))?)?;
        let key = PrivateKeyDer::from_pem_slice(&std::fs::read(home.join("tls/node.key"))?)?;
        let tls = rustls::ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![certificate], key)?;
        let name = ServerName::try_from(format!("{}.dc-a.meridian", text("name")?))?;
        Ok(Self { grpc: text("grpc")?, bulk: text("bulk")?, gossip: text("gossip")?, name, tls })
    }

    fn connect(&self, address: &str, protocol: &str) -> Result<impl Read + Write + use<>> {
        let mut tls = self.tls.clone();
        tls.alpn_protocols = vec![protocol.into()];
        let socket = TcpStream::connect(address)?;
        socket.set_read_timeout(Some(DEADLINE))?;
        socket.set_nodelay(true)?;
        Ok(rustls::StreamOwned::new(rustls::ClientConnection::new(Arc::new(tls), self.name.clone())?, socket))
    }

    /// Returns the status of the response.
    fn call_bulk(&self, request: &str, body: &[u8]) -> Result<u16> {
        let mut stream = self.connect(&self.bulk, "http/1.1")?;
        let head = format!("{request} HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n", body.len());
        stream.write_all(&[head.as_bytes(), body].concat())?;
        let mut start = [0; 12];
        stream.read_exact(&mut start)?;
        Ok(std::str::from_utf8(&start[9..])?.parse()?)
    }

    /// Sends `body` on the first stream of a new HTTP/2 connection, and waits until the node responds on that stream.
    fn call_grpc(&self, path: &str, body: &[u8]) -> Result<()> {
        let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
            [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, stream], payload].concat()
        };
        let mut headers = Vec::new();
        let fixed = [(":method", "POST"), (":scheme", "https"), (":authority", "a")];
        for (name, value) in fixed.into_iter().chain([(":path", path), ("content-type", "application/grpc")]) {
            headers
                .extend([&[0, name.len() as u8][..], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat());
        }
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        let mut stream = self.connect(&self.grpc, "h2")?;
        stream.write_all(&[preface, frame(4, 0, 0, &[]), frame(1, 4, 1, &headers), frame(0, 1, 1, body)].concat())?;
        loop {
            let mut head = [0; 9];
            stream.read_exact(&mut head)?;
            if head[8] == 1 {
                return Ok(());
            }
            stream.read_exact(&mut vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize])?;
        }
    }
}

fn send_invalid_input(ports: &Ports, random: &Random) -> Result<()> {
    let pick = |from: &[&'static str]| from[random.below(from.len() as u64) as usize];
    let noise = || (0..random.below(600)).map(|_| random.below(256) as u8).collect::<Vec<u8>>();
    let datagrams = UdpSocket::bind("127.0.0.1:0")?;
    for _ in 0..ROUNDS {
        datagrams.send_to(&noise(), &ports.gossip)?;
        for address in [&ports.grpc, &ports.bulk] {
            // The start of a TLS handshake. The node may close the connection before everything is written.
            let _ = TcpStream::connect(address)?.write_all(&[vec![0x16, 3, 1, 0, 40], noise()].concat());
        }
        let filled = |letter: char| if letter == 'N' { pick(&NUMBERS).to_owned() } else { letter.to_string() };
        let request: String = pick(&BULK_REQUESTS).chars().map(filled).collect();
        let status = ports.call_bulk(&request, &[]).with_context(|| request.clone())?;
        ensure!(status < 500 || status == 503, "{status} to {request}");
        // Noise, or groups of Protocol Buffers within each other.
        let message = if random.below(4) == 0 { vec![0x7b; 16_000] } else { noise() };
        let length = if random.below(4) == 0 { u32::MAX } else { message.len() as u32 };
        let (path, body) = (pick(&GRPC_PATHS), [&[0][..], &length.to_be_bytes(), &message].concat());
        ports.call_grpc(path, &body).with_context(|| path.to_owned())?;
    }
    Ok(())
}

async fn start() -> Result<Cluster> {
    Cluster::start(ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Nodes) }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_input_at_the_ports_between_nodes_does_no_harm() -> Result<()> {
    let cluster = start().await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket("kept").await?;
    s3.put("kept", "before", "text").await?;
    tokio::task::block_in_place(|| send_invalid_input(&Ports::of(&cluster)?, &Random::of_test("peer ports")))?;
    let log = cluster.log("dc-a");
    ensure!(!log.contains("panick"), "a panic: {log}");
    s3.put("kept", "after", "text").await?;
    ensure!(s3.get("kept", "before").await?.is_some(), "the object is gone");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_connections_do_not_lock_out_nodes() -> Result<()> {
    let allowed = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: allowed.maximum, ..allowed })?;
    let cluster = start().await?;
    let ports = Ports::of(&cluster)?;
    let fill = |address: &str| {
        let connect = |_| {
            // The pause keeps the port's accept queue from overflowing.
            std::thread::sleep(Duration::from_micros(500));
            TcpStream::connect(address)
        };
        (0..SILENT_CONNECTIONS).map(connect).collect::<Result<Vec<_>, _>>()
    };
    tokio::task::block_in_place(|| {
        let silent = fill(&ports.grpc)?;
        ports.call_grpc("/", &[]).context("the gRPC port")?;
        drop(silent);
        let _silent = fill(&ports.bulk)?;
        ports.call_bulk("GET /", &[]).context("the bulk port").map(drop)
    })
}
