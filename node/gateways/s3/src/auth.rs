//! Identifies the sender of a request and checks its permissions.
//!
//! `authentication` verifies signatures. `access` and `guard` evaluate policies and access control lists.
//! `authorized` provides each operation with the bucket that the request was authorised for.

pub(crate) mod access;
pub(crate) mod access_check;
pub(crate) mod acl_wire;
pub(crate) mod actions;
pub(crate) mod authentication;
pub(crate) mod authorized;
pub(crate) mod catalog_users;
pub(crate) mod credentials;
pub(crate) mod extra_rules;
pub(crate) mod guard;
pub(crate) mod kept;
pub(crate) mod key_holder;
pub(crate) mod kms_rights;
pub(crate) mod policy_actions;
pub(crate) mod policy_request;
pub(crate) mod principals;
pub(crate) mod query_headers;
pub(crate) mod requester_pays;
pub(crate) mod row_access;
mod side_keys;
pub(crate) mod signature_scope;
pub(crate) mod upload_keys;
