//! The job that undoes or cancels another one. It visits that job's receipts backward, so that rows which exchanged
//! unique values give them back in the reverse order, and restores the definitions from the catalog.

use std::sync::Arc;

use super::receipts::Receipts;
use super::run::{Interruption, JobResult, Run};
use super::schemas;
use super::sweep::{Page, PageRequest, Sweep, sweep};
use super::undo_check::{check_definitions, check_history, check_prefix_is_free, check_rows};
use nodenomad_backup::catalog::{Definition, DefinitionChanges, compare};
use nodenomad_backup::graphs::repair_graphs;
use nodenomad_backup::row_writes::RowWrites;
use nodenomad_model::data_job::wire::Undo;
use nodenomad_model::data_job::{DataJob, JobKind, JobPhase, JobProgress};
use nodenomad_model::time::Timestamp;
use nodenomad_model::wording::counted;
use nodenomad_net::wire::FailureCode;

/// A transaction ends once its old rows have this many bytes.
const PAGE_MAX_BYTES: u64 = 4 << 20;
/// The same for a migration, whose page may have exchanged unique values, and must then be reverted at once.
const MIGRATION_PAGE_MAX_BYTES: u64 = 44 << 20;

struct Reversion<'a> {
    run: &'a Run,
    receipts: Receipts<'a>,
    target: &'a DataJob,
    overwrites: bool,
}

pub(super) async fn revert(run: &Run, request: Undo) -> JobResult<()> {
    let target: Option<Arc<DataJob>> = run.node.view.current().data_jobs.get(request.job).cloned();
    let target = target.ok_or_else(|| {
        Interruption::refused(FailureCode::FailureNotFound, format!("there is no job {}", request.job))
    })?;
    // The target may have lost its receipts while it was halting.
    if !target.undo_obstacle.is_empty() {
        let message = format!("job {} cannot be undone: {}", target.id, target.undo_obstacle);
        return Err(Interruption::refused(FailureCode::FailureInvalid, message));
    }
    // The next run could neither start at the first row nor continue after the reverted ones.
    if target.is_unfinished() && target.counts().adopted > 0 && target.counts().changed > 0 {
        let message =
            format!("job {} continues an earlier run of its migration; resume or forget it", target.id);
        return Err(Interruption::refused(FailureCode::FailureInvalid, message));
    }
    let report = |phase, done| run.report_phase(phase, done);
    let progress = run.progress().await?;
    run.activity(|activity| activity.total = target.counts().changed);
    run.report(JobPhase::Checking, 0);
    check_history(run, &target).await?;
    check_definitions(run, &target).await?;
    let changes = definition_changes(run, &target).await?;
    let mut receipts = Receipts::open(run, &target).await?;
    check_prefix_is_free(run, &target, &mut receipts).await?;
    if progress.pages == 0 {
        if !run.record().has_defined {
            check_rows(run, &target, &mut receipts, &changes, request.overwrite).await?;
        }
        changes.apply_before_rows(&run.client, &report).await?;
    }
    sweep(run, &mut Reversion { run, receipts, target: &target, overwrites: request.overwrite }).await?;
    if !changes.is_empty() {
        run.warn(changes.apply_after_rows(&run.client, &target.keys(), &report).await?);
    }
    run.unfreeze().await?;
    match target.kind() {
        Some(JobKind::RestoreHistory(_)) => run.warn(repair_graphs(&run.client, &target.keys()).await?),
        Some(JobKind::Migrate(migrate)) if target.counts().adopted > 0 => {
            let rows = counted(target.counts().adopted, "row stays", "rows stay");
            run.warn([format!("{rows} as an earlier run has migrated them in the schema {}", migrate.name)]);
        }
        _ => {}
    }
    // Without a page of this job, the released progress row can only be that of an earlier run.
    if let Some(JobKind::Migrate(migrate)) = target.kind().filter(|_| target.is_unfinished())
        && target.counts().pages > 0
        && target.counts().adopted == 0
    {
        schemas::reset_released_progress(run, migrate).await?;
    }
    Ok(())
}

/// Returns the changes that lead back to the definitions from before the target. They are the same in every attempt.
async fn definition_changes(run: &Run, target: &DataJob) -> JobResult<DefinitionChanges> {
    if !target.has_defined {
        return Ok(DefinitionChanges::default());
    }
    let before = run.catalog(Some(Timestamp(target.started_at))).await?;
    // A target that was cancelled can have changed a definition until it halted, which was after this job's start.
    let after = run.catalog(Some(Timestamp(target.halted_at))).await?;
    let changes = compare(&before, &after, &target.keys(), true);
    if let Some(blocked) = changes.kept_back.first() {
        let message = format!("job {} cannot be undone: the name of {blocked} is in use", target.id);
        return Err(Interruption::refused(FailureCode::FailureConflict, message));
    }
    for definition in &changes.create {
        let Definition::View(view) = definition else { continue };
        view.require_readable_source(&run.client).await?;
    }
    Ok(changes)
}

impl Sweep for Reversion<'_> {
    /// The receipts determine the pages.
    const PAGE_ROWS: usize = 1;

    async fn page(&mut self, request: PageRequest<'_>, progress: &mut JobProgress) -> JobResult<Page> {
        let mut page = Page::new(RowWrites::new(request.now.at()));
        let count = self.target.counts().receipts;
        if progress.reverted_receipts < count {
            let mut receipt = self.receipts.page(count - 1 - progress.reverted_receipts).await?;
            receipt.keys.retain(|key| key.as_bytes() >= &progress.next[..]);
            let is_migration = matches!(self.target.kind(), Some(JobKind::Migrate(_)));
            let max_bytes = if is_migration { MIGRATION_PAGE_MAX_BYTES } else { PAGE_MAX_BYTES };
            let reversal = self.receipts.reverse(&receipt, request.now, self.overwrites, max_bytes).await?;
            progress.read += (reversal.reverted.len() + reversal.kept.len()) as u64;
            progress.reverted_receipts += u64::from(reversal.next.is_none());
            progress.next = reversal.next.map(|key| key.to_bytes()).unwrap_or_default();
            page.kept = reversal.kept;
            let then = self.run.client.snapshot(receipt.committed_at.previous());
            for reverted in reversal.reverted {
                if !self.overwrites {
                    page.writes.rely_on(&reverted.key);
                }
                if !self.overwrites && reverted.is_collection {
                    page.writes.rely_on_pages(&reverted.key);
                }
                match reverted.old {
                    Some(row) => page.writes.restore(&self.run.client, &then, row, &self.run.rng).await?,
                    None => page.writes.delete(reverted.key),
                }
            }
        }
        progress.is_swept = progress.reverted_receipts >= count;
        Ok(page)
    }
}
