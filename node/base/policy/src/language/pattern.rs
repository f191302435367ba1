//! Matches patterns that contain `*`, `?` and policy variables such as `${aws:username}`.
//!
//! The pattern's parts before the first `*` and after the last `*` are compared character by character. The part
//! between them is matched with the shift-and algorithm of Baeza-Yates and Gonnet. Each position in the pattern has one
//! bit. The bit is set if the text read so far matches the pattern up to that position. Each character of the text
//! advances all bits at once. The bit at a `*` also stays set, because `*` matches any number of characters. There is
//! no backtracking.
//!
//! Invariants: a match reads the text once, and each character costs one step per 64 characters of the pattern. A
//! pattern that contains a variable without a value matches nothing. A variable's value is taken literally, so that a
//! client can't inject a wildcard.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::language::caller::Context;

const WORD_BITS: usize = 64;
const ASCII: usize = 128;
/// Converting one character to lower case produces at most this many characters.
const CASE_GROWTH_MAX: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Token {
    Literal(char),
    /// `?`
    One,
    /// `*`
    Many,
}

impl Token {
    fn of(letter: char) -> Self {
        match letter {
            '*' => Token::Many,
            '?' => Token::One,
            other => Token::Literal(other),
        }
    }

    fn takes(self, letter: Option<char>) -> bool {
        match self {
            Token::Literal(wanted) => letter == Some(wanted),
            Token::One => letter.is_some(),
            // `*` matches any number of characters, so `match_tokens` handles it separately.
            Token::Many => false,
        }
    }
}

/// Whether a pattern of `*` and `?` matches all of a text.
pub fn is_match(pattern: &str, text: &str) -> bool {
    matches(pattern, text, None)
}

/// Whether a pattern matches all of a text. `context` is `None` where variables are not supported.
pub(crate) fn matches(pattern: &str, text: &str, context: Option<&Context>) -> bool {
    match context.filter(|_| pattern.contains("${")) {
        None => match_tokens(pattern.chars().map(Token::of), text),
        Some(context) => {
            tokens(pattern, context, text.len()).is_some_and(|tokens| match_tokens(tokens.iter().copied(), text))
        }
    }
}

/// Returns `text` with its variables replaced. `*` and `?` have no special meaning here. `found` is the value that the
/// caller will compare the result with. Returns `None` if a variable has no value, or if the values of the variables
/// are too long for the result to match `found`.
pub(crate) fn expanded<'a>(text: &'a str, context: Option<&Context>, found: &str) -> Option<Cow<'a, str>> {
    let Some(context) = context.filter(|_| text.contains("${")) else { return Some(Cow::Borrowed(text)) };
    let plain = |token: Token| match token {
        Token::Literal(literal) => literal,
        Token::One => '?',
        Token::Many => '*',
    };
    Some(tokens(text, context, found.len() * CASE_GROWTH_MAX)?.into_iter().map(plain).collect())
}

fn match_tokens(mut tokens: impl DoubleEndedIterator<Item = Token> + Clone, text: &str) -> bool {
    let mut text = text.chars();
    loop {
        let before = tokens.clone();
        match tokens.next() {
            None => return text.next().is_none(),
            Some(Token::Many) => {
                tokens = before;
                break;
            }
            Some(token) if token.takes(text.next()) => {}
            Some(_) => return false,
        }
    }
    while let Some(token) = tokens.next_back() {
        if token == Token::Many {
            return search(tokens, text.as_str());
        }
        if !token.takes(text.next_back()) {
            return false;
        }
    }
    false // unreachable: the pattern has a `*`
}

/// Whether `text` contains the tokens in the given order. Any characters may appear before the first token, after the
/// last token, and in place of each `*`.
fn search(tokens: impl Iterator<Item = Token>, text: &str) -> bool {
    let mut wanted = Vec::new();
    let mut after_many = vec![0];
    for token in tokens {
        if token == Token::Many {
            after_many.push(wanted.len());
        } else {
            wanted.push(token);
        }
    }
    if wanted.len() > text.len() {
        return false;
    }
    let words = wanted.len() / WORD_BITS + 1;
    let bits = |positions: &[usize]| {
        let mut bits = vec![0u64; words];
        positions.iter().for_each(|position| bits[position / WORD_BITS] |= 1 << (position % WORD_BITS));
        bits
    };
    let letters = Letters::new(&wanted, words);
    let (loops, end) = (bits(&after_many), bits(&[wanted.len()]));
    let mut reached = bits(&[0]);
    let is_at_end = |reached: &[u64]| reached[words - 1] & end[words - 1] != 0;
    for letter in text.chars() {
        if is_at_end(&reached) {
            return true;
        }
        let mut carry = 0;
        for ((reached, taken), loops) in reached.iter_mut().zip(letters.positions(letter)).zip(&loops) {
            let moved = *reached & taken;
            *reached = (moved << 1) | carry | (*reached & loops);
            carry = moved >> (WORD_BITS - 1);
        }
    }
    is_at_end(&reached)
}

/// Maps each character to a bitmap. The bitmap marks the pattern positions that match the character.
struct Letters {
    words: usize,
    /// One row of `words` words per character. Row 0 is shared by all characters that the pattern does not contain.
    positions: Vec<u64>,
    /// The row in `positions` of each ASCII character. `others` has the rows of all other characters.
    ascii: [u32; ASCII],
    others: BTreeMap<char, u32>,
}

impl Letters {
    fn new(wanted: &[Token], words: usize) -> Self {
        let mut letters = Self { words, positions: vec![0; words], ascii: [0; ASCII], others: BTreeMap::new() };
        for (position, token) in wanted.iter().enumerate().filter(|(_, token)| **token == Token::One) {
            debug_assert!(token.takes(Some('x')), "any letter");
            letters.positions[position / WORD_BITS] |= 1 << (position % WORD_BITS);
        }
        for (position, token) in wanted.iter().enumerate() {
            let Token::Literal(letter) = *token else { continue };
            let rows = u32::try_from(letters.positions.len() / words).unwrap_or(u32::MAX);
            let row = match letters.ascii.get_mut(letter as usize) {
                Some(row) => row,
                None => letters.others.entry(letter).or_default(),
            };
            if *row == 0 {
                *row = rows;
                letters.positions.extend_from_within(..words);
            }
            let start = *row as usize * words;
            letters.positions[start + position / WORD_BITS] |= 1 << (position % WORD_BITS);
        }
        letters
    }

    fn positions(&self, letter: char) -> &[u64] {
        let row = self.ascii.get(letter as usize).or_else(|| self.others.get(&letter)).copied().unwrap_or(0);
        &self.positions[row as usize * self.words..][..self.words]
    }
}

/// The tokens of a pattern with its variables replaced. `None` when a variable has no value, or when the pattern needs
/// more characters than `length_max`.
fn tokens(pattern: &str, context: &Context, length_max: usize) -> Option<Vec<Token>> {
    let (mut tokens, mut rest, mut length) = (Vec::new(), pattern, 0);
    while let Some(next) = rest.chars().next() {
        if let Some((name, behind)) = rest.strip_prefix("${").and_then(|body| body.split_once('}')) {
            let value = variable(name, context)?;
            length += value.chars().count();
            if length > length_max {
                return None;
            }
            tokens.extend(value.chars().map(Token::Literal));
            rest = behind;
            continue;
        }
        tokens.push(Token::of(next));
        rest = &rest[next.len_utf8()..];
    }
    Some(tokens)
}

/// Returns the value of a variable. `name` is the text between the braces: `*`, `?`, `$`, a condition key, or `key,
/// 'default'`.
fn variable<'a>(name: &'a str, context: &'a Context) -> Option<&'a str> {
    if let "*" | "?" | "$" = name {
        return Some(name);
    }
    match name.split_once(',') {
        None => context.single(name.trim()),
        Some((key, default)) => {
            let default = default.trim().strip_prefix('\'').and_then(|rest| rest.strip_suffix('\''));
            context.single(key.trim()).or(default)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[test]
    fn stars_and_question_marks_match_as_in_iam() {
        for (pattern, text, expected) in [
            ("", "", true),
            ("", "a", false),
            ("*", "", true),
            ("*", "a/b", true),
            ("a*c", "abbbc", true),
            ("a*c", "abbbd", false),
            ("a*a", "a", false),
            ("a?c", "abc", true),
            ("a?c", "ac", false),
            ("*?", "", false),
            ("?*?", "ab", true),
            ("*a*b*c*", "xxaxxbxxcxx", true),
            ("*a?b*", "a-a-b", true),
            ("*aab", "aaaab", true),
            ("*aba*", "abbabab", true),
            ("é?", "éà", true),
            ("*é?*", "xéày", true),
            ("a", "A", false),
            ("a**", "a", true),
        ] {
            assert_eq!(matches(pattern, text, None), expected, "{pattern:?} {text:?}");
        }
    }

    #[test]
    fn policy_variables_are_literal_and_absent_ones_match_nothing() {
        let mut context = Context::new();
        context.add("aws:username", "a*");
        let hit = |pattern: &str, text| matches(pattern, text, Some(&context));
        assert!(hit("home/${aws:username}/*", "home/a*/x") && !hit("home/${aws:username}/*", "home/ab/x"));
        assert!(!hit("${aws:nothing}", "") && hit("${aws:nothing, 'd'}", "d") && hit("${*}", "*") && !hit("${*}", "x"));
        assert_eq!(expanded("${aws:username}?", Some(&context), "a*?").as_deref(), Some("a*?"));
        assert_eq!(expanded("${aws:username}?", Some(&context), ""), None, "an overlong result was expanded");
        assert!(matches("${aws:username}", "${aws:username}", None), "without a context, variables must be literal");
    }

    /// The definition of a match, evaluated directly in exponential time.
    fn defined(pattern: &[char], text: &[char]) -> bool {
        match (pattern, text) {
            ([], []) => true,
            (['*', rest @ ..], _) => defined(rest, text) || (!text.is_empty() && defined(pattern, &text[1..])),
            ([wanted, rest @ ..], [letter, others @ ..]) => {
                (*wanted == '?' || wanted == letter) && defined(rest, others)
            }
            _ => false,
        }
    }

    #[test]
    fn short_patterns_match_the_definition() {
        let texts = |letters: &[char], length: usize| {
            let mut all = vec![Vec::new()];
            let mut last = all.clone();
            for _ in 0..length {
                last = last.iter().flat_map(|text| letters.iter().map(|it| [&text[..], &[*it]].concat())).collect();
                all.extend(last.clone());
            }
            all
        };
        for pattern in texts(&['a', 'b', '*', '?'], 5) {
            for text in texts(&['a', 'b'], 5) {
                let (shown, whole): (String, String) = (pattern.iter().collect(), text.iter().collect());
                assert_eq!(matches(&shown, &whole, None), defined(&pattern, &text), "{shown:?} {whole:?}");
            }
        }
    }

    #[test]
    fn patterns_longer_than_a_machine_word_match() {
        let text = "abcdefghij".repeat(40);
        for length in [63, 64, 65, 127, 128, 129, 300] {
            let part = &text[7..7 + length];
            assert!(matches(&format!("*{part}*"), &text, None), "{length}");
            assert!(matches(&format!("*{}?*", &part[..length - 1]), &text, None), "{length}");
            assert!(!matches(&format!("*{part}x*"), &text, None), "{length}");
        }
    }

    /// A backtracking algorithm would take a thousand times as long for the `hostile` pattern as for the `harmless`
    /// one.
    #[test]
    fn hostile_patterns_have_a_bounded_cost() {
        let text = "a".repeat(16 << 10);
        let shortest = |pattern: String| {
            let once = |_| {
                let started = Instant::now();
                assert!(!matches(&pattern, &text, None));
                started.elapsed()
            };
            (0..5).map(once).min().expect("five runs")
        };
        let (hostile, harmless) = (format!("*{}b*", "a".repeat(1024)), format!("*{}a*", "b".repeat(1024)));
        let (hostile, harmless) = (shortest(hostile), shortest(harmless));
        assert!(hostile < harmless * 50, "{hostile:?} {harmless:?}");
    }
}
