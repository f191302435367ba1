//! What the APIs of the REST port share, which are those of `meridian-rest` and `meridian-webdav`: the form of an error
//! response, conditional headers, the refusal of unknown parameters, the limit on the requests of one caller, and the
//! way to the S3 gateway.

mod access;
mod caller;
mod conditions;
mod media;
mod refusal;
mod s3_handler;
mod understood;

pub use caller::{Caller, TooMany};
pub use conditions::{allows_range, http_date, preconditions, range, unix_ms};
pub use media::type_of;
pub use refusal::refuse;
pub use s3_handler::{S3Body, S3Handler};
pub use understood::{NotUnderstood, Understood, check_read, check_trailers};
