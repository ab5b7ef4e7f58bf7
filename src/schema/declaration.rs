//! Parses the keyword `x-indexes`, such as `[{"fields": ["tenant", "address.city"], "unique": true}]`.
//!
//! The record of such an index holds only its name: the fields as they were written, joined by commas. Its columns
//! always come from the schema's text, so every release must derive the same columns from a text.

use nodenomad_query::Value;

use super::column::{Column, INDEX_FIELDS_MAX};
use super::definition::IndexedField;
use super::shape::{JsonType, Shape, excerpt, printable};

const EXAMPLE: &str = r#"{"fields": ["tenant", "email"], "unique": true}"#;

/// Appends the indexes that `declared` lists for the rows or vertices of `shape`. The error is a message for the user.
pub(crate) fn add_indexes(
    declared: &Value,
    label: &str,
    shape: &Shape,
    indexes: &mut Vec<IndexedField>,
) -> Result<(), String> {
    let list = match declared {
        Value::List(list) if !list.is_empty() => list,
        other => return Err(format!("expected a list such as [{EXAMPLE}], found {}", excerpt(other))),
    };
    for item in list {
        let index = parse_index(item, label, shape)?;
        if indexes.iter().any(|other| other.label == index.label && other.field == index.field) {
            return Err(format!("the index on `{}` is declared twice", printable(&index.field)));
        }
        indexes.push(index);
    }
    Ok(())
}

fn parse_index(item: &Value, label: &str, shape: &Shape) -> Result<IndexedField, String> {
    let malformed = || format!("expected an index such as {EXAMPLE}, found {}", excerpt(item));
    let (Value::Object(keywords), Some(Value::List(fields))) = (item, item.get("fields")) else {
        return Err(malformed());
    };
    if let Some(unknown) = keywords.keys().find(|keyword| !["fields", "unique"].contains(&keyword.as_str())) {
        return Err(format!("an index has only `fields` and `unique`, not `{}`", printable(unknown)));
    }
    let is_unique = item.get("unique").map_or(Some(false), Value::as_bool).ok_or_else(malformed)?;
    let names: Vec<&str> = fields.iter().map(Value::as_text).collect::<Option<_>>().ok_or_else(malformed)?;
    if !(1..=INDEX_FIELDS_MAX).contains(&names.len()) {
        return Err(format!("an index must have from 1 to {INDEX_FIELDS_MAX} fields"));
    }
    let mut columns: Vec<Column> = Vec::new();
    for name in &names {
        let column = resolve(name, shape)?;
        if !label.is_empty() && ["id", "label"].contains(&column.path[0].as_str()) {
            return Err(format!("`{}` is not a property of a vertex", printable(name)));
        }
        if columns.contains(&column) {
            return Err(format!("an index names `{}` twice", printable(name)));
        }
        columns.push(column);
    }
    if columns.iter().filter(|column| column.is_array).count() > 1 {
        return Err("at most one field of an index can be an array".to_owned());
    }
    Ok(IndexedField {
        label: label.to_owned(),
        field: names.join(", "),
        is_unique,
        columns,
        omits_nulls: false,
    })
}

/// Finds the field that a name with dots refers to. A declared name that contains dots takes precedence.
fn resolve(name: &str, root: &Shape) -> Result<Column, String> {
    let mut path = Vec::new();
    let mut parent = Some(root);
    let mut rest = Some(name);
    while let Some(text) = rest {
        if parent.is_some_and(is_array) {
            return Err(format!("`{}` is inside an array, so it cannot be indexed", printable(name)));
        }
        let declared = parent.map(|shape| &shape.properties).filter(|declared| !declared.is_empty());
        let is_whole = declared.is_some_and(|declared| declared.contains_key(text));
        let split = text.split_once('.').filter(|_| !is_whole);
        let step = split.map_or(text, |(step, _)| step);
        parent = declared.and_then(|declared| declared.get(step));
        if step.is_empty() || (declared.is_some() && parent.is_none()) {
            return Err(format!("`{}` is not one of the properties", printable(name)));
        }
        path.push(step.to_owned());
        rest = split.map(|(_, rest)| rest);
    }
    Ok(Column { path, is_array: parent.is_some_and(is_array) })
}

/// A field that can also have a single value does not count, and is indexed as a whole.
fn is_array(shape: &Shape) -> bool {
    shape.types.contains(&JsonType::Array)
        && shape.types.iter().all(|kind| matches!(kind, JsonType::Array | JsonType::Null))
}
