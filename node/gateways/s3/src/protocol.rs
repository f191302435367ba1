//! The S3 wire protocol. These modules parse the target, operation, parameters and body of a request, and build errors
//! and XML responses.
//!
//! Nothing here decides whether a request is allowed, and nothing reads or writes objects.

pub(crate) mod body_in;
pub(crate) mod checksums;
pub(crate) mod conditions;
pub(crate) mod context;
pub(crate) mod copy_source;
pub(crate) mod document_xml;
pub(crate) mod encoded_words;
pub(crate) mod error_details;
pub(crate) mod error_response;
pub(crate) mod errors;
pub(crate) mod lifecycle_marks;
pub(crate) mod logged_head;
pub(crate) mod object_errors;
pub(crate) mod operation;
pub(crate) mod principal;
pub(crate) mod signature_fields;
pub(crate) mod sse;
pub(crate) mod subresources;
pub(crate) mod target;
#[cfg(test)]
pub(crate) mod testing;
pub(crate) mod trailers;
pub(crate) mod version_ids;
pub(crate) mod wire_values;
pub(crate) mod xml;
pub(crate) mod xml_body;
