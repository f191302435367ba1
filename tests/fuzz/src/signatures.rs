//! Fuzz check for Signature Version 4. The input is a request: a line `METHOD URI`, a line `name: value` for each
//! header, an empty line, and the body.

use http::header::{AUTHORIZATION, HOST};
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, Request};
use meridian_sigv4::{Claim, Credentials, DATE_HEADER, PAYLOAD_HEADER, PayloadHash, Scope, SecretKey, Verifier, sign};

/// This secret key is used nowhere else, so no fuzz input can contain a valid signature.
const SECRET: &str = "of the fuzz target alone";
const NOW_UNIX_MS: u64 = 1_440_938_160_000; // 20150830T123600Z
/// Maximum number of headers that are taken from the input. The verifier accepts at most 100 signed headers, and
/// signing adds a few.
const HEADERS_MAX: usize = 90;

/// Checks that an unsigned request is refused, that a signed request is accepted, and that a request is refused if it
/// was changed after signing.
pub fn check(input: &[u8]) {
    let Some((mut parts, body)) = request(input) else { return };
    let body = PayloadHash::of(body);
    for service in ["s3", "meridian"] {
        assert!(!passes(&parts, service, &body), "an unsigned request was accepted");
    }
    for service in ["s3", "meridian"] {
        let credentials = Credentials { access_key: "AK".to_owned(), secret_key: SecretKey::new(SECRET) };
        if sign(&mut parts, &body, &credentials, &Scope::new("dc-a", service), NOW_UNIX_MS).is_err() {
            return;
        }
        assert!(passes(&parts, service, &body), "a signed request is refused");
        check_changes(&parts, service, &body);
    }
}

fn check_changes(signed: &Parts, service: &str, body: &PayloadHash) {
    let refused = |what: &str, change: &dyn Fn(&mut Parts)| {
        let mut changed = signed.clone();
        change(&mut changed);
        let is_same = changed.headers == signed.headers && changed.method == signed.method;
        assert!(is_same || !passes(&changed, service, body), "the request was accepted with {what}");
    };
    let (host, other) = (HOST, HeaderValue::from_static("other"));
    for name in signed.headers.keys().filter(|name| **name == host || name.as_str().starts_with("x-amz-")) {
        refused(&format!("another {name}"), &|parts| {
            parts.headers.insert(name, other.clone());
        });
        refused(&format!("a second {name}"), &|parts| {
            parts.headers.append(name, other.clone());
        });
        // Keep the Host header. Without it, the verifier takes the host from the URI, so the signature could still be
        // valid.
        refused(&format!("no {name}"), &|parts| {
            if *name != host {
                parts.headers.remove(name);
            }
        });
    }
    refused("a header that was not signed", &|parts| {
        parts.headers.insert("x-amz-unsigned", other.clone());
    });
    refused("another method", &|parts| parts.method = Method::OPTIONS);
    let authorization = signed.headers[AUTHORIZATION].to_str().expect("`sign` writes ASCII");
    let capital = HeaderValue::try_from(authorization.replace("SignedHeaders=host", "SignedHeaders=Host"));
    let capital = capital.expect("the changed header is still valid");
    refused("a capital letter in SignedHeaders", &|parts| {
        parts.headers.insert(AUTHORIZATION, capital.clone());
    });
}

fn passes(parts: &Parts, service: &str, body: &PayloadHash) -> bool {
    let Ok(claim) = Claim::parse(parts) else { return false };
    Verifier::new(service).verify(parts, &claim, &SecretKey::new(SECRET), Some(body), NOW_UNIX_MS).is_ok()
}

fn request(input: &[u8]) -> Option<(Parts, &[u8])> {
    let end = input.windows(2).position(|pair| pair == b"\n\n").unwrap_or(input.len());
    let body = input.get(end + 2..).unwrap_or_default();
    let mut lines = input[..end].split(|byte| *byte == b'\n');
    let first = std::str::from_utf8(lines.next()?).ok()?;
    let (method, uri) = first.split_once(' ')?;
    let (mut parts, ()) = Request::builder().method(method).uri(uri).body(()).ok()?.into_parts();
    parts.headers.insert(HOST, HeaderValue::from_static("h"));
    for line in lines.take(HEADERS_MAX) {
        let colon = line.iter().position(|byte| *byte == b':')?;
        let name = HeaderName::from_bytes(line[..colon].trim_ascii()).ok()?;
        parts.headers.append(name, HeaderValue::from_bytes(line[colon + 1..].trim_ascii()).ok()?);
    }
    // Skip inputs that repeat one of these headers. Signing sets these headers itself.
    for name in [DATE_HEADER, PAYLOAD_HEADER] {
        if parts.headers.get_all(name).iter().count() > 1 {
            return None;
        }
    }
    Some((parts, body))
}
