//! The operations on buckets and their configuration.

pub(crate) mod access_log;
pub(crate) mod access_log_configuration;
pub(crate) mod access_log_lines;
pub(crate) mod acl;
pub(crate) mod buckets;
pub(crate) mod control_tags;
pub(crate) mod cors;
pub(crate) mod defaults;
pub(crate) mod documents;
pub(crate) mod headers;
pub(crate) mod lifecycle;
pub(crate) mod notification;
pub(crate) mod policy;
pub(crate) mod versioning;
