//! Checkers that compare what clients saw with what was acknowledged.

pub mod ledger;
pub mod linearizable;
pub mod reading;
pub mod replicas;
pub mod rivals;
