//! A volume is sealed while its primary, which the seal does not reach, goes on appending. A secondary may have lost
//! its file. The sealed length must cover whatever both secondaries have acknowledged (seal-keeps-acknowledged).

use meridian_replicas::protocol::Session;
use meridian_replicas::protocol::sealing::{FenceResponse, Sealing};
use meridian_replicas::protocol::secondary::{Effect, Event, Secondary};
use meridian_types::{Epoch, NodeId};

use crate::{Checked, Tally, Violation};

const VOLUMES: u32 = 20;
const STEPS: u64 = 40;
const OPEN: Epoch = Epoch(1);
const SEALED: Epoch = Epoch(2);
const SESSION: Session = Session(1);

struct Replica {
    machine: Secondary,
    acknowledged: u64,
}

impl Replica {
    fn step(&mut self, event: Event) {
        let mut effects = Vec::new();
        self.machine.step(event, &mut effects);
        for effect in effects {
            match effect {
                Effect::Write { .. } => self.step(Event::Synced),
                Effect::Respond { outcome: Ok(length), .. } => self.acknowledged = length,
                Effect::Respond { .. } | Effect::Commit { .. } => {}
            }
        }
    }
}

pub fn run(seed: u64, tally: &mut Tally) -> Checked {
    let mut rng = crate::seeded(seed ^ STEPS);
    for _ in 0..VOLUMES {
        let mut replicas = [(); 2].map(|()| Replica { machine: Secondary::new(OPEN, 0, 0), acknowledged: 0 });
        replicas.iter_mut().for_each(|it| it.step(Event::Begin { request: 0, epoch: OPEN, session: SESSION }));
        let mut sealing = Sealing::new(SEALED, [0, 1, 2].map(NodeId), 0);
        for request in 1..STEPS {
            let node = rng.index(replicas.len());
            let (offset, replica) = (replicas[node].acknowledged, &mut replicas[node]);
            if rng.chance(900) {
                let to = offset + 1;
                replica.step(Event::Append { request, epoch: OPEN, session: SESSION, offset, to, committed: 0 });
                continue;
            }
            replica.step(Event::Fenced { epoch: SEALED });
            let response = match rng.chance(300) {
                true => FenceResponse::Incomplete { reason: "its disk was wiped".to_owned() },
                false => FenceResponse::Report { epoch: SEALED, length: offset, committed: 0 },
            };
            sealing.responded(NodeId(node as u32), response);
        }
        let Ok(decision) = sealing.decide() else { continue };
        tally.add("C2 a sealed length holds all that was committed (seal-keeps-acknowledged)", 1);
        if replicas.iter().all(|replica| replica.acknowledged > decision.length) {
            return Err(Violation::new("C2", format!("acknowledged bytes lie beyond {decision:?}")));
        }
    }
    Ok(())
}
