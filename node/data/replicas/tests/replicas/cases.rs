//! Each test causes one kind of failure. It then checks that the replicas are byte-identical and no acknowledged needle
//! (stored record) is missing. Node `P` is the primary, and the nodes `S` and `T` are the secondaries.

use std::time::Duration;

use meridian_env::disk::Fault;
use meridian_replicas::{PeerError, Placement, Refusal, ReplicaError, Replicas, Stage};
use meridian_types::NeedleKey;
use meridian_volume::{Appended, VOLUME_HEADER_SIZE};
use tokio::task::JoinHandle;

use crate::cluster::{COOKIE, Cluster, P, S, T, content, volume};

/// Appends `key` in a task of its own.
fn appending(replicas: &Replicas, key: u64, length: usize) -> JoinHandle<Result<Appended, ReplicaError>> {
    let replicas = replicas.clone();
    tokio::spawn(async move { replicas.append(volume(1), NeedleKey(key), COOKIE, content(key, length)).await })
}

async fn wait_until_stalled(cluster: &Cluster, node: meridian_types::NodeId) {
    let disk = cluster.nodes[&node].disk.clone();
    tokio::task::spawn_blocking(move || disk.wait_for_stalled()).await.unwrap();
}

async fn started() -> Cluster {
    filled(Cluster::start(3).await).await
}

async fn filled(mut cluster: Cluster) -> Cluster {
    cluster.create(1).await;
    cluster.create(2).await;
    for key in 0..5 {
        cluster.append([P, S, T][key as usize % 3], 1, key, 1000 + key as usize * 40_000).await.unwrap();
    }
    cluster
}

/// The final steps that the failure tests share. Appends to another volume, seals the failed volume, lets all nodes
/// reconcile their replicas with the volume registry, and compares all replicas.
async fn end_well(mut cluster: Cluster, leader: meridian_types::NodeId) {
    let at = *cluster.nodes.keys().next().unwrap();
    if cluster.nodes.len() == 3 {
        cluster.append(at, 2, 900, 3000).await.unwrap();
    }
    cluster.seal(leader, 1).await.unwrap();
    for node in [P, S, T] {
        if !cluster.nodes.contains_key(&node) {
            cluster.boot(node).await;
        }
        cluster.nodes[&node].port.cut(false);
        cluster.nodes[&node].disk.resume();
    }
    cluster.seal(leader, 2).await.unwrap();
    cluster.reconcile().await;
    cluster.check().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_killed_during_an_append() {
    let mut cluster = started().await;
    // The secondaries have the batch; the primary is killed before its own sync.
    cluster.nodes[&P].disk.stall(".data");
    let lost = appending(cluster.replicas(P), 50, 9000);
    wait_until_stalled(&cluster, P).await;
    let disk = cluster.nodes[&P].disk.clone();
    cluster.kill(P).await;
    disk.resume();
    assert!(lost.await.unwrap().unwrap_err().take_another());
    // An append through another node must also detect that the primary is down.
    assert!(cluster.append(S, 1, 51, 10).await.unwrap_err().take_another());
    end_well(cluster, S).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secondary_killed_during_an_append() {
    let mut cluster = started().await;
    cluster.nodes[&S].disk.stall(".data");
    let lost = appending(cluster.replicas(P), 50, 9000);
    wait_until_stalled(&cluster, S).await;
    let disk = cluster.nodes[&S].disk.clone();
    cluster.kill(S).await;
    disk.resume();
    assert!(lost.await.unwrap().unwrap_err().take_another());
    assert!(cluster.wait_for_report(1).await.contains("node 2 failed to append"));
    assert!(cluster.append(P, 1, 51, 10).await.unwrap_err().take_another());
    end_well(cluster, T).await;
}

/// Kills the primary with needles in flight, and restarts it. The needles are durable on the primary's disk, but the
/// primary does not know whether the other replicas have them. If `is_everywhere` is true, all replicas have the
/// needles. Otherwise the needles are removed from node `T`.
///
/// Then calls `close_through` on the primary with the current time, and returns that timestamp. Closing a timestamp
/// promises that no further append will be committed at or below it. The primary can't make this promise while the
/// outcome of the needles in flight is unknown.
async fn with_something_in_flight(cluster: &mut Cluster, is_everywhere: bool) -> meridian_types::Timestamp {
    cluster.nodes[&T].disk.stall(".data");
    let lost = appending(cluster.replicas(P), 50, 9000);
    wait_until_stalled(cluster, T).await;
    let volumes = cluster.replicas(P).volumes().clone();
    let mut changed = volumes.changed();
    while volumes.state(volume(1)).unwrap().durable == volumes.state(volume(1)).unwrap().committed {
        let _ = tokio::time::timeout(Duration::from_millis(5), changed.changed()).await;
    }
    let committed = volumes.state(volume(1)).unwrap().committed;
    drop((volumes, changed));
    let disk = cluster.nodes[&T].disk.clone();
    cluster.kill(T).await;
    disk.resume();
    if !is_everywhere {
        let file = std::fs::OpenOptions::new().write(true).open(cluster.file(T, volume(1))).unwrap();
        file.set_len(committed).unwrap();
    }
    cluster.kill(P).await;
    assert!(lost.await.unwrap().is_err());
    cluster.boot(P).await;
    cluster.boot(T).await;
    let state = cluster.replicas(P).state(volume(1)).unwrap();
    assert!(state.durable > state.committed && state.unsettled, "the primary must be marked as unsettled");
    let now = crate::cluster::clock().wall();
    cluster.replicas(P).close_through(now);
    assert!(
        cluster.replicas(P).state(volume(1)).unwrap().closed < now,
        "a timestamp was closed although needles in flight may still commit (closed-before-watermark)"
    );
    now
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_primary_settles_pending_appends_by_itself() {
    let mut cluster = started().await;
    let wanted = with_something_in_flight(&mut cluster, true).await;
    let replicas = cluster.replicas(P);
    replicas.resume(volume(1)).unwrap();
    let mut changed = replicas.volumes().changed();
    let closed = changed.wait_for(|_| replicas.state(volume(1)).unwrap().closed >= wanted);
    tokio::time::timeout(Duration::from_secs(20), closed).await.expect("the timestamp was not closed").unwrap();
    let state = replicas.state(volume(1)).unwrap();
    assert!(state.durable == state.committed && !state.unsettled);
    cluster.append(S, 1, 51, 10).await.unwrap();
    end_well(cluster, P).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_primary_with_pending_appends_rejects_new_ones() {
    let mut cluster = started().await;
    with_something_in_flight(&mut cluster, false).await;
    let refused = cluster.append(P, 1, 51, 10).await.unwrap_err();
    assert!(refused.take_another() && refused.to_string().contains("bytes where"), "{refused}");
    end_well(cluster, P).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_primary_fails_a_volume_whose_replicas_differ() {
    let mut cluster = started().await;
    with_something_in_flight(&mut cluster, false).await;
    cluster.replicas(P).resume(volume(1)).unwrap();
    // The primary must report the failure by itself, without an append.
    let ended = cluster.wait_for_report_of(1, "bytes where");
    tokio::time::timeout(Duration::from_secs(20), ended).await.expect("the volume was not reported as failed");
    end_well(cluster, S).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_killed_during_a_seal() {
    let mut cluster = started().await;
    let epoch = cluster.begin_seal(1);
    // The first leader of the seal fences all replicas, so that they refuse appends, and decides the sealed length. The
    // leader dies before it reports the decision. One secondary dies too.
    let decision = cluster.replicas(P).seal(volume(1), epoch, 0).await.unwrap();
    assert_eq!(decision.complete, [P, S, T]);
    cluster.kill(P).await;
    cluster.kill(T).await;
    cluster.boot(P).await;
    assert!(cluster.append(P, 1, 60, 10).await.unwrap_err().take_another(), "a fence must survive a restart");
    assert_eq!(cluster.seal(S, 1).await.unwrap(), decision.length, "the next leader chose another length");
    // Kill the second leader too, after it has decided the length.
    cluster.kill(S).await;
    cluster.boot(S).await;
    cluster.boot(T).await;
    end_well(cluster, P).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partitioned_primary_acknowledges_nothing_once_fenced() {
    let mut cluster = started().await;
    // Cut off the primary, so that the seal fences only the secondaries.
    cluster.nodes[&P].port.cut(true);
    cluster.nodes[&P].disk.stall(".data");
    let late = appending(cluster.replicas(P), 50, 9000);
    wait_until_stalled(&cluster, P).await;
    let length = cluster.seal(S, 1).await.unwrap();
    let disk = cluster.nodes[&P].disk.clone();
    disk.resume();
    // The primary has missed the fence and continues to write. The fenced secondaries must refuse its batches.
    let later = appending(cluster.replicas(P), 51, 100);
    let (late, later) = (late.await.unwrap(), later.await.unwrap());
    assert!(later.is_err(), "a fenced primary has acknowledged");
    if let Ok(appended) = late {
        assert!(appended.end_offset <= length, "an append beyond the sealed length was acknowledged");
        cluster.acknowledged.push((1, 50, 9000));
    }
    cluster.nodes[&P].port.cut(false);
    // The old primary now truncates its bytes beyond the sealed length.
    cluster.reconcile().await;
    cluster.check().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn appends_time_out_if_a_secondary_is_unresponsive() {
    let mut cluster = filled(Cluster::start_with(3, Duration::from_secs(2)).await).await;
    cluster.nodes[&S].port.cut(true);
    let begun = std::time::Instant::now();
    assert!(cluster.append(P, 1, 50, 10).await.unwrap_err().take_another());
    assert!(begun.elapsed().as_secs() < 10);
    cluster.wait_for_report(1).await;
    cluster.seal(P, 1).await.unwrap();
    cluster.nodes[&S].port.cut(false);
    end_well(cluster, P).await;
}

/// The append must fail well before the timeout of 20 s (`acknowledge_max`). The primary waits for the full timeout
/// only if no other node can replace the secondary.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_secondary_is_replaced_if_another_node_is_available() {
    let mut cluster = started().await;
    cluster.can_do_without(S);
    cluster.nodes[&S].port.cut(true);
    let begun = std::time::Instant::now();
    assert!(cluster.append(P, 1, 50, 10).await.unwrap_err().take_another());
    assert!(begun.elapsed() < Duration::from_secs(10), "{:?}", begun.elapsed());
    let reason = cluster.wait_for_report(1).await;
    assert!(reason.contains("other nodes are available"), "{reason}");
    let replicas = &cluster.nodes[&P].replicas;
    assert!(replicas.is_slow(S) && !replicas.is_slow(T));
    cluster.seal(P, 1).await.unwrap();
    cluster.nodes[&S].port.cut(false);
    end_well(cluster, P).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_secondary_is_ignored_and_receives_a_new_copy() {
    let mut cluster = started().await;
    let committed = cluster.replicas(P).state(volume(1)).unwrap().committed;
    cluster.kill(T).await;
    cluster.wipe(T);
    cluster.boot(T).await;
    // Neither an append nor a `create` call may replace the lost replica with an empty file.
    assert!(cluster.append(P, 1, 50, 10).await.unwrap_err().take_another());
    let placement = cluster.placement(1);
    assert!(cluster.replicas(P).create(&placement).await.is_err());
    assert!(cluster.replicas(T).state(volume(1)).is_none());
    let epoch = cluster.begin_seal(1);
    let decision = cluster.replicas(T).seal(volume(1), epoch, 0).await.unwrap();
    assert!(decision.length >= committed && decision.length > VOLUME_HEADER_SIZE);
    assert_eq!((decision.complete, decision.failed[0].0), (vec![P, S], T));
    // The node with the lost replica cannot seal the volume alone.
    cluster.kill(P).await;
    cluster.kill(S).await;
    let alone = cluster.replicas(T).seal(volume(1), epoch, 0).await.unwrap_err();
    assert!(matches!(alone, ReplicaError::Sealing { .. }), "{alone}");
    cluster.boot(P).await;
    cluster.boot(S).await;
    cluster.seal(P, 1).await.unwrap();
    cluster.reconcile().await;
    // The wiped node has lost its file of volume 2 as well.
    cluster.seal(S, 2).await.unwrap();
    cluster.reconcile().await;
    cluster.check().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_copy_does_not_count_as_a_replica_and_resumes() {
    let mut cluster = Cluster::start(3).await;
    cluster.create(1).await;
    for key in 0..12 {
        cluster.append(P, 1, key, 4 << 20).await.unwrap();
    }
    cluster.kill(T).await;
    cluster.wipe(T);
    cluster.seal(P, 1).await.unwrap();
    cluster.boot(T).await;
    cluster.nodes[&T].disk.plan(Fault::Write, ".data", 2); // a write of the copy fails
    cluster.reconcile().await;
    let state = cluster.replicas(T).state(volume(1)).unwrap();
    assert!(state.filling && !state.sealed && state.durable > VOLUME_HEADER_SIZE);
    let epoch = cluster.placement(1).epoch;
    let decision = cluster.replicas(P).seal(volume(1), epoch, 0).await.unwrap();
    assert_eq!(decision.complete, [P, S], "an unfinished copy must not count as complete");
    cluster.kill(T).await;
    cluster.boot(T).await;
    assert!(cluster.replicas(T).state(volume(1)).unwrap().durable >= state.durable);
    cluster.reconcile().await;
    cluster.check().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_on_any_replica() {
    for node in [P, S] {
        let mut cluster = started().await;
        cluster.nodes[&node].disk.plan(Fault::NoSpace { bytes: 20 }, ".data", 0);
        assert!(cluster.append(P, 1, 50, 5000).await.unwrap_err().take_another());
        assert!(cluster.append(P, 1, 51, 5000).await.unwrap_err().take_another(), "an offset was reused");
        cluster.wait_for_report(1).await;
        end_well(cluster, T).await;
    }
}

/// The primary refuses the append before it sends anything. No replica has written anything at that offset, so the
/// offset can be used again and the volume stays open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_nearly_full_primary_refuses_appends_and_keeps_the_volume_open() {
    let cluster = started().await;
    cluster.nodes[&P].disk.set_free(Some(0));
    assert!(
        cluster
            .replicas(P)
            .append(volume(1), NeedleKey(50), COOKIE, content(50, 5000))
            .await
            .unwrap_err()
            .take_another()
    );
    cluster.nodes[&P].disk.set_free(None);
    let appended = cluster.replicas(P).append(volume(1), NeedleKey(50), COOKIE, content(50, 5000)).await.unwrap();
    assert_eq!(cluster.replicas(S).state(volume(1)).unwrap().durable, appended.end_offset);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_sync_on_any_replica() {
    for node in [P, S] {
        let mut cluster = started().await;
        cluster.nodes[&node].disk.plan(Fault::Sync, ".data", 0);
        assert!(cluster.append(P, 1, 50, 5000).await.unwrap_err().take_another());
        cluster.wait_for_report(1).await;
        // failed-sync-is-final: the failed disk can't record the fence, so its replica counts as unresponsive or
        // failed.
        let epoch = cluster.begin_seal(1);
        let decision = cluster.replicas(T).seal(volume(1), epoch, 0).await.unwrap();
        assert!(!decision.complete.contains(&node));
        assert!(cluster.append(P, 2, 51, 10).await.unwrap_err().take_another(), "other volumes must fail too");
        cluster.kill(node).await; // the disk works again after the restart, and the bytes are still there
        cluster.boot(node).await;
        cluster.seal(T, 2).await.unwrap();
        cluster.reconcile().await;
        cluster.seal(T, 1).await.unwrap();
        cluster.reconcile().await;
        cluster.check().await;
    }
}

/// A gap would hide that acknowledged needles are lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_truncated_replica_is_not_completed_with_a_gap() {
    let mut cluster = started().await;
    let before = cluster.replicas(P).state(volume(1)).unwrap().committed;
    cluster.append(P, 1, 50, 9000).await.unwrap();
    cluster.kill(P).await;
    std::fs::OpenOptions::new().write(true).open(cluster.file(P, volume(1))).unwrap().set_len(before).unwrap();
    cluster.seal(S, 1).await.unwrap();
    cluster.kill(S).await;
    cluster.kill(T).await;
    cluster.boot(P).await;
    cluster.replicas(P).copy_here(volume(1)).await.unwrap_err();
    let given_up = cluster.replicas(P).give_up_rest(volume(1), &[S, T], 0).await;
    assert!(matches!(given_up, Ok(false)), "{given_up:?}");
}

/// The node that registers a volume and its primary may both create it.
#[tokio::test(flavor = "multi_thread")]
async fn a_late_creation_learns_that_it_is_late() {
    let cluster = started().await;
    let outdated = Placement { stage: Stage::Creating, ..cluster.placement(1) };
    let Err(ReplicaError::Peer(PeerError::Refused { refusal, .. })) = cluster.replicas(S).create_on(&outdated, T).await
    else {
        panic!("the call was not refused")
    };
    assert!(matches!(refusal, Refusal::CreationEnded(_)), "{refusal}");
    assert!(!cluster.replicas(S).is_suspect(T));
}
