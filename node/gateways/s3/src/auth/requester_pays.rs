//! Requester-pays buckets. A caller from another account must state in each request that it agrees to pay.
//!
//! Meridian does not bill requests. It still enforces the setting, because owners use it to prevent accidental reads by
//! others.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/userguide/RequesterPaysBuckets.html>

use meridian_object::{BucketRow, DocumentKind};
use s3s::{S3Result, dto};

use crate::auth::policy_request::PolicyRequest;
use crate::protocol::document_xml::from_text;

/// The header, or the parameter of a presigned URL, with which a caller agrees to pay.
const PAYER: &str = "x-amz-request-payer";
pub(crate) const REQUESTER: &str = "requester";

/// Whether callers other than the bucket's owner pay for their requests.
///
/// # Errors
/// `MalformedXML` for a stored document that can't be read.
pub(crate) fn requester_pays(row: &BucketRow) -> S3Result<bool> {
    let Some(text) = row.settings.document(DocumentKind::RequestPayment) else { return Ok(false) };
    let payment: dto::RequestPaymentConfiguration = from_text(text)?;
    Ok(payment.payer.as_str() == dto::Payer::REQUESTER)
}

/// Whether a request's sender agrees to pay.
pub(crate) fn agrees_to_pay(request: PolicyRequest<'_>) -> bool {
    let header = request.headers.get(PAYER).map(|value| value.as_bytes() == REQUESTER.as_bytes());
    header.unwrap_or_else(|| request.query(PAYER).as_deref() == Some(REQUESTER))
}
