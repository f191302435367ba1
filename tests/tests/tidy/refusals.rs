//! The rule that refusals and errors are distinguished by their types. Their texts are for people, and may change.

use crate::layout::shipped_crates;
use crate::source::tokens;
use crate::{demand_none, shown};

/// The names of variables, fields and methods that hold an error or its text.
const TEXTS: [&str; 7] = ["message", "reason", "cause", "refusal", "error", "failure", "problem"];
const CONVERSIONS: [&str; 5] = ["as_str", "as_deref", "to_string", "to_lowercase", "to_ascii_lowercase"];
const SEARCHES: [&str; 6] = ["contains", "starts_with", "ends_with", "strip_prefix", "strip_suffix", "split_once"];
/// These read texts that have no type, because another project wrote them, or they decide only how a text is shown.
const EXCEPTIONS: [&str; 5] = [
    "node/base/env/src/free_space.rs", // the operating system, through RocksDB
    "node/gateways/s3/src/protocol/error_details.rs", // s3s
    "node/gateways/s3/src/protocol/errors.rs", // whether a reason is a whole sentence
    "node/metadata/store/src/engine/failure.rs", // RocksDB
    "node/objects/import/src/source.rs", // other stores
];

/// Whether the tokens begin with a search in the text of an error, a comparison of it with a constant, or a pattern of
/// an error with a literal. Literals are not tokens.
fn begins_with_a_match(tokens: &[&str]) -> bool {
    let is_constant = |word: &str| word.len() > 1 && !word.contains(char::is_lowercase);
    match tokens {
        [name, "::", _, "(", ")", rest @ ..] if name.ends_with("Error") => {
            let closing = rest.iter().take_while(|token| **token == ")").count();
            matches!(rest[closing..], ["=", ">", ..] | ["|" | "if", ..])
        }
        [name, rest @ ..] if TEXTS.contains(name) => {
            let mut rest = rest.strip_prefix(&["(", ")"]).unwrap_or(rest);
            while let [".", method, "(", ")", later @ ..] = rest
                && CONVERSIONS.contains(method)
            {
                rest = later;
            }
            match rest {
                [".", method, "(", ..] => SEARCHES.contains(method),
                ["=" | "!", "=", "Some", "(", next, ..] | ["=" | "!", "=", next, ..] => {
                    ["{", "}", ")", ";", ",", "&", "|", "="].contains(next) || is_constant(next)
                }
                _ => false,
            }
        }
        _ => false,
    }
}

fn first_match(tokens: &[String]) -> Option<String> {
    let tokens: Vec<&str> = tokens.iter().map(String::as_str).collect();
    let start = (0..tokens.len()).find(|start| begins_with_a_match(&tokens[*start..]))?;
    Some(tokens[start..tokens.len().min(start + 8)].concat())
}

#[test]
fn no_refusal_is_matched_by_its_text() {
    let mut problems = Vec::new();
    for file in shipped_crates().flat_map(|(_, files)| files) {
        let place = shown(&file.path);
        if !EXCEPTIONS.contains(&place.as_str()) {
            problems.extend(first_match(&file.tokens).map(|code| format!("{place}: {code}")));
        }
    }
    demand_none("matches on the text of an error; give the case a variant or a field instead", &problems);
}

#[test]
fn matches_on_texts_are_found() {
    for code in [
        r#"failure.message.starts_with("SlowDown")"#,
        r#"error.to_string().contains("full")"#,
        "status.message() == NOTICE",
        r#"if reason == "busy" {}"#,
        r#"Err(ObjectError::Busy("renamed")) => {}"#,
    ] {
        assert!(first_match(&tokens(code)).is_some(), "{code}");
    }
    for code in ["row.reason == CopyReason::DisksLost", r#"Err(ObjectError::Busy("renamed")),"#] {
        assert_eq!(first_match(&tokens(code)), None);
    }
}
