//! What words of commands on collections say: counts, positions, options that several have.

use std::ops::Range;

use bytes::Bytes;

use super::number::{double, integer};
use super::refusals::{NO_INTEGER, SYNTAX};
use super::reply::Reply;
use super::view::Halt;
use nodenomad_model::glob;

/// Times that a command draws from a collection where one may come again.
pub const DRAWN_MAX: u64 = 1 << 20;
/// Bytes of what it draws so.
pub const DRAWN_MAX_BYTES: usize = 64 << 20;
const COUNT_USUAL: u64 = 10;

pub fn syntax() -> Halt {
    Halt::refuse(SYNTAX)
}

pub fn wrong_arity(command: &str) -> Halt {
    Halt::refuse(format!("ERR wrong number of arguments for '{command}' command"))
}

pub fn whole(word: &Bytes) -> Result<i64, Halt> {
    integer(word).ok_or_else(|| Halt::refuse(NO_INTEGER))
}

/// A number from `least` on; anything else is answered with `refusal`.
pub fn from(least: u64, word: &Bytes, refusal: &str) -> Result<u64, Halt> {
    let number = integer(word).and_then(|number| u64::try_from(number).ok());
    number.filter(|number| *number >= least).ok_or_else(|| Halt::refuse(refusal))
}

/// A number whose sign says from which side, or whether one may come again.
pub fn signed(word: &Bytes) -> Result<i64, Halt> {
    let most = i64::MAX;
    match whole(word)? {
        i64::MIN => {
            Err(Halt::refuse(format!("ERR value is out of range, value must between -{most} and {most}")))
        }
        number => Ok(number),
    }
}

/// How many to pop.
pub fn pop_count(word: &Bytes) -> Result<u64, Halt> {
    from(0, word, "ERR value is out of range, must be positive")
}

pub fn is(word: &Bytes, name: &str) -> bool {
    word.eq_ignore_ascii_case(name.as_bytes())
}

/// From the first to the last position, both included; negative ones count from the end.
pub fn positions(first: i64, last: i64, length: u64) -> Range<u64> {
    let from_start = |at: i64| if at < 0 { length.saturating_sub(at.unsigned_abs()) } else { at as u64 };
    // Before the first there is nothing.
    let end = if last < 0 && last.unsigned_abs() > length { 0 } else { from_start(last).saturating_add(1) };
    let start = from_start(first);
    if start < end { start.min(length)..end.min(length) } else { 0..0 }
}

/// `numkeys key ...`: the keys, and what follows them.
pub fn counted_keys(words: &[Bytes]) -> Result<(&[Bytes], &[Bytes]), Halt> {
    let count = from(1, &words[0], "ERR numkeys should be greater than 0")?;
    let count = usize::try_from(count).ok().filter(|count| *count < words.len());
    Ok(words[1..].split_at(count.ok_or_else(syntax)?))
}

/// `[COUNT count]` of the commands that pop from the first of several keys.
pub fn count_option(words: &[Bytes]) -> Result<u64, Halt> {
    match words {
        [] => Ok(1),
        [name, count] if is(name, "COUNT") => from(1, count, "ERR count should be greater than 0"),
        _ => Err(syntax()),
    }
}

/// How many to draw by chance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Draw {
    Different(u64),
    /// One may come again.
    Any(u64),
}

impl Draw {
    pub fn parse(word: &Bytes) -> Result<Draw, Halt> {
        Ok(match signed(word)? {
            count @ 0.. => Draw::Different(count as u64),
            count => Draw::Any(count.unsigned_abs()),
        })
    }

    /// `count [WITH...]`, whatever the option is called. The answer has twice as much then.
    pub fn parse_with(words: &[Bytes], option: &str) -> Result<(Draw, bool), Halt> {
        let draw = Draw::parse(&words[0])?;
        let (Draw::Different(count) | Draw::Any(count)) = draw;
        match &words[1..] {
            [] => Ok((draw, false)),
            [word] if !is(word, option) => Err(syntax()),
            [_] if count > i64::MAX as u64 / 2 => Err(Halt::refuse("ERR value is out of range")),
            [_] => Ok((draw, true)),
            _ => Err(syntax()),
        }
    }

    /// Refuses to draw so often that no answer could hold it.
    pub fn check(self) -> Result<Draw, Halt> {
        match self {
            Draw::Any(count) if count > DRAWN_MAX => {
                Err(Halt::refuse(format!("ERR at most {DRAWN_MAX} are drawn")))
            }
            _ => Ok(self),
        }
    }
}

/// Refuses an answer in which the same large values come again and again.
pub fn check_drawn<'b>(drawn: impl IntoIterator<Item = &'b Bytes>) -> Result<(), Halt> {
    let bytes: usize = drawn.into_iter().map(Bytes::len).sum();
    if bytes > DRAWN_MAX_BYTES {
        return Err(Halt::refuse(format!("ERR at most {DRAWN_MAX_BYTES} bytes are drawn")));
    }
    Ok(())
}

/// Where a scan of a collection is to go on.
pub fn cursor(word: &Bytes) -> Result<u64, Halt> {
    let text = std::str::from_utf8(word).ok().and_then(|text| text.parse().ok());
    text.ok_or_else(|| Halt::refuse("ERR invalid cursor"))
}

/// What else it asks for.
pub struct ScanOptions {
    pattern: Option<Bytes>,
    pub count: u64,
}

impl ScanOptions {
    pub fn parse(words: &[Bytes]) -> Result<ScanOptions, Halt> {
        let mut options = ScanOptions { pattern: None, count: COUNT_USUAL };
        for option in words.chunks(2) {
            match option {
                [name, pattern] if is(name, "MATCH") => options.pattern = Some(pattern.clone()),
                [name, count] if is(name, "COUNT") => {
                    options.count =
                        u64::try_from(whole(count)?).ok().filter(|count| *count > 0).ok_or_else(syntax)?;
                }
                _ => return Err(syntax()),
            }
        }
        Ok(options)
    }

    /// The answer: where to go on, and the parts of each entry whose name fits.
    pub fn reply(&self, next: u64, found: impl Iterator<Item = (Bytes, Option<Bytes>)>) -> Reply {
        let fits = |name: &Bytes| self.pattern.as_ref().is_none_or(|pattern| glob::matches(pattern, name));
        let fitting = found.filter(|(name, _)| fits(name));
        let parts = fitting.flat_map(|(name, value)| [Some(name), value]).flatten().map(Reply::Bulk);
        Reply::Array(vec![Reply::bulk(next.to_string()), Reply::Array(parts.collect())])
    }
}

/// A score among strings, as a scan tells it in both versions of the protocol.
pub fn score_text(score: f64) -> Bytes {
    double(score).into()
}

/// Whether these are valid arguments of `FLUSHDB`, `FLUSHALL` or `SCRIPT FLUSH`: none, `ASYNC` or `SYNC`.
pub fn is_flush_mode(args: &[Bytes]) -> bool {
    match args {
        [] => true,
        [mode] => mode.eq_ignore_ascii_case(b"ASYNC") || mode.eq_ignore_ascii_case(b"SYNC"),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_count_from_both_ends() {
        assert_eq!(positions(0, -1, 5), 0..5);
        assert_eq!(positions(-2, 100, 5), 3..5);
        assert_eq!(positions(-100, -4, 5), 0..2);
        assert_eq!(positions(1, 3, 5), 1..4);
        for (first, last) in [(3, 1), (5, 9), (0, -6), (-1, -2), (i64::MAX, i64::MAX), (0, i64::MIN)] {
            assert!(positions(first, last, 5).is_empty(), "{first} {last}");
        }
        assert_eq!(positions(i64::MIN, i64::MAX, 5), 0..5);
        assert!(positions(0, -1, 0).is_empty());
    }
}
