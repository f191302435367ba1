//! Lists *parked* mirrors, and lets an operator retry them at once. A mirror is parked when one of its byte ranges
//! repeatedly fails its checks (ask-replicas-before-parking).
//!
//! A parked range is never skipped. W_data does not advance past the writes in a parked range until the bytes of the
//! range are durable (closed-before-watermark). Invariant: a retry only ends the pause before the next fetch, and
//! changes no other state.

use meridian_admin_api::{ParkedVolume, RetryRequest};

use crate::error::ReplicationError;
use crate::status::Inspection;

impl Inspection {
    /// The stalled mirrors of this datacenter.
    pub fn parked(&self) -> Vec<ParkedVolume> {
        let mut parked = Vec::new();
        for source in self.peers.sources().all() {
            for (volume, reason) in &source.facts.lock().parked {
                parked.push(ParkedVolume {
                    source: source.peer.name.to_string(),
                    volume: volume.get(),
                    offset: self.local.volumes.state(*volume).map_or(0, |state| state.committed),
                    reason: reason.clone(),
                });
            }
        }
        parked
    }

    /// Retries the mirrors of the selected sources at once, by ending their back-off pauses. Returns the selected
    /// mirrors that were parked before the retry.
    ///
    /// # Errors
    /// The request names an unknown datacenter.
    pub fn retry_parked(&self, request: &RetryRequest) -> Result<Vec<ParkedVolume>, ReplicationError> {
        let named: Vec<String> = request.source.iter().cloned().collect();
        let named = self.peers.resolve(&named)?;
        let mut parked = self.parked();
        for source in self.peers.sources().all() {
            if named.is_empty() || named.iter().any(|(id, _)| *id == source.id()) {
                source.retry_now();
            }
        }
        parked.retain(|volume| named.is_empty() || named.iter().any(|(_, name)| *name == volume.source));
        Ok(parked)
    }
}
