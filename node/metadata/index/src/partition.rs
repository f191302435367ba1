//! The state of a partition, and of its logs. A partition stores one log for each *origin*, the datacenter that wrote
//! its entries. A *cursor* is the position up to which the log of an origin has been applied here.

pub(crate) mod copy;
