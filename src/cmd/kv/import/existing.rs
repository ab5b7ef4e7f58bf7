//! The pass that compares the input with the rows under its prefix, to warn about replaced keys and differing types.
//!
//! Every key of the input is looked up. Types come from the first rows of the prefix, so that a small import into a
//! large table stays cheap.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures_util::TryStreamExt;

use super::records::Input;
use super::table::shown;
use crate::output::failure::{Failure, OrFail};
use crate::output::ui::Ui;
use nodenomad_client::{Cas, Client, Error, Expected, FoundRow, PutOptions, RangeQuery, ReadOptions};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::wording::counted;
use nodenomad_query::json::for_each_field;

/// The number of keys in one lookup, and of the rows that supply the types.
const BATCH_ROWS: usize = 1000;
/// The size of the values after which either read stops, in bytes.
const BATCH_BYTES: usize = 16 << 20;
/// Maximum number of fields whose types are compared.
const FIELDS_MAX: usize = 1000;

/// The types of one field.
#[derive(Default)]
struct FieldTypes {
    existing: BTreeSet<&'static str>,
    /// An imported type that is not among them.
    other: Option<&'static str>,
}

/// Prints the warnings, and returns the number of keys that the input replaces.
pub async fn compare(ui: &Ui, client: &Client, input: &Input<'_>, prefix: &str) -> Result<u64, Failure> {
    let what = || "cannot check for existing keys, which the import replaces".to_owned();
    let range =
        KeyRange::with_prefix(prefix.as_bytes()).map_err(|error| Failure::usage(what()).caused_by(&error))?;
    let first = |limit| RangeQuery { limit: Some(limit), ..RangeQuery::new(range.clone()) };
    if client.keys(first(1)).try_next().await.or_fail(what)?.is_none() {
        return Ok(0);
    }
    let mut fields = sample_types(client, first(BATCH_ROWS as u64)).await.or_fail(what)?;
    let mut replaced = 0;
    let mut example = None;
    let mut pass = input.pass(ui, "comparing").await?;
    let mut has_more = true;
    while has_more {
        let mut keys = Vec::new();
        // A row is invalid only if the file has changed, which the next pass reports.
        while keys.len() < BATCH_ROWS
            && let Some((_, Ok(row))) = pass.next().await?
        {
            keys.extend(Key::from_name(&row.key));
            for_each_field(&row.value, |name, text| {
                if let Some(types) = fields.get_mut(name) {
                    types.other = types.other.or(type_of(text).filter(|it| !types.existing.contains(it)));
                }
            });
        }
        has_more = keys.len() == BATCH_ROWS;
        let found = existing_keys(client, keys).await.or_fail(what)?;
        replaced += found.len() as u64;
        example = example.or(found.into_iter().next());
    }
    drop(pass);
    for (name, types) in fields {
        let Some(other) = types.other else { continue };
        let existing = Vec::from_iter(types.existing).join(" or ");
        let hint = if input.columns.is_empty() { "" } else { "; --type sets its type" };
        ui.warn(&format!(
            "the field {} has the type {other} in the input, but {existing} in existing rows{hint}",
            shown(&name)
        ));
    }
    if let Some(key) = example {
        let keys = counted(replaced, "existing key:", "existing keys, such as");
        ui.warn(&format!("the import replaces {keys} {}", shown(&String::from_utf8_lossy(key.name()))));
    }
    Ok(replaced)
}

/// Refuses to number rows under a prefix that has numbered rows, because equal numbers do not mean the same record.
pub async fn require_no_numbered_rows(client: &Client, prefix: &str) -> Result<(), Failure> {
    let what = || "cannot check for the rows of an earlier import (--start 1 skips this check)".to_owned();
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

async fn sample_types(client: &Client, query: RangeQuery) -> Result<BTreeMap<String, FieldTypes>, Error> {
    let mut fields = BTreeMap::<String, FieldTypes>::new();
    let mut rows = client.range(query);
    let mut bytes = 0;
    while bytes < BATCH_BYTES
        && let Some(row) = rows.try_next().await?
    {
        bytes += row.value.len();
        for_each_field(&row.value, |name, text| {
            if let Some(found) =
                type_of(text).filter(|_| fields.len() < FIELDS_MAX || fields.contains_key(name))
            {
                fields.entry(name.to_owned()).or_default().existing.insert(found);
            }
        });
    }
    Ok(fields)
}

/// Reads the keys together, or else one by one without their values, if those are too large.
async fn existing_keys(client: &Client, keys: Vec<Key>) -> Result<Vec<Key>, Error> {
    let bytes = AtomicUsize::new(0);
    let is_too_large = || bytes.load(Ordering::Relaxed) > BATCH_BYTES;
    let meter = |rows: &[Option<FoundRow>]| {
        bytes.fetch_add(rows.iter().flatten().map(|row| row.value.value.len()).sum(), Ordering::Relaxed);
        if is_too_large() { Err(client.refusal("the values are too large".to_owned())) } else { Ok(()) }
    };
    let rows = client.get_rows(&keys, &ReadOptions::default(), &meter).await;
    if !is_too_large() {
        return Ok(rows?.into_iter().filter_map(|(key, row)| row.map(|_| key)).collect());
    }
    let mut found = Vec::new();
    for key in keys {
        let listed = client.keys(RangeQuery::new(KeyRange::of(&key))).try_next().await?;
        found.extend(listed.map(|_| key));
    }
    Ok(found)
}

/// Returns `None` for null, which fits every type.
fn type_of(json: &str) -> Option<&'static str> {
    Some(match json.bytes().next()? {
        b'n' => return None,
        b'"' => "string",
        b't' | b'f' => "boolean",
        b'[' => "array",
        b'{' => "object",
        _ => "number",
    })
}
