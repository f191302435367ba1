//! Disks: durability, damage, lack of space, and the return of space.

mod damaged_store;
mod data_disks;
mod durability;
mod erasure_codes;
mod full_disk;
mod many_volumes;
mod reclaim;
mod releases;
mod space;
mod verification;
