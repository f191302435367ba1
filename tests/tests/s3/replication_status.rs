//! If a bucket has a replication configuration, `x-amz-replication-status` reports the replication between datacenters.
//! The datacenter that accepted the write reports PENDING until all datacenters have the object, and then COMPLETED.
//! The other datacenters report REPLICA. A second test checks that `meridian replication status` shows what is lost if
//! a datacenter is destroyed directly after a write.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use http::Method;
use meridian_tests::{Cluster, ClusterOptions, ReplicationScreen, S3, Shape, describing_body, set_number, wait_until};

const CONFIGURATION: &str = "<ReplicationConfiguration><Role>arn:aws:iam::admin:role/replication</Role>\
    <Rule><ID>all</ID>\
    <Status>Enabled</Status><Priority>1</Priority><Filter><Prefix>kept/</Prefix></Filter><DeleteMarkerReplication>\
    <Status>Enabled</Status></DeleteMarkerReplication><Destination><Bucket>arn:aws:s3:::photos</Bucket></Destination>\
    </Rule></ReplicationConfiguration>";

async fn status(s3: &S3, path: &str) -> Result<Option<String>> {
    let head = s3.call(Method::HEAD, path, &[], Bytes::new()).await?.ok()?;
    Ok(head.header("x-amz-replication-status").map(str::to_owned))
}

#[tokio::test(flavor = "multi_thread")]
async fn replication_status_is_pending_until_every_datacenter_has_the_object() -> Result<()> {
    let mut cluster = Cluster::start(ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) }).await?;
    let (a, b) = (cluster.s3("dc-a"), cluster.s3("dc-b"));
    let put = async |path: &str, body: &str| a.call(Method::PUT, path, &[], body.to_owned()).await;
    a.create_bucket("photos").await?;
    let absent = a.call(Method::GET, "/photos?replication", &[], Bytes::new()).await?;
    assert_eq!(absent.elements("Code"), ["ReplicationConfigurationNotFoundError"]);
    let refused = put("/photos?replication", CONFIGURATION).await?;
    assert_eq!((refused.status.as_u16(), refused.elements("Code")), (400, vec!["InvalidRequest".into()]));
    let versioning = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    put("/photos?versioning", versioning).await?.ok()?;
    put("/photos?replication", CONFIGURATION).await?.ok()?;
    let configured = a.call(Method::GET, "/photos?replication", &[], Bytes::new()).await?.ok()?;
    assert_eq!(configured.elements("ID"), ["all"]);
    cluster.wait_replicated("dc-b", &[])?;

    cluster.stop("dc-b")?;
    put("/photos/kept/1", "x").await?.ok()?;
    put("/photos/other", "x").await?.ok()?;
    assert_eq!(status(&a, "/photos/kept/1").await?.as_deref(), Some("PENDING"), "not pending while dc-b is down");
    assert_eq!(status(&a, "/photos/other").await?, None, "a key that matches no rule has a status");
    cluster.spawn("dc-b")?;
    cluster.wait_ready().await?;
    let is =
        async |s3: &S3, wanted: &str| status(s3, "/photos/kept/1").await.is_ok_and(|it| it.as_deref() == Some(wanted));
    wait_until("the replica in dc-b", Duration::from_secs(60), async || is(&b, "REPLICA").await).await?;
    wait_until("completion in dc-a", Duration::from_secs(60), async || is(&a, "COMPLETED").await).await?;

    a.call(Method::DELETE, "/photos?replication", &[], Bytes::new()).await?.ok()?;
    assert_eq!(status(&a, "/photos/kept/1").await?, None);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_shows_a_partly_replicated_write_after_its_datacenter_fails() -> Result<()> {
    let options = ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::create(options)?;
    // At this rate, replicating the bytes of the object takes a minute.
    set_number(&cluster, "dc-b", "replication", "rate_bytes_per_second_max", 200_000)?;
    cluster.run().await?;
    let (a, b) = (cluster.s3("dc-a"), cluster.s3("dc-b"));
    a.create_bucket("photos").await?;
    cluster.wait_replicated("dc-b", &[])?;
    let has_reported = async || {
        let screen = ReplicationScreen::of(&cluster, "dc-b").await.and_then(|screen| screen.exposure("dc-a"));
        screen.is_ok_and(|shown| !shown.stale)
    };
    wait_until("a report of dc-a", Duration::from_secs(60), has_reported).await?;
    a.put("photos", "large", describing_body("large", 0, 12 << 20)).await?;
    let is_listed = async || b.list("photos", "").await.is_ok_and(|listed| listed.len() == 1);
    wait_until("the row of the object in dc-b", Duration::from_secs(60), is_listed).await?;
    cluster.kill("dc-a")?;
    let is_shown = async || {
        let screen = ReplicationScreen::of(&cluster, "dc-b").await.and_then(|screen| screen.exposure("dc-a"));
        screen.is_ok_and(|shown| shown.stale && shown.writes_without_copy > 0)
    };
    wait_until("the write in the status", Duration::from_secs(60), is_shown).await
}
