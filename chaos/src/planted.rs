//! Deliberate (planted) bugs. They verify that the simulation's checks detect violations. Some bugs are in the
//! production state machines, behind a switch. The other bugs are in the simulation's shells. A shell is the code that
//! performs I/O for a state machine.
//!
//! Invariants: the trait `Plant`, which switches bugs on, has only two implementations: `Sown` in this module, and the
//! bug-free `Sound`. A shell bug is a shortcut that real code might plausibly take, and it changes
//! nothing in the production crates.

use meridian_types::{Plant, Planted};

/// One bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlantedBug {
    /// A bug in the production code, behind a `Planted` switch.
    Core(Planted),
    Shell(ShellMistake),
}

/// One bug in the simulation's shells.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShellMistake {
    /// A mutation is acknowledged as soon as it is proposed, before it is committed.
    AcknowledgeBeforeSync,
    /// A mutation gets its timestamp (stamp) before the clock has advanced past the stamps of its chunks
    /// (closed-before-watermark).
    ChunkStampNotObserved,
    /// A closed timestamp is a promise that all later mutations get greater stamps. With this bug, it is sent to peers
    /// before it is committed (stamps-only-rise).
    UncommittedClosedTold,
    /// A proposal with an unknown outcome is retried under a new request id (retry-under-request-id).
    FreshRequestOnRetry,
    /// A request with a causal token waits for only one partition, instead of all, to catch up with the token
    /// (session-waits-for-token). The token names the writes that the client has already seen.
    SessionWaitsForOnePartition,
    /// A bucket's home moves to a datacenter that has not applied all earlier writes (home-takes-all-writes).
    HomeMovesUnprepared,
    /// Mirrors report written bytes before they are synced.
    MirrorCountsUnsynced,
    /// A mirror that has moved to a new node receives only the deletes made after the move (`deletes-travel-first`).
    NewMirrorForgetsDeletes,
    /// A bucket's writes are frozen while the bucket is deleted or its home moves. With this bug, a datacenter lifts
    /// the freeze without asking the coordinating datacenter for the outcome of that operation
    /// (freeze-bucket-everywhere).
    WriteFreezeLiftedUnasked,
}

impl ShellMistake {
    const ALL: [ShellMistake; 9] = [
        ShellMistake::AcknowledgeBeforeSync,
        ShellMistake::ChunkStampNotObserved,
        ShellMistake::UncommittedClosedTold,
        ShellMistake::FreshRequestOnRetry,
        ShellMistake::SessionWaitsForOnePartition,
        ShellMistake::HomeMovesUnprepared,
        ShellMistake::MirrorCountsUnsynced,
        ShellMistake::NewMirrorForgetsDeletes,
        ShellMistake::WriteFreezeLiftedUnasked,
    ];
}

impl PlantedBug {
    /// Returns all bugs, beginning with the bugs in the production code.
    pub fn all() -> impl Iterator<Item = PlantedBug> {
        let core = Planted::IN_CORES.iter().copied().map(PlantedBug::Core);
        core.chain(ShellMistake::ALL.into_iter().map(PlantedBug::Shell))
    }
}

/// Enables at most one planted bug in the production code of a run.
#[derive(Debug, Clone, Copy)]
pub struct Sown(pub Option<Planted>);

impl Sown {
    pub fn new(bug: Option<PlantedBug>) -> Self {
        match bug {
            Some(PlantedBug::Core(planted)) => Self(Some(planted)),
            Some(PlantedBug::Shell(_)) | None => Self(None),
        }
    }
}

impl Plant for Sown {
    fn has(self, planted: Planted) -> bool {
        self.0 == Some(planted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_planted_bug_is_listed_in_the_table() {
        let table = include_str!("../README.md");
        for bug in PlantedBug::all() {
            let name = match bug {
                PlantedBug::Core(planted) => format!("`{planted:?}`"),
                PlantedBug::Shell(mistake) => format!("`{mistake:?}`"),
            };
            assert!(table.contains(&name), "{name} is not in chaos/README.md");
        }
    }
}
