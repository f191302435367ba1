//! A multipart upload belongs to the datacenter in which it began, but can be used from any other datacenter (rule
//! `upload-has-one-datacenter`). The tests use real processes, and can cut the links between datacenters.

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{Method, StatusCode};
use md5::{Digest, Md5};
use meridian_tests::{ALL, ClusterOptions, LinkedCluster, S3, Shape, object_path, replicate, sever};

const BUCKET: &str = "elsewhere";

async fn begin(s3: &S3, key: &str) -> Result<String> {
    let began = s3.call(Method::POST, &format!("{}?uploads", object_path(BUCKET, key)), &[], "").await?.ok()?;
    began.elements("UploadId").pop().context("an upload")
}

fn complete(parts: &[(u16, &str)]) -> String {
    let parts =
        parts.iter().map(|(number, etag)| format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"));
    format!("<CompleteMultipartUpload>{}</CompleteMultipartUpload>", parts.collect::<String>())
}

#[tokio::test(flavor = "multi_thread")]
async fn uploads_are_usable_from_every_datacenter_while_the_owning_datacenter_is_reachable() -> Result<()> {
    let linked = LinkedCluster::start(ClusterOptions::new(Shape::Nodes)).await?;
    let [a, b, c] = ["dc-a", "dc-b", "dc-c"].map(|datacenter| linked.cluster.s3(datacenter));
    a.create_bucket(BUCKET).await?;
    replicate(&linked.cluster, "dc-a", &ALL, &ALL).await?;

    let key = "spread over all";
    let path = object_path(BUCKET, key);
    let upload = begin(&a, key).await?;
    let bodies = [vec![1u8; 5 << 20], vec![2; 5 << 20], b"the last".to_vec()];
    let mut etags = Vec::new();
    for (number, (s3, body)) in (1u16..).zip([&a, &b, &c].into_iter().zip(&bodies)) {
        let part = format!("{path}?partNumber={number}&uploadId={upload}");
        let stored = s3.call(Method::PUT, &part, &[], body.clone()).await?.ok().context(format!("part {number}"))?;
        etags.push(stored.header("etag").context("an ETag")?.to_owned());
    }
    let listing = format!("{path}?uploadId={upload}");
    for s3 in [&a, &b, &c] {
        let listed = s3.call(Method::GET, &listing, &[], "").await?.ok()?;
        ensure!(listed.elements("PartNumber") == ["1", "2", "3"], "{}", listed.text());
    }
    let chosen: Vec<(u16, &str)> = (1..).zip(etags.iter().map(String::as_str)).collect();
    // A forwarded request fails with the same error as a local one, and the response contains only one request id.
    let wrong = c.call(Method::POST, &listing, &[], complete(&[(1, etags[1].as_str())])).await?;
    ensure!(wrong.elements("Code") == ["InvalidPart"] && wrong.elements("RequestId").len() == 1, "{}", wrong.text());
    let forged = S3::new(c.endpoint(), "dc-c", "nobody", "nothing");
    let forged = forged.call(Method::POST, &listing, &[], complete(&chosen)).await?;
    ensure!(forged.status == StatusCode::FORBIDDEN, "{} {}", forged.status, forged.text());

    let completed = c.call(Method::POST, &listing, &[], complete(&chosen)).await?.ok()?;
    let again = b.call(Method::POST, &listing, &[], complete(&chosen)).await?.ok()?;
    ensure!(completed.elements("ETag") == again.elements("ETag"), "a repeated Complete returned another ETag");
    // The response has a causal token, which identifies this write. The token comes from dc-a, which completed the
    // upload. A read with this token sees the object in any datacenter.
    let token = completed.header("x-meridian-token").context("a token")?.to_owned();
    let read = b.call(Method::GET, &path, &[("x-meridian-after", &token)], "").await?.ok()?;
    ensure!(read.body == bodies.concat(), "wrong body of {} bytes", read.body.len());

    let aborted = begin(&a, "aborted").await?;
    let one = format!("{}?uploadId={aborted}", object_path(BUCKET, "aborted"));
    ensure!(b.call(Method::DELETE, &one, &[], "").await?.status == StatusCode::NO_CONTENT);
    for s3 in [&a, &c] {
        let gone = s3.call(Method::GET, &one, &[], "").await?;
        ensure!(gone.elements("Code") == ["NoSuchUpload"], "{} {}", gone.status, gone.text());
    }

    let cut = begin(&a, "cut").await?;
    sever(linked.around("dc-a"));
    let part = format!("{}?partNumber=1&uploadId={cut}", object_path(BUCKET, "cut"));
    let refused = b.call(Method::PUT, &part, &[], "x").await?;
    ensure!(refused.status == StatusCode::SERVICE_UNAVAILABLE, "{} {}", refused.status, refused.text());
    ensure!(refused.text().contains("datacenter dc-a") && refused.header("retry-after").is_some(), "{refused:?}");
    // A request with invalid credentials is not forwarded. dc-b refuses it with 403 itself, even while dc-a can't be
    // reached.
    let forged = S3::new(b.endpoint(), "dc-b", "nobody", "nothing");
    let forged = forged.call(Method::PUT, &part, &[], "x").await?;
    ensure!(forged.status == StatusCode::FORBIDDEN, "{} {}", forged.status, forged.text());
    a.call(Method::PUT, &part, &[], "x").await?.ok().context("upload a part in dc-a during the cut")?;
    linked.heal();
    let stored = b.call(Method::PUT, &part, &[], "y").await?.ok()?;
    let etag = stored.header("etag").context("an ETag")?.to_owned();
    let done = format!("{}?uploadId={cut}", object_path(BUCKET, "cut"));
    b.call(Method::POST, &done, &[], complete(&[(1, &etag)])).await?.ok()?;
    ensure!(a.get(BUCKET, "cut").await?.as_deref() == Some(&b"y"[..]));
    Ok(())
}

/// With SSE-C, each part carries the customer's encryption key. If the client used TLS, the key is forwarded to the
/// upload's datacenter, and that datacenter must accept the key.
#[tokio::test(flavor = "multi_thread")]
async fn customer_keys_of_parts_are_forwarded_only_for_tls_clients() -> Result<()> {
    let key = STANDARD.encode([7u8; 32]);
    let md5 = STANDARD.encode(Md5::digest([7u8; 32]));
    let secret = [
        ("x-amz-server-side-encryption-customer-algorithm", "AES256"),
        ("x-amz-server-side-encryption-customer-key", &key),
        ("x-amz-server-side-encryption-customer-key-md5", &md5),
    ];
    let options = ClusterOptions { datacenters: 2, tls: true, ..ClusterOptions::new(Shape::Nodes) };
    let linked = LinkedCluster::start(options).await?;
    let [a, b] = ["dc-a", "dc-b"].map(|datacenter| linked.cluster.s3(datacenter));
    a.create_bucket(BUCKET).await?;
    let path = object_path(BUCKET, "secret");
    let began = a.call(Method::POST, &format!("{path}?uploads"), &secret, "").await?.ok()?;
    let upload = began.elements("UploadId").pop().context("an upload")?;
    let part = format!("{path}?partNumber=1&uploadId={upload}");
    let stored = b.call(Method::PUT, &part, &secret, "sealed").await?.ok().context("a part elsewhere")?;
    let etag = stored.header("etag").context("an ETag")?.to_owned();
    let done = b.call(Method::POST, &format!("{path}?uploadId={upload}"), &[], complete(&[(1, &etag)])).await?.ok()?;
    let token = done.header("x-meridian-token").context("a token")?.to_owned();
    let read = [secret.as_slice(), &[("x-meridian-after", token.as_str())]].concat();
    ensure!(b.call(Method::GET, &path, &read, "").await?.ok()?.text() == "sealed");
    Ok(())
}
