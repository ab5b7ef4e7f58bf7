//! Finds nested values in a JSON record: the field that `--key` names, and the array inside a wrapping object.

use std::collections::BTreeMap;

use serde_json::value::RawValue;

use super::options::find_name;
use super::table::shown;
use crate::output::failure::Failure;
use crate::output::ui::json;
use nodenomad_view::escape;

/// The deepest level of a wrapping object at which its array is found.
const WRAPPER_DEPTH_MAX: usize = 4;

pub type Members<'t> = Vec<(String, &'t RawValue)>;

/// Returns the members of an object in the order in which they were written.
pub fn members(text: &[u8]) -> serde_json::Result<Members<'_>> {
    let object: BTreeMap<String, &RawValue> = serde_json::from_slice(text)?;
    let mut members: Members<'_> = object.into_iter().collect();
    // The values are slices of `text`, so their addresses give the order.
    members.sort_by_key(|(_, value)| value.get().as_ptr());
    Ok(members)
}

/// Follows a path such as `user.id`. A field whose own name has the dots takes precedence.
fn find<'t>(object: &Members<'t>, path: &str) -> Option<&'t str> {
    let names: Vec<&str> = object.iter().map(|(name, _)| name.as_str()).collect();
    let field = |name: &str| -> Option<&'t str> { Some(RawValue::get(object[find_name(&names, name)?].1)) };
    field(path).or_else(|| {
        path.match_indices('.').find_map(|(dot, _)| {
            let nested = members(field(&path[..dot])?.as_bytes()).ok()?;
            find(&nested, &path[dot + 1..])
        })
    })
}

/// Returns the text or the digits of the field at `path`.
pub fn key_part(record: &Members<'_>, path: &str) -> Result<String, String> {
    let value = find(record, path).ok_or_else(|| format!("the record has no field {}", shown(path)))?;
    if value.starts_with(|c: char| c == '-' || c.is_ascii_digit()) {
        return Ok(value.to_owned());
    }
    serde_json::from_str::<String>(value).map_err(|_| {
        let problem = format!("the key field {} must be text or a number", shown(path));
        match members(value.as_bytes()).unwrap_or_default().first() {
            Some((name, _)) => {
                let option = format!("--key {}", shell_quoted(&format!("{path}.{name}")));
                format!("{problem}; pass a path, such as {}", shown(&option))
            }
            None => problem,
        }
    })
}

/// Returns the error for an input that is this one object, if it lacks the key and holds an array of objects.
pub fn explain_wrapper(text: &[u8], keys: &[String]) -> Option<Failure> {
    let object = members(text).ok()?;
    if !keys.is_empty() && keys.iter().all(|key| find(&object, key).is_some()) {
        return None;
    }
    let (_, path) = largest_array(&object, WRAPPER_DEPTH_MAX)?;
    let failure =
        Failure::usage("the input is one object instead of a list of records; nothing was imported")
            .because(format!("the records appear to be in its array {}", shown(&path[1..])))
            .hint(format!("jq -c {} FILE | nomad kv import - ...", shell_quoted(&format!("{path}[]"))));
    Some(failure)
}

/// Returns the size of the largest array of objects, and its path in the syntax of jq.
fn largest_array(object: &Members<'_>, depth: usize) -> Option<(usize, String)> {
    let arrays = object.iter().filter_map(|(name, value)| {
        let text = value.get();
        let (size, rest) = match text.strip_prefix('[') {
            Some(items) if items.trim_start().starts_with('{') => (text.len(), String::new()),
            None if depth > 1 => largest_array(&members(text.as_bytes()).ok()?, depth - 1)?,
            _ => return None,
        };
        let is_plain = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphabetic() || c == '_');
        let step = if is_plain { name.clone() } else { escape::value(json(name, false).as_bytes()) };
        Some((size, format!(".{step}{rest}")))
    });
    arrays.max()
}

fn shell_quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}
