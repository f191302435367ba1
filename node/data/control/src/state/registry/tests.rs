//! Tests of the incremental update of `Registry`, a node's in-memory copy of the control group's rows. The tests of the
//! state machine apply every command through the helper `Follower`, which checks the update after each command.

use meridian_index::Machine;
use meridian_index::MachineError;
use meridian_index::kv::{MemoryKv, Overlay};

use super::*;
use crate::state::changes::NotingMachine;
use crate::{Command, ControlMachine, Response};

/// Applies commands, and compares the incrementally updated registry with a full read of all rows.
pub(crate) struct Follower {
    machine: NotingMachine,
    changes: Arc<Changes>,
    registry: Arc<Registry>,
}

impl Follower {
    pub(crate) fn new(machine: ControlMachine) -> Self {
        let changes = Arc::new(Changes::default());
        Self { machine: NotingMachine::new(machine, Arc::clone(&changes)), changes, registry: Arc::default() }
    }

    /// Applies a command. A refused command must write nothing.
    pub(crate) fn apply(&mut self, kv: &mut MemoryKv, command: &Command) -> Result<Response, MachineError> {
        let mut view = Overlay::new(kv);
        let response = self.machine.apply(&mut view, &command.encode())?;
        let (writes, response) = (view.into_writes(), Response::decode(&response).unwrap());
        assert!(writes.is_empty() || !matches!(response, Response::Refused(_)), "a refused command wrote rows");
        kv.apply(writes);
        let (before, mut cursor) = (Registry::clone(&self.registry), RegistryCursor::default());
        assert_eq!(before.changed(&mut cursor), None);
        refresh(&mut self.registry, &self.changes, kv).unwrap();
        assert_eq!(*self.registry, Registry::load(kv).unwrap(), "{command:?} changes untracked rows");
        if let Some(changed) = self.registry.changed(&mut cursor) {
            let others = |registry: &Registry| {
                let is_other = |volume: &VolumeId| !changed.contains(volume);
                let mut rest = registry.clone();
                rest.volumes.retain(|record| is_other(&record.id));
                rest.mirrors.retain(|volume, _| is_other(volume));
                rest.layouts.retain(|volume, _| is_other(volume));
                rest.dropped_ranges.retain(|volume, _| is_other(volume));
                (rest.volumes, rest.mirrors, rest.layouts, rest.dropped_ranges)
            };
            assert_eq!(others(&before), others(&self.registry), "readers miss a change of {command:?}");
        }
        Ok(response)
    }
}

#[test]
fn the_registry_is_fully_reloaded_after_the_state_was_replaced() {
    let machine = ControlMachine::new(DatacenterId::new(3).unwrap());
    let (mut follower, mut other) = (Follower::new(machine), Follower::new(machine));
    let (mut kv, mut ahead) = (MemoryKv::new(), MemoryKv::new());
    let close = |at| Command::CloseRegistry { at: Timestamp::from_raw(at) };
    follower.apply(&mut kv, &close(1)).unwrap();
    for at in 1..5 {
        other.apply(&mut ahead, &close(at)).unwrap();
    }
    follower.apply(&mut ahead, &close(9)).unwrap();
    assert_eq!(follower.registry.state.registry_version, 5);
}
