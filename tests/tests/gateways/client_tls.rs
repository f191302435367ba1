//! Tests TLS at the client ports, with real processes. The tests cover trusted certificates, HTTP versions, a
//! certificate that changes while requests are running, customer-provided encryption keys (SSE-C), and
//! `aws:SecureTransport` in policies.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use http::{Method, StatusCode};
use md5::{Digest, Md5};
use meridian_tests::{Cluster, ClusterOptions, S3, Shape, program, wait_until};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

const DEADLINE: Duration = Duration::from_secs(30);

fn options() -> ClusterOptions {
    ClusterOptions { datacenters: 1, tls: true, ..ClusterOptions::new(Shape::Nodes) }
}

/// `host:port` of an endpoint.
fn address(endpoint: &str) -> &str {
    endpoint.strip_prefix("https://").expect("the endpoint is https")
}

/// Runs curl with the cluster's CA, and returns its standard output. Fails if curl fails.
fn curl(cluster: &Cluster, words: &[&str]) -> Result<String> {
    let (access_key, secret_key) = cluster.keys();
    let output = std::process::Command::new("curl")
        .args(["-sS", "--max-time", "30", "--aws-sigv4", "aws:amz:dc-a:s3"])
        .args(["-u", &format!("{access_key}:{secret_key}"), "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"])
        .arg("--cacert")
        .arg(cluster.directory().join("ca/ca.pem"))
        .args(words)
        .output()
        .context("run curl")?;
    ensure!(output.status.success(), "curl {words:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn bench_connects_over_tls_to_trusted_servers_only() -> Result<()> {
    let cluster =
        Cluster::start(ClusterOptions { datacenters: 1, tls: true, ..ClusterOptions::new(Shape::Dev) }).await?;
    let words = ["bench", "--objects", "40", "--duration", "300ms", "--clients", "2", "--json"];
    let workloads = ["--workloads", "put,get,list,blob-put,blob-get"];
    let output = cluster.cli(&[&words[..], &workloads].concat())?;
    let errors = |output: &std::process::Output| String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(output.status.success(), "{}", errors(&output));
    let report: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    let rows = report["rows"].as_array().context("rows")?;
    assert_eq!((rows.len(), report["skipped"].as_array().map_or(0, Vec::len)), (5, 0), "{report:#}");
    assert!(rows.iter().all(|row| row["errors"] == 0 && row["operations"].as_u64() > Some(0)), "{report:#}");
    // Commands normally take the CA from `ready.json` (the ready file). With `--s3-endpoint`, `bench` does not use that
    // file, so it needs `--ca-file`.
    let (access_key, secret_key) = cluster.keys();
    let endpoint = cluster.s3("dc-a").endpoint().to_owned();
    let bench = |more: &[&str]| {
        let mut command = std::process::Command::new(program());
        command.args(words).args(["--workloads", "put,get", "--s3-endpoint", &endpoint]).args(more);
        command.env("AWS_ACCESS_KEY_ID", access_key).env("AWS_SECRET_ACCESS_KEY", secret_key).output()
    };
    let ca = cluster.directory().join("ca/ca.pem");
    let output = bench(&["--ca-file", ca.to_str().context("a path")?])?;
    ensure!(output.status.success(), "{}", errors(&output));
    let output = bench(&[])?;
    assert_eq!(output.status.code(), Some(2), "{}", errors(&output));
    assert!(errors(&output).contains("--ca-file"), "{}", errors(&output));
    let other = cluster.directory().join("other.pem");
    std::fs::write(&other, rcgen::generate_simple_self_signed(vec!["localhost".to_owned()])?.cert.pem())?;
    let output = bench(&["--ca-file", other.to_str().context("a path")?])?;
    ensure!(!output.status.success() && errors(&output).contains("TLS"), "{}", errors(&output));
    Ok(())
}

/// Returns the certificate that the server presents. Fails if the CA in `ca_pem` has not issued it.
fn shown_certificate(address: &str, ca_pem: &str) -> Result<Vec<u8>> {
    shown_to(address, "localhost", ca_pem)
}

/// Like `shown_certificate`, for a client that requests the server name `name`.
fn shown_to(address: &str, name: &str, ca_pem: &str) -> Result<Vec<u8>> {
    use std::io::{Read, Write};
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca_pem.as_bytes())?)?;
    let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let connection = ClientConnection::new(Arc::new(config), ServerName::try_from(name.to_owned())?)?;
    let socket = std::net::TcpStream::connect(address)?;
    socket.set_read_timeout(Some(DEADLINE))?;
    let mut stream = StreamOwned::new(connection, socket);
    stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);
    ensure!(response.starts_with(b"HTTP/1.1 "), "no response");
    Ok(stream.conn.peer_certificates().and_then(|chain| chain.first()).context("a certificate")?.to_vec())
}

/// Creates a CA and a certificate for localhost. Returns the CA certificate, the server certificate and the server's
/// private key, in PEM.
fn another_identity() -> Result<(String, String, String)> {
    identity_for(&["localhost", "127.0.0.1"])
}

fn identity_for(names: &[&str]) -> Result<(String, String, String)> {
    let ca_key = KeyPair::generate()?;
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca_pem = ca.self_signed(&ca_key)?.pem();
    let (issuer, key) = (Issuer::new(ca, ca_key), KeyPair::generate()?);
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    let made = CertificateParams::new(names)?.signed_by(&key, &issuer)?;
    Ok((ca_pem, made.pem(), key.serialize_pem()))
}

fn write_identity(directory: &Path, certificate: &str, key: &str) -> Result<()> {
    for (name, text) in [("cert.pem", certificate), ("key.pem", key)] {
        // Replace each file atomically, as tools that renew certificates do.
        let partial = directory.join("partial");
        std::fs::write(&partial, text)?;
        std::fs::set_permissions(&partial, std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
        std::fs::rename(&partial, directory.join(name))?;
    }
    Ok(())
}

async fn metric(cluster: &Cluster, line: &str) -> Option<f64> {
    let (_, text) = cluster.get("dc-a", "/metrics").await.ok()?;
    text.lines().find_map(|found| found.strip_prefix(line)?.trim().parse().ok())
}

#[tokio::test(flavor = "multi_thread")]
async fn client_ports_support_http1_and_http2_over_tls_and_no_plain_http() -> Result<()> {
    let cluster = Cluster::start(options()).await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket("safe").await?;
    s3.put("safe", "a", "over TLS").await?;
    assert_eq!(s3.get("safe", "a").await?.as_deref(), Some(&b"over TLS"[..]));

    let url = format!("{}/safe/a", s3.endpoint());
    for (flag, version) in [("--http1.1", "1.1"), ("--http2", "2")] {
        let seen = curl(&cluster, &[flag, "-w", " %{http_version} %{ssl_verify_result}", &url])?;
        assert_eq!(seen, format!("over TLS {version} 0"));
    }
    let upload = format!("{}/safe/big", s3.endpoint());
    let body = tempfile::NamedTempFile::new()?;
    let bytes: Vec<u8> = (0..3_000_000).map(|at| (at * 31 + at / 251) as u8).collect();
    std::fs::write(body.path(), &bytes)?;
    curl(&cluster, &["--http2", "-f", "-T", body.path().to_str().context("a path")?, &upload])?;
    assert_eq!(s3.get("safe", "big").await?.context("it is there")?, bytes);
    for version in ["1.2", "1.3"] {
        curl(&cluster, &["-f", &format!("--tlsv{version}"), "--tls-max", version, &url])?;
    }
    // An older TLS version, an untrusted CA and plain HTTP must all fail.
    assert!(curl(&cluster, &["--tls-max", "1.1", "--ciphers", "DEFAULT@SECLEVEL=0", &url]).is_err());
    let (strange_ca, ..) = another_identity()?;
    assert!(shown_certificate(address(s3.endpoint()), &strange_ca).is_err());
    assert!(curl(&cluster, &[&url.replace("https:", "http:")]).is_err());

    // The REST port uses TLS too. Commands take the CA from the ready file or from `--ca-file`.
    assert_eq!(cluster.get("dc-a", "/healthz").await?.0, 200);
    let listed = cluster.cli(&["bucket", "list"])?;
    ensure!(String::from_utf8_lossy(&listed.stdout).contains("safe"), "{listed:?}");
    let status = |ca_file: Option<&Path>| {
        let mut command = std::process::Command::new(program());
        command.args(["ready", "--endpoint", &cluster.rest("dc-a")]);
        command.args(ca_file.iter().flat_map(|path| [Path::new("--ca-file"), path])).output()
    };
    assert!(status(Some(&cluster.directory().join("ca/ca.pem")))?.status.success());
    let refused = status(None)?;
    assert_eq!(refused.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("--ca-file"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn new_certificates_are_loaded_without_a_restart_unless_invalid() -> Result<()> {
    let cluster = Cluster::start(options()).await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket("safe").await?;
    s3.put("safe", "a", "kept").await?;
    let at = address(s3.endpoint()).to_owned();
    let directory = cluster.node_directory("dc-a").join("client-tls");
    let cluster_ca = std::fs::read_to_string(cluster.directory().join("ca/ca.pem"))?;
    let first = shown_certificate(&at, &cluster_ca)?;
    let old_files = [directory.join("cert.pem"), directory.join("key.pem")].map(std::fs::read_to_string);
    let [old_certificate, old_key] = old_files;
    let (old_certificate, old_key) = (old_certificate?, old_key?);

    // A private key that does not match the certificate is reported and not loaded.
    let (_, _, other_key) = another_identity()?;
    write_identity(&directory, &old_certificate, &other_key)?;
    let failed = "meridian_tls_reloads_total{outcome=\"failed\"}";
    wait_until("the bad key being seen", DEADLINE, async || metric(&cluster, failed).await > Some(0.0)).await?;
    assert!(cluster.log("dc-a").contains("a changed certificate is unusable"));
    cluster.wait_for_failing_worker("dc-a", Some("not a valid certificate/key pair")).await?;
    assert_eq!(shown_certificate(&at, &cluster_ca)?, first);
    let taken = "meridian_tls_reloads_total{outcome=\"ok\"}";
    let before = metric(&cluster, taken).await;
    write_identity(&directory, &old_certificate, &old_key)?;
    wait_until("the good key being seen", DEADLINE, async || metric(&cluster, taken).await > before).await?;
    cluster.wait_for_failing_worker("dc-a", None).await?;

    // The client `s3` trusts only the old CA. After the certificate changes, this client therefore works only if its
    // connection stays open.
    assert!(s3.get("safe", "a").await?.is_some());
    let (new_ca, new_certificate, new_key) = another_identity()?;
    write_identity(&directory, &new_certificate, &new_key)?;
    cluster.hang_up("dc-a")?;
    wait_until("the new certificate", DEADLINE, async || shown_certificate(&at, &new_ca).is_ok()).await?;
    assert!(shown_certificate(&at, &cluster_ca).is_err(), "the old certificate is still served");
    assert!(s3.get("safe", "a").await?.is_some(), "an existing connection must keep working");
    assert!(cluster.s3("dc-a").get("safe", "a").await.is_err(), "a new connection must fail with the old CA");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_requested_server_name_selects_the_certificate() -> Result<()> {
    let mut cluster = Cluster::create(options())?;
    let home = cluster.node_directory("dc-a");
    let path = home.join("node.toml");
    let mut file: toml::Table = toml::from_str(&std::fs::read_to_string(&path)?)?;
    let further: toml::Table = toml::from_str("further = [{certificate = 'more/cert.pem', key = 'more/key.pem'}]")?;
    file["client_tls"].as_table_mut().context("a table")?.extend(further);
    std::fs::write(&path, toml::to_string(&file)?)?;
    std::fs::create_dir(home.join("more"))?;
    let (ca, certificate, key) = identity_for(&["s3.example.test", "*.s3.example.test"])?;
    write_identity(&home.join("more"), &certificate, &key)?;
    cluster.run().await?;
    let cluster_ca = std::fs::read_to_string(cluster.directory().join("ca/ca.pem"))?;
    for endpoint in [cluster.s3("dc-a").endpoint().to_owned(), cluster.rest("dc-a")] {
        let at = address(&endpoint);
        let named = shown_to(at, "s3.example.test", &ca)?;
        assert_eq!(shown_to(at, "photos.s3.example.test", &ca)?, named);
        assert_ne!(shown_certificate(at, &cluster_ca)?, named);
        assert_ne!(shown_to(at, "127.0.0.1", &cluster_ca)?, named, "a client without SNI got the extra certificate");
        assert!(shown_to(at, "other.test", &ca).is_err(), "an unknown name must get the first certificate");
    }
    // The additional certificate is reloaded like the first one.
    let (ca, certificate, key) = identity_for(&["s3.example.test"])?;
    write_identity(&home.join("more"), &certificate, &key)?;
    let at = address(cluster.s3("dc-a").endpoint()).to_owned();
    wait_until("the new certificate", DEADLINE, async || shown_to(&at, "s3.example.test", &ca).is_ok()).await?;
    assert!(shown_certificate(&at, &cluster_ca).is_ok());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn customer_keys_and_policies_depend_on_tls() -> Result<()> {
    let secure = Cluster::start(options()).await?;
    let plain = Cluster::start(ClusterOptions { tls: false, ..options() }).await?;
    let key: [u8; 32] = std::array::from_fn(|at| (at * 7 + 13) as u8);
    let (text, md5) = (BASE64.encode(key), BASE64.encode(Md5::digest(key)));
    let headers = [
        ("x-amz-server-side-encryption-customer-algorithm", "AES256"),
        ("x-amz-server-side-encryption-customer-key", text.as_str()),
        ("x-amz-server-side-encryption-customer-key-md5", md5.as_str()),
    ];
    let put = async |s3: &S3| s3.call(Method::PUT, "/safe/sealed", &headers, "secret").await;
    let get = async |s3: &S3| s3.call(Method::GET, "/safe/sealed", &headers, Bytes::new()).await;
    for (cluster, is_secure) in [(&secure, true), (&plain, false)] {
        let s3 = cluster.s3("dc-a");
        s3.create_bucket("safe").await?;
        let response = put(&s3).await?;
        if is_secure {
            response.ok()?;
            assert_eq!(get(&s3).await?.ok()?.text(), "secret");
            assert_eq!(s3.call(Method::GET, "/safe/sealed", &[], Bytes::new()).await?.status, StatusCode::BAD_REQUEST);
        } else {
            assert_eq!(response.status, StatusCode::BAD_REQUEST);
            assert!(response.text().contains("must be made over a secure connection"), "{}", response.text());
        }
        // S3's own example of a policy that requires TLS.
        let policy = r#"{"Version":"2012-10-17","Statement":[
            {"Effect":"Allow","Principal":"*","Action":"s3:GetObject","Resource":"arn:aws:s3:::safe/*"},
            {"Effect":"Deny","Principal":"*","Action":"s3:GetObject","Resource":"arn:aws:s3:::safe/*",
             "Condition":{"Bool":{"aws:SecureTransport":"false"}}}]}"#;
        s3.put("safe", "open", "for all").await?;
        s3.call(Method::PUT, "/safe?policy", &[], policy).await?.ok()?;
        let anonymous = cluster.anonymous(&format!("{}/safe/open", s3.endpoint())).await?;
        assert_eq!(anonymous.0, if is_secure { 200 } else { 403 }, "{}", anonymous.1);
    }
    Ok(())
}
