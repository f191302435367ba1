//! Simulates the state machines (the cores) of a volume's primary replica, of its secondary replicas, and of sealing,
//! which closes the volume for appends. The simulation injects crashes, network partitions, reordered messages and a
//! wiped disk. It checks two properties. First, a byte is never lost after it was acknowledged or read. Second, at the
//! end of a run the replicas are byte-identical.
//!
//! Each simulated byte is a unique number. At a crash, a disk keeps its synced bytes, and randomly keeps or loses the
//! write in progress. The replica's committed length may also decrease at a crash. Messages are delivered in any order,
//! even if their sender has crashed or restarted since. If a message is lost, its sender notices the loss some time
//! later. The simulator in `chaos/` runs the same cores with deliberate bugs, to show that such checks find the bugs.

use meridian_env::Random;
use meridian_types::{Epoch, NodeId};

use super::Session;
use super::primary::{self, Primary};
use super::sealing::{FenceResponse, Sealing};
use super::secondary::{self, Refused, Secondary};

const NODES: u32 = 3;
const STEPS_MAX: u32 = 600;

/// The contents of a replica's disk.
struct File {
    epoch: Epoch,
    fenced: bool,
    data: Vec<u64>,
    /// The committed length, as a real replica would record it in the volume's index file.
    committed: u64,
    sealed: bool,
}

enum Core {
    Down,
    Primary(Primary),
    Secondary(Secondary),
}

struct Node {
    core: Core,
    /// Incremented at each start and crash, so it is even while the node is down. A message is lost if it was sent to
    /// an earlier `life` of the node.
    life: u64,
    file: Option<File>,
    /// The write in progress: its offset and bytes.
    writing: Option<(u64, Vec<u64>)>,
    /// Batches that the core holds, by request.
    batches: std::collections::BTreeMap<u64, (u64, Vec<u64>)>,
    cut: bool,
}

#[derive(Clone)]
enum Message {
    Secondary { event: secondary::Event, bytes: Vec<u64>, attempt: u32 },
    Primary(primary::Event),
    Fence,
    End,
}

struct Envelope {
    to: u32,
    life: u64,
    message: Message,
}

struct World {
    random: Random,
    nodes: Vec<Node>,
    mail: Vec<Envelope>,
    /// For each request of the primary: the destination node, the `life` of the primary that sent it, and the attempt.
    requested: Vec<(u32, u64, u32)>,
    next_byte: u64,
    acknowledged: Vec<u64>,
    seen: Vec<u64>,
    reported: bool,
    sealing: Option<Sealing>,
    sealed: Option<u64>,
}

const PRIMARY: u32 = 0;
const FIRST: Epoch = Epoch(1);
const SEALED: Epoch = Epoch(2);

impl World {
    fn new(seed: u64) -> Self {
        let file = || File { epoch: FIRST, fenced: false, data: Vec::new(), committed: 0, sealed: false };
        let node = || Node {
            core: Core::Down,
            life: 0,
            file: Some(file()),
            writing: None,
            batches: Default::default(),
            cut: false,
        };
        let mut world = Self {
            random: Random::new(seed),
            nodes: (0..NODES).map(|_| node()).collect(),
            mail: Vec::new(),
            requested: Vec::new(),
            next_byte: 0,
            acknowledged: Vec::new(),
            seen: Vec::new(),
            reported: false,
            sealing: None,
            sealed: None,
        };
        (0..NODES).rev().for_each(|node| world.start(node)); // the primary last, because it calls the others
        world
    }

    fn chance(&mut self, of: u64) -> bool {
        self.random.below(of) == 0
    }

    fn start(&mut self, at: u32) {
        let node = &mut self.nodes[at as usize];
        node.life += 1;
        let Some(file) = &node.file else { return };
        if file.fenced || file.sealed {
            // A replica is fenced when a seal has begun, and then refuses appends. A fenced or sealed replica needs no
            // core, because calls are served from its file.
            return;
        }
        let (durable, committed) = (file.data.len() as u64, file.committed);
        if at == PRIMARY {
            node.core = Core::Primary(Primary::new((1..NODES).map(NodeId), durable, committed));
            self.primary(primary::Event::Start);
        } else {
            node.core = Core::Secondary(Secondary::new(file.epoch, durable, committed));
        }
    }

    fn crash(&mut self, at: u32) {
        let survives = self.chance(2);
        let keeps = self.random.below(3);
        let node = &mut self.nodes[at as usize];
        node.core = Core::Down;
        node.batches.clear();
        let writing = node.writing.take();
        if let Some(file) = &mut node.file {
            if let Some((offset, bytes)) = writing.filter(|_| survives) {
                assert_eq!(offset, file.data.len() as u64);
                file.data.extend(bytes);
            }
            if !file.sealed {
                file.committed = file.committed * keeps / 2;
            }
        }
        node.life += 1;
    }

    fn send(&mut self, to: u32, message: Message) {
        let life = self.nodes[to as usize].life;
        self.mail.push(Envelope { to, life, message });
    }

    fn call(&mut self, to: NodeId, attempt: u32, event: impl FnOnce(u64) -> secondary::Event, bytes: Vec<u64>) {
        let request = self.requested.len() as u64;
        self.requested.push((to.0, self.nodes[PRIMARY as usize].life, attempt));
        self.send(to.0, Message::Secondary { event: event(request), bytes, attempt });
    }

    /// Sends the primary the response to a request. The response is lost if the primary has crashed since it sent the
    /// request.
    fn notify_primary(&mut self, request: u64, event: primary::Event) {
        let life = self.requested[request as usize].1;
        self.mail.push(Envelope { to: PRIMARY, life, message: Message::Primary(event) });
    }

    fn primary(&mut self, event: primary::Event) {
        let life = self.nodes[PRIMARY as usize].life;
        let mut effects = Vec::new();
        match &mut self.nodes[PRIMARY as usize].core {
            Core::Primary(core) => core.step(event, &mut effects),
            _ => return,
        }
        for effect in effects {
            match effect {
                primary::Effect::Begin { node, attempt } => {
                    let session = Session(life);
                    let begin = |request| secondary::Event::Begin { request, epoch: FIRST, session };
                    self.call(node, attempt, begin, Vec::new());
                }
                primary::Effect::Send { node, attempt, to, committed } => {
                    let (offset, bytes) = self.nodes[PRIMARY as usize].batches[&to].clone();
                    let (session, epoch) = (Session(life), FIRST);
                    let append = |request| secondary::Event::Append { request, epoch, session, offset, to, committed };
                    self.call(node, attempt, append, bytes);
                }
                primary::Effect::Write { to } => {
                    let node = &mut self.nodes[PRIMARY as usize];
                    assert!(node.writing.is_none());
                    node.writing = Some(node.batches[&to].clone());
                }
                primary::Effect::Commit { to } => {
                    let file = self.nodes[PRIMARY as usize].file.as_mut().expect("a primary has its file");
                    assert!(!file.fenced, "a fenced primary acknowledged an append");
                    file.committed = to;
                    self.acknowledged = file.data[..to as usize].to_vec();
                }
                primary::Effect::Notify { node, committed } => {
                    let (session, epoch) = (Session(life), FIRST);
                    self.call(
                        node,
                        0,
                        |request| secondary::Event::Notify { request, epoch, session, committed },
                        vec![],
                    );
                }
                primary::Effect::Fail { .. } => self.reported = true,
            }
        }
    }

    fn secondary(&mut self, at: u32, event: secondary::Event) {
        let mut effects = Vec::new();
        match &mut self.nodes[at as usize].core {
            Core::Secondary(core) => core.step(event, &mut effects),
            _ => return,
        }
        for effect in effects {
            match effect {
                secondary::Effect::Write { request } => {
                    let node = &mut self.nodes[at as usize];
                    assert!(node.writing.is_none());
                    node.writing = Some(node.batches[&request].clone());
                }
                secondary::Effect::Respond { request, outcome } => self.responded(at, request, outcome),
                secondary::Effect::Commit { to } => {
                    let file = self.nodes[at as usize].file.as_mut().expect("a core has its file");
                    assert!(to as usize <= file.data.len());
                    file.committed = to;
                }
            }
        }
    }

    fn responded(&mut self, at: u32, request: u64, outcome: Result<u64, Refused>) {
        let (_, _, attempt) = self.requested[request as usize];
        let node = NodeId(at);
        let began = self.nodes[at as usize].batches.remove(&request).is_none();
        if attempt == 0 {
            // Attempt 0 marks a `Notify`, whose response the primary ignores.
            return;
        }
        let event = match outcome {
            Ok(end) if began => primary::Event::Begun { node, attempt, end },
            Ok(end) => primary::Event::Acknowledged { node, end },
            Err(Refused::UnknownSession) => primary::Event::SessionLost { node, attempt },
            Err(refused) => primary::Event::LinkFailed { node, reason: refused.to_string() },
        };
        self.notify_primary(request, event);
    }

    fn deliver(&mut self) {
        if self.mail.is_empty() {
            return;
        }
        let pick = self.random.below(self.mail.len() as u64) as usize;
        let Envelope { to, life, message } = self.mail.swap_remove(pick);
        let node = &self.nodes[to as usize];
        let lost = node.life != life || node.cut || matches!(node.core, Core::Down) && node.file.is_none();
        let down = node.life.is_multiple_of(2); // a crashed node does not respond
        match message {
            Message::Primary(event) => {
                if !lost && !down {
                    self.primary(event);
                } else if node.life == life && !down {
                    // The primary is running but disconnected. The response is lost, and the primary's call times out.
                    let reason = "no response in time".to_owned();
                    self.primary(primary::Event::LinkFailed { node: NodeId(1), reason });
                }
            }
            Message::Secondary { event, bytes, attempt } => {
                let request = match event {
                    secondary::Event::Begin { request, .. }
                    | secondary::Event::Append { request, .. }
                    | secondary::Event::Notify { request, .. } => request,
                    _ => unreachable!("no other event is sent to a secondary"),
                };
                if lost || down || matches!(node.core, Core::Down) {
                    if attempt > 0 {
                        let reason = "unreachable".to_owned();
                        self.notify_primary(request, primary::Event::LinkFailed { node: NodeId(to), reason });
                    }
                    return;
                }
                if let secondary::Event::Append { offset, .. } = event {
                    self.nodes[to as usize].batches.insert(request, (offset, bytes));
                }
                self.secondary(to, event);
            }
            Message::Fence if node.cut || down => {
                let response = FenceResponse::Unreachable { reason: "cut".to_owned() };
                self.fenced(to, response);
            }
            Message::Fence => self.fence(to),
            Message::End if node.cut || down => {}
            Message::End => self.end(to),
        }
    }

    /// Finishes the write in progress and then records the new epoch, as the production code does. Reports the
    /// replica's length to the `Sealing` state machine.
    fn fence(&mut self, at: u32) {
        while self.nodes[at as usize].writing.is_some() {
            self.finish_write(at); // may start the next held batch
        }
        let Some(file) = &mut self.nodes[at as usize].file else {
            return self.fenced(at, FenceResponse::Incomplete { reason: "it has no file".to_owned() });
        };
        (file.epoch, file.fenced) = (SEALED, true);
        let response =
            FenceResponse::Report { epoch: SEALED, length: file.data.len() as u64, committed: file.committed };
        if at == PRIMARY {
            self.primary(primary::Event::Fenced);
        } else {
            self.secondary(at, secondary::Event::Fenced { epoch: SEALED });
        }
        self.fenced(at, response);
    }

    fn fenced(&mut self, at: u32, response: FenceResponse) {
        if let Some(sealing) = &mut self.sealing {
            sealing.responded(NodeId(at), response);
        }
    }

    fn end(&mut self, at: u32) {
        let length = self.sealed.expect("`End` is sent only after the length is decided") as usize;
        if self.nodes[at as usize].file.as_ref().is_some_and(|file| !file.fenced) {
            self.fence(at);
        }
        if let Some(file) = self.nodes[at as usize].file.as_mut().filter(|file| file.data.len() >= length) {
            assert!(file.committed as usize <= length, "the seal would truncate committed bytes");
            file.data.truncate(length);
            (file.committed, file.sealed) = (length as u64, true);
        }
    }

    fn finish_write(&mut self, at: u32) {
        let node = &mut self.nodes[at as usize];
        let Some((offset, bytes)) = node.writing.take() else { return };
        let file = node.file.as_mut().expect("a write has its file");
        assert_eq!(offset, file.data.len() as u64, "a batch was not written at the end of the file");
        file.data.extend(bytes);
        let end = file.data.len() as u64;
        if at == PRIMARY {
            self.primary(primary::Event::Synced { end });
        } else {
            self.secondary(at, secondary::Event::Synced);
        }
    }

    fn write(&mut self) {
        let has_room = match &self.nodes[PRIMARY as usize].core {
            Core::Primary(core) => core.has_room(),
            _ => false,
        };
        let node = &mut self.nodes[PRIMARY as usize];
        if !has_room || node.writing.is_some() {
            return;
        }
        let offset = node.file.as_ref().expect("a primary has its file").data.len() as u64;
        let bytes: Vec<u64> = (0..1 + self.random.below(3)).map(|byte| self.next_byte + byte).collect();
        self.next_byte += bytes.len() as u64;
        let end = offset + bytes.len() as u64;
        node.batches.insert(end, (offset, bytes));
        self.primary(primary::Event::Placed { end });
    }

    fn read(&mut self) {
        let at = self.random.below(u64::from(NODES)) as usize;
        if let Some(file) = &self.nodes[at].file {
            let visible = &file.data[..file.committed as usize];
            let common = visible.len().min(self.seen.len());
            assert_eq!(visible[..common], self.seen[..common], "two readers see different bytes");
            if visible.len() > self.seen.len() {
                self.seen = visible.to_vec();
            }
        }
    }

    fn seal(&mut self) {
        if self.sealed.is_some() {
            (0..NODES).for_each(|node| self.send(node, Message::End));
            return;
        }
        match &self.sealing {
            None => {
                self.sealing = Some(Sealing::new(SEALED, (0..NODES).map(NodeId), 0));
                (0..NODES).for_each(|node| self.send(node, Message::Fence));
            }
            // Decide from the responses so far. If no complete replica has responded, the seal is retried.
            Some(sealing) => match sealing.decide() {
                Ok(decision) => self.sealed = Some(decision.length),
                Err(_) => self.sealing = None,
            },
        }
    }

    fn run(mut self) {
        let steps = self.random.below(u64::from(STEPS_MAX));
        let mut wiped = false;
        for _ in 0..steps {
            match self.random.below(60) {
                0..=14 => self.write(),
                15..=34 => self.deliver(),
                35..=44 => {
                    let at = self.random.below(u64::from(NODES)) as u32;
                    self.finish_write(at);
                }
                45..=48 => self.read(),
                49 => self.primary(primary::Event::NotifyDue),
                50 | 51 if self.chance(4) => {
                    let at = self.random.below(u64::from(NODES)) as u32;
                    if !self.nodes[at as usize].life.is_multiple_of(2) {
                        self.crash(at);
                        // Never wipe a disk during a seal. If the other replicas were unreachable, the seal may have
                        // chosen its length from this replica alone. That length can include bytes that no other node
                        // has. To survive both unreachable replicas and a wiped disk, a volume would need one more
                        // replica.
                        if !wiped && self.sealing.is_none() && self.chance(3) {
                            wiped = true;
                            self.nodes[at as usize].file = None;
                        }
                    }
                }
                52 | 53 => {
                    let at = self.random.below(u64::from(NODES)) as u32;
                    if self.nodes[at as usize].life.is_multiple_of(2) {
                        self.start(at);
                    }
                }
                54 if self.chance(4) => {
                    let at = self.random.below(u64::from(NODES)) as usize;
                    self.nodes[at].cut = !self.nodes[at].cut;
                }
                55..=57 if self.reported => self.seal(),
                // A seal can also be requested by an operator, or because the primary is silent.
                58 if self.chance(30) => self.reported = true,
                _ => {}
            }
        }
        self.heal_and_check();
    }

    fn heal_and_check(mut self) {
        for at in 0..NODES {
            self.nodes[at as usize].cut = false;
            if self.nodes[at as usize].life.is_multiple_of(2) {
                self.start(at);
            }
        }
        for _ in 0..100 {
            while !self.mail.is_empty() {
                self.deliver();
            }
            (0..NODES).for_each(|node| self.finish_write(node));
            self.seal();
        }
        let length = self.sealed.expect("a healed volume is sealed") as usize;
        self.read();
        let files: Vec<&File> = self.nodes.iter().filter_map(|node| node.file.as_ref()).collect();
        let ended: Vec<&&File> = files.iter().filter(|file| file.sealed).collect();
        assert!(!ended.is_empty(), "no replica has the sealed bytes");
        for file in &ended {
            assert_eq!(file.data, ended[0].data, "sealed replicas differ");
            assert_eq!(file.data.len(), length);
        }
        for file in &files {
            let common = file.data.len().min(length);
            assert_eq!(file.data[..common], ended[0].data[..common], "a short replica is not a prefix of the rest");
        }
        let acknowledged = &self.acknowledged;
        assert!(ended[0].data.starts_with(acknowledged), "acknowledged bytes are lost");
        assert!(ended[0].data.starts_with(&self.seen), "bytes that were read are lost");
    }
}

/// Runs a seed and returns an error if a check failed.
fn holds(seed: u64) -> Result<(), String> {
    let outcome = std::panic::catch_unwind(|| World::new(seed).run());
    outcome.map_err(|panic| match panic.downcast::<String>() {
        Ok(said) => *said,
        Err(panic) => panic.downcast::<&str>().map_or("?".to_owned(), |said| (*said).to_owned()),
    })
}

#[test]
fn acknowledged_and_visible_data_is_never_lost() {
    for seed in 0..4000 {
        if let Err(said) = holds(seed) {
            panic!("seed {seed}: {said}");
        }
    }
}

#[test]
fn simulated_runs_include_acknowledgements_and_replica_losses() {
    let mut acknowledged = 0;
    for seed in 0..200 {
        let mut world = World::new(seed);
        for _ in 0..300 {
            match world.random.below(4) {
                0 => world.write(),
                1 => (0..NODES).for_each(|node| world.finish_write(node)),
                _ => world.deliver(),
            }
        }
        acknowledged += usize::from(world.acknowledged.len() > 10);
        world.crash(1);
        world.nodes[1].file = None;
        world.start(1);
        world.heal_and_check();
    }
    assert_eq!(acknowledged, 200);
}
