//! Writing and deleting one blob.

use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use meridian_blobs::{BLOB_SIZE_MAX, PutBlob};
use serde::Serialize;
use utoipa::ToSchema;

use super::BlobState;
use super::address::NamedBlob;
use super::authority::announced_sha256;
use super::responses::{argument, arguments, json_response, refuse, refuse_blob, refuse_unknown};
use super::understood::{DELETE_BLOB, WRITE_BLOB};
use super::upload::{Refused, Upload, with_upload};
use crate::openapi::{BAD_REQUEST, Description, JSON};

#[derive(Serialize, ToSchema)]
#[schema(as = StoredBlob)]
struct Stored<'a> {
    name: &'a str,
    size: u64,
    #[serde(rename = "eTag")]
    etag: &'a str,
}

#[derive(Serialize, ToSchema)]
struct Deleted {
    /// In bytes.
    size: u64,
}

pub(super) fn description() -> Description {
    with_upload(Description::new("writeBlob", "Write a blob"))
        .authorized()
        .query::<u64>("ts", "The modification time, in seconds since the Unix epoch")
        .query::<String>("ttl", "How long it lives, at most as long as its fid allows: 3m, 4h, 5d, 6w, 7M, 8y")
        .query::<String>("jwt", "The token, where no header can be sent")
        .response::<Stored>(201, JSON, "The blob is stored")
        .errors(&[BAD_REQUEST, (409, "The fid names other bytes, or belongs to another datacenter")])
        .errors(&[(413, "Larger than a blob may be"), (415, "Another kind of multipart, or an encoded body")])
}

pub(super) fn delete_description() -> Description {
    Description::new("deleteBlob", "Delete a blob")
        .authorized()
        .query::<String>("jwt", "The token, where no header can be sent")
        .response::<Deleted>(202, JSON, "The blob is deleted")
        .errors(&[BAD_REQUEST])
}

pub(crate) async fn write(State(state): State<BlobState>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let uri = &parts.uri;
    let Some(blob) = NamedBlob::parse(uri.path()) else { return no_such_path(uri) };
    let authority = match state.may_write(&parts, blob.address).await {
        Ok(authority) => authority,
        Err(error) => return error.response(uri),
    };
    if let Err(unknown) = WRITE_BLOB.check(&arguments(uri), &parts.headers) {
        return refuse_unknown(uri, &unknown);
    }
    let (modified_unix_ms, ttl_ms) = match (modified(uri), ttl(uri)) {
        (Ok(modified), Ok(ttl_ms)) => (modified, ttl_ms),
        (Err(reason), _) | (_, Err(reason)) => return refuse(uri, StatusCode::BAD_REQUEST, &reason),
    };
    let upload = match Upload::take(&parts, body, blob.file_name(), BLOB_SIZE_MAX as u64).await {
        Ok(upload) => upload,
        Err(Refused(status, reason)) => return refuse(uri, status, &reason),
    };
    let Upload { name, content_type, body, length, size_max, content_md5, is_form, refused_trailer } = upload;
    if is_form && authority.sha256.is_some() {
        let reason = "send a form as UNSIGNED-PAYLOAD, or with a token: the hash of a form can't be verified";
        return refuse(uri, StatusCode::BAD_REQUEST, reason);
    }
    let put = PutBlob {
        address: blob.address,
        name: name.clone(),
        content_type,
        modified_unix_ms,
        ttl_ms,
        body,
        length,
        size_max,
        content_md5,
        sha256: authority.sha256.or_else(|| announced_sha256(&parts.headers).filter(|_| !is_form)),
    };
    match state.blobs.put_blob(put).await {
        Ok(stored) => {
            let response = Stored { name: &name, size: stored.size, etag: &stored.etag };
            json_response(uri, StatusCode::CREATED, &response)
        }
        Err(error) => match refused_trailer.get() {
            Some(unknown) => refuse_unknown(uri, unknown),
            None => refuse_blob(uri, &error),
        },
    }
}

pub(crate) async fn delete(State(state): State<BlobState>, request: Request) -> Response {
    let (parts, _) = request.into_parts();
    let uri = &parts.uri;
    let Some(blob) = NamedBlob::parse(uri.path()) else { return no_such_path(uri) };
    if let Err(error) = state.may_write(&parts, blob.address).await {
        return error.response(uri);
    }
    if let Err(unknown) = DELETE_BLOB.check(&arguments(uri), &parts.headers) {
        return refuse_unknown(uri, &unknown);
    }
    match state.blobs.delete_blob(blob.address).await {
        Ok(size) => json_response(uri, StatusCode::ACCEPTED, &Deleted { size }),
        Err(error) => refuse_blob(uri, &error),
    }
}

pub(super) fn no_such_path(uri: &Uri) -> Response {
    refuse(uri, StatusCode::NOT_FOUND, "there is no such path")
}

/// Parses the parameter `ts`, the modification time in seconds since the Unix epoch. Returns milliseconds.
fn modified(uri: &Uri) -> Result<Option<u64>, String> {
    let Some(text) = argument(uri, "ts") else { return Ok(None) };
    let seconds = text.parse::<u64>().ok().and_then(|seconds| seconds.checked_mul(1000));
    seconds.map(Some).ok_or_else(|| "ts is a time in seconds since the Unix epoch".to_owned())
}

/// The time to live that a request specifies, in milliseconds.
///
/// # Errors
/// Why the value is not valid.
pub(crate) fn ttl(uri: &Uri) -> Result<Option<u64>, String> {
    argument(uri, "ttl").filter(|text| !text.is_empty()).map(|text| ttl_ms(&text)).transpose()
}

/// Parses a `ttl`: a number followed by one of the units `s`, `m`, `h`, `d`, `w`, `M` or `y`. The default unit is
/// minutes. Returns milliseconds.
pub(super) fn ttl_ms(text: &str) -> Result<u64, String> {
    const MINUTE_MS: u64 = 60_000;
    const DAY_MS: u64 = 24 * 60 * MINUTE_MS;
    let refused = || format!("{text:?} is not a valid ttl: use a number and s, m, h, d, w, M or y, such as 3d");
    let digits = text.trim_end_matches(|unit: char| unit.is_ascii_alphabetic());
    let unit_ms = match &text[digits.len()..] {
        "s" => 1000,
        "" | "m" => MINUTE_MS,
        "h" => 60 * MINUTE_MS,
        "d" => DAY_MS,
        "w" => 7 * DAY_MS,
        "M" => 30 * DAY_MS,
        "y" => 365 * DAY_MS,
        _ => return Err(refused()),
    };
    let number = digits.parse::<u64>().map_err(|_| refused())?;
    if number == 0 { Err(refused()) } else { number.checked_mul(unit_ms).ok_or_else(refused) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_values_have_units() {
        assert_eq!((ttl_ms("3m"), ttl_ms("3"), ttl_ms("2h")), (Ok(180_000), Ok(180_000), Ok(7_200_000)));
        assert_eq!((ttl_ms("1w"), ttl_ms("1M")), (Ok(7 * 86_400_000), Ok(30 * 86_400_000)));
        assert_eq!((ttl_ms("90s"), ttl_ms("1y")), (Ok(90_000), Ok(365 * 86_400_000)));
        for text in ["", "m", "0d", "-1d", "3x", "3dd", "99999999999999999y", "3 d", "é"] {
            assert!(ttl_ms(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn ts_is_in_seconds() {
        let modified = |query: &str| modified(&format!("/3,01637037d6?{query}").parse().unwrap());
        assert_eq!((modified("ts=5"), modified("x=1")), (Ok(Some(5000)), Ok(None)));
        assert!(modified("ts=x").is_err() && modified("ts=18446744073709551615").is_err());
    }
}
