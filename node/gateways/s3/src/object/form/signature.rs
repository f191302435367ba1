//! Verifies the signature of a browser form. The credential, date and signature are fields of the form.
//!
//! Invariants: a form with any signature field is never treated as anonymous. Without a valid signature, a client can
//! learn only whether an access key exists.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/sigv4-authentication-HTTPPOST.html>; for Version 2
//! <https://docs.aws.amazon.com/AmazonS3/latest/userguide/HTTPPOSTExamples.html>

use crate::protocol::error_details::with_details;
use meridian_sigv4::{ALGORITHM, Scope, verify_policy, verify_policy_v2};
use meridian_upload_bodies::field_of;
use s3s::{S3Error, S3ErrorCode, S3Result};

use crate::auth::credentials::CredentialsProvider;
use crate::auth::key_holder::KeyHolder;
use crate::protocol::errors::{error, invalid_argument, mechanism_not_offered};
use crate::protocol::principal::Principal;
use crate::protocol::signature_fields::TOKEN_HEADER;

/// The form fields of Signature Version 2.
const FIELDS_V2: [&str; 3] = ["policy", "signature", "awsaccesskeyid"];
const FIELDS: [&str; 5] = ["policy", "x-amz-signature", "x-amz-credential", "x-amz-algorithm", "x-amz-date"];

/// The parsed `x-amz-credential` field.
struct Credential<'f> {
    access_key: &'f str,
    day: &'f str,
    scope: Scope,
}

/// Returns the access key and the principal that signed a form; `None` for a form without policy and signature.
///
/// # Errors
/// `InvalidArgument` for a field that is missing or malformed, `InvalidAccessKeyId`, `SignatureDoesNotMatch`.
pub(super) async fn signer<'f>(
    fields: &'f [(String, String)],
    credentials: &dyn CredentialsProvider,
    signature_v2: bool,
) -> S3Result<Option<(&'f str, Principal)>> {
    let field = |wanted: &str| field_of(fields, wanted);
    let is_v4 = field("x-amz-signature").is_some();
    if !is_v4 && FIELDS_V2[1..].iter().any(|name| field(name).is_some()) {
        if !signature_v2 {
            return Err(mechanism_not_offered());
        }
        let [policy, signature, access_key] = FIELDS_V2.map(|name| field(name).ok_or_else(|| missing(name)));
        let (policy, signature, access_key) = (policy?, signature?, access_key?);
        let holder = KeyHolder::of(credentials, access_key).await?;
        let holds = verify_policy_v2(holder.secret(), policy, signature);
        return known(access_key, holder, holds, fields, credentials).await;
    }
    if FIELDS.iter().all(|name| field(name).is_none()) {
        return Ok(None);
    }
    if FIELDS[1..].iter().all(|name| field(name).is_none()) {
        return Err(crate::protocol::errors::access_denied()); // a policy that nothing signs
    }
    let [policy, signature, credential, algorithm, date] = FIELDS.map(|name| field(name).ok_or_else(|| missing(name)));
    let (policy, signature, credential) = (policy?, signature?, parse(credential?)?);
    if algorithm? != ALGORITHM {
        return Err(invalid_argument("X-Amz-Algorithm", "only supports AWS4-HMAC-SHA256"));
    }
    if !date?.starts_with(credential.day) {
        return Err(invalid_argument("X-Amz-Date", "must match the date in the credential"));
    }
    let holder = KeyHolder::of(credentials, credential.access_key).await?;
    let holds = verify_policy(holder.secret(), credential.day, &credential.scope, policy, signature);
    known(credential.access_key, holder, holds, fields, credentials).await
}

/// Returns the access key and its principal. `holds` is the result of the signature check; if it is false, the error is
/// `SignatureDoesNotMatch`.
async fn known<'f>(
    access_key: &'f str,
    holder: KeyHolder,
    holds: bool,
    fields: &[(String, String)],
    credentials: &dyn CredentialsProvider,
) -> S3Result<Option<(&'f str, Principal)>> {
    if !holds {
        let signature = field_of(fields, "x-amz-signature").or(field_of(fields, "signature")).unwrap_or_default();
        let policy = field_of(fields, "policy").unwrap_or_default();
        let details = [("AWSAccessKeyId", access_key), ("StringToSign", policy), ("SignatureProvided", signature)];
        return Err(with_details(S3Error::new(S3ErrorCode::SignatureDoesNotMatch), details));
    }
    let token = field_of(fields, TOKEN_HEADER).filter(|token| !token.is_empty());
    let principal = holder.principal(credentials, access_key, token).await?;
    Ok(Some((access_key, principal)))
}

fn missing(name: &str) -> S3Error {
    let text = format!(
        "Bucket POST must contain a field named '{name}'.  If it is specified, please check the order of the fields."
    );
    error(S3ErrorCode::InvalidArgument, text)
}

/// Parses a credential of the form `ACCESSKEY/20151229/us-east-1/s3/aws4_request`.
fn parse(text: &str) -> S3Result<Credential<'_>> {
    let odd = || invalid_argument("X-Amz-Credential", "must be ACCESSKEY/DAY/REGION/s3/aws4_request");
    let mut fields = text.rsplitn(5, '/');
    let mut next = || fields.next().ok_or_else(odd);
    let (terminator, service, region, day, access_key) = (next()?, next()?, next()?, next()?, next()?);
    let is_day = day.len() == 8 && day.bytes().all(|byte| byte.is_ascii_digit());
    if terminator != "aws4_request" || service != "s3" || !is_day || access_key.is_empty() {
        return Err(odd());
    }
    Ok(Credential { access_key, day, scope: Scope::new(region, service) })
}

#[cfg(test)]
mod tests {
    use meridian_sigv4::{SecretKey, sign_policy};

    use super::*;
    use crate::auth::credentials::CredentialsError;
    use crate::protocol::testing::principal;

    struct Ann;

    #[meridian_boxed::boxed]
    impl CredentialsProvider for Ann {
        async fn principal(&self, access_key: &str) -> Result<Option<Principal>, CredentialsError> {
            Ok((access_key == "AK/1").then(|| principal("ann", false)))
        }
    }

    fn signed() -> Vec<(String, String)> {
        let signature = sign_policy(&SecretKey::new("s"), "20151229", &Scope::new("dc-a", "s3"), "cG9saWN5");
        let own = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        vec![
            own("policy", "cG9saWN5"),
            own("x-amz-credential", "AK/1/20151229/dc-a/s3/aws4_request"),
            own("x-amz-algorithm", ALGORITHM),
            own("x-amz-date", "20151229T000000Z"),
            own("x-amz-signature", &signature),
        ]
    }

    async fn signer_of(fields: Vec<(String, String)>) -> Result<Option<String>, String> {
        signer_with(fields, true).await
    }

    async fn signer_with(fields: Vec<(String, String)>, signature_v2: bool) -> Result<Option<String>, String> {
        let signer = signer(&fields, &Ann, signature_v2).await;
        signer
            .map(|it| it.map(|(key, it)| format!("{key} {}", it.identity.name)))
            .map_err(|refused| refused.code().as_str().to_owned())
    }

    #[tokio::test]
    async fn a_signed_form_identifies_its_signer_and_an_unsigned_form_is_anonymous() {
        assert_eq!(signer_of(signed()).await, Ok(Some("AK/1 ann".to_owned())));
        assert_eq!(signer_of(vec![("key".to_owned(), "k".to_owned())]).await, Ok(None));
    }

    #[tokio::test]
    async fn missing_malformed_or_forged_fields_are_refused() {
        for place in 0..5 {
            let mut fields = signed();
            fields.remove(place);
            assert_eq!(signer_of(fields).await, Err("InvalidArgument".to_owned()), "field {place}");
        }
        for (place, value, code) in [
            (0, "b3RoZXI=", "SignatureDoesNotMatch"),
            (1, "AK/2/20151229/dc-a/s3/aws4_request", "InvalidAccessKeyId"),
            (1, "AK/1/20151230/dc-a/s3/aws4_request", "InvalidArgument"),
            (1, "AK/1/20151229/dc-b/s3/aws4_request", "SignatureDoesNotMatch"),
            (1, "AK/1/20151229/dc-a/iam/aws4_request", "InvalidArgument"),
            (1, "AK", "InvalidArgument"),
            (2, "AWS4-HMAC-SHA1", "InvalidArgument"),
            (4, "00", "SignatureDoesNotMatch"),
        ] {
            let mut fields = signed();
            fields[place].1 = value.to_owned();
            assert_eq!(signer_of(fields).await, Err(code.to_owned()), "{value}");
        }
    }

    #[tokio::test]
    async fn version_two_signs_the_policy_alone() {
        let form = |signature: &str| {
            let pairs = [("policy", "cG9saWN5"), ("signature", signature), ("awsaccesskeyid", "AK/1")];
            pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec()
        };
        let good = "kWRKRZd+2hb+Njz3yyb+nny+Pyo=";
        assert_eq!(signer_of(form(good)).await, Ok(Some("AK/1 ann".to_owned())));
        assert_eq!(signer_with(form(good), false).await, Err("InvalidRequest".to_owned()));
        assert_eq!(signer_of(form("AAAA")).await, Err("SignatureDoesNotMatch".to_owned()));
        for place in 0..3 {
            let mut fields = form(good);
            fields.remove(place);
            assert_eq!(signer_of(fields).await, Err("InvalidArgument".to_owned()), "field {place}");
        }
    }
}
