//! Delays the response to a write until other datacenters have confirmed the write (remote-ack-needs-bytes).
//!
//! Another datacenter can confirm a write only after this datacenter has advanced its closed timestamp to the write's
//! stamp.
//!
//! Invariants: A datacenter confirms a write only by reporting its own watermarks. If several writes arrive while the
//! closed timestamp is being advanced, a single further advance covers all of them. No write waits longer than
//! `remote_ack_wait`, plus a grace period (`RESPONSE_GRACE`) for the last response of another datacenter.

use std::collections::BTreeSet;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use meridian_admin_api::WaitFailure;
use meridian_index::DatacenterState;
use meridian_object::ForeignError;
use meridian_replicator::KnownCopy;
use meridian_types::{DatacenterId, Timestamp};
use tokio::time::Instant;

use crate::progress::Waits;

impl Waits {
    /// Waits until other datacenters have confirmed all writes up to `through`. Every datacenter in `missing` must
    /// confirm, and at least `needed` datacenters must confirm in total. If `among` is given, only those datacenters
    /// are called.
    pub(crate) async fn copies_among(
        &self,
        through: Timestamp,
        among: Option<&BTreeSet<DatacenterId>>,
        missing: BTreeSet<DatacenterId>,
        needed: usize,
    ) -> Result<(), ForeignError> {
        let wait = self.local.config.limits.remote_ack_wait;
        let until = Instant::now() + wait;
        let own = (self.local.own(), self.local.config.datacenter_name.as_str());
        // Advance the closed timestamp now. Otherwise the watermarks of the other datacenters could not pass the write
        // until the next periodic advance.
        let closing = async {
            let _ = tokio::time::timeout_at(until, self.closing.close_for_ack(through)).await;
        };
        // Also call datacenters whose link is down, because the link may recover before the deadline.
        let called = self.peers.sources().all().into_iter();
        let called = called.filter(|source| among.is_none_or(|among| among.contains(&source.id())));
        let waits = called.map(|source| async move {
            let other = (source.id(), source.peer.name.as_str());
            (source.id(), self.wait_for(own, other, through, until, wait, true).await)
        });
        futures::join!(closing, counted(waits.collect(), missing, needed)).1
    }
}

/// Succeeds as soon as enough datacenters have the write.
async fn counted(
    mut waits: FuturesUnordered<impl Future<Output = (DatacenterId, Option<WaitFailure>)>>,
    mut missing: BTreeSet<DatacenterId>,
    mut needed: usize,
) -> Result<(), ForeignError> {
    let mut failures = Vec::new();
    while !(missing.is_empty() && needed == 0) {
        match waits.next().await {
            Some((datacenter, None)) => {
                missing.remove(&datacenter);
                needed = needed.saturating_sub(1);
            }
            Some((_, Some(failure))) => failures.push(failure),
            None => {
                let names: Vec<&str> = failures.iter().map(|failure| failure.to.as_str()).collect();
                let reasons: Vec<String> =
                    failures.iter().map(|failure| format!("{}: {}", failure.to, failure.reason)).collect();
                return Err(ForeignError::Unreachable { datacenter: names.join(", "), reason: reasons.join("; ") });
            }
        }
    }
    Ok(())
}

impl Waits {
    /// See `ForeignBytes::known_copies`.
    pub(crate) fn copies_known(&self) -> Vec<KnownCopy> {
        // Skip datacenters that are joining or leaving, because only members mirror new bytes.
        let members = self.peers.sources().all().into_iter();
        let members = members.filter(|source| self.local.state_of(source.id()) == DatacenterState::Member);
        members.map(|source| self.peers.known_copies().of(&source)).collect()
    }

    /// See `ForeignBytes::await_any_copy`.
    pub(crate) async fn any_copy(
        &self,
        through: Timestamp,
        among: Option<&BTreeSet<DatacenterId>>,
    ) -> Result<(), ForeignError> {
        let waited = self.copies_among(through, among, BTreeSet::new(), 1).await;
        if waited.is_err() {
            self.peers.known_copies().stalled();
        }
        waited
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn datacenter(id: u8) -> DatacenterId {
        DatacenterId::new(id).unwrap()
    }

    async fn count(have: &[u8], missing: &[u8], holders: &[u8], needed: usize) -> Result<(), ForeignError> {
        let failure = |id: u8| WaitFailure { from: "a".into(), to: format!("dc-{id}"), reason: "cut".into() };
        let waits = have.iter().map(|id| (*id, None)).chain(missing.iter().map(|id| (*id, Some(failure(*id)))));
        let waits = waits.map(|(id, failure)| std::future::ready((datacenter(id), failure))).collect();
        counted(waits, holders.iter().map(|id| datacenter(*id)).collect(), needed).await
    }

    #[tokio::test]
    async fn a_write_needs_enough_confirmations_including_all_holders_of_its_bytes() {
        assert!(count(&[2], &[3], &[], 1).await.is_ok());
        assert!(count(&[2], &[3], &[2], 1).await.is_ok());
        assert!(count(&[2], &[3], &[3], 1).await.is_err(), "dc-2 has no copy of the bytes");
        assert!(count(&[2], &[3], &[2], 2).await.is_err());
        assert!(count(&[2, 3], &[], &[2, 3], 2).await.is_ok());
        let Err(ForeignError::Unreachable { datacenter, reason }) = count(&[2], &[3, 4], &[], 3).await else {
            panic!("expected an error: two of three datacenters are missing");
        };
        assert!(datacenter.contains("dc-3") && datacenter.contains("dc-4") && reason.contains("cut"), "{reason}");
    }
}
