//! Tests the recovery of a group that has permanently lost its majority. The group continues from its one remaining
//! replica.

use super::*;
use crate::StoppedReplica;

impl Cluster {
    /// Restarts the group from the replica of a stopped node, which becomes the only member.
    async fn restart_from(&self, node: u32) {
        let store = reopened_store(&self.path(node)).await;
        let replica = StoppedReplica::open(&store, GROUP).unwrap().expect("the node has a replica");
        let state = store.view(GROUP);
        let mut view = Overlay::new(&state);
        replica.apply_log(GROUP, &Journal, &mut view).unwrap();
        Journal.apply(&mut view, b"restarted").unwrap();
        let mut batch = store.batch();
        batch.extend(GROUP, &view.into_writes());
        replica.restart((NodeId(node), 0), &mut batch);
        store.write(batch).unwrap();
        store.synced().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_restarts_from_its_last_replica_and_grows_again() {
    let mut cluster = Cluster::start().await;
    for command in commands(0..200) {
        cluster.propose(command).await;
    }
    cluster.applied_everywhere().await;
    for node in 1..=3 {
        cluster.stop_node(node).await;
    }
    for lost in 2..=3 {
        drop(reopened_store(&cluster.path(lost)).await);
        std::fs::remove_dir_all(cluster.path(lost)).unwrap();
    }
    assert!(StoppedReplica::open(&reopened_store(&cluster.path(4)).await, GROUP).unwrap().is_none());

    cluster.restart_from(1).await;
    // Restarting twice must be safe, because an operator may repeat the command.
    cluster.restart_from(1).await;
    cluster.start_replica(1, members([1]).into(), false).await;
    cluster.propose(Bytes::from_static(b"after")).await;
    let mut expected = commands(0..200);
    expected.extend(["restarted", "after"].map(Bytes::from));
    let mut found = journal(&cluster.group(1).view());
    found.dedup();
    expected.dedup();
    assert_eq!(found, expected);

    let wanted: GroupMembers = members([1, 4, 5]).into();
    for node in 4..=5 {
        cluster.start_replica(node, wanted.clone(), false).await;
    }
    cluster.nodes.values().for_each(|member| member.group.change_members(wanted.clone()));
    let host = cluster.nodes[&1].host.clone();
    let reached = async {
        while !host.has_members(GROUP, &wanted).await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TIMEOUT, reached).await.expect("the group did not grow to three replicas");
    drop(host);
    cluster.stop_node(1).await;
    cluster.propose(Bytes::from_static(b"without the first")).await;
    cluster.applied_everywhere().await;
    for member in cluster.nodes.values() {
        let mut found = journal(&member.group.view());
        found.dedup();
        assert!(found.starts_with(&commands(0..200)));
    }
    cluster.stop().await;
}
