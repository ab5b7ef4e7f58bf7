//! Adds a name and a key prefix to a generated JSON Schema, which has no prefix and often no title.
//!
//! The cluster stores the completed text, so `schema show`, backups and exports need nothing beside it.

use nodenomad_query::{Value, json};

use super::definition::Schema;
use super::keywords::{DefinitionError, parse_json};
use super::parse::is_title;

/// What to write into the text of a schema. An absent value leaves the text's own.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default)]
pub struct Placement<'a> {
    /// The `title`.
    pub name: Option<&'a str>,
    /// The `x-prefix`. Its last part also names a schema that has no usable title.
    pub prefix: Option<&'a str>,
}

impl Schema {
    /// Returns `text` with the name and the prefix of `placement`. The rest keeps its formatting.
    #[doc(hidden)]
    pub fn place(text: &str, placement: Placement<'_>) -> Result<String, DefinitionError> {
        let root = parse_json(text)?;
        let mut text = text.to_owned();
        let mut name = placement.name;
        if let Some(prefix) = placement.prefix {
            set_field(&mut text, "x-prefix", prefix);
            // A recursive model of pydantic is only a reference, whose target has the title.
            let pointer = root.get("$ref").and_then(Value::as_text).and_then(|it| it.strip_prefix("#/"));
            let target = pointer.and_then(|it| it.split('/').try_fold(&root, Value::get));
            let last_part = prefix.rsplit(['/', ':']).find(|part| !part.is_empty());
            let candidates = [title(&root), target.and_then(title), last_part];
            name = name.or(candidates.into_iter().flatten().find(|candidate| is_title(candidate)));
        }
        if let Some(name) = name.filter(|name| title(&root).is_none_or(|own| !own.eq_ignore_ascii_case(name)))
        {
            set_field(&mut text, "title", name);
        }
        Ok(text)
    }
}

fn title(schema: &Value) -> Option<&str> {
    schema.get("title")?.as_text()
}

/// Replaces a top-level field of a JSON object, or inserts it first. Does nothing to other JSON.
fn set_field(text: &mut String, field: &str, value: &str) {
    let value = Value::from(value);
    let mut existing = None;
    json::for_each_field(text.as_bytes(), |name, json| {
        if name == field {
            let start = json.as_ptr().addr() - text.as_ptr().addr();
            existing = Some(start..start + json.len());
        }
    });
    if let Some(range) = existing {
        text.replace_range(range, &value.to_string());
    } else if let Some(body) = text.trim_start().strip_prefix('{') {
        let indent = &body[..body.len() - body.trim_start().len()];
        let separator = if body.trim() == "}" { "" } else { "," };
        *text = format!("{{{indent}\"{field}\": {value}{separator}{body}");
    }
}
