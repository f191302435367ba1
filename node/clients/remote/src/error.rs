//! Errors that clients may see.
//!
//! Invariant: of a response, only the status and the error code are kept. Its text may contain the access key, and the
//! URL of a request names the bucket and the object.

use std::error::Error;

use meridian_s3_client::xml;
use object_store::client::HttpError;

/// The longest error code of a store that is passed on, in bytes.
const CODE_LENGTH_MAX: usize = 64;

/// A failed use of a remote. The text contains no credentials, so clients may see it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the remote {remote} {cause}")]
pub struct RemoteError {
    pub remote: String,
    pub cause: String,
}

impl RemoteError {
    pub fn new(remote: &str, error: &object_store::Error) -> Self {
        Self { remote: remote.to_owned(), cause: cause(error) }
    }
}

/// The status and the error code with which a store has refused a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ErrorResponse {
    pub status: Option<u16>,
    pub code: Option<String>,
}

impl ErrorResponse {
    /// Reads them from the text of the error, because the library exports no type that has them.
    pub fn of(error: &object_store::Error) -> Self {
        let text = error.to_string();
        let status = text.split_once("status code: ").and_then(|(_, rest)| rest.get(..3)?.parse::<u16>().ok());
        let is_code =
            |code: &String| code.len() <= CODE_LENGTH_MAX && code.bytes().all(|it| it.is_ascii_alphanumeric());
        let code = text.find("<Code>").and_then(|start| xml::text(&text[start..], "Code")).filter(is_code);
        Self { status, code }
    }
}

fn cause(error: &object_store::Error) -> String {
    let mut causes = std::iter::successors(Some(error as &(dyn Error + 'static)), |error| (*error).source());
    if let Some(failure) = causes.find_map(|cause| cause.downcast_ref::<HttpError>()?.source()) {
        return format!("is unavailable: {failure}");
    }
    let (text, ErrorResponse { status, code }) = (error.to_string(), ErrorResponse::of(error));
    match (status, code.as_deref()) {
        (_, Some("InvalidObjectState" | "BlobArchived")) => {
            "has moved the object to an archive class; restore it there, and remove the rule that archives it".into()
        }
        (Some(421), _) => "is this cluster itself, so it would keep nothing elsewhere".into(),
        (Some(status), Some(code)) => format!("responded with {status} {code}"),
        (Some(status), None) => format!("responded with {status}"),
        _ if text.contains("redirect") => "responded with a redirect; check its region".into(),
        _ => "sent an invalid response".into(),
    }
}
