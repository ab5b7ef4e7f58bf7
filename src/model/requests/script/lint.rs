//! Detection of words that are valid, but probably do not mean what their author intended.
//!
//! Shell quoting would remove the quotes from `{"a":1}` and the backslashes from `C:\temp`, so such words are refused.
//! So is text whose bytes the author cannot see, and a prefix in the place of a key.

use super::{ScriptCommand, quoted};
use crate::requests::text;

/// Why a word is suspicious.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QuotingLint {
    /// A quote inside the word was removed.
    Quotes,
    /// A backslash was removed, or read as an escape in a Windows path.
    Backslashes,
    /// A trailing space turned a line continuation into an escaped space.
    SpaceAfterBackslash,
    TypographicQuotes,
    /// The word looks like an environment variable that is not expanded.
    Variable,
}

impl QuotingLint {
    /// Examines a word as it is written in the script.
    pub(super) fn from_source(source: &str) -> Option<QuotingLint> {
        let unquoted = source.trim_matches('"');
        let name = unquoted.strip_prefix('$').map(|name| name.trim_matches(['{', '}']));
        let is_name = |name: &str| {
            name.starts_with(|c: char| c.is_ascii_uppercase())
                && name.chars().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_')
        };
        if source.starts_with('"') && is_unescaped_windows_path(unquoted) {
            Some(QuotingLint::Backslashes)
        } else if source.starts_with(|c| ('\u{2018}'..='\u{201f}').contains(&c)) {
            Some(QuotingLint::TypographicQuotes)
        } else if name.is_some_and(|name| is_name(name) && !super::VARIABLES.contains(&name)) {
            Some(QuotingLint::Variable)
        } else {
            None
        }
    }

    pub(super) fn explain(self) -> &'static str {
        match self {
            QuotingLint::Quotes => "quotes inside a word are removed; to keep them, quote the whole word",
            QuotingLint::Backslashes => {
                "a backslash starts an escape; to keep it, put the word in single quotes"
            }
            QuotingLint::SpaceAfterBackslash => "a `\\` continues a line only if no space follows it",
            QuotingLint::TypographicQuotes => {
                "typographic quotes are ordinary characters; replace them with ' or \", or quote them"
            }
            QuotingLint::Variable => {
                "scripts expand only the variables of `nomad lock`; to keep the text, use single quotes"
            }
        }
    }
}

/// Returns the reason to reject a command that takes a prefix or a pattern for a key. `is_bare` says that the key has
/// no quotes.
pub(super) fn misused_prefix(command: &ScriptCommand, is_bare: bool) -> Option<String> {
    match command {
        ScriptCommand::Range { start: Some(start), end: None } => {
            let (prefix, end) = prefix_bounds(start)?;
            Some(format!(
                "a range without END does not stop after a prefix; write `range {prefix} {end}` for the prefix, or \
                 `range {prefix} \"\\xff\"` to read on"
            ))
        }
        ScriptCommand::Del { key } if is_bare => {
            let (prefix, _) = prefix_bounds(key)?;
            Some(format!(
                "`del` removes one key, without wildcards or prefixes; put the key in quotes to confirm that, or run \
                 `nomad kv del --prefix {prefix}`"
            ))
        }
        _ => None,
    }
}

/// If a key looks like a prefix or a pattern, returns the quoted bounds of the keys with that prefix.
fn prefix_bounds(key: &[u8]) -> Option<(String, String)> {
    let prefix = match key {
        [prefix @ .., b'*'] => prefix,
        [_, .., b'/' | b':'] => key,
        _ => return None,
    };
    let (last, rest) = prefix.split_last()?;
    Some((quoted(prefix), quoted(&[rest, &[last.checked_add(1)?]].concat())))
}

fn is_unescaped_windows_path(path: &str) -> bool {
    let is_path = matches!(
        path.as_bytes(),
        [b'A'..=b'Z' | b'a'..=b'z', b':', b'\\', ..]
            | [b'.', b'\\', ..]
            | [b'.', b'.', b'\\', ..]
            | [b'\\', b'\\', ..]
    );
    is_path && ["\\n", "\\r", "\\t"].iter().any(|escape| path.replace("\\\\", "").contains(escape))
}

/// Returns the reason to reject a word, if any. `unquoted` holds its characters outside of quotes.
pub(super) fn rejection_reason(source: &[u8], unquoted: &[u8]) -> Option<String> {
    if let Err(error) = std::str::from_utf8(source) {
        let byte = source[error.valid_up_to()];
        return Some(format!(
            "this word is not UTF-8; save the script as UTF-8, or write the byte as \"\\x{byte:02x}\""
        ));
    }
    // The ideographic space is visibly wide, and is an ordinary part of Chinese and Japanese text.
    let is_hidden = |c: &char| text::is_invisible(*c) && *c != '\u{3000}';
    let hidden = text::describe_lookalike(String::from_utf8_lossy(unquoted).chars().find(is_hidden)?)?;
    Some(format!("this word contains {hidden}; replace it with a space, or quote the word to keep it"))
}
