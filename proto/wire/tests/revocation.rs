//! Tests that connections end when the certificate of a peer is no longer trusted (`replaced-is-revoked`).

mod cluster;

use std::io::{self, ErrorKind};

use meridian_wire::tls::Identity;
use meridian_wire::{BoxedPipe, Members, Revocation};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsAcceptor;

use cluster::{Authority, CALLER_NAME, DEADLINE, NAME, members};

/// Returns the server's end and the client's end of a new connection.
async fn connect(server: &Identity, members: &Members, client: &Identity) -> (BoxedPipe, io::Result<BoxedPipe>) {
    let (near, far) = tokio::io::duplex(64 << 10);
    let acceptor = TlsAcceptor::from(server.rustls_server(members.clone()).unwrap());
    let dialing = client.connect_bulk(ServerName::try_from(NAME).unwrap(), near);
    let (accepted, dialed) = tokio::join!(acceptor.accept(far), dialing);
    let accepted: BoxedPipe = match accepted {
        Ok(stream) => Box::new(members.admit(stream, server)),
        // The client has refused the server, and has closed its end.
        Err(_) => Box::new(tokio::io::empty()),
    };
    (accepted, dialed.map(|stream| Box::new(stream) as BoxedPipe))
}

/// Sends a byte from the client to the server.
async fn call(server: &Identity, client: &Identity) -> Result<(), ErrorKind> {
    let (mut accepted, dialed) = connect(server, &members(), client).await;
    let mut dialed = dialed.map_err(|error| error.kind())?;
    dialed.write_all(b"x").await.unwrap();
    accepted.read_u8().await.map(drop).map_err(|error| error.kind())
}

fn before(issued_before_unix_ms: u64, except: &[&str]) -> Revocation {
    Revocation { issued_before_unix_ms, except: except.iter().map(|name| (*name).to_owned()).collect() }
}

/// Makes a change while `pipe` waits for its peer, and checks that the wait fails.
async fn assert_breaks(mut pipe: BoxedPipe, change: impl FnOnce()) {
    let waiting = tokio::spawn(async move { pipe.read_u8().await });
    tokio::task::yield_now().await;
    assert!(!waiting.is_finished());
    change();
    let read = tokio::time::timeout(DEADLINE, waiting).await.unwrap().unwrap();
    assert_eq!(read.unwrap_err().kind(), ErrorKind::PermissionDenied);
}

#[tokio::test]
async fn a_revoked_certificate_is_refused_as_client_and_as_server() {
    let authority = Authority::new();
    let refused = Err(ErrorKind::PermissionDenied);
    let server = authority.node_issued_at(NAME, 10);
    assert_eq!(server.issued_unix_ms(), 10);
    server.set_revocations(vec![before(5, &[]), before(10, &["n3.dc-a.meridian"])]);
    for (name, issued_unix_ms, expected) in [
        (CALLER_NAME, 10, Ok(())),
        (CALLER_NAME, 9, refused),
        ("n3.dc-a.meridian", 9, Ok(())),
        ("n3.dc-a.meridian", 4, refused),
    ] {
        let client = authority.node_issued_at(name, issued_unix_ms);
        assert_eq!(call(&server, &client).await, expected, "{name} at {issued_unix_ms}");
    }
    assert_eq!(call(&server, &authority.node(CALLER_NAME)).await, refused, "a certificate without a time");
    let client = authority.node_issued_at(CALLER_NAME, 11);
    client.set_revocations(vec![before(11, &[])]);
    assert_eq!(call(&server, &client).await, refused, "the client has talked to a revoked server");
}

#[tokio::test]
async fn open_connections_break_when_their_peer_is_locked_out() {
    let authority = Authority::new();
    let nodes = || (authority.node_issued_at(NAME, 1), members(), authority.node_issued_at(CALLER_NAME, 1));

    let (server, known, client) = nodes();
    let (accepted, _dialed) = connect(&server, &known, &client).await;
    assert_breaks(accepted, || server.set_revocations(vec![before(2, &[])])).await;

    let (server, known, client) = nodes();
    let (_accepted, dialed) = connect(&server, &known, &client).await;
    assert_breaks(dialed.unwrap(), || client.set_revocations(vec![before(2, &[])])).await;

    let (server, known, client) = nodes();
    let (accepted, _dialed) = connect(&server, &known, &client).await;
    assert_breaks(accepted, || server.replace(&Authority::new().node(NAME))).await;

    let (server, known, client) = nodes();
    let (accepted, _dialed) = connect(&server, &known, &client).await;
    assert_breaks(accepted, || known.replace([], vec![CALLER_NAME.to_owned()])).await;
}

#[tokio::test]
async fn only_the_connections_of_a_revoked_peer_break_and_their_unread_bytes_are_dropped() {
    let authority = Authority::new();
    let (server, client) = (authority.node_issued_at(NAME, 5), authority.node_issued_at(CALLER_NAME, 5));
    let (mut accepted, dialed) = connect(&server, &members(), &client).await;
    let mut dialed = dialed.unwrap();
    dialed.write_all(b"xy").await.unwrap();
    server.replace(&authority.node_issued_at(NAME, 6));
    server.set_revocations(vec![before(5, &[])]);
    assert_eq!(accepted.read_u8().await.unwrap(), b'x');
    server.set_revocations(vec![before(6, &[])]);
    assert_eq!(accepted.read_u8().await.unwrap_err().kind(), ErrorKind::PermissionDenied);
}
