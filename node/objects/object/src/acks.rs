//! `x-meridian-ack: remote`: the response to a write waits until other datacenters have the log entry and the bytes of
//! the write (remote-ack-needs-bytes).
//!
//! A request's `RequestTrace` records its writes and the location of their bytes. The S3 and REST gateways call
//! `await_ack` with the trace before they respond with success. A write with bytes waits for every datacenter that
//! mirrors a volume with some of these bytes. A write without bytes, such as a delete, waits for as many other
//! datacenters as the bucket's replica code requires, but for at least one. A write to a virtual disk waits only for
//! its failover datacenters.
//!
//! Invariants: the write is durable here before the wait begins, and is kept even if the wait fails. A write that would
//! have no remote copy is refused before any of its bytes are accepted. Another datacenter counts as having the write
//! only after that datacenter itself has confirmed the write.

mod loss_budget;

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_boxed::boxed;
use meridian_chunks::ForeignError;
use meridian_control::Control;
use meridian_rows::{ACK_HEADER, Ack, ForeignBytes, ObjectError, RequestTrace, Rows};
use meridian_types::{DatacenterId, Timestamp, VolumeId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The maximum number of writes that wait for other datacenters at once. Each holds its connection while it waits.
const REMOTE_WAITS_MAX: usize = 1024;

/// The acknowledgement that a request waits for, and the request's slot among the waiting writes. The request acquires
/// the slot before it writes anything and holds it until the response.
#[derive(Debug, Default)]
pub struct AckTurn {
    ack: Ack,
    _turn: Option<OwnedSemaphorePermit>,
}

impl AckTurn {
    pub fn ack(&self) -> Ack {
        self.ack
    }
}

/// Decides when the response to a write may be sent.
pub struct Acks {
    rows: Rows,
    control: Control,
    remote: Arc<dyn ForeignBytes>,
    /// Limits the number of writes whose responses wait for other datacenters.
    remote_waits: Arc<Semaphore>,
}

impl Acks {
    pub(crate) fn new(rows: Rows, control: Control, remote: Arc<dyn ForeignBytes>) -> Self {
        Self { rows, control, remote, remote_waits: Arc::new(Semaphore::new(REMOTE_WAITS_MAX)) }
    }

    /// Parses the value of a request's `x-meridian-ack`.
    ///
    /// # Errors
    /// `InvalidArgument`: the value is neither `local` nor `remote`, or the cluster has no other datacenter; `Busy`:
    /// `REMOTE_WAITS_MAX` writes are already waiting.
    pub fn ack(&self, value: Option<&[u8]>) -> Result<AckTurn, ObjectError> {
        let refused = |reason: &str| ObjectError::InvalidArgument { argument: ACK_HEADER, reason: reason.to_owned() };
        match value {
            None | Some(b"local") => Ok(AckTurn::default()),
            Some(b"remote") if self.rows.others().others_count() > 0 => {
                let turn = Arc::clone(&self.remote_waits).try_acquire_owned();
                let turn = turn.map_err(|_| ObjectError::Busy("too many writes are waiting for other datacenters"))?;
                Ok(AckTurn { ack: Ack::Remote, _turn: Some(turn) })
            }
            Some(b"remote") => Err(refused("this cluster has no other datacenter")),
            Some(_) => Err(refused("must be local or remote")),
        }
    }

    /// Like `ack`, for a request whose sender is not known until its body has arrived, or not at all. Such requests
    /// leave half of the slots to the others.
    ///
    /// # Errors
    /// Those of `ack`.
    pub fn ack_for_stranger(&self, value: Option<&[u8]>) -> Result<AckTurn, ObjectError> {
        let turn = self.ack(value)?;
        match turn.ack == Ack::Remote && self.remote_waits.available_permits() < REMOTE_WAITS_MAX / 2 {
            true => Err(ObjectError::Busy("too many writes are waiting for other datacenters")),
            false => Ok(turn),
        }
    }

    /// Waits until a request's writes are durable in the other datacenters that have to store them. The request waits
    /// only if the client or the bucket's loss budget requires it. A request that committed no stamped mutation does
    /// not wait. In a multipart upload, the CompleteMultipartUpload request waits for the replication of all parts.
    ///
    /// # Errors
    /// `NotAcknowledged`: no acknowledgement arrived within the time limit. The write is kept.
    #[boxed]
    pub async fn await_ack(&self, trace: &RequestTrace) -> Result<(), ObjectError> {
        let written = trace.written();
        let token = trace.token();
        let own = token.iter().find(|(origin, _)| *origin == self.rows.datacenter()).map(|(_, through)| through);
        if trace.ack() == Ack::Local {
            let Some(budget) = written.budget else { return Ok(()) };
            let through = own.or(written.unstamped.then_some(Timestamp::ZERO));
            let Some(through) = through else { return Ok(()) };
            return self.await_within_budget(through, &written, budget).await;
        }
        if written.unstamped {
            // To confirm a write, other datacenters report whether they have everything up to its stamp. So a write
            // with an unknown stamp can't be confirmed.
            return Err(ObjectError::NotAcknowledged {
                region: self.rows.region().to_string(),
                datacenters: "any other datacenter".to_owned(),
                reason: "the log position of the write could not be read".to_owned(),
            });
        }
        let Some(through) = own else { return Ok(()) };
        let others = self.rows.others().others_count();
        if self.is_kept_here_alone(&written.volumes) {
            // This can happen if parts were uploaded without `x-meridian-ack: remote`, or under an earlier replica
            // code.
            return Err(ObjectError::NotAcknowledged {
                region: self.rows.region().to_string(),
                datacenters: "any other datacenter".to_owned(),
                reason: "some of its data has a replica code with no remote copy".to_owned(),
            });
        }
        let members = self.rows.others().members().into_iter().map(|(id, _)| id);
        let sites: BTreeSet<_> = members.filter(|id| written.sites.contains(id)).collect();
        if !sites.is_empty() {
            return self.remote.await_copies(through, &sites, 0).await.map_err(|error| self.not_acknowledged(error));
        }
        let holders = self.holders(&written.volumes);
        let everywhere = written.everywhere || holders.is_none();
        let needed = if everywhere { others } else { usize::from(written.copies).clamp(1, others.max(1)) };
        let waited = self.remote.await_copies(through, &holders.unwrap_or_default(), needed).await;
        waited.map_err(|error| self.not_acknowledged(error))
    }

    /// Waits until every mirror of their volumes has `chunks`, which were written in this datacenter.
    pub(crate) async fn await_mirrors(&self, chunks: &[meridian_index::ChunkRef]) -> Result<(), ObjectError> {
        let holders = self.holders(&chunks.iter().map(|chunk| chunk.fid.volume).collect());
        let holders = holders.ok_or_else(|| ObjectError::unavailable("a new volume is not known here yet"))?;
        if holders.is_empty() {
            return Ok(());
        }
        let waited = self.remote.await_copies(meridian_chunks::greatest_stamp(chunks), &holders, 0).await;
        waited.map_err(|error| ObjectError::unavailable(format!("the copy was not mirrored in time: {error}")))
    }

    /// The error for a write that is committed here, but that other datacenters did not confirm.
    fn not_acknowledged(&self, error: ForeignError) -> ObjectError {
        let (datacenters, reason) = match error {
            ForeignError::Unreachable { datacenter, reason } => (datacenter, reason),
            ForeignError::NotFound { reason } => ("another datacenter".to_owned(), reason),
        };
        ObjectError::NotAcknowledged { region: self.rows.region().to_string(), datacenters, reason }
    }

    /// The datacenters that mirror the given volumes of this datacenter; `None` when one of the volumes is unknown.
    fn holders(&self, volumes: &BTreeSet<VolumeId>) -> Option<BTreeSet<DatacenterId>> {
        let mut holders = BTreeSet::new();
        for volume in volumes {
            holders.extend(self.control.volume(*volume)?.mirrors);
        }
        Some(holders)
    }

    /// Whether any of the given volumes of this datacenter has no mirror.
    fn is_kept_here_alone(&self, volumes: &BTreeSet<VolumeId>) -> bool {
        volumes.iter().filter_map(|volume| self.control.volume(*volume)).any(|record| record.mirrors.is_empty())
    }
}
