//! Prints a collection of any type for `nomad kv get`, in pages that all read the same snapshot.

use nodenomad_client::Client;
use nodenomad_client::types::ReadSource;
use nodenomad_model::data::collection::elements::Element;
use nodenomad_model::data::key::{Key, VALUE_MAX_BYTES};
use nodenomad_view::browse::content::{self, Found};
use nodenomad_view::browse::text;
use nodenomad_view::escape;
use serde_json::{Map, Value};

use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, OrFail};
use crate::output::ui::Ui;
use crate::range::RowPrinter;

/// Prints the elements of `page`, and of the pages that follow it.
pub(super) async fn print(ui: &Ui, client: &Client, key: &Key, mut page: Found) -> CommandResult {
    let source = ReadSource::Snapshot(page.at);
    let mut printer = RowPrinter::new(ui);
    loop {
        for element in &page.elements.selected {
            // An escaped byte has at most six characters, so nothing is cut.
            let line = || text::element_line(element, 6 * VALUE_MAX_BYTES);
            printer.item(|| json_element(element), line, || text::cells(element).join(&b'\t'))?;
        }
        let Some(cursor) = page.elements.next else { break };
        let next = content::peek(client, key, source, cursor).await;
        page = next.or_fail(|| format!("cannot read {}", escape::short(key.name(), 60)))?;
    }
    printer.end()?;
    Ok(Exit::Done)
}

fn json_element(element: &Element) -> Value {
    let fields = match element {
        Element::Member(member) => vec![json_field("member", member)],
        Element::Field(field, value) => vec![json_field("field", field), json_field("value", value)],
        Element::Item(_, item) => vec![json_field("item", item)],
        // A score is text, because JSON has no infinite numbers.
        Element::Scored(_, member, score) => {
            vec![json_field("member", member), json_field("score", score.to_string().as_bytes())]
        }
        Element::Entry(_, id, fields) => {
            let pairs = fields
                .as_chunks::<2>()
                .0
                .iter()
                .map(|it| json_element(&Element::Field(it[0].clone(), it[1].clone())));
            vec![json_field("id", id.to_string().as_bytes()), ("fields".to_owned(), pairs.collect())]
        }
    };
    Value::Object(Map::from_iter(fields))
}

/// Bytes that are not UTF-8 go into the field `NAME_b64`, as in the output of other commands.
pub(crate) fn json_field(name: &str, bytes: &[u8]) -> (String, Value) {
    match escape::text_or_b64(bytes) {
        (Some(text), _) => (name.to_owned(), text.into()),
        (None, encoded) => (format!("{name}_b64"), encoded.into()),
    }
}
