//! Tests of the rules of leases. The replicas 1 to 3 vote, and their clocks have different origins.

use std::collections::BTreeSet;

use meridian_types::NodeId;
use proptest::prelude::*;

use crate::lease::state::{LEASE_MS, LeaseState, MARGIN_MS, Promise, Roster};

struct Group {
    replicas: Vec<LeaseState>,
    time: u64,
    /// The rate of each clock, in per cent.
    rates: [u64; 4],
}

fn id(node: usize) -> NodeId {
    NodeId(node as u32)
}

fn roster(index: u64) -> Option<Roster> {
    Some(Roster { index, voters: vec![(1..4).map(id).collect()], members: (0..4).map(id).collect() })
}

impl Group {
    /// Replica 1 leads term 1, all have applied entry 1, and all have a lease. Replica 0 is a learner.
    fn new(rates: [u64; 4]) -> Self {
        let mut group = Self { replicas: Vec::new(), time: 0, rates };
        for node in 0..4 {
            let mut replica = LeaseState::new(id(node), 7, group.now(node));
            replica.voted(1, node == 1, group.now(node));
            replica.appended(1, false);
            replica.applied((1, 1), roster(0));
            group.replicas.push(replica);
        }
        group.time = 5000;
        group.read_much(0);
        for node in [2, 3, 0, 2, 3, 0] {
            group.replicas[1].stored(id(node), 1, 1);
            group.renew(1, node, [0, 0]);
        }
        assert_eq!(group.readers(), [0, 1, 2, 3]);
        group
    }

    fn now(&self, node: usize) -> u64 {
        node as u64 * 77_000 + self.time * self.rates[node] / 100
    }

    fn at<T>(&mut self, node: usize, step: impl FnOnce(&mut LeaseState, u64) -> T) -> T {
        let now = self.now(node);
        step(&mut self.replicas[node], now)
    }

    fn renew(&mut self, leader: usize, node: usize, delays: [u64; 2]) {
        let sent = self.at(leader, |state, now| (state.renewal(id(node), now), now));
        self.time += delays[0];
        let Some(promise) = self.at(node, |state, now| state.promise(sent.0, now)) else { return };
        self.time += delays[1];
        self.at(leader, |state, now| state.promised(id(node), sent, promise, now));
    }

    fn read_much(&mut self, node: usize) {
        (0..4).for_each(|_| self.at(node, LeaseState::count_read));
    }

    /// The replicas that would serve a read at once.
    fn readers(&self) -> Vec<usize> {
        let reads =
            |(node, state): &(usize, &LeaseState)| state.ticket(self.now(*node)).is_some_and(|it| state.admits(it));
        self.replicas.iter().enumerate().filter(reads).map(|(node, _)| node).collect()
    }

    /// Replica 3 elects replica 2.
    fn elect(&mut self) {
        self.at(3, |state, now| state.voted(2, false, now));
        self.at(2, |state, now| state.voted(2, true, now));
    }

    /// Commits entry 2 with the help of replica 3.
    fn commit(&mut self, leader: usize, changes_members: bool) {
        self.replicas[leader].appended(2, changes_members);
        self.replicas[3].appended(2, changes_members);
        self.replicas[leader].stored(id(3), leader as u64, 2);
    }

    /// Lets time pass until entry 2 is released. Returns how long that took.
    fn release(&mut self, leader: usize) -> u64 {
        let began = self.time;
        while !self.at(leader, |state, now| state.release(2, now)) {
            self.time += 1;
        }
        self.time - began
    }
}

proptest! {
    #[test]
    fn no_other_replica_reads_without_a_released_entry(
        rates in prop::array::uniform4(96..=104u64),
        renewals in prop::collection::vec((prop::sample::select(vec![0, 2, 3]), [0..120u64, 0..120], 0..400u64), 0..12),
        leader in 1..=2usize,
        voter_restarts: bool,
        voter_reports: bool,
    ) {
        let mut group = Group::new(rates);
        for (node, delays, pause) in renewals {
            group.renew(1, node, delays);
            group.time += pause;
        }
        if voter_restarts {
            group.at(3, |state, now| *state = LeaseState::new(id(3), 8, now));
        }
        if leader == 2 {
            group.elect();
            group.renew(1, 3, [1, 1]);
            group.renew(1, 0, [1, 1]);
        }
        group.commit(leader, false);
        if voter_reports {
            group.renew(leader, 3, [0, 0]);
        }
        prop_assert!(group.release(leader) <= (LEASE_MS + MARGIN_MS) * 105 / 100);
        prop_assert!(group.readers().iter().all(|node| *node == leader), "{:?}", group.readers());
    }
}

#[test]
fn an_entry_does_not_wait_for_holders_that_have_heard_of_it_or_resigned() {
    let mut group = Group::new([100; 4]);
    group.commit(1, false);
    group.renew(1, 2, [0, 0]);
    group.replicas[1].resigned(id(0), 6);
    assert!(!group.at(1, |state, now| state.release(2, now)), "an earlier session has resigned");
    let session = group.replicas[0].resign().unwrap();
    group.replicas[1].resigned(id(0), session);
    assert_eq!((group.release(1), group.readers()), (0, vec![1]));
}

#[test]
fn a_new_leader_does_not_wait_for_leases_that_ended_before_its_election() {
    let mut group = Group::new([100; 4]);
    group.time += LEASE_MS + MARGIN_MS;
    group.elect();
    group.commit(2, false);
    group.renew(2, 3, [0, 0]);
    assert_eq!(group.release(2), 0);
}

#[test]
fn a_change_of_members_ends_the_leases_and_the_reads_that_wait() {
    let mut group = Group::new([100; 4]);
    group.commit(1, true);
    let ticket = group.at(3, |state, now| state.ticket(now)).unwrap();
    group.replicas[3].applied((1, 2), roster(2));
    assert!(!group.replicas[3].admits(ticket));
    assert_eq!(group.readers(), [0, 2]);
}

#[test]
fn a_restarted_replica_ignores_a_grant_for_its_earlier_clock() {
    let mut group = Group::new([100; 4]);
    group.at(3, |state, now| {
        *state = LeaseState::new(id(3), 8, now);
        state.voted(1, false, now);
        state.applied((1, 1), roster(0));
    });
    group.renew(1, 3, [0, 0]);
    assert_eq!(group.readers(), [0, 1, 2]);
    group.renew(1, 3, [0, 0]);
    assert_eq!(group.readers(), [0, 1, 2, 3]);
}

#[test]
fn a_member_that_is_slow_or_behind_gets_no_lease() {
    let mut group = Group::new([100; 4]);
    group.renew(1, 3, [150, 150]);
    group.commit(1, false);
    group.renew(1, 2, [0, 0]);
    let granted = [0, 2, 3].map(|node| group.at(1, |state, now| state.renewal(id(node), now).grant.is_some()));
    assert_eq!(granted, [true, false, false]);
}

#[test]
fn a_learner_that_is_rarely_read_has_no_lease_and_few_renewals_until_it_is_read_more() {
    let mut group = Group::new([100; 4]);
    let rounds = |group: &mut Group, count: u64| {
        let mut renewals = 0;
        for _ in 0..count {
            group.time += 300;
            group.at(0, LeaseState::count_read);
            group.time += 100;
            for node in [2, 3, 0] {
                if !group.at(1, |state, now| state.is_resting(id(node), now)) {
                    renewals += u64::from(node == 0);
                    group.renew(1, node, [0, 0]);
                }
            }
        }
        (renewals, group.readers())
    };
    rounds(&mut group, 40);
    assert_eq!(rounds(&mut group, 40), (5, vec![1, 2, 3]));
    group.read_much(0);
    assert_eq!(rounds(&mut group, 10).1, [0, 1, 2, 3]);
}

#[test]
fn only_a_leader_with_a_lease_gives_a_read_index_and_it_covers_what_is_released() {
    let mut group = Group::new([100; 4]);
    let index = |group: &mut Group, node| group.at(node, |state, now| state.read_index(now));
    assert_eq!((index(&mut group, 1), index(&mut group, 2)), (Some(1), None));
    group.commit(1, false);
    [0, 2].into_iter().for_each(|node| group.renew(1, node, [0, 0]));
    assert_eq!((group.release(1), index(&mut group, 1)), (0, Some(2)));
    group.time += LEASE_MS;
    assert_eq!(index(&mut group, 1), None);
}

#[test]
fn a_leader_of_five_gives_two_leases_and_a_third_only_when_one_has_ended() {
    let (mut leader, members) = (LeaseState::new(NodeId(1), 7, 0), (1..=5).map(NodeId).collect::<BTreeSet<_>>());
    leader.holders_max = 2;
    leader.voted(1, true, 0);
    leader.applied((1, 0), Some(Roster { index: 0, voters: vec![members.clone()], members }));
    let mut holders = |now: u64, responding: &[u32]| {
        let mut granted = Vec::new();
        for node in (2..=5).filter(|node| responding.contains(node)) {
            let renewal = leader.renewal(NodeId(node), now);
            granted.extend(renewal.grant.map(|_| node));
            leader.promised(NodeId(node), (renewal, now), Promise { session: Some(1), clock: now, earlier_ms: 0 }, now);
        }
        granted
    };
    holders(0, &[2, 3, 4, 5]);
    assert_eq!(holders(500, &[2, 3, 4, 5]), [2, 3]);
    assert_eq!(holders(1000, &[3, 4, 5]), [3]);
    assert_eq!(holders(1500, &[3, 4, 5]), [3, 4]);
}
