//! Some requests need a feature that older releases do not have. This module checks that every datacenter has the
//! feature level for it.

use std::time::Duration;

use meridian_boxed::boxed;
use meridian_types::FeatureLevel;

use super::Rows;
use crate::error::ObjectError;

/// A node that has just started does not know the feature levels of the other datacenters yet. A request waits at most
/// this long for the node to learn them.
const LEVEL_WAIT_MAX: Duration = Duration::from_secs(5);
const LEVEL_PAUSE: Duration = Duration::from_millis(50);

impl Rows {
    /// Waits until all datacenters support `level`. `what` names the feature in the error message "a datacenter runs an
    /// older release, which does not {what}".
    ///
    /// # Errors
    /// `Unavailable` after `LEVEL_WAIT_MAX`.
    #[boxed]
    pub async fn require_level(&self, level: FeatureLevel, what: &str) -> Result<(), ObjectError> {
        require_feature(|| self.node.others.feature_level() >= level, what).await
    }
}

/// Like `Rows::require_level`, for a feature whose level is checked by `is_supported`.
pub async fn require_feature(is_supported: impl Fn() -> bool, what: &str) -> Result<(), ObjectError> {
    let reached = async {
        while !is_supported() {
            tokio::time::sleep(LEVEL_PAUSE).await;
        }
    };
    tokio::time::timeout(LEVEL_WAIT_MAX, reached).await.map_err(|_| {
        ObjectError::unavailable(format!(
            "a datacenter runs an older release, which does not {what}, or this node has not reached it yet: \
             upgrade it, or retry when `meridian replication status` shows all datacenters"
        ))
    })
}
