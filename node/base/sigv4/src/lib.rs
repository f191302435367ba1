//! AWS signatures of requests, for any region and service. The CLI creates Version 4 signatures in the `Authorization`
//! header, and the S3 and REST gateways verify them. Presigned URLs, signed chunks, browser forms and Version 2 are
//! specific to S3, and are only verified.
//!
//! The crate also manages the cluster key and its versions. This key seals (encrypts and authenticates) secrets and
//! session tokens.
//!
//! The crate does not read a clock, look up secrets or read bodies: the caller passes the time, the secret and the
//! payload's hash.
//!
//! Invariants: secrets and signatures are compared in constant time and never shown by `Debug`; a request is accepted
//! only if every `x-amz-*` header (and in Version 4 its `host`) was signed; the limit on clock skew is checked before
//! the signature, and no error reveals more than S3's own errors.
//!
//! Source: <https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_sigv-create-signed-request.html>

mod canonical;
mod chunks;
mod cluster_keys;
mod date;
mod form;
mod key;
mod payload;
mod percent;
mod seal;
mod sign;
mod verify;
mod version2;

pub use chunks::ChunkVerifier;
pub use cluster_keys::{ClusterKeys, KeyVersion, RetiredKey};
pub use date::{AmzDate, DateError};
pub use form::{sign_policy, verify_policy};
pub use key::{Scope, SecretKey};
pub use payload::{Chunked, PayloadClaim, PayloadHash, PayloadHasher};
pub use percent::{form_decoded, is_percent_encoded, percent_decoded, percent_encoded};
pub use seal::{
    BlobIdKey, ClusterKey, Deriver, NONCE_LENGTH, Purpose, SealError, key_version, sealed_prefix, split_sealed,
};
pub use sign::{Credentials, SignError, sign, sign_claim};
pub use verify::presigned::PresignedUrl;
pub use verify::{Claim, SKEW_MS_MAX, Verifier, VerifyError};
pub use version2::{ClaimV2, SUBRESOURCES, verify_policy_v2};

/// The algorithm of Version 4.
pub const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// The header with the time of signing.
pub const DATE_HEADER: &str = "x-amz-date";
/// The header with the payload's hash.
pub const PAYLOAD_HEADER: &str = "x-amz-content-sha256";
/// The query parameter with the signature of a presigned URL.
pub const SIGNATURE_PARAMETER: &str = "X-Amz-Signature";
/// The query parameter with a Version 2 signature.
pub const SIGNATURE_PARAMETER_V2: &str = "Signature";
/// The prefix of Meridian's own headers. They change what a request does, so a signature must cover them.
pub const OWN_HEADERS: &str = "x-meridian-";
