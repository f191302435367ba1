//! The rows of multipart uploads. They exist only in the datacenter that has created the upload.

pub(crate) mod operations;
