//! The S3 API: objects, access, protections, and the features of buckets.

mod access;
mod bucket_events;
mod encryption;
mod expired_session;
mod iam;
mod import;
mod keep_alive;
mod lifecycle;
mod locks;
mod multipart_elsewhere;
mod post_forms;
mod protection_rows;
mod protections;
mod replication_status;
mod s3_objects;
mod usage;
mod users;
