//! The simulated network. All machines have the same IP address, and a port number identifies a machine. Times are in
//! microseconds since the start of the simulation.
//!
//! Invariants: a connection delivers its bytes in order. Like TCP, it sends a lost segment again after a growing pause,
//! so it survives a cut. Datagrams may be lost, duplicated and reordered. Nothing depends on the exact length or the
//! content of a message, because TLS draws its keys from a generator that can't be seeded.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;
use meridian_env::Random;
use meridian_env::disk::SimulatedFileSystem;

use crate::HostId;

/// The first and the longest pause before a lost segment is sent again.
const RETRANSMIT_US: (u64, u64) = (200_000, 6_400_000);
/// A limited rate counts only whole blocks of this many bytes.
const RATE_BLOCK_BYTES: u64 = 4096;
/// Further datagrams are dropped while this many wait at a port.
const DATAGRAMS_WAITING_MAX: usize = 256;

/// One direction between two machines.
#[derive(Debug, Clone, Copy, Default)]
pub struct Link {
    /// The least delay. Each message takes up to a quarter longer, plus up to 0.3 ms.
    pub delay_us: u64,
    /// At 1000 or more, the link is cut.
    pub lost_per_mille: u64,
    pub corrupted_per_mille: u64,
    /// The time to send one byte. 8 is 1 Mbit/s.
    pub us_per_byte: u64,
    /// Connections to this port of the receiving machine are cut, in both directions.
    pub cut_port: Option<u16>,
}

impl Link {
    pub const CUT: Self =
        Self { delay_us: 0, lost_per_mille: 1000, corrupted_per_mille: 0, us_per_byte: 0, cut_port: None };
}

pub(crate) enum Segment {
    Open { port: u16 },
    Accepted,
    Data(Bytes),
    Close,
    Reset,
}

/// Identifies one end of a connection. The other end is `id ^ 1`, and the caller's end is even.
pub(crate) type EndId = u64;

#[derive(Default)]
pub(crate) struct End {
    pub host: HostId,
    /// The port to which the connection was made.
    port: u16,
    /// The segments on their way to this end, each with its earliest time of arrival.
    arriving: VecDeque<(u64, Segment)>,
    retransmit_us: u64,
    pub received: VecDeque<Bytes>,
    /// The bytes in `arriving` and `received`.
    pub unread_bytes: usize,
    pub is_accepted: bool,
    /// The other end sends nothing more.
    pub is_at_end: bool,
    pub is_reset: bool,
    is_dropped: bool,
    pub reader: Option<Waker>,
    pub writer: Option<Waker>,
}

/// An open port.
#[derive(Default)]
pub(crate) struct Port {
    pub connections: VecDeque<EndId>,
    /// Each with the port of its sender.
    pub datagrams: VecDeque<(Vec<u8>, u16)>,
    pub waiter: Option<Waker>,
}

enum Arrival {
    Segments(EndId),
    Datagram { from: u16, to: u16, bytes: Vec<u8> },
}

/// How a machine is attached to the network.
pub(crate) struct Interface {
    /// False while the machine is off or suspended.
    pub is_up: bool,
    /// A process has crashed when its disk has stopped. What it does until the scheduler notices must stay unseen.
    pub disk: Arc<SimulatedFileSystem>,
}

pub(crate) struct Network {
    /// The time of the machine that is running.
    pub now_us: u64,
    pub interfaces: Vec<Interface>,
    pub owners: BTreeMap<u16, HostId>,
    pub ports: BTreeMap<u16, Port>,
    pub ends: BTreeMap<EndId, End>,
    /// Each link, and the time until which it is busy sending.
    pub links: BTreeMap<(HostId, HostId), (Link, u64)>,
    /// The machines with a task that the network has woken.
    pub woken: Vec<HostId>,
    /// A hash of the time, the sender and the receiver of every message.
    pub trace: u64,
    /// The bytes of all connections to each port, in both directions.
    pub transferred: BTreeMap<u16, u64>,
    arrivals: BTreeMap<(u64, u64), Arrival>,
    counter: u64,
    random: Random,
}

impl Network {
    pub fn new(seed: u64) -> Self {
        let (interfaces, owners, ports, ends, links, woken, arrivals) = Default::default();
        let random = Random::new(seed);
        let transferred = BTreeMap::new();
        Self {
            now_us: 0,
            interfaces,
            owners,
            ports,
            ends,
            links,
            woken,
            trace: 0,
            transferred,
            arrivals,
            counter: 0,
            random,
        }
    }

    /// Begins a connection, and returns the caller's end. A port without an owner refuses it.
    pub fn open(&mut self, host: HostId, port: u16) -> EndId {
        self.counter += 1;
        let (id, owner) = (self.counter * 2, self.owners.get(&port).copied().unwrap_or(host));
        self.ends.insert(id, End { host, port, ..End::default() });
        self.ends.insert(id ^ 1, End { host: owner, port, is_dropped: true, ..End::default() });
        self.send(id, Segment::Open { port });
        id
    }

    pub fn has_crashed(&self, host: HostId) -> bool {
        !self.interfaces[host].disk.is_powered()
    }

    pub fn send(&mut self, from: EndId, mut segment: Segment) {
        let Some(sender) = self.ends.get(&from) else { return };
        let hosts = (sender.host, self.ends[&(from ^ 1)].host);
        let mut length = 0;
        if let Segment::Data(bytes) = &mut segment {
            length = bytes.len();
            *self.transferred.entry(sender.port).or_default() += length as u64;
            if self.random.chance(self.link(hosts).corrupted_per_mille) {
                *bytes = corrupted(bytes).into();
            }
        }
        let due_us = self.transmit(hosts, length);
        let end = self.ends.get_mut(&(from ^ 1)).expect("ends exist in pairs");
        end.unread_bytes += length;
        end.arriving.push_back((due_us, segment));
        if end.arriving.len() == 1 {
            self.schedule(due_us, Arrival::Segments(from ^ 1));
        }
    }

    pub fn send_datagram(&mut self, from: u16, to: u16, bytes: &[u8]) {
        let Some(hosts) = self.owners.get(&from).copied().zip(self.owners.get(&to).copied()) else { return };
        let link = self.link(hosts);
        for _ in 0..1 + u8::from(self.random.chance(link.lost_per_mille)) {
            if !self.has_crashed(hosts.0) && !self.is_lost(hosts) {
                let bytes =
                    if self.random.chance(link.corrupted_per_mille) { corrupted(bytes) } else { bytes.to_vec() };
                let due_us = self.transmit(hosts, 0) + self.random.below(link.lost_per_mille * 1000);
                self.schedule(due_us, Arrival::Datagram { from, to, bytes });
            }
        }
    }

    /// Drops an end. The other end learns that only if the machine is still up.
    pub fn close(&mut self, id: EndId) {
        let Some(end) = self.ends.get_mut(&id).filter(|end| !end.is_dropped) else { return };
        end.is_dropped = true;
        let (host, last) = (end.host, if end.received.is_empty() { Segment::Close } else { Segment::Reset });
        if self.ends[&(id ^ 1)].is_dropped {
            self.ends.remove(&id);
            self.ends.remove(&(id ^ 1));
        } else if self.interfaces[host].is_up {
            self.send(id, last);
        } else {
            self.ends.get_mut(&(id ^ 1)).expect("ends exist in pairs").arriving.clear();
        }
    }

    /// The ends that the process of `host` has open.
    pub fn ends_of(&self, host: HostId) -> Vec<EndId> {
        self.ends.iter().filter(|(_, end)| end.host == host && !end.is_dropped).map(|(id, _)| *id).collect()
    }

    /// Closes everything that the process of `host` has open.
    pub fn close_all(&mut self, host: HostId) {
        self.ports.retain(|port, _| self.owners[port] != host);
        self.ends_of(host).into_iter().for_each(|id| self.close(id));
    }

    /// Breaks all connections of `host` at both ends.
    pub fn reset_all(&mut self, host: HostId) {
        for id in self.ends_of(host) {
            self.receive(id, Segment::Reset);
            self.receive(id ^ 1, Segment::Reset);
        }
    }

    pub fn next_arrival_us(&self) -> Option<u64> {
        self.arrivals.first_key_value().map(|((due_us, _), _)| *due_us)
    }

    /// Delivers everything that is due at `now_us`.
    pub fn deliver(&mut self) {
        while let Some(entry) = self.arrivals.first_entry().filter(|entry| entry.key().0 <= self.now_us) {
            match entry.remove() {
                Arrival::Segments(id) => self.deliver_segments(id),
                Arrival::Datagram { from, to, bytes } => {
                    if let Some(port) = self.wake_port(to).filter(|port| port.datagrams.len() < DATAGRAMS_WAITING_MAX) {
                        port.datagrams.push_back((bytes, from));
                    }
                }
            }
        }
    }

    fn deliver_segments(&mut self, id: EndId) {
        while let Some(&(due_us, _)) = self.ends.get(&id).and_then(|end| end.arriving.front()) {
            if due_us > self.now_us {
                return self.schedule(due_us, Arrival::Segments(id));
            }
            let (caller, callee) = (&self.ends[&(id & !1)], &self.ends[&(id | 1)]);
            let is_cut = self.link((caller.host, callee.host)).cut_port == Some(callee.port);
            let is_lost = is_cut || self.is_lost((self.ends[&(id ^ 1)].host, self.ends[&id].host));
            let end = self.ends.get_mut(&id).expect("it was just found");
            if is_lost {
                end.retransmit_us = (end.retransmit_us * 2).clamp(RETRANSMIT_US.0, RETRANSMIT_US.1);
                let again_us = self.now_us + end.retransmit_us;
                return self.schedule(again_us, Arrival::Segments(id));
            }
            end.retransmit_us = 0;
            let (_, segment) = end.arriving.pop_front().expect("it was just found");
            self.receive(id, segment);
        }
    }

    fn receive(&mut self, id: EndId, segment: Segment) {
        if let Segment::Open { port } = segment {
            let Some(port) = self.wake_port(port) else { return self.send(id, Segment::Reset) };
            port.connections.push_back(id);
            self.send(id, Segment::Accepted);
        }
        let end = self.ends.get_mut(&id).expect("only existing ends receive");
        match segment {
            Segment::Open { .. } => end.is_dropped = false,
            Segment::Accepted => end.is_accepted = true,
            Segment::Data(_) if end.is_dropped => return self.send(id, Segment::Reset),
            Segment::Data(_) | Segment::Close if end.is_reset => {}
            Segment::Data(bytes) => end.received.push_back(bytes),
            Segment::Close => end.is_at_end = true,
            Segment::Reset => end.is_reset = true,
        }
        end.reader.take().into_iter().chain(end.writer.take()).for_each(Waker::wake);
        self.woken.push(end.host);
    }

    fn wake_port(&mut self, number: u16) -> Option<&mut Port> {
        let port = self.ports.get_mut(&number)?;
        port.waiter.take().into_iter().for_each(Waker::wake);
        self.woken.push(self.owners[&number]);
        Some(port)
    }

    fn link(&self, hosts: (HostId, HostId)) -> Link {
        self.links.get(&hosts).map(|(link, _)| *link).unwrap_or_default()
    }

    fn is_lost(&mut self, hosts: (HostId, HostId)) -> bool {
        !self.interfaces[hosts.1].is_up || self.random.chance(self.link(hosts).lost_per_mille)
    }

    /// Puts a message on a link, and returns its time of arrival.
    fn transmit(&mut self, hosts: (HostId, HostId), length: usize) -> u64 {
        self.trace = Random::mix(self.trace ^ (self.now_us << 16 | (hosts.0 << 8 | hosts.1) as u64));
        let (link, busy_until_us) = self.links.entry(hosts).or_default();
        let sending_us = length as u64 / RATE_BLOCK_BYTES * RATE_BLOCK_BYTES * link.us_per_byte;
        *busy_until_us = self.now_us.max(*busy_until_us) + sending_us;
        *busy_until_us + link.delay_us + self.random.between(50, 300 + link.delay_us / 4)
    }

    fn schedule(&mut self, due_us: u64, arrival: Arrival) {
        self.counter += 1;
        self.arrivals.insert((due_us, self.counter), arrival);
    }
}

fn corrupted(bytes: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    if let Some(last) = bytes.last_mut() {
        *last ^= 1;
    }
    bytes
}
