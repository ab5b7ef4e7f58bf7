//! Jobs that apply, migrate or remove a schema. The client library has the steps.
//!
//! A migration keeps its position in the schema's progress row, as `Client::migrate` does. It therefore continues where
//! a client has stopped, and a client can continue after the job was given up.

use nodenomad_backup::catalog::{compare, drop_schema};
use nodenomad_backup::row_writes::RowWrites;
use nodenomad_client::schema::{ApplyOptions, MigrateOptions, Migration, MigrationRun, SchemaError};
use nodenomad_client::{Effects, job_error};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::jobs::data_job::wire::{ApplySchema, JobError, Migrate};
use nodenomad_model::jobs::data_job::{JobPhase, JobProgress};
use nodenomad_net::wire::FailureCode;

use super::run::{Interruption, JobResult, Run};
use super::sweep::{Page, PageRequest, Sweep, sweep};

struct Rewrite<'a> {
    run: &'a Run,
    migration: MigrationRun<'a>,
}

pub(super) async fn apply(run: &Run, request: &ApplySchema) -> JobResult<()> {
    let report = |phase, done| run.report_phase(phase, done);
    // After an interruption, the version is the job's own.
    let expected_version = (!run.record().has_defined).then_some(request.expected_version);
    let options = ApplyOptions { expected_version, progress: Some(&report) };
    match run.client.apply_schema_with(&request.text, &options).await {
        Err(error @ SchemaError::Rows { .. }) => {
            // The client library rolls back only a version that the same call has stored.
            let before = run.catalog(Some(Timestamp(run.job.started_at))).await?;
            let changes = compare(&before, &run.catalog(None).await?, &run.job.keys(), true);
            if !changes.is_empty() {
                changes.apply_before_rows(&run.client, &report).await?;
                changes.apply_after_rows(&run.client, &run.job.keys(), &report).await?;
            }
            Err(Interruption::Stopped(Box::new(JobError { is_rolled_back: true, ..job_error(&error) })))
        }
        applied => Ok(applied.map(drop)?),
    }
}

pub(super) async fn remove(run: &Run, name: &str) -> JobResult<()> {
    run.report(JobPhase::Cleaning, 0);
    Ok(drop_schema(&run.client, name).await?)
}

pub(super) async fn migrate(run: &Run, request: &Migrate) -> JobResult<()> {
    let (client, report) = (&run.client, |phase, done| run.report_phase(phase, done));
    let progress = run.progress().await?;
    if !progress.is_swept {
        let migration = parse(request)?;
        let current =
            client.schema(&request.name).await?.ok_or_else(|| SchemaError::NotFound(request.name.clone()))?;
        let plan = client.plan_schema(request.to.as_ref().unwrap_or(&current.record.text)).await?;
        if plan.next.record.name != request.name || plan.next.range() != run.job.keys() {
            let message =
                format!("the new version must have the name and the prefix of the schema {}", request.name);
            return Err(Interruption::refused(FailureCode::FailureInvalid, message));
        }
        let is_new = progress.pages == 0;
        let options = MigrateOptions {
            restart: request.restart && is_new,
            ignore_unfinished: request.ignore_unfinished || !is_new,
            has_defined: run.record().has_defined,
            progress: &report,
        };
        let mut migration = client.begin_migration(&plan, &migration, &options).await?;
        client.define_migration(&mut migration, &report, &Effects::default()).await?;
        sweep(run, &mut Rewrite { run, migration }).await?;
    }
    // The schema's progress row outlives the verification. If the job is given up before, a new one rewrites no row again.
    let finished = client.finish_schema(&request.name, &report).await;
    if matches!(finished, Ok(_) | Err(SchemaError::Rows { .. }))
        && let Some(stored) = client.schema(&request.name).await?
    {
        client.reset_migration(&stored, &parse(request)?).await?;
    }
    Ok(finished.map(drop)?)
}

/// Makes the next run of a migration start at the first row.
pub(super) async fn rewind_migration(run: &Run, request: &Migrate) -> JobResult<()> {
    let Some(stored) = run.client.schema(&request.name).await? else { return Ok(()) };
    Ok(run.client.rewind_migration(&stored, &parse(request)?).await?)
}

/// Keeps the schema `migrating` after a recovery. The position may be outdated, so no run may continue from it.
pub(super) async fn cut(run: &Run, request: &Migrate) -> JobResult<()> {
    let Some(stored) = run.member.schema(&request.name).await? else { return Ok(()) };
    Ok(run.member.cut_migration(&stored, &parse(request)?).await?)
}

fn parse(request: &Migrate) -> JobResult<Migration> {
    let parsed = Migration::from_parts(&request.set, &request.unset, request.filter.as_deref());
    parsed.map_err(|error| Interruption::refused(FailureCode::FailureInvalid, error.to_string()))
}

impl Sweep for Rewrite<'_> {
    const PAGE_ROWS: usize = 512;

    async fn page(&mut self, request: PageRequest<'_>, progress: &mut JobProgress) -> JobResult<Page> {
        let at = request.now.at();
        self.migration.has_started = progress.pages > 0;
        let mut writes = RowWrites::new(at);
        let Some(page) = self.run.client.migration_page(&self.migration, at, request.rows).await? else {
            progress.is_swept = true;
            return Ok(Page::new(writes));
        };
        if progress.pages == 0 {
            progress.adopted = page.changed_before;
        }
        progress.read += page.read;
        writes.transaction = page.transaction;
        writes.keys = page.changed;
        Ok(Page::new(writes))
    }
}
