//! Compares the stored rows with a schema, and the indexes with the rows. Nothing is written.

use std::collections::BTreeSet;

use bytes::Bytes;
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::RowKind;
use nodenomad_model::wire::IndexRecord;
use nodenomad_schema::{Schema, StoredSchema, Violation};

use super::error::SchemaError;
use super::pages::{OnProgress, Page, Phase};
use super::rewrite::parse_row;
use crate::data::range::StoredRow;
use crate::error::Error;
use crate::kv::{Client, ReadOptions};

/// Maximum number of problems that a report describes.
pub const EXAMPLES_MAX: usize = 10;
/// Maximum total size of the unique values that a check remembers. Building the index finds any other duplicate.
const REMEMBERED_MAX_BYTES: usize = 64 << 20;
/// Number of rows that are fetched at a time to verify their entries.
const FETCHED_ROWS: usize = 64;

/// The result of checking the data against a schema.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckReport {
    /// The number of rows that were read.
    pub rows: u64,
    /// The number of index entries that were read.
    pub entries: u64,
    /// The number of rows that violate the schema.
    pub invalid_rows: u64,
    /// The number of index entries that are missing, or that no row accounts for.
    pub wrong_entries: u64,
    /// The first problems, at most [`EXAMPLES_MAX`].
    pub examples: Vec<Finding>,
}

/// One problem that a check has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The key of the row.
    pub key: Bytes,
    /// What is wrong.
    pub problem: String,
}

/// Finds values that occur twice in the unique indexes that are not built yet.
#[derive(Default)]
pub(super) struct Duplicates {
    seen: BTreeSet<Key>,
    bytes: usize,
}

/// An index entry that does not match its row.
pub(super) struct WrongEntry {
    pub entry: Key,
    pub row: Key,
    pub is_missing: bool,
}

impl WrongEntry {
    fn missing(entry: Key, row: &StoredRow) -> WrongEntry {
        WrongEntry { entry, row: row.key.clone(), is_missing: true }
    }

    fn stray(entry: Key, row: Key) -> WrongEntry {
        WrongEntry { entry, row, is_missing: false }
    }
}

impl CheckReport {
    /// Returns true if no problem was found.
    pub fn is_clean(&self) -> bool {
        self.invalid_rows == 0 && self.wrong_entries == 0
    }

    /// Counts a row, with the result of its validation.
    pub(super) fn add_row(&mut self, key: &Key, result: Result<(), String>) {
        self.rows += 1;
        if let Err(problem) = result {
            self.invalid_rows += 1;
            self.add_example(key.to_name(), problem);
        }
    }

    fn add_wrong_entry(&mut self, key: Bytes, index: &IndexRecord, problem: &str) {
        self.wrong_entries += 1;
        self.add_example(key, format!("the index on `{}` {problem}", index.field.escape_debug()));
    }

    fn add_example(&mut self, key: Bytes, problem: String) {
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(Finding { key, problem });
        }
    }

    /// Fails if a row is invalid.
    pub(super) fn require_valid_rows(&self) -> Result<(), SchemaError> {
        if self.invalid_rows == 0 {
            return Ok(());
        }
        Err(SchemaError::Rows {
            rows: self.invalid_rows,
            examples: self.examples.iter().map(Finding::to_string).collect(),
        })
    }
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.key.escape_ascii(), self.problem)
    }
}

impl Duplicates {
    /// Validates a row, and checks that no earlier row has one of its unique values.
    pub(super) fn validate(&mut self, stored: &StoredSchema, row: &StoredRow) -> Result<(), String> {
        validate(&stored.schema, row)?;
        let is_unbuilt = |index: &IndexRecord| index.unique && index.ready_at == 0;
        if !stored.record.indexes.iter().any(is_unbuilt) {
            return Ok(());
        }
        for (index, entry) in entries_of(stored, row).into_iter().filter(|(index, _)| is_unbuilt(index)) {
            if self.seen.contains(&entry) {
                return Err(Violation::new("must be unique, but an earlier key has the same value")
                    .inside(&index.field)
                    .to_string());
            }
            if self.bytes < REMEMBERED_MAX_BYTES {
                self.bytes += size_of::<Key>() + entry.as_bytes().len();
                self.seen.insert(entry);
            }
        }
        Ok(())
    }
}

/// Validates a row on its own.
pub(super) fn validate(schema: &Schema, row: &StoredRow) -> Result<(), String> {
    match (row.kind, &row.value) {
        (RowKind::Value, Some(value)) => {
            schema.validate_row(row.key.name(), value).map_err(|found| found.to_string())
        }
        _ => Err("the key holds a Redis collection".to_owned()),
    }
}

pub(super) fn entries_of<'s>(stored: &'s StoredSchema, row: &StoredRow) -> Vec<(&'s IndexRecord, Key)> {
    let document = parse_row(&stored.schema, row);
    document.map(|(_, document)| stored.entries(row.key.name(), &document)).unwrap_or_default()
}

fn is_ready_in(page: &Page, index: &IndexRecord) -> bool {
    (1..=page.at.0).contains(&index.ready_at)
}

impl Client {
    /// Validates all rows of a schema, and compares each ready index with the rows in both directions. Each comparison
    /// uses one snapshot, so concurrent writes cause no false reports.
    pub async fn check_schema(
        &self,
        name: &str,
        progress: OnProgress<'_>,
    ) -> Result<CheckReport, SchemaError> {
        let stored = self.schema(name).await?.ok_or_else(|| SchemaError::NotFound(name.to_owned()))?;
        let (mut report, mut duplicates, mut remaining) =
            (CheckReport::default(), Duplicates::default(), stored.range());
        while let Some(page) = self.next_page(&mut remaining).await? {
            page.rows.iter().for_each(|row| report.add_row(&row.key, duplicates.validate(&stored, row)));
            self.find_missing_entries(&stored, &page, &mut report).await?;
            progress(Phase::Checking, report.rows);
        }
        let ready: Vec<_> = stored.record.indexes.iter().filter(|index| index.ready_at != 0).collect();
        for index in ready {
            let mut remaining = stored.index_of(index).all();
            while let Some(page) = self.next_page(&mut remaining).await? {
                self.find_stray_entries(&stored, index, &page, &mut report).await?;
                progress(Phase::Checking, report.rows + report.entries);
            }
        }
        Ok(report)
    }

    /// Applies `rule` to every row of a schema.
    pub(super) async fn check_rows(
        &self,
        stored: &StoredSchema,
        mut rule: impl FnMut(&StoredRow) -> Result<(), String>,
        progress: OnProgress<'_>,
    ) -> Result<CheckReport, Error> {
        let (mut report, mut remaining) = (CheckReport::default(), stored.range());
        while let Some(page) = self.next_page(&mut remaining).await? {
            page.rows.iter().for_each(|row| report.add_row(&row.key, rule(row)));
            progress(Phase::Checking, report.rows);
        }
        Ok(report)
    }

    pub(super) async fn find_missing_entries(
        &self,
        stored: &StoredSchema,
        page: &Page,
        report: &mut CheckReport,
    ) -> Result<Vec<WrongEntry>, Error> {
        let mut wrong = Vec::new();
        let mut expected = Vec::new();
        for row in &page.rows {
            let entries = entries_of(stored, row).into_iter().filter(|(index, _)| is_ready_in(page, index));
            expected.extend(entries.map(|(index, entry)| (row, index, entry)));
        }
        let keys: Vec<Key> = expected.iter().map(|(_, _, entry)| entry.clone()).collect();
        let found =
            self.get_many(&keys, &ReadOptions { at: Some(page.at), ..ReadOptions::default() }).await?;
        for (row, index, entry) in expected {
            let found = found.get(&entry).and_then(Option::as_ref).map(|found| &found.value);
            if !found.is_some_and(|found| {
                found.value == row.key.name() && found.expires_at_ms == row.expires_at_ms
            }) {
                report.add_wrong_entry(row.key.to_name(), index, "has no matching entry");
                // An entry that another row holds cannot be repaired.
                if found.is_none_or(|found| found.value == row.key.name()) {
                    wrong.push(WrongEntry::missing(entry, row));
                }
            }
        }
        Ok(wrong)
    }

    pub(super) async fn find_stray_entries(
        &self,
        stored: &StoredSchema,
        index: &IndexRecord,
        page: &Page,
        report: &mut CheckReport,
    ) -> Result<Vec<WrongEntry>, Error> {
        let mut wrong = Vec::new();
        let row_key = |entry: &StoredRow| Key::FIRST_USER.sibling(entry.value.as_deref().unwrap_or_default());
        for entries in page.rows.chunks(FETCHED_ROWS) {
            let keys: Vec<Key> = entries.iter().map(row_key).collect();
            let found =
                self.get_many(&keys, &ReadOptions { at: Some(page.at), ..ReadOptions::default() }).await?;
            for (entry, key) in entries.iter().zip(keys) {
                let row = found.get(&key).and_then(Option::as_ref);
                let document = row.and_then(|row| Schema::parse_document(&row.value.value).ok());
                let expected =
                    document.map(|document| stored.entries(key.name(), &document)).unwrap_or_default();
                report.entries += 1;
                if !expected.iter().any(|(_, expected)| *expected == entry.key) {
                    report.add_wrong_entry(
                        key.to_name(),
                        index,
                        "has an entry for a value that the row does not have",
                    );
                    wrong.push(WrongEntry::stray(entry.key.clone(), key));
                }
            }
        }
        Ok(wrong)
    }
}
