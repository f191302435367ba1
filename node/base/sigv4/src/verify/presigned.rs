//! Presigned URLs: URLs whose query contains a SigV4 signature. The signature is valid for a limited time and for any
//! body.
//!
//! Invariants: the whole query except the signature is signed; a URL is valid from its date until it expires, and is
//! also accepted up to `SKEW_MS_MAX` before its date.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/sigv4-query-string-auth.html>

use http::request::Parts;

use crate::canonical::parameter;
use crate::date::AmzDate;
use crate::key::Scope;
use crate::payload::PayloadClaim;
use crate::verify::{SIGNATURE_LENGTH, SKEW_MS_MAX, VerifyError, parse_credential, parse_signed};

/// The signature parameters of a presigned URL, parsed but not verified yet.
pub struct PresignedUrl {
    pub(crate) access_key: String,
    pub(crate) scope: Scope,
    pub(crate) date: AmzDate,
    expires_s: u64,
    /// The names of the signed headers, joined by semicolons.
    pub(crate) signed: String,
    pub(crate) signature: [u8; SIGNATURE_LENGTH],
    pub(crate) payload: PayloadClaim,
}

impl PresignedUrl {
    /// `None` for a request whose query has no signature.
    ///
    /// # Errors
    /// `Malformed` and `Date` for a parameter that is missing or invalid.
    pub fn parse(parts: &Parts) -> Result<Option<Self>, VerifyError> {
        let value = |name: &str| parameter(&parts.uri, name);
        let Some(signature_hex) = value(crate::SIGNATURE_PARAMETER) else { return Ok(None) };
        let names = parts.uri.query().unwrap_or_default().split('&').filter_map(|pair| pair.split('=').next());
        if names.filter(|name| *name == crate::SIGNATURE_PARAMETER).count() > 1 {
            // Refuse a repeated signature parameter. The signature does not cover this parameter, so anyone could
            // append a second copy.
            return Err(VerifyError::Malformed);
        }
        let required = |name: &str| value(name).ok_or(VerifyError::Malformed);
        if required("X-Amz-Algorithm")? != crate::ALGORITHM {
            return Err(VerifyError::Malformed);
        }
        let mut signature = [0; SIGNATURE_LENGTH];
        hex::decode_to_slice(signature_hex, &mut signature).map_err(|_| VerifyError::Malformed)?;
        let credential = required("X-Amz-Credential")?;
        let (access_key, day, scope) = parse_credential(&credential).ok_or(VerifyError::Malformed)?;
        let date = AmzDate::parse(&required("X-Amz-Date")?).map_err(|_| VerifyError::Date)?;
        if date.day() != day {
            return Err(VerifyError::Date);
        }
        let expires_s = required("X-Amz-Expires")?.parse().map_err(|_| VerifyError::Malformed)?;
        let signed = required("X-Amz-SignedHeaders")?;
        parse_signed(&signed).ok_or(VerifyError::Malformed)?;
        let payload = match value("X-Amz-Content-Sha256") {
            None => PayloadClaim::Unsigned,
            Some(claim) => PayloadClaim::parse(Some(&claim)).ok_or(VerifyError::Payload)?,
        };
        Ok(Some(Self { access_key: access_key.to_owned(), scope, date, expires_s, signed, signature, payload }))
    }

    pub fn access_key(&self) -> &str {
        &self.access_key
    }

    /// Whether the signature covers a header of the request.
    pub fn covers(&self, name: &str) -> bool {
        self.signed.split(';').any(|signed| signed == name)
    }

    pub(crate) fn check_time(&self, now_unix_ms: u64) -> Result<(), VerifyError> {
        let age_ms = i128::from(now_unix_ms) - i128::from(self.date.unix_ms());
        if age_ms < -i128::from(SKEW_MS_MAX) {
            return Err(VerifyError::Skewed { skew_ms: self.date.distance_ms(now_unix_ms) });
        }
        if age_ms > i128::from(self.expires_s) * 1000 { Err(VerifyError::Expired) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;
    use crate::key::SecretKey;
    use crate::verify::Verifier;

    const SIGNED_UNIX_MS: u64 = 1_369_353_600_000; // 20130524T000000Z
    /// The example in AWS's documentation.
    const URL: &str = "https://examplebucket.s3.amazonaws.com/test.txt?X-Amz-Algorithm=AWS4-HMAC-SHA256\
        &X-Amz-Credential=AKIAIOSFODNN7EXAMPLE%2F20130524%2Fus-east-1%2Fs3%2Faws4_request&X-Amz-Date=20130524T000000Z\
        &X-Amz-Expires=86400&X-Amz-SignedHeaders=host\
        &X-Amz-Signature=aeeed9bbccd4d02ee5c0109b86d86835f995330da4c265957d157751f604d404";

    fn check(url: &str, header: Option<(&str, &str)>, now_unix_ms: u64) -> Result<(), VerifyError> {
        let mut request = Request::get(url).header("host", "examplebucket.s3.amazonaws.com");
        if let Some((name, value)) = header {
            request = request.header(name, value);
        }
        let parts = request.body(()).unwrap().into_parts().0;
        let claim = PresignedUrl::parse(&parts)?.expect("a signature");
        assert_eq!(claim.access_key(), "AKIAIOSFODNN7EXAMPLE");
        let secret = SecretKey::new("wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY");
        Verifier::new("s3").verify_url(&parts, &claim, &secret, now_unix_ms)
    }

    #[test]
    fn the_example_url_from_aws_is_valid_until_it_expires() {
        let life_ms = 86_400_000;
        for now in [SIGNED_UNIX_MS - SKEW_MS_MAX, SIGNED_UNIX_MS, SIGNED_UNIX_MS + life_ms] {
            assert_eq!(check(URL, None, now), Ok(()));
        }
        assert_eq!(check(URL, None, SIGNED_UNIX_MS + life_ms + 1000), Err(VerifyError::Expired));
        let early = check(URL, None, SIGNED_UNIX_MS - SKEW_MS_MAX - 1000);
        assert_eq!(early, Err(VerifyError::Skewed { skew_ms: SKEW_MS_MAX + 1000 }));
    }

    #[test]
    fn presigned_urls_reject_added_and_changed_parameters_and_headers() {
        for changed in [
            format!("{URL}&versionId=1"),
            URL.replace("test.txt", "other.txt"),
            URL.replace("Expires=86400", "Expires=86401"),
            URL.replace("us-east-1", "us-east-2"),
        ] {
            assert_eq!(check(&changed, None, SIGNED_UNIX_MS), Err(VerifyError::Mismatch), "{changed}");
        }
        let added = check(URL, Some(("x-amz-acl", "public-read")), SIGNED_UNIX_MS);
        assert_eq!(added, Err(VerifyError::Unsigned("x-amz-acl".to_owned())));
        let added = check(URL, Some(("x-meridian-move", "true")), SIGNED_UNIX_MS);
        assert_eq!(added, Err(VerifyError::Unsigned("x-meridian-move".to_owned())));
        assert_eq!(check(URL, Some((crate::PAYLOAD_HEADER, "UNSIGNED-PAYLOAD")), SIGNED_UNIX_MS), Ok(()));
        let repeated = check(&format!("{URL}&X-Amz-Signature=00"), None, SIGNED_UNIX_MS);
        assert_eq!(repeated, Err(VerifyError::Malformed));
        let capital = check(&URL.replace("=host&", "=Host&"), None, SIGNED_UNIX_MS);
        assert_eq!(capital, Err(VerifyError::Malformed));
    }
}
