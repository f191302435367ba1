//! Tests lifecycle rules, with a day shortened to two seconds. Everything that is due must expire in every datacenter.
//! Nothing else may expire.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use http::Method;
use meridian_tests::{Cluster, ClusterOptions, LinkedCluster, S3, Shape, set_number, sever, wait_until};

/// How long a test waits for an expiration. The value allows for a busy machine. An object is due after at most two of
/// the shortened days.
const SOON: Duration = Duration::from_secs(40);

async fn cluster(datacenters: u16) -> Result<Cluster> {
    let options = ClusterOptions { datacenters, lifecycle_day_seconds: Some(2), ..ClusterOptions::new(Shape::Dev) };
    Cluster::start(options).await
}

async fn put(s3: &S3, path: &str, body: &str) -> Result<()> {
    s3.call(Method::PUT, path, &[], body.to_owned()).await?.ok().map(drop)
}

async fn keys(s3: &S3, bucket: &str) -> Vec<String> {
    let listed = s3.list(bucket, "").await.unwrap_or_default();
    listed.into_iter().map(|(key, _)| key).collect()
}

/// The number of versions and delete markers of a bucket, as (versions, markers).
async fn versions(s3: &S3, bucket: &str) -> Result<(usize, usize)> {
    let listed = s3.call(Method::GET, &format!("/{bucket}?versions"), &[], Bytes::new()).await?.ok()?;
    Ok((listed.elements("Version").len(), listed.elements("DeleteMarker").len()))
}

fn rules(rules: &str) -> String {
    format!("<LifecycleConfiguration>{rules}</LifecycleConfiguration>")
}

const ON: &str = "<Status>Enabled</Status>";

#[tokio::test(flavor = "multi_thread")]
async fn objects_expire_by_prefix_tag_and_size() -> Result<()> {
    let cluster = cluster(1).await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket("expiring").await?;
    let document = rules(&format!(
        "<Rule><ID>logs</ID><Filter><Prefix>logs/</Prefix></Filter>{ON}<Expiration><Days>1</Days></Expiration></Rule>\
         <Rule><ID>red</ID><Filter><Tag><Key>color</Key><Value>red</Value></Tag></Filter>{ON}\
         <Expiration><Days>1</Days></Expiration></Rule>\
         <Rule><ID>big</ID><Filter><ObjectSizeGreaterThan>10</ObjectSizeGreaterThan></Filter>{ON}\
         <Expiration><Date>2020-01-01T00:00:00Z</Date></Expiration></Rule>\
         <Rule><ID>off</ID><Filter><Prefix>kept/</Prefix></Filter><Status>Disabled</Status>\
         <Expiration><Days>1</Days></Expiration></Rule>\
         <Rule><ID>uploads</ID><Filter/>{ON}\
         <AbortIncompleteMultipartUpload><DaysAfterInitiation>1</DaysAfterInitiation>\
         </AbortIncompleteMultipartUpload></Rule>"
    ));
    put(&s3, "/expiring?lifecycle", &document).await?;
    let tagged = s3.call(Method::PUT, "/expiring/tagged", &[("x-amz-tagging", "color=red")], "x").await?.ok()?;
    let expiration = tagged.header("x-amz-expiration").unwrap_or_default().to_owned();
    assert!(expiration.starts_with("expiry-date=\"") && expiration.ends_with("\", rule-id=\"red\""), "{expiration}");
    let plain = s3.call(Method::PUT, "/expiring/kept/1", &[], "x").await?.ok()?;
    assert_eq!(plain.header("x-amz-expiration"), None);
    for (path, body) in [("/expiring/logs/1", "x"), ("/expiring/big", "more than ten bytes"), ("/expiring/small", "x")]
    {
        put(&s3, path, body).await?;
    }
    s3.call(Method::POST, "/expiring/unfinished?uploads", &[], Bytes::new()).await?.ok()?;

    let left = async || keys(&s3, "expiring").await == ["kept/1", "small"];
    wait_until("the due objects to expire", SOON, async || left().await).await?;
    let uploads = async || {
        let listed = s3.call(Method::GET, "/expiring?uploads", &[], Bytes::new()).await;
        listed.is_ok_and(|listed| listed.status.is_success() && listed.elements("UploadId").is_empty())
    };
    wait_until("the upload to be aborted", SOON, async || uploads().await).await?;
    assert!(left().await, "an object without an enabled rule has expired");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn versions_expire_once_across_datacenters_and_locked_ones_remain() -> Result<()> {
    let cluster = cluster(2).await?;
    let (a, b) = (cluster.s3("dc-a"), cluster.s3("dc-b"));
    let lock = [("x-amz-bucket-object-lock-enabled", "true")];
    a.call(Method::PUT, "/versioned", &lock, Bytes::new()).await?.ok()?;
    let until = [
        ("x-amz-object-lock-mode", "GOVERNANCE"),
        ("x-amz-object-lock-retain-until-date", "2100-01-01T00:00:00Z"),
        // An upload with a retention needs a digest. This is the MD5 of "1".
        ("content-md5", "xMpCOKC5I4INzFCab3WEmw=="),
    ];
    a.call(Method::PUT, "/versioned/locked", &until, "1").await?.ok()?;
    put(&a, "/versioned/locked", "2").await?;
    put(&a, "/versioned/plain", "1").await?;
    put(&a, "/versioned/plain", "2").await?;
    cluster.wait_replicated("dc-b", &[])?;
    assert_eq!(versions(&b, "versioned").await?, (4, 0));

    // Each expired current version gets exactly one delete marker, not one from each datacenter.
    let expire = rules(&format!("<Rule><ID>x</ID><Filter/>{ON}<Expiration><Days>1</Days></Expiration></Rule>"));
    put(&a, "/versioned?lifecycle", &expire).await?;
    for s3 in [&a, &b] {
        wait_until("markers in both", SOON, async || versions(s3, "versioned").await.is_ok_and(|it| it == (4, 2)))
            .await?;
    }

    // Noncurrent versions are removed, except the locked one. The key `plain` then has only a delete marker left, which
    // is removed too.
    let remove = rules(&format!(
        "<Rule><ID>x</ID><Filter/>{ON}<NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays>\
         </NoncurrentVersionExpiration>\
         <Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration></Rule>"
    ));
    put(&a, "/versioned?lifecycle", &remove).await?;
    for s3 in [&a, &b] {
        wait_until("removal in both", SOON, async || versions(s3, "versioned").await.is_ok_and(|it| it == (1, 1)))
            .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expiry_during_a_cut_leaves_the_newer_write_of_another_datacenter() -> Result<()> {
    let options = ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) };
    let short_days = |cluster: &Cluster| set_number(cluster, "dc-a", "lifecycle", "day_seconds", 2);
    let mut linked = LinkedCluster::start_prepared(options, short_days).await?;
    let (a, b) = (linked.cluster.s3("dc-a"), linked.cluster.s3("dc-b"));
    let tag = "<Tag><Key>due</Key><Value>yes</Value></Tag>";
    let rule = rules(&format!("<Rule><Filter>{tag}</Filter>{ON}<Expiration><Days>1</Days></Expiration></Rule>"));
    let buckets = ["plain", "versioned"];
    for bucket in buckets {
        a.create_bucket(bucket).await?;
    }
    put(&a, "/versioned?versioning", &format!("<VersioningConfiguration>{ON}</VersioningConfiguration>")).await?;
    for path in ["/plain/k", "/versioned/k"] {
        a.call(Method::PUT, path, &[("x-amz-tagging", "due=yes")], "old").await?.ok()?;
    }
    // Expiry begins when the datacenters have learned each other's release. A first expiry shows that they have.
    a.create_bucket("first").await?;
    put(&a, "/first?lifecycle", &rule).await?;
    a.call(Method::PUT, "/first/k", &[("x-amz-tagging", "due=yes")], "old").await?.ok()?;
    wait_until("the first expiry", SOON, async || a.get("first", "k").await.is_ok_and(|it| it.is_none())).await?;
    linked.cluster.wait_replicated("dc-b", &[])?;
    sever(linked.all_links());
    // After a restart, dc-a can't ask for the release of dc-b. It must remember that dc-b understands its deletes.
    linked.cluster.kill("dc-a")?;
    linked.cluster.spawn("dc-a")?;
    linked.cluster.wait_ready().await?;
    let a = linked.cluster.s3("dc-a");
    for bucket in buckets {
        b.put(bucket, "k", "new").await?;
        put(&a, &format!("/{bucket}?lifecycle"), &rule).await?;
        wait_until("the expiry", SOON, async || a.get(bucket, "k").await.is_ok_and(|it| it.is_none())).await?;
    }
    linked.heal();
    linked.cluster.wait_replicated("dc-a,dc-b", &[])?;
    for (s3, bucket) in [&a, &b].into_iter().flat_map(|s3| buckets.map(|bucket| (s3, bucket))) {
        assert_eq!(s3.get(bucket, "k").await?, Some(Bytes::from("new")), "{bucket} at {}", s3.endpoint());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_version_that_another_datacenter_makes_current_during_a_cut_does_not_expire() -> Result<()> {
    let options = ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) };
    let short_days = |cluster: &Cluster| set_number(cluster, "dc-a", "lifecycle", "day_seconds", 1);
    let linked = LinkedCluster::start_prepared(options, short_days).await?;
    let (a, b) = (linked.cluster.s3("dc-a"), linked.cluster.s3("dc-b"));
    let noncurrent = "<NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration>";
    let rule = rules(&format!("<Rule><Filter/>{ON}{noncurrent}</Rule>"));
    let expire = rules(&format!("<Rule><Filter/>{ON}<Expiration><Days>1</Days></Expiration></Rule>"));
    let mut marker = String::new();
    for bucket in ["kept", "witness"] {
        a.create_bucket(bucket).await?;
        let versioning = format!("<VersioningConfiguration>{ON}</VersioningConfiguration>");
        put(&a, &format!("/{bucket}?versioning"), &versioning).await?;
        a.put(bucket, "k", "precious").await?;
        let deleted = a.call(Method::DELETE, &format!("/{bucket}/k"), &[], "").await?.ok()?;
        if bucket == "kept" {
            marker = deleted.header("x-amz-version-id").unwrap_or_default().to_owned();
        }
    }
    // The version of "witness" is younger, so the version of "kept" is due once that one has expired.
    put(&a, "/witness?lifecycle", &rule).await?;
    wait_until("an expiry", SOON, async || versions(&a, "witness").await.is_ok_and(|it| it.0 == 0)).await?;
    linked.cluster.wait_replicated("dc-b", &[])?;
    sever(linked.all_links());
    b.call(Method::DELETE, &format!("/kept/k?versionId={marker}"), &[], "").await?.ok()?;
    put(&a, "/kept?lifecycle", &rule).await?;
    // Buckets are walked in the order of their names, so this expiry shows that a round has seen the rule.
    put(&a, "/witness?lifecycle", &expire).await?;
    a.put("witness", "late", "x").await?;
    wait_until("a round", SOON, async || a.get("witness", "late").await.is_ok_and(|it| it.is_none())).await?;
    linked.heal();
    linked.cluster.wait_replicated("dc-a,dc-b", &[])?;
    for s3 in [&a, &b] {
        assert_eq!(s3.get("kept", "k").await?, Some(Bytes::from("precious")));
    }
    Ok(())
}
