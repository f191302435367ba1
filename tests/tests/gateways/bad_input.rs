//! Sends each kind of invalid input to the client ports of a real process, and checks that the process responds with
//! the right S3 error or refuses authentication. Random input is tested in fuzz.rs.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use http::Method;
use md5::{Digest, Md5};
use meridian_sigv4::{AmzDate, Credentials, PayloadHash, Scope, SecretKey, sign_policy};
use meridian_tests::{Cluster, ClusterOptions, HttpResponse, S3, Shape};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const DEADLINE: Duration = Duration::from_secs(30);
const MINUTE_MS: i64 = 60_000;

/// Method, path, headers, body; expected status and error code, if there is one.
type Case<'a> = (&'a Method, String, Vec<(&'a str, &'a str)>, &'a str, u16, &'a str);

async fn start() -> Result<(Cluster, S3)> {
    let cluster = Cluster::start(ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Nodes) }).await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket("bad").await?;
    s3.put("bad", "k", "hello").await?;
    Ok((cluster, s3))
}

fn status_and_code(reply: &HttpResponse) -> (u16, String) {
    (reply.status.as_u16(), reply.elements("Code").pop().unwrap_or_default())
}

fn expected(status: u16, code: &str) -> (u16, String) {
    (status, code.to_owned())
}

/// The status and the error code of a raw response.
fn status_and_code_of_text(reply: &str) -> (u16, String) {
    let status = reply.split(' ').nth(1).and_then(|status| status.parse().ok()).unwrap_or_default();
    let code = reply.split_once("<Code>").and_then(|(_, rest)| rest.split_once("</Code>")).map_or("", |(code, _)| code);
    (status, code.to_owned())
}

/// Sends these bytes, and returns everything that the server sends until it closes the connection. Fails if the
/// connection is still open after `DEADLINE`.
async fn send_raw(endpoint: &str, request: impl AsRef<[u8]>) -> Result<String> {
    let mut stream = TcpStream::connect(endpoint.trim_start_matches("http://")).await?;
    stream.write_all(request.as_ref()).await?;
    let mut reply = Vec::new();
    let read = tokio::time::timeout(DEADLINE, stream.read_to_end(&mut reply)).await;
    read.with_context(|| format!("not closed after {:?}", String::from_utf8_lossy(&reply)))?.ok();
    Ok(String::from_utf8_lossy(&reply).into_owned())
}

/// Signs requests for one cluster.
struct Signer {
    endpoint: String,
    credentials: Credentials,
}

impl Signer {
    fn of(cluster: &Cluster) -> Self {
        let (access_key, secret_key) = cluster.keys();
        let credentials = Credentials { access_key: access_key.to_owned(), secret_key: SecretKey::new(secret_key) };
        Self { endpoint: cluster.s3("dc-a").endpoint().to_owned(), credentials }
    }

    fn host(&self) -> &str {
        self.endpoint.trim_start_matches("http://")
    }

    fn now_unix_ms() -> i64 {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("it is after 1970");
        i64::try_from(now.as_millis()).expect("the time fits into an i64")
    }

    /// Returns a request head for `body`, signed with the current time plus `from_now_ms`. The caller can append
    /// headers, and must append the empty line.
    fn head(&self, method: &str, path: &str, headers: &[(&str, &str)], from_now_ms: i64, body: &str) -> Result<String> {
        let mut request = http::Request::builder().method(method).uri(format!("{}{path}", self.endpoint));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let (mut parts, ()) = request.body(())?.into_parts();
        let at = u64::try_from(Self::now_unix_ms() + from_now_ms)?;
        let hash = PayloadHash::of(body.as_bytes());
        meridian_sigv4::sign(&mut parts, &hash, &self.credentials, &Scope::new("dc-a", "s3"), at)?;
        let mut head = format!("{method} {path} HTTP/1.1\r\nConnection: close\r\n");
        for (name, value) in &parts.headers {
            head.push_str(&format!("{name}: {}\r\n", value.to_str()?));
        }
        Ok(head)
    }

    /// A presigned GET.
    fn presigned(&self, path: &str, expires_s: u64, from_now_ms: i64) -> Result<String> {
        let date = AmzDate::from_unix_ms(u64::try_from(Self::now_unix_ms() + from_now_ms)?)?;
        let (moment, day, access_key) = (date.as_str(), date.day(), &self.credentials.access_key);
        let query = format!(
            "X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential={access_key}%2F{day}%2Fdc-a%2Fs3%2Faws4_request\
             &X-Amz-Date={moment}&X-Amz-Expires={expires_s}&X-Amz-SignedHeaders=host"
        );
        let canonical = format!("GET\n{path}\n{query}\nhost:{}\n\nhost\nUNSIGNED-PAYLOAD", self.host());
        let hash = PayloadHash::of(canonical.as_bytes());
        let text = format!("AWS4-HMAC-SHA256\n{moment}\n{day}/dc-a/s3/aws4_request\n{hash}");
        let signature = sign_policy(&self.credentials.secret_key, day, &Scope::new("dc-a", "s3"), &text);
        Ok(format!("{path}?{query}&X-Amz-Signature={signature}"))
    }

    async fn get(&self, target: &str) -> Result<(u16, String)> {
        let request = format!("GET {target} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\r\n", self.host());
        Ok(status_and_code_of_text(&send_raw(&self.endpoint, request).await?))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_get_the_errors_of_s3() -> Result<()> {
    let (cluster, s3) = start().await?;
    let begun = s3.call(Method::POST, "/bad/m?uploads", &[], "").await?.ok()?;
    let upload = begun.elements("UploadId").pop().context("an upload")?;
    let part = |number: u32| format!("/bad/m?partNumber={number}&uploadId={upload}");
    let (long, header) = (format!("/bad/{}", "k".repeat(1025)), "a".repeat(9000));
    let many = format!("<Delete>{}</Delete>", "<Object><Key>k</Key></Object>".repeat(1001));
    let of_many = BASE64.encode(Md5::digest(&many));
    let (entity, dtd) =
        ("<!DOCTYPE a [<!ENTITY b \"k\">]><Delete><Object><Key>&b;</Key></Object></Delete>", "<!DOCTYPE a><a/>");
    let (put, get, post) = (Method::PUT, Method::GET, Method::POST);
    let cases: Vec<Case<'_>> = vec![
        (&put, long, vec![], "", 400, "KeyTooLongError"),
        (&put, "/A".into(), vec![], "", 400, "InvalidBucketName"),
        (&put, "/..".into(), vec![], "", 400, "InvalidBucketName"),
        (&put, "/1.2.3.4".into(), vec![], "", 400, "InvalidBucketName"),
        (&put, "/bad/%00".into(), vec![], "x", 400, ""),
        (&put, "/bad/x".into(), vec![("content-md5", "AAAAAAAAAAAAAAAAAAAAAA==")], "x", 400, "BadDigest"),
        (&put, "/bad/x".into(), vec![("content-md5", "x")], "x", 400, "InvalidDigest"),
        (&get, "/bad/k".into(), vec![("range", "bytes=5-")], "", 416, "InvalidRange"),
        (&get, "/bad?list-type=2&max-keys=-1".into(), vec![], "", 400, "InvalidArgument"),
        (&get, "/bad?max-keys=-1".into(), vec![], "", 400, "InvalidArgument"),
        (&put, part(0), vec![], "x", 400, "InvalidArgument"),
        (&put, part(10_001), vec![], "x", 400, "InvalidArgument"),
        (&put, "/bad/m?partNumber=1&uploadId=AAAA".into(), vec![], "x", 404, "NoSuchUpload"),
        (&post, "/bad?delete".into(), vec![], "<Delete><Object>", 400, "MalformedXML"),
        (&post, "/bad?delete".into(), vec![], entity, 400, "MalformedXML"),
        (&put, "/bad?tagging".into(), vec![], dtd, 400, "MalformedXML"),
        (&post, "/bad?delete".into(), vec![("content-md5", &of_many)], &many, 400, "MalformedXML"),
        (&get, "/bad".into(), vec![("x-long", &header)], "", 400, "RequestHeaderSectionTooLarge"),
        (&get, "/bad/k".into(), vec![("user-agent", &header)], "", 400, "RequestHeaderSectionTooLarge"),
        (&get, "/bad/k?torrent".into(), vec![], "", 501, "NotImplemented"),
    ];
    for (method, path, headers, body, status, code) in cases {
        let reply = s3.call(method.clone(), &path, &headers, body.to_owned()).await?;
        let seen = status_and_code(&reply);
        assert!(seen.0 == status && (code.is_empty() || seen.1 == code), "{method} {path:.60}: {seen:?}, not {code}");
    }
    for path in ["/bad/%ff", "/bad/%zz", "/bad/%"] {
        // Such a path can't be signed; the request is refused without checking its signature.
        assert_eq!(Signer::of(&cluster).get(path).await?, expected(400, "InvalidURI"), "{path}");
    }
    let mut etags = Vec::new();
    for number in [1, 2] {
        let stored = s3.call(put.clone(), &part(number), &[], "small").await?.ok()?;
        etags.push(stored.header("etag").context("an etag")?.to_owned());
    }
    for (order, code) in [([1, 2], "EntityTooSmall"), ([2, 1], "InvalidPartOrder")] {
        let parts: String = order
            .iter()
            .map(|number| format!("<Part><PartNumber>{number}</PartNumber><ETag>{}</ETag></Part>", etags[number - 1]))
            .collect();
        let complete = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
        let reply = s3.call(post.clone(), &format!("/bad/m?uploadId={upload}"), &[], complete).await?;
        assert_eq!(status_and_code(&reply), expected(400, code));
    }
    // As in S3, a page has at most 1000 keys, even if the client requests more.
    let page = s3.call(get.clone(), "/bad?list-type=2&max-keys=99999", &[], "").await?.ok()?;
    assert_eq!((page.elements("MaxKeys"), page.elements("Key")), (vec!["1000".to_owned()], vec!["k".to_owned()]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn bodies_that_do_not_match_their_headers_are_not_stored() -> Result<()> {
    let (cluster, s3) = start().await?;
    let signer = Signer::of(&cluster);
    let put = |path: &str, rest: &str| Ok::<_, anyhow::Error>(signer.head("PUT", path, &[], 0, "hello")? + rest);
    let reply = send_raw(&signer.endpoint, put("/bad/a", "Content-Length: 5\r\n\r\nhullo")?).await?;
    assert_eq!(status_and_code_of_text(&reply), expected(400, "XAmzContentSHA256Mismatch"));
    let reply = send_raw(&signer.endpoint, signer.head("PUT", "/bad/a", &[], 0, "")? + "\r\n").await?;
    assert_eq!(status_and_code_of_text(&reply), expected(411, "MissingContentLength"));
    // This length exceeds the size limit for XML and JSON request bodies. The request is refused before any byte of the
    // body is received.
    let reply = send_raw(&signer.endpoint, put("/bad?policy", "Content-Length: 9000000\r\n\r\n")?).await?;
    assert_eq!(status_and_code_of_text(&reply), expected(400, "MaxMessageLengthExceeded"));
    let mut short = TcpStream::connect(signer.host()).await?;
    short.write_all(put("/bad/a", "Content-Length: 10\r\n\r\nfour")?.as_bytes()).await?;
    short.shutdown().await?;
    let mut reply = String::new();
    tokio::time::timeout(DEADLINE, short.read_to_string(&mut reply)).await?.ok();
    assert!(reply.is_empty() || status_and_code_of_text(&reply) == expected(400, "IncompleteBody"), "{reply}");
    assert_eq!(s3.get("bad", "a").await?, None);
    let reply = send_raw(&signer.endpoint, put("/bad/a", "Content-Length: 5\r\n\r\nhello")?).await?;
    assert_eq!(status_and_code_of_text(&reply).0, 200, "the request failed with a correct body: {reply}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_literal_and_not_file_names() -> Result<()> {
    let (cluster, s3) = start().await?;
    let keys = ["../x", "//", "a/./b", "a/../b", "../../../../../../tmp/marker-of-a-key", "/etc/marker-of-a-key"];
    for key in keys {
        s3.call(Method::PUT, &format!("/bad/{key}"), &[], key).await?.ok()?;
    }
    for key in keys {
        let read = s3.call(Method::GET, &format!("/bad/{key}"), &[], "").await?.ok()?;
        assert_eq!(read.body, key);
    }
    let listed = s3.call(Method::GET, "/bad?list-type=2", &[], "").await?.ok()?.elements("Key");
    let mut all: Vec<String> = keys.iter().chain(&["k"]).map(|key| (*key).to_owned()).collect();
    all.sort();
    assert_eq!(listed, all);
    let mut directories = vec![cluster.directory().to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory)? {
            let entry = entry?;
            ensure!(!entry.file_name().to_string_lossy().contains("marker-of-a-key"), "{:?}", entry.path());
            if entry.file_type()?.is_dir() {
                directories.push(entry.path());
            }
        }
    }
    assert!(!std::path::Path::new("/tmp/marker-of-a-key").exists());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn unsigned_and_tampered_requests_are_rejected_without_information() -> Result<()> {
    let (cluster, s3) = start().await?;
    let signer = Signer::of(&cluster);
    let (access_key, secret_key) = cluster.keys();
    let wrong = S3::new(&signer.endpoint, "dc-a", access_key, "wrong");
    for path in ["/bad/k", "/bad/none", "/none-such/k"] {
        let reply = wrong.call(Method::GET, path, &[], "").await?;
        assert_eq!(status_and_code(&reply), expected(403, "SignatureDoesNotMatch"), "{path}");
    }
    for skew_ms in [-16 * MINUTE_MS, 16 * MINUTE_MS] {
        let skewed = signer.head("GET", "/bad/k", &[], skew_ms, "")? + "\r\n";
        assert_eq!(
            status_and_code_of_text(&send_raw(&signer.endpoint, skewed).await?),
            expected(403, "RequestTimeTooSkewed")
        );
    }
    let signed = signer.head("PUT", "/bad/k", &[("x-amz-meta-a", "1")], 0, "hello")?;
    let length = "Content-Length: 5\r\n\r\nhello";
    let added = format!("{signed}x-amz-acl: public-read\r\n{length}");
    assert_eq!(status_and_code_of_text(&send_raw(&signer.endpoint, added).await?), expected(403, "AccessDenied"));
    let changed = signed.replace("x-amz-meta-a: 1", "x-amz-meta-a: 2") + length;
    assert_eq!(
        status_and_code_of_text(&send_raw(&signer.endpoint, changed).await?),
        expected(403, "SignatureDoesNotMatch")
    );
    let moved = signed.replace("PUT /bad/k", "PUT /bad/other") + length;
    assert_eq!(
        status_and_code_of_text(&send_raw(&signer.endpoint, moved).await?),
        expected(403, "SignatureDoesNotMatch")
    );
    assert_eq!(s3.get("bad", "other").await?, None);

    let good = signer.presigned("/bad/k", 60, 0)?;
    assert_eq!(signer.get(&good).await?.0, 200);
    for (target, code) in [
        (signer.presigned("/bad/k", 60, -2 * MINUTE_MS)?, "AccessDenied"),
        (signer.presigned("/bad/k", 604_801, 0)?, "AuthorizationQueryParametersError"),
        (good.replace("/bad/k?", "/bad/none?"), "SignatureDoesNotMatch"),
        (good.replace("Expires=60", "Expires=600"), "SignatureDoesNotMatch"),
        (format!("{good}&versionId=null"), "SignatureDoesNotMatch"),
    ] {
        assert_eq!(signer.get(&target).await?, expected(403, code), "{target}");
    }
    let signature = good.rsplit_once('=').context("a signature")?.1;
    let log = cluster.log("dc-a");
    for secret in [secret_key, signature] {
        assert!(!log.contains(secret), "the log contains a secret or a signature");
    }
    Ok(())
}

/// An attacker must not be able to add headers to a captured request. Each attack adds a header, and lists it in
/// `SignedHeaders` in a malformed way. If the server left that header out of the canonical request, the old signature
/// would still match.
#[tokio::test(flavor = "multi_thread")]
async fn signed_requests_accept_no_additional_headers() -> Result<()> {
    let (cluster, s3) = start().await?;
    let signer = Signer::of(&cluster);
    s3.put("bad", "private", "secret").await?;
    let captured = signer.head("PUT", "/bad/captured", &[], 0, "")?;
    let added = b"x-amz-copy-source: /bad/private\r\nx-amz-acl: public-read\r\n".as_slice();
    let unreadable = b"x-amz-meta-a: \xff\r\n".as_slice();
    for (names, headers) in [
        ("X-Amz-Copy-Source;X-Amz-Acl", added),
        ("x-amz-copy-source ;x-amz-acl ", added),
        ("x-amz-acl;x-amz-copy-source", added),
        ("x-amz-meta-a", unreadable),
        ("Host", b"".as_slice()),
    ] {
        let head = captured.replacen("SignedHeaders=", &format!("SignedHeaders={names};"), 1);
        assert!(head != captured, "the head has no SignedHeaders");
        let request = [head.as_bytes(), headers, b"Content-Length: 0\r\n\r\n"].concat();
        let (status, code) = status_and_code_of_text(&send_raw(&signer.endpoint, request).await?);
        assert!(status == 403, "{names}: {status} {code}");
        assert_eq!(s3.get("bad", "captured").await?, None, "{names}");
    }
    let capitals = captured.replace("x-amz-date:", "X-AMZ-Date:") + "Content-Length: 0\r\n\r\n";
    assert_eq!(
        status_and_code_of_text(&send_raw(&signer.endpoint, capitals).await?).0,
        200,
        "header names must be case-insensitive"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_expires_headers_are_returned_unchanged() -> Result<()> {
    let (cluster, s3) = start().await?;
    let signer = Signer::of(&cluster);
    let expiry = async |method: Method, path: &str| -> Result<Option<String>> {
        let reply = s3.call(method, path, &[], "").await?.ok()?;
        Ok(reply.header("expires").map(str::to_owned))
    };
    for text in ["0", "-1", "soon", "Sun, 30 Aug 2015 12:36:00 +0000", "Sun, 30 Aug 2015 12:36:00 GMT"] {
        s3.call(Method::PUT, "/bad/e", &[("expires", text)], "hello").await?.ok()?;
        for method in [Method::GET, Method::HEAD] {
            assert_eq!(expiry(method, "/bad/e").await?.as_deref(), Some(text));
        }
        s3.call(Method::PUT, "/bad/copy", &[("x-amz-copy-source", "/bad/e")], "").await?.ok()?;
        assert_eq!(expiry(Method::GET, "/bad/copy").await?.as_deref(), Some(text));
    }
    s3.call(Method::PUT, "/bad/e", &[("expires", "never")], "hello").await?.ok()?;
    let instead = "/bad/e?response-expires=Sun%2C%2030%20Aug%202015%2012%3A36%3A00%20GMT";
    assert_eq!(expiry(Method::GET, instead).await?.as_deref(), Some("Sun, 30 Aug 2015 12:36:00 GMT"));
    s3.call(Method::POST, "/bad/m?uploads", &[("expires", "0")], "").await?.ok()?;
    // An `Expires` header that the signature does not cover is stored unchanged. If the header is signed, changing its
    // value invalidates the signature.
    let bare = signer.head("PUT", "/bad/u", &[], 0, "hello")? + "Expires: later\r\nContent-Length: 5\r\n\r\nhello";
    assert_eq!(status_and_code_of_text(&send_raw(&signer.endpoint, bare).await?).0, 200);
    assert_eq!(expiry(Method::GET, "/bad/u").await?.as_deref(), Some("later"));
    let signed = signer.head("PUT", "/bad/t", &[("expires", "soon")], 0, "hello")?;
    let changed = signed.replace("expires: soon", "expires: then") + "Content-Length: 5\r\n\r\nhello";
    assert_eq!(
        status_and_code_of_text(&send_raw(&signer.endpoint, changed).await?),
        expected(403, "SignatureDoesNotMatch")
    );
    let other = signed.clone() + "Content-Length: 5\r\n\r\nhullo";
    assert_eq!(
        status_and_code_of_text(&send_raw(&signer.endpoint, other).await?),
        expected(400, "XAmzContentSHA256Mismatch")
    );
    let wrong = S3::new(&signer.endpoint, "dc-a", cluster.keys().0, "wrong");
    let reply = wrong.call(Method::PUT, "/bad/t", &[("expires", "soon")], "hello").await?;
    assert_eq!(status_and_code(&reply), expected(403, "SignatureDoesNotMatch"));
    assert_eq!(s3.get("bad", "t").await?, None);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn ambiguous_http_framing_is_rejected_at_both_ports() -> Result<()> {
    let (cluster, _) = start().await?;
    // Each request has invalid framing. The bytes after the body form a second request, which is invalid too. The
    // server must send exactly one 400, no matter where it assumes that the first request ends.
    let put = |length: &str| {
        let next = "GET /healthz HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nContent-Length: 1\r\n\r\na";
        format!("PUT /bad/x HTTP/1.1\r\nHost: a\r\n{length}\r\n\r\nhello{next}")
    };
    for endpoint in [cluster.s3("dc-a").endpoint().to_owned(), cluster.rest("dc-a")] {
        for request in [
            "PUT /bad/x HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
            "PUT /bad/x HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\nContent-Length: 5\r\n\r\n0\r\n\r\n",
            "PUT /bad/x HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nContent-Length: 1\r\n\r\na",
            "GET /bad/x HTTP/1.1\nHost: a\n\n",
            "GET /bad/x HTTP/1.1\r\nHost: a\r\nX: b\r\n c\r\n\r\n",
            &put("Content-Length: +5"),
            &put("Content-Length: 0x5"),
            &put("Content-Length: 5,5"),
            &put("Content-Length: 18446744073709551621"),
            &put(&format!("Content-Length: 5{}", " ".repeat(200))),
            &put(&format!("Content-Length:{}5", " ".repeat(200))),
            &put("Transfer-Encoding: gzip, chunked"),
        ] {
            // `send_raw` fails unless the server closes the connection.
            let reply = send_raw(&endpoint, request).await?;
            assert!(reply.starts_with("HTTP/1.1 400"), "{endpoint} {request:?}: {reply}");
            assert_eq!(reply.matches("HTTP/1.1 ").count(), 1, "{endpoint} {request:?}: {reply}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn s3_keys_give_no_access_to_the_ports_between_nodes() -> Result<()> {
    let (cluster, _) = start().await?;
    let signer = Signer::of(&cluster);
    let text = std::fs::read_to_string(cluster.node_directory("dc-a").join("node.toml"))?;
    let file: toml::Table = toml::from_str(&text)?;
    let node = &file["datacenter"][0]["node"][0];
    let name = format!("{}.dc-a.meridian", node["name"].as_str().context("a name")?);
    let request = signer.head("GET", "/bad/k", &[], 0, "")? + "\r\n";
    let mut roots = rustls::RootCertStore::empty();
    for certificate in certificates(&std::fs::read(cluster.directory().join("ca/ca.pem"))?)? {
        roots.add(certificate)?;
    }
    let config = rustls::ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    for port in ["grpc", "bulk"] {
        let address = node[port].as_str().context("an address")?.to_owned();
        let reply = send_raw(&address, &request).await?;
        assert!(!reply.starts_with("HTTP"), "{port}: {reply}");
        let (config, request, name) = (std::sync::Arc::new(config.clone()), request.clone(), name.clone());
        let refused = tokio::task::spawn_blocking(move || -> Result<String> {
            use std::io::{Read, Write};
            let name = rustls::pki_types::ServerName::try_from(name)?;
            let mut connection = rustls::ClientConnection::new(config, name)?;
            let mut socket = std::net::TcpStream::connect(&address)?;
            socket.set_read_timeout(Some(DEADLINE))?;
            let mut stream = rustls::Stream::new(&mut connection, &mut socket);
            let spoken = stream.write_all(request.as_bytes()).and_then(|()| stream.read(&mut [0; 1]));
            Ok(spoken.err().context("the port responded without a client certificate")?.to_string())
        });
        let refused = refused.await??;
        assert!(refused.contains("CertificateRequired"), "{port}: {refused}");
    }
    Ok(())
}

/// The cluster's CA may have issued certificates that do not belong to a current node, for example for client ports,
/// tools, or removed nodes. Such a certificate must give no access to volumes.
#[tokio::test(flavor = "multi_thread")]
async fn certificates_of_non_members_can_not_read_volumes() -> Result<()> {
    let (cluster, _) = start().await?;
    let home = cluster.node_directory("dc-a");
    let file: toml::Table = toml::from_str(&std::fs::read_to_string(home.join("node.toml"))?)?;
    let (node, name) = (&file["datacenter"][0]["node"][0], file["cluster"]["name"].as_str().context("a name")?);
    let member = format!("{}.dc-a.meridian", node["name"].as_str().context("a name")?);
    let address = node["bulk"].as_str().context("an address")?;
    let ca = cluster.directory().join("ca");
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(rcgen::DnType::CommonName, format!("meridian cluster {name}"));
    let ca_key = rcgen::KeyPair::from_pem(&std::fs::read_to_string(ca.join("ca.key"))?)?;
    let issuer = rcgen::Issuer::new(params, ca_key);
    for (subject, is_served) in [(member.as_str(), true), ("localhost", false), ("gone.dc-a.meridian", false)] {
        let key = rcgen::KeyPair::generate()?;
        let certificate = rcgen::CertificateParams::new(vec![subject.to_owned()])?.signed_by(&key, &issuer)?;
        let mut roots = rustls::RootCertStore::empty();
        roots.add(certificates(&std::fs::read(ca.join("ca.pem"))?)?.remove(0))?;
        let key = rustls::pki_types::PrivateKeyDer::try_from(key.serialize_der()).map_err(anyhow::Error::msg)?;
        let config = rustls::ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![certificate.der().clone()], key)?;
        let (address, name) = (address.to_owned(), rustls::pki_types::ServerName::try_from(member.clone())?);
        let response = tokio::task::spawn_blocking(move || -> Result<Vec<u8>> {
            use std::io::{Read, Write};
            let socket = std::net::TcpStream::connect(address)?;
            socket.set_read_timeout(Some(DEADLINE))?;
            let connection = rustls::ClientConnection::new(config.into(), name)?;
            let mut stream = rustls::StreamOwned::new(connection, socket);
            let (mut response, request) = (Vec::new(), "GET /v1/volume/1/0?offset=0&length=64 HTTP/1.1\r\n");
            // Ignore I/O errors: the server may already have closed the connection because of the certificate.
            let _ = write!(stream, "{request}Host: a\r\nConnection: close\r\n\r\n");
            let _ = stream.read_to_end(&mut response);
            Ok(response)
        });
        let response = response.await??;
        assert_eq!(response.starts_with(b"HTTP/1.1 "), is_served, "{subject}: {}", String::from_utf8_lossy(&response));
    }
    Ok(())
}

fn certificates(pem: &[u8]) -> Result<Vec<rustls::pki_types::CertificateDer<'static>>> {
    use rustls::pki_types::pem::PemObject;
    Ok(rustls::pki_types::CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>()?)
}
