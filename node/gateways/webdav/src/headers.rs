//! The request headers that several methods read.

use axum::http::request::Parts;
use meridian_http_api::Understood;

use crate::failure::Failure;
use crate::method::DavMethod;

/// Refuses a change with a parameter or a header that would be ignored (`unknown-is-refused`).
pub(crate) fn check_understood(method: DavMethod, parts: &Parts) -> Result<(), Failure> {
    let headers: &[&str] = match method {
        DavMethod::Options | DavMethod::Get | DavMethod::Head | DavMethod::Propfind => return Ok(()),
        // `put` refuses a range itself.
        DavMethod::Put => &["if-*", "content-md5", "content-range"],
        _ => &["if-*"],
    };
    let pairs = parts.uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
    let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    let given: Vec<_> = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    // The path names the file, so a name in this header changes nothing.
    let mut sent = parts.headers.clone();
    sent.remove("content-disposition");
    Understood { parameters: &[], headers }.check(&given, &sent).map_err(Failure::from)
}

/// The value of a header, if it is present.
///
/// # Errors
/// 400 if the value is not text. Such a header is not ignored, because it may have been meant to restrict the request.
pub(crate) fn header_text<'a>(parts: &'a Parts, name: &str) -> Result<Option<&'a str>, Failure> {
    let text = parts.headers.get(name).map(|value| value.to_str().map(str::trim)).transpose();
    text.map_err(|_| Failure::bad_request(format!("the header {name} is not ASCII text")))
}

/// How far below a folder a request reaches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Depth {
    Zero,
    One,
    Infinity,
}

impl Depth {
    pub fn of(parts: &Parts, default: Self) -> Result<Self, Failure> {
        match header_text(parts, "depth")? {
            None => Ok(default),
            Some("0") => Ok(Self::Zero),
            Some("1") => Ok(Self::One),
            Some(text) if text.eq_ignore_ascii_case("infinity") => Ok(Self::Infinity),
            Some(_) => Err(Failure::bad_request("Depth must be 0, 1 or infinity")),
        }
    }
}
