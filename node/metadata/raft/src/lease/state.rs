//! The rules of read leases for one replica of one group, as pure code (docs/design/metadata.md#reads). Times are
//! milliseconds on the replica's own monotonic clock.
//!
//! The leader sends a `Renewal` to each member, which replies with a `Promise`. With the promises of a majority the
//! leader has a lease, and passes it on to the members with the next renewals. A holder reads its own replica once it
//! has applied every entry that it knows of.
//!
//! Invariant (`apply-after-holders-know`): no replica applies an entry before it is *released*. The leader releases an
//! entry when each member knows of it, or has no lease.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{NodeId, Planted};
use serde::{Deserialize, Serialize};

/// How long a lease lasts, from the moment before its renewal was sent.
pub(crate) const LEASE_MS: u64 = 1000;
/// Added to a wait for the lease of another node. It covers clocks whose rates differ by up to 9 %.
pub(crate) const MARGIN_MS: u64 = 100;
/// With five replicas, a write to a partition then waits for no more nodes than with three.
pub(crate) const PARTITION_HOLDERS_MAX: usize = 2;
/// A member whose reply takes longer gets no lease, because every write would wait for it.
const ROUND_TRIP_MS_MAX: u64 = 200;
/// A learner wants a lease for `WANTED_MS` after this many reads within `LEASE_MS`. For fewer reads, their read indexes
/// cost the leader less than the renewals.
const READS_FOR_LEASE_MIN: u32 = 4;
const WANTED_MS: u64 = 10_000;
/// How often a learner that wants no lease is asked again.
const UNWANTED_RENEWAL_MS: u64 = 3000;

/// The members of a group, as of a log entry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Roster {
    pub index: u64,
    /// Two sets while the voters are changing.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// Voters and learners.
    pub members: BTreeSet<NodeId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Renewal {
    pub term: u64,
    /// The index of the leader's last entry.
    pub appended: u64,
    pub grant: Option<Grant>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Grant {
    pub session: u64,
    /// On the member's clock.
    pub until: u64,
    /// The lease ends when the members change, because other voters would not know of it.
    pub roster: u64,
}

/// A member's promise to report this term's leases to later leaders, for `LEASE_MS` and the margin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Promise {
    /// Identifies this run of the replica, and so its clock. `None` if it wants no lease.
    pub session: Option<u64>,
    pub clock: u64,
    /// How much longer its promises in earlier terms last.
    pub earlier_ms: u64,
}

/// The right to read, once the entry `index` is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ticket {
    pub index: u64,
    term: u64,
    roster: u64,
}

#[derive(Debug)]
pub(crate) struct LeaseState {
    own: NodeId,
    /// `None` once this replica has resigned.
    session: Option<u64>,
    /// The applied members.
    roster: Roster,
    applied: u64,
    applied_term: u64,
    released: u64,
    term: Term,
    promised_until: u64,
    demand: Demand,
    /// The most followers that have a lease from this replica at once. Every write waits for them.
    pub holders_max: usize,
}

/// How much this replica is read.
#[derive(Debug, Default)]
struct Demand {
    counted_since: u64,
    reads: u32,
    wanted_until: u64,
}

/// What begins anew with each term.
#[derive(Debug, Default)]
struct Term {
    number: u64,
    /// When this replica's promises in earlier terms end.
    earlier_until: u64,
    /// The last entry that this replica has appended or heard of.
    known: u64,
    /// The last appended change of members.
    roster_appended: u64,
    held: Option<Grant>,
    leading_since: Option<u64>,
    followers: BTreeMap<NodeId, Follower>,
}

/// What the leader knows of a member that has responded in this term.
#[derive(Debug, Default)]
struct Follower {
    /// The last entry that it has stored, and the last that it has stored or heard of.
    stored: u64,
    known: u64,
    reply: Option<Reply>,
    /// When its lease has certainly ended.
    holds_until: u64,
}

#[derive(Debug, Clone, Copy)]
struct Reply {
    promise: Promise,
    appended: u64,
    sent: u64,
    received: u64,
}

impl LeaseState {
    /// Promises are not stored, so a starting replica assumes that it has just made one.
    pub fn new(own: NodeId, session: u64, now: u64) -> Self {
        let promised_until = now + LEASE_MS + MARGIN_MS;
        let term = Term { earlier_until: promised_until, ..Term::default() };
        let (session, roster) = (Some(session), Roster::default());
        let demand = Demand::default();
        Self {
            own,
            session,
            roster,
            applied: 0,
            applied_term: 0,
            released: 0,
            term,
            promised_until,
            demand,
            holders_max: usize::MAX,
        }
    }

    /// A vote in `term` is durable. Call this before any other node learns of the vote.
    pub fn voted(&mut self, term: u64, leads: bool, now: u64) {
        if term > self.term.number {
            self.term = Term { number: term, earlier_until: self.promised_until, ..Term::default() };
        }
        if leads {
            self.term.leading_since.get_or_insert(now);
        }
    }

    /// Call this before the entry is sent or acknowledged.
    pub fn appended(&mut self, index: u64, changes_members: bool) {
        self.term.known = self.term.known.max(index);
        if changes_members {
            self.term.roster_appended = index;
        }
    }

    /// The entry is visible to reads. `roster` is given if the members may have changed.
    pub fn applied(&mut self, (term, index): (u64, u64), roster: Option<Roster>) {
        (self.applied_term, self.applied) = (term, index);
        self.released_elsewhere(index);
        if let Some(roster) = roster {
            self.roster = roster;
        }
    }

    /// Some leader has released the entries up to `index`.
    pub fn released_elsewhere(&mut self, index: u64) {
        self.released = self.released.max(index);
    }

    pub fn released(&self) -> u64 {
        self.released
    }

    pub fn leads(&self) -> bool {
        self.term.leading_since.is_some()
    }

    /// Gives up the lease for good. Returns the session, the first time.
    pub fn resign(&mut self) -> Option<u64> {
        self.session.take()
    }

    pub fn resigned(&mut self, node: NodeId, session: u64) {
        if let Some(Follower { reply: Some(reply), holds_until, .. }) = self.term.followers.get_mut(&node)
            && reply.promise.session == Some(session)
        {
            (reply.promise.session, *holds_until) = (None, 0);
        }
    }

    /// The other members, if this replica leads.
    pub fn followers(&self) -> impl Iterator<Item = NodeId> {
        self.roster.members.iter().copied().filter(|node| self.leads() && *node != self.own)
    }

    /// Whether `node` has no vote, and no entry is under way that would give it one.
    pub fn is_learner(&self, node: NodeId) -> bool {
        self.is_roster_current() && self.roster.voters.iter().all(|voters| !voters.contains(&node))
    }

    fn is_roster_current(&self) -> bool {
        self.applied_term == self.term.number && self.term.roster_appended <= self.applied
    }

    /// Counts a read of this replica, with or without a lease.
    pub fn count_read(&mut self, now: u64) {
        let demand = &mut self.demand;
        if now >= demand.counted_since + LEASE_MS {
            (demand.counted_since, demand.reads) = (now, 0);
        }
        demand.reads = demand.reads.saturating_add(1);
        if demand.reads >= READS_FOR_LEASE_MIN {
            demand.wanted_until = now + WANTED_MS;
        }
    }

    /// Whether `node` is a learner that has recently declined a lease. Leaving out a renewal is always safe.
    pub fn is_resting(&self, node: NodeId, now: u64) -> bool {
        let has_declined = |reply: Reply| reply.promise.session.is_none() && now < reply.sent + UNWANTED_RENEWAL_MS;
        self.term.followers.get(&node).and_then(|follower| follower.reply).is_some_and(has_declined)
            && self.is_learner(node)
    }

    /// The next renewal for one of `followers`.
    pub fn renewal(&mut self, node: NodeId, now: u64) -> Renewal {
        self.promised_until = now + LEASE_MS + MARGIN_MS;
        let grant = self.grant(node, now);
        Renewal { term: self.term.number, appended: self.term.known, grant }
    }

    fn grant(&mut self, node: NodeId, now: u64) -> Option<Grant> {
        let leader_until = self.leader_until();
        let others = self.term.followers.iter().filter(|(other, it)| **other != node && now < it.holds_until);
        if others.count() >= self.holders_max {
            return None;
        }
        let follower = self.term.followers.get_mut(&node)?;
        let Reply { promise, appended, sent, received } = follower.reply?;
        let (session, until) = (promise.session?, leader_until.min(sent + LEASE_MS));
        if until <= now || received - sent > ROUND_TRIP_MS_MAX || follower.stored < appended {
            return None;
        }
        follower.holds_until = follower.holds_until.max(until + MARGIN_MS);
        // The member read its clock before `received`, so by that clock the lease ends no later than here.
        Some(Grant { session, until: promise.clock.saturating_add(until - received), roster: self.roster.index })
    }

    /// Returns `None` if the renewal is from another term.
    pub fn promise(&mut self, renewal: Renewal, now: u64) -> Option<Promise> {
        if renewal.term != self.term.number {
            return None;
        }
        self.promised_until = now + LEASE_MS + MARGIN_MS;
        self.term.known = self.term.known.max(renewal.appended);
        self.term.held = renewal.grant.filter(|grant| Some(grant.session) == self.session).or(self.term.held);
        let session = self.session.filter(|_| now < self.demand.wanted_until || !self.is_learner(self.own));
        Some(Promise { session, clock: now, earlier_ms: self.term.earlier_until.saturating_sub(now) })
    }

    /// `node` has replied to a renewal that was made at `sent` or later. A node has one renewal in flight at a time.
    pub fn promised(&mut self, node: NodeId, (renewal, sent): (Renewal, u64), promise: Promise, now: u64) {
        if renewal.term == self.term.number {
            let follower = self.term.followers.entry(node).or_default();
            follower.known = follower.known.max(renewal.appended);
            follower.reply = Some(Reply { promise, appended: renewal.appended, sent, received: now });
        }
    }

    /// `node` has acknowledged the entries up to `index`, which this replica sent as the leader of `term`.
    pub fn stored(&mut self, node: NodeId, term: u64, index: u64) {
        if term == self.term.number {
            let follower = self.term.followers.entry(node).or_default();
            (follower.stored, follower.known) = (follower.stored.max(index), follower.known.max(index));
        }
    }

    /// Releases the committed entries up to `index`, if it can. Only the last of them may change the members.
    pub fn release(&mut self, index: u64, now: u64) -> bool {
        if self.leads() && !self.followers().any(|node| self.may_miss(node, index, now)) {
            self.released_elsewhere(index);
        }
        index <= self.released
    }

    /// Whether `node` may have a lease, and not know of the entry `index`.
    pub fn may_miss(&self, node: NodeId, index: u64, now: u64) -> bool {
        match self.term.followers.get(&node) {
            Some(_) if Planted::LeaseHolderNotAwaited.is_enabled() => false,
            Some(follower) => follower.known < index && now < follower.holds_until,
            None => now < self.earlier_leases_until() && !Planted::EarlierLeasesIgnored.is_enabled(),
        }
    }

    /// Whether `node` has reported its promises of earlier terms.
    pub fn has_promised(&self, node: NodeId) -> bool {
        self.term.followers.get(&node).is_some_and(|follower| follower.reply.is_some())
    }

    /// When the leases of earlier terms have ended. Each rests on the promises of a majority, so any majority knows.
    /// None was renewed after this replica's election.
    fn earlier_leases_until(&self) -> u64 {
        let end = |reply: Reply| reply.received.saturating_add(reply.promise.earlier_ms);
        let ends = self.of_voters(self.term.earlier_until, |reply| reply.map_or(u64::MAX, end));
        let reported = ends.filter_map(|ends| ends.get(ends.len() / 2).copied()).max().unwrap_or(u64::MAX);
        self.term.leading_since.map_or(u64::MAX, |since| reported.min(since + LEASE_MS + MARGIN_MS))
    }

    /// When the leader's own lease ends.
    fn leader_until(&self) -> u64 {
        if !self.is_roster_current() {
            return 0;
        }
        let own = self.promised_until - MARGIN_MS;
        let ends = self.of_voters(own, |reply| reply.map_or(0, |reply| reply.sent + LEASE_MS));
        ends.filter_map(|ends| ends.iter().rev().nth(ends.len() / 2).copied()).min().unwrap_or(0)
    }

    /// For each set of voters, a time for each voter, in ascending order.
    fn of_voters(&self, own: u64, other: impl Fn(Option<Reply>) -> u64) -> impl Iterator<Item = Vec<u64>> {
        self.roster.voters.iter().map(move |voters| {
            let reply = |node| self.term.followers.get(node).and_then(|follower: &Follower| follower.reply);
            let time = |node| if node == &self.own { own } else { other(reply(node)) };
            let mut times: Vec<u64> = voters.iter().map(time).collect();
            times.sort_unstable();
            times
        })
    }

    /// Begins a read, if this replica has a lease. The leader need not wait, because it applies each entry first.
    pub fn ticket(&self, now: u64) -> Option<Ticket> {
        self.session.filter(|_| self.roster.members.contains(&self.own))?;
        let (until, index) = match self.leads() {
            true => (self.leader_until(), 0),
            false => (self.term.held.filter(|held| held.roster == self.roster.index)?.until, self.term.known),
        };
        (now < until).then_some(Ticket { index, term: self.term.number, roster: self.roster.index })
    }

    /// A read index that needs no quorum, if this replica leads and has a lease. No replica has applied a later entry.
    pub fn read_index(&self, now: u64) -> Option<u64> {
        self.ticket(now).filter(|_| self.leads()).map(|_| self.released)
    }

    /// Whether the state has every entry that any replica had applied when the ticket was issued.
    pub fn admits(&self, ticket: Ticket) -> bool {
        let is_unchanged = (ticket.term, ticket.roster) == (self.term.number, self.roster.index);
        is_unchanged && self.session.is_some() && self.applied >= ticket.index
    }
}
