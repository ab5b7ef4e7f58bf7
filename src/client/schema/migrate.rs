//! Rewrites the rows of a schema with expressions, exactly once, while clients keep writing.
//!
//! Each transaction rewrites one page and advances a progress row, and has both in its read set. An interrupted
//! migration therefore continues at the right key when it is run again, even if its expressions are not idempotent.
//! Fields that the migration does not name keep their exact text and their order, and a copied field keeps its text.

use std::fmt::Write;

use bytes::Bytes;

use super::apply::SchemaPlan;
use super::check::{CheckReport, Duplicates};
use super::error::SchemaError;
use super::pages::{OnProgress, PAGE_ROWS, Phase};
use crate::error::Error;
use crate::kv::{Client, ReadOptions};
use crate::range::StoredRow;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::RowKind;
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire::{
    Delete, Operation, Owner, Put, ReadSetEntry, Transaction, operation, read_set_entry,
};
use nodenomad_query::{Dialect, Expr, Parser, StoredValue, SyntaxError, Value, json};
use nodenomad_schema::index::progress_key;
use nodenomad_schema::{Impact, RowRole, Schema, StoredSchema};

/// Number of changed rows that a preview shows.
pub const PREVIEW_ROWS: usize = 5;

/// A rewrite of the top-level fields of rows, like SQL's `UPDATE`. All expressions see the row before the rewrite.
#[derive(Clone, Debug, Default)]
pub struct Migration {
    /// The new value of each field. `None` removes the field.
    fields: Vec<(String, Option<Expr>)>,
    filter: Option<Expr>,
}

/// One row before and after a migration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowChange {
    /// The row's key.
    pub key: Bytes,
    /// The current value.
    pub before: Bytes,
    /// The value that the migration would write.
    pub after: Bytes,
}

/// What a migration would do.
#[derive(Clone, Debug, Default)]
pub struct MigrationPreview {
    /// The number of rows that would change.
    pub changed: u64,
    /// The first changes, at most [`PREVIEW_ROWS`].
    pub examples: Vec<RowChange>,
    /// The validation of all rows as they would be afterwards.
    pub report: CheckReport,
}

impl Migration {
    /// Adds assignments such as `label = city || ' ' || zip`, separated by commas.
    pub fn set(mut self, assignments: &str) -> Result<Migration, SyntaxError> {
        let mut parser = Parser::new(assignments, Dialect::Sql)?;
        loop {
            let mark = parser.mark();
            let field = parser.name("a field name")?;
            if self.fields.iter().any(|(name, _)| *name == field) {
                return Err(
                    parser.error_at(parser.span_since(mark), "the migration already changes this field")
                );
            }
            parser.expect("=")?;
            self.fields.push((field, Some(parser.scalar("an assignment")?)));
            if parser.is_at_end() {
                return Ok(self);
            }
            parser.expect(",")?;
        }
    }

    /// Removes a field.
    pub fn unset(mut self, field: &str) -> Migration {
        self.fields.retain(|(name, _)| name != field);
        self.fields.push((field.to_owned(), None));
        self
    }

    /// Restricts the migration to the rows for which `condition` is true.
    pub fn filter(self, condition: &str) -> Result<Migration, SyntaxError> {
        Ok(Migration { filter: Some(Parser::parse_scalar(condition, Dialect::Sql)?), ..self })
    }

    /// Returns the key of the progress row, which is the same for equal migrations.
    fn progress_key(&self, stored: &StoredSchema) -> Key {
        let text =
            |expr: &Option<Expr>| expr.as_ref().map_or(Value::Null, |expr| Value::Text(expr.to_string()));
        let fields = self.fields.iter().map(|(name, expr)| (name.clone(), text(expr))).collect();
        progress_key(
            &stored.record.prefix,
            &Value::List(vec![Value::Object(fields), text(&self.filter)]).to_string(),
        )
    }

    /// Returns the new value of a row, or `None` if the row stays as it is.
    fn rewrite(&self, schema: &Schema, row: &StoredRow) -> Result<Option<Bytes>, String> {
        let is_document = row.kind == RowKind::Value && schema.role(row.key.name()) == RowRole::Document;
        let Some(before) = row.value.as_ref().filter(|_| is_document) else { return Ok(None) };
        let Ok(document) = Schema::parse_document(before) else { return Ok(None) };
        let scope = StoredValue { key: Value::from_bytes(row.key.name()), document };
        if !self
            .filter
            .as_ref()
            .map_or(Ok(true), |filter| filter.is_true(&scope))
            .map_err(|error| error.to_string())?
        {
            return Ok(None);
        }
        let mut changed = Vec::new();
        for (field, expr) in &self.fields {
            let value = expr
                .as_ref()
                .map(|expr| expr.evaluate(&scope))
                .transpose()
                .map_err(|error| error.to_string())?;
            // A parsed number may be rounded, so a copy of a field uses its text.
            let copied = if let Some(Expr::Field(source)) = expr { text_of(before, source) } else { None };
            let is_unchanged = match &copied {
                Some(_) => copied == text_of(before, field),
                None => value.as_deref() == scope.document.get(field),
            };
            if !is_unchanged {
                changed.push((field.as_str(), copied.or_else(|| value.map(|value| value.to_string()))));
            }
        }
        if schema.graph().is_some() && changed.iter().any(|(field, _)| *field == "label") {
            return Err("a migration cannot change the label of a vertex".to_owned());
        }
        Ok((!changed.is_empty()).then(|| replace_fields(before, &changed)))
    }
}

/// Returns the JSON text of a field of an object.
fn text_of(object: &[u8], field: &str) -> Option<String> {
    let mut found = None;
    json::for_each_field(object, |name, text| {
        if name == field {
            found = Some(text);
        }
    });
    found.map(str::to_owned)
}

/// Replaces, appends or removes fields of a JSON object. `changed` has the JSON text of each new value.
fn replace_fields(object: &[u8], changed: &[(&str, Option<String>)]) -> Bytes {
    let (mut text, mut appended) = (String::new(), changed.to_vec());
    let mut push = |name: &str, value: Option<&str>| {
        if let Some(value) = value {
            let _ = write!(text, "{}{}:{value}", if text.is_empty() { "" } else { "," }, Value::from(name));
        }
    };
    json::for_each_field(object, |name, old| {
        appended.retain(|(field, _)| *field != name);
        push(
            name,
            changed.iter().find(|(field, _)| *field == name).map_or(Some(old), |(_, new)| new.as_deref()),
        );
    });
    appended.iter().for_each(|(name, value)| push(name, value.as_deref()));
    format!("{{{text}}}").into()
}

fn read_of(key: &Key) -> ReadSetEntry {
    ReadSetEntry { what: Some(read_set_entry::What::Key(key.to_bytes())), ..ReadSetEntry::default() }
}

fn put(key: &Key, value: Bytes, expires_at_ms: Option<u64>) -> Operation {
    let (ttl_ms, expires_at_ms) = (u64::from(expires_at_ms.is_some()), expires_at_ms.unwrap_or(0));
    let put = Put { value, ttl_ms, expires_at_ms, ..Put::default() };
    Operation { key: key.to_bytes(), condition: None, change: Some(operation::Change::Put(put)) }
}

fn delete(key: &Key) -> Operation {
    Operation { key: key.to_bytes(), condition: None, change: Some(operation::Change::Delete(Delete {})) }
}

/// The state of one run of a migration.
struct Run<'a> {
    stored: StoredSchema,
    migration: &'a Migration,
    progress_key: Key,
    /// Whether the progress row has existed. If it is then absent, the migration is finished.
    has_started: bool,
    page_rows: usize,
    read: u64,
}

impl Client {
    /// Computes what a migration would do, and validates the results against `plan.next`. Changes nothing. If the
    /// migration was interrupted, the rows that it has passed are only validated.
    pub async fn preview_migration(
        &self,
        plan: &SchemaPlan,
        migration: &Migration,
        progress: OnProgress<'_>,
    ) -> Result<MigrationPreview, SchemaError> {
        if let Some(change) = plan.changes.iter().find(|change| change.impact == Impact::Refused) {
            return Err(SchemaError::Impossible(change.clone()));
        }
        let resume = self.read_progress(&migration.progress_key(&plan.next), None).await?;
        let (mut preview, mut duplicates) = (MigrationPreview::default(), Duplicates::default());
        // A field that the migration sets has no value left from before it was removed.
        let mut reused = plan.reused_fields();
        reused.retain(|name| {
            migration.filter.is_some() || migration.fields.iter().all(|(field, _)| *field != name.field)
        });
        let rule = |row: &StoredRow| {
            let is_done = resume.as_ref().is_some_and(|(next, _)| row.key < *next);
            let after = if is_done { None } else { migration.rewrite(&plan.next.schema, row)? };
            let result = StoredRow { value: after.clone().or_else(|| row.value.clone()), ..row.clone() };
            preview.changed += u64::from(after.is_some());
            if let Some(after) = after.filter(|_| preview.examples.len() < PREVIEW_ROWS) {
                preview.examples.push(RowChange {
                    key: row.key.to_name(),
                    before: row.value.clone().unwrap_or_default(),
                    after,
                });
            }
            duplicates.validate(&plan.next, &result).and_then(|()| plan.check_earlier_row(&result, &reused))
        };
        let report = self.check_rows(&plan.next, rule, progress).await?;
        Ok(MigrationPreview { report, ..preview })
    }

    /// Runs a migration, or continues it, and returns the number of rows that it has changed since it started. Drop the
    /// future to pause the migration.
    ///
    /// If `plan` has a new version, all results are validated first. Writers then obey that version while the rows are
    /// rewritten.
    pub async fn migrate(
        &self,
        plan: &SchemaPlan,
        migration: &Migration,
        progress: OnProgress<'_>,
    ) -> Result<u64, SchemaError> {
        if plan.is_new_version() {
            self.preview_migration(plan, migration, progress).await?.report.require_valid_rows()?;
            self.store_plan(plan).await?;
        }
        let name = &plan.next.record.name;
        let changed = self.migrate_rows(name, migration, progress).await?;
        // The progress row outlives the verification, so that a run after an interruption rewrites nothing again.
        let finished = self.finish_schema(name, progress).await;
        if matches!(finished, Ok(_) | Err(SchemaError::Rows { .. })) {
            match self.reset_migration(&plan.next, migration).await {
                // An error would tell the user to run the migration again, which may then start at the first row.
                Ok(()) | Err(Error::Unknown(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        finished.map(|_| changed)
    }

    async fn migrate_rows(
        &self,
        name: &str,
        migration: &Migration,
        progress: OnProgress<'_>,
    ) -> Result<u64, SchemaError> {
        let stored = self.schema_in_force(name, progress).await?;
        if stored.record.dropped {
            return Err(SchemaError::NotFound(name.to_owned()));
        }
        let writer = self
            .with_claim(stored.owner().filter(|owner| *owner == Owner::Graph).unwrap_or(Owner::Anyone), 0);
        let progress_key = migration.progress_key(&stored);
        let mut run =
            Run { stored, migration, progress_key, has_started: false, page_rows: PAGE_ROWS, read: 0 };
        let (mut retry, mut changed) = (self.new_retry(), 0);
        loop {
            let Some((transaction, rows)) = self.next_step(&mut run, &mut changed).await? else {
                return Ok(changed);
            };
            match writer.forward_commit(transaction).await {
                Ok(_) => {
                    (retry, run.page_rows) = (self.new_retry(), (run.page_rows * 2).min(PAGE_ROWS));
                    (run.read, run.has_started) = (run.read + rows, true);
                    progress(Phase::Migrating, run.read);
                }
                // The progress row shows whether a transaction with an unknown outcome has committed.
                Err(error @ (Error::Conflict(_) | Error::Unknown(_))) => {
                    retry.attempt().map_err(|_| error)?;
                    retry.back_off(&self.0.rng).await;
                    run.page_rows = run.page_rows.div_ceil(2);
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// If a migration was interrupted, returns the last key that it has passed.
    pub async fn migration_position(
        &self,
        stored: &StoredSchema,
        migration: &Migration,
    ) -> Result<Option<Bytes>, Error> {
        let progress = self.read_progress(&migration.progress_key(stored), None).await?;
        Ok(progress.map(|(next, _)| next.to_name().slice(..next.name().len().saturating_sub(1))))
    }

    /// Discards the progress of an interrupted migration, so that its next run starts at the first row.
    pub async fn reset_migration(&self, stored: &StoredSchema, migration: &Migration) -> Result<(), Error> {
        self.0.write(&[delete(&migration.progress_key(stored))]).await.map(drop)
    }

    /// Builds the next transaction of a migration, and returns it with the number of rows that it covers. Sets `changed`
    /// to the number of rows that earlier transactions have changed.
    async fn next_step(
        &self,
        run: &mut Run<'_>,
        changed: &mut u64,
    ) -> Result<Option<(Transaction, u64)>, SchemaError> {
        let mut remaining = run.stored.range();
        let at = self.fresh_snapshot_of(&[remaining.clone(), KeyRange::of(&run.progress_key)]).await?.at();
        match self.read_progress(&run.progress_key, Some(at)).await? {
            Some(progress) => ((remaining.start, *changed), run.has_started) = (progress, true),
            None if run.has_started => return Ok(None),
            None => {}
        }
        let mut transaction =
            Transaction { snapshot: at.0, relies_on: vec![read_of(&run.progress_key)], ..Default::default() };
        let Some(rows) = self.page_at(&mut remaining, at, run.page_rows).await? else { return Ok(None) };
        for row in &rows {
            let failed = |reason| SchemaError::Migration { key: row.key.to_name(), reason };
            let Some(after) = run.migration.rewrite(&run.stored.schema, row).map_err(failed)? else {
                continue;
            };
            run.stored
                .schema
                .validate_row(row.key.name(), &after)
                .map_err(|violation| failed(violation.to_string()))?;
            transaction.relies_on.push(read_of(&row.key));
            transaction.then.push(put(&row.key, after, row.expires_at_ms));
        }
        let progress =
            [&(*changed + transaction.then.len() as u64).to_be_bytes()[..], remaining.start.name()].concat();
        transaction.then.push(put(&run.progress_key, progress.into(), None));
        Ok(Some((transaction, rows.len() as u64)))
    }

    /// Reads a progress row: the next key to migrate, and the number of rows that were changed.
    async fn read_progress(&self, key: &Key, at: Option<Timestamp>) -> Result<Option<(Key, u64)>, Error> {
        let mut found =
            self.get_many(std::slice::from_ref(key), &ReadOptions { at, ..ReadOptions::default() }).await?;
        let row = found.remove(key).flatten();
        let parts = row.as_ref().and_then(|row| row.value.value.split_first_chunk());
        Ok(parts.map(|(changed, next)| (Key::FIRST_USER.sibling(next), u64::from_be_bytes(*changed))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_that_are_not_named_keep_their_text() {
        let schema = Schema::parse(r#"{"title": "t", "x-prefix": "/"}"#).unwrap();
        let migration =
            Migration::default().set("b = a, a = b, c = key").unwrap().unset("x").filter("a < 5").unwrap();
        let rewrite = |value: &'static str| {
            let (key, value) = (Key::from_name(b"/1").unwrap(), Some(value.into()));
            let row =
                StoredRow { key, value, stamp: Timestamp(1), expires_at_ms: None, kind: RowKind::Value };
            migration.rewrite(&schema, &row).unwrap()
        };
        let after = rewrite(r#"{"z": 18446744073709551617.10, "x": 0, "b": "\"", "a": 1}"#).unwrap();
        assert_eq!(after, r#"{"z":18446744073709551617.10,"b":1,"a":"\"","c":"/1"}"#);
        let copied = rewrite(r#"{"a": 1.10, "b": [18446744073709551615]}"#).unwrap();
        assert_eq!(copied, r#"{"a":[18446744073709551615],"b":1.10,"c":"/1"}"#);
        assert_eq!(
            [r#"{"a": 5}"#, r#"{"a": 1, "b": 1, "c": "/1"}"#, "text"].map(rewrite),
            [None, None, None]
        );
        assert!(
            Migration::default().set("a = 1, a = 2").is_err() && Migration::default().set("a = 1 b").is_err()
        );
    }
}
