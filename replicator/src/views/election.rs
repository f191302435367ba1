//! Chooses the view of one epoch, by single-decree Paxos (Lamport, 1998) among the voters of the view before.
//!
//! Invariant: any two quorums of an epoch share a voter that remembers its votes. A quorum is a majority, or all voters
//! that are left. The first view of a bucket needs all members.

use std::collections::BTreeSet;

use meridian_types::{DatacenterId, Incarnation, Planted};
use serde::{Deserialize, Serialize};

use crate::views::View;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ballot {
    pub round: u64,
    pub datacenter: DatacenterId,
}

/// What a datacenter has promised and accepted for one epoch. It is durable before the vote is sent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Votes {
    epoch: u64,
    promised: Option<Ballot>,
    accepted: Option<(Ballot, View)>,
}

/// A request to a voter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Motion {
    /// The view before the one to choose.
    pub base: Option<View>,
    pub ballot: Ballot,
    /// `None` asks only for a promise.
    pub view: Option<View>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Vote {
    /// With what the voter had accepted before.
    Granted(Option<(Ballot, View)>),
    /// It has promised this ballot.
    Refused(Ballot),
    /// It knows this later view.
    Outdated(View),
    /// It has lost its disks since it became a voter.
    Forgetful,
}

fn epoch_after(base: Option<&View>) -> u64 {
    base.map_or(0, |view| view.epoch) + 1
}

impl Votes {
    /// `known` is the latest view of the voter `own`.
    pub fn vote(&mut self, own: DatacenterId, incarnation: Incarnation, known: Option<&View>, motion: &Motion) -> Vote {
        let epoch = epoch_after(motion.base.as_ref());
        if let Some(known) = known.filter(|known| known.epoch >= epoch) {
            return Vote::Outdated(known.clone());
        }
        if motion.base.as_ref().is_some_and(|base| !base.knows(own, incarnation)) {
            return Vote::Forgetful;
        }
        if self.epoch < epoch {
            *self = Self { epoch, ..Self::default() };
        }
        // Two nodes of a datacenter may use the same ballot, so each is promised only once.
        let is_beaten = |it: &Ballot| *it > motion.ballot || (*it == motion.ballot && motion.view.is_none());
        if let Some(promised) = self.promised.filter(is_beaten) {
            return Vote::Refused(promised);
        }
        self.promised = Some(motion.ballot);
        if let Some(view) = &motion.view {
            self.accepted = Some((motion.ballot, view.clone()));
        }
        Vote::Granted(self.accepted.clone())
    }
}

/// One attempt to choose a view. Send `motion` to all `voters`, and `count` their votes.
#[derive(Debug, Clone)]
pub struct Election {
    motion: Motion,
    voters: BTreeSet<DatacenterId>,
    /// The voters that will never vote in this epoch.
    gone: BTreeSet<DatacenterId>,
    granted: BTreeSet<DatacenterId>,
    /// The view to propose, and the ballot under which a voter has accepted it.
    choice: (Option<Ballot>, View),
}

/// How an election goes on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Count {
    Open,
    /// Drop the votes that are still in transit, and send the new `motion`.
    Promised,
    /// Store this view. It need not be the proposed one.
    Chosen(View),
    /// Begin again, with a round above this one.
    Beaten(u64),
}

impl Election {
    /// `members` are the datacenters that are not forgotten.
    pub fn new(base: Option<View>, proposed: View, ballot: Ballot, members: &BTreeSet<DatacenterId>) -> Self {
        debug_assert_eq!(proposed.epoch, epoch_after(base.as_ref()));
        let voters = base.as_ref().map_or_else(|| members.clone(), |base| base.voters.keys().copied().collect());
        let (gone, motion) = (&voters - members, Motion { base, ballot, view: None });
        Self { motion, voters, gone, granted: BTreeSet::new(), choice: (None, proposed) }
    }

    pub fn motion(&self) -> &Motion {
        &self.motion
    }

    pub fn voters(&self) -> impl Iterator<Item = DatacenterId> + '_ {
        self.voters.difference(&self.gone).copied()
    }

    /// Whether the votes of these datacenters would be enough.
    pub fn is_quorum(&self, datacenters: &BTreeSet<DatacenterId>) -> bool {
        let count =
            self.voters.intersection(datacenters).count() + usize::from(Planted::MinorityChoosesView.is_enabled());
        let is_majority = self.motion.base.is_some() && 2 * count > self.voters.len();
        is_majority || self.voters().all(|voter| datacenters.contains(&voter))
    }

    pub fn count(&mut self, voter: DatacenterId, vote: Vote) -> Count {
        match vote {
            Vote::Outdated(view) => return Count::Chosen(view),
            Vote::Refused(promised) => return Count::Beaten(promised.round),
            Vote::Forgetful => drop(self.gone.insert(voter)),
            Vote::Granted(accepted) => {
                self.granted.insert(voter);
                if let Some((ballot, view)) = accepted.filter(|(ballot, _)| Some(*ballot) > self.choice.0) {
                    self.choice = (Some(ballot), view);
                }
            }
        }
        if !self.is_quorum(&self.granted) {
            return Count::Open;
        }
        self.granted.clear();
        self.motion.view.replace(self.choice.1.clone()).map_or(Count::Promised, Count::Chosen)
    }
}
