//! The checksums that clients send with bodies, in headers or trailers. A checksum is verified while the body is read.
//! It is then stored with the object and returned in responses.
//!
//! The library s3s, which parses S3 requests, supports only half of the algorithms and does not compute checksums, so
//! checksums are parsed and formatted here. Values on the wire are base64. A composite checksum is computed from the
//! checksums of an object's parts. Its value ends in `-N`, where N is the number of parts.
//!
//! Invariants: a trailer that was announced but not sent is an error. Nothing is committed before the checksum has been
//! compared (`BodyFinish`).
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/userguide/checking-object-integrity.html>

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::StreamExt;
use http::{HeaderMap, HeaderName, HeaderValue};
use meridian_object::{
    BodyFinish, ByteStream, Checksum, ChecksumAlgorithm, CopyDigest, Hasher, ObjectError, RefusalCode, StreamError,
    UploadChecksum, computed_checksum,
};
use parking_lot::Mutex;
use s3s::dto::StreamingBlob;
use s3s::{S3Result, StdError};

use crate::protocol::body_in::BrokenBody;
use crate::protocol::context::{BodyFault, RequestContext};
use crate::protocol::errors::{invalid_request, invalid_value};
use crate::protocol::trailers::DeclaredTrailers;
use crate::protocol::xml::Xml;

pub(crate) const ALGORITHMS: [ChecksumAlgorithm; 10] = [
    ChecksumAlgorithm::Crc32,
    ChecksumAlgorithm::Crc32c,
    ChecksumAlgorithm::Crc64Nvme,
    ChecksumAlgorithm::Sha1,
    ChecksumAlgorithm::Sha256,
    ChecksumAlgorithm::Sha512,
    ChecksumAlgorithm::Md5,
    ChecksumAlgorithm::Xxhash64,
    ChecksumAlgorithm::Xxhash3,
    ChecksumAlgorithm::Xxhash128,
];

const HEADER_PREFIX: &str = "x-amz-checksum-";
/// An `x-amz-checksum-` header with one of these suffixes carries no checksum.
const NO_CLAIMS: [&str; 3] = ["algorithm", "mode", "type"];

const SEVERAL: &str = "Expecting a single x-amz-checksum- header. Multiple checksum Types are not allowed.";

/// The algorithm for uploads without a checksum, as in S3.
pub(crate) const ALGORITHM_DEFAULT: ChecksumAlgorithm = ChecksumAlgorithm::Crc64Nvme;
/// The header that names the checksum algorithm of the client's SDK.
pub(crate) const SDK_ALGORITHM: &str = "x-amz-sdk-checksum-algorithm";
const SDK_ALGORITHM_NAME: HeaderName = HeaderName::from_static(SDK_ALGORITHM);

/// S3's name of an algorithm, such as `CRC32`.
pub(crate) fn name(algorithm: ChecksumAlgorithm) -> &'static str {
    match algorithm {
        ChecksumAlgorithm::Crc32 => "CRC32",
        ChecksumAlgorithm::Crc32c => "CRC32C",
        ChecksumAlgorithm::Crc64Nvme => "CRC64NVME",
        ChecksumAlgorithm::Sha1 => "SHA1",
        ChecksumAlgorithm::Sha256 => "SHA256",
        ChecksumAlgorithm::Sha512 => "SHA512",
        ChecksumAlgorithm::Md5 => "MD5",
        ChecksumAlgorithm::Xxhash64 => "XXHASH64",
        ChecksumAlgorithm::Xxhash3 => "XXHASH3",
        ChecksumAlgorithm::Xxhash128 => "XXHASH128",
    }
}

/// Parses the name of an algorithm, ignoring case.
///
/// # Errors
/// `InvalidRequest` for an algorithm that S3 does not know.
pub(crate) fn named(text: &str) -> S3Result<ChecksumAlgorithm> {
    let found = ALGORITHMS.into_iter().find(|algorithm| name(*algorithm).eq_ignore_ascii_case(text));
    found.ok_or_else(|| {
        let mut valid = ALGORITHMS.map(name);
        valid.sort_unstable();
        let valid = valid.join(", ");
        invalid_request(format!(
            "Checksum algorithm provided is unsupported. Please try again with any of the valid types: [{valid}]"
        ))
    })
}

/// Parses the checksum parameters of CreateMultipartUpload: the algorithm and the checksum type (`kind`). The type
/// selects whether the object's checksum is computed from all its bytes or from the checksums of its parts.
///
/// # Errors
/// `InvalidRequest` for a checksum type without an algorithm, or a type that the algorithm does not support, as in S3.
pub(crate) fn upload_checksum(algorithm: Option<&str>, kind: Option<&str>) -> S3Result<Option<UploadChecksum>> {
    let (algorithm, kind) = (algorithm.map(named).transpose()?, kind.map(is_composite).transpose()?);
    let Some(algorithm) = algorithm else {
        let text = "The x-amz-checksum-type header can only be used with the x-amz-checksum-algorithm header.";
        return if kind.is_some() { Err(invalid_request(text)) } else { Ok(None) };
    };
    let composite = kind.unwrap_or(algorithm != ChecksumAlgorithm::Crc64Nvme);
    let offered = match composite {
        true => algorithm != ChecksumAlgorithm::Crc64Nvme,
        false => {
            matches!(algorithm, ChecksumAlgorithm::Crc32 | ChecksumAlgorithm::Crc32c | ChecksumAlgorithm::Crc64Nvme)
        }
    };
    if offered {
        return Ok(Some(UploadChecksum { algorithm, composite }));
    }
    let (kind, name) = (kind_name(composite), name(algorithm).to_ascii_lowercase());
    Err(invalid_request(format!("The {kind} checksum type cannot be used with the {name} checksum algorithm.")))
}

/// # Errors
/// `InvalidRequest` for a checksum type that S3 does not know.
pub(crate) fn is_composite(kind: &str) -> S3Result<bool> {
    let found = [true, false].into_iter().find(|composite| kind_name(*composite).eq_ignore_ascii_case(kind));
    found.ok_or_else(|| invalid_request("Value for x-amz-checksum-type header is invalid."))
}

/// S3's name of a checksum type.
pub(crate) fn kind_name(composite: bool) -> &'static str {
    if composite { "COMPOSITE" } else { "FULL_OBJECT" }
}

/// The header or trailer that carries a checksum of this algorithm.
pub(crate) fn header(algorithm: ChecksumAlgorithm) -> &'static str {
    match algorithm {
        ChecksumAlgorithm::Crc32 => "x-amz-checksum-crc32",
        ChecksumAlgorithm::Crc32c => "x-amz-checksum-crc32c",
        ChecksumAlgorithm::Crc64Nvme => "x-amz-checksum-crc64nvme",
        ChecksumAlgorithm::Sha1 => "x-amz-checksum-sha1",
        ChecksumAlgorithm::Sha256 => "x-amz-checksum-sha256",
        ChecksumAlgorithm::Sha512 => "x-amz-checksum-sha512",
        ChecksumAlgorithm::Md5 => "x-amz-checksum-md5",
        ChecksumAlgorithm::Xxhash64 => "x-amz-checksum-xxhash64",
        ChecksumAlgorithm::Xxhash3 => "x-amz-checksum-xxhash3",
        ChecksumAlgorithm::Xxhash128 => "x-amz-checksum-xxhash128",
    }
}

fn length(algorithm: ChecksumAlgorithm) -> usize {
    match algorithm {
        ChecksumAlgorithm::Crc32 | ChecksumAlgorithm::Crc32c => 4,
        ChecksumAlgorithm::Crc64Nvme | ChecksumAlgorithm::Xxhash64 | ChecksumAlgorithm::Xxhash3 => 8,
        ChecksumAlgorithm::Md5 | ChecksumAlgorithm::Xxhash128 => 16,
        ChecksumAlgorithm::Sha1 => 20,
        ChecksumAlgorithm::Sha256 => 32,
        ChecksumAlgorithm::Sha512 => 64,
    }
}

/// Formats a checksum as base64. A composite checksum gets the suffix `-N`, where N is `parts`.
pub(crate) fn text(checksum: &Checksum, parts: usize) -> String {
    let value = BASE64.encode(&checksum.value);
    if checksum.composite { format!("{value}-{parts}") } else { value }
}

/// Checksums that are formatted for a response, each with its algorithm.
pub(crate) type Texts = Vec<(ChecksumAlgorithm, String)>;

/// Formats checksums for a response. `parts` is the number of parts of a multipart object.
pub(crate) fn texts(checksums: &[Checksum], parts: usize) -> Texts {
    checksums.iter().map(|checksum| (checksum.algorithm, text(checksum, parts))).collect()
}

/// Adds a header for each checksum to a response.
pub(crate) fn add_headers(headers: &mut HeaderMap, checksums: Texts) {
    for (algorithm, text) in checksums {
        let value = HeaderValue::try_from(text).expect("base64 text is a valid header value");
        headers.insert(HeaderName::from_static(header(algorithm)), value);
    }
}

/// Writes an element for each checksum into an XML document.
pub(crate) fn write_elements(xml: &mut Xml, checksums: &[Checksum], parts: usize) {
    for checksum in checksums {
        xml.text(&format!("Checksum{}", name(checksum.algorithm)), &text(checksum, parts));
    }
}

/// The checksum type of an object: `FULL_OBJECT` or `COMPOSITE`.
pub(crate) fn type_name(checksums: &[Checksum]) -> Option<&'static str> {
    checksums.first().map(|first| kind_name(first.composite))
}

fn decode(algorithm: ChecksumAlgorithm, text: &str) -> Option<Vec<u8>> {
    BASE64.decode(text).ok().filter(|value| value.len() == length(algorithm))
}

fn bad_value(algorithm: ChecksumAlgorithm) -> String {
    format!("Value for {} header is invalid.", header(algorithm))
}

/// The checksum of the whole object in the headers of a CompleteMultipartUpload request.
///
/// # Errors
/// `InvalidRequest` for several checksums, and for an invalid value.
pub(crate) fn of_whole_object(headers: &HeaderMap) -> S3Result<Vec<Checksum>> {
    let given = ALGORITHMS.into_iter().filter_map(|algorithm| Some((algorithm, headers.get(header(algorithm))?)));
    let given: Vec<(ChecksumAlgorithm, &HeaderValue)> = given.collect();
    if given.len() > 1 {
        return Err(invalid_request(SEVERAL));
    }
    given.into_iter().map(|(algorithm, value)| of_text(algorithm, value.to_str().unwrap_or_default())).collect()
}

/// The checksum of a part in the body of a CompleteMultipartUpload request.
///
/// # Errors
/// `InvalidArgument` for an invalid value or for several checksums. Several checksums are refused because only one of
/// them would be verified.
pub(crate) fn of_part(given: &[(ChecksumAlgorithm, String)]) -> S3Result<Option<Checksum>> {
    let checksum = match given {
        [] => return Ok(None),
        [(algorithm, text)] => {
            decode(*algorithm, text).map(|value| Checksum { algorithm: *algorithm, value, composite: false })
        }
        _ => None,
    };
    let value = || given.iter().map(|(algorithm, text)| format!("{}:{text};", name(*algorithm))).collect::<String>();
    let text = "Invalid Base64 or multiple checksums present in request";
    checksum.map(Some).ok_or_else(|| invalid_value("Checksum", &value(), text))
}

/// Parses a base64 checksum. If it has the suffix `-N` (the number of parts), it is composite.
///
/// # Errors
/// `InvalidRequest`.
pub(crate) fn of_text(algorithm: ChecksumAlgorithm, text: &str) -> S3Result<Checksum> {
    let (value, composite) = match text.rsplit_once('-') {
        Some((value, parts)) if parts.parse::<u16>().is_ok() => (value, true),
        _ => (text, false),
    };
    let value = decode(algorithm, value).ok_or_else(|| invalid_request(bad_value(algorithm)))?;
    Ok(Checksum { algorithm, value, composite })
}

/// The checksum that a request announces for its body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Promised {
    pub algorithm: ChecksumAlgorithm,
    /// `None` if the value is sent in a trailer.
    pub value: Option<Vec<u8>>,
}

/// Reads the checksum that a request carries or announces.
///
/// # Errors
/// `InvalidRequest` for more than one checksum, for an invalid value and for an unknown checksum header. If such a
/// checksum were ignored, the client would assume that it was verified.
pub(crate) fn promised(headers: &HeaderMap) -> S3Result<Option<Promised>> {
    let mut found = Vec::new();
    for name in headers.keys() {
        let claim = name.as_str().strip_prefix(HEADER_PREFIX).filter(|claim| !NO_CLAIMS.contains(claim));
        let Some(value) = claim.and_then(|_| headers.get(name)) else { continue };
        let algorithm = ALGORITHMS.into_iter().find(|algorithm| header(*algorithm) == name);
        let unknown = || invalid_request("The algorithm type you specified in x-amz-checksum- header is invalid.");
        let algorithm = algorithm.ok_or_else(unknown)?;
        if headers.get_all(name).iter().any(|other| other != value) {
            return Err(invalid_request(SEVERAL));
        }
        let value = value.to_str().ok().and_then(|text| decode(algorithm, text));
        let value = value.ok_or_else(|| invalid_request(bad_value(algorithm)))?;
        found.push(Promised { algorithm, value: Some(value) });
    }
    for trailer in DeclaredTrailers::of(headers).names() {
        let algorithm = ALGORITHMS.into_iter().find(|algorithm| trailer == header(*algorithm));
        let unknown = || invalid_request("The value specified in the x-amz-trailer header is not supported.");
        found.push(Promised { algorithm: algorithm.ok_or_else(unknown)?, value: None });
    }
    if found.len() > 1 {
        return Err(invalid_request(SEVERAL));
    }
    let found = found.pop();
    if let Some(announced) = headers.get(SDK_ALGORITHM_NAME) {
        check_sdk_algorithm(announced, found.as_ref())?;
    }
    Ok(found)
}

/// # Errors
/// `InvalidRequest` if the request has no checksum of the announced algorithm.
fn check_sdk_algorithm(announced: &HeaderValue, found: Option<&Promised>) -> S3Result<()> {
    let announced = announced.to_str().unwrap_or_default();
    let known = ALGORITHMS.into_iter().find(|algorithm| name(*algorithm).eq_ignore_ascii_case(announced));
    let invalid = || invalid_request(format!("Value for {SDK_ALGORITHM} header is invalid."));
    let known = known.ok_or_else(invalid)?;
    match found {
        None => Err(invalid_request(format!(
            "{SDK_ALGORITHM} specified, but no corresponding x-amz-checksum-* or x-amz-trailer headers were found."
        ))),
        Some(found) if found.algorithm != known => Err(invalid()),
        Some(_) => Ok(()),
    }
}

/// A body whose checksum is computed as it is read. `finish` compares the checksum after the body has ended.
pub(crate) struct VerifiedBody {
    pub stream: ByteStream,
    pub finish: Option<BodyFinish>,
}

/// Wraps the body of an upload so that the `promised` checksum is verified. A value that is sent in a trailer is read
/// from `context` after the body has ended.
pub(crate) fn verified(
    body: Option<StreamingBlob>,
    promised: Option<Promised>,
    context: Option<Arc<RequestContext>>,
) -> VerifiedBody {
    let Some(body) = body else {
        let finish = promised.map(|promised| {
            let computed = Hasher::new(promised.algorithm).finish();
            finish_with(promised, context, move || computed)
        });
        return VerifiedBody { stream: Box::pin(futures::stream::empty()), finish };
    };
    let Some(promised) = promised else {
        let stream = body.map(move |piece| piece.map_err(|error| broken(&error, context.as_deref())));
        return VerifiedBody { stream: Box::pin(stream), finish: None };
    };
    let hasher = Arc::new(Mutex::new(Some(Hasher::new(promised.algorithm))));
    let feeding = Arc::clone(&hasher);
    let of_trailers = context.clone();
    let stream = body.map(move |piece| {
        let bytes = piece.map_err(|error| broken(&error, context.as_deref()))?;
        if let Some(hasher) = feeding.lock().as_mut() {
            hasher.update(&bytes);
        }
        Ok(bytes)
    });
    let computed = move || hasher.lock().take().map(Hasher::finish).unwrap_or_default();
    VerifiedBody { stream: Box::pin(stream), finish: Some(finish_with(promised, of_trailers, computed)) }
}

/// Computes S3's default checksum for a body, unless the client sends a checksum.
pub(crate) fn with_default(body: VerifiedBody) -> VerifiedBody {
    if body.finish.is_some() {
        return body;
    }
    let (stream, finish) = computed_checksum(ALGORITHM_DEFAULT, body.stream);
    VerifiedBody { stream, finish: Some(finish) }
}

/// Computes the checksum of the bytes that a copy writes. There is no expected value to compare it with.
pub(crate) fn computed(algorithm: ChecksumAlgorithm) -> CopyDigest {
    Box::new(move |body| computed_checksum(algorithm, body))
}

fn finish_with(
    promised: Promised,
    context: Option<Arc<RequestContext>>,
    computed: impl FnOnce() -> Vec<u8> + Send + 'static,
) -> BodyFinish {
    Box::new(move || {
        let algorithm = promised.algorithm;
        let expected = match promised.value {
            Some(value) => value,
            None => {
                let text = context.as_ref().and_then(|context| context.body.trailer(header(algorithm)));
                let text = text.ok_or_else(|| ObjectError::Refused {
                    code: RefusalCode::MalformedTrailer,
                    message: format!("The request announced the trailer {} and did not contain it.", header(algorithm)),
                })?;
                decode(algorithm, text).ok_or_else(|| ObjectError::Refused {
                    code: RefusalCode::InvalidRequest,
                    message: format!("Value for {} trailing header is invalid.", header(algorithm)),
                })?
            }
        };
        let value = computed();
        if value != expected {
            return Err(ObjectError::ChecksumMismatch { algorithm: name(algorithm).to_owned() });
        }
        Ok(vec![Checksum { algorithm, value, composite: false }])
    })
}

/// Converts a read error of the body to a `StreamError`, and records its cause in the context.
fn broken(error: &StdError, context: Option<&RequestContext>) -> StreamError {
    let text = error.to_string();
    let fault = error.downcast_ref::<BrokenBody>().map(|broken| broken.0.clone());
    if let Some(context) = context {
        context.body.set_fault(fault.unwrap_or_else(|| BodyFault::Disconnected(text.clone())));
    }
    StreamError::Client(text)
}

#[cfg(test)]
mod tests;
