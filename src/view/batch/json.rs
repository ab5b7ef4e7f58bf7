//! JSON records of a batch: `{"put": ...}`, `{"del": ...}`, or a line that `range` or `kv watch` printed.
//!
//! A value that is not a string is stored as its JSON text without white space. Numbers keep their digits and objects
//! their order, because the text is never converted.

use std::fmt;

use nodenomad_model::requests::text;
use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::change::{Change, FIELD_LIST, Field, InvalidRecord, Record};
use crate::escape;

/// What to try after an invalid record.
pub const HINT: &str = r#"a line like {"put":{"key":"/a","value":"1"}} or {"del":{"key":"/a"}}"#;

/// The members of an object. A map would hide duplicates.
struct Members<'j>(Vec<(String, &'j RawValue)>);

impl<'j> Deserialize<'j> for Members<'j> {
    fn deserialize<D: Deserializer<'j>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Members(Vec::new()))
    }
}

impl<'j> Visitor<'j> for Members<'j> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'j>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}

/// Parses one record. A progress line of `kv watch` and the last line of `/v1/range` have no change.
pub fn parse(json: &[u8]) -> Result<Option<Change>, InvalidRecord> {
    let json = std::str::from_utf8(json).map_err(|_| "the text is not valid UTF-8")?;
    let is_operation = |name: &str| ["put", "del"].iter().any(|known| known.eq_ignore_ascii_case(name));
    let Members(mut members) = from_str(json)?;
    members.retain(|(name, value)| !is_operation(name) || value.get() != "null");
    let record = match members.as_slice() {
        [(name, _)] if name == "told_text" => return Ok(None),
        _ if is_end_of_range(&members) => return Ok(None),
        [(name, fields)] if is_operation(name) => record(&from_str::<Members>(fields.get())?.0, Some(name))?,
        _ if members.iter().any(|(name, _)| is_operation(name)) => {
            return Err("an object with `put` or `del` must have no other fields".into());
        }
        _ => record(&members, None)?,
    };
    record.into_change().map(Some)
}

/// Whether the line is `{"end":true,"rows":N,"at":TS}`. Any further member makes it a record, so no key is skipped.
fn is_end_of_range(members: &[(String, &RawValue)]) -> bool {
    members.iter().any(|(name, value)| name == "end" && value.get() == "true")
        && members.iter().all(|(name, _)| ["end", "rows", "at"].contains(&name.as_str()))
}

fn record(members: &[(String, &RawValue)], operation: Option<&str>) -> Result<Record, InvalidRecord> {
    let (mut record, mut has_null_value) = (Record::default(), false);
    if let Some(operation) = operation {
        record.set(Field::Change, operation.to_owned())?;
    }
    for (name, value) in members {
        let unknown =
            || format!("unknown field `{}`; the fields are {FIELD_LIST}", escape::short(name.as_bytes(), 40));
        let (field, json) = (Field::named(name).ok_or_else(unknown)?, value.get());
        has_null_value |= field == Field::Value && json == "null";
        let text = match (json.as_bytes().first(), field) {
            (Some(b'n'), _) | (_, Field::Ignored) => continue,
            (Some(b'"'), _) => from_str(json)?,
            (_, Field::Value) => without_white_space(json),
            (Some(b'-' | b'0'..=b'9'), Field::Key | Field::Ttl | Field::ExpiresAtMs) => json.to_owned(),
            _ => return Err(format!("`{}` must be a string", field.name())),
        };
        record.set(field, text)?;
    }
    if has_null_value && record.get(Field::ValueB64).is_none() && !record.is_delete()? {
        return Err("`value` is null; write \"\" for an empty value, or use `del` to delete the key".into());
    }
    Ok(record)
}

fn without_white_space(json: &str) -> String {
    let (mut in_string, mut is_escaped) = (false, false);
    let keep = |c: &char| {
        in_string ^= *c == '"' && !is_escaped;
        is_escaped = *c == '\\' && !is_escaped;
        in_string || !c.is_ascii_whitespace()
    };
    json.chars().filter(keep).collect()
}

fn from_str<'j, T: Deserialize<'j>>(json: &'j str) -> Result<T, String> {
    serde_json::from_str(json).map_err(|error| {
        // Nearly always the record is one line, which the caller names.
        let reason =
            error.to_string().replace("at line 1 column", "at column").replace("at line", "at its line");
        let line = json.lines().nth(error.line().saturating_sub(1)).unwrap_or_default();
        let culprit = line.get(error.column().saturating_sub(1)..).and_then(|rest| rest.chars().next());
        match culprit.and_then(text::describe_lookalike) {
            Some(lookalike) => format!("{reason}, which is {lookalike}"),
            None => reason,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_line_of_a_complete_range_is_skipped() {
        assert!(parse(br#"{"key":"/a","value":"1","expires_at_ms":9,"ts":"7"}"#).unwrap().is_some());
        assert_eq!(parse(br#"{"at":"7","end":true,"rows":1}"#), Ok(None));
        for wrong in [r#"{"end":false}"#, r#"{"end":true,"key":"/a","value":"1"}"#, r#"{"code":"too_old"}"#] {
            assert!(parse(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }
}
