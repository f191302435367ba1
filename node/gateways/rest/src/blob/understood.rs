//! The parameters and headers that each operation on blobs obeys. `Understood` refuses the others, and describes the
//! patterns.
//!
//! Invariant: a name is listed for an operation only if its handler reads it, or if the result is the same without it.

use meridian_http_api::Understood;

pub(super) const ASSIGN: Understood = Understood {
    parameters: &["count", "dataCenter", "dataNode", "rack", "replication", "sentOn", "ttl"],
    headers: &["x-meridian-after"],
};
pub(super) const GROW: Understood =
    Understood { parameters: &["count", "replication"], headers: &["x-meridian-after"] };
/// A write never replaces a blob, which is what `If-None-Match: *` asks for.
pub(super) const WRITE_BLOB: Understood =
    Understood { parameters: &["jwt", "ts", "ttl"], headers: &["content-md5", "if-none-match=*", "x-meridian-after"] };
pub(super) const DELETE_BLOB: Understood = Understood { parameters: &["jwt"], headers: &["x-meridian-after"] };
/// The headers of the part of a form that holds its file.
pub(super) const FILE_IN_FORM: Understood = Understood { parameters: &[], headers: &["content-md5"] };

pub(super) const NOT_IN_READ_OF_BLOB: &[&str] = &["crop_*", "readDeleted", "response-*"];
