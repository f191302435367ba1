//! Tests of `apply`, command by command. `convergence_tests` has more tests with several datacenters.

mod adopt;
mod catalog;
mod classes;
mod datacenters;
mod derived;
mod drive;
mod foreign;
mod forks;
mod growth;
mod history;
mod holds;
mod homes;
mod imports;
mod kms_keys;
mod local;
mod locks;
mod moves;
mod reclaim;
mod remote_stores;
mod stable;
mod transitions;
mod uploads;
mod users;
mod vdisks;
mod versions;
mod write_freezes;
