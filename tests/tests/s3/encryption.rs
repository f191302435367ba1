//! End-to-end tests of server-side encryption: replication, the responses for each encryption method, and the bytes on
//! the disks.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use http::Method;
use md5::{Digest, Md5};
use meridian_tests::{Cluster, ClusterOptions, HttpResponse, S3, Shape, object_path, wait_until};

const SSE: &str = "x-amz-server-side-encryption";
const KEY_ID: &str = "x-amz-server-side-encryption-aws-kms-key-id";
const BLOCK: usize = 64 << 10;
const PART: usize = 5 << 20;

type Headers = Vec<(String, String)>;

/// The three SSE-C headers that carry a customer's encryption key. `prefix` is empty for the object itself, and
/// `copy-source-` for the source of a copy.
fn key_headers(prefix: &str, key: &[u8; 32]) -> Headers {
    let name = |rest: &str| format!("x-amz-{prefix}server-side-encryption-customer-{rest}");
    vec![
        (name("algorithm"), "AES256".to_owned()),
        (name("key"), BASE64.encode(key)),
        (name("key-md5"), BASE64.encode(Md5::digest(key))),
    ]
}

fn borrowed(headers: &[(String, String)]) -> Vec<(&str, &str)> {
    headers.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()
}

fn customer_key() -> [u8; 32] {
    std::array::from_fn(|at| (at * 7 + 13) as u8)
}

/// For each method of encryption: its name, the headers of a write, and the headers of a read.
fn ways() -> Vec<(&'static str, Headers, Headers)> {
    let own = |pairs: &[(&str, &str)]| pairs.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect();
    let customer = key_headers("", &customer_key());
    vec![
        ("plain", vec![], vec![]),
        ("managed", own(&[(SSE, "AES256")]), vec![]),
        ("kms", own(&[(SSE, "aws:kms"), (KEY_ID, "reports")]), vec![]),
        ("customer", customer.clone(), customer),
    ]
}

fn code(response: &HttpResponse) -> (u16, String) {
    (response.status.as_u16(), response.elements("Code").pop().unwrap_or_default())
}

fn pattern(size: usize, seed: usize) -> Bytes {
    (0..size).map(|at| (at * 31 + at / 251 + seed) as u8).collect::<Vec<u8>>().into()
}

async fn get(s3: &S3, path: &str, headers: &[(&str, &str)]) -> Result<HttpResponse> {
    s3.call(Method::GET, path, headers, Bytes::new()).await
}

fn encryption_headers(response: &HttpResponse) -> [Option<&str>; 4] {
    let [sse, key, algorithm, md5] = [
        SSE,
        KEY_ID,
        "x-amz-server-side-encryption-customer-algorithm",
        "x-amz-server-side-encryption-customer-key-md5",
    ]
    .map(|name| response.header(name));
    assert!(key.is_none_or(|arn| arn.starts_with("arn:aws:kms:dc-")), "{key:?} is no ARN");
    [sse, key.and_then(|arn| Some(arn.split_once(":key/")?.1)), algorithm, md5]
}

fn files_with(directory: &Path, wanted: &[u8]) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(files_with(&path, wanted)?);
        } else if let Ok(bytes) = std::fs::read(&path)
            && memchr::memmem::find(&bytes, wanted).is_some()
        {
            found.push(path.display().to_string());
        }
    }
    Ok(found)
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_objects_are_readable_everywhere_and_not_in_plaintext_on_disk() -> Result<()> {
    let cluster = Cluster::start(ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Dev) }).await?;
    let (a, b) = (cluster.s3("dc-a"), cluster.s3("dc-b"));
    a.create_bucket("sealed").await?;
    let marker = |name: &str| format!("the plain text of {name} must not be on a disk");
    let body = |name: &str| {
        let mut body = pattern(2 * BLOCK, 1).to_vec();
        body.extend_from_slice(marker(name).as_bytes());
        Bytes::from(body)
    };
    for (name, sse_request, _) in ways() {
        let put = a.call(Method::PUT, &object_path("sealed", name), &borrowed(&sse_request), body(name)).await?.ok()?;
        let md5 = format!("\"{}\"", hex::encode(Md5::digest(body(name))));
        let shows_md5 = put.header("etag") == Some(md5.as_str());
        assert_eq!(shows_md5, matches!(name, "plain" | "managed"), "{name}");
    }
    cluster.wait_replicated("dc-b", &[])?;
    let md5 = BASE64.encode(Md5::digest(customer_key()));
    for (name, _, key) in ways() {
        let path = object_path("sealed", name);
        let expected = match name {
            "plain" => [None; 4],
            "managed" => [Some("AES256"), None, None, None],
            "kms" => [Some("aws:kms"), Some("reports"), None, None],
            _ => [None, None, Some("AES256"), Some(md5.as_str())],
        };
        for s3 in [&a, &b] {
            let read = get(s3, &path, &borrowed(&key)).await?.ok()?;
            assert_eq!((read.body == body(name), encryption_headers(&read)), (true, expected), "{name}");
            let head = s3.call(Method::HEAD, &path, &borrowed(&key), Bytes::new()).await?.ok()?;
            let size = body(name).len().to_string();
            assert_eq!(
                (head.header("content-length"), encryption_headers(&head)),
                (Some(size.as_str()), expected),
                "{name}"
            );
            let mut ranged = borrowed(&key);
            ranged.push(("range", "bytes=65530-65545"));
            let read = get(s3, &path, &ranged).await?;
            assert_eq!((read.status.as_u16(), &read.body[..]), (206, &body(name)[65530..65546]), "{name}");
        }
    }

    let other = key_headers("", &[9; 32]);
    for (name, headers, expected) in [
        ("customer", vec![], (400, "InvalidRequest")),
        ("customer", borrowed(&other), (403, "AccessDenied")),
        ("plain", borrowed(&other), (400, "InvalidRequest")),
        ("managed", borrowed(&other), (400, "InvalidRequest")),
        ("managed", vec![(SSE, "AES256")], (400, "InvalidArgument")),
    ] {
        let path = object_path("sealed", name);
        let refused = get(&b, &path, &headers).await?;
        assert_eq!(code(&refused), (expected.0, expected.1.to_owned()), "{name}");
        assert_eq!(b.call(Method::HEAD, &path, &headers, Bytes::new()).await?.status.as_u16(), expected.0, "{name}");
    }

    let key = customer_key();
    assert_eq!(files_with(cluster.directory(), marker("plain").as_bytes())?.len(), 2, "the search must find plaintext");
    for name in ["managed", "kms", "customer"] {
        assert_eq!(files_with(cluster.directory(), marker(name).as_bytes())?, [""; 0], "{name}");
    }
    for form in [key.to_vec(), BASE64.encode(key).into_bytes(), hex::encode(key).into_bytes()] {
        assert_eq!(files_with(cluster.directory(), &form)?, [""; 0], "the customer's key is in a file or log");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn parts_and_copies_use_the_requested_encryption() -> Result<()> {
    let cluster = Cluster::start(ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Dev) }).await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket("made").await?;
    let parts = [pattern(PART, 1), pattern(777, 2)];
    let whole = parts.concat();
    for (name, sse_request, key) in ways() {
        let path = object_path("made", name);
        let created =
            s3.call(Method::POST, &format!("{path}?uploads"), &borrowed(&sse_request), Bytes::new()).await?.ok()?;
        let upload = created.elements("UploadId").pop().context("an upload id")?;
        let mut list = String::new();
        for (number, part) in (1..).zip(&parts) {
            let part_path = format!("{path}?partNumber={number}&uploadId={upload}");
            let stored = s3.call(Method::PUT, &part_path, &borrowed(&key), part.clone()).await?.ok()?;
            assert_eq!(encryption_headers(&stored), encryption_headers(&created), "{name}");
            let etag = stored.header("etag").context("a part has an ETag")?;
            list.push_str(&format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"));
        }
        if name == "customer" {
            let part_path = format!("{path}?partNumber=1&uploadId={upload}");
            // Use the small part. The server refuses the request and closes the connection without reading the body, so
            // sending a large body would fail.
            let without = s3.call(Method::PUT, &part_path, &[], parts[1].clone()).await?;
            assert_eq!(code(&without), (400, "InvalidRequest".to_owned()));
        }
        let list = format!("<CompleteMultipartUpload>{list}</CompleteMultipartUpload>");
        let done = s3.call(Method::POST, &format!("{path}?uploadId={upload}"), &[], list).await?.ok()?;
        assert_eq!(done.header(SSE), created.header(SSE), "{name}");
        assert!(get(&s3, &path, &borrowed(&key)).await?.ok()?.body == whole, "{name}");
        let part = get(&s3, &format!("{path}?partNumber=2"), &borrowed(&key)).await?.ok()?;
        assert_eq!((part.body == parts[1], part.header("x-amz-mp-parts-count")), (true, Some("2")), "{name}");
        let mut attribute_headers = borrowed(&key);
        attribute_headers.push(("x-amz-object-attributes", "ObjectSize,ObjectParts"));
        let attributes = get(&s3, &format!("{path}?attributes"), &attribute_headers).await?.ok()?;
        assert_eq!(attributes.elements("ObjectSize"), [whole.len().to_string()], "{name}");
        let without_key = get(&s3, &format!("{path}?attributes"), &[("x-amz-object-attributes", "ETag")]).await?;
        assert_eq!(without_key.status.as_u16(), if name == "customer" { 400 } else { 200 });
    }
    for (from, _, _) in ways() {
        let source_key = if from == "customer" { key_headers("copy-source-", &customer_key()) } else { vec![] };
        for (to, sse_request, key) in ways() {
            let mut headers = borrowed(&source_key);
            headers.extend(borrowed(&sse_request));
            let source = format!("/made/{from}");
            headers.push(("x-amz-copy-source", &source));
            let path = object_path("made", &format!("{from}-{to}"));
            let copied = s3.call(Method::PUT, &path, &headers, Bytes::new()).await?.ok()?;
            let read = get(&s3, &path, &borrowed(&key)).await?.ok()?;
            assert_eq!(
                (read.body == whole, encryption_headers(&copied)),
                (true, encryption_headers(&read)),
                "{from} to {to}"
            );
        }
    }
    // Copying the object onto itself is allowed here, because the request changes the object's encryption.
    let onto_itself = [("x-amz-copy-source", "/made/plain"), (SSE, "AES256")];
    s3.call(Method::PUT, "/made/plain", &onto_itself, Bytes::new()).await?.ok()?;
    assert_eq!(get(&s3, "/made/plain", &[]).await?.ok()?.header(SSE), Some("AES256"));
    let without_key = [("x-amz-copy-source", "/made/customer")];
    let refused = s3.call(Method::PUT, "/made/x", &without_key, Bytes::new()).await?;
    assert_eq!(code(&refused), (400, "InvalidRequest".to_owned()));
    Ok(())
}

async fn set_default(s3: &S3, bucket: &str, inside: &str, more: &str) -> Result<HttpResponse> {
    let body = format!(
        "<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault>{inside}\
         </ApplyServerSideEncryptionByDefault>{more}</Rule></ServerSideEncryptionConfiguration>"
    );
    s3.call(Method::PUT, &format!("/{bucket}?encryption"), &[], body).await
}

#[tokio::test(flavor = "multi_thread")]
async fn default_encryption_applies_and_policies_can_require_it() -> Result<()> {
    let cluster = Cluster::start(ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Dev) }).await?;
    let (a, b) = (cluster.s3("dc-a"), cluster.s3("dc-b"));
    a.create_bucket("defaults").await?;
    let absent = get(&a, "/defaults?encryption", &[]).await?;
    assert_eq!(code(&absent), (404, "ServerSideEncryptionConfigurationNotFoundError".to_owned()));
    let kms = "<SSEAlgorithm>aws:kms</SSEAlgorithm><KMSMasterKeyID>reports</KMSMasterKeyID>";
    set_default(&a, "defaults", kms, "<BucketKeyEnabled>true</BucketKeyEnabled>").await?.ok()?;
    let kept = get(&a, "/defaults?encryption", &[]).await?.ok()?;
    assert_eq!(
        (kept.elements("KMSMasterKeyID"), kept.elements("BucketKeyEnabled")),
        (vec!["reports".into()], vec!["true".into()])
    );
    cluster.wait_replicated("dc-b", &[])?;
    let seen = async || Ok::<_, anyhow::Error>(get(&b, "/defaults?encryption", &[]).await?.status.is_success());
    wait_until("the default in dc-b", Duration::from_secs(30), async || seen().await.unwrap_or(false)).await?;
    let put = b.call(Method::PUT, "/defaults/k", &[], "by default").await?.ok()?;
    assert_eq!(encryption_headers(&put)[..2], [Some("aws:kms"), Some("reports")]);
    assert_eq!(put.header("x-amz-server-side-encryption-bucket-key-enabled"), Some("true"));
    let put = b.call(Method::PUT, "/defaults/k2", &[(SSE, "AES256")], "as requested").await?.ok()?;
    assert_eq!(encryption_headers(&put)[..2], [Some("AES256"), None]);
    a.call(Method::DELETE, "/defaults?encryption", &[], Bytes::new()).await?.ok()?;
    let put = a.call(Method::PUT, "/defaults/k3", &[], "plain again").await?.ok()?;
    assert_eq!(encryption_headers(&put), [None; 4]);
    let odd = set_default(&a, "defaults", "<SSEAlgorithm>ROT13</SSEAlgorithm>", "").await?;
    assert_eq!(code(&odd), (400, "MalformedXML".to_owned()));

    for (headers, expected) in [
        (vec![(SSE, "ROT13")], "InvalidArgument"),
        (vec![(KEY_ID, "reports")], "InvalidArgument"),
        (vec![(SSE, "AES256"), (KEY_ID, "reports")], "InvalidArgument"),
    ] {
        let refused = a.call(Method::PUT, "/defaults/odd", &headers, "x").await?;
        assert_eq!(code(&refused), (400, expected.to_owned()), "{headers:?}");
    }
    let mut both = key_headers("", &customer_key());
    both.push((SSE.to_owned(), "aws:kms".to_owned()));
    let refused = a.call(Method::PUT, "/defaults/odd", &borrowed(&both), "x").await?;
    assert_eq!(code(&refused), (400, "InvalidArgument".to_owned()));
    let mut wrong = key_headers("", &customer_key());
    wrong[2].1 = BASE64.encode([0; 16]);
    let refused = a.call(Method::PUT, "/defaults/odd", &borrowed(&wrong), "x").await?;
    assert_eq!(code(&refused), (400, "InvalidArgument".to_owned()));

    let made =
        cluster.cli(&["user", "create", "ann", "--access-key", "ANNKEY", "--secret-key", "annsecret", "--json"])?;
    anyhow::ensure!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    let endpoint: serde_json::Value = serde_json::from_slice(&std::fs::read(cluster.directory().join("ready.json"))?)?;
    let ann = S3::new(endpoint["datacenters"][0]["s3"].as_str().context("an endpoint")?, "dc-a", "ANNKEY", "annsecret");
    ann.create_bucket("demanding").await?;
    let policy = serde_json::json!({"Version": "2012-10-17", "Statement": [
        {"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject", "Resource": "arn:aws:s3:::demanding/*",
         "Condition": {"Null": {SSE_CONDITION: "true"}}},
        {"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject", "Resource": "arn:aws:s3:::demanding/kms/*",
         "Condition": {"StringNotEquals": {"s3:x-amz-server-side-encryption-aws-kms-key-id": "reports"}}},
    ]});
    ann.call(Method::PUT, "/demanding?policy", &[], policy.to_string()).await?.ok()?;
    let put = async |path: &str, headers: &[(&str, &str)]| {
        anyhow::Ok(code(&ann.call(Method::PUT, path, headers, "x").await?))
    };
    let denied = (403, "AccessDenied".to_owned());
    assert_eq!(put("/demanding/k", &[]).await?, denied);
    assert_eq!(put("/demanding/k", &[(SSE, "AES256")]).await?.0, 200);
    assert_eq!(put("/demanding/kms/k", &[(SSE, "aws:kms"), (KEY_ID, "other")]).await?, denied);
    assert_eq!(put("/demanding/kms/k", &[(SSE, "aws:kms"), (KEY_ID, "reports")]).await?.0, 200);
    // A mount that rewrites a file sends the key as the response has named it.
    let read = get(&ann, "/demanding/kms/k", &[]).await?.ok()?;
    let arn = read.header(KEY_ID).context("a key")?;
    assert_eq!(put("/demanding/kms/k", &[(SSE, "aws:kms"), (KEY_ID, arn)]).await?.0, 200);
    assert_eq!(put("/demanding/kms/k", &[(SSE, "aws:kms"), (KEY_ID, &arn.replace("reports", "other"))]).await?, denied);
    Ok(())
}

const SSE_CONDITION: &str = "s3:x-amz-server-side-encryption";

#[tokio::test(flavor = "multi_thread")]
async fn kms_keys_are_managed_by_the_operator_over_tls_only() -> Result<()> {
    let cluster = Cluster::start(ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) }).await?;
    let (a, b) = (cluster.s3("dc-a"), cluster.s3("dc-b"));
    a.create_bucket("operated").await?;
    let customer = key_headers("", &customer_key());
    let refused = a.call(Method::PUT, "/operated/c", &borrowed(&customer), "x").await?;
    assert_eq!(code(&refused), (400, "InvalidRequest".to_owned()));
    let kms = [(SSE, "aws:kms"), (KEY_ID, "arn:aws:kms:dc-a:111122223333:key/reports")];
    let put = async |key: &str| anyhow::Ok(code(&a.call(Method::PUT, &object_path("operated", key), &kms, "x").await?));
    assert_eq!(put("early").await?, (400, "KMS.NotFoundException".to_owned()));

    let directory = cluster.directory().to_owned();
    let list = |words: &[&str]| -> Result<serde_json::Value> {
        let mut all = vec!["kms"];
        all.extend(words);
        all.extend(["--json", "--dir", directory.to_str().context("a path of text")?]);
        let output = cluster.cli(&all)?;
        anyhow::ensure!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(serde_json::from_slice(&output.stdout)?)
    };
    assert_eq!(list(&["create", "reports"])?["versions"], 1);
    assert!(list(&["create", "reports"]).is_err(), "an existing key was created again");
    assert!(list(&["rotate", "other"]).is_err(), "an unknown key was rotated");
    let settled = async |key: &str, status: u16| {
        let what = format!("{key} responded {status}");
        wait_until(&what, Duration::from_secs(20), async || put(key).await.is_ok_and(|it| it.0 == status)).await
    };
    settled("first", 200).await?;
    assert_eq!(list(&["rotate", "reports"])?["versions"], 2);
    settled("second", 200).await?;
    a.call(Method::PUT, "/operated/own", &[(SSE, "aws:kms")], "x").await?.ok()?;
    cluster.wait_replicated("dc-b", &[])?;
    for key in ["first", "second", "own"] {
        assert_eq!(get(&b, &object_path("operated", key), &[]).await?.ok()?.body, "x", "{key}");
    }
    let keys = list(&["list"])?;
    let ids: Vec<&str> = keys.as_array().context("a list")?.iter().filter_map(|key| key["id"].as_str()).collect();
    assert_eq!(ids, ["aws/s3", "reports"]);

    list(&["disable", "reports"])?;
    settled("third", 400).await?;
    assert_eq!(put("third").await?, (400, "KMS.DisabledException".to_owned()));
    assert_eq!(code(&get(&a, "/operated/first", &[]).await?), (400, "KMS.DisabledException".to_owned()));
    list(&["enable", "reports"])?;
    settled("third", 200).await?;
    assert_eq!(get(&a, "/operated/first", &[]).await?.ok()?.body, "x");
    Ok(())
}

/// Waits until a write under `key` gets this error code at `node`; an empty code stands for success.
async fn wait_for_code(cluster: &Cluster, node: &str, key: &str, expected: &str) -> Result<()> {
    let (s3, kms) = (cluster.s3(node), [(SSE, "aws:kms"), (KEY_ID, key)]);
    wait_until(&format!("{expected:?} for {key} at {node}"), Duration::from_secs(120), async || {
        s3.call(Method::PUT, "/agreed/x", &kms, "x").await.is_ok_and(|response| code(&response).1 == expected)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_agree_on_kms_keys_and_take_over_key_files() -> Result<()> {
    const DISABLED: &str = "KMS.DisabledException";
    let mut cluster = Cluster::create(ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) })?;
    let run = |cluster: &Cluster, words: &[&str]| {
        let output = cluster.cli(words)?;
        anyhow::ensure!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    };
    // Before the cluster runs, the command writes files. Only the file of dc-b has the key `old`.
    run(&cluster, &["kms", "create", "early"])?;
    let file = cluster.node_directory("dc-b").join("kms.toml");
    let file = file.to_str().context("a path of text")?;
    run(&cluster, &["kms", "create", "old", "--file", file])?;
    run(&cluster, &["kms", "disable", "old", "--file", file])?;
    cluster.run().await?;
    cluster.s3("dc-a").create_bucket("agreed").await?;
    wait_for_code(&cluster, "dc-a", "early", "").await?;
    wait_for_code(&cluster, "dc-a", "old", DISABLED).await?;
    run(&cluster, &["kms", "enable", "old"])?;
    wait_for_code(&cluster, "dc-b", "old", "").await?;

    run(&cluster, &["kms", "create", "payroll"])?;
    cluster.s3("dc-a").call(Method::PUT, "/agreed/pay", &[(SSE, "aws:kms"), (KEY_ID, "payroll")], "x").await?.ok()?;
    run(&cluster, &["kms", "disable", "payroll"])?;
    let list = cluster.node_directory("dc-a").join("kms.toml");
    let content = std::fs::read(&list)?;
    std::fs::remove_file(&list)?;
    std::fs::create_dir(&list)?;
    let unread = run(&cluster, &["node", "add", "dc-a-2"]).err().context("an unreadable list counted as missing")?;
    assert!(unread.to_string().contains("kms.toml"), "{unread}");
    std::fs::remove_dir(&list)?;
    std::fs::write(&list, content)?;
    run(&cluster, &["node", "add", "dc-a-2"])?;
    cluster.join("dc-a-2")?;
    cluster.wait_ready().await?;
    assert!(cluster.node_directory("dc-a-2").join("kms.toml").exists());
    wait_for_code(&cluster, "dc-a-2", "old", "").await?;
    wait_for_code(&cluster, "dc-a-2", "payroll", DISABLED).await?;
    assert_eq!(code(&get(&cluster.s3("dc-a-2"), "/agreed/pay", &[]).await?), (400, DISABLED.to_owned()));

    // An edit of a running node's file disables a key everywhere, even after an operator has enabled the key.
    run(&cluster, &["kms", "enable", "early"])?;
    cluster.wait_replicated("dc-b", &[])?;
    run(&cluster, &["kms", "disable", "early", "--file", file])?;
    wait_for_code(&cluster, "dc-a-2", "early", DISABLED).await
}
