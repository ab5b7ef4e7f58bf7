//! Rewrites the rows of a schema with expressions, exactly once, while clients keep writing.
//!
//! Each transaction rewrites one page and advances a progress row, and has both in its read set. An interrupted
//! migration therefore continues at the right key when it is run again, even if its expressions are not idempotent.

use bytes::Bytes;

use super::apply::SchemaPlan;
use super::error::SchemaError;
use super::pages::{OnProgress, PAGE_ROWS, Phase};
use super::preview::{Checked, MigrateOptions};
use super::progress::{Details, Progress};
use super::rewrite::Migration;
use crate::effects::Effects;
use crate::error::Error;
use crate::kv::Client;
use nodenomad_model::access::Verb;
use nodenomad_model::bulk::{self, Request};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::wire::{Operation, Owner, Put, ReadSetEntry, Transaction, operation, read_set_entry};
use nodenomad_schema::StoredSchema;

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

/// The state of one run of a migration.
struct Run<'a> {
    stored: StoredSchema,
    migration: &'a Migration,
    checked: &'a Checked<'a>,
    progress_key: Key,
    /// Counts the rows that the migration has changed, also in earlier runs.
    effects: &'a Effects,
    /// Whether the progress row has existed. If it is then absent, the migration is finished.
    has_started: bool,
    page_rows: usize,
}

/// One transaction of a migration.
struct Step {
    transaction: Transaction,
    read: u64,
    changed: u64,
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
        let verbs = [Verb::Config, Verb::Read, Verb::Write];
        self.plan_bulk(&Request::new(bulk::Operation::Migrate, plan.next.range(), &verbs)).await?;
        let earlier = self.read_progress(&migration.progress_key(&plan.next), None).await?;
        if earlier.is_none()
            && !options.ignore_unfinished
            && let Some(other) = self.unfinished_migrations(&plan.next).await?.pop()
        {
            return Err(self.refusal(other.to_string()).into());
        }
        let resume = earlier.as_ref().filter(|_| !options.restart);
        let checked = self.check_migration(plan, migration, resume, options.progress).await?;
        checked.preview.report.require_valid_rows()?;
        let write = async {
            // Only rows are counted, so any other change is recorded as a doubt.
            if plan.is_new_version() {
                self.store_plan(plan).await?;
                effects.doubt(1);
            }
            if options.restart && earlier.is_some() {
                self.reset_migration(&plan.next, migration).await?;
                effects.doubt(1);
            }
            let stored = self.schema_in_force(&plan.next.record.name, options.progress).await?;
            let run = Run {
                progress_key: migration.progress_key(&stored),
                stored,
                migration,
                checked: &checked,
                effects,
                has_started: false,
                page_rows: PAGE_ROWS,
            };
            self.migrate_rows(run, options.progress).await?;
            self.finish_migration(plan, migration, options.progress, effects).await
        };
        match write.await {
            Ok(()) => Ok(effects.committed()),
            Err(error) if effects.is_empty() => Err(error),
            Err(error) => {
                let total = resume.map_or(0, |resume| resume.changed) + checked.preview.changed;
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

    async fn migrate_rows(&self, mut run: Run<'_>, progress: OnProgress<'_>) -> Result<(), SchemaError> {
        if run.stored.record.dropped {
            return Err(SchemaError::NotFound(run.stored.record.name));
        }
        let owner = run.stored.owner().filter(|owner| *owner == Owner::Graph);
        let writer = self.with_claim(owner.unwrap_or(Owner::Anyone), 0);
        let mut retry = self.new_retry();
        let mut read = 0;
        while let Some(step) = self.next_step(&mut run).await? {
            match run.effects.record(step.changed, writer.forward_commit(step.transaction).await) {
                Ok(_) => {
                    retry = self.new_retry();
                    run.page_rows = (run.page_rows * 2).min(PAGE_ROWS);
                    run.has_started = true;
                    read += step.read;
                    progress(Phase::Migrating, read);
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
        Ok(())
    }

    /// Builds the next transaction of a migration.
    async fn next_step(&self, run: &mut Run<'_>) -> Result<Option<Step>, SchemaError> {
        let mut remaining = run.stored.range();
        let spans =
            [remaining.clone(), KeyRange::of(&run.progress_key), KeyRange::of(&run.progress_key.successor())];
        let at = self.fresh_snapshot_of(&spans).await?.at();
        let mut progress = match self.read_progress(&run.progress_key, Some(at)).await? {
            Some(progress) => {
                run.has_started = true;
                progress
            }
            None if run.has_started => return Ok(None),
            None => {
                let details = Details { value_word: run.checked.value_word.into(), ..Details::default() };
                Progress { next: remaining.start.clone(), changed: 0, details }
            }
        };
        let changed_before = progress.changed;
        run.effects.commit(changed_before.saturating_sub(run.effects.committed()));
        remaining.start = progress.next.clone();
        let Some(mut rows) = self.page_at(&mut remaining, at, run.page_rows).await? else { return Ok(None) };
        if let Some(end) = run.checked.groups.end_of(&remaining.start) {
            remaining.end = Some(end.clone());
            while !remaining.is_empty()
                && let Some(more) = self.page_at(&mut remaining, at, PAGE_ROWS).await?
            {
                rows.extend(more);
            }
            remaining.start = end;
        }
        let mut transaction =
            Transaction { snapshot: at.0, relies_on: vec![read_of(&run.progress_key)], ..Default::default() };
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
        }
        progress.next = remaining.start;
        progress.details.description = run.migration.describe();
        transaction
            .then
            .extend(progress.encode(&run.progress_key).map(|(key, value)| put(&key, value, None)));
        Ok(Some(Step { transaction, read: rows.len() as u64, changed: progress.changed - changed_before }))
    }
}
