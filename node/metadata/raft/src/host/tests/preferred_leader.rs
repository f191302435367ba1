//! Tests that leadership moves away from a node that stops, and that leadership returns to the group's preferred
//! leader. In the names of helpers and variables, "home" means the preferred leader.

use std::time::Duration;

use super::*;
use crate::group::preferred_leader::HAND_OVER_MAX;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_node_transfers_leadership_without_an_election_timeout() {
    let cluster = Cluster::start().await;
    cluster.propose(Bytes::from_static(b"before")).await;
    cluster.applied_everywhere().await;
    let leader = cluster.leader().await;
    let (host, mut leadership) = (cluster.nodes[&leader].host.clone(), cluster.group(leader).leadership());
    let term = leadership.borrow().term;
    host.hand_over().await;
    let moved = leadership.wait_for(|now| now.leader.is_some_and(|other| other != NodeId(leader)));
    let moved = *timeout(TIMEOUT, moved).await.unwrap().unwrap();
    assert_eq!(moved.term, term + 1, "the transfer must take exactly one election");
    cluster.propose(Bytes::from_static(b"after")).await;
    cluster.stop().await;
}

/// Starts three nodes. Node 3 is the preferred leader. Node 3 was down and has just caught up, so another
/// node leads. Returns the cluster and that leader.
async fn led_away_from_home() -> (Cluster, u32) {
    let at_home = || GroupMembers::new(members(1..=3), NodeId(3));
    let mut cluster = Cluster::empty();
    for node in 1..=3 {
        cluster.start_member(node, at_home()).await;
    }
    cluster.propose(Bytes::from_static(b"before")).await;
    cluster.stop_node(3).await;
    let leader = cluster.leader().await;
    cluster.start_member(3, at_home()).await;
    let raft = cluster.nodes[&leader].host.groups.lock().running[&GROUP].as_ref().unwrap().raft.clone();
    let caught_up = async {
        while crate::group::preferred_leader::keeping_up(&raft, Duration::from_millis(100)).len() < 2 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, caught_up).await.unwrap();
    (cluster, leader)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_node_transfers_leadership_to_the_preferred_leader() {
    let (cluster, leader) = led_away_from_home().await;
    let (host, leadership) = (cluster.nodes[&leader].host.clone(), cluster.group(leader).leadership());
    host.hand_over().await;
    // The preferred leader gets the leadership at once, although the other voter has the smaller id.
    assert_eq!(leadership.borrow().leader, Some(NodeId(3)));
    cluster.propose(Bytes::from_static(b"after")).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_goes_to_another_voter_if_the_preferred_leader_is_unreachable() {
    let (cluster, leader) = led_away_from_home().await;
    let (host, leadership) = (cluster.nodes[&leader].host.clone(), cluster.group(leader).leadership());
    // Make the preferred leader unreachable. It has responded recently, so it is still tried first.
    cluster.addresses.0.lock().remove(&NodeId(3));
    let begun = std::time::Instant::now();
    host.hand_over().await;
    assert_eq!(leadership.borrow().leader, Some(NodeId(3 - leader)));
    assert!(begun.elapsed() < HAND_OVER_MAX, "{:?}", begun.elapsed());
    cluster.propose(Bytes::from_static(b"after")).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_returns_to_the_preferred_leader_once_it_has_caught_up() {
    let mut cluster = Cluster::start().await;
    assert_eq!(cluster.leader().await, 1);
    cluster.propose(Bytes::from_static(b"one")).await;
    cluster.stop_node(1).await;
    assert_ne!(cluster.leader().await, 1);
    for command in commands(0..50) {
        cluster.propose(command).await;
    }
    cluster.start_node(1).await;
    let back = cluster.group(1);
    timeout(TIMEOUT + Duration::from_secs(10), serving(&back)).await.unwrap();
    assert_eq!(journal(&back.view()).len(), 51);
    // The leadership does not move again once the preferred leader has it.
    let term = back.leadership().borrow().term;
    for command in commands(50..100) {
        cluster.propose(command).await;
    }
    assert_eq!(back.leadership().borrow().term, term);
    drop(back);
    cluster.stop().await;
}
