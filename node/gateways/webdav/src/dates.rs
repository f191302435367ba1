//! The ways in which clients set the modification time of a file. It is stored as `mtime`, which mounts show too.
//!
//! | client | how |
//! |---|---|
//! | Nextcloud, ownCloud, rclone | the header `X-OC-Mtime` of a PUT or MKCOL, or the property `lastmodified`; seconds |
//! | Windows | the property `Win32LastModifiedTime`; an HTTP date |
//! | WinSCP | the property `getlastmodified`; an HTTP date |

use axum::http::HeaderValue;
use axum::http::request::Parts;
use axum::response::Response;
use meridian_http_api::unix_ms;

use crate::failure::Failure;
use crate::headers::header_text;
use crate::xml::{self, Name};

const HEADER: &str = "x-oc-mtime";
pub(crate) const WINDOWS: (&str, &str) = ("urn:schemas-microsoft-com:", "Win32LastModifiedTime");
const NS_PER_MS: i128 = 1_000_000;

/// The time that a request gives its file, in nanoseconds since 1970.
///
/// # Errors
/// 400 if it is no time.
pub(crate) fn of_request(parts: &Parts) -> Result<Option<i128>, Failure> {
    let invalid = || Failure::bad_request("X-OC-Mtime must be the seconds since 1970");
    header_text(parts, HEADER)?.map(|text| of_seconds(text).ok_or_else(invalid)).transpose()
}

/// Confirms that the time of `of_request` was stored. Otherwise the client would send it again in a PROPPATCH.
pub(crate) fn confirmed(parts: &Parts, mut response: Response) -> Response {
    if parts.headers.contains_key(HEADER) {
        response.headers_mut().insert(HEADER, HeaderValue::from_static("accepted"));
    }
    response
}

/// Whether this property is the modification time.
pub(crate) fn is_modified(Name(namespace, name): &Name) -> bool {
    matches!((namespace.as_str(), name.as_str()), WINDOWS | (xml::PROTOCOL, "lastmodified" | "getlastmodified"))
}

/// The value of such a property, in nanoseconds since 1970.
pub(crate) fn of_property(element: &str) -> Option<i128> {
    let text = element.split(['<', '>']).nth(2)?.trim();
    unix_ms(text).map(|ms| i128::from(ms) * NS_PER_MS).or_else(|| of_seconds(text))
}

/// The fraction is dropped.
fn of_seconds(text: &str) -> Option<i128> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let seconds: i64 = whole.parse().ok().filter(|_| fraction.bytes().all(|byte| byte.is_ascii_digit()))?;
    Some(i128::from(seconds) * 1000 * NS_PER_MS)
}
