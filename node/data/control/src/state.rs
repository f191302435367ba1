//! The replicated state of the control group: its rows (`records`), its commands, the machine that applies them, and
//! the snapshot of all rows (`registry`). Nothing here performs I/O.

pub(crate) mod changes;
pub(crate) mod cluster_map;
pub(crate) mod command;
pub(crate) mod dropped_volumes;
pub(crate) mod error;
pub(crate) mod expiring_volumes;
pub(crate) mod group_restart;
pub(crate) mod kept_volumes;
pub(crate) mod layout_rows;
pub(crate) mod machine;
pub(crate) mod mirrors;
pub(crate) mod rebuild;
pub(crate) mod records;
pub(crate) mod registry;
pub(crate) mod renewal;
pub(crate) mod repair_rows;
pub(crate) mod watermarks;
