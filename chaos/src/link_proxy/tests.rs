//! Tests of the proxy over real sockets: which bytes arrive, wait or are lost, and when.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::{BUFFER_SIZE_MAX, Direction, Flow, LinkCounters, LinkProxy};

/// Timeout of every wait in these tests. It is far longer than needed.
const DEADLINE: Duration = Duration::from_secs(20);

/// A listening socket behind a proxy. The test controls both ends of each connection.
struct Line {
    listener: TcpListener,
    proxy: LinkProxy,
}

impl Line {
    async fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = LinkProxy::start(listener.local_addr().unwrap()).await.unwrap();
        Self { listener, proxy }
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.proxy.address()).await.unwrap()
    }

    async fn accept(&self) -> TcpStream {
        in_time(self.listener.accept()).await.unwrap().0
    }

    async fn pair(&self) -> (TcpStream, TcpStream) {
        (self.connect().await, self.accept().await)
    }

    async fn until(&self, condition: impl Fn(LinkCounters) -> bool) {
        let reached = async {
            while !condition(self.proxy.control().counters()) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let timely = tokio::time::timeout(DEADLINE, reached).await;
        assert!(timely.is_ok(), "{:?}", self.proxy.control().counters());
    }
}

async fn in_time<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, work).await.expect("timed out")
}

async fn read_bytes(stream: &mut TcpStream, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    in_time(stream.read_exact(&mut bytes)).await.unwrap();
    bytes
}

/// How a connection ended: `None` for FIN, else the error.
async fn end_of(stream: &mut TcpStream) -> Option<ErrorKind> {
    let mut rest = Vec::new();
    in_time(stream.read_to_end(&mut rest)).await.err().map(|error| error.kind())
}

fn is_silent(stream: &TcpStream) -> bool {
    stream.try_read(&mut [0; 1]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

fn noise(size: usize) -> Vec<u8> {
    (0..size).map(|index| (index.wrapping_mul(0x9e37_79b9) >> 11) as u8).collect()
}

#[tokio::test]
async fn bytes_pass_unchanged_both_ways_and_are_counted() {
    let line = Line::new().await;
    let (mut client, mut server) = line.pair().await;
    let (there, back) = (noise(3_000_000), noise(1_000_001));
    let (sent_there, sent_back) = (there.clone(), back.clone());
    let (client, server) = in_time(async {
        tokio::join!(
            async {
                client.write_all(&sent_there).await.unwrap();
                client.shutdown().await.unwrap();
                let mut got = Vec::new();
                client.read_to_end(&mut got).await.unwrap();
                got
            },
            async {
                let mut got = Vec::new();
                server.read_to_end(&mut got).await.unwrap();
                // The open direction of a half-closed connection still works.
                server.write_all(&sent_back).await.unwrap();
                server.shutdown().await.unwrap();
                got
            }
        )
    })
    .await;
    assert!(client == back && server == there);
    line.until(|counters| counters.open == 0).await;
    let counters = line.proxy.control().counters();
    assert_eq!((counters.accepted, counters.unreachable), (1, 0));
    assert_eq!((counters.forward.taken_bytes, counters.forward.delivered_bytes), (3_000_000, 3_000_000));
    assert_eq!((counters.backward.delivered_bytes, counters.backward.lost_bytes), (1_000_001, 0));
}

#[tokio::test]
async fn bytes_sent_during_a_cut_arrive_after_the_heal() {
    let line = Line::new().await;
    let (mut client, mut server) = line.pair().await;
    line.proxy.control().cut();
    client.write_all(b"request").await.unwrap();
    server.write_all(b"reply").await.unwrap();
    line.until(|counters| counters.forward.taken_bytes == 7 && counters.backward.taken_bytes == 5).await;
    assert!(is_silent(&client) && is_silent(&server));
    line.proxy.control().heal();
    assert_eq!(read_bytes(&mut server, 7).await, b"request");
    assert_eq!(read_bytes(&mut client, 5).await, b"reply");
}

#[tokio::test]
async fn no_connection_is_established_while_one_direction_is_cut() {
    let line = Line::new().await;
    line.proxy.control().set_flow(Direction::Backward, Flow::Held);
    let mut early = line.connect().await;
    early.write_all(b"hello").await.unwrap();
    let gone = line.connect().await;
    line.until(|counters| counters.open == 2 && counters.forward.taken_bytes == 5).await;
    drop(gone);
    line.until(|counters| counters.open == 1).await; // the target never sees a client that disconnected meanwhile
    line.proxy.control().heal();
    let mut server = line.accept().await;
    assert_eq!(read_bytes(&mut server, 5).await, b"hello");
    assert_eq!(line.proxy.control().counters().forward.delivered_bytes, 5);
}

#[tokio::test]
async fn after_losing_bytes_a_connection_delivers_nothing_more_in_that_direction() {
    let line = Line::new().await;
    let (mut client, mut server) = line.pair().await;
    line.proxy.control().set_flow(Direction::Backward, Flow::Lost);
    client.write_all(b"request").await.unwrap();
    assert_eq!(read_bytes(&mut server, 7).await, b"request");
    server.write_all(b"reply").await.unwrap();
    line.until(|counters| counters.backward.lost_bytes == 5).await;
    line.proxy.control().heal();
    server.write_all(b"again").await.unwrap();
    client.write_all(b"more").await.unwrap();
    assert_eq!(read_bytes(&mut server, 4).await, b"more");
    line.until(|counters| counters.backward.lost_bytes == 10).await;
    assert!(is_silent(&client));

    let (mut client, mut server) = line.pair().await;
    server.write_all(b"reply").await.unwrap();
    assert_eq!(read_bytes(&mut client, 5).await, b"reply");
}

#[tokio::test]
async fn delays_are_set_per_direction() {
    let line = Line::new().await;
    let control = line.proxy.control();
    control.set_delay(Direction::Forward, Duration::from_millis(40));
    control.set_delay(Direction::Backward, Duration::from_millis(20));
    let connecting = Instant::now();
    let (mut client, mut server) = line.pair().await;
    assert!(connecting.elapsed() >= Duration::from_millis(60), "the handshake must take a round trip");
    let sent = Instant::now();
    client.write_all(b"1").await.unwrap();
    client.write_all(b"2").await.unwrap();
    assert_eq!(read_bytes(&mut server, 2).await, b"12");
    let arrived = sent.elapsed();
    assert!(arrived >= Duration::from_millis(40) && arrived < DEADLINE / 10, "{arrived:?}");
    server.write_all(b"3").await.unwrap();
    read_bytes(&mut client, 1).await;
    assert!(sent.elapsed() >= Duration::from_millis(60));
}

#[tokio::test]
async fn all_connections_share_the_rate_limit_which_can_be_removed() {
    const SIZE: usize = 64 << 10;
    let line = Line::new().await;
    let (mut first, mut first_end) = line.pair().await;
    let (mut second, mut second_end) = line.pair().await;
    line.proxy.control().set_rate(Direction::Forward, NonZeroU64::new(256 << 10));
    let started = Instant::now();
    first.write_all(&noise(SIZE)).await.unwrap();
    second.write_all(&noise(SIZE)).await.unwrap();
    assert_eq!(read_bytes(&mut first_end, SIZE).await, noise(SIZE));
    assert_eq!(read_bytes(&mut second_end, SIZE).await, noise(SIZE));
    assert!(started.elapsed() >= Duration::from_millis(500), "{:?}", started.elapsed());

    line.proxy.control().set_rate(Direction::Forward, NonZeroU64::new(1)); // the next write would take hours
    first.write_all(&noise(SIZE)).await.unwrap();
    line.until(|counters| counters.forward.taken_bytes == 3 * SIZE as u64).await;
    line.proxy.control().set_rate(Direction::Forward, None);
    assert_eq!(read_bytes(&mut first_end, SIZE).await, noise(SIZE));
}

#[tokio::test]
async fn a_blackhole_accepts_connections_and_never_responds() {
    let line = Line::new().await;
    let (mut client, mut server) = line.pair().await;
    line.proxy.control().blackhole();
    let mut swallowed = line.connect().await;
    swallowed.write_all(b"anybody there?").await.unwrap();
    line.until(|counters| counters.forward.lost_bytes == 14).await;
    client.write_all(b"x").await.unwrap();
    assert_eq!(read_bytes(&mut server, 1).await, b"x", "existing connections must keep working");
    line.proxy.control().heal();
    let (_healthy, _its_server) = line.pair().await; // the target accepts this connection, not `swallowed`
    swallowed.write_all(b"!").await.unwrap();
    line.until(|counters| counters.forward.lost_bytes == 15).await;
    assert!(is_silent(&swallowed));
    drop(swallowed);
    line.until(|counters| counters.open == 2).await;
}

#[tokio::test]
async fn a_reset_breaks_running_connections_at_both_ends() {
    let line = Line::new().await;
    let (mut client, mut server) = line.pair().await;
    line.proxy.control().cut();
    client.write_all(b"half a request").await.unwrap();
    line.until(|counters| counters.forward.taken_bytes == 14).await;
    line.proxy.control().reset();
    assert_eq!(end_of(&mut client).await, Some(ErrorKind::ConnectionReset));
    assert_eq!(end_of(&mut server).await, Some(ErrorKind::ConnectionReset));
    line.proxy.control().heal();
    let (mut client, mut server) = line.pair().await;
    client.write_all(b"x").await.unwrap();
    assert_eq!(read_bytes(&mut server, 1).await, b"x");
    server.set_zero_linger().unwrap();
    drop(server);
    assert_eq!(end_of(&mut client).await, Some(ErrorKind::ConnectionReset), "a reset must reach the other end");
}

#[tokio::test]
async fn end_of_stream_during_a_cut_is_delayed_like_bytes() {
    let line = Line::new().await;
    let (mut client, mut server) = line.pair().await;
    line.proxy.control().cut();
    client.write_all(b"last words").await.unwrap();
    client.shutdown().await.unwrap();
    line.until(|counters| counters.forward.taken_bytes == 10).await;
    assert!(is_silent(&server));
    line.proxy.control().heal();
    assert_eq!(read_bytes(&mut server, 10).await, b"last words");
    assert_eq!(end_of(&mut server).await, None);
}

#[tokio::test]
async fn a_cut_link_buffers_a_bounded_number_of_bytes_without_loss() {
    const SIZE: usize = 64 << 20;
    let line = Line::new().await;
    let (mut client, mut server) = line.pair().await;
    line.proxy.control().cut();
    let writing: JoinHandle<TcpStream> = tokio::spawn(async move {
        client.write_all(&noise(SIZE)).await.unwrap();
        client
    });
    let almost_full = (BUFFER_SIZE_MAX - (16 << 10)) as u64;
    line.until(|counters| counters.forward.taken_bytes > almost_full).await;
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    assert!(line.proxy.control().counters().forward.taken_bytes <= BUFFER_SIZE_MAX as u64);
    assert!(!writing.is_finished(), "the cut must block the sender");
    line.proxy.control().heal();
    assert!(read_bytes(&mut server, SIZE).await == noise(SIZE));
    in_time(writing).await.unwrap();
}

#[tokio::test]
async fn connections_are_reset_if_the_target_is_down_and_closed_when_the_proxy_stops() {
    let line = Line::new().await;
    let address: SocketAddr = line.proxy.address();
    let (mut client, mut server) = line.pair().await;
    let Line { listener, proxy } = line;
    drop(listener);
    let mut refused = TcpStream::connect(address).await.unwrap();
    assert_eq!(end_of(&mut refused).await, Some(ErrorKind::ConnectionReset));
    assert_eq!(proxy.control().counters().unreachable, 1);
    drop(proxy);
    assert_eq!((end_of(&mut client).await, end_of(&mut server).await), (None, None));
    let gone = async {
        while TcpStream::connect(address).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    in_time(gone).await;
}
