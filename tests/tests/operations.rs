//! What operators use: commands, the status, drills, secrets and workers.

mod commands;
mod drill;
mod operator;
mod secrets;
mod workers;
