//! The messages, enums and services of a `.proto` file.

use crate::Definition;

pub fn definitions(file: &str, source: &str) -> Vec<Definition> {
    let code: Vec<&str> = source.lines().map(|line| line.split("//").next().unwrap_or_default()).collect();
    let code = code.join(" ");
    let mut found = Vec::new();
    let mut open: Vec<Definition> = Vec::new();
    for piece in code.split_inclusive(['{', '}', ';']) {
        let words: Vec<&str> = piece.trim_end_matches(['{', '}', ';']).split_whitespace().collect();
        let statement = words.join(" ");
        match piece.chars().last() {
            Some('{') => {
                let outer = open.last().map_or(file, |outer| &outer.head);
                open.push(Definition { head: format!("{outer} {statement}"), members: Vec::new() });
            }
            Some('}') => found.extend(open.pop()),
            Some(';') => open.last_mut().into_iter().for_each(|inner| inner.members.push(statement.clone())),
            _ => {}
        }
    }
    found
}
