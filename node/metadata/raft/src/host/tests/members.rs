//! Tests that the members of a group can change while 16 writers keep writing.

use openraft::{ChangeMembers, EntryPayload};

use super::*;
use crate::group::member_changes::{JoiningReplica, MemberChange};
use crate::storage::types::Membership;

const WRITERS: usize = 16;

/// Writers that try again until a command is acknowledged.
struct Writers {
    groups: Arc<Mutex<BTreeMap<u32, Group>>>,
    is_stopped: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<Vec<Bytes>>>,
}

impl Writers {
    fn start(cluster: &Cluster) -> Self {
        let groups = cluster.nodes.iter().map(|(node, member)| (*node, member.group.clone())).collect();
        let (groups, is_stopped) = (Arc::new(Mutex::new(groups)), Arc::new(AtomicBool::new(false)));
        let write = |writer| tokio::spawn(write(writer, Arc::clone(&groups), Arc::clone(&is_stopped)));
        let tasks = (0..WRITERS).map(write).collect();
        Self { groups, is_stopped, tasks }
    }

    /// Stops the writers. Checks that every replica has all acknowledged commands, in the order in which each writer
    /// proposed them.
    async fn check(self, cluster: &Cluster) {
        self.is_stopped.store(true, Ordering::Relaxed);
        let acknowledged = futures::future::join_all(self.tasks).await;
        self.groups.lock().clear();
        cluster.applied_everywhere().await;
        for (node, member) in &cluster.nodes {
            // A command that was retried may appear twice: the first occurrence counts.
            let found = journal(&member.group.view()).into_iter().enumerate().rev();
            let found: HashMap<Bytes, usize> = found.map(|(place, command)| (command, place)).collect();
            for commands in &acknowledged {
                let commands = commands.as_ref().unwrap();
                assert!(!commands.is_empty());
                let places = commands.iter().map(|command| found.get(command));
                assert!(places.clone().all(|place| place.is_some()), "node {node} is missing acknowledged commands");
                assert!(places.is_sorted_by(|one, next| one < next));
            }
        }
    }
}

async fn write(writer: usize, groups: Arc<Mutex<BTreeMap<u32, Group>>>, is_stopped: Arc<AtomicBool>) -> Vec<Bytes> {
    let mut acknowledged = Vec::new();
    while !is_stopped.load(Ordering::Relaxed) {
        let command = Bytes::from(format!("writer {writer} turn {}", acknowledged.len()));
        loop {
            let serving = groups.lock().values().find(|group| group.leadership().borrow().serving).cloned();
            let outcome = match serving {
                Some(group) => timeout(Duration::from_secs(5), group.propose(command.clone())).await,
                None => Ok(Err(ProposeError::NotLeader { leader: None })),
            };
            match outcome {
                Ok(Ok(_)) => break,
                _ => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
        acknowledged.push(command);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    acknowledged
}

impl Cluster {
    /// Starts a node that is not a member of the group yet.
    async fn join_node(&mut self, node: u32, members: &GroupMembers, writers: &Writers) {
        self.start_replica(node, members.clone(), false).await;
        writers.groups.lock().insert(node, self.group(node));
    }

    /// Removes the node and its disk permanently.
    async fn lose_node(&mut self, node: u32, writers: &Writers) {
        writers.groups.lock().remove(&node);
        self.stop_node(node).await;
        // Wait until calls in progress have released the store, before deleting its files.
        drop(reopened_store(&self.path(node)).await);
        std::fs::remove_dir_all(self.path(node)).unwrap();
    }

    /// Sets the target members on all nodes.
    fn plan(&self, wanted: &GroupMembers) {
        self.nodes.values().for_each(|member| member.group.change_members(wanted.clone()));
    }

    async fn reached(&self, wanted: &GroupMembers) {
        let host = &self.nodes.values().next().unwrap().host;
        let reached = async {
            while !host.has_members(GROUP, wanted).await {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(TIMEOUT, reached).await.expect("the group did not reach its target members");
    }
}

fn voters(nodes: impl IntoIterator<Item = u32>) -> GroupMembers {
    members(nodes).into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_is_lost_for_good_is_replaced() {
    let mut cluster = Cluster::start().await;
    let writers = Writers::start(&cluster);
    let lost = cluster.leader().await;
    cluster.lose_node(lost, &writers).await;
    let wanted = voters((1..=4).filter(|node| *node != lost));
    cluster.plan(&wanted);
    let leader = cluster.group(cluster.leader().await);
    let begun = async {
        while leader.member_change().is_none() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TIMEOUT, begun).await.unwrap();
    let joining = JoiningReplica { node: NodeId(4), copied_percent: None, entries_behind: None };
    let change = MemberChange { joining: vec![joining], leaving: vec![NodeId(lost)] };
    assert_eq!(leader.member_change(), Some(change), "node 4 is not started, so it must show no progress");
    drop(leader);
    cluster.join_node(4, &wanted, &writers).await;
    cluster.plan(&wanted);
    cluster.reached(&wanted).await;
    assert!(cluster.nodes.values().all(|member| member.group.member_change().is_none()));
    writers.check(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_leader_ends_a_joint_change() {
    let mut cluster = Cluster::start().await;
    let writers = Writers::start(&cluster);
    let leader = cluster.leader().await;
    let wanted = voters((1..=4).filter(|node| *node != leader));
    cluster.join_node(4, &wanted, &writers).await;
    let raft = cluster.nodes[&leader].host.raft(GROUP).unwrap();
    raft.change_membership(ChangeMembers::AddNodes([(4, ())].into()), true).await.unwrap();
    let after = (1..=4).filter(|node| *node != u64::from(leader)).collect();
    let joint = Membership::new_with_defaults(vec![(1..=3).collect(), after], []);
    raft.append_membership(joint, EntryPayload::Blank, []).await.unwrap();
    drop(raft);
    cluster.lose_node(leader, &writers).await;

    // The next leader ends the joint change although no node was given the target members.
    cluster.reached(&wanted.clone().with_learners([NodeId(leader)])).await;
    cluster.plan(&wanted);
    cluster.reached(&wanted).await;
    writers.check(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_grows_from_one_node_to_five_and_shrinks_to_three_others() {
    let mut cluster = Cluster::empty();
    cluster.start_member(1, voters([1])).await;
    let writers = Writers::start(&cluster);
    for size in [3, 5] {
        let wanted = voters(1..=size);
        for node in size - 1..=size {
            cluster.join_node(node, &wanted, &writers).await;
        }
        cluster.plan(&wanted);
        cluster.reached(&wanted).await;
    }
    // The group's leader is among the nodes that leave.
    serving(&cluster.group(1)).await;
    let wanted = voters(3..=5);
    cluster.plan(&wanted);
    cluster.reached(&wanted).await;
    for node in 1..=2 {
        cluster.lose_node(node, &writers).await;
    }
    writers.check(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_deletes_its_replica_and_can_rejoin_the_group() {
    let mut cluster = Cluster::start().await;
    let writers = Writers::start(&cluster);
    let wanted = voters([1, 2, 4]);
    let host = cluster.nodes[&3].host.clone();
    assert!(!host.has_left(GROUP, &wanted).await);
    cluster.join_node(4, &wanted, &writers).await;
    cluster.plan(&wanted);
    cluster.reached(&wanted).await;

    writers.groups.lock().remove(&3);
    assert!(host.has_left(GROUP, &wanted).await && host.has_replica(GROUP).unwrap());
    assert!(host.leave_group(GROUP, &wanted).await.unwrap());
    assert!(!host.has_replica(GROUP).unwrap());
    assert_eq!(count_in(&host.store().view(GROUP)), 0);

    let returned = host.join_group(GROUP, Arc::new(Journal), voters([1, 2, 3])).await.unwrap();
    assert!(!host.may_vote(GROUP), "a rejoined replica must not vote before it has caught up");
    cluster.nodes.get_mut(&3).unwrap().group = returned;
    let wanted = voters([1, 2, 3]);
    cluster.plan(&wanted);
    cluster.reached(&wanted).await;
    assert!(host.may_vote(GROUP));
    cluster.lose_node(4, &writers).await;
    drop(host);
    writers.check(&cluster).await;
    cluster.stop().await;
}
