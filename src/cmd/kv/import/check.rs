//! The pass that finds invalid records, schema violations and duplicates before the first write.

use std::collections::BTreeMap;

use nodenomad_client::schema::{Schema, StoredSchema, Violation};
use nodenomad_model::data::key::Key;
use nodenomad_model::wording::counted;

use super::records::{Input, Row};
use super::table::shown;
use crate::input::duplicates::{Duplicates, MEMORY_BYTES};
use crate::input::json_values::ValuePosition;
use crate::input::spool::temporary_failure;
use crate::output::failure::Failure;
use crate::output::ui::Ui;

/// The most lines that an error lists.
const PROBLEMS_SHOWN_MAX: usize = 10;
/// The first byte of a key among the items that must not repeat.
const KEY_TAG: u8 = 0;
/// The first byte of an entry of a unique index. The name of the index and a zero byte precede the entry.
const INDEX_TAG: u8 = 1;

/// The earliest problems of an input, by the number of their record.
#[derive(Default)]
pub struct Problems {
    earliest: BTreeMap<u64, String>,
    has_more: bool,
}

/// Returns the number of rows if all can be written. `schemas` are those that overlap the prefix.
pub async fn check(ui: &Ui, input: &Input<'_>, schemas: &[StoredSchema]) -> Result<u64, Failure> {
    let mut problems = Problems::default();
    let mut duplicates = Duplicates::new(MEMORY_BYTES);
    let mut pass = input.pass(ui, "checking").await?;
    let mut rows = 0;
    while let Some((position, row)) = pass.next().await? {
        rows += 1;
        match row.and_then(|row| unique_items(&row, schemas)) {
            Ok(items) => {
                for item in items {
                    let added = duplicates
                        .add(item, position, &mut |item, first, again| problems.repeat(item, first, again));
                    added.map_err(temporary_failure)?;
                }
            }
            Err(problem) => problems.add(position, problem),
        }
    }
    let finished = duplicates.finish(&mut |item, first, again| problems.repeat(item, first, again)).await;
    finished.map_err(temporary_failure)?;
    problems.into_failure().map_or(Ok(rows), Err)
}

/// Validates a row, and returns what no other row may have: its key, and its entries in unique indexes.
fn unique_items(row: &Row, schemas: &[StoredSchema]) -> Result<Vec<Vec<u8>>, String> {
    let mut items = vec![[&[KEY_TAG][..], &row.key[..]].concat()];
    for (field, entry) in unique_entries(row, schemas)? {
        items.push([&[INDEX_TAG][..], field.as_bytes(), &[0][..], entry.as_bytes()].concat());
    }
    Ok(items)
}

/// Validates a row, and returns its entries in unique indexes, each with the field of its index.
pub fn unique_entries<'s>(row: &Row, schemas: &'s [StoredSchema]) -> Result<Vec<(&'s str, Key)>, String> {
    let Some(stored) = schemas.iter().find(|stored| row.key.starts_with(&stored.record.prefix)) else {
        return Ok(Vec::new());
    };
    let describe = |violation: Violation| {
        format!("the row violates the schema {}: {violation}", shown(&stored.record.name))
    };
    let document = Schema::parse_document(&row.value).map_err(describe)?;
    stored.schema.validate(&document).map_err(describe)?;
    let unique = stored.entries(&row.key, &document).into_iter().filter(|(index, _)| index.unique);
    Ok(unique.map(|(index, entry)| (index.field.as_str(), entry)).collect())
}

impl Problems {
    pub fn add(&mut self, position: ValuePosition, problem: String) {
        self.earliest.entry(position.number).or_insert_with(|| format!("{position}: {problem}"));
        if self.earliest.len() > PROBLEMS_SHOWN_MAX {
            self.earliest.pop_last();
            self.has_more = true;
        }
    }

    fn repeat(&mut self, item: &[u8], first: ValuePosition, again: ValuePosition) {
        let text = String::from_utf8_lossy(&item[1..]);
        let problem = if item[0] == KEY_TAG {
            format!("the key {} repeats that of {first}", shown(&text))
        } else {
            let index = text.split('\0').next().unwrap_or_default();
            format!("{} must be unique, but {first} has the same value", shown(index))
        };
        self.add(again, problem);
    }

    pub fn into_failure(self) -> Option<Failure> {
        if self.earliest.is_empty() {
            return None;
        }
        let more = if self.has_more { "more than " } else { "" };
        let records = counted(self.earliest.len(), "record is", "records are");
        let failure = Failure::usage(format!("{more}{records} invalid; nothing was imported"))
            .hint("correct these lines; --key, --skip, --type and --null change how they are read");
        Some(self.earliest.into_values().fold(failure, Failure::because))
    }
}
