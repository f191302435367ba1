//! Fuzz check for browser uploads (POST forms). The input is a multipart form with the boundary `b`. Its field `policy`
//! holds the policy as plain JSON, and the check encodes it as base64.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use futures::executor::block_on;
use futures::{StreamExt, stream};
use meridian_upload_bodies::{Form, PostPolicy, StreamError};

const BUCKET: &str = "photos";
const NOW_UNIX_MS: u64 = 1_440_938_160_000; // 20150830T123600Z

/// Checks three properties. Splitting a form into pieces does not change the result. A policy rejects a field for which
/// it has no condition. An expired policy rejects every form.
pub fn check(input: &[u8]) {
    let step = 1 + input.len() % 7;
    let form = read(input, input.len());
    assert_eq!(form, read(input, step), "the result differs for pieces of {step} bytes");

    let Some(FormParts { mut fields, .. }) = form else { return };
    let Some((_, policy)) = fields.iter().find(|(name, _)| name == "policy") else { return };
    let _ = PostPolicy::parse(policy);
    let Ok(policy) = PostPolicy::parse(&BASE64.encode(policy)) else { return };
    if policy.check(&fields, BUCKET, NOW_UNIX_MS).is_ok() {
        assert!(policy.check(&fields, BUCKET, u64::MAX).is_err(), "an expired policy allows a form");
        // This field name is as long as the whole input, so the policy can't have a condition for it.
        fields.push(("x".repeat(input.len()), String::new()));
        assert!(policy.check(&fields, BUCKET, NOW_UNIX_MS).is_err(), "a field without a condition was accepted");
    }
}

#[derive(Debug, PartialEq)]
struct FormParts {
    fields: Vec<(String, String)>,
    file_name: String,
    /// `None` if the form ended in the middle of the file.
    file: Option<Vec<u8>>,
}

fn read(input: &[u8], step: usize) -> Option<FormParts> {
    let pieces: Vec<Result<Bytes, StreamError>> =
        input.chunks(step.max(1)).map(|piece| Ok(Bytes::copy_from_slice(piece))).collect();
    block_on(async {
        let form = Form::read(stream::iter(pieces), "multipart/form-data; boundary=b").await.ok()?;
        let file: Vec<Result<Bytes, StreamError>> = form.file.collect().await;
        let file = file.into_iter().collect::<Result<Vec<Bytes>, _>>().ok().map(|pieces| pieces.concat());
        Some(FormParts { fields: form.fields, file_name: form.file_name, file })
    })
}
