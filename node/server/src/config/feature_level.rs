//! The settings that choose the feature level of a node.

use meridian_types::FeatureLevel;

use super::{ConfigError, NodeSection, field};

/// The feature level that the node announces.
pub(super) fn check(node: &NodeSection) -> Result<FeatureLevel, ConfigError> {
    let within = |name, level: Option<u16>, last: FeatureLevel| match level.map(FeatureLevel) {
        Some(level) if !level.is_known() || level > last => {
            let known = format!("{}..={}", FeatureLevel::FIRST, FeatureLevel::NEWEST);
            Err(field(name, format!("{level} is outside {known}"), "leave it out"))
        }
        level => Ok(level),
    };
    let pretended = within("node.test_only_feature_level", node.test_only_feature_level, FeatureLevel::ARTIFICIAL)?;
    let newest = pretended.unwrap_or(FeatureLevel::NEWEST);
    Ok(within("node.feature_level_max", node.feature_level_max, newest)?.unwrap_or(newest))
}
