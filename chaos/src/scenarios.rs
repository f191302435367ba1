//! Small simulations of one subject each. Every seed runs all of them before it runs the simulated cluster.

pub(crate) mod boots;
pub(crate) mod forgetting;
pub(crate) mod full_copy;
pub(crate) mod importing;
pub(crate) mod loss;
pub(crate) mod lost_disks;
pub(crate) mod renames;
pub(crate) mod repair;
pub(crate) mod webhooks;
