//! The feature level at which this thread is encoding or decoding a value.
//!
//! Serde gives a nested field no context. Without this state, one new field would need a second version of every type
//! that contains its type.
//!
//! Invariant: the state lasts for one synchronous call, and is restored when that call ends or panics. No result
//! depends on an earlier call.

use std::cell::Cell;

use crate::FeatureLevel;

#[derive(Clone, Copy)]
struct State {
    level: FeatureLevel,
    /// The higher level that the value has turned out to need.
    demanded: Option<FeatureLevel>,
}

/// The highest levels of the values that were decoded and encoded during a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LevelsSeen {
    pub read: FeatureLevel,
    pub written: FeatureLevel,
}

const NOTHING_SEEN: LevelsSeen = LevelsSeen { read: FeatureLevel::FIRST, written: FeatureLevel::FIRST };

thread_local! {
    static STATE: Cell<Option<State>> = const { Cell::new(None) };
    static SEEN: Cell<LevelsSeen> = const { Cell::new(NOTHING_SEEN) };
}

/// Sets the level until it is dropped.
pub(super) struct Scope {
    outer: Option<State>,
}

impl Scope {
    pub(super) fn enter(level: FeatureLevel) -> Self {
        Self { outer: STATE.replace(Some(State { level, demanded: None })) }
    }

    pub(super) fn demanded(&self) -> Option<FeatureLevel> {
        STATE.get()?.demanded
    }
}

impl Drop for Scope {
    fn drop(&mut self) {
        STATE.set(self.outer);
    }
}

/// `None` if the value is not passing through `encoding`.
pub(super) fn level() -> Option<FeatureLevel> {
    STATE.get().map(|state| state.level)
}

pub(super) fn demand(level: FeatureLevel) {
    STATE.set(STATE.get().map(|state| State { demanded: Some(level), ..state }));
}

pub(super) fn note_read(level: FeatureLevel) {
    let seen = SEEN.get();
    SEEN.set(LevelsSeen { read: seen.read.max(level), ..seen });
}

pub(super) fn note_written(level: FeatureLevel) {
    let seen = SEEN.get();
    SEEN.set(LevelsSeen { written: seen.written.max(level), ..seen });
}

/// Runs `work`, and returns the levels that it has read and written. Calls must not be nested.
pub fn watch_levels<R>(work: impl FnOnce() -> R) -> (R, LevelsSeen) {
    SEEN.set(NOTHING_SEEN);
    let result = work();
    (result, SEEN.get())
}
