//! Tests of the gateway over a real socket: signatures, bodies, framing, limits, panics, shutdown. The operations are
//! implemented with an in-memory map, so that only the gateway is tested.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::StreamExt;
use http::Request;
use meridian_boxed::boxed;
use meridian_http_listener::KeyLimits;
use meridian_sigv4::{Credentials, PayloadHash, Scope, SecretKey, sign};
use parking_lot::Mutex;
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result, dto};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::*;
use crate::auth::credentials::{CredentialsError, CredentialsProvider};
use crate::object::put::body_length;
use crate::protocol::checksums::{promised, verified};
use crate::protocol::context::{context_of, set_working};
use crate::protocol::errors::error;
use crate::protocol::object_errors::object_error;
use crate::protocol::principal::Principal;
use crate::server::config::GatewayLimits;

mod signatures;

const ACCESS: &str = "AKTEST";
const SECRET: &str = "secret";

/// Stores objects in memory. `delete_object` panics on purpose.
#[derive(Default)]
struct Fake(Mutex<HashMap<String, Vec<u8>>>);

#[boxed]
impl S3 for Fake {
    async fn put_object(&self, request: S3Request<dto::PutObjectInput>) -> S3Result<S3Response<dto::PutObjectOutput>> {
        let S3Request { input, headers, extensions, .. } = request;
        let context = context_of(&extensions).cloned();
        let length = body_length(input.content_length, &headers, input.body.as_ref())?;
        let mut body = verified(input.body, promised(&headers)?, context.clone());
        let mut bytes = Vec::new();
        let failed = |failure| object_error(failure, context.as_deref());
        while let Some(piece) = body.stream.next().await {
            bytes.extend_from_slice(&piece.map_err(|broken| failed(meridian_object::ObjectError::Body(broken)))?);
        }
        assert!(length.is_none_or(|length| length == bytes.len() as u64));
        if let Some(finish) = body.finish {
            finish().map_err(failed)?;
        }
        self.0.lock().insert(input.key, bytes);
        Ok(S3Response::new(dto::PutObjectOutput::default()))
    }

    async fn get_object(&self, request: S3Request<dto::GetObjectInput>) -> S3Result<S3Response<dto::GetObjectOutput>> {
        let found = self.0.lock().get(&request.input.key).cloned();
        let bytes = found.ok_or_else(|| error(S3ErrorCode::NoSuchKey, "none"))?;
        let content_length = Some(bytes.len() as i64);
        let body = Some(s3s::Body::from(bytes).into());
        Ok(S3Response::new(dto::GetObjectOutput { body, content_length, ..Default::default() }))
    }

    async fn head_object(&self, _: S3Request<dto::HeadObjectInput>) -> S3Result<S3Response<dto::HeadObjectOutput>> {
        Err(error(S3ErrorCode::NoSuchKey, "none"))
    }

    /// Waits until the source object exists. Fails if its content is "broken".
    async fn copy_object(
        &self,
        request: S3Request<dto::CopyObjectInput>,
    ) -> S3Result<S3Response<dto::CopyObjectOutput>> {
        set_working(&request.extensions);
        let dto::CopySource::Bucket { key, .. } = request.input.copy_source else { panic!("a source is an object") };
        loop {
            let found = self.0.lock().get(&*key).cloned();
            match found.as_deref() {
                None => tokio::time::sleep(Duration::from_millis(1)).await,
                Some(b"broken") => return Err(error(S3ErrorCode::NoSuchBucket, "none")),
                Some(_) => break,
            }
        }
        let result = dto::CopyObjectResult { e_tag: Some(dto::ETag::Strong("abc".to_owned())), ..Default::default() };
        let (copy_object_result, version_id) = (Some(result), Some("1".to_owned()));
        Ok(S3Response::new(dto::CopyObjectOutput { copy_object_result, version_id, ..Default::default() }))
    }

    async fn delete_object(
        &self,
        _: S3Request<dto::DeleteObjectInput>,
    ) -> S3Result<S3Response<dto::DeleteObjectOutput>> {
        panic!("a bug of ours");
    }

    async fn delete_objects(
        &self,
        request: S3Request<dto::DeleteObjectsInput>,
    ) -> S3Result<S3Response<dto::DeleteObjectsOutput>> {
        let named =
            |object: &dto::ObjectIdentifier| dto::DeletedObject { key: Some(object.key.clone()), ..Default::default() };
        let deleted = Some(request.input.delete.objects.iter().map(named).collect());
        Ok(S3Response::new(dto::DeleteObjectsOutput { deleted, ..Default::default() }))
    }
}

struct Users;

#[boxed]
impl CredentialsProvider for Users {
    async fn principal(&self, access_key: &str) -> Result<Option<Principal>, CredentialsError> {
        let identity = Arc::new(crate::protocol::testing::identity("ann", true));
        let principal = || Principal { secret_key: SecretKey::new(SECRET), identity, session: None };
        Ok((access_key == ACCESS).then(principal))
    }
}

struct Server {
    address: SocketAddr,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Server {
    async fn start(limits: GatewayLimits) -> Self {
        Self::with_keys(limits, Arc::default()).await
    }

    async fn with_keys(limits: GatewayLimits, key_limits: Arc<KeyLimits>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel();
        let config = S3Config { limits, key_limits, ..S3Config::new(Arc::new(Users)) };
        let shutdown = async move {
            let _ = stopped.await;
        };
        Self {
            address,
            stop,
            task: tokio::spawn(serve_with(
                config,
                Fake::default(),
                Access::Signed,
                None,
                (listener.into(), None),
                shutdown,
            )),
        }
    }

    async fn connect(&self) -> Client {
        Client(TcpStream::connect(self.address).await.unwrap())
    }

    /// Sends one request on a new connection.
    async fn send(&self, request: Vec<u8>) -> ServerResponse {
        self.connect().await.send(request).await
    }

    async fn stop(self) {
        self.stop.send(()).unwrap();
        self.task.await.unwrap();
    }
}

struct Client(TcpStream);

#[derive(Debug)]
struct ServerResponse {
    status: u16,
    head: String,
    body: String,
}

impl ServerResponse {
    fn code(&self) -> &str {
        self.body.split_once("<Code>").and_then(|(_, rest)| rest.split_once("</Code>")).map_or("", |(code, _)| code)
    }
}

impl Client {
    async fn send(&mut self, request: Vec<u8>) -> ServerResponse {
        let is_head = request.starts_with(b"HEAD");
        self.0.write_all(&request).await.unwrap();
        self.read_response(is_head).await
    }

    async fn read_response(&mut self, is_head: bool) -> ServerResponse {
        let mut bytes = Vec::new();
        let end = loop {
            if let Some(at) = bytes.windows(4).position(|window| window == b"\r\n\r\n") {
                break at + 4;
            }
            assert!(self.0.read_buf(&mut bytes).await.unwrap() > 0, "closed in the head: {bytes:?}");
        };
        let head = String::from_utf8(bytes[..end].to_vec()).unwrap().to_ascii_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).unwrap_or(0);
        let length = if is_head { 0 } else { length };
        while bytes.len() < end + length {
            assert!(self.0.read_buf(&mut bytes).await.unwrap() > 0, "closed in the body");
        }
        assert_eq!(bytes.len(), end + length, "bytes after the response");
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        ServerResponse { status, head, body: String::from_utf8(bytes[end..].to_vec()).unwrap() }
    }

    /// Whether the server closes the connection.
    async fn is_closed(&mut self) -> bool {
        matches!(self.0.read(&mut [0; 1]).await, Ok(0) | Err(_))
    }
}

#[allow(clippy::disallowed_methods, reason = "the tests are clients")]
fn now_unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

/// Builds a signed request with `payload` as its body. The signed header `x-amz-content-sha256` contains `claim` if
/// that is set, and the payload's hash otherwise.
struct Signed {
    secret: &'static str,
    unix_ms: u64,
    payload: Vec<u8>,
    claim: Option<&'static str>,
}

impl Signed {
    fn new(payload: impl Into<Vec<u8>>) -> Self {
        Self { secret: SECRET, unix_ms: now_unix_ms(), payload: payload.into(), claim: None }
    }

    fn request(self, method: &str, uri: &str, headers: &[(&str, &str)]) -> Vec<u8> {
        let mut request = Request::builder().method(method).uri(uri).header("host", "localhost:9000");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let (mut parts, ()) = request.body(()).unwrap().into_parts();
        let credentials = Credentials { access_key: ACCESS.to_owned(), secret_key: SecretKey::new(self.secret) };
        let scope = Scope::new("any-region", "s3");
        sign(&mut parts, &PayloadHash::of(&self.payload), &credentials, &scope, self.unix_ms).unwrap();
        if let Some(claim) = self.claim {
            resign(&mut parts, claim, &credentials);
        }
        let mut bytes = format!("{method} {uri} HTTP/1.1\r\n").into_bytes();
        for (name, value) in &parts.headers {
            bytes.extend_from_slice(format!("{name}: ").as_bytes());
            bytes.extend_from_slice(value.as_bytes());
            bytes.extend_from_slice(b"\r\n");
        }
        bytes.extend_from_slice(format!("content-length: {}\r\n\r\n", self.payload.len()).as_bytes());
        bytes.extend_from_slice(&self.payload);
        bytes
    }
}

/// Signs the request again with an `x-amz-content-sha256` value that is not a hash, as streaming uploads do. This
/// function implements the published algorithm without `meridian_sigv4`.
fn resign(parts: &mut http::request::Parts, claim: &str, credentials: &Credentials) {
    use s3s::crypto::Checksum as _;
    let hash = |bytes: &[u8]| hex::encode(s3s::crypto::Sha256::checksum(bytes));
    parts.headers.insert("x-amz-content-sha256", claim.parse().unwrap());
    let old = parts.headers["authorization"].to_str().unwrap().to_owned();
    let signed = old.split_once("SignedHeaders=").unwrap().1.split_once(',').unwrap().0.to_owned();
    let lines: String =
        signed.split(';').map(|name| format!("{name}:{}\n", parts.headers[name].to_str().unwrap())).collect();
    let query = parts.uri.query().unwrap_or_default();
    let canonical = format!("{}\n{}\n{query}\n{lines}\n{signed}\n{claim}", parts.method, parts.uri.path());
    let date = parts.headers["x-amz-date"].to_str().unwrap();
    let scope = format!("{}/any-region/s3/aws4_request", &date[..8]);
    let text = format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{}", hash(canonical.as_bytes()));
    let mut key = format!("AWS4{}", credentials.secret_key.expose()).into_bytes();
    for part in [&date[..8], "any-region", "s3", "aws4_request"] {
        key = hmac_sha256(&key, part.as_bytes());
    }
    let signature = hex::encode(hmac_sha256(&key, text.as_bytes()));
    let head = old.split_once("Signature=").unwrap().0;
    parts.headers.insert("authorization", format!("{head}Signature={signature}").parse().unwrap());
}

fn hmac_sha256(key: &[u8], data: &[u8]) -> Vec<u8> {
    use s3s::crypto::Checksum as _;
    let sha256 = |bytes: &[u8]| s3s::crypto::Sha256::checksum(bytes).to_vec();
    let mut block = if key.len() > 64 { sha256(key) } else { key.to_vec() };
    block.resize(64, 0);
    let pad = |byte: u8| block.iter().map(|key| key ^ byte).collect::<Vec<u8>>();
    let inner = sha256(&[pad(0x36), data.to_vec()].concat());
    sha256(&[pad(0x5c), inner].concat())
}

fn put(path: &str, body: &str) -> Vec<u8> {
    Signed::new(body).request("PUT", path, &[])
}

fn get(path: &str) -> Vec<u8> {
    Signed::new("").request("GET", path, &[])
}

#[tokio::test]
async fn a_checksum_of_an_unsupported_algorithm_is_refused() {
    let server = Server::start(GatewayLimits::default()).await;
    for claim in ["x-amz-checksum-crc16", "x-amz-checksum-sha512", "x-amz-checksum-md5"] {
        let (status, code) = (400, "InvalidRequest");
        let response = server.send(Signed::new("hello").request("PUT", "/photos/a", &[(claim, "AAAA")])).await;
        assert_eq!((response.status, response.code()), (status, code), "{claim}");
        assert_eq!(server.send(get("/photos/a")).await.status, 404, "{claim}: nothing is stored");
        let delete = "<Delete><Object><Key>a</Key></Object></Delete>";
        let response = server.send(Signed::new(delete).request("POST", "/photos?delete", &[(claim, "AAAA")])).await;
        assert_eq!((response.status, response.code()), (status, code), "{claim} of a document");
    }
    server.stop().await;
}

#[tokio::test]
async fn a_signed_put_is_read_back_on_the_same_connection() {
    let server = Server::start(GatewayLimits::default()).await;
    let mut client = server.connect().await;
    assert_eq!(client.send(put("/photos/a%20b//..", "hello")).await.status, 200);
    let response = client.send(get("/photos/a%20b//..")).await;
    assert_eq!((response.status, response.body.as_str()), (200, "hello"));
    assert!(response.head.contains("x-amz-request-id: "), "{}", response.head);
    server.stop().await;
}

#[tokio::test]
async fn unauthenticated_clients_learn_nothing() {
    let server = Server::start(GatewayLimits::default()).await;
    let anonymous = b"GET /photos/a HTTP/1.1\r\nHost: localhost\r\n\r\n".to_vec();
    let response = server.send(anonymous).await;
    assert_eq!((response.status, response.code()), (403, "AccessDenied"));
    let wrong = Signed { secret: "wrong", ..Signed::new("") }.request("GET", "/photos/a", &[]);
    let response = server.send(wrong).await;
    assert_eq!((response.status, response.code()), (403, "SignatureDoesNotMatch"));
    for skew_ms in [-16 * 60_000i64, 16 * 60_000] {
        let unix_ms = now_unix_ms().checked_add_signed(skew_ms).unwrap();
        let skewed = Signed { unix_ms, ..Signed::new("") }.request("GET", "/photos/a", &[]);
        let response = server.send(skewed).await;
        assert_eq!((response.status, response.code()), (403, "RequestTimeTooSkewed"));
    }
    let tampered = String::from_utf8(get("/photos/a")).unwrap().replace("/photos/a", "/photos/b");
    assert_eq!(server.send(tampered.into_bytes()).await.code(), "SignatureDoesNotMatch");
    server.stop().await;
}

#[tokio::test]
async fn a_body_other_than_the_signed_one_is_refused() {
    let server = Server::start(GatewayLimits::default()).await;
    let tampered = String::from_utf8(put("/photos/a", "hello")).unwrap().replace("hello", "hullo");
    let response = server.send(tampered.into_bytes()).await;
    assert_eq!((response.status, response.code()), (400, "XAmzContentSHA256Mismatch"));
    assert_eq!(server.send(get("/photos/a")).await.code(), "NoSuchKey");
    server.stop().await;
}

/// Builds a PUT as some SDKs send it: one chunk contains all the data, and the checksum follows in a trailer.
fn trailing(checksum: &str, framed: &str) -> Vec<u8> {
    let claim = Some("STREAMING-UNSIGNED-PAYLOAD-TRAILER");
    let payload = framed.replace("CHECKSUM", checksum).into_bytes();
    let headers = [
        ("x-amz-decoded-content-length", "9"),
        ("x-amz-trailer", "x-amz-checksum-crc32"),
        ("content-encoding", "aws-chunked"),
    ];
    Signed { claim, ..Signed::new(payload) }.request("PUT", "/photos/t", &headers)
}

#[tokio::test]
async fn checksums_in_trailers_are_verified() {
    let server = Server::start(GatewayLimits::default()).await;
    let framed = "9\r\n123456789\r\n0\r\nx-amz-checksum-crc32:CHECKSUM\r\n\r\n";
    let response = server.send(trailing("y/Q5Jg==", framed)).await;
    assert_eq!(response.status, 200, "{response:?}");
    assert_eq!(server.send(get("/photos/t")).await.body, "123456789");
    for (checksum, framed, code) in [
        ("AAAAAA==", framed, "BadDigest"),
        ("", "9\r\n123456789\r\n0\r\n\r\n", "MalformedTrailerError"),
        ("y/Q5Jg==", "9\r\n123456789\r\n", "IncompleteBody"),
        ("y/Q5Jg==", "z\r\n123456789\r\n", "InvalidRequest"),
    ] {
        let response = server.send(trailing(checksum, framed)).await;
        assert_eq!((response.status, response.code()), (400, code), "{framed:?}");
    }
    server.stop().await;
}

#[tokio::test]
async fn ambiguous_framing_gets_400_and_the_connection_is_closed() {
    let server = Server::start(GatewayLimits::default()).await;
    for request in [
        "PUT /b/k HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        "PUT /b/k HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\nContent-Length: 5\r\n\r\n0\r\n\r\n",
        "PUT /b/k HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nContent-Length: 1\r\n\r\na",
        "GET /b/k HTTP/1.1\nHost: a\n\n",
        "GET /b/k HTTP/1.1\r\nHost: a\r\nX: b\r\n c\r\n\r\n",
    ] {
        let mut client = server.connect().await;
        let response = client.send(request.as_bytes().to_vec()).await;
        assert_eq!(response.status, 400, "{request:?}");
        assert!(client.is_closed().await, "{request:?}");
    }
    server.stop().await;
}

#[tokio::test]
async fn a_panic_fails_only_the_request_that_caused_it() {
    let server = Server::start(GatewayLimits::default()).await;
    let mut client = server.connect().await;
    let response = client.send(Signed::new("").request("DELETE", "/photos/a", &[])).await;
    assert_eq!((response.status, response.code()), (500, "InternalError"));
    assert_eq!(client.send(get("/photos/a")).await.code(), "NoSuchKey");
    server.stop().await;
}

#[tokio::test]
async fn an_error_response_to_a_head_request_has_no_body() {
    let server = Server::start(GatewayLimits::default()).await;
    let mut client = server.connect().await;
    let response = client.send(Signed::new("").request("HEAD", "/photos/a", &[])).await;
    assert_eq!((response.status, response.body.as_str()), (404, ""));
    assert_eq!(client.send(get("/photos/a")).await.status, 404, "the HEAD response must have no body");
    server.stop().await;
}

#[tokio::test]
async fn documents_are_checked_before_they_are_parsed() {
    let server = Server::start(GatewayLimits::default()).await;
    let post = |xml: &str| Signed::new(xml).request("POST", "/photos?delete=", &[]);
    let good = server.send(post("<Delete><Object><Key>a</Key></Object></Delete>")).await;
    assert!(good.status == 200 && good.body.contains("<Key>a</Key>"), "{good:?}");
    for xml in ["<!DOCTYPE a><Delete><Object><Key>a</Key></Object></Delete>", "<Delete><Object>", "no xml"] {
        let response = server.send(post(xml)).await;
        assert_eq!((response.status, response.code()), (400, "MalformedXML"), "{xml}");
    }
    let tampered = String::from_utf8(post("<Delete><Object><Key>a</Key></Object></Delete>")).unwrap();
    let response = server.send(tampered.replace("<Key>a<", "<Key>b<").into_bytes()).await;
    assert_eq!((response.status, response.code()), (400, "XAmzContentSHA256Mismatch"));
    server.stop().await;
}

#[tokio::test]
async fn invalid_names_and_unsupported_operations_are_refused() {
    let server = Server::start(GatewayLimits::default()).await;
    for (path, status, code) in [
        ("/A/k", 400, "InvalidBucketName"),
        ("/1.2.3.4/k", 400, "InvalidBucketName"),
        ("/photos/k?torrent", 501, "NotImplemented"),
    ] {
        let response = server.send(get(path)).await;
        assert_eq!((response.status, response.code()), (status, code), "{path}");
    }
    let long = format!("/photos/{}", "k".repeat(1025));
    assert_eq!(server.send(get(&long)).await.code(), "KeyTooLongError");
    server.stop().await;
}

fn copy(source: &str) -> Vec<u8> {
    Signed::new("").request("PUT", "/photos/copy", &[("x-amz-copy-source", source)])
}

#[tokio::test]
async fn a_slow_copy_sends_200_early_and_reports_its_result_in_the_body() {
    let limits = GatewayLimits { keep_alive_interval: Duration::from_millis(1), ..Default::default() };
    let server = Server::start(limits).await;
    for (source, body, code) in [("good", "bytes", None), ("bad", "broken", Some("NoSuchBucket"))] {
        let mut client = server.connect().await;
        client.0.write_all(&copy(&format!("photos/{source}"))).await.unwrap();
        let mut response = Vec::new();
        let read = async |client: &mut Client, response: &mut Vec<u8>, end: &str| {
            while !String::from_utf8_lossy(response).contains(end) {
                assert!(client.0.read_buf(response).await.unwrap() > 0, "closed before {end:?}");
            }
        };
        read(&mut client, &mut response, "\r\n1\r\n \r\n1\r\n \r\n").await; // two spaces, each in its own chunk
        assert_eq!(server.send(put(&format!("/photos/{source}"), body)).await.status, 200);
        read(&mut client, &mut response, "\r\n0\r\n\r\n").await;
        let response = String::from_utf8(response).unwrap();
        let (head, chunks) = response.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 200 ") && head.contains("x-amz-request-id: "), "{head}");
        let mut lines = chunks.split("\r\n");
        let document: String = std::iter::from_fn(|| lines.nth(1)).collect();
        let root = document.strip_prefix("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n").unwrap().trim_start();
        match code {
            None => assert!(root.starts_with("<CopyObjectResult") && root.contains("abc"), "{root}"),
            Some(code) => assert!(root.starts_with(&format!("<Error><Code>{code}</Code>")), "{root}"),
        }
        assert_eq!(client.send(get("/photos/none")).await.status, 404, "the connection is not reusable");
    }
    // The server starts an early 200 response only after it has authorized the request. So a refused request gets its
    // error status, even if the authorization takes long.
    let wrong = Signed { secret: "wrong", ..Signed::new("") };
    let refused = server.send(wrong.request("PUT", "/photos/copy", &[("x-amz-copy-source", "photos/none")])).await;
    assert_eq!((refused.status, refused.code()), (403, "SignatureDoesNotMatch"));
    server.stop().await;
}

#[tokio::test]
async fn a_fast_copy_reports_its_result_in_the_status_and_headers() {
    let server = Server::start(GatewayLimits::default()).await;
    for (source, body, status) in [("good", "bytes", 200), ("bad", "broken", 404)] {
        assert_eq!(server.send(put(&format!("/photos/{source}"), body)).await.status, 200);
        let response = server.send(copy(&format!("photos/{source}"))).await;
        assert_eq!(response.status, status, "{response:?}");
        assert_eq!(response.head.contains("x-amz-version-id: 1"), status == 200, "{response:?}");
    }
    server.stop().await;
}

#[tokio::test]
async fn a_body_of_unknown_length_is_stored() {
    let server = Server::start(GatewayLimits::default()).await;
    let chunked = |claim, chunks: &str| {
        let request = Signed { claim, ..Signed::new("hello") }.request("PUT", "/photos/a", &[]);
        let head = String::from_utf8(request).unwrap().replace("content-length: 5", "transfer-encoding: chunked");
        head.strip_suffix("hello")
            .unwrap()
            .to_owned()
            .into_bytes()
            .into_iter()
            .chain(chunks.bytes())
            .collect::<Vec<u8>>()
    };
    let unsigned = Some("UNSIGNED-PAYLOAD");
    let mut client = server.connect().await;
    assert_eq!(client.send(chunked(unsigned, "3\r\nhel\r\n2\r\nlo\r\n0\r\n\r\n")).await.status, 200);
    assert_eq!(client.send(get("/photos/a")).await.body, "hello");
    assert_eq!(client.send(chunked(unsigned, "0\r\n\r\n")).await.status, 200);
    assert_eq!(client.send(get("/photos/a")).await.body, "");
    // A request that signs the hash of its body must have a `Content-Length`. A client that has hashed the body also
    // knows how long the body is.
    let refused = server.send(chunked(None, "5\r\nhello\r\n0\r\n\r\n")).await;
    assert_eq!((refused.status, refused.code()), (411, "MissingContentLength"));
    server.stop().await;
}

#[tokio::test]
async fn a_silent_body_times_out() {
    let limits = GatewayLimits { body_idle_timeout: Duration::from_millis(50), ..Default::default() };
    let server = Server::start(limits).await;
    let mut request = put("/photos/a", "hello");
    request.truncate(request.len() - 2);
    let mut client = server.connect().await;
    let response = client.send(request).await;
    assert_eq!((response.status, response.code()), (400, "RequestTimeout"));
    assert!(client.is_closed().await);
    server.stop().await;
}

#[tokio::test]
async fn a_connection_with_an_unread_body_is_closed_after_the_response() {
    let server = Server::start(GatewayLimits::default()).await;
    let expecting = |body: &str| Signed::new(body).request("PUT", "/photos/a", &[("expect", "100-continue")]);
    let refused = Signed { secret: "wrong", ..Signed::new("hello") };
    let refused = refused.request("PUT", "/photos/a", &[("expect", "100-continue")]);
    for (request, status) in [(expecting(""), 200), (refused, 403)] {
        let mut client = server.connect().await;
        let response = client.send(request).await;
        assert_eq!(response.status, status);
        assert!(response.head.contains("connection: close"), "{}", response.head);
        assert!(client.is_closed().await);
    }
    let mut client = server.connect().await;
    for request in [put("/photos/a", "hello"), put("/photos/b", ""), get("/photos/a"), get("/photos/none")] {
        let response = client.send(request).await;
        assert!(!response.head.contains("connection: close"), "{}", response.head);
    }
    server.stop().await;
}

#[tokio::test]
async fn requests_beyond_the_limits_get_a_slowdown_error() {
    let limits = GatewayLimits { connections_max: 1, ..Default::default() };
    let server = Server::start(limits).await;
    let mut first = server.connect().await;
    assert_eq!(first.send(get("/photos/a")).await.status, 404);
    let mut second = server.connect().await;
    let response = second.read_response(false).await;
    assert_eq!((response.status, response.code()), (503, "SlowDown"));
    assert!(second.is_closed().await);
    server.stop().await;

    let server = Server::with_keys(GatewayLimits::default(), Arc::new(KeyLimits::new(0, 0))).await;
    let response = server.send(get("/photos/a")).await;
    assert_eq!((response.status, response.code()), (503, "SlowDown"));
    assert!(response.head.contains("retry-after: 1"));
    server.stop().await;
}

#[tokio::test]
async fn shutdown_waits_for_a_running_request() {
    let server = Server::start(GatewayLimits::default()).await;
    let request = put("/photos/a", "hello");
    let mut client = server.connect().await;
    client.0.write_all(&request[..request.len() - 2]).await.unwrap();
    client.0.flush().await.unwrap();
    let mut idle = server.connect().await;
    // This round trip gives the server time to read the first client's bytes before it is stopped.
    assert_eq!(idle.send(get("/photos/a")).await.status, 404);
    server.stop.send(()).unwrap();
    assert!(idle.is_closed().await);
    client.0.write_all(&request[request.len() - 2..]).await.unwrap();
    assert_eq!(client.read_response(false).await.status, 200);
    server.task.await.unwrap();
}

#[test]
fn the_response_to_a_refused_connection_has_the_correct_content_length() {
    let text = std::str::from_utf8(REFUSAL).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    assert!(head.contains(&format!("Content-Length: {}", body.len())), "{}", body.len());
}
