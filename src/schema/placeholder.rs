//! Placeholders, which let a client of release 0.3.0 list and back up schemas that it cannot parse.
//!
//! Such a client parses every schema in a list, so one newer keyword would also stop its work on all other schemas. The
//! meta leader cannot omit the schema, because a backup would then silently lack it. A list therefore has a placeholder
//! instead: a schema with the same name and prefix, which holds the real text in `$comment` and accepts no row.
//!
//! | step | result |
//! |---|---|
//! | A newer client lists the schemas, or restores a backup. | It takes out the real text. |
//! | An old client requests the schema by name or by key. | It gets the real text, and fails. |
//! | An old client restores the placeholder. | The meta leader refuses it. |
//! | The same, in a cluster of release 0.3.0. | The restore reports all rows as invalid, and the prefix refuses writes. |
//!
//! Backups contain placeholders, so `MARK` and the position of the real text must not change.

use nodenomad_query::Value;
use nodenomad_query::json::parse_text;
use serde_json::{Map, json};

use super::definition::Schema;
use super::keywords::TEXT_MAX_BYTES;
use super::released::newer_keyword;
use super::stored::StoredSchema;

/// The description of a placeholder. It is also the field that each row lacks, so that errors show it.
const MARK: &str = "this schema needs a release after 0.3.0";

impl StoredSchema {
    /// Returns the text for a list of schemas. A text that does not fit into a placeholder stays as it is.
    #[doc(hidden)]
    pub fn listed_text(&self) -> String {
        let text = &self.record.text;
        if newer_keyword(text).is_none() {
            return text.clone();
        }
        let Schema { name, prefix, .. } = &self.schema;
        let mut root = json!({ "title": name, "x-prefix": prefix, "description": MARK, "$comment": text });
        match self.schema.graph() {
            Some(graph) => {
                // The order determines the keys of the edges, and a list of graphs shows it.
                let mut edges = Map::new();
                for (name, edge) in &graph.edges {
                    if let Some(order) = &edge.order_by {
                        edges.insert(name.clone(), json!({ "x-order-by": order, "required": [MARK] }));
                    }
                }
                root["x-graph"] = json!({ "open": false, "edges": edges });
            }
            None => root["required"] = json!([MARK]),
        }
        Some(root.to_string()).filter(|it| it.len() <= TEXT_MAX_BYTES).unwrap_or_else(|| text.clone())
    }
}

impl Schema {
    /// Whether a text stands for a schema that release 0.3.0 cannot parse.
    #[doc(hidden)]
    pub fn is_placeholder(text: &str) -> bool {
        parse_placeholder(text).is_some()
    }

    /// Reverses [`StoredSchema::listed_text`].
    #[doc(hidden)]
    pub fn real_text(listed: &str) -> String {
        let real = parse_placeholder(listed).and_then(|placeholder| {
            let text = placeholder.get("$comment")?.as_text()?;
            let real = parse_text(text).ok()??;
            let name = real.get("title")?.as_text()?.to_ascii_lowercase();
            // A restore of release 0.3.0 can give the placeholder a name or a prefix that the real text lacks.
            let is_same = placeholder.get("title")?.as_text()? == name
                && placeholder.get("x-prefix") == real.get("x-prefix");
            is_same.then(|| text.to_owned())
        });
        real.unwrap_or_else(|| listed.to_owned())
    }
}

fn parse_placeholder(text: &str) -> Option<Value> {
    if !text.contains(MARK) {
        return None;
    }
    parse_text(text).ok()?.filter(|root| root.get("description").and_then(Value::as_text) == Some(MARK))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROWS: &str = r#"{"title": "Order", "x-prefix": "/o/", "x-indexes": [{"fields": ["a", "b"]}]}"#;
    const GRAPH: &str = r#"{"title": "g", "x-prefix": "/g/", "x-graph": {
        "vertices": {"p": {"properties": {"n": {"const": 1}}}}, "edges": {"e": {"x-order-by": "at"}}}}"#;

    fn listed(text: &str) -> String {
        StoredSchema::successor(None, Schema::parse(text).unwrap(), text, 1).listed_text()
    }

    #[test]
    fn a_placeholder_has_only_released_keywords_accepts_nothing_and_keeps_the_text() {
        for text in [ROWS, GRAPH] {
            let placeholder = listed(text);
            assert!(Schema::is_placeholder(&placeholder) && !Schema::is_placeholder(text), "{placeholder}");
            assert_eq!(newer_keyword(&placeholder), None);
            assert_eq!(Schema::real_text(&placeholder), text);
            let real = Schema::parse(text).unwrap();
            let parsed = Schema::parse(&placeholder).unwrap();
            assert_eq!((&parsed.name, &parsed.prefix), (&real.name, &real.prefix));
            assert_eq!(parsed.graph().is_some(), real.graph().is_some());
            for row in ["{}", r#"{"label": "p", "n": 1}"#] {
                assert!(parsed.validate(&Schema::parse_document(row.as_bytes()).unwrap()).is_err(), "{row}");
            }
        }
    }

    #[test]
    fn other_texts_stay_as_they_are() {
        let released = r#"{"title": "t", "x-prefix": "/t/"}"#;
        let long = format!("{ROWS}{}", "\n".repeat(TEXT_MAX_BYTES - ROWS.len()));
        for text in [released, &long] {
            assert_eq!(listed(text), text);
            assert_eq!(Schema::real_text(text), text);
        }
        let moved = listed(ROWS).replace(r#""x-prefix":"/o/""#, r#""x-prefix":"/copy/""#);
        assert_eq!(Schema::real_text(&moved), moved);
    }
}
