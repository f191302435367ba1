//! Tests a group with two states that splits. Nothing starts the new group unless a test does.

use super::*;
use crate::storage::extent;
use crate::storage::record::entry_row;
use crate::{SalvageSources, StoppedReplica, salvage_replica};

const NEW: GroupId = GROUP.plus(1);

fn whole() -> GroupMembers {
    GroupMembers::from(members(1..=3)).with_states(2, None)
}

impl Cluster {
    /// All three nodes have one command in each state.
    async fn with_two_states() -> Self {
        let mut cluster = Self::empty();
        for node in (1..=3).rev() {
            cluster.start_member(node, whole()).await;
        }
        assert_eq!(cluster.write_both("first").await, [true, true]);
        cluster.applied_everywhere().await;
        cluster
    }

    /// Returns which of the states the group has changed.
    async fn write_both(&self, command: &'static str) -> Vec<bool> {
        let commands = [GROUP, NEW].map(|state| (state, Bytes::from(command))).into();
        let applied = self.group(self.leader().await).propose_all(commands).await.unwrap();
        applied.responses.iter().map(Option::is_some).collect()
    }

    /// Returns the index of the split.
    async fn split(&self) -> u64 {
        let leader = self.group(self.leader().await);
        leader.change_members(whole().with_states(2, Some(1)));
        *timeout(TIMEOUT, leader.applied().wait_for(|_| !leader.has(NEW))).await.unwrap().unwrap()
    }

    async fn trim_beyond(&self, index: u64) {
        while self.nodes.values().any(|member| purged(member.host.store()) <= index + 10) {
            self.propose(Bytes::from_static(b"more")).await;
        }
    }

    async fn follower(&self) -> u32 {
        if self.leader().await == 3 { 2 } else { 3 }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_old_group_neither_changes_nor_reads_a_state_after_a_split() {
    let cluster = Cluster::with_two_states().await;
    let routes: Vec<_> = cluster.nodes.values().map(|it| it.host.route(NEW, whole(), Some(it.group.clone()))).collect();
    for route in &routes {
        assert_eq!(journal(&route.read(TIMEOUT).await.unwrap()), ["first"]);
    }
    cluster.split().await;
    for route in routes {
        assert!(
            route.read_at_once().is_none() && route.read(TIMEOUT).await.is_err(),
            "a lease has outlasted the split"
        );
    }
    assert_eq!(cluster.write_both("second").await, [true, false]);
    cluster.applied_everywhere().await;
    let mut groups = Vec::new();
    for member in cluster.nodes.values() {
        groups.push(member.host.join_group(NEW, Arc::new(Journal), members(1..=3)).await.unwrap());
    }
    let leader = futures::future::select_all(groups.iter().map(|group| Box::pin(serving(group)))).await.1;
    assert_eq!(propose(&groups[leader], "third").await, Ok(1));
    assert_eq!(journal(&groups[leader].view()), ["first", "third"]);
    drop(groups);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_skips_a_split_only_in_a_replica_that_has_not_acknowledged_it() {
    for has_entry in [false, true] {
        let mut cluster = Cluster::with_two_states().await;
        let (lagging, leader) = (cluster.follower().await, cluster.leader().await);
        let refused = cluster.nodes[&lagging].host.join_group(NEW, Arc::new(Journal), members(1..=3)).await;
        assert!(matches!(refused, Err(RaftError::NotSplit { .. })), "two groups have one state");
        let seen = cluster.applied_everywhere().await;
        cluster.stop_node(lagging).await;
        cluster.write_both("second").await;
        let split = cluster.split().await;
        if has_entry {
            // As if it had stopped after its acknowledgement, and before it heard of the commit.
            let (from, to) = (cluster.nodes[&leader].host.store(), reopened_store(&cluster.path(lagging)).await);
            let mut batch = to.batch();
            for row in (seen + 1..=split).map(entry_row) {
                batch.put(Column::Log, GROUP, &row, &from.get(Column::Log, GROUP, &row).unwrap().unwrap());
            }
            to.write(batch).unwrap();
        }
        cluster.trim_beyond(split).await;
        cluster.start_member(lagging, whole()).await;
        cluster.applied_everywhere().await;
        let store = cluster.nodes[&lagging].host.store().clone();
        let end = StoppedReplica::open(&store, NEW).unwrap().unwrap().end().unwrap();
        let expected = if has_entry { (NEW.0, split, true, 2) } else { (GROUP.0, seen, false, 1) };
        assert_eq!((end.group, end.last.1, end.may_vote, journal(&store.view(NEW)).len()), expected);
        drop(store);
        cluster.stop().await;
    }
}

/// Flips a bit in the middle of the states of a closed store, and marks it as damaged.
async fn damage_states(path: &Path) {
    drop(reopened_store(path).await); // turns the write-ahead log into tables
    let files = std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
    let tables = files.filter(|file| file.extension().is_some_and(|ending| ending == "sst"));
    // The properties at the end of a table name its column family.
    let is_of_states = |bytes: &[u8]| bytes.windows(9).any(|it| it == b"namestate");
    let mut tables = tables.map(|file| (std::fs::read(&file).unwrap(), file));
    let (mut bytes, file) = tables.find(|(bytes, _)| is_of_states(bytes)).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 4;
    std::fs::write(file, bytes).unwrap();
    std::fs::write(path.join("damaged"), "").unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_salvage_of_a_replica_that_has_missed_a_split_offers_only_intact_rows_to_a_recovery() {
    for damaged in [GROUP, NEW] {
        let mut cluster = Cluster::with_two_states().await;
        let (leader, mut random) = (cluster.group(cluster.leader().await), meridian_env::Random::new(1));
        for _ in 0..20 {
            let padding: Bytes = (0..20_000).map(|_| random.below(256) as u8).collect();
            leader.propose_all(vec![(damaged, padding)]).await.unwrap();
        }
        drop(leader);
        cluster.applied_everywhere().await;
        let lagging = cluster.follower().await;
        cluster.stop_node(lagging).await;
        cluster.split().await;
        cluster.applied_everywhere().await;
        let path = cluster.path(lagging);
        damage_states(&path).await;
        let sources = SalvageSources {
            local: local(lagging),
            channels: cluster.addresses.clone(),
            nodes: cluster.nodes.keys().copied().map(NodeId).collect(),
            runtime: tokio::runtime::Handle::current(),
        };
        tokio::task::block_in_place(|| {
            let salvage =
                meridian_store::Salvage::begin(&path, &SharedMemory::new(1 << 20, 16 << 20)).unwrap().unwrap();
            assert!(salvage_replica(&salvage, GROUP, &sources).unwrap().is_some(), "no state was damaged");
            salvage.finish().unwrap();
        });
        let store = open_store(&path);
        let [old, new] = [GROUP, NEW].map(|group| extent::read(&store, group).unwrap().unwrap());
        assert_eq!((old.states, journal(&store.view(GROUP)).len()), (1, if damaged == GROUP { 21 } else { 1 }));
        let expected = if damaged == GROUP { (true, 1) } else { (false, 0) };
        assert_eq!((new.inherited.is_some(), journal(&store.view(NEW)).len()), expected);
        drop(store);
        cluster.stop().await;
    }
}
