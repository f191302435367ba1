//! Avoids split votes, each of which stops writes for another election timeout.
//!
//! If the pre-votes of two replicas cross, openraft grants both, and both then vote for themselves. So a replica that
//! has just sent a pre-vote refuses that of a rival with a shorter log, or with an equal log and a greater id.

use std::cmp::Reverse;
use std::time::Duration;

use openraft::raft::VoteRequest;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::storage::types::{LogId, TypeConfig};

/// Longer than a round trip, and much shorter than an election timeout.
const CROSSING_MAX: Duration = Duration::from_millis(50);

type Rank = (Option<LogId>, Reverse<u64>);

/// The last pre-vote that a replica has sent.
#[derive(Default)]
pub(crate) struct Candidacy(Mutex<Option<(Instant, Rank)>>);

impl Candidacy {
    pub fn begin(&self, own: &VoteRequest<TypeConfig>) {
        *self.0.lock() = Some((Instant::now(), rank(own)));
    }

    pub fn outranks(&self, rival: &VoteRequest<TypeConfig>) -> bool {
        self.0.lock().is_some_and(|(began, own)| began.elapsed() < CROSSING_MAX && own > rank(rival))
    }
}

fn rank(request: &VoteRequest<TypeConfig>) -> Rank {
    (request.last_log_id, Reverse(request.vote.leader_id.voted_for))
}
