//! Presents the states of a group as one ordered sequence of rows, for copies. The key of a row begins with the
//! position of its state in the group, as a big-endian `u16`.

use meridian_index::kv::{KvError, Step, Visit};
use meridian_store::{Batch, GroupId, GroupView, Installation, Store, StoreError};

/// The position of the state, and the key within it.
pub(crate) fn parse_key(key: &[u8]) -> (usize, &[u8]) {
    match key {
        [high, low, row @ ..] => (usize::from(u16::from_be_bytes([*high, *low])), row),
        [high] => (usize::from(*high) << 8, &[]),
        [] => (0, &[]),
    }
}

/// Visits the rows of `count` states from `start` on. `scan` does so for one state.
fn scan_each<E>(
    count: usize,
    start: &[u8],
    visit: &mut Visit<'_>,
    mut scan: impl FnMut(usize, &[u8], &mut Visit<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let (mut next, mut key) = (Some(start.to_vec()), Vec::new());
    while let Some(from) = next.take() {
        let (position, row) = parse_key(&from);
        if position >= count {
            break;
        }
        let [prefix, following] = [position, position + 1].map(|position| (position as u16).to_be_bytes());
        next = Some(following.to_vec());
        scan(position, row, &mut |row, value| {
            key.clear();
            key.extend(prefix.iter().chain(row));
            match visit(&key, value) {
                Step::Seek(target) if target[..] >= following[..] => next = Some(target),
                Step::Seek(target) if target > key => return Step::Seek(parse_key(&target).1.to_vec()),
                Step::Seek(_) | Step::Next => return Step::Next,
                Step::Stop => next = None,
            }
            Step::Stop
        })?;
    }
    Ok(())
}

/// The states of a group as of one moment.
#[derive(Clone)]
pub(crate) struct StatesView(Vec<GroupView>);

impl StatesView {
    pub(crate) fn new(store: &Store, group: GroupId, states: u32) -> Self {
        Self(store.views(group.states(states)))
    }

    /// The view that can read the group's rows in the log column.
    pub(crate) fn first(&self) -> &GroupView {
        &self.0[0]
    }

    pub(crate) fn scan_from(&self, start: &[u8], visit: &mut Visit<'_>) -> Result<(), KvError> {
        scan_each(self.0.len(), start, visit, |position, row, visit| self.0[position].scan_from(row, visit))
    }
}

/// The new rows of a group's states. Rows of further states are ignored.
pub(crate) struct StatesInstallation {
    states: Vec<Installation>,
    /// Only this state has rows in memory.
    written: usize,
}

impl StatesInstallation {
    pub(crate) fn begin(store: &Store, group: GroupId, states: u32) -> Result<Self, StoreError> {
        let states = group.states(states).map(|state| store.install(state)).collect::<Result<_, _>>()?;
        Ok(Self { states, written: 0 })
    }

    pub(crate) fn states(&self) -> u32 {
        self.states.len() as u32
    }

    /// Adds a row, or without a value removes it.
    pub(crate) fn write(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), StoreError> {
        let (position, row) = parse_key(key);
        if position >= self.states.len() {
            return Ok(());
        }
        if position != self.written {
            self.states[std::mem::replace(&mut self.written, position)].write_out()?;
        }
        match value {
            Some(value) => self.states[position].put(row, value),
            None => self.states[position].delete(row),
        }
    }

    pub(crate) fn scan_from(&mut self, start: &[u8], visit: &mut Visit<'_>) -> Result<(), StoreError> {
        scan_each(self.states.len(), start, visit, |position, row, visit| self.states[position].scan_from(row, visit))
    }

    /// Replaces the first `states` states, in one batch with `extra`. The other rows are dropped.
    pub(crate) fn finish(mut self, states: u32, extra: impl FnOnce(&mut Batch<'_>)) -> Result<(), StoreError> {
        self.states.truncate(states as usize);
        Installation::finish_all(self.states, extra)
    }
}
