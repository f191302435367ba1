//! A client against a store that misbehaves.

use std::sync::Arc;
use std::time::Duration;

use meridian_outside::{Dependency, DependencyKind};
use object_store::{GetOptions, GetResult};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::{RemoteError, RemoteSettings};

const RANGE: &str = "206 OK\r\ncontent-range: bytes 0-99/100";

/// Requests 100 bytes. The store announces `length` bytes, sends `body`, and then one byte every four seconds.
async fn get(head: &str, length: u64, body: &str) -> object_store::Result<GetResult> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = Some(format!("http://{}", listener.local_addr().unwrap()));
    let response = format!("HTTP/1.1 {head}\r\ncontent-length: {length}\r\n\r\n{body}");
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
        let mut next = response.as_bytes();
        while stream.write_all(next).await.is_ok() {
            tokio::time::sleep(Duration::from_secs(4)).await;
            next = b"x";
        }
    });
    let (url, access_key) = ("s3://bucket".to_owned(), Some("KEY".to_owned()));
    let settings = RemoteSettings { url, endpoint, access_key, ..RemoteSettings::default() };
    let options = GetOptions { range: Some((0..100).into()), ..GetOptions::default() };
    let dependency = Dependency::new(DependencyKind::Remote, "the remote");
    settings.client(None, "c", Arc::default(), dependency).unwrap().store.get_opts(&"object".into(), options).await
}

fn cause<T: std::fmt::Debug>(outcome: object_store::Result<T>) -> String {
    RemoteError::new("r", &outcome.unwrap_err()).cause
}

#[tokio::test]
async fn a_body_that_trickles_fails() {
    let response = get(RANGE, 100, "").await.unwrap();
    tokio::time::pause();
    assert_eq!(cause(response.bytes().await), "is unavailable: no response within 10 s");
}

#[tokio::test]
async fn the_store_does_not_choose_the_size_of_a_body() {
    assert!(cause(get(RANGE, 1 << 50, &"x".repeat(101)).await.unwrap().bytes().await).contains("limit"));
    assert!(cause(get("400 Bad", 1 << 50, &"x".repeat(17 << 20)).await).contains("limit"));
}

#[tokio::test]
async fn an_error_has_only_the_status_and_the_code() {
    let body = "<Error><Code>AccessDenied</Code><AWSAccessKeyId>KEY</AWSAccessKeyId></Error>";
    assert_eq!(cause(get("403 No", body.len() as u64, body).await), "responded with 403 AccessDenied");
}
