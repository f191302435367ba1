//! Read leases. A node that has lost contact must stop reading before the others acknowledge a change.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use meridian_simulator::{ClockFault, Link};

use super::scene::{Scene, pass, put, request};
use super::{Scenario, scenario, shape};
use crate::journal::check;
use crate::requests::{Request, Sender};

/// Each node in turn, so that it is the leader once, and the two others.
const TURNS: [(&str, &str); 3] =
    [("dc-a-1", "dc-a-2,dc-a-3"), ("dc-a-2", "dc-a-1,dc-a-3"), ("dc-a-3", "dc-a-1,dc-a-2")];

pub fn all() -> Vec<Scenario> {
    let fast_elections = shape(1, 3)
        .with("timing", "raft_heartbeat_ms", 50)
        .with("timing", "raft_election_ms_min", 120)
        .with("timing", "raft_election_ms_max", 200);
    vec![
        scenario!(reads_without_messages, shape(1, 3)),
        scenario!(
            lease_of_a_cut_off_node_with_a_slow_clock,
            fast_elections,
            LeaseHolderNotAwaited,
            EarlierLeasesIgnored
        ),
        scenario!(lease_of_a_suspended_node, shape(1, 3), LeaseClockStops),
        scenario!(revoked_policy_at_a_cut_off_node, shape(1, 3).groups(3), LeaseHolderNotAwaited),
        scenario!(reads_without_a_link_to_the_leader, shape(1, 3)),
        scenario!(user_requests_without_a_quorum, shape(1, 3)),
        scenario!(writes_while_a_disk_hangs, shape(1, 3).groups(3)),
        scenario!(writes_while_a_lease_holder_fails, shape(1, 3).groups(3)),
    ]
}

/// Writes the key, and waits until the leaders are back in their places.
async fn prepare(scene: Scene<'_>) -> Result<()> {
    scene.insist("dc-a-1", put("key", 1)).await?;
    pass(12).await;
    Ok(())
}

async fn check_not_served(scene: Scene<'_>, place: &str, read: Request) -> Result<()> {
    let response = scene.send(place, read).await;
    check!(scene, "C2", &response.subject, response.status != 200, "{place} has served a stale read");
    Ok(())
}

/// Without this, the other scenarios would also pass if no lease were ever granted.
async fn reads_without_messages(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    prepare(scene).await?;
    let slow = scene.impair("dc-a", "dc-a", Link { delay_us: 30_000, ..Link::default() })?;
    let mut without_round_trip = 0;
    for (place, _) in TURNS.iter().cycle().take(90) {
        tokio::time::sleep(Duration::from_millis(70)).await;
        let began = scene.now();
        scene.call(place, request("HEAD", "key"), 200).await?;
        without_round_trip += u32::from(scene.now() - began < Duration::from_millis(30));
    }
    // A few reads wait for an entry that advances the closed timestamp.
    ensure!(without_round_trip >= 80, "only {without_round_trip} of 90 reads were local");
    scene.heal_links(slow)
}

/// A new leader is elected long before the lease ends.
async fn lease_of_a_cut_off_node_with_a_slow_clock(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    for (place, others) in TURNS {
        prepare(scene).await?;
        let drift = |ppm| scene.simulator().change_clock(scene.node(place).machine.number, ClockFault::Drift(ppm));
        let cut = scene.impair(place, others, Link::CUT)?;
        drift(-80_000);
        scene.insist(others, request("DELETE", "key")).await?;
        drift(80_000);
        check_not_served(scene, place, request("HEAD", "key")).await?;
        scene.heal_links(cut)?;
    }
    Ok(())
}

async fn lease_of_a_suspended_node(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    for (place, others) in TURNS {
        prepare(scene).await?;
        let cut = scene.impair(place, others, Link::CUT)?;
        scene.simulator().suspend(scene.node(place).machine.number, Duration::from_millis(5950));
        tokio::join!(scene.insist(others, request("DELETE", "key")), pass(6)).0?;
        check_not_served(scene, place, request("HEAD", "key")).await?;
        scene.heal_links(cut)?;
    }
    Ok(())
}

/// The node loses only the leader of the catalog, and can still read most partitions.
async fn revoked_policy_at_a_cut_off_node(scene: Scene<'_>) -> Result<()> {
    const PUBLIC: &str = r#"{"Statement":[{"Effect":"Allow","Principal":"*","Action":"s3:GetObject",
        "Resource":"arn:aws:s3:::bucket/*"}],"Version":"2012-10-17"}"#;
    scene.begin().await?;
    scene.put_all("dc-a-1", "public", 1..7).await?;
    scene.insist("dc-a-1", Request::s3("PUT", "/bucket?policy").document(PUBLIC)).await?;
    pass(12).await;
    let read = |size| request("HEAD", &format!("public/{size}")).by(Sender::Anonymous);
    scene.call("dc-a-3", read(1), 200).await?;
    let cut = scene.impair("dc-a-3", "dc-a-1", Link::CUT)?;
    scene.insist("dc-a-1", Request::s3("DELETE", "/bucket?policy")).await?;
    try_join_all((1..7).map(|size| check_not_served(scene, "dc-a-3", read(size)))).await?;
    scene.heal_links(cut)
}

/// The waits for an election and for a lease must not add up.
async fn writes_while_a_lease_holder_fails(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    for (place, others) in TURNS {
        prepare(scene).await?;
        let (cut, began) = (scene.impair(place, others, Link::CUT)?, scene.now());
        let write = async |key: u32| scene.put(others, &format!("{place}/{key}"), 0).await;
        try_join_all((0..12).map(write)).await?;
        let took = scene.now() - began;
        ensure!(took < Duration::from_secs(3), "writes have stopped for {took:?}");
        scene.heal_links(cut)?;
    }
    Ok(())
}

/// Another follower serves the reads. The node's own catalog misses that a KMS key is disabled.
async fn reads_without_a_link_to_the_leader(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    prepare(scene).await?;
    scene.run("dc-a-1", "kms create revoked").await?;
    let encrypted = put("secret", 0).header("x-amz-server-side-encryption", "aws:kms");
    scene.call("dc-a-1", encrypted.header("x-amz-server-side-encryption-aws-kms-key-id", "revoked"), 200).await?;
    scene.call("dc-a-3", request("GET", "secret"), 200).await?;
    let cut = scene.impair("dc-a-3", "dc-a-1", Link::CUT)?;
    scene.run("dc-a-1", "kms disable revoked").await?;
    scene.call("dc-a-3", request("HEAD", "key"), 200).await?;
    let began = scene.now();
    scene.call("dc-a-3", request("HEAD", "key"), 200).await?;
    ensure!(scene.now() - began < Duration::from_millis(500), "every read waits for the leader first");
    check_not_served(scene, "dc-a-3", request("GET", "secret")).await?;
    scene.run("dc-a-1", "kms enable revoked").await?;
    scene.heal_links(cut)?;
    scene.insist("dc-a-3", request("GET", "secret")).await.map(drop)
}

/// The keys of users are in the catalog. Requests fail in time and with the cause, and the status can still be read.
async fn user_requests_without_a_quorum(scene: Scene<'_>) -> Result<()> {
    let (access_key, secret_key) = ("OPERATORKEY000000001", "0123456789012345678901234567890123456789");
    let operator = Sender::User { access_key, secret_key };
    scene.begin().await?;
    scene.run("dc-a-3", &format!("user create op --admin --access-key {access_key} --secret-key {secret_key}")).await?;
    let cut = scene.impair("dc-a-3", "dc-a-1,dc-a-2", Link::CUT)?;
    pass(2).await;
    try_join_all((0..20).map(|_| scene.call("dc-a-3", request("GET", "key").by(operator), 503))).await?;
    scene.call("dc-a-3", Request::rest("GET", "/admin/v1/status").by(operator), 200).await?;
    scene.call("dc-a-3", Request::rest("GET", "/admin/v1/users").by(operator), 503).await?;
    let stranger = Sender::User { access_key, secret_key: "wrong" };
    scene.call("dc-a-3", Request::rest("GET", "/admin/v1/status").by(stranger), 403).await?;
    scene.heal_links(cut)
}

/// The node still responds to heartbeats and renewals, so no election begins by itself.
async fn writes_while_a_disk_hangs(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    prepare(scene).await?;
    scene.simulator().stall_disk(scene.node("dc-a-3").machine.number, Duration::from_secs(40));
    pass(12).await;
    try_join_all((0..12).map(async |key| scene.put("dc-a-1", &format!("key/{key}"), 0).await)).await?;
    scene.not_ready("dc-a-3", "has not completed a sync").await
}
