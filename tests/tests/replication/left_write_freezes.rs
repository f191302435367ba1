//! To delete a bucket or set its home, one datacenter (the coordinator) first blocks writes to the bucket everywhere.
//! This block is called a write freeze. These tests use real processes, and kill the coordinator while the freeze is in
//! place. If the coordinator had not committed the change yet, all datacenters lift their freezes by themselves.
//! Otherwise they apply the change (rules `freeze-bucket-everywhere` and `home-takes-all-writes`).

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use http::{Method, StatusCode};
use meridian_tests::{ALL, Cluster, ClusterOptions, Shape, forget, object_path, replicate, wait_until};

const BUCKET: &str = "interrupted";
const COORDINATOR: &str = "dc-a";
/// Long enough for a restart and a few requests on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Starts a cluster with a bucket. When the coordinator reaches the point in its code that `place` names, it creates a
/// file and pauses. Returns the cluster and the path of that file.
async fn start(place: &str) -> Result<(Cluster, std::path::PathBuf)> {
    let mut cluster = Cluster::create(ClusterOptions::new(Shape::Nodes))?;
    let held = cluster.node_directory(COORDINATOR).join("held");
    let words = ["env".to_owned(), format!("MERIDIAN_STOP_AT={place}={}", held.display())];
    cluster.set_wrapper(Some((COORDINATOR.to_owned(), words.to_vec())));
    cluster.run().await?;
    cluster.set_wrapper(None);
    cluster.s3(COORDINATOR).create_bucket(BUCKET).await?;
    replicate(&cluster, COORDINATOR, &ALL, &ALL).await?;
    Ok((cluster, held))
}

async fn put(cluster: &Cluster, datacenter: &str, key: &str) -> Result<StatusCode> {
    let response =
        cluster.s3(datacenter).call(Method::PUT, &object_path(BUCKET, key), &[], datacenter.to_owned()).await?;
    Ok(response.status)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_stays_writable_if_the_coordinator_of_its_deletion_crashed() -> Result<()> {
    let (mut cluster, held) = start("bucket-agreed").await?;
    let client = cluster.s3(COORDINATOR);
    let deleting = tokio::spawn(async move { client.call(Method::DELETE, &format!("/{BUCKET}"), &[], "").await });
    wait_until("the deletion being agreed on", TIMEOUT, async || held.exists()).await?;
    for datacenter in ALL {
        // A write to a frozen bucket must fail with 503 rather than 409, because clients retry after 503.
        ensure!(put(&cluster, datacenter, "early").await? == StatusCode::SERVICE_UNAVAILABLE, "{datacenter}");
    }
    cluster.kill(COORDINATOR)?;
    ensure!(deleting.await?.is_err(), "a deletion was acknowledged that nobody committed");
    // While the outcome is unknown, the others continue to refuse writes.
    ensure!(put(&cluster, "dc-b", "early").await? == StatusCode::SERVICE_UNAVAILABLE);
    cluster.spawn(COORDINATOR)?;
    cluster.wait_ready().await?;
    for datacenter in ALL {
        wait_until("writes being taken again", TIMEOUT, async || {
            put(&cluster, datacenter, datacenter).await.is_ok_and(|status| status.is_success())
        })
        .await
        .context(datacenter)?;
    }
    replicate(&cluster, COORDINATOR, &ALL, &ALL).await?;
    for (via, key) in ALL.iter().flat_map(|via| ALL.map(|key| (*via, key))) {
        ensure!(cluster.s3(via).get(BUCKET, key).await? == Some(key.into()), "{via} does not have {key}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_committed_bucket_deletion_is_enforced_in_all_datacenters() -> Result<()> {
    let (mut cluster, held) = start("bucket-decided").await?;
    let client = cluster.s3(COORDINATOR);
    let deleting = tokio::spawn(async move { client.call(Method::DELETE, &format!("/{BUCKET}"), &[], "").await });
    wait_until("the deletion being committed", TIMEOUT, async || held.exists()).await?;
    cluster.kill(COORDINATOR)?;
    ensure!(deleting.await?.is_err());
    cluster.spawn(COORDINATOR)?;
    cluster.wait_ready().await?;
    for datacenter in ALL {
        wait_until("the bucket being gone", TIMEOUT, async || match put(&cluster, datacenter, "late").await {
            Ok(status) => {
                assert!(!status.is_success(), "{datacenter} took a write of a bucket that was deleted");
                status == StatusCode::NOT_FOUND
            }
            Err(_) => false,
        })
        .await
        .context(datacenter)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_committed_home_reaches_all_datacenters_after_a_coordinator_crash() -> Result<()> {
    let (mut cluster, held) = start("bucket-decided").await?;
    let client = cluster.s3(COORDINATOR);
    let home = [("x-meridian-home", "dc-b")];
    let creating = tokio::spawn(async move { client.call(Method::PUT, "/homely", &home, "").await });
    wait_until("the home being committed", TIMEOUT, async || held.exists()).await?;
    cluster.kill(COORDINATOR)?;
    ensure!(creating.await?.is_err());
    cluster.spawn(COORDINATOR)?;
    cluster.wait_ready().await?;
    // Writes must succeed in every datacenter. dc-b is the home and accepts writes itself. The other datacenters
    // forward writes to dc-b.
    for datacenter in ["dc-b", "dc-c", COORDINATOR] {
        let (s3, path) = (cluster.s3(datacenter), object_path("homely", datacenter));
        wait_until("writes being taken", TIMEOUT, async || {
            s3.call(Method::PUT, &path, &[], datacenter).await.is_ok_and(|response| response.status.is_success())
        })
        .await
        .context(datacenter)?;
        ensure!(cluster.s3("dc-b").get("homely", datacenter).await? == Some(datacenter.into()), "{datacenter}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_stays_writable_if_the_coordinator_of_its_deletion_is_forgotten() -> Result<()> {
    let (mut cluster, held) = start("bucket-agreed").await?;
    let client = cluster.s3(COORDINATOR);
    let deleting = tokio::spawn(async move { client.call(Method::DELETE, &format!("/{BUCKET}"), &[], "").await });
    wait_until("the deletion being agreed on", TIMEOUT, async || held.exists()).await?;
    cluster.kill(COORDINATOR)?;
    ensure!(deleting.await?.is_err());
    forget(&cluster, "dc-b", &[COORDINATOR]).await?;
    for datacenter in ["dc-b", "dc-c"] {
        wait_until("writes being taken again", TIMEOUT, async || {
            put(&cluster, datacenter, datacenter).await.is_ok_and(|status| status.is_success())
        })
        .await
        .context(datacenter)?;
    }
    Ok(())
}
