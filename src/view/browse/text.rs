//! Formats values and the elements of collections for a terminal. No line contains a control character.

use bytes::Bytes;
use nodenomad_model::data::collection::elements::Element;
use serde::de::IgnoredAny;

use super::content::preview;
use crate::{escape, humanize};

/// Deeper levels of JSON are not indented further, which bounds the size of the text.
const INDENT_LEVELS_MAX: usize = 12;

/// The parts of an element, in display order.
pub fn cells(element: &Element) -> Vec<Bytes> {
    match element.clone() {
        Element::Member(only) | Element::Item(_, only) => vec![only],
        Element::Field(field, value) => vec![field, value],
        Element::Scored(_, member, score) => vec![member, Bytes::from(score.to_string())],
        Element::Entry(_, id, fields) => [vec![Bytes::from(id.to_string())], fields].concat(),
    }
}

/// Formats an element as one line, in which each part has at most `columns` characters.
pub fn element_line(element: &Element, columns: usize) -> String {
    cells(element).iter().map(|cell| escape::short(cell, columns)).collect::<Vec<_>>().join("  ")
}

/// Formats the start of a value. JSON is indented.
pub fn value_lines(value: &Bytes) -> Vec<String> {
    let shown = preview(value);
    let text = match serde_json::from_slice::<IgnoredAny>(&shown) {
        Ok(_) => escape::value(&indent(&shown)),
        Err(_) => escape::value(&shown),
    };
    let mut lines: Vec<String> = text.lines().map(|line| line.replace('\t', "\\t")).collect();
    if shown.len() < value.len() {
        lines.push(format!("... and {} more", humanize::size((value.len() - shown.len()) as u64)));
    }
    lines
}

/// Indents valid JSON as text, so that numbers keep their digits and objects their order.
fn indent(json: &[u8]) -> Vec<u8> {
    let mut text: Vec<u8> = Vec::new();
    let mut depth: usize = 0;
    let mut in_string = false;
    let mut is_escaped = false;
    for &byte in json {
        if !in_string {
            if byte.is_ascii_whitespace() {
                continue;
            }
            let has_opened = matches!(text.last(), Some(b'{' | b'['));
            let closes = matches!(byte, b'}' | b']');
            depth = depth + usize::from(has_opened) - usize::from(closes);
            if has_opened != closes || text.ends_with(b",") {
                text.push(b'\n');
                text.resize(text.len() + 2 * depth.min(INDENT_LEVELS_MAX), b' ');
            } else if text.ends_with(b":") {
                text.push(b' ');
            }
        }
        in_string ^= byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        text.push(byte);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_keeps_its_digits_order_and_strings() {
        let lines = value_lines(&Bytes::from(r#"{"z":[12345678901234567890123, {}],"a":"\", {"}"#));
        let expected =
            ["{", r#"  "z": ["#, "    12345678901234567890123,", "    {}", "  ],", r#"  "a": "\", {""#, "}"];
        assert_eq!(lines, expected);
    }

    #[test]
    fn other_values_are_escaped_and_cut() {
        assert_eq!(value_lines(&Bytes::from("{\x1b[2J\r\n\t")), [r"{\x1b[2J\r", r"\t"]);
        assert_eq!(value_lines(&Bytes::from(vec![b'x'; 65 << 10]))[1], "... and 1.0 KiB more");
    }
}
