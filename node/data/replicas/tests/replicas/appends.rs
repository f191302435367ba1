//! Successful appends and reads, and refused calls.

use futures::future::join_all;
use meridian_env::disk::Fault;
use meridian_replicas::ReplicaError;
use meridian_types::{ClusterId, NeedleKey};
use meridian_volume::{ReplicaRole, VOLUME_HEADER_SIZE, VolumeError};
use tokio::task::JoinHandle;

use crate::cluster::{CLUSTER, COOKIE, Cluster, P, S, T, content, fid, volume};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn appends_through_any_node_reach_every_replica() {
    let mut cluster = Cluster::start(3).await;
    cluster.create(1).await;
    let lengths = [0, 1, 100, 4096, 70_000, 3 << 20];
    for (key, length) in lengths.into_iter().enumerate() {
        let at = [P, S, T][key % 3];
        let appended = cluster.append(at, 1, key as u64, length).await.unwrap();
        for node in cluster.nodes.values() {
            // Acknowledged means durable on every replica, and committed at the primary.
            assert_eq!(node.replicas.state(volume(1)).unwrap().durable, appended.end_offset);
        }
        assert_eq!(cluster.replicas(P).state(volume(1)).unwrap().committed, appended.end_offset);
    }
    for at in [P, S, T] {
        for (key, length) in lengths.into_iter().enumerate() {
            let fid = fid(1, key as u64);
            assert_eq!(cluster.replicas(at).needle_size(fid).await.unwrap() as usize, length);
            assert_eq!(cluster.replicas(at).read(fid, 0..length as u32).await.unwrap(), content(key as u64, length));
        }
        let absent = cluster.replicas(at).read(fid(1, 99), 0..1).await.unwrap_err();
        assert!(absent.is_no_such_needle(), "{absent}");
    }
    cluster.seal(T, 1).await.unwrap();
    cluster.check().await;
    cluster.replicas(S).delete(fid(1, 2)).await.unwrap();
    for at in [P, S, T] {
        assert!(cluster.replicas(at).read(fid(1, 2), 0..1).await.unwrap_err().is_no_such_needle());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secondaries_learn_the_committed_length_without_further_appends() {
    let mut cluster = Cluster::start(2).await;
    cluster.create(1).await;
    let appended = cluster.append(P, 1, 1, 100).await.unwrap();
    let volumes = cluster.replicas(S).volumes().clone();
    let mut changed = volumes.changed();
    while volumes.state(volume(1)).unwrap().committed < appended.end_offset {
        changed.changed().await.unwrap();
    }
    assert_eq!(volumes.role(volume(1)), Some(ReplicaRole::Secondary));
    assert_eq!(volumes.read(fid(1, 1), 0..100).await.unwrap(), content(1, 100), "a local read must work");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_knows_the_outcome_of_its_own_writes_until_it_restarts() {
    let mut cluster = Cluster::start(2).await;
    cluster.create(1).await;
    let unknown = |cluster: &Cluster| cluster.replicas(P).with_unknown_writes(&[volume(1)]);
    cluster.append(P, 1, 1, 100).await.unwrap();
    assert_eq!(unknown(&cluster), [], "the outcome of a local append must be known");
    cluster.append(S, 1, 2, 100).await.unwrap();
    assert_eq!(unknown(&cluster), [volume(1)], "the outcome of a forwarded append must be unknown");
    assert_eq!(unknown(&cluster), [], "a volume must be reported only once");
    cluster.replicas(P).write_is_unknown(volume(1));
    assert_eq!(unknown(&cluster), [volume(1)]);
    cluster.kill(P).await;
    cluster.boot(P).await;
    assert_eq!(unknown(&cluster), [volume(1)], "outcomes from before a restart must be unknown");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_append_that_a_full_or_sealed_volume_refuses_has_a_known_outcome() {
    for nodes in [1, 2] {
        let mut cluster = Cluster::start(nodes).await;
        cluster.volume_size_max = 1 << 20;
        cluster.kill(P).await;
        cluster.boot(P).await;
        cluster.create(1).await;
        let unknown = |cluster: &Cluster| cluster.replicas(P).with_unknown_writes(&[volume(1)]);
        let full = cluster.append(P, 1, 1, 2 << 20).await.unwrap_err();
        assert!(matches!(full, ReplicaError::Volume(VolumeError::Full(_))), "{full}");
        assert_eq!(unknown(&cluster), [], "full, with {nodes} replicas");
        cluster.seal(P, 1).await.unwrap();
        cluster.append(P, 1, 2, 100).await.unwrap_err();
        assert_eq!(unknown(&cluster), [], "sealed, with {nodes} replicas");
    }
}

/// After a write, a secondary may need 100 ms to learn that the written blob (needle) is committed. A delete that
/// arrives earlier must still delete the needle on that secondary.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delete_right_after_its_write_reaches_every_replica() {
    let mut cluster = Cluster::start(2).await;
    cluster.create(1).await;
    let secondary = cluster.replicas(S).volumes().clone();
    for key in 1..=5 {
        let appended = cluster.append(P, 1, key, 100).await.unwrap();
        cluster.replicas(P).delete(fid(1, key)).await.unwrap();
        let mut changed = secondary.changed();
        while secondary.state(volume(1)).unwrap().committed < appended.end_offset {
            changed.changed().await.unwrap();
        }
        let read = secondary.read(fid(1, key), 0..1).await;
        assert!(matches!(read, Err(VolumeError::NoSuchNeedle(_))), "{read:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_sync_per_replica_completes_all_waiting_appends_in_order() {
    let mut cluster = Cluster::start(2).await;
    cluster.create(1).await;
    // Start the primary's session before the disk is stalled.
    cluster.append(P, 1, 1000, 10).await.unwrap();
    let (primary, secondary) = (cluster.nodes[&P].disk.clone(), cluster.nodes[&S].disk.clone());
    primary.stall(".data");
    let replicas = cluster.replicas(P).clone();
    let append = |key: u64| {
        let replicas = replicas.clone();
        tokio::spawn(async move { replicas.append(volume(1), NeedleKey(key), COOKIE, content(key, 10)).await })
    };
    let first = append(0);
    let stalled = primary.clone();
    tokio::task::spawn_blocking(move || stalled.wait_for_stalled()).await.unwrap();
    // Allow only a few more syncs before one fails. The 200 appends can succeed only if they share syncs.
    primary.plan(Fault::Sync, ".data", 8);
    secondary.plan(Fault::Sync, ".data", 8);
    let others: Vec<_> = (1..=200).map(append).collect();
    assert!(!first.is_finished() && !others.iter().any(JoinHandle::is_finished), "acknowledged during a stall");
    tokio::task::yield_now().await;
    primary.resume();
    let mut ends = vec![first.await.unwrap().unwrap().end_offset];
    for outcome in join_all(others).await {
        ends.push(outcome.unwrap().unwrap().end_offset);
    }
    ends.sort_unstable();
    ends.dedup();
    assert_eq!(ends.len(), 201);
    assert_eq!((primary.pending(), secondary.pending()), (1, 1), "too many syncs: a planned fault was reached");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_are_pipelined() {
    let mut cluster = Cluster::start(2).await;
    cluster.create(1).await;
    let start = cluster.append(P, 1, 1000, 10).await.unwrap().end_offset;
    let secondary = cluster.nodes[&S].disk.clone();
    secondary.stall(".data");
    let replicas = cluster.replicas(P).clone();
    let volumes = replicas.volumes().clone();
    let append = |key: u64| {
        let replicas = replicas.clone();
        tokio::spawn(async move { replicas.append(volume(1), NeedleKey(key), COOKIE, content(key, 10)).await })
    };
    let durable = || volumes.state(volume(1)).unwrap().durable;
    let first = append(0);
    while durable() == start {
        tokio::task::yield_now().await;
    }
    let one = durable();
    let second = append(1);
    while durable() == one {
        tokio::task::yield_now().await; // the primary has written the second batch; the first is not acknowledged
    }
    assert_eq!(volumes.state(volume(1)).unwrap().committed, start);
    assert!(!first.is_finished() && !second.is_finished());
    secondary.resume();
    assert!(first.await.unwrap().unwrap().end_offset < second.await.unwrap().unwrap().end_offset);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_restarted_while_idle_accept_appends() {
    let mut cluster = Cluster::start(3).await;
    cluster.create(1).await;
    for round in 0..3 {
        for (key, node) in [P, S, T].into_iter().enumerate() {
            let key = round * 10 + key as u64;
            cluster.append(P, 1, key, 500).await.unwrap();
            cluster.kill(node).await;
            cluster.boot(node).await;
            let unproven = cluster.replicas(S).read(fid(1, key), 0..500).await.unwrap();
            assert_eq!(unproven, content(key, 500), "acknowledged bytes must stay readable");
        }
    }
    assert_eq!(cluster.failed(1), None);
    let length = cluster.seal(P, 1).await.unwrap();
    assert!(length > VOLUME_HEADER_SIZE);
    cluster.check().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_is_repaired_from_another_replica_and_never_returned() {
    let mut cluster = Cluster::start(2).await;
    cluster.create(1).await;
    for (key, length) in [(1, 100), (2, 200_000), (3, 100)] {
        cluster.append(P, 1, key, length).await.unwrap();
    }
    cluster.seal(P, 1).await.unwrap();
    let path = cluster.file(S, volume(1));
    let mut bytes = std::fs::read(&path).unwrap();
    for at in [100, 100_000] {
        bytes[at] ^= 1; // in the first needle, and inside a block of the second
    }
    std::fs::write(&path, &bytes).unwrap();
    let volumes = cluster.replicas(S).volumes().clone();
    assert!(volumes.read(fid(1, 1), 0..100).await.is_err());
    assert!(volumes.read(fid(1, 2), 90_000..110_000).await.is_err());
    assert_eq!(volumes.state(volume(1)).unwrap().damaged.len(), 2);
    for (key, length) in [(1, 100), (2, 200_000)] {
        let read = cluster.replicas(S).read(fid(1, key), 0..length).await.unwrap();
        assert_eq!(read, content(key, length as usize));
    }
    cluster.replicas(S).repair(volume(1)).await;
    assert_eq!(volumes.state(volume(1)).unwrap().damaged, []);
    assert_eq!(volumes.read(fid(1, 2), 0..200_000).await.unwrap(), content(2, 200_000));
    cluster.check().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_skip_an_unresponsive_replica() {
    let mut cluster = Cluster::start(2).await;
    cluster.create(1).await;
    cluster.append(P, 1, 1, 200_000).await.unwrap();
    cluster.seal(P, 1).await.unwrap();
    // A gateway without a replica reads from the primary first, which accepts the connection and never responds.
    let gateway = cluster.gateway(T);
    cluster.nodes[&P].port.cut(true);
    let begun = std::time::Instant::now();
    assert_eq!(gateway.read(fid(1, 1), 70_000..190_000).await.unwrap(), content(1, 200_000).slice(70_000..190_000));
    assert_eq!(gateway.needle_size(fid(1, 1)).await.unwrap(), 200_000);
    assert!(gateway.read(fid(1, 2), 0..1).await.unwrap_err().is_no_such_needle());
    assert!(begun.elapsed().as_secs() < 5, "the read waited for the unresponsive replica");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_callers_and_other_epochs_are_rejected() {
    let mut cluster = Cluster::start(2).await;
    cluster.create(1).await;
    cluster.append(P, 1, 1, 10).await.unwrap();
    let said = |error: ReplicaError| error.to_string();
    let named = |name: &str| cluster.identity(&format!("{name}.meridian"));

    let foreign = cluster.stranger(T, named("node-3.dc-b"), CLUSTER);
    let refused = foreign.append(volume(1), NeedleKey(2), COOKIE, content(2, 10)).await.unwrap_err();
    assert!(said(refused).contains("the certificate is not that of node 3"));

    let disguised = cluster.stranger(S, named("node-1.dc-a"), CLUSTER);
    let refused = disguised.append(volume(1), NeedleKey(2), COOKIE, content(2, 10)).await.unwrap_err();
    assert!(said(refused).contains("the certificate is not that of node 2"));

    let elsewhere = cluster.stranger(S, named("node-2.dc-a"), ClusterId([8; 16]));
    let refused = elsewhere.append(volume(1), NeedleKey(2), COOKIE, content(2, 10)).await.unwrap_err();
    assert!(said(refused).contains("the call is from another cluster"));

    // Raise the volume's epoch in the volume registry, but not in the replicas' files. Calls then carry a newer epoch
    // than the files have.
    cluster.begin_seal(1);
    let refused = cluster.append(S, 1, 2, 10).await.unwrap_err();
    assert!(refused.take_another());
    assert!(said(refused).contains("the volume is at epoch 1, not 2"));
}
