//! How far replication has progressed, and waits for it.

pub(crate) mod ack;
pub(crate) mod causal_token;
pub(crate) mod closing;
pub(crate) mod rates;
pub(crate) mod stable;
pub(crate) mod wait;
pub(crate) mod written_places;
