//! The client of the admin API, for the commands and the drivers.

mod client;

pub use client::{AdminClient, Retry};
