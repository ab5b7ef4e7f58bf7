//! An interruptible backtracking matcher for Lua patterns. Some patterns, such as `.-.-.-.-x`, can run
//! practically forever, and Lua's own matcher cannot be interrupted.
//!
//! A match stops soon after the script's time limit. Repetitions and captures nest at most [`DEPTH_MAX`]
//! deep.

use std::ops::RangeInclusive;

use super::value::{LibraryError, Value};

/// Maximum number of captures in one pattern.
pub const CAPTURES_MAX: usize = 32;
/// Maximum number of simultaneously open repetitions and captures. Lua 5.1 has no limit and overflows its
/// stack; later versions use this value.
pub const DEPTH_MAX: u32 = 200;
/// Number of matching steps between two time checks.
const STEPS_PER_CHECK: u32 = 10_000;

/// A callback that returns whether the script must stop.
pub type ShouldStop<'a> = &'a dyn Fn() -> bool;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Capture {
    Open {
        start: usize,
    },
    Closed {
        start: usize,
        end: usize,
    },
    /// A position capture, `()`.
    Position(usize),
}

pub struct Matcher<'a> {
    source: &'a [u8],
    pattern: &'a [u8],
    captures: Vec<Capture>,
    depth: u32,
    steps: u32,
    should_stop: ShouldStop<'a>,
}

impl<'a> Matcher<'a> {
    pub fn new(source: &'a [u8], pattern: &'a [u8], should_stop: ShouldStop<'a>) -> Matcher<'a> {
        // A NUL byte terminates the pattern. Patterns use `%z` to match NUL.
        let pattern = pattern.split(|byte| *byte == 0).next().unwrap_or_default();
        Matcher { source, pattern, captures: Vec::new(), depth: 0, steps: STEPS_PER_CHECK, should_stop }
    }

    /// Finds the first match that begins at one of these offsets, and returns its start and end.
    pub fn search(&mut self, starts: RangeInclusive<usize>) -> Result<Option<(usize, usize)>, LibraryError> {
        for start in starts {
            if let Some(end) = self.match_at(start)? {
                return Ok(Some((start, end)));
            }
        }
        Ok(None)
    }

    /// Tries to match at `start`, and returns the end of the match.
    fn match_at(&mut self, start: usize) -> Result<Option<usize>, LibraryError> {
        (self.captures, self.depth) = (Vec::new(), 0);
        self.match_rest(start, 0)
    }

    /// The captures of the last match, which spans `start..end`. Returns the whole match if the pattern has
    /// no captures.
    pub fn captured(&self, start: usize, end: usize) -> Result<Vec<Value>, LibraryError> {
        (0..self.captures.len().max(1)).map(|number| self.capture(number, start, end)).collect()
    }

    pub fn source(&self, start: usize, end: usize) -> &'a [u8] {
        &self.source[start..end]
    }

    pub fn has_captures(&self) -> bool {
        !self.captures.is_empty()
    }

    /// The capture with the zero-based index `number`.
    pub fn capture(&self, number: usize, start: usize, end: usize) -> Result<Value, LibraryError> {
        match self.captures.get(number) {
            None if number == 0 => Ok(Value::text(&self.source[start..end])),
            None => Err(LibraryError::text("invalid capture index")),
            Some(Capture::Open { .. }) => Err(LibraryError::text("unfinished capture")),
            Some(Capture::Closed { start, end }) => Ok(Value::text(&self.source[*start..*end])),
            Some(Capture::Position(at)) => Ok(Value::Number((at + 1) as f64)),
        }
    }

    /// The pattern byte at offset `at`, or 0 past the end.
    fn pattern_byte(&self, at: usize) -> u8 {
        self.pattern.get(at).copied().unwrap_or(0)
    }

    /// Matches the pattern from offset `p` against the source from offset `s`, and returns the end of the
    /// match.
    fn match_rest(&mut self, mut s: usize, mut p: usize) -> Result<Option<usize>, LibraryError> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(LibraryError::text("pattern too complex"));
        }
        let end = loop {
            self.count_step()?;
            match (self.pattern_byte(p), self.pattern_byte(p + 1)) {
                (0, _) => break Some(s),
                (b'$', 0) => break (s == self.source.len()).then_some(s),
                (b'(', b')') => break self.with_capture(Capture::Position(s), s, p + 2)?,
                (b'(', _) => break self.with_capture(Capture::Open { start: s }, s, p + 1)?,
                (b')', _) => break self.close_capture(s, p + 1)?,
                (b'%', b'b') => match self.balanced(s, p + 2)? {
                    Some(end) => (s, p) = (end, p + 4),
                    None => break None,
                },
                (b'%', b'f') => match self.frontier(s, p + 2)? {
                    Some(next) => p = next,
                    None => break None,
                },
                (b'%', digit @ b'0'..=b'9') => match self.back_reference(s, digit)? {
                    Some(end) => (s, p) = (end, p + 2),
                    None => break None,
                },
                _ => {
                    let next = self.item_end(p)?;
                    let fits = self.item_matches(s, p, next);
                    match self.pattern_byte(next) {
                        b'?' => {
                            if fits && let Some(end) = self.match_rest(s + 1, next + 1)? {
                                break Some(end);
                            }
                            p = next + 1;
                        }
                        b'*' => break self.match_greedy(s, p, next)?,
                        b'+' if fits => break self.match_greedy(s + 1, p, next)?,
                        b'-' => break self.match_lazy(s, p, next)?,
                        b'+' => break None,
                        _ if fits => (s, p) = (s + 1, next),
                        _ => break None,
                    }
                }
            }
        };
        self.depth -= 1;
        Ok(end)
    }

    fn count_step(&mut self) -> Result<(), LibraryError> {
        self.steps -= 1;
        if self.steps == 0 {
            self.steps = STEPS_PER_CHECK;
            if (self.should_stop)() {
                return Err(LibraryError::Aborted);
            }
        }
        Ok(())
    }

    fn with_capture(&mut self, capture: Capture, s: usize, p: usize) -> Result<Option<usize>, LibraryError> {
        if self.captures.len() >= CAPTURES_MAX {
            return Err(LibraryError::text("too many captures"));
        }
        let before = self.captures.len();
        self.captures.push(capture);
        let end = self.match_rest(s, p)?;
        if end.is_none() {
            self.captures.truncate(before);
        }
        Ok(end)
    }

    fn close_capture(&mut self, s: usize, p: usize) -> Result<Option<usize>, LibraryError> {
        let is_open = |capture: &Capture| matches!(capture, Capture::Open { .. });
        let found = self.captures.iter().rposition(is_open);
        let number = found.ok_or_else(|| LibraryError::text("invalid pattern capture"))?;
        let before = self.captures[number];
        if let Capture::Open { start } = before {
            self.captures[number] = Capture::Closed { start, end: s };
        }
        let end = self.match_rest(s, p)?;
        if end.is_none() {
            self.captures[number] = before;
        }
        Ok(end)
    }

    /// Matches a back-reference such as `%1`.
    fn back_reference(&self, s: usize, digit: u8) -> Result<Option<usize>, LibraryError> {
        let number = usize::from(digit).checked_sub(usize::from(b'1'));
        match number.and_then(|number| self.captures.get(number)) {
            Some(Capture::Closed { start, end }) => {
                let text = &self.source[*start..*end];
                Ok(self.source[s..].starts_with(text).then_some(s + text.len()))
            }
            // Lua gives a position capture a length that exceeds any string, so it never matches.
            Some(Capture::Position(_)) => Ok(None),
            Some(Capture::Open { .. }) | None => Err(LibraryError::text("invalid capture index")),
        }
    }

    /// `%b()`: matches from an opening delimiter to its balancing closing delimiter.
    fn balanced(&mut self, s: usize, p: usize) -> Result<Option<usize>, LibraryError> {
        let (opens, closes) = (self.pattern_byte(p), self.pattern_byte(p + 1));
        if opens == 0 || closes == 0 {
            return Err(LibraryError::text("unbalanced pattern"));
        }
        if self.source.get(s) != Some(&opens) {
            return Ok(None);
        }
        let mut open = 1_usize;
        for at in s + 1..self.source.len() {
            self.count_step()?;
            match self.source[at] {
                byte if byte == closes => open -= 1,
                byte if byte == opens => open += 1,
                _ => {}
            }
            if open == 0 {
                return Ok(Some(at + 1));
            }
        }
        Ok(None)
    }

    /// `%f[set]`: matches between a byte outside the set and a byte inside it. Returns the next pattern
    /// offset.
    fn frontier(&self, s: usize, p: usize) -> Result<Option<usize>, LibraryError> {
        if self.pattern_byte(p) != b'[' {
            return Err(LibraryError::text("missing '[' after '%f' in pattern"));
        }
        let next = self.item_end(p)?;
        let before = s.checked_sub(1).map_or(0, |at| self.source[at]);
        let here = self.source.get(s).copied().unwrap_or(0);
        let is_here = !self.is_in_set(before, p, next - 1) && self.is_in_set(here, p, next - 1);
        Ok(is_here.then_some(next))
    }

    /// The end of the pattern item at `p`: a character, a class or a set.
    fn item_end(&self, p: usize) -> Result<usize, LibraryError> {
        match self.pattern_byte(p) {
            b'%' if self.pattern_byte(p + 1) == 0 => {
                Err(LibraryError::text("malformed pattern (ends with '%')"))
            }
            b'%' => Ok(p + 2),
            b'[' => {
                let mut at = p + 1 + usize::from(self.pattern_byte(p + 1) == b'^');
                loop {
                    // The first character belongs to the set, even if it is `]`.
                    match self.pattern_byte(at) {
                        0 => return Err(LibraryError::text("malformed pattern (missing ']')")),
                        b'%' if self.pattern_byte(at + 1) != 0 => at += 2,
                        _ => at += 1,
                    }
                    if self.pattern_byte(at) == b']' {
                        return Ok(at + 1);
                    }
                }
            }
            _ => Ok(p + 1),
        }
    }

    /// Whether the source byte at `s` matches the pattern item `p..next`.
    fn item_matches(&self, s: usize, p: usize, next: usize) -> bool {
        let Some(byte) = self.source.get(s) else { return false };
        match self.pattern_byte(p) {
            b'.' => true,
            b'%' => is_in_class(*byte, self.pattern_byte(p + 1)),
            b'[' => self.is_in_set(*byte, p, next - 1),
            letter => letter == *byte,
        }
    }

    /// Whether `byte` is in the set whose brackets are at `p` and `last`.
    fn is_in_set(&self, byte: u8, p: usize, last: usize) -> bool {
        let is_wanted = self.pattern_byte(p + 1) != b'^';
        let mut at = p + 1 + usize::from(!is_wanted);
        while at < last {
            let letter = self.pattern_byte(at);
            let (is_match, length) = if letter == b'%' {
                (is_in_class(byte, self.pattern_byte(at + 1)), 2)
            } else if self.pattern_byte(at + 1) == b'-' && at + 2 < last {
                ((letter..=self.pattern_byte(at + 2)).contains(&byte), 3)
            } else {
                (letter == byte, 1)
            };
            if is_match {
                return is_wanted;
            }
            at += length;
        }
        !is_wanted
    }

    fn match_greedy(&mut self, s: usize, p: usize, next: usize) -> Result<Option<usize>, LibraryError> {
        let mut count = 0;
        while self.item_matches(s + count, p, next) {
            self.count_step()?;
            count += 1;
        }
        for count in (0..=count).rev() {
            if let Some(end) = self.match_rest(s + count, next + 1)? {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    fn match_lazy(&mut self, mut s: usize, p: usize, next: usize) -> Result<Option<usize>, LibraryError> {
        loop {
            match self.match_rest(s, next + 1)? {
                Some(end) => return Ok(Some(end)),
                None if self.item_matches(s, p, next) => s += 1,
                None => return Ok(None),
            }
        }
    }
}

/// Whether `byte` is in a class such as `%a`. An upper-case letter selects the complement.
fn is_in_class(byte: u8, class: u8) -> bool {
    let is_in = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => byte.is_ascii_whitespace() || byte == 0x0b,
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return class == byte,
    };
    is_in == class.is_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(source: &str, pattern: &str) -> Result<Option<(usize, usize)>, LibraryError> {
        Matcher::new(source.as_bytes(), pattern.as_bytes(), &|| false).search(0..=source.len())
    }

    #[test]
    fn items_and_repetitions() {
        for (source, pattern, expected) in [
            ("hello world", "o w", Some((4, 7))),
            ("key = 12", "%d+", Some((6, 8))),
            ("key = 12", "[^%s=]+$", Some((6, 8))),
            ("aaa", "a-", Some((0, 0))),
            ("aaab", "a-b", Some((0, 4))),
            ("f(a(b)c)d", "%b()", Some((1, 8))),
            ("THE (quick) fox", "%f[%a]%a+%f[%A]", Some((0, 3))),
            ("abcabc", "(abc)%1", Some((0, 6))),
            ("color", "colou?r", Some((0, 5))),
            ("x]y", "[]]", Some((1, 2))),
            ("a-z", "[a%-]+", Some((0, 2))),
            ("abc", "x", None),
        ] {
            assert_eq!(found(source, pattern), Ok(expected), "{pattern}");
        }
    }

    #[test]
    fn captures() {
        let mut matcher = Matcher::new(b"key=value", b"(%w+)=()(%w*)", &|| false);
        let end = matcher.match_at(0).unwrap().unwrap();
        let values = [Value::text("key"), Value::Number(5.0), Value::text("value")];
        assert_eq!(matcher.captured(0, end), Ok(values.to_vec()));
        assert_eq!(matcher.capture(3, 0, end), Err(LibraryError::text("invalid capture index")));
    }

    #[test]
    fn invalid_patterns_fail_with_lua_messages() {
        for (pattern, message) in [
            ("%", "malformed pattern (ends with '%')"),
            ("[a", "malformed pattern (missing ']')"),
            ("(a", "unfinished capture"),
            ("a)", "invalid pattern capture"),
            ("%1", "invalid capture index"),
            ("%b(", "unbalanced pattern"),
            ("%fa", "missing '[' after '%f' in pattern"),
        ] {
            let mut matcher = Matcher::new(b"aaa", pattern.as_bytes(), &|| false);
            let ended = matcher.match_at(0).and_then(|end| matcher.captured(0, end.unwrap_or(0)));
            assert_eq!(ended, Err(LibraryError::text(message)), "{pattern}");
        }
    }

    #[test]
    fn a_match_is_bounded_in_depth_and_time() {
        assert_eq!(found("", &"a?".repeat(10_000)), Ok(Some((0, 0))));
        let long = "a".repeat(1000);
        assert_eq!(found(&long, &"a?".repeat(500)), Err(LibraryError::text("pattern too complex")));
        let endless = ".-".repeat(30) + "x";
        let mut matcher = Matcher::new(long.as_bytes(), endless.as_bytes(), &|| true);
        assert_eq!(matcher.match_at(0), Err(LibraryError::Aborted));
    }
}
