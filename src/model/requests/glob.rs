//! Redis-style glob patterns: `*`, `?`, `[a-z]`, `[^x]`, and `\` to escape the next character.
//!
//! Matching takes at most O(text length × pattern length) time.

use crate::data::key::{Database, KeyRange};

/// Returns true if `text` matches `pattern`.
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let (mut at, mut in_text) = (0, 0);
    // The pattern position after the last `*`, and the text position at that point, for backtracking.
    let mut star: Option<(usize, usize)> = None;
    while in_text < text.len() {
        match pattern.get(at) {
            Some(b'*') => {
                star = Some((at + 1, in_text));
                at += 1;
            }
            Some(_) if let Some(next) = match_byte(&pattern[at..], text[in_text]) => {
                at += next;
                in_text += 1;
            }
            _ => match &mut star {
                // Backtrack: the star consumes one more byte.
                Some((after_star, taken)) => {
                    *taken += 1;
                    (at, in_text) = (*after_star, *taken);
                }
                None => return false,
            },
        }
    }
    pattern[at..].iter().all(|byte| *byte == b'*')
}

/// Returns the literal prefix that every matching text starts with.
pub fn prefix(pattern: &[u8]) -> Vec<u8> {
    let (mut prefix, mut at) = (Vec::new(), 0);
    while let Some(byte) = pattern.get(at) {
        match (byte, pattern.get(at + 1)) {
            (b'*' | b'?' | b'[', _) => break,
            (b'\\', Some(escaped)) => {
                prefix.push(*escaped);
                at += 2;
            }
            (literal, _) => {
                prefix.push(*literal);
                at += 1;
            }
        }
    }
    prefix
}

/// If the first element of `pattern` matches `byte`, returns the length of that element.
fn match_byte(pattern: &[u8], byte: u8) -> Option<usize> {
    match pattern {
        [b'?', ..] => Some(1),
        [b'[', set @ ..] => {
            let (is_in, length) = in_set(set, byte);
            is_in.then_some(length + 1)
        }
        [b'\\', escaped, ..] => (*escaped == byte).then_some(2),
        [literal, ..] => (*literal == byte).then_some(1),
        [] => None,
    }
}

/// Returns whether `byte` is in a character class, and the length of the class including its closing bracket.
/// An unclosed class extends to the end of the pattern.
fn in_set(set: &[u8], byte: u8) -> (bool, usize) {
    let (is_negated, mut at) = if set.first() == Some(&b'^') { (true, 1) } else { (false, 0) };
    let mut found = false;
    while let Some(first) = set.get(at) {
        match (first, set.get(at + 1), set.get(at + 2)) {
            (b']', _, _) => return (found != is_negated, at + 1),
            (b'\\', Some(escaped), _) => {
                found |= *escaped == byte;
                at += 2;
            }
            (low, Some(b'-'), Some(high)) => {
                found |= (*low.min(high)..=*low.max(high)).contains(&byte);
                at += 3;
            }
            (literal, _, _) => {
                found |= *literal == byte;
                at += 1;
            }
        }
    }
    (found != is_negated, at)
}

/// Returns the range of keys in `database` that can match `pattern`. System keys never match.
pub fn range(database: Database, pattern: &[u8]) -> KeyRange {
    let range = database.with_prefix(&prefix(pattern)).unwrap_or_else(|_| database.range());
    range.intersection(&database.range())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn patterns_match_as_in_redis() {
        let yes = [
            ("*", ""),
            ("h?llo", "hello"),
            ("h*llo", "heeeello"),
            ("h[ae]llo", "hallo"),
            ("h[^e]llo", "hallo"),
            ("h[a-b]llo", "hbllo"),
            (r"a\*b", "a*b"),
            ("**a**", "bab"),
            ("[z-a]", "m"),
            ("a[b", "ab"),
            ("", ""),
            (r"[\]]", "]"),
        ];
        for (pattern, text) in yes {
            assert!(matches(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
        }
        let no =
            [("h?llo", "hllo"), ("h[^e]llo", "hello"), (r"a\*b", "axb"), ("a*", "ba"), ("", "a"), ("a", "")];
        for (pattern, text) in no {
            assert!(!matches(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
        }
    }

    #[test]
    fn many_stars_do_not_take_exponential_time() {
        assert!(!matches(&b"*a".repeat(50), &[b'a'; 5_000][..49]));
        assert!(!matches(&[b"*a".repeat(50), b"b".to_vec()].concat(), &[b'a'; 20_000]));
    }

    proptest! {
        #[test]
        fn matching_text_starts_with_the_prefix(pattern in r"[ab*?\[\]\\^-]{0,8}", text in "[ab]{0,6}") {
            if matches(pattern.as_bytes(), text.as_bytes()) {
                prop_assert!(text.as_bytes().starts_with(&prefix(pattern.as_bytes())));
            }
        }
    }
}
