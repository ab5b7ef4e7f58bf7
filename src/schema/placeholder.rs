//! Reads placeholders, which stand for schemas in backups that a client of release 0.3.0 has made.
//!
//! A meta leader of release 0.4.0 or 0.5.0 lists a placeholder for each schema with keywords that such a client could not
//! parse. It is a schema with the same name and prefix, which holds the real text in `$comment` and accepts no row.
//! Clients take out the real text.

use nodenomad_query::Value;
use nodenomad_query::json::parse_text;

use super::definition::Schema;

/// The description of a placeholder. It is also the field that each row lacks, so that errors show it.
const MARK: &str = "this schema needs a release after 0.3.0";

impl Schema {
    /// Returns the text for which a placeholder stands. Any other text stays as it is.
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

    fn placeholder() -> String {
        let root = serde_json::json!({
            "title": "order", "x-prefix": "/o/", "description": MARK, "$comment": ROWS, "required": [MARK]
        });
        root.to_string()
    }

    #[test]
    fn a_placeholder_yields_the_real_text() {
        assert_eq!(Schema::real_text(&placeholder()), ROWS);
    }

    #[test]
    fn other_texts_stay_as_they_are() {
        assert_eq!(Schema::real_text(ROWS), ROWS);
        let moved = placeholder().replace(r#""x-prefix":"/o/""#, r#""x-prefix":"/copy/""#);
        assert_eq!(Schema::real_text(&moved), moved);
    }
}
