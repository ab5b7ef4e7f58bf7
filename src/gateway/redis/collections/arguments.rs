//! Parsers for arguments that several commands share: counts, indexes, timeouts and options.

use std::ops::Range;

use bytes::Bytes;
use nodenomad_model::requests::glob;
use nodenomad_resp::number::{format_double, parse_integer, parse_score};
use nodenomad_resp::reply::Reply;

use crate::collections::view::CommandError;
use crate::command_table::Command;
use crate::error_replies::{INVALID_CURSOR, NEGATIVE_TIMEOUT, NOT_A_FLOAT, NOT_AN_INTEGER, SYNTAX};

/// The maximum number of elements in a random sample with replacement.
pub const SAMPLE_MAX: u64 = 1 << 20;
/// The maximum total size of a random sample.
pub const SAMPLE_MAX_BYTES: usize = 64 << 20;
const DEFAULT_COUNT: u64 = 10;
/// An error repeats this many bytes of an argument.
const ECHOED_ARG_BYTES: usize = 128;

pub fn syntax_error() -> CommandError {
    CommandError::reject(SYNTAX)
}

/// The part of an argument that an error repeats.
pub fn echoed(arg: &Bytes) -> &[u8] {
    &arg[..arg.len().min(ECHOED_ARG_BYTES)]
}

pub fn unknown_subcommand(command: &str, subcommand: &Bytes) -> CommandError {
    Reply::unknown_subcommand(command, echoed(subcommand)).into()
}

pub fn integer_arg(arg: &Bytes) -> Result<i64, CommandError> {
    parse_integer(arg).ok_or_else(|| CommandError::reject(NOT_AN_INTEGER))
}

pub fn float_arg(arg: &[u8]) -> Result<f64, CommandError> {
    parse_score(arg).ok_or_else(|| CommandError::reject(NOT_A_FLOAT))
}

/// Parses the timeout of a `BLOCK` option, of `WAIT` or of `WAITAOF`.
pub fn timeout_ms(arg: &[u8]) -> Result<u64, Reply> {
    let ms =
        parse_integer(arg).ok_or_else(|| Reply::error("ERR timeout is not an integer or out of range"))?;
    u64::try_from(ms).map_err(|_| Reply::error(NEGATIVE_TIMEOUT))
}

/// Parses an integer of at least `min`. Any other input is rejected with the error `message`.
pub fn integer_at_least(min: u64, arg: &Bytes, message: &str) -> Result<u64, CommandError> {
    let number = parse_integer(arg).and_then(|number| u64::try_from(number).ok());
    number.filter(|number| *number >= min).ok_or_else(|| CommandError::reject(message))
}

/// Parses an integer whose sign selects a direction, or sampling with replacement.
pub fn signed_count(arg: &Bytes) -> Result<i64, CommandError> {
    let max = i64::MAX;
    match integer_arg(arg)? {
        i64::MIN => Err(CommandError::reject(format!(
            "ERR value is out of range, value must between -{max} and {max}"
        ))),
        number => Ok(number),
    }
}

/// Parses the count of a pop command.
pub fn pop_count(arg: &Bytes) -> Result<u64, CommandError> {
    integer_at_least(0, arg, "ERR value is out of range, must be positive")
}

/// Whether the argument equals `name`, ignoring case.
pub fn is_keyword(arg: &Bytes, name: &str) -> bool {
    arg.eq_ignore_ascii_case(name.as_bytes())
}

/// Converts inclusive indexes into a range within `length`. Negative indexes count from the end.
pub fn index_range(first: i64, last: i64, length: u64) -> Range<u64> {
    let from_start = |at: i64| if at < 0 { length.saturating_sub(at.unsigned_abs()) } else { at as u64 };
    // The range is empty if `last` lies before the first element.
    let end = if last < 0 && last.unsigned_abs() > length { 0 } else { from_start(last).saturating_add(1) };
    let start = from_start(first);
    if start < end { start.min(length)..end.min(length) } else { 0..0 }
}

/// Parses `numkeys key ...` into the keys and the remaining arguments.
pub fn counted_keys(args: &[Bytes]) -> Result<(&[Bytes], &[Bytes]), CommandError> {
    let count = integer_at_least(1, &args[0], "ERR numkeys should be greater than 0")?;
    let count = usize::try_from(count).ok().filter(|count| *count < args.len());
    Ok(args[1..].split_at(count.ok_or_else(syntax_error)?))
}

/// The keys that a call of a script or function declares. They follow the script and their count.
pub fn script_keys(args: &[Bytes]) -> Vec<&Bytes> {
    let count = args.get(2).and_then(|count| usize::try_from(parse_integer(count)?).ok());
    args.iter().skip(3).take(count.unwrap_or(0)).collect()
}

/// Parses the `[COUNT count]` option of the commands that pop from the first non-empty key.
pub fn count_option(args: &[Bytes]) -> Result<u64, CommandError> {
    match args {
        [] => Ok(1),
        [name, count] if is_keyword(name, "COUNT") => {
            integer_at_least(1, count, "ERR count should be greater than 0")
        }
        _ => Err(syntax_error()),
    }
}

/// The size and kind of a random sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sample {
    Distinct(u64),
    /// The same element may be chosen more than once.
    WithReplacement(u64),
}

impl Sample {
    pub fn parse(arg: &Bytes) -> Result<Sample, CommandError> {
        Ok(match signed_count(arg)? {
            count @ 0.. => Sample::Distinct(count as u64),
            count => Sample::WithReplacement(count.unsigned_abs()),
        })
    }

    /// Parses `count [WITH...]`, where `option` is the option's name. The option doubles the length of the
    /// reply.
    pub fn parse_with_option(args: &[Bytes], option: &str) -> Result<(Sample, bool), CommandError> {
        let sample = Sample::parse(&args[0])?;
        let (Sample::Distinct(count) | Sample::WithReplacement(count)) = sample;
        match &args[1..] {
            [] => Ok((sample, false)),
            [arg] if !is_keyword(arg, option) => Err(syntax_error()),
            [_] if count > i64::MAX as u64 / 2 => Err(CommandError::reject("ERR value is out of range")),
            [_] => Ok((sample, true)),
            _ => Err(syntax_error()),
        }
    }

    /// Rejects a sample with more elements than a reply can hold.
    pub fn check(self) -> Result<Sample, CommandError> {
        match self {
            Sample::WithReplacement(count) if count > SAMPLE_MAX => Err(CommandError::reject(format!(
                "ERR at most {SAMPLE_MAX} random elements can be requested"
            ))),
            _ => Ok(self),
        }
    }
}

/// Rejects a sample that is too large in bytes, as happens when large values are repeated.
pub fn check_sample_bytes<'b>(elements: impl IntoIterator<Item = &'b Bytes>) -> Result<(), CommandError> {
    let bytes: usize = elements.into_iter().map(Bytes::len).sum();
    if bytes > SAMPLE_MAX_BYTES {
        return Err(CommandError::reject(format!(
            "ERR the random elements exceed the reply limit of {SAMPLE_MAX_BYTES} bytes"
        )));
    }
    Ok(())
}

/// Parses the cursor of `SCAN`, `HSCAN`, `SSCAN` or `ZSCAN`.
pub fn parse_cursor(arg: &Bytes) -> Result<u64, Reply> {
    let text = std::str::from_utf8(arg).ok().and_then(|text| text.parse().ok());
    text.ok_or_else(|| Reply::error(INVALID_CURSOR))
}

/// The options that follow the cursor of a scan.
#[derive(Default)]
pub struct ScanOptions {
    pub pattern: Option<Bytes>,
    pub count: u64,
    /// For `SCAN`: return only keys of this type, named as `TYPE` names it.
    pub kind: Option<Bytes>,
    /// For `HSCAN`: `NOVALUES`.
    pub omits_values: bool,
}

impl ScanOptions {
    pub fn parse(command: Command, args: &[Bytes]) -> Result<ScanOptions, Reply> {
        let mut options = ScanOptions { count: DEFAULT_COUNT, ..ScanOptions::default() };
        let mut rest = args;
        while let Some(name) = rest.split_off_first() {
            if is_keyword(name, "NOVALUES") {
                if command != Command::Hscan {
                    return Err(Reply::error("ERR NOVALUES option can only be used in HSCAN"));
                }
                options.omits_values = true;
                continue;
            }
            match rest.split_off_first() {
                Some(pattern) if is_keyword(name, "MATCH") => options.pattern = Some(pattern.clone()),
                Some(count) if is_keyword(name, "COUNT") => match parse_integer(count) {
                    Some(count @ 1..) => options.count = count as u64,
                    Some(_) => return Err(Reply::error(SYNTAX)),
                    None => return Err(Reply::error(NOT_AN_INTEGER)),
                },
                Some(kind) if command == Command::Scan && is_keyword(name, "TYPE") => {
                    options.kind = Some(kind.clone())
                }
                _ => return Err(Reply::error(SYNTAX)),
            }
        }
        Ok(options)
    }

    /// Builds the reply: the next cursor, and the name and value of each entry that matches the pattern.
    pub fn reply(&self, next: u64, found: impl Iterator<Item = (Bytes, Option<Bytes>)>) -> Reply {
        let is_match =
            |name: &Bytes| self.pattern.as_ref().is_none_or(|pattern| glob::matches(pattern, name));
        let matching = found.filter(|(name, _)| is_match(name));
        let parts = matching.flat_map(|(name, value)| [Some(name), value]).flatten();
        Reply::Array(vec![Reply::bulk(next.to_string()), Reply::bulks(parts)])
    }
}

/// The reply to a scan of a key that does not exist. Redis does not validate the options then.
pub fn empty_scan() -> Reply {
    Reply::Array(vec![Reply::bulk("0"), Reply::Array(Vec::new())])
}

/// Whether a `ZADD` has the option `INCR`. The options end at the first score.
pub fn is_zadd_increment(args: &[Bytes]) -> bool {
    let is_option =
        |arg: &&Bytes| ["NX", "XX", "GT", "LT", "CH", "INCR"].iter().any(|option| is_keyword(arg, option));
    args.iter().skip(2).take_while(is_option).any(|option| is_keyword(option, "INCR"))
}

/// Formats a score as a string, which is how `ZSCAN` returns it in both RESP2 and RESP3.
pub fn score_text(score: f64) -> Bytes {
    format_double(score).into()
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
    fn negative_indexes_count_from_the_end() {
        assert_eq!(index_range(0, -1, 5), 0..5);
        assert_eq!(index_range(-2, 100, 5), 3..5);
        assert_eq!(index_range(-100, -4, 5), 0..2);
        assert_eq!(index_range(1, 3, 5), 1..4);
        for (first, last) in [(3, 1), (5, 9), (0, -6), (-1, -2), (i64::MAX, i64::MAX), (0, i64::MIN)] {
            assert!(index_range(first, last, 5).is_empty(), "{first} {last}");
        }
        assert_eq!(index_range(i64::MIN, i64::MAX, 5), 0..5);
        assert!(index_range(0, -1, 0).is_empty());
    }
}
