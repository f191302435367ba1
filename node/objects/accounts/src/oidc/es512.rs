//! Tokens that are signed with ES512, which the library for the other algorithms does not know.
//!
//! Source: RFC 7518, sections 3.4 and 6.2

use aws_lc_rs::signature::{ECDSA_P521_SHA512_FIXED, UnparsedPublicKey};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use serde_json::Value;

/// In bytes. Some providers leave out the leading zeros.
const COORDINATE_LENGTH: usize = 66;
const UNCOMPRESSED_POINT: u8 = 4;

/// Whether the JSON Web Key `key` has signed `token`.
pub(super) fn is_signed_by(token: &str, key: &Value) -> bool {
    let coordinate = |name: &str| {
        let bytes = BASE64.decode(key[name].as_str()?).ok()?;
        Some([vec![0; COORDINATE_LENGTH.checked_sub(bytes.len())?], bytes].concat())
    };
    let verified = || {
        let (message, signature) = token.rsplit_once('.')?;
        let point = [vec![UNCOMPRESSED_POINT], coordinate("x")?, coordinate("y")?].concat();
        UnparsedPublicKey::new(&ECDSA_P521_SHA512_FIXED, point)
            .verify(message.as_bytes(), &BASE64.decode(signature).ok()?)
            .ok()
    };
    key["kty"] == "EC" && key["crv"] == "P-521" && verified().is_some()
}
