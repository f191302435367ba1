//! Tests volumes through their public interface: on real files, on disks with faults, and across power cuts.

mod append;
mod close;
mod crash;
mod damage;
mod disks;
mod faults;
mod live_needles;
mod mirrors;
mod overview;
mod seal;
mod setup;
mod sorted;
mod space;
mod twins;
mod unknown_needles;
