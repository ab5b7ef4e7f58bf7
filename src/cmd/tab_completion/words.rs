//! Splits an unfinished command line into words, and escapes a candidate. Both use the quoting rules that scripts
//! share with POSIX shells.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use nodenomad_model::requests::script::{self, Environment};
use nodenomad_model::requests::text;

/// The last command of a line that ends at the cursor.
#[derive(Default)]
pub struct PartialLine {
    /// The finished words.
    pub words: Vec<OsString>,
    /// The word at the cursor, without quotes.
    pub last: OsString,
    /// The byte offset of that word.
    pub start: usize,
    pub open_quote: Option<char>,
}

impl PartialLine {
    pub fn new(line: &str) -> PartialLine {
        let mut partial = PartialLine::default();
        let mut chars = line.char_indices();
        while let Some((at, c)) = chars.next() {
            match (partial.open_quote, c) {
                (Some(quote), _) if quote == c => partial.open_quote = None,
                (None | Some('"'), '\\') => _ = chars.next(),
                (None, '\'' | '"') => partial.open_quote = Some(c),
                (None, ' ' | '\t') => {
                    partial.words.extend(unquote(&line[partial.start..at]));
                    partial.start = at + 1;
                }
                (None, ';' | '\n') => partial = PartialLine { start: at + 1, ..PartialLine::default() },
                _ => {}
            }
        }
        let mut last = line[partial.start..].to_owned();
        last.extend(partial.open_quote);
        partial.last = unquote(&last).unwrap_or_else(|| last.into());
        partial
    }
}

fn unquote(word: &str) -> Option<OsString> {
    let word = script::split(word.as_bytes(), &Environment::default()).ok()?.pop()?.pop()?;
    Some(OsStr::from_bytes(&word.text).to_owned())
}

/// Returns the word if a terminal shows all of it as text.
pub fn printable(word: &OsStr) -> Option<&str> {
    word.to_str().filter(|word| !word.chars().any(|c| c.is_control() || text::is_invisible(c)))
}

/// Escapes a printable word with backslashes. Unlike quotes, they preserve the common prefix of several words.
pub fn escaped(word: &OsStr) -> Option<String> {
    let mut text = String::new();
    for c in printable(word)?.chars() {
        if c.is_ascii() && !c.is_ascii_alphanumeric() && !"/._-+:=,@%~".contains(c) {
            text.push('\\');
        }
        text.push(c);
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_escaped_word_is_read_back_unchanged() {
        for word in ["my file.csv", "/a;b#'\"\\", "$(date)", "/Zoë/"] {
            let line = format!("get {}", escaped(OsStr::new(word)).unwrap());
            assert_eq!(PartialLine::new(&line).last, word);
        }
        assert_eq!(PartialLine::new("kv import 'my f").last, "my f");
        assert_eq!(escaped(OsStr::new("/a\x1b[2J")), None);
    }
}
