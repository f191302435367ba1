//! Reads as much of Rust's syntax as the layout rules need: words, punctuation and matching brackets.

use std::fs;
use std::path::{Path, PathBuf};

use crate::rust_files;

/// A file of a crate, without its comments, literals and test code.
pub struct SourceFile {
    pub path: PathBuf,
    /// The path of the module inside its crate. It is empty for the root of the crate.
    pub module: Vec<String>,
    pub tokens: Vec<String>,
}

/// The files below `src` that are compiled without `cfg(test)`.
pub fn shipped_files(src: &Path) -> Vec<SourceFile> {
    let (mut files, mut test_modules) = (Vec::new(), Vec::new());
    for path in rust_files(src) {
        let inside = path.strip_prefix(src).unwrap().with_extension("");
        let mut module: Vec<String> = inside.iter().map(|part| part.to_str().unwrap().to_owned()).collect();
        module.pop_if(|last| ["lib", "main", "mod"].contains(&last.as_str()));
        let mut tokens = tokens(&fs::read_to_string(&path).unwrap());
        while let Some(start) = tokens.windows(7).position(|words| words == ["#", "[", "cfg", "(", "test", ")", "]"]) {
            let item: Vec<String> = tokens.drain(start..end_of_item(&tokens, start)).collect();
            if let [.., keyword, name, _] = &item[..]
                && keyword == "mod"
            {
                test_modules.push([&module[..], std::slice::from_ref(name)].concat());
            }
        }
        files.push(SourceFile { path, module, tokens });
    }
    files.retain(|file| !test_modules.iter().any(|module| file.module.starts_with(module)));
    files
}

/// The place after the item, field or statement that begins at `start`.
pub fn end_of_item(tokens: &[String], start: usize) -> usize {
    let mut place = start;
    while let Some(token) = tokens.get(place) {
        match token.as_str() {
            ";" => return place + 1,
            "}" => return place,
            "{" => return closing(tokens, place) + 1,
            "(" | "[" => place = closing(tokens, place),
            _ => {}
        }
        place += 1;
    }
    place
}

/// The place of the bracket that closes the one at `open`.
pub fn closing(tokens: &[String], open: usize) -> usize {
    let mut depth = 0;
    let length = tokens[open..].iter().position(|token| {
        depth += i32::from("([{".contains(token.as_str())) - i32::from(")]}".contains(token.as_str()));
        depth == 0
    });
    open + length.expect("the brackets of a source file are balanced")
}

/// The tokens between the bracket at `open` and its partner, without those inside further brackets.
pub fn outermost(tokens: &[String], open: usize) -> Vec<(usize, &str)> {
    let (mut found, mut place, end) = (Vec::new(), open + 1, closing(tokens, open));
    while place < end {
        found.push((place, tokens[place].as_str()));
        place = if "([{".contains(tokens[place].as_str()) { closing(tokens, place) + 1 } else { place + 1 };
    }
    found
}

pub fn tokens(mut text: &str) -> Vec<String> {
    let mut tokens = Vec::new();
    while let Some(first) = text.chars().next() {
        let word = text.find(|letter: char| !letter.is_alphanumeric() && letter != '_').unwrap_or(text.len());
        let hashes = text[word..].bytes().take_while(|byte| *byte == b'#').count();
        let after = |start: usize, end: &str| text[start..].find(end).map_or(text.len(), |at| start + at + end.len());
        let (length, is_kept) = match first {
            '/' if text.starts_with("//") => (after(0, "\n"), false),
            '/' if text.starts_with("/*") => (after(0, "*/"), false),
            _ if ["r", "br"].contains(&&text[..word]) && text[word + hashes..].starts_with('"') => {
                (after(word + hashes + 1, &format!("\"{}", "#".repeat(hashes))), false)
            }
            '"' => {
                let mut end = 1;
                while text.as_bytes()[end] != b'"' {
                    end += if text.as_bytes()[end] == b'\\' { 2 } else { 1 };
                }
                (end + 1, false)
            }
            '\'' if text.starts_with("'\\") => (after(3, "'"), false),
            '\'' if text.chars().nth(2) == Some('\'') => (after(1, "'"), false),
            _ if text.starts_with("::") || text.starts_with("->") => (2, true),
            _ => (word.max(first.len_utf8()), !first.is_whitespace()),
        };
        tokens.extend(is_kept.then(|| text[..length].to_owned()));
        text = &text[length..];
    }
    tokens
}

#[test]
fn comments_and_literals_are_not_tokens() {
    let text = "a::b('{', '\\'', &'c d, \"\\\"}\", r#\"\"{\"#) // {\n/* { */ -> e";
    assert_eq!(tokens(text).join(" "), "a :: b ( , , & ' c d , , ) -> e");
}
