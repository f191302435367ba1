//! Nodes and datacenters that join, fail, return and leave.

mod datacenters;
mod forgotten_datacenter;
mod leaving_datacenter;
mod lost_datacenter;
mod many_nodes;
mod membership;
mod missing_copies;
mod rebuilt_datacenter;
mod recovery;
mod repair;
mod replica_faults;
mod replicated_volumes;
mod restored_disk;
mod several_nodes;
mod slow_follower;
mod upgrade;
