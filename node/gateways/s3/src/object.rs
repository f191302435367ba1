//! The operations on objects, object versions and multipart uploads.

pub(crate) mod acl;
pub(crate) mod attributes;
pub(crate) mod copy;
pub(crate) mod delete;
pub(crate) mod form;
pub(crate) mod get;
pub(crate) mod get_attributes;
pub(crate) mod lifecycle_rules;
pub(crate) mod listing;
pub(crate) mod listing_versions;
pub(crate) mod locks;
pub(crate) mod moving;
pub(crate) mod multipart;
pub(crate) mod multipart_lists;
pub(crate) mod plain;
pub(crate) mod put;
pub(crate) mod replication_status;
pub(crate) mod restore;
pub(crate) mod tagging;
