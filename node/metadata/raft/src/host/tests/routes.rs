//! Tests reads through followers, learners and nodes without a replica.

use meridian_index::query::Effort;

use super::*;
use crate::{GroupMembers, ReadAt};

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_replica_reads_what_the_leader_has() {
    let cluster = Cluster::start().await;
    let leader = cluster.group(cluster.leader().await);
    for command in commands(0..1500) {
        propose(&leader, command).await.unwrap();
    }
    let host = RaftHost::new(config(4), open_store(&cluster.path(4)), cluster.addresses.clone(), &Workers::for_tests());
    let route = host.route(GROUP, members(1..=3).into(), None);
    let query = |effort| crate::EncodedQuery { body: "query".into(), effort };
    let send = async || match route.read_or_send(TIMEOUT, &|| query(Effort::Partition)).await.unwrap() {
        ReadAt::There(sent) => sent,
        ReadAt::Here(_) => panic!("this node has no replica"),
        ReadAt::Replied(_) => panic!("the stream is not for long queries"),
    };
    let (first, mut expected) = (send().await, [b"query", &commands(0..1500).concat()[..]].concat());
    // The first short query opens the stream.
    let replied = async {
        loop {
            if let ReadAt::Replied(reply) = route.read_or_send(TIMEOUT, &|| query(Effort::Range)).await.unwrap() {
                return reply;
            }
        }
    };
    assert!(timeout(TIMEOUT, replied).await.unwrap() == expected);

    // The reply is from the time when the query was sent. A large reply arrives in pieces.
    let large = Bytes::from(vec![7; 1 << 20]);
    for _ in 0..2 {
        propose(&leader, large.clone()).await.unwrap();
    }
    assert!(first.reply(TIMEOUT).await.unwrap() == expected);
    expected.extend(large.repeat(2));
    assert!(send().await.reply(TIMEOUT).await.unwrap() == expected);
    let too_large = route.read_or_send(TIMEOUT, &|| query(Effort::Lookup)).await.unwrap();
    let ReadAt::There(too_large) = too_large else { panic!("the reply does not fit into the stream") };
    assert!(too_large.reply(TIMEOUT).await.unwrap() == expected);

    // Replies that nobody waits for yet do not block the connection, even if they exceed its window.
    let mut waiting = Vec::new();
    for _ in 0..2 * meridian_wire::limits::CONNECTION_WINDOW_BYTES as usize / expected.len() {
        waiting.push(send().await);
    }
    for sent in waiting.into_iter().rev() {
        assert!(sent.reply(TIMEOUT).await.unwrap() == expected);
    }
    assert!(route.read(Duration::from_millis(100)).await.is_err(), "there is no local state to read");
    drop(route);
    host.shutdown().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_replica_reads_all_acknowledged_writes() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let route = |node: u32| {
        let member = &cluster.nodes[&node];
        member.host.route(GROUP, members(1..=3).into(), Some(member.group.clone()))
    };
    let routes: Vec<_> = (1..=3).map(route).collect();
    for round in 1..=50 {
        propose(&cluster.group(leader), format!("round {round}")).await.unwrap();
        // Concurrent reads share one request to the leader.
        let reads = routes.iter().flat_map(|route| (0..4).map(move |_| route.read(TIMEOUT)));
        for view in futures::future::join_all(reads).await {
            assert!(count_in(&view.unwrap()) >= round);
        }
    }
    drop(routes);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_joins_and_replicates_without_voting() {
    let mut cluster = Cluster::empty();
    let members = GroupMembers::new(members([1]), NodeId(1)).with_learners([NodeId(1), NodeId(2)]);
    assert_eq!(members.learners(), &self::members([2]));
    for node in 1..=2 {
        cluster.start_member(node, members.clone()).await;
    }
    for command in commands(0..20) {
        cluster.propose(command).await;
    }
    let learner = &cluster.nodes[&2];
    let route = learner.host.route(GROUP, members.clone(), Some(learner.group.clone()));
    assert_eq!(journal(&route.read(TIMEOUT).await.unwrap()), commands(0..20));
    drop(route);

    // The group continues while the learner is down. The learner catches up after it returns.
    cluster.stop_node(2).await;
    for command in commands(20..40) {
        cluster.propose(command).await;
    }
    cluster.start_member(2, members.clone()).await;
    let learner = &cluster.nodes[&2];
    let route = learner.host.route(GROUP, members, Some(learner.group.clone()));
    assert_eq!(journal(&route.read(TIMEOUT).await.unwrap()), commands(0..40));
    drop(route);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_group_reads_all_acknowledged_writes_and_refuses_reads_after_it_stops() {
    let directory = tempfile::tempdir().unwrap();
    for round in 0..3u64 {
        let (host, group) = alone(directory.path()).await;
        let route = host.route(GROUP, members([1]).into(), Some(group.clone()));
        // As soon as the node serves reads, they also return the writes from before the restart.
        assert_eq!(count_in(&route.read(TIMEOUT).await.unwrap()), round * 200);
        let writers = (0..4).map(|writer| {
            let (group, route) = (group.clone(), route.clone());
            async move {
                for turn in 0..50 {
                    let place = propose(&group, format!("writer {writer} turn {turn}")).await.unwrap();
                    assert!(count_in(&route.read(TIMEOUT).await.unwrap()) > place);
                }
            }
        });
        futures::future::join_all(writers).await;
        // A state machine error stops the group, and its state is no longer served.
        if round == 2 {
            let _ = propose(&group, POISON).await;
            timeout(TIMEOUT, group.leadership().wait_for(|leadership| !leadership.serving)).await.unwrap().unwrap();
            assert!(route.read(Duration::from_millis(200)).await.is_err());
        }
        drop((route, group));
        host.shutdown().await;
    }
}
