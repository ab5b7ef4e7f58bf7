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

/// Puts each element and member on its own line, like `serde_json::to_string_pretty`. That function would compile a
/// second serializer for every output type.
pub fn indented(json: &str) -> String {
    let text = compact(json);
    let mut is_outside = outside_strings();
    let mut output = String::with_capacity(2 * text.len());
    let mut depth = 0;
    let mut characters = text.chars().peekable();
    while let Some(c) = characters.next() {
        if !is_outside(c) {
            output.push(c);
            continue;
        }
        let is_last = matches!(characters.peek(), Some(']' | '}'));
        let opens = matches!(c, '[' | '{');
        depth = depth + usize::from(opens) - usize::from(is_last);
        output.push(c);
        if c == ':' {
            output.push(' ');
        } else if c == ',' || opens != is_last {
            output.push('\n');
            output.extend(std::iter::repeat_n("  ", depth));
        }
    }
    output
}

/// Whether the text has a number that neither a signed 64-bit integer nor a float can reproduce.
pub fn would_be_rounded(json: &str) -> bool {
    let mut is_outside = outside_strings();
    json.split(|c: char| !(is_outside(c) && matches!(c, '0'..='9' | '-' | '+' | '.' | 'e' | 'E')))
        .filter(|number| number.len() > FLOAT_DIGITS)
        .any(|number| {
            !Value::from_stored(number.as_bytes())
                .is_ok_and(|it| !it.is_big_int() && it.to_string() == number)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indentation_equals_that_of_serde_json() {
        let texts = [
            "7",
            r#""]""#,
            "[]",
            "[{}]",
            r#"[[], {}, [[1, null]], {"a": []}]"#,
            r#"{"a:": "[,]}", "b\\": "\"{", "c": {"": ["é", -1.5, "\\"], "d": {}}}"#,
        ];
        for text in texts {
            let value: serde_json::Value = serde_json::from_str(text).unwrap();
            assert_eq!(indented(text), serde_json::to_string_pretty(&value).unwrap());
        }
    }
}
