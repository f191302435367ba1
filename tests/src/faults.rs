//! Faults of links, disks, clocks and stores.

pub mod links;
pub mod own_network;
pub mod power_disk;
pub mod row_fault;
pub mod stepped_clock;
pub mod sync_fault;
