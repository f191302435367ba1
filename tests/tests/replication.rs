//! Replication between datacenters, over links that work and links that fail.

mod backpressure;
mod clocks;
mod cut_and_heal;
mod equality;
mod home_buckets;
mod latency;
mod left_write_freezes;
mod link_limits;
mod loss_budget;
mod one_write_crosses;
mod promise;
mod relay;
mod remote_ack;
mod sessions;
