//! Rewrites the rows of a schema with expressions, exactly once, while clients keep writing.
//!
//! Each transaction rewrites one page and advances a progress row, and has both in its read set. An interrupted
//! migration therefore continues at the right key when it is run again, even if its expressions are not idempotent.
//!
//! If the migration brings a new version of the schema, clients write the new form while it runs. It skips those rows.

use std::collections::BTreeMap;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::jobs::bulk::{self, Request};
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::wire::{Operation, Owner, Put, ReadSetEntry, Transaction, operation, read_set_entry};
use nodenomad_schema::StoredSchema;

use super::apply::SchemaPlan;
use super::error::SchemaError;
use super::pages::{OnProgress, PAGE_ROWS, Phase};
use super::preview::{Checked, MigrateOptions};
use super::progress::{Details, MIGRATION_MARKS_SINCE, Progress};
use super::rewrite::Migration;
use crate::data::range::StoredRow;
use crate::effects::Effects;
use crate::error::Error;
use crate::kv::{Client, ReadOptions};

fn read_of(key: &Key) -> ReadSetEntry {
    ReadSetEntry { what: Some(read_set_entry::What::Key(key.to_bytes())), ..ReadSetEntry::default() }
}

fn put(key: &Key, value: Bytes, expires_at_ms: Option<u64>) -> Operation {
    let put = match expires_at_ms {
        Some(expires_at_ms) => Put { value, ttl_ms: 1, expires_at_ms, ..Put::default() },
        None => Put { value, ..Put::default() }.stay_permanent(),
    };
    Operation { key: key.to_bytes(), condition: None, change: Some(operation::Change::Put(put)) }
}

/// A migration whose results were checked. The client's own loop, or a data job, commits its pages.
#[doc(hidden)]
pub struct MigrationRun<'a> {
    /// Whether a page of this run has found or written the progress row. If the row is then absent, the migration is
    /// finished.
    pub has_started: bool,
    plan: &'a SchemaPlan,
    migration: &'a Migration,
    checked: Checked<'a>,
    /// The version that the rows must match.
    stored: StoredSchema,
    progress_key: Key,
    /// The first page ignores the progress of an earlier run.
    restarts: bool,
    /// The number of rows that will have changed at the end, including those of earlier runs.
    total: u64,
}

/// One transaction of a migration.
#[doc(hidden)]
#[non_exhaustive]
pub struct MigrationPage {
    pub transaction: Transaction,
    pub read: u64,
    pub changed: Vec<Key>,
    /// The number of rows that earlier pages have changed.
    pub changed_before: u64,
}

impl Client {
    /// Runs a migration, or continues it, and returns the number of rows that it has changed since it started. Drop the
    /// future to pause the migration.
    ///
    /// All results are validated first, as in [`Client::preview_migration`]. If `plan` has a new version, writers then
    /// obey that version while the rows are rewritten.
    ///
    /// # Errors
    /// After the first write, every error is [`Error::Unknown`] with [`Cause::Partial`](crate::Cause::Partial), which
    /// has the number of changed rows. The migration does not start while another one of the schema is unfinished;
    /// finish that one, or call [`Client::reset_migration`] for it.
    pub async fn migrate(
        &self,
        plan: &SchemaPlan,
        migration: &Migration,
        progress: OnProgress<'_>,
    ) -> Result<u64, SchemaError> {
        self.migrate_with(plan, migration, &MigrateOptions::new(progress), &Effects::default()).await
    }

    /// Like [`Client::migrate`], with options. `effects` counts the changed rows, also if the future is dropped.
    #[doc(hidden)]
    pub async fn migrate_with(
        &self,
        plan: &SchemaPlan,
        migration: &Migration,
        options: &MigrateOptions<'_>,
        effects: &Effects,
    ) -> Result<u64, SchemaError> {
        let mut run = self.begin_migration(plan, migration, options).await?;
        let total = run.total;
        let write = async {
            self.define_migration(&mut run, options.progress, effects).await?;
            self.migrate_rows(run, options.progress, effects).await?;
            self.finish_migration(plan, migration, options.progress, effects).await
        };
        match write.await {
            Ok(()) => Ok(effects.committed()),
            Err(error) if effects.is_empty() => Err(error),
            Err(error) => {
                let step = match error {
                    SchemaError::Request(error) => error,
                    SchemaError::Rows { ref examples, .. } => {
                        self.refusal(format!("{error}: {}", examples.join("; ")))
                    }
                    other => self.refusal(other.to_string()),
                };
                Err(effects.error_of(total, step).into())
            }
        }
    }

    /// Checks the permissions and all results of a migration. Changes nothing.
    #[doc(hidden)]
    pub async fn begin_migration<'a>(
        &self,
        plan: &'a SchemaPlan,
        migration: &'a Migration,
        options: &MigrateOptions<'_>,
    ) -> Result<MigrationRun<'a>, SchemaError> {
        let verbs = [Verb::Config, Verb::Read, Verb::Write];
        self.plan_bulk(&Request::new(bulk::Operation::Migrate, plan.next.range(), &verbs)).await?;
        let progress_key = migration.progress_key(&plan.next);
        let earlier = self.read_progress(&progress_key, None).await?;
        if earlier.is_none()
            && !options.ignore_unfinished
            && let Some(other) = self.unfinished_migrations(&plan.next).await?.pop()
        {
            return Err(self.refusal(other.to_string()).into());
        }
        let resume = earlier.as_ref().filter(|_| !options.restart);
        let checked = self.check_migration(plan, migration, resume, options).await?;
        checked.preview.report.require_valid_rows()?;
        let total = resume.map_or(0, |resume| resume.changed) + checked.preview.changed;
        let stored = plan.next.clone();
        Ok(MigrationRun {
            has_started: false,
            plan,
            migration,
            checked,
            stored,
            progress_key,
            restarts: options.restart,
            total,
        })
    }

    /// Stores the new version of the schema, if there is one, and waits until all writers obey it.
    #[doc(hidden)]
    pub async fn define_migration(
        &self,
        run: &mut MigrationRun<'_>,
        progress: OnProgress<'_>,
        effects: &Effects,
    ) -> Result<(), SchemaError> {
        if run.plan.is_new_version() {
            if self.has_version(MIGRATION_MARKS_SINCE).await? {
                run.checked.new_form_since = Some(self.fresh_snapshot_of(&[run.stored.range()]).await?.at());
            }
            self.store_plan(run.plan).await?;
            // Only rows are counted, so any other change is recorded as a doubt.
            effects.doubt(1);
        }
        run.stored = self.schema_in_force(&run.plan.next.record.name, progress).await?;
        if run.stored.record.dropped {
            Err(SchemaError::NotFound(run.stored.record.name.clone()))
        } else {
            Ok(())
        }
    }

    async fn finish_migration(
        &self,
        plan: &SchemaPlan,
        migration: &Migration,
        progress: OnProgress<'_>,
        effects: &Effects,
    ) -> Result<(), SchemaError> {
        // The progress row outlives the verification, so that a run after an interruption rewrites nothing again.
        let steps = Effects::default();
        let finished = self.finish_steps(&plan.next.record.name, progress, &steps).await;
        effects.doubt(u64::from(!steps.is_empty()));
        if matches!(finished, Ok(_) | Err(SchemaError::Rows { .. })) {
            match self.reset_migration(&plan.next, migration).await {
                // An error would tell the user to run the migration again, which may then start at the first row.
                Ok(()) | Err(Error::Unknown(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        finished.map(drop)
    }

    async fn migrate_rows(
        &self,
        mut run: MigrationRun<'_>,
        progress: OnProgress<'_>,
        effects: &Effects,
    ) -> Result<(), SchemaError> {
        // Without the old progress row, a first page with an unknown outcome can be told from no page.
        if std::mem::take(&mut run.restarts) {
            self.rewind_migration(&run.stored, run.migration).await?;
            effects.doubt(1);
        }
        let owner = run.stored.owner().filter(|owner| *owner == Owner::Graph);
        let writer = self.with_claim(owner.unwrap_or(Owner::Anyone), 0);
        let spans = [
            run.stored.range(),
            KeyRange::of(&run.progress_key),
            KeyRange::of(&run.progress_key.successor()),
        ];
        let mut retry = self.new_retry();
        let mut page_rows = PAGE_ROWS;
        let mut read = 0;
        loop {
            let at = self.fresh_snapshot_of(&spans).await?.at();
            let earlier = self.read_progress(&run.progress_key, Some(at)).await?;
            if let Some(earlier) = &earlier {
                run.has_started = true;
                effects.commit(earlier.changed.saturating_sub(effects.committed()));
            }
            let Some(page) = self.page_after(&run, earlier, at, page_rows).await? else { return Ok(()) };
            match effects.record(page.changed.len() as u64, writer.forward_commit(page.transaction).await) {
                Ok(_) => {
                    retry = self.new_retry();
                    page_rows = (page_rows * 2).min(PAGE_ROWS);
                    run.has_started = true;
                    read += page.read;
                    progress(Phase::Migrating, read);
                }
                // The progress row shows whether a transaction with an unknown outcome has committed.
                Err(error @ (Error::Conflict(_) | Error::Unknown(_))) => {
                    retry.attempt().map_err(|_| error)?;
                    retry.back_off(&self.0.rng).await;
                    page_rows = page_rows.div_ceil(2);
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Builds the next transaction of a migration from the snapshot at `at`. Returns `None` after the last row.
    #[doc(hidden)]
    pub async fn migration_page(
        &self,
        run: &MigrationRun<'_>,
        at: Timestamp,
        rows: usize,
    ) -> Result<Option<MigrationPage>, SchemaError> {
        let earlier = self.read_progress(&run.progress_key, Some(at)).await?;
        self.page_after(run, earlier.filter(|_| run.has_started || !run.restarts), at, rows).await
    }

    async fn page_after(
        &self,
        run: &MigrationRun<'_>,
        earlier: Option<Progress>,
        at: Timestamp,
        page_rows: usize,
    ) -> Result<Option<MigrationPage>, SchemaError> {
        let mut remaining = run.stored.range();
        let mut progress = match earlier {
            Some(progress) => progress,
            None if run.has_started => return Ok(None),
            None => {
                let details = Details { value_word: run.checked.value_word.into(), ..Details::default() };
                Progress { next: remaining.start.clone(), changed: 0, details }
            }
        };
        let changed_before = progress.changed;
        remaining.start = progress.next.clone();
        let Some(mut rows) = self.page_at(&mut remaining, at, page_rows).await? else { return Ok(None) };
        if let Some(end) = run.checked.groups.end_of(&remaining.start) {
            remaining.end = Some(end.clone());
            while !remaining.is_empty()
                && let Some(more) = self.page_at(&mut remaining, at, PAGE_ROWS).await?
            {
                rows.extend(more);
            }
            remaining.start = end;
        }
        let read = rows.len() as u64;
        if let Some(since) = run.checked.new_form_since {
            self.skip_new_form(run, since, &mut rows).await?;
            progress.details.new_form_since = since.0;
            progress.details.version_at_ms = run.stored.record.at_ms;
        }
        let mut transaction =
            Transaction { snapshot: at.0, relies_on: vec![read_of(&run.progress_key)], ..Default::default() };
        let mut changed = Vec::new();
        for row in &rows {
            let failed = |reason| SchemaError::Migration { key: row.key.to_name(), reason };
            let Some(after) = run.checked.rewriter.rewrite(row).map_err(failed)? else { continue };
            run.stored
                .schema
                .validate_row(row.key.name(), &after)
                .map_err(|violation| failed(violation.to_string()))?;
            transaction.relies_on.push(read_of(&row.key));
            transaction.then.push(put(&row.key, after, row.expires_at_ms));
            progress.add(row);
            changed.push(row.key.clone());
        }
        progress.next = remaining.start;
        progress.details.description = run.migration.describe();
        transaction
            .then
            .extend(progress.encode(&run.progress_key).map(|(key, value)| put(&key, value, None)));
        Ok(Some(MigrationPage { transaction, read, changed, changed_before }))
    }

    /// Removes the rows that clients have written in the new form after `since`.
    async fn skip_new_form(
        &self,
        run: &MigrationRun<'_>,
        since: Timestamp,
        rows: &mut Vec<StoredRow>,
    ) -> Result<(), Error> {
        let newer: Vec<Key> =
            rows.iter().filter(|row| row.stamp > since).map(|row| row.key.clone()).collect();
        if newer.is_empty() {
            return Ok(());
        }
        let earlier =
            match self.get_many(&newer, &ReadOptions { at: Some(since), ..ReadOptions::default() }).await {
                // Without their history, the rows count as new.
                Err(Error::TooOld(_)) => BTreeMap::new(),
                earlier => earlier?,
            };
        rows.retain(|row| {
            let earlier = earlier.get(&row.key).and_then(Option::as_ref).map(|found| &found.value.value[..]);
            row.stamp <= since || !run.checked.rewriter.is_in_new_form(row, earlier)
        });
        Ok(())
    }
}
