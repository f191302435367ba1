//! Sends messages over the simulated links, and passes each one to its handler on arrival.
//!
//! Invariant: a message is lost if, at its arrival time, the link is cut or the receiving datacenter is down.

use crate::Checked;
use crate::world::datacenter::Place;
use crate::world::network::Message;
use crate::world::{Event, World};

impl World {
    /// Sends a message between datacenters, unless the link loses it.
    pub fn send(&mut self, from: usize, to: usize, message: Message) {
        let fate = self.network.send(&mut self.rng, self.now_ms);
        self.tally.add("… messages reordered", u64::from(fate.reordered));
        match fate.arrivals_ms.len() {
            0 => self.tally.add("… messages lost", 1),
            1 => {}
            _ => self.tally.add("… messages doubled", 1),
        }
        for arrival_ms in fate.arrivals_ms {
            let message = Box::new(message.clone());
            self.schedule(arrival_ms - self.now_ms, Event::Deliver { from, to, message });
        }
    }

    /// Delivers a message, unless the link is cut or the datacenter is down.
    pub fn deliver(&mut self, from: usize, to: usize, message: Message) -> Checked {
        if self.network.is_cut(from, to) {
            self.tally.add("… messages cut off", 1);
            return Ok(());
        }
        if self.datacenters[to].is_down() {
            return Ok(());
        }
        match message {
            Message::Pull { group, cursor, call } => self.serve_pull(to, group, from, cursor, call),
            Message::PullReply { origin, group, call, response, wall, sent_ms } => {
                let place = Place { datacenter: to, group };
                self.take_pull_reply(place, (origin, from), call, response, (wall, sent_ms))
            }
            Message::Hello { group } => {
                self.send(to, from, Message::HelloReply { group });
                Ok(())
            }
            Message::HelloReply { group } => {
                self.take_hello_reply(Place { datacenter: to, group }, from);
                Ok(())
            }
            Message::Member(report) => {
                self.take_member_report(to, report);
                Ok(())
            }
            Message::WriteFreeze { call, bucket, attempt, raised } => {
                self.write_freeze(to, bucket, attempt, raised, raised.then_some((from, call)));
                Ok(())
            }
            Message::WriteFreezeReply { call, report } => {
                self.take_write_freeze_report(to, from, call, report);
                Ok(())
            }
            Message::GetWriteFreezeOutcome { bucket, attempt } => {
                self.send_write_freeze_outcome(to, from, bucket, attempt)
            }
            Message::WriteFreezeOutcome { bucket, attempt, outcome } => {
                self.take_write_freeze_outcome(to, bucket, attempt, outcome);
                Ok(())
            }
            Message::Volumes { call } => {
                self.serve_volumes(to, from, call);
                Ok(())
            }
            Message::VolumesReply { call, report, deletes } => {
                self.take_volumes(to, from, call, report);
                self.take_deletes(to, &deletes);
                Ok(())
            }
            Message::Range { volume, from: start, to: end, call } => {
                self.serve_range(to, from, volume, start..end, call);
                Ok(())
            }
            Message::RangeReply { volume, from: start, to: end, call, corrupt } => {
                self.take_range(to, from, volume, start..end, call, corrupt);
                Ok(())
            }
        }
    }
}
