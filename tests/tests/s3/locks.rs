//! Object lock across datacenters and against Meridian's own headers (rule `locks-outlive-unseen-removals`), with real
//! processes and links that can be cut.

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use http::{Method, StatusCode};
use md5::{Digest, Md5};
use meridian_tests::{Cluster, ClusterOptions, HttpResponse, LinkedCluster, Rest, S3, Shape, replicate, sever};

const BOTH: [&str; 2] = ["dc-a", "dc-b"];
const LOCKABLE: [(&str, &str); 1] = [("x-amz-bucket-object-lock-enabled", "true")];
const COMPLIANCE: [(&str, &str); 2] =
    [("x-amz-object-lock-mode", "COMPLIANCE"), ("x-amz-object-lock-retain-until-date", "2098-01-01T00:00:00Z")];
const BYPASS: [(&str, &str); 1] = [("x-amz-bypass-governance-retention", "true")];

async fn put(s3: &S3, path: &str, headers: &[(&str, &str)], body: &str) -> Result<HttpResponse> {
    let md5 = BASE64.encode(Md5::digest(body));
    s3.call(Method::PUT, path, &[headers, &[("content-md5", md5.as_str())]].concat(), body.to_owned()).await?.ok()
}

/// Stores a version, and returns its path with the version id.
async fn put_version(s3: &S3, key: &str, headers: &[(&str, &str)]) -> Result<String> {
    let stored = put(s3, &format!("/vault/{key}"), headers, "record").await?;
    Ok(format!("/vault/{key}?versionId={}", stored.header("x-amz-version-id").context("a version id")?))
}

async fn retain(s3: &S3, version: &str, mode: &str, year: u32) -> Result<()> {
    let until = format!("<RetainUntilDate>{year}-01-01T00:00:00Z</RetainUntilDate>");
    let body = format!("<Retention><Mode>{mode}</Mode>{until}</Retention>");
    put(s3, &format!("{version}&retention"), &[], &body).await.map(drop)
}

async fn hold(s3: &S3, version: &str, status: &str) -> Result<()> {
    let body = format!("<LegalHold><Status>{status}</Status></LegalHold>");
    put(s3, &format!("{version}&legal-hold"), &[], &body).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_outlive_what_another_datacenter_does_during_a_cut() -> Result<()> {
    let linked = LinkedCluster::start(ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) }).await?;
    let cluster = &linked.cluster;
    let [a, b] = BOTH.map(|datacenter| cluster.s3(datacenter));
    a.call(Method::PUT, "/vault", &LOCKABLE, "").await?.ok()?;
    put_version(&a, "born", &COMPLIANCE).await?;
    let (late, hidden) = (put_version(&a, "late", &[]).await?, put_version(&a, "hidden", &[]).await?);
    let (held, lifted) = (put_version(&a, "held", &[]).await?, put_version(&a, "lifted", &[]).await?);
    let free = put_version(&a, "free", &[]).await?;
    for version in [&late, &hidden, &held, &lifted] {
        hold(&a, version, "OFF").await?;
    }
    replicate(cluster, "dc-a", &BOTH, &BOTH).await?;
    hold(&b, &free, "OFF").await?;

    sever(linked.around("dc-b"));
    let born = put_version(&a, "born", &COMPLIANCE).await?;
    retain(&a, &late, "COMPLIANCE", 2098).await?;
    retain(&a, &hidden, "COMPLIANCE", 2098).await?;
    hold(&a, &held, "ON").await?;
    hold(&a, &lifted, "ON").await?;
    retain(&b, &hidden, "GOVERNANCE", 2099).await?;
    hold(&b, &lifted, "OFF").await?;
    for version in [&born, &late, &held, &free] {
        b.call(Method::DELETE, version, &[], "").await?.ok()?;
    }
    linked.heal();
    replicate(cluster, "dc-a", &BOTH, &BOTH).await?;

    for s3 in [&a, &b] {
        for version in [&born, &late, &hidden, &held, &lifted] {
            let refused = s3.call(Method::DELETE, version, &BYPASS, "").await?;
            ensure!(refused.status == StatusCode::FORBIDDEN, "{version}: {refused:?}");
            ensure!(s3.call(Method::GET, version, &[], "").await?.ok()?.body == "record", "{version}");
        }
        ensure!(s3.call(Method::GET, &free, &[], "").await?.status == StatusCode::NOT_FOUND);
    }
    let admin = Rest::new(&cluster.rest("dc-a")).signed(cluster.keys());
    let page = admin.json("/admin/v1/replication/conflicts").await?;
    let conflicts = page["conflicts"].as_array().context("a list of conflicts")?.iter();
    let deletes = conflicts.filter(|conflict| conflict["lost"] == "delete");
    let keys: Vec<_> = deletes.filter_map(|conflict| conflict["key"].as_str()).collect();
    ensure!(keys == ["born", "late", "held"], "{page}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_in_place_spares_locked_versions_and_ignores_no_header() -> Result<()> {
    let cluster = Cluster::start(ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Dev) }).await?;
    let s3 = cluster.s3("dc-a");
    let in_place = async |path: &str, more: &[(&str, &str)]| {
        let headers =
            [("x-amz-copy-source", path), ("x-amz-metadata-directive", "REPLACE"), ("x-meridian-in-place", "true")];
        s3.call(Method::PUT, path, &[&headers[..], more].concat(), "").await?.ok()
    };
    s3.call(Method::PUT, "/vault", &LOCKABLE, "").await?.ok()?;
    let kept = [("content-type", "text/csv"), ("x-amz-server-side-encryption", "AES256")];
    let headers = [&COMPLIANCE[..], &kept, &[("x-amz-meta-amount", "100")]].concat();
    let locked = put_version(&s3, "bill", &headers).await?;
    in_place("/vault/bill", &[("x-amz-meta-amount", "999")]).await?;
    for (path, amount) in [(locked.as_str(), "100"), ("/vault/bill", "999")] {
        let read = s3.call(Method::GET, path, &[], "").await?.ok()?;
        ensure!(read.body == "record" && read.header("x-amz-meta-amount") == Some(amount), "{path}: {read:?}");
        ensure!(kept.iter().all(|(name, value)| read.header(name) == Some(*value)), "{path}: {read:?}");
    }

    s3.create_bucket("plain").await?;
    put(&s3, "/plain/page", &[("x-amz-acl", "public-read")], "page").await?;
    in_place("/plain/page", &[("x-amz-acl", "private")]).await?;
    let (status, _) = cluster.anonymous(&format!("{}/plain/page", s3.endpoint())).await?;
    ensure!(status == 403, "the ACL of the request was ignored");
    Ok(())
}
