//! The feature level that this node announces, and the feature level that its datacenter already uses. A feature level
//! (`meridian_types::FeatureLevel`) is a version number. It states which formats of raft commands and stored rows a
//! release understands.

use std::sync::Arc;

use meridian_gossip::{ChitchatMembership, Membership, ValueError};
use meridian_store::{GroupId, Store};
use meridian_types::{FeatureLevel, NodeId};

/// The gossip key; its value is the level in decimal digits.
const KEY: &str = "feature_level";

#[derive(Debug, thiserror::Error)]
pub enum FeatureLevelError {
    #[error(
        "this node understands feature level {own}, and its datacenter has used level {in_force} since all nodes \
         understood it: start the version that ran here before, or a newer one (node.feature_level_max must not be \
         below {in_force})"
    )]
    RolledBack { own: FeatureLevel, in_force: FeatureLevel },
    #[error(transparent)]
    Control(#[from] meridian_control::ControlError),
}

/// Refuses to start a node whose feature level is below the level in use. Such a node would be unable to read rows in
/// the newer formats.
///
/// # Errors
/// `RolledBack` with both levels; `Control` if the node's rows can't be read.
pub fn check(store: &Store, own: FeatureLevel) -> Result<(), FeatureLevelError> {
    let in_force = meridian_control::feature_level(&store.view(GroupId::CONTROL))?;
    if own < in_force { Err(FeatureLevelError::RolledBack { own, in_force }) } else { Ok(()) }
}

/// Announces the level to the other nodes of the datacenter.
///
/// # Errors
/// If gossip rejects the value.
pub fn announce(gossip: &ChitchatMembership, own: FeatureLevel) -> Result<(), ValueError> {
    gossip.set(KEY, &own.to_string())
}

/// The feature level of a live node; `None` until it has announced one.
pub fn of(gossip: &Arc<ChitchatMembership>, node: NodeId) -> Option<FeatureLevel> {
    gossip.read_member(node, |member| member.values.get(KEY).filter(|_| member.live)?.parse().ok().map(FeatureLevel))
}
