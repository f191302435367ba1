//! Simulates sessions: clients that move between datacenters and carry a causal token (session-waits-for-token). This
//! tests the production `CausalToken` and its text form. Every write has a stamp: a timestamp, and the datacenter that
//! made the write (its origin). For each origin, a token holds the greatest stamp that the session has seen. A request
//! waits until the local datacenter has applied the metadata of each origin up to that stamp, as shown by the watermark
//! W_meta.
//!
//! Property C5: after a session has seen a version of a key, its reads of that key return the same version or a
//! version with a greater stamp, in every datacenter. This also holds if the session learnt of the version from another
//! session. A session's writes win over the versions that it has seen.
//!
//! Invariants: the checker takes the stamps that a session has seen from the responses, and never from the token under
//! test. Restoring a disk from an older copy ends all sessions, because the restore loses writes that the sessions may
//! have seen.

use std::collections::BTreeMap;

use meridian_index::queries;
use meridian_replicator::{OriginCursor, meta_watermark};
use meridian_types::{CausalToken, DatacenterId, Sequence, Stamp, Timestamp};

use crate::oracle::KeyIndex;
use crate::planted::ShellMistake;
use crate::world::datacenter::id_of;
use crate::world::workload::{Kind, State};
use crate::world::{Event, World};
use crate::{Checked, DATACENTERS, Violation, unreadable};

/// Number of sessions in a run.
const SESSIONS: usize = 3;
/// A request waits at most `WAIT_MS_MAX` for the writes in its token, and checks for them every `LOOK_MS`.
const WAIT_MS_MAX: u64 = 5_000;
const LOOK_MS: u64 = 25;
/// Pause between a session's response and its next request.
const PAUSE_MS: (u64, u64) = (5, 250);

/// The next step of a session.
#[derive(Debug, Clone)]
pub enum Step {
    /// Choose a datacenter.
    Go,
    /// Wait until the datacenter has applied the writes in the token, and then send the request.
    Request { datacenter: usize, until_ms: u64 },
    /// Wait for the result of the session's write.
    Written { operation_index: usize },
}

#[derive(Debug, Default)]
pub struct Session {
    /// The token of the last response; `None` before the first one.
    token: Option<String>,
    /// The greatest stamp that the session has seen for each key.
    floors: BTreeMap<KeyIndex, Stamp>,
    /// Whether a request is in progress. During a request, the session accepts no token from another session.
    is_busy: bool,
}

impl Session {
    fn raise(&mut self, key: KeyIndex, stamp: Stamp) {
        let floor = self.floors.entry(key).or_insert(stamp);
        *floor = (*floor).max(stamp);
    }
}

impl World {
    pub fn start_sessions(&mut self) {
        self.sessions = (0..SESSIONS).map(|_| Session::default()).collect();
        for session in 0..SESSIONS {
            self.schedule(400 + 50 * session as u64, Event::Session { session, step: Step::Go });
        }
    }

    /// Ends all sessions, because no datacenter can return the writes that a restored disk has lost.
    pub fn end_sessions(&mut self) {
        self.sessions.clear();
    }

    pub fn step_session(&mut self, session: usize, step: Step) -> Checked {
        if session >= self.sessions.len() {
            return Ok(());
        }
        match step {
            Step::Go => self.go(session),
            Step::Request { datacenter, until_ms } => self.start_session(session, datacenter, until_ms)?,
            Step::Written { operation_index } => match self.operations[operation_index].state {
                State::Running => {
                    self.schedule(LOOK_MS, Event::Session { session, step: Step::Written { operation_index } });
                }
                State::Acknowledged(stamp) => self.written(session, operation_index, stamp)?,
                State::Refused | State::Unknown => self.pause(session),
            },
        }
        Ok(())
    }

    fn pause(&mut self, session: usize) {
        self.sessions[session].is_busy = false;
        if self.healed_at_ms.is_none() {
            let after_ms = self.rng.between(PAUSE_MS.0, PAUSE_MS.1);
            self.schedule(after_ms, Event::Session { session, step: Step::Go });
        }
    }

    fn go(&mut self, session: usize) {
        let datacenter = self.rng.index(DATACENTERS);
        if !self.serves(datacenter) {
            return self.pause(session);
        }
        self.sessions[session].is_busy = true;
        let until_ms = self.now_ms + WAIT_MS_MAX;
        self.schedule(0, Event::Session { session, step: Step::Request { datacenter, until_ms } });
    }

    fn start_session(&mut self, session: usize, datacenter: usize, until_ms: u64) -> Checked {
        let wanted = match self.sessions[session].token.as_deref().map(CausalToken::from_text) {
            None => CausalToken::new(),
            Some(Ok(wanted)) => wanted,
            Some(Err(error)) => {
                return Err(Violation::new("C5", format!("a session's own token is rejected: {error}")));
            }
        };
        if !self.shows(datacenter, &wanted)? {
            if self.now_ms >= until_ms {
                self.tally.add("… sessions refused at their timeout", 1);
                self.pause(session);
            } else {
                self.tally.add("… retries of waiting sessions", 1);
                self.schedule(LOOK_MS, Event::Session { session, step: Step::Request { datacenter, until_ms } });
            }
            return Ok(());
        }
        // The token of a response includes the token of its request, so a client keeps only its latest token.
        let mut seen = CausalToken::new();
        seen.merge_planted(self.plant(), &wanted);
        match self.rng.below(100) {
            0..45 => {
                let key = (usize::from(self.rng.chance(150)), self.rng.index(self.keys.len()));
                self.see(session, datacenter, key, &mut seen)?;
            }
            45..60 => self.see_all(session, datacenter, &mut seen)?,
            60..70 => {
                self.sessions[session].token = Some(seen.to_text());
                self.hand_over(session)?;
                self.pause(session);
                return Ok(());
            }
            action => {
                let key = (usize::from(self.rng.chance(150)), self.rng.index(self.keys.len()));
                let none = meridian_index::Condition::None;
                let kind = if action < 92 { Kind::Put(none) } else { Kind::Delete(none) };
                self.tally.add("… operations", 1);
                let operation_index = self.start(datacenter, kind, key);
                self.sessions[session].token = Some(seen.to_text());
                self.schedule(LOOK_MS, Event::Session { session, step: Step::Written { operation_index } });
                return Ok(());
            }
        }
        self.sessions[session].token = Some(seen.to_text());
        self.pause(session);
        Ok(())
    }

    /// Whether a datacenter has applied all writes up to the stamps in a token. The token's stamp for this datacenter
    /// is skipped, because a datacenter always has its own writes.
    fn shows(&self, datacenter: usize, wanted: &CausalToken) -> Checked<bool> {
        for (origin, through) in wanted.iter().filter(|(origin, _)| *origin != id_of(datacenter)) {
            let mut applied = Vec::new();
            // With this deliberate bug, only the first partition is checked, instead of all partitions and the catalog.
            let catalog_too = !self.has_bug(ShellMistake::SessionWaitsForOnePartition);
            let groups = &self.datacenters[datacenter].groups;
            for group in groups.iter().take(if catalog_too { groups.len() } else { 1 }) {
                applied.push(queries::cursor(&group.kv, origin).map_err(unreadable)?.applied_through);
            }
            if meta_watermark(applied.into_iter()) < through {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Performs a GET, and adds the stamp of the row or tombstone to `seen`. Checks that the result is at least as new
    /// as the version that the session saw before.
    fn see(&mut self, session: usize, datacenter: usize, key: KeyIndex, seen: &mut CausalToken) -> Checked {
        self.tally.add("C5 a session sees what it has seen", 1);
        let row = self.row(datacenter, key)?.map(|row| row.stamp);
        row.into_iter().for_each(|stamp| seen.note(stamp));
        // A missing row counts as the delete whose tombstone was removed. A tombstone is removed only after all
        // datacenters have applied its delete, so the stamp of that delete need not be in the token.
        let shown = row.or_else(|| self.oracle.deleted(datacenter, key));
        let floor = self.sessions[session].floors.get(&key).copied();
        if shown < floor {
            let token = &self.sessions[session].token;
            let what = format!("session {session} saw {floor:?} of {key:?}, then {shown:?} in {datacenter}: {token:?}");
            return Err(Violation::new("C5", what));
        }
        if let Some(shown) = shown {
            self.sessions[session].raise(key, shown);
        }
        Ok(())
    }

    /// Performs a LIST. A LIST also shows which keys do not exist, so its token covers everything that the partitions
    /// have applied.
    fn see_all(&mut self, session: usize, datacenter: usize, seen: &mut CausalToken) -> Checked {
        for group in 0..self.partitions {
            let kv = &self.datacenters[datacenter].groups[group].kv;
            let state = queries::state(kv).map_err(unreadable)?;
            let own: DatacenterId = self.datacenters[datacenter].id;
            let head = OriginCursor { incarnation: state.head_incarnation, sequence: Sequence(state.next.0 - 1) };
            for (origin, last) in state.cursors.iter().chain([(own, head)]) {
                queries::entry_stamp_at(kv, origin, last).map_err(unreadable)?.into_iter().for_each(|s| seen.note(s));
            }
        }
        for bucket in 0..2 {
            for key in 0..self.keys.len() {
                self.see(session, datacenter, (bucket, key), seen)?;
            }
        }
        Ok(())
    }

    /// Merges this session's token into the token of another session, as if one client had passed its token to another.
    fn hand_over(&mut self, session: usize) -> Checked {
        let other = (session + 1 + self.rng.index(SESSIONS - 1)) % SESSIONS;
        if self.sessions[other].is_busy {
            return Ok(());
        }
        self.tally.add("… sessions that took over another session's token", 1);
        let parse = |text: &Option<String>| match text {
            Some(text) => CausalToken::from_text(text).map_err(|error| Violation::new("C5", error.to_string())),
            None => Ok(CausalToken::new()),
        };
        let (own, received) = (parse(&self.sessions[other].token)?, parse(&self.sessions[session].token)?);
        let mut both = own;
        both.merge_planted(self.plant(), &received);
        let floors = self.sessions[session].floors.clone();
        let other = &mut self.sessions[other];
        other.token = Some(both.to_text());
        floors.into_iter().for_each(|(key, stamp)| other.raise(key, stamp));
        Ok(())
    }

    fn written(&mut self, session: usize, operation_index: usize, stamp: Stamp) -> Checked {
        self.tally.add("C5 a session's write beats what it has seen", 1);
        let key = self.operations[operation_index].key;
        let subject = &mut self.sessions[session];
        if let Some(floor) = subject.floors.get(&key).filter(|floor| **floor >= stamp) {
            let what = format!("session {session} saw {floor} of {key:?}, but its later write got stamp {stamp}");
            return Err(Violation::new("C5", what));
        }
        subject.raise(key, stamp);
        let mut seen = match subject.token.as_deref().map(CausalToken::from_text) {
            Some(Ok(seen)) => seen,
            Some(Err(_)) | None => CausalToken::new(),
        };
        seen.note(stamp);
        subject.token = Some(seen.to_text());
        debug_assert!(stamp.timestamp > Timestamp::ZERO);
        self.pause(session);
        Ok(())
    }
}
