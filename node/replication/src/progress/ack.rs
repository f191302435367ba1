//! Delays the response to a write until other datacenters have confirmed the write (remote-ack-needs-bytes).
//!
//! Every write has a stamp (a timestamp). A datacenter's closed timestamp is its promise that no later write gets a
//! stamp at or below that time. Another datacenter can confirm a write only after this datacenter has advanced its
//! closed timestamp to the write's stamp.
//!
//! Invariants: A datacenter confirms a write only by reporting its own watermarks, the times up to which it has
//! received all writes. If several writes arrive while the closed timestamp is being advanced, a single further advance
//! covers all of them. No write waits longer than `remote_ack_wait`, plus a grace period (`RESPONSE_GRACE`) for the
//! last response of another datacenter.

use std::collections::BTreeSet;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use meridian_object::RemoteError;
use meridian_types::{DatacenterId, Timestamp};
use tokio::time::Instant;

use crate::driver::{Inner, Replication};
use crate::progress::wait::WaitFailure;

impl Replication {
    /// See `RemoteBytes::await_copies`.
    pub(crate) async fn copies(
        &self,
        through: Timestamp,
        holders: &BTreeSet<DatacenterId>,
        needed: usize,
    ) -> Result<(), RemoteError> {
        self.copies_among(through, None, holders.clone(), needed).await
    }

    /// Waits until other datacenters have confirmed all writes up to `through`. Every datacenter in `missing` must
    /// confirm, and at least `needed` datacenters must confirm in total. If `among` is given, only those datacenters
    /// are called.
    pub(crate) async fn copies_among(
        &self,
        through: Timestamp,
        among: Option<&BTreeSet<DatacenterId>>,
        missing: BTreeSet<DatacenterId>,
        needed: usize,
    ) -> Result<(), RemoteError> {
        let inner = &self.inner;
        let wait = inner.config.limits.remote_ack_wait;
        let until = Instant::now() + wait;
        let own = (inner.own(), inner.config.datacenter_name.as_str());
        // Advance the closed timestamp now. Otherwise the watermarks of the other datacenters could not pass the write
        // until the next periodic advance.
        let closing = async {
            let _ = tokio::time::timeout_at(until, close_through(inner, through)).await;
        };
        // Also call datacenters whose link is down, because the link may recover before the deadline.
        let called = inner.sources.all().into_iter();
        let called = called.filter(|source| among.is_none_or(|among| among.contains(&source.id())));
        let waits = called.map(|source| async move {
            let other = (source.id(), source.peer.name.as_str());
            (source.id(), self.wait_for(own, other, through, until, wait).await)
        });
        futures::join!(closing, counted(waits.collect(), missing, needed)).1
    }
}

/// Succeeds as soon as enough datacenters have the write.
async fn counted(
    mut waits: FuturesUnordered<impl Future<Output = (DatacenterId, Option<WaitFailure>)>>,
    mut missing: BTreeSet<DatacenterId>,
    mut needed: usize,
) -> Result<(), RemoteError> {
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
                return Err(RemoteError::Unreachable { datacenter: names.join(", "), reason: reasons.join("; ") });
            }
        }
    }
    Ok(())
}

/// Advances this datacenter's closed timestamp to at least `through`. Only then can the other datacenters know that
/// they have all writes up to `through`.
async fn close_through(inner: &Inner, through: Timestamp) {
    let mut closed = inner.closed_for_acks.lock().await;
    if *closed >= through {
        return;
    }
    match inner.close_now().await {
        Ok(now) => *closed = now,
        // This is not fatal: the timestamp is also advanced periodically, and the caller has a deadline.
        Err(error) => tracing::debug!(%error, "can't advance the closed timestamp for a remote acknowledgement"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn datacenter(id: u8) -> DatacenterId {
        DatacenterId::new(id).unwrap()
    }

    async fn count(have: &[u8], missing: &[u8], holders: &[u8], needed: usize) -> Result<(), RemoteError> {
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
        let Err(RemoteError::Unreachable { datacenter, reason }) = count(&[2], &[3, 4], &[], 3).await else {
            panic!("expected an error: two of three datacenters are missing");
        };
        assert!(datacenter.contains("dc-3") && datacenter.contains("dc-4") && reason.contains("cut"), "{reason}");
    }
}
