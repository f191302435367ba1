//! Views are chosen and writes are confirmed while calls are lost, late and repeated, and every datacenter may take any
//! other for silent (`standbys-have-decided-writes`). One datacenter may lose its disks.
//!
//! A datacenter's logs are a set of writes here. The heir of a reign keeps those that it has when the reign begins.

use std::collections::{BTreeMap, BTreeSet};

use meridian_env::Random;
use meridian_replicator::{Ballot, Confirmation, Count, Election, Motion, Outlook, Presence, View, Vote, Votes};
use meridian_types::{DatacenterId, Incarnation};

use crate::{Checked, Tally, Violation};

const STEPS: usize = 4000;

#[derive(Default)]
struct Site {
    incarnation: u32,
    view: Option<View>,
    votes: Votes,
    /// The last reign that has begun in its partition.
    reign: u64,
    writes: BTreeSet<usize>,
    /// With the number of the attempt.
    election: Option<(usize, Election)>,
    round: u64,
}

struct Write {
    site: DatacenterId,
    reign: u64,
    /// The view under which its site asks, and those that have not confirmed it.
    waiting: Option<(View, BTreeSet<DatacenterId>)>,
    is_acknowledged: bool,
}

#[derive(Clone)]
enum Message {
    Motion { from: DatacenterId, attempt: usize, motion: Motion },
    Vote { from: DatacenterId, attempt: usize, vote: Vote },
}

struct World {
    random: Random,
    sites: BTreeMap<DatacenterId, Site>,
    writes: Vec<Write>,
    in_transit: Vec<(DatacenterId, Message)>,
    attempts: usize,
    chosen: BTreeMap<u64, View>,
    /// For each reign that a standby has begun: what its heir had.
    kept: BTreeMap<u64, BTreeSet<usize>>,
    /// The last reign that began without a standby. Only a loss of disks leads to that.
    restarted: u64,
}

pub fn run(seed: u64, tally: &mut Tally) -> Checked {
    let mut random = crate::seeded(seed);
    let ids: Vec<_> = (1..=random.between(3, 5) as u8).map(|id| DatacenterId::new(id).expect("a valid id")).collect();
    let (sites, rebuilt_at) = (ids.iter().map(|id| (*id, Site::default())).collect(), random.index(2 * STEPS));
    let (writes, in_transit, chosen, kept) = Default::default();
    let mut world = World { random, sites, writes, in_transit, attempts: 0, chosen, kept, restarted: 0 };
    for step in 0..STEPS {
        let [own, other] = [(); 2].map(|()| ids[world.random.index(ids.len())]);
        match world.random.below(40) {
            _ if step == rebuilt_at => *world.site(own) = Site { incarnation: 1, ..Site::default() },
            0 | 1 => world.propose(own, other),
            2 => world.begin(own, tally),
            3 => world.decide(own),
            4 | 5 => world.replicate(own, other)?,
            6..16 => world.confirm(own, tally),
            _ => world.deliver()?,
        }
        world.check()?;
    }
    Ok(())
}

impl World {
    fn site(&mut self, id: DatacenterId) -> &mut Site {
        self.sites.get_mut(&id).expect("all ids have a site")
    }

    fn learn(&mut self, id: DatacenterId, view: View) -> Checked {
        let first = self.chosen.entry(view.epoch).or_insert_with(|| view.clone());
        if *first != view {
            return Err(Violation::new("C2", format!("both {first:?} and {view:?} were chosen")));
        }
        if view.in_step.is_empty() {
            self.restarted = self.restarted.max(view.reign.number);
        }
        let known = &mut self.site(id).view;
        *known = known.take().max(Some(view));
        Ok(())
    }

    fn propose(&mut self, own: DatacenterId, decider: DatacenterId) {
        let (random, site, is_calm) = (&mut self.random, &self.sites[&own], self.attempts.is_multiple_of(2));
        let presence = |(id, other): (&DatacenterId, &Site)| {
            let silent_ms = if *id != own && !is_calm && random.chance(400) { 60_000 } else { 0 };
            (*id, Presence { silent_ms, last: Some((Incarnation(other.incarnation), 0)), ..Presence::default() })
        };
        let (members, all) = (self.sites.iter().map(presence).collect(), self.sites.keys().copied().collect());
        // A site that knows a later view confirms nothing, but its keeper then loses the election anyway.
        let has_all = |id: &DatacenterId| match *id == own {
            true => self.sites.values().all(|other| other.writes.is_subset(&site.writes)),
            false => site.writes.is_subset(&self.sites[id].writes),
        };
        let (caught_up, copies) = (self.sites.keys().copied().filter(has_all).collect(), BTreeSet::clone(&all));
        let needed = [decider].into();
        let outlook = Outlook { own, decider, is_wanted: true, members, copies, needed, is_agreed: true, caught_up };
        self.attempts += 1;
        if let Some(proposed) = outlook.next_view(site.view.as_ref()) {
            let ballot = Ballot { round: site.round + 1, datacenter: own };
            self.site(own).election = Some((self.attempts, Election::new(site.view.clone(), proposed, ballot, &all)));
            self.send_motion(own);
        }
    }

    fn send_motion(&mut self, from: DatacenterId) {
        let Some((attempt, election)) = &self.sites[&from].election else { return };
        let message = Message::Motion { from, attempt: *attempt, motion: election.motion().clone() };
        self.in_transit.extend(election.voters().map(|voter| (voter, message.clone())));
    }

    fn deliver(&mut self) -> Checked {
        if self.in_transit.is_empty() {
            return Ok(());
        }
        let index = self.random.index(self.in_transit.len());
        let is_repeated = self.random.chance(50);
        let (to, message) =
            if is_repeated { self.in_transit[index].clone() } else { self.in_transit.swap_remove(index) };
        match message {
            _ if self.random.chance(100) => {}
            Message::Motion { from, attempt, motion } => {
                motion.base.clone().map_or(Ok(()), |base| self.learn(to, base))?;
                let Site { votes, incarnation, view, .. } = self.site(to);
                let vote = votes.vote(to, Incarnation(*incarnation), view.as_ref(), &motion);
                self.in_transit.push((from, Message::Vote { from: to, attempt, vote }));
            }
            Message::Vote { from, attempt, vote } => {
                self.attempts += 1;
                let (next, site) = (self.attempts, self.site(to));
                let Some((running, election)) = site.election.as_mut().filter(|it| it.0 == attempt) else {
                    return Ok(());
                };
                match election.count(from, vote) {
                    Count::Open => {}
                    Count::Promised => {
                        *running = next;
                        self.send_motion(to);
                    }
                    Count::Beaten(round) => (site.round, site.election) = (round, None),
                    Count::Chosen(view) => {
                        site.election = None;
                        self.learn(to, view)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn begin(&mut self, own: DatacenterId, tally: &mut Tally) {
        let site = self.site(own);
        let is_heir = |view: &&View| view.reign.heir == own && view.knows(own, Incarnation(site.incarnation));
        let Some(reign) = site.view.as_ref().filter(is_heir).map(|view| view.reign.number) else { return };
        if reign > site.reign {
            site.reign = reign;
            let writes = site.writes.clone();
            if !self.chosen[&reign].in_step.is_empty() {
                tally.add("… reigns begun by a standby", 1);
                self.kept.insert(reign, writes);
            }
        }
    }

    /// Any site may have borrowed the mandate.
    fn decide(&mut self, own: DatacenterId) {
        let (number, site) = (self.writes.len(), self.site(own));
        if let Some(reign) = site.view.as_ref().map(|view| view.reign.number).filter(|reign| *reign == site.reign) {
            site.writes.insert(number);
            self.writes.push(Write { site: own, reign, waiting: None, is_acknowledged: false });
        }
    }

    /// Late writes arrive too, although they are then reverted.
    fn replicate(&mut self, to: DatacenterId, from: DatacenterId) -> Checked {
        let Site { view, reign, writes, .. } = &self.sites[&from];
        let (view, reign, writes) = (view.clone(), *reign, writes.clone());
        if self.random.chance(700) {
            let site = self.site(to);
            site.reign = site.reign.max(reign);
            site.writes.extend(writes);
        }
        view.filter(|_| self.random.chance(300)).map_or(Ok(()), |view| self.learn(to, view))
    }

    /// One of the last writes asks `member`, or looks at the view of its site again.
    fn confirm(&mut self, member: DatacenterId, tally: &mut Tally) {
        let Some(number) = self.writes.len().checked_sub(1 + self.random.index(4)) else { return };
        let (write, asked) = (&mut self.writes[number], &self.sites[&member]);
        if write.waiting.is_none() || self.random.chance(20) {
            let view = self.sites[&write.site].view.clone().filter(|view| view.reign.number == write.reign);
            write.waiting = view.map(|view| (view.clone(), view.awaited().collect()));
        }
        let Some((view, missing)) = write.waiting.as_mut().filter(|_| !write.is_acknowledged) else { return };
        let (has_all, incarnation) = (asked.writes.contains(&number), Incarnation(asked.incarnation));
        if view.is_confirmed_by(member, &Confirmation { has_all, incarnation, view: asked.view.clone() }) {
            missing.remove(&member);
        }
        write.is_acknowledged = missing.is_empty();
        tally.add("C2 an heir has every acknowledged write", write.is_acknowledged.into());
    }

    fn check(&self) -> Checked {
        let recent = self.writes.iter().enumerate().rev().take(20);
        for (number, write) in recent.filter(|(_, write)| write.is_acknowledged && write.reign >= self.restarted) {
            if let Some((reign, _)) = self.kept.range(write.reign + 1..).find(|(_, kept)| !kept.contains(&number)) {
                let what = format!("{:?} has begun without a write of reign {}", self.chosen[reign], write.reign);
                return Err(Violation::new("C2", what));
            }
        }
        Ok(())
    }
}
