//! Fuzz check for the tokens and ids that clients send back. Each parser gets the whole input.

use std::fmt::{Debug, Display};
use std::str::FromStr;

use meridian_sigv4::{ClusterKey, NONCE_LENGTH, Purpose};
use meridian_types::{CausalToken, Fid, TraceParent, UploadId};

/// Checks that what is accepted means the same when it is written again, and that a sealed token can't be changed.
pub fn check(input: &[u8]) {
    check_sealed(input);
    let Ok(text) = str::from_utf8(input) else { return };
    if let Ok(token) = CausalToken::from_text(text) {
        assert_eq!(CausalToken::from_text(&token.to_text()).ok(), Some(token));
    }
    check_id::<Fid>(text);
    check_id::<UploadId>(text);
    check_id::<TraceParent>(text);
}

fn check_id<T: FromStr + Display + Debug + PartialEq>(text: &str) {
    if let Ok(id) = text.parse::<T>() {
        assert_eq!(id.to_string().parse::<T>().ok(), Some(id));
    }
}

/// Uses the input as a session token, and as a mask that changes a valid one.
fn check_sealed(input: &[u8]) {
    let key = ClusterKey::new([1; 32]);
    let opens = |access_key, token: &[u8]| key.open(Purpose::SessionToken, access_key, token).is_ok();
    let token = key.seal(Purpose::SessionToken, "ASIA", b"claims", [2; NONCE_LENGTH]);
    // The fuzzer sees the operands of comparisons, so it learns this token, and sends it as an input.
    assert_eq!(opens("ASIA", input), input == token, "a token was made up");
    let changed: Vec<u8> = token.iter().zip(input.iter().chain(std::iter::repeat(&0))).map(|(a, b)| a ^ b).collect();
    assert_eq!(opens("ASIA", &changed), changed == token, "a changed token is accepted");
    assert!(!opens("ASIB", &changed), "the token of another key is accepted");
}
