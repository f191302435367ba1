//! Tests that a lagging member receives a snapshot while the group keeps running. The link to the member is slow and
//! breaks repeatedly.

use super::*;

const BYTES_PER_S: u64 = 4 << 20;
/// The link breaks whenever it has carried this many bytes. That is enough for several parts of the snapshot, but less
/// than a third of the state.
const BREAKS_AFTER_BYTES: u64 = 4 << 20;
const LARGE_COMMANDS: u32 = 70;
const LARGE_COMMAND_BYTES: usize = 200_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_transfer_resumes_after_link_failures_while_the_leader_retains_its_log() {
    let mut cluster = Cluster::start().await;
    cluster.propose(Bytes::from_static(b"first")).await;
    cluster.applied_everywhere().await;
    let leader = cluster.leader().await;
    let lagging = if leader == 3 { 2 } else { 3 };
    let seen = *cluster.group(lagging).applied().borrow();
    cluster.stop_node(lagging).await;
    for index in 0..LARGE_COMMANDS {
        cluster.propose(Bytes::from(vec![index as u8; LARGE_COMMAND_BYTES])).await;
    }
    let leader = cluster.leader().await;
    while purged(cluster.nodes[&leader].host.store()) <= seen {
        cluster.propose(Bytes::from_static(b"more")).await;
    }

    cluster.bytes_per_s_max = NonZeroU64::new(BYTES_PER_S);
    cluster.start_node(lagging).await;
    let link = cluster.links[&lagging].control().clone();
    let mut breaks = 0;
    let mut applied = cluster.group(lagging).applied();
    // If the leader did not retain its log during the transfer, these proposals would cause it to trim the entries that
    // follow the snapshot.
    while *applied.borrow_and_update() <= seen + u64::from(LARGE_COMMANDS) {
        cluster.propose(Bytes::from_static(b"meanwhile")).await;
        if link.counters().forward.delivered_bytes > (breaks + 1) * BREAKS_AFTER_BYTES {
            link.reset();
            breaks += 1;
        }
        assert!(breaks < 10, "the transfer must resume after a break instead of starting over");
    }
    assert!(breaks >= 2, "the link broke {breaks} times");
    cluster.applied_everywhere().await;
    assert!(journal(&cluster.group(lagging).view()) == journal(&cluster.group(cluster.leader().await).view()));
    cluster.stop().await;
}
