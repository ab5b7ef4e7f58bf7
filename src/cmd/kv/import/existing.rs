//! The pass that compares the input with the stored rows: their types, their values and their unique fields.
//!
//! Every key of the input is looked up. Types come from the first rows of the prefix, so that a small import into a
//! large table stays cheap. The pass takes no locks, so it does not see what other clients write after it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::schema::StoredSchema;
use nodenomad_client::{Cas, Client, Error, Expected, FoundRow, PutOptions, RangeQuery, ReadOptions};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::wording::counted;
use nodenomad_query::json::for_each_field;

use super::check::{Problems, unique_entries};
use super::column::Column;
use super::options::ColumnType;
use super::records::{Input, Row};
use super::table::shown;
use crate::input::json_values::ValuePosition;
use crate::output::failure::{Failure, OrFail};
use crate::output::ui::Ui;

/// The number of keys in one lookup, and of the rows that supply the types.
const BATCH_ROWS: usize = 1000;
/// The size of the values after which a batch or a read stops, in bytes.
const BATCH_BYTES: usize = 16 << 20;

/// The keys of the input that exist already.
#[derive(Default)]
pub struct Existing {
    pub keys: u64,
    /// The number of those keys that have another value, or whose TTL the import would add or remove.
    different: u64,
    first_different: Option<(ValuePosition, Bytes)>,
}

/// Refuses types that differ from those of the prefix, and unique values that other keys have.
pub async fn compare(
    ui: &Ui,
    client: &Client,
    input: &Input<'_>,
    prefix: &str,
    schemas: &[StoredSchema],
) -> Result<Existing, Failure> {
    let what = || "cannot compare the input with the existing keys".to_owned();
    let range =
        KeyRange::with_prefix(prefix.as_bytes()).map_err(|error| Failure::usage(what()).caused_by(&error))?;
    let first = |limit| RangeQuery { limit: Some(limit), ..RangeQuery::new(range.clone()) };
    let mut existing = Existing::default();
    // A schema can also cover keys outside the prefix.
    let has_unique = schemas.iter().flat_map(|stored| &stored.record.indexes).any(|index| index.unique);
    if client.keys(first(1)).try_next().await.or_fail(what)?.is_none() && !has_unique {
        return Ok(existing);
    }
    let types = sample_types(client, first(BATCH_ROWS as u64), &input.columns).await.or_fail(what)?;
    for column in &input.columns {
        types.get(column.name.as_str()).map_or(Ok(()), |stored| check_type(column, stored))?;
    }
    let mut problems = Problems::default();
    let mut pass = input.pass(ui, "comparing").await?;
    loop {
        let (mut rows, mut bytes) = (Vec::new(), 0);
        // A row is invalid only if the file has changed, which the next pass reports.
        while rows.len() < BATCH_ROWS
            && bytes < BATCH_BYTES
            && let Some((position, Ok(row))) = pass.next().await?
        {
            bytes += row.value.len();
            rows.extend(Key::from_name(&row.key).map(|key| (key, position, row)));
        }
        if rows.is_empty() {
            return problems.into_failure().map_or(Ok(existing), Err);
        }
        existing.look_up(client, &rows).await.or_fail(what)?;
        if has_unique {
            find_taken_values(client, &rows, schemas, &mut problems).await.or_fail(what)?;
        }
    }
}

impl Existing {
    /// Fails if the import would change an existing key.
    pub fn require_equal(&self) -> Result<(), Failure> {
        let Some((position, key)) = &self.first_different else { return Ok(()) };
        let keys = counted(self.different, "existing key", "existing keys");
        let key = shown(&String::from_utf8_lossy(key));
        Err(Failure::usage(format!("the import would change {keys}; nothing was imported"))
            .because(format!("{position}: {key} exists with another value or lifetime"))
            .hint("--overwrite to replace such keys, or another --prefix, --key or --start"))
    }

    /// Reads the keys together, or else one by one, if their values are too large.
    async fn look_up(&mut self, client: &Client, rows: &[(Key, ValuePosition, Row)]) -> Result<(), Error> {
        let bytes = AtomicUsize::new(0);
        let is_too_large = || bytes.load(Ordering::Relaxed) > BATCH_BYTES;
        let meter = |rows: &[Option<FoundRow>]| {
            bytes.fetch_add(rows.iter().flatten().map(|row| row.value.value.len()).sum(), Ordering::Relaxed);
            if is_too_large() { Err(client.refusal("the values are too large".to_owned())) } else { Ok(()) }
        };
        let keys: Vec<Key> = rows.iter().map(|(key, ..)| key.clone()).collect();
        let read = client.get_rows(&keys, &ReadOptions::default(), &meter).await;
        let mut found = if is_too_large() { BTreeMap::new() } else { read? };
        let classes = client.classes();
        for (key, position, row) in rows {
            if is_too_large() {
                found = client.get_many(std::slice::from_ref(key), &ReadOptions::default()).await?;
            }
            let Some(Some(FoundRow { value: stored, .. })) = found.get(key) else { continue };
            self.keys += 1;
            let gets_ttl = classes.of(key).ttl_ms.is_some();
            if stored.value != row.value || stored.expires_at_ms.is_some() != gets_ttl {
                self.different += 1;
                self.first_different.get_or_insert_with(|| (*position, row.key.clone()));
            }
        }
        Ok(())
    }
}

/// A value counts as taken even if the import also changes its holder, because the rows are written in no fixed order.
async fn find_taken_values(
    client: &Client,
    rows: &[(Key, ValuePosition, Row)],
    schemas: &[StoredSchema],
    problems: &mut Problems,
) -> Result<(), Error> {
    let mut wanted = Vec::new();
    for (_, position, row) in rows {
        let entries = unique_entries(row, schemas).unwrap_or_default();
        wanted.extend(entries.into_iter().map(|(field, entry)| (entry, field, *position, row)));
    }
    let entries: Vec<Key> = wanted.iter().map(|(entry, ..)| entry.clone()).collect();
    let holders = match client.get_many(&entries, &ReadOptions::default()).await {
        // An index needs the permission to read all rows of its schema. The cluster still refuses the write.
        Err(Error::Forbidden(_)) => return Ok(()),
        holders => holders?,
    };
    for (entry, field, position, row) in wanted {
        if matches!(holders.get(&entry), Some(Some(holder)) if holder.value.value != row.key) {
            problems.add(
                position,
                format!("{} must be unique, but an existing key has the same value", shown(field)),
            );
        }
    }
    Ok(())
}

/// A query for the text `50667` would miss the number, so one field must not change its type by inference.
fn check_type(column: &Column, stored: &BTreeSet<ColumnType>) -> Result<(), Failure> {
    let Some(other) = stored.first().filter(|_| !stored.contains(&column.column_type)) else { return Ok(()) };
    Err(Failure::usage(format!("the type of the column {} is ambiguous", shown(&column.name)))
        .because(format!(
            "its cells have the type {}, but the field has the type {} in existing rows",
            column.column_type.name(),
            other.name()
        ))
        .hint(format!("--type COLUMN={}, or --type COLUMN={}", other.name(), column.column_type.name())))
}

/// Refuses to number rows under a prefix that has numbered rows, because equal numbers do not mean the same record.
pub async fn require_no_numbered_rows(client: &Client, prefix: &str) -> Result<(), Failure> {
    let what = || {
        "cannot check for the rows of an earlier import (--start 1 --overwrite skips this check)".to_owned()
    };
    let range =
        KeyRange::with_prefix(prefix.as_bytes()).map_err(|error| Failure::usage(what()).caused_by(&error))?;
    let mut keys = client.keys(RangeQuery::new(range));
    let mut last: Option<u64> = None;
    while let Some(listed) = keys.try_next().await.or_fail(what)? {
        let key = String::from_utf8_lossy(&listed.key);
        last = last.max(key.strip_prefix(prefix).and_then(|number| number.parse().ok()));
    }
    let Some(last) = last else { return Ok(()) };
    Err(Failure::usage(format!("{} already has numbered rows; nothing was imported", shown(prefix)))
        .because("without --key, the rows are numbered from 1 and could replace them")
        .hint(format!("--start {} to append, or --start 1 to repeat an import", last.saturating_add(1))))
}

/// Writes the first row unless its key exists, so that only one of the imports that start at this number continues.
/// Returns false if the condition is refused, as in a class with available writes.
pub async fn claim_number(client: &Client, key: &[u8], value: Bytes) -> Result<bool, Failure> {
    let what = || format!("cannot import the row {}", shown(&String::from_utf8_lossy(key)));
    match client.put_with(key, value, &PutOptions { ttl: None, condition: Some(Expected::Absent) }).await {
        Ok(Cas::Failed { .. }) => Err(Failure::usage(what())
            .because("another client has taken its number; nothing was imported")
            .hint("wait for the other import, and run this one without --start to see the next free number")),
        Err(Error::Invalid(_)) => Ok(false),
        written => written.map(|_| true).or_fail(what),
    }
}

/// Returns the stored types of the fields whose columns have one inferred type.
async fn sample_types<'c>(
    client: &Client,
    query: RangeQuery,
    columns: &'c [Column],
) -> Result<BTreeMap<&'c str, BTreeSet<ColumnType>>, Error> {
    let inferred =
        columns.iter().filter(|column| column.is_inferred && column.column_type != ColumnType::Mixed);
    let mut fields: BTreeMap<_, _> = inferred.map(|column| (column.name.as_str(), BTreeSet::new())).collect();
    let mut rows = client.range(query);
    let mut bytes = 0;
    while !fields.is_empty()
        && bytes < BATCH_BYTES
        && let Some(row) = rows.try_next().await?
    {
        bytes += row.value.len();
        for_each_field(&row.value, |name, text| {
            if let Some(types) = fields.get_mut(name) {
                types.extend(type_of(text));
            }
        });
    }
    Ok(fields)
}

/// Returns `None` for null, which fits every type.
fn type_of(json: &str) -> Option<ColumnType> {
    Some(match json.bytes().next()? {
        b'n' => return None,
        b'"' => ColumnType::String,
        b't' | b'f' => ColumnType::Boolean,
        b'[' | b'{' => ColumnType::Json,
        _ => ColumnType::Number,
    })
}
