//! Checks locks by the time that another datacenter has confirmed, if the local clocks may be ahead.

use meridian_index::{Operation, query};

use super::Rows;
use crate::error::ObjectError;

/// The confirmed time may be this far behind a correct wall clock, because of skew and the delay of links.
const UNCONFIRMED_MS_MAX: u64 = 5_000;

impl Rows {
    /// Whether the date or the time of stamps is ahead of the confirmed time (time-needs-a-witness).
    pub(super) fn is_time_in_doubt(&self) -> bool {
        self.now_unix_ms().max(self.wall().unix_ms()) > self.trusted_unix_ms() + UNCONFIRMED_MS_MAX
    }

    /// Whether a lock forbids the operation at the confirmed time. The partition judges by the stamp of the
    /// operation, which is too late if all clocks of the datacenter are ahead.
    pub(super) async fn is_still_locked(&self, operation: &Operation) -> Result<bool, ObjectError> {
        let Some((bucket, key, version)) = operation.endangered_version() else { return Ok(false) };
        let row = self.row(bucket, key, version.map_or(query::Which::Current, query::Which::Version)).await?;
        Ok(row.is_some_and(|row| operation.is_locked_at(&row, self.trusted_unix_ms())))
    }
}
