//! The part of `replication wait` for the bytes that no watermark covers: those of volumes that get a further mirror,
//! after a datacenter has joined or was forgotten, or a replica code was raised.

use std::time::Duration;

use meridian_admin_api::WaitFailure;
use meridian_types::{DatacenterId, short_bytes};
use meridian_wire::call;
use meridian_wire::replication::{DatacenterBytes, OwedMirrorsRequest};
use tokio::time::Instant;

use super::Waits;
use crate::error::reason_of;

/// Each query goes through all volumes of the origin.
const POLL_PAUSE: Duration = Duration::from_millis(500);

impl Waits {
    /// Waits until `origin` owes no mirror to any of `destinations`. Returns those that still miss one at `until`.
    pub(super) async fn wait_for_owed_mirrors(
        &self,
        (origin, from): (DatacenterId, &str),
        destinations: &[(DatacenterId, String)],
        until: Instant,
    ) -> Vec<WaitFailure> {
        let others: Vec<_> = destinations.iter().filter(|(id, _)| *id != origin).collect();
        if others.is_empty() {
            return Vec::new();
        }
        loop {
            let owed = self.owed_by(origin).await;
            let failure = |(id, to): &&(DatacenterId, String)| {
                let reason = match &owed {
                    Ok(owed) => left_to_copy(owed.iter().find(|it| it.datacenter == u32::from(id.get()))?.bytes),
                    Err(reason) => reason.clone(),
                };
                Some(WaitFailure { from: from.to_owned(), to: to.clone(), reason })
            };
            let failures: Vec<WaitFailure> = others.iter().filter_map(failure).collect();
            if failures.is_empty() || Instant::now() >= until {
                return failures;
            }
            tokio::time::sleep_until(until.min(Instant::now() + POLL_PAUSE)).await;
        }
    }

    /// Waits until `destinations` have their share of the volumes of forgotten datacenters, which have no origin.
    pub(super) async fn wait_for_inheritance(
        &self,
        destinations: &[(DatacenterId, String)],
        until: Instant,
    ) -> Vec<WaitFailure> {
        loop {
            let mut failures = Vec::new();
            for forgotten in self.peers.adopted().all() {
                let (mut survivors, silent) = self.peers.survivors_of(forgotten.id()).await;
                // A destination that has every known volume does not depend on the others.
                survivors.0.retain(|_, remains| remains.is_some());
                for (id, to) in destinations {
                    let bytes = self.peers.owed_inheritance(&survivors, *id).bytes();
                    let reason = match silent.get(id) {
                        Some(reason) => format!("it has not listed its copies: {reason}"),
                        None if bytes == 0 => continue,
                        None => left_to_copy(bytes),
                    };
                    failures.push(WaitFailure { from: forgotten.peer.name.to_string(), to: to.clone(), reason });
                }
            }
            if failures.is_empty() || Instant::now() >= until {
                return failures;
            }
            tokio::time::sleep_until(until.min(Instant::now() + POLL_PAUSE)).await;
        }
    }

    /// The last report stands in for an origin that is down, because a wait for a token does not need the origin. It
    /// also does for one of release 0.1.0, which does not have the call.
    async fn owed_by(&self, origin: DatacenterId) -> Result<Vec<DatacenterBytes>, String> {
        let Some(source) = self.peers.sources().get(origin) else { return Ok(self.peers.owed_mirrors()) };
        let mut client = source.client();
        let request = OwedMirrorsRequest { caller: self.local.caller() };
        let deadline = self.local.config.limits.call_deadline;
        match call(deadline, request, |request| async move { client.owed_mirrors(request).await }).await {
            Ok(reply) => Ok(reply.owed),
            Err(status) if status.code() == tonic::Code::Unimplemented || source.is_silent() => {
                Ok(self.peers.reports().get(&origin).map(|report| report.bytes_to_mirror.clone()).unwrap_or_default())
            }
            Err(status) => Err(reason_of(&status)),
        }
    }
}

fn left_to_copy(bytes: u64) -> String {
    format!("{} of older data are left to copy; see `meridian dc list`", short_bytes(bytes))
}
