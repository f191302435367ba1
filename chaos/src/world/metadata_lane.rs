//! The metadata lane replicates logs between datacenters. It pulls logs, serves them, and performs the I/O that the
//! production `Stream` state machines request. This is the simulation's counterpart of the lane in `node/replication`.
//! The simulation has three datacenters. If the origin of a log (the datacenter that writes it) does not respond, the
//! lane pulls that log from the third datacenter, which acts as a relay (`any-member-relays`). With each such pull, the
//! lane also sends `Message::Hello` to the origin, and relaying ends when the origin responds. Without that message,
//! two datacenters could pull the log from each other forever, and neither would notice that the origin is back.
//!
//! The lane also passes late and duplicated responses to the streams. Production code need not do this, but the streams
//! must tolerate it. Invariant: each pull of a stream ends with a response or a timeout.

use meridian_index::queries;
use meridian_replicator::{
    Batch, Cursor, Effect, Event as StreamEvent, LogHead, PullDecision, PullRefusal, RelayCandidate, Route,
    StreamState, decide_pull_planted, relayed_head,
};
use meridian_types::limits::{LOG_BATCH_ENTRIES_MAX, LOG_BATCH_SIZE_MAX};
use meridian_types::{DatacenterId, Timestamp};

use crate::group::ParkedPull;
use crate::planted::ShellMistake;
use crate::world::datacenter::{Lane, Place, id_of};
use crate::world::network::{Message, PullOutcome};
use crate::world::{Event, World};
use crate::{Checked, DATACENTERS, unreadable};

/// How long a source waits for new entries before it sends an empty response to a pull.
const LONG_POLL_MS: u64 = 2_000;
/// Timeout of a pull.
const PULL_DEADLINE_MS: u64 = 3_000;
/// A response contains a reading of the sender's clock. The reading is ignored if the response was in transit for
/// longer than this.
const CLOCK_READING_MS_MAX: u64 = 150;
/// Probability, per thousand, that a source sends fewer entries than it could.
const SHORT_BATCH_PER_MILLE: u64 = 300;

impl World {
    fn lane(&mut self, place: Place, source: usize) -> &mut Lane {
        &mut self.datacenters[place.datacenter].sources[source].lanes[place.group]
    }

    pub fn step_stream(&mut self, place: Place, source: usize, event: StreamEvent) -> Checked {
        let (mut effects, now_ms) = (Vec::new(), self.now_ms);
        self.lane(place, source).stream.step(now_ms, event, &mut effects);
        for effect in effects {
            match effect {
                Effect::Pull { cursor } => self.pull(place, source, cursor),
                Effect::Propose { number, batch } => self.propose_remote(place, source, number, batch)?,
                Effect::Retry { after_ms } => self.schedule(after_ms, Event::StreamTick { place, source }),
                Effect::Report(state) => self.note(17, u64::from(matches!(state, StreamState::Held { .. }))),
            }
        }
        Ok(())
    }

    fn pull(&mut self, place: Place, source: usize, cursor: Cursor) {
        let call = self.name();
        self.schedule(PULL_DEADLINE_MS, Event::PullTimedOut { place, source, call });
        let relay = self.relay_of(place, source, &cursor);
        let lane = self.lane(place, source);
        (lane.call, lane.relay) = (Some(call), relay);
        if relay.is_some() {
            self.tally.add("… pulls from a relay", 1);
            self.send(place.datacenter, source, Message::Hello { group: place.group });
        }
        let pull_from = relay.unwrap_or(source);
        self.send(place.datacenter, pull_from, Message::Pull { group: place.group, cursor, call });
    }

    /// Returns the third datacenter if it should relay the log of `source`, or `None` to pull from `source` directly.
    fn relay_of(&mut self, place: Place, source: usize, cursor: &Cursor) -> Option<usize> {
        if !self.lane(place, source).choice.is_silent() {
            return None;
        }
        let relay = DATACENTERS - place.datacenter - source;
        // Do not relay if any datacenter is joining, or was restored from an older copy of its disks. A joining
        // datacenter has not copied the members' data yet. A restored datacenter has an older state of its own log,
        // which no longer matches the copies of that log in the other datacenters.
        let is_member = |datacenter: usize| {
            let subject = &self.datacenters[datacenter];
            !subject.members.is_empty() && subject.joined_at.is_none() && !subject.restored
        };
        if !(0..DATACENTERS).all(is_member) {
            return None;
        }
        let candidate =
            RelayCandidate { datacenter: id_of(relay), applied_through: cursor.applied_through, responds: true };
        let now_ms = self.now_ms;
        let route = self.lane(place, source).choice.route(now_ms, &[candidate]);
        (route == Route::Through(id_of(relay))).then_some(relay)
    }

    /// Records that the origin has responded to `Message::Hello`, so that the next pull goes to the origin.
    pub fn take_hello_reply(&mut self, place: Place, source: usize) {
        self.lane(place, source).choice.origin_responded();
    }

    pub fn pull_timed_out(&mut self, place: Place, source: usize, call: u64) -> Checked {
        if self.lane(place, source).call != Some(call) {
            return Ok(());
        }
        let now_ms = self.now_ms;
        let lane = self.lane(place, source);
        lane.call = None;
        match lane.relay {
            Some(relay) => lane.choice.relay_failed(now_ms, id_of(relay)),
            None => lane.choice.origin_silent(),
        }
        self.step_stream(place, source, StreamEvent::PullFailed { reason: "its deadline passed".to_owned() })
    }

    /// A pull has arrived at its source.
    pub fn serve_pull(&mut self, source: usize, group: usize, from: usize, cursor: Cursor, call: u64) -> Checked {
        let place = Place { datacenter: source, group };
        let origin = cursor.position.origin;
        if self.group(place).leader.is_none() {
            self.reply(place, from, (origin, call), PullOutcome::NotServing);
            return Ok(());
        }
        match self.look(place, &cursor)? {
            Some(response) => self.reply(place, from, (origin, call), response),
            None => {
                let id = self.name();
                self.group(place).parked.push(ParkedPull { from, cursor, call, id });
                self.schedule(LONG_POLL_MS, Event::LongPollEnded { place, id });
            }
        }
        Ok(())
    }

    /// Computes a source's response to a pull from `cursor`. Returns `None` if there is nothing new.
    fn look(&mut self, place: Place, cursor: &Cursor) -> Checked<Option<PullOutcome>> {
        let entries_max =
            if self.rng.chance(SHORT_BATCH_PER_MILLE) { 1 + self.rng.index(3) } else { LOG_BATCH_ENTRIES_MAX };
        let (origin, position) = (cursor.position.origin, cursor.position);
        let mut head = self.head_of(place, origin)?;
        if origin == self.datacenters[place.datacenter].id
            && self.has_bug(ShellMistake::UncommittedClosedTold)
            && let Some(leader) = self.group(place).leader
        {
            head.closed = head.closed.max(self.datacenters[place.datacenter].nodes[leader].guard.last());
        }
        if head.position == position && head.closed <= cursor.applied_through {
            return Ok(None);
        }
        let kv = &self.datacenters[place.datacenter].groups[place.group].kv;
        let oldest = queries::oldest_kept(kv, origin).map_err(unreadable)?;
        let hash = queries::entry_hash_at(kv, origin, position.incarnation, position.sequence).map_err(unreadable)?;
        let entries = match decide_pull_planted(self.plant(), &head, oldest, &position, hash) {
            PullDecision::Serve { from } => {
                let incarnation = position.incarnation;
                queries::log_entries(kv, origin, incarnation, from, entries_max, LOG_BATCH_SIZE_MAX)
                    .map_err(unreadable)?
            }
            PullDecision::UpToDate if head.closed > cursor.applied_through => Vec::new(),
            PullDecision::UpToDate => return Ok(None),
            // A relay has only a copy of the log, so it must not refuse a cursor. Only the origin may do that.
            _ if origin != self.datacenters[place.datacenter].id => return Ok(Some(PullOutcome::NotServing)),
            PullDecision::NeedsFullSync => return Ok(Some(PullOutcome::NeedsFullSync)),
            PullDecision::Refuse(refusal) => return Ok(Some(PullOutcome::Refused(self.refusal(place, &refusal)))),
        };
        let batch = Batch::new(self.datacenters[place.datacenter].id, position, entries, &head)
            .map_err(|error| crate::Violation::new("C3", format!("a log entry does not decode: {error}")))?;
        Ok(Some(PullOutcome::News(batch)))
    }

    fn refusal(&mut self, place: Place, refusal: &PullRefusal) -> String {
        let restored = self.datacenters[place.datacenter].restored;
        self.tally.add("… pulls refused after a restore", u64::from(restored));
        refusal.to_string()
    }

    pub fn head(&self, place: Place) -> Checked<LogHead> {
        let datacenter = &self.datacenters[place.datacenter];
        queries::log_head(&datacenter.groups[place.group].kv, datacenter.id).map_err(unreadable)
    }

    /// The position up to which this datacenter may serve the log of `origin`. A relay may serve the log only as far as
    /// it has applied the log.
    fn head_of(&self, place: Place, origin: DatacenterId) -> Checked<LogHead> {
        let own = self.head(place)?;
        if own.position.origin == origin {
            return Ok(own);
        }
        let kv = &self.datacenters[place.datacenter].groups[place.group].kv;
        Ok(relayed_head(self.plant(), &queries::cursor(kv, origin).map_err(unreadable)?, own.closed))
    }

    fn reply(&mut self, place: Place, to: usize, (origin, call): (DatacenterId, u64), response: PullOutcome) {
        let (now_ms, datacenter) = (self.now_ms, &self.datacenters[place.datacenter]);
        let node = datacenter.groups[place.group].leader.unwrap_or(0);
        let wall = datacenter.nodes[node].wall(now_ms);
        let origin = usize::from(origin.get()) - 1;
        let message = Message::PullReply { origin, group: place.group, call, response, wall, sent_ms: now_ms };
        self.send(place.datacenter, to, message);
    }

    /// After a commit, responds to each waiting pull for which there are now new entries.
    pub fn reply_to_parked_pulls(&mut self, place: Place) -> Checked {
        for parked in std::mem::take(&mut self.group(place).parked) {
            match self.look(place, &parked.cursor)? {
                Some(response) => {
                    self.reply(place, parked.from, (parked.cursor.position.origin, parked.call), response);
                }
                None => self.group(place).parked.push(parked),
            }
        }
        Ok(())
    }

    pub fn long_poll_ended(&mut self, place: Place, id: u64) {
        let parked = &mut self.group(place).parked;
        if let Some(found) = parked.iter().position(|parked| parked.id == id) {
            let ParkedPull { from, cursor, call, .. } = parked.remove(found);
            self.reply(place, from, (cursor.position.origin, call), PullOutcome::NoNews);
        }
    }

    /// Processes a response about the log of `source`, sent by `sender`. `reading` contains the sender's wall clock and
    /// the virtual time at which that clock was read.
    pub fn take_pull_reply(
        &mut self,
        place: Place,
        (source, sender): (usize, usize),
        call: u64,
        response: PullOutcome,
        reading: (Timestamp, u64),
    ) -> Checked {
        let now_ms = self.now_ms;
        let datacenter = &mut self.datacenters[place.datacenter];
        if datacenter.groups[place.group].leader.is_none() {
            return Ok(());
        }
        if now_ms - reading.1 <= CLOCK_READING_MS_MAX {
            for node in datacenter.nodes.iter_mut().filter(|node| node.alive) {
                node.received_clock(sender, reading.0, now_ms);
            }
        }
        let lane = self.lane(place, source);
        if lane.call != Some(call) {
            let PullOutcome::News(batch) = response else { return Ok(()) };
            self.tally.add("… late responses received by a stream", 1);
            return self.step_stream(place, source, StreamEvent::Pulled(batch));
        }
        lane.call = None;
        if sender == source {
            lane.choice.origin_responded();
        }
        let event = match response {
            PullOutcome::News(batch) => StreamEvent::Pulled(batch),
            PullOutcome::NotServing => StreamEvent::PullFailed { reason: "no leader there".to_owned() },
            PullOutcome::Refused(reason) => StreamEvent::Refused { reason },
            PullOutcome::NeedsFullSync => StreamEvent::NeedsFullSync,
            PullOutcome::NoNews => {
                let cursor = self.lane(place, source).stream.pulling().copied();
                if let Some(cursor) = cursor {
                    self.pull(place, source, cursor); // the stream treats this as the same pull
                }
                return Ok(());
            }
        };
        self.step_stream(place, source, event)
    }
}
