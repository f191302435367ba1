//! Commands that make a full copy of a partition from another datacenter. The module also has the command that
//! truncates a replication log while some datacenters still need its entries (absence-is-merged, trim-the-released).
//!
//! Invariant: each batch of copied rows is merged by one committed command, which also records the progress of the
//! copy.

use meridian_index::{Command, CopiedPart, CopyPhase, CopyReason, CopyRow, Response};
use meridian_replicator::OriginCursor;
use meridian_types::{DatacenterId, PartitionId, Timestamp};

use crate::proposer::EntryCommand;
use crate::{Meta, MetaError};

impl Meta {
    /// Starts a full copy of a partition. The call is forwarded if another node leads the partition. If a copy with the
    /// same `reason` is already in progress, that copy continues. Set `again` to start over instead.
    ///
    /// # Errors
    /// As `propose`; the call is safe to retry after any error.
    pub async fn start_copy(
        &self,
        partition: PartitionId,
        reason: CopyReason,
        began: Timestamp,
        again: bool,
    ) -> Result<CopyRow, MetaError> {
        self.slot(partition)?.start_copy(reason, began, again).await
    }

    /// Merges rows from another datacenter into a partition. This node must lead the partition. Returns the progress
    /// of the copy. If the rows were refused, it also returns the reason.
    ///
    /// # Errors
    /// As `apply_remote`.
    pub async fn adopt(
        &self,
        partition: PartitionId,
        part: CopiedPart,
    ) -> Result<(Option<CopyRow>, Option<String>), MetaError> {
        self.copy_command(partition, Command::Adopt(Box::new(part))).await
    }

    /// Ends a phase of a copy, in a partition that this node leads. This can take several calls: repeat the call until
    /// the returned row shows another phase.
    ///
    /// # Errors
    /// As `propose`; the call is safe to retry after any error.
    pub async fn end_copy_phase(
        &self,
        partition: PartitionId,
        began: Timestamp,
        phase: CopyPhase,
    ) -> Result<Option<CopyRow>, MetaError> {
        Ok(self.copy_command(partition, Command::EndCopyPhase { began, phase }).await?.0)
    }

    /// Removes log entries that some datacenters still need. Those datacenters will need a full copy of the partition.
    /// This node must lead the partition. Returns true if more entries remain to be removed: repeat the call.
    ///
    /// # Errors
    /// As `propose`; the call is safe to retry after any error.
    pub async fn cut_log(
        &self,
        partition: PartitionId,
        origin: DatacenterId,
        through: OriginCursor,
    ) -> Result<bool, MetaError> {
        self.command(partition, Command::CutLog { origin, through }, "a cut log").await
    }

    async fn copy_command(
        &self,
        partition: PartitionId,
        command: Command,
    ) -> Result<(Option<CopyRow>, Option<String>), MetaError> {
        let slot = self.slot(partition)?;
        match slot.propose_entry(EntryCommand::Plain(command)).await? {
            Response::Copy { row, refusal } => Ok((row.map(|row| *row), refusal)),
            other => Err(slot.unexpected_response("a copy", &other)),
        }
    }
}
