//! Handles valid JSON as text, so that its numbers keep their digits and its objects their order.

use nodenomad_query::Value;

/// A 64-bit float preserves every number with this many digits.
const FLOAT_DIGITS: usize = 15;

/// Returns a function that must see each character in order, and says whether it is outside all strings.
fn outside_strings() -> impl FnMut(char) -> bool {
    let mut in_string = false;
    let mut is_escaped = false;
    move |c| {
        in_string ^= c == '"' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        !in_string
    }
}

/// Removes the white space between tokens.
pub fn compact(json: &str) -> String {
    let mut is_outside = outside_strings();
    json.chars().filter(|c| !(is_outside(*c) && c.is_ascii_whitespace())).collect()
}

/// Whether parsing and printing the text would change one of its long numbers.
pub fn would_be_rounded(json: &str) -> bool {
    let mut is_outside = outside_strings();
    json.split(|c: char| !(is_outside(c) && matches!(c, '0'..='9' | '-' | '+' | '.' | 'e' | 'E')))
        .filter(|number| number.len() > FLOAT_DIGITS)
        .any(|number| Value::from_stored(number.as_bytes()).map(|it| it.to_string()).as_deref() != Ok(number))
}
