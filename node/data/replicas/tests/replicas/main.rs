//! Tests of volumes that are replicated on several nodes. They use real files and real sockets, and they inject killed
//! nodes, network partitions, and wiped or failing disks.

mod appends;
mod cases;
mod cluster;
mod serving;
