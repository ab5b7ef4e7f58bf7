//! Formats and parses numbers exactly as Lua does, through the C library.

use std::ffi::{c_char, c_int};

use smallvec::SmallVec;

use nodenomad_resp::number::format_double;

/// Number of significant digits that Lua prints.
const DEFAULT_DIGITS: u8 = 14;
/// Maximum output length of `%.14g`, including the terminating NUL.
const FORMATTED_MAX_BYTES: usize = 32;

/// Formats a number as Lua's `tostring` does.
pub fn format_default(number: f64) -> String {
    format_general(number, DEFAULT_DIGITS)
}

/// Formats a number with C's `%g` and `digits` significant digits, at most 14.
pub fn format_general(number: f64, digits: u8) -> String {
    let mut buffer = [0_u8; FORMATTED_MAX_BYTES];
    let (start, precision) = (buffer.as_mut_ptr().cast::<c_char>(), c_int::from(digits.min(DEFAULT_DIGITS)));
    // SAFETY: `snprintf` writes at most the given buffer size, and the format takes exactly these two
    // arguments.
    let length = unsafe { libc::snprintf(start, FORMATTED_MAX_BYTES, c"%.*g".as_ptr(), precision, number) };
    let length = usize::try_from(length).unwrap_or_default().min(FORMATTED_MAX_BYTES - 1);
    String::from_utf8_lossy(&buffer[..length]).into_owned()
}

/// Parses a number at the start of `text`, and returns it with the number of bytes consumed. Accepts the same
/// syntax as C's `strtod`, such as `0x1f`, `inf` and `07`.
pub fn parse_prefix(text: &[u8]) -> Option<(f64, usize)> {
    let is_part = |byte: &&u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.');
    let skipped = text.iter().take_while(|byte| byte.is_ascii_whitespace() || **byte == 0x0b).count();
    let length = text[skipped..].iter().take_while(is_part).count();
    let mut copy: SmallVec<u8, 64> = SmallVec::from(&text[skipped..skipped + length]);
    copy.push(0);
    let start = copy.as_ptr().cast::<c_char>();
    let mut end = std::ptr::null_mut();
    // SAFETY: the copy is NUL-terminated, and `strtod` points `end` into it.
    let (number, taken) = unsafe {
        let number = libc::strtod(start, &raw mut end);
        (number, end.cast_const().offset_from(start))
    };
    let taken = usize::try_from(taken).ok().filter(|taken| *taken > 0)?;
    Some((number, skipped + taken))
}

/// Parses a whole string as a number, as Lua does.
pub fn parse(text: &[u8]) -> Option<f64> {
    let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
    let (number, length) = parse_prefix(text)?;
    let is_space = |byte: &u8| byte.is_ascii_whitespace() || *byte == 0x0b;
    text[length..].iter().all(is_space).then_some(number)
}

/// Formats a number as a command argument for `redis.call`.
pub fn format_argument(number: f64) -> String {
    if number.is_nan() { "nan".to_owned() } else { format_double(number) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_numbers_like_c() {
        for (number, text) in
            [(3.0, "3"), (0.1, "0.1"), (1e15, "1e+15"), (-2.5, "-2.5"), (1.0 / 3.0, "0.33333333333333")]
        {
            assert_eq!(format_default(number), text);
        }
        assert_eq!(
            (format_general(4.56789, 3), format_general(-1e300, 14)),
            ("4.57".into(), "-1e+300".into())
        );
    }

    #[test]
    fn parses_numbers_like_strtod() {
        for (text, expected) in [("12abc", (12.0, 2)), (" -1.5e3,", (-1500.0, 7)), ("0x1f]", (31.0, 4))] {
            assert_eq!(parse_prefix(text.as_bytes()), Some(expected), "{text}");
        }
        assert_eq!((parse_prefix(b"x"), parse_prefix(b""), parse_prefix(b"-")), (None, None, None));
        assert_eq!((parse(b" 07 "), parse(b"7 x"), parse(b"0x10")), (Some(7.0), None, Some(16.0)));
    }

    #[test]
    fn whole_numbers_become_integer_arguments() {
        assert_eq!(
            (format_argument(-0.0), format_argument(7.0), format_argument(0.5)),
            ("0".into(), "7".into(), "0.5".into())
        );
    }
}
