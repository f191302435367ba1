//! If a copy or a CompleteMultipartUpload takes long, the server starts its response before the result is known. The
//! server then sends spaces to keep the connection alive.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use meridian_tests::{Cluster, ClusterOptions, Shape, set_number};

/// An object of this size takes much longer than a millisecond to copy, because all of it is hashed and synced.
const SIZE: usize = 24 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn long_copies_start_their_response_before_they_complete() -> Result<()> {
    let options = ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::create(options)?;
    set_number(&cluster, "dc-a", "s3", "keep_alive_ms", 1)?;
    cluster.run().await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket("slow").await?;
    let body: Vec<u8> = (0..SIZE).map(|at| (at >> 7) as u8).collect();
    s3.put("slow", "source", body.clone()).await?;

    let begun = s3.call(Method::POST, "/slow/parts?uploads", &[], Bytes::new()).await?.ok()?;
    let upload = begun.elements("UploadId").pop().context("an upload")?;
    let part = format!("/slow/parts?partNumber=1&uploadId={upload}");
    let mut etag = String::new();
    for path in ["/slow/copy", &part] {
        let copied = s3.call(Method::PUT, path, &[("x-amz-copy-source", "slow/source")], Bytes::new()).await?;
        let text = copied.text();
        ensure!(copied.status == StatusCode::OK && copied.header("content-length").is_none(), "{copied:?}");
        ensure!(text.starts_with("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n "), "no keep-alive space: {text:?}");
        etag = copied.elements("ETag").pop().context("a copy has an ETag")?;
    }
    let complete = format!(
        "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></CompleteMultipartUpload>"
    );
    let completed = s3.call(Method::POST, &format!("/slow/parts?uploadId={upload}"), &[], complete).await?;
    ensure!(completed.elements("ETag").len() == 1, "expected exactly one ETag: {}", completed.text());
    for key in ["copy", "parts"] {
        ensure!(s3.get("slow", key).await?.is_some_and(|found| found == body), "{key} has wrong content");
    }
    Ok(())
}
