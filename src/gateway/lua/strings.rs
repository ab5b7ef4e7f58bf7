//! Time-limited versions of the `string` functions that can run practically forever in Lua: the pattern
//! functions and `rep`.

use bytes::Bytes;

use super::pattern::{Matcher, ShouldStop};
use super::value::{Arguments, LibraryError, LibraryResult, MemoryBudget, Value};

/// The characters that have a special meaning in a pattern.
const SPECIAL: &[u8] = b"^$*+?.([%-";

/// `string.find(text, pattern, start, is_plain)`: returns the position and the captures of the first match.
pub fn find(
    arguments: Arguments<'_>,
    budget: &mut MemoryBudget,
    should_stop: ShouldStop<'_>,
) -> LibraryResult {
    let (text, pattern) = (arguments.text(1)?, arguments.text(2)?);
    let is_plain = arguments.is_true(4) || !has_special(&pattern);
    if !is_plain {
        return first_match(arguments, budget, should_stop, true);
    }
    let start = start(arguments, text.len())?;
    // `memmem` takes linear time, whereas Lua's naive search takes quadratic time.
    let found = memchr::memmem::find(&text[start..], &pattern).map(|at| start + at);
    Ok(match found {
        Some(at) => vec![Value::Number((at + 1) as f64), Value::Number((at + pattern.len()) as f64)],
        None => vec![Value::Nil],
    })
}

fn has_special(pattern: &[u8]) -> bool {
    pattern.iter().take_while(|byte| **byte != 0).any(|byte| SPECIAL.contains(byte))
}

/// `string.match(text, pattern, start)`: the captures of the first match.
pub fn match_first(
    arguments: Arguments<'_>,
    budget: &mut MemoryBudget,
    should_stop: ShouldStop<'_>,
) -> LibraryResult {
    first_match(arguments, budget, should_stop, false)
}

fn first_match(
    arguments: Arguments<'_>,
    budget: &mut MemoryBudget,
    should_stop: ShouldStop<'_>,
    with_position: bool,
) -> LibraryResult {
    let (text, pattern) = (arguments.text(1)?, arguments.text(2)?);
    let (is_anchored, pattern) = anchor(&pattern);
    let mut matcher = Matcher::new(&text, pattern, should_stop);
    let first = start(arguments, text.len())?;
    let last = if is_anchored { first } else { text.len() };
    let Some((start, end)) = matcher.search(first..=last)? else { return Ok(vec![Value::Nil]) };
    let mut values = Vec::new();
    if with_position {
        values.extend([(start + 1) as f64, end as f64].map(Value::Number));
    }
    if !with_position || matcher.has_captures() {
        values.extend(matcher.captured(start, end)?);
    }
    charge(&values, budget)?;
    Ok(values)
}

/// Converts the `start` argument to a zero-based offset. A negative argument counts from the end.
fn start(arguments: Arguments<'_>, length: usize) -> Result<usize, LibraryError> {
    let wanted = arguments.integer_or(3, 1)?;
    let from_start = if wanted < 0 { wanted.saturating_add(length as i64 + 1) } else { wanted };
    Ok(usize::try_from(from_start.saturating_sub(1)).unwrap_or(0).min(length))
}

fn anchor(pattern: &[u8]) -> (bool, &[u8]) {
    pattern.strip_prefix(b"^").map_or((false, pattern), |rest| (true, rest))
}

fn charge(values: &[Value], budget: &mut MemoryBudget) -> Result<(), LibraryError> {
    values.iter().try_for_each(|value| budget.charge(value.memory_bytes()))
}

/// Where the search continues after a match. That is one byte after an empty match.
pub fn resume_offset(start: usize, end: usize) -> usize {
    end.max(start + 1)
}

/// `next_match(text, pattern, offset, has_anchor)`: one step of `string.gmatch`, or of a `gsub` that calls the script.
///
/// Returns nothing if there is no match at or after `offset`. Otherwise returns the offsets of the start and the end of
/// the match, and its captures. Unless `has_anchor` is true, a leading `^` is an ordinary character, as in `gmatch`.
pub fn next_match(
    arguments: Arguments<'_>,
    budget: &mut MemoryBudget,
    should_stop: ShouldStop<'_>,
) -> LibraryResult {
    // The callers loop without running Lua instructions, so the interpreter's hook does not check the time.
    if should_stop() {
        return Err(LibraryError::Aborted);
    }
    let (text, pattern) = (arguments.text(1)?, arguments.text(2)?);
    let (is_anchored, pattern) = if arguments.is_true(4) { anchor(&pattern) } else { (false, &pattern[..]) };
    let mut matcher = Matcher::new(&text, pattern, should_stop);
    let first = usize::try_from(arguments.integer(3)?).unwrap_or(0);
    let last = if is_anchored { 0 } else { text.len() };
    let Some((start, end)) = matcher.search(first..=last)? else { return Ok(Vec::new()) };
    let mut values = vec![Value::Number(start as f64), Value::Number(end as f64)];
    values.extend(matcher.captured(start, end)?);
    charge(&values, budget)?;
    Ok(values)
}

/// `string.gsub(text, pattern, replacement, n)` with a string as the replacement.
pub fn replace(
    arguments: Arguments<'_>,
    budget: &mut MemoryBudget,
    should_stop: ShouldStop<'_>,
) -> LibraryResult {
    let (text, pattern, with) = (arguments.text(1)?, arguments.text(2)?, arguments.text(3)?);
    let (is_anchored, pattern) = anchor(&pattern);
    let mut matcher = Matcher::new(&text, pattern, should_stop);
    let (mut replaced, mut copied) = (Vec::new(), 0);
    let max_count = arguments.integer_or(4, text.len() as i64 + 1)?;
    let last = if is_anchored { 0 } else { text.len() };
    let mut first = 0;
    let mut count = 0;
    while count < max_count
        && let Some((start, end)) = matcher.search(first..=last)?
    {
        budget.charge(start - copied + with.len())?;
        replaced.extend_from_slice(&text[copied..start]);
        copied = end;
        expand_replacement(&with, &matcher, (start, end), &mut replaced, budget)?;
        first = resume_offset(start, end);
        count += 1;
    }
    budget.charge(text.len() - copied)?;
    replaced.extend_from_slice(&text[copied..]);
    Ok(vec![Value::Text(Bytes::from(replaced)), Value::Number(count as f64)])
}

/// Appends a replacement string, substituting captures for `%0` to `%9`.
fn expand_replacement(
    with: &[u8],
    matcher: &Matcher<'_>,
    (start, end): (usize, usize),
    out: &mut Vec<u8>,
    budget: &mut MemoryBudget,
) -> Result<(), LibraryError> {
    let mut letters = with.iter();
    while let Some(letter) = letters.next() {
        if *letter != b'%' {
            out.push(*letter);
            continue;
        }
        // A trailing `%` yields the NUL byte that terminates the string in C.
        let next = letters.next().copied().unwrap_or(0);
        let captured = match next {
            b'0' => Value::text(matcher.source(start, end)),
            b'1'..=b'9' => matcher.capture(usize::from(next - b'1'), start, end)?,
            _ => {
                out.push(next);
                continue;
            }
        };
        budget.charge(captured.memory_bytes())?;
        match captured {
            Value::Text(text) => out.extend_from_slice(&text),
            Value::Number(position) => {
                out.extend_from_slice(super::numeral::format_default(position).as_bytes())
            }
            _ => {}
        }
    }
    Ok(())
}

/// `string.rep(text, count)`.
pub fn repeat(arguments: Arguments<'_>, budget: &mut MemoryBudget) -> LibraryResult {
    let text = arguments.text(1)?;
    let count = usize::try_from(arguments.integer(2)?).unwrap_or(0);
    budget.charge(text.len().saturating_mul(count))?;
    Ok(vec![Value::text(if text.is_empty() { Vec::new() } else { text.repeat(count) })])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::{Argument, NO_MEMORY};

    type Function = fn(Arguments<'_>, &mut MemoryBudget, ShouldStop<'_>) -> LibraryResult;

    fn call(function: Function, texts: &[&str]) -> LibraryResult {
        let given: Vec<Argument<'_>> = texts.iter().map(|text| Argument::Text(text.as_bytes())).collect();
        function(Arguments(&given), &mut MemoryBudget::new(1 << 20), &|| false)
    }

    fn numbers(numbers: &[f64]) -> LibraryResult {
        Ok(numbers.iter().map(|number| Value::Number(*number)).collect())
    }

    #[test]
    fn finds_strings_and_patterns() {
        assert_eq!(call(find, &["hello", "l"]), numbers(&[3.0, 3.0]));
        assert_eq!(call(find, &["hello", "l", "-1"]), Ok(vec![Value::Nil]));
        assert_eq!(call(find, &["a.b", ".", "2", "plain"]), numbers(&[2.0, 2.0]));
        assert_eq!(call(find, &["a.b", "%.b$"]), numbers(&[2.0, 3.0]));
        assert_eq!(call(find, &["hello", "", "10"]), numbers(&[6.0, 5.0]));
        let found = vec![Value::Number(1.0), Value::Number(3.0), Value::text("b")];
        assert_eq!(call(find, &["abc", "a(.)c"]), Ok(found));
        assert_eq!(call(match_first, &["2026-12-24", "^(%d+)-(%d+)"]).unwrap().len(), 2);
        assert_eq!(call(match_first, &["x1", "^%d"]), Ok(vec![Value::Nil]));
    }

    #[test]
    fn matches_are_replaced() {
        let replaced = |texts: &[&str]| match &call(replace, texts).unwrap()[..] {
            [Value::Text(text), Value::Number(count)] => (text.escape_ascii().to_string(), *count),
            other => panic!("{other:?}"),
        };
        assert_eq!(replaced(&["hello world", "o", "0"]), ("hell0 w0rld".into(), 2.0));
        assert_eq!(replaced(&["abc", "%w", "%0%0"]), ("aabbcc".into(), 3.0));
        assert_eq!(replaced(&["abc", "", "-"]), ("-a-b-c-".into(), 4.0));
        assert_eq!(replaced(&["a b", "(%w) (%w)", "%2 %1"]), ("b a".into(), 1.0));
        assert_eq!(replaced(&["aaa", "^a", "b"]), ("baa".into(), 1.0));
        assert_eq!(replaced(&["aaa", "a", "b", "2"]), ("bba".into(), 2.0));
        assert_eq!(replaced(&["a", "a", "%"]), (r"\x00".into(), 1.0));
        assert_eq!(call(replace, &["a", "a", "%2"]), Err(LibraryError::text("invalid capture index")));
    }

    #[test]
    fn rep_is_bounded_by_the_memory_budget() {
        let repeated = |text: &str, count: f64| {
            let given = [Argument::Text(text.as_bytes()), Argument::Number(count)];
            repeat(Arguments(&given), &mut MemoryBudget::new(100))
        };
        assert_eq!(repeated("ab", 3.0), Ok(vec![Value::text("ababab")]));
        assert_eq!(
            (repeated("ab", -1.0), repeated("", 1e18)),
            (Ok(vec![Value::text("")]), Ok(vec![Value::text("")]))
        );
        assert_eq!(repeated("ab", 51.0), Err(LibraryError::Plain(NO_MEMORY)));
    }
}
