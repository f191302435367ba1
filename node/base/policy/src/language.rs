//! The policy language: documents, their principals, patterns and conditions, and the caller that they are applied to.

pub(crate) mod caller;
pub(crate) mod condition;
pub(crate) mod document;
pub(crate) mod pattern;
pub(crate) mod principals;
pub(crate) mod values;
