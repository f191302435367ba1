//! The stored record of the datacenter's health checks.

use std::sync::Arc;

use super::Control;
use crate::state::command::Command;
use crate::state::error::ControlError;
use crate::state::records::HealthRecord;

impl Control {
    pub fn health(&self) -> Arc<HealthRecord> {
        Arc::clone(&self.inner.proposing.registry().health)
    }

    /// Stores `record`, whose revision follows the one that was read. Returns false if another change came first.
    ///
    /// # Errors
    /// The errors that any command can return.
    pub async fn set_health(&self, record: HealthRecord) -> Result<bool, ControlError> {
        self.inner.proposing.commit_repair(Command::SetHealth(record.clone())).await?;
        Ok(*self.health() == record)
    }
}
