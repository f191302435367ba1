//! Waits for the writes in a request's causal token. The request is delayed until this datacenter has those writes
//! (session-waits-for-token).
//!
//! Invariants: A request waits only for the datacenters that its causal token names. These waits run concurrently and
//! have the same time limit. No peer is queried, because this datacenter knows what it has received.

use futures::future::try_join_all;
use meridian_index::FALL_BACK_DATACENTER;
use meridian_object::ForeignError;
use meridian_types::CausalToken;

use crate::error::reason_of;
use crate::progress::Waits;

impl Waits {
    /// # Errors
    /// `NotFound` for a datacenter that is not a member, `Unreachable` for a datacenter whose writes do not arrive in
    /// time.
    pub(crate) async fn await_seen(&self, wanted: &CausalToken) -> Result<(), ForeignError> {
        let bound = self.local.config.limits.session_wait;
        // Skip the token's entry for this datacenter, because every local read already sees all locally acknowledged
        // writes.
        let others = wanted.iter().filter(|(origin, _)| *origin != self.local.own());
        let waits = others.map(|(origin, through)| async move {
            // Do not wait for a lost datacenter. Its writes are already here if they reached any surviving datacenter.
            // Its other writes will never arrive.
            let is_gone = origin.get() == FALL_BACK_DATACENTER || self.peers.is_forgotten(origin);
            if is_gone || self.peers.departures().is_given_up(origin) {
                return Ok(());
            }
            let Some(source) = self.peers.sources().get(origin) else {
                return Err(ForeignError::NotFound { reason: format!("datacenter {origin} is not in this cluster") });
            };
            let unreachable = |reason| ForeignError::Unreachable { datacenter: source.peer.name.to_string(), reason };
            match self.watermarks.await_for_client(origin, through, bound, true).await {
                Ok(reply) if reply.met => Ok(()),
                Ok(reply) => Err(unreachable(reply.reason)),
                Err(status) => Err(unreachable(reason_of(&status))),
            }
        });
        try_join_all(waits).await.map(drop)
    }
}
