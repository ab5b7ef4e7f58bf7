//! The job that undoes or cancels another one. It visits that job's receipts backward, so that rows which exchanged
//! unique values give them back in the reverse order, and restores the definitions from the catalog.

use std::sync::Arc;

use nodenomad_backup::catalog::{Definition, DefinitionChanges, compare};
use nodenomad_backup::conflicts::{Decision, Resolver};
use nodenomad_backup::graphs::repair_graphs;
use nodenomad_client::Error;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::jobs::data_job::wire::Undo;
use nodenomad_model::jobs::data_job::{DataJob, JobKind, JobPhase, JobProgress, OnConflict};
use nodenomad_model::requests::lock;
use nodenomad_model::wording::counted;
use nodenomad_net::wire::FailureCode;

use super::receipts::Receipts;
use super::restore::page_of;
use super::run::{Interruption, JobResult, Run};
use super::schemas;
use super::sweep::{Page, PageRequest, Sweep, sweep};
use super::undo_check::{check_definitions, check_history, check_prefix_is_free, check_rows};

/// A transaction ends once its old rows have this many bytes.
const PAGE_MAX_BYTES: u64 = 4 << 20;
/// The same for a migration, whose page may have exchanged unique values, and must then be reverted at once.
const MIGRATION_PAGE_MAX_BYTES: u64 = 44 << 20;

struct Reversion<'a> {
    run: &'a Run,
    receipts: Receipts<'a>,
    target: &'a DataJob,
    resolver: Resolver,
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
    // The plan has left out the lost keys, but only as far as the reports of the nodes showed them.
    match check_history(run, Timestamp(target.started_at)).await {
        Err(Error::TooOld(_)) => {
            let message =
                format!("a shard has discarded history of job {0}; see nomad job show {0}", target.id);
            return Err(Interruption::refused(FailureCode::FailureTooOld, message));
        }
        checked => checked?,
    }
    let choice = run.job.choice();
    let default = if request.overwrite { OnConflict::Overwrite } else { OnConflict::Keep };
    // With a policy, the resolver checks each key against the current definitions.
    if !choice.is_per_key() || reverts_definitions(&target) {
        check_definitions(run, &target).await?;
    }
    let changes = definition_changes(run, &target).await?;
    let mut receipts = Receipts::open(run, &target).await?;
    check_prefix_is_free(run, &target, &mut receipts).await?;
    if progress.pages == 0 {
        if !run.record().has_defined && !choice.is_per_key() {
            check_rows(run, &target, &mut receipts, &changes, default).await?;
        }
        if !choice.dry_run {
            changes.apply_before_rows(&run.client, &report).await?;
        }
    }
    let mut resolver = Resolver::open(&run.member, choice.clone(), default, &changes).await?;
    // The locks count as kept keys, so that a repeated undo can still name them.
    resolver.locks = lock::spared_by(&choice, &target.keys());
    sweep(run, &mut Reversion { run, receipts, target: &target, resolver }).await?;
    if choice.dry_run {
        run.warn(changes.describe().iter().map(|change| format!("the undo would {change}")));
        return Ok(());
    }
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
    // Without a page of this job, the schema's progress row can only be that of an earlier run.
    if let Some(JobKind::Migrate(migrate)) = target.kind().filter(|_| target.is_unfinished())
        && target.counts().pages > 0
        && target.counts().adopted == 0
    {
        schemas::rewind_migration(run, migrate).await?;
    }
    Ok(())
}

/// Only the first undo of a job changes definitions.
fn reverts_definitions(target: &DataJob) -> bool {
    target.has_defined && !target.has_kept_keys
}

/// Returns the changes that lead back to the definitions from before the target. They are the same in every attempt.
async fn definition_changes(run: &Run, target: &DataJob) -> JobResult<DefinitionChanges> {
    if !reverts_definitions(target) {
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
        if request.failures > 0 {
            self.resolver.retry();
        }
        let mut decision = Decision::new(request.now);
        let count = self.target.counts().receipts;
        if progress.reverted_receipts < count {
            let mut receipt = self.receipts.page(count - 1 - progress.reverted_receipts).await?;
            receipt.keys.retain(|key| key.as_bytes() >= &progress.next[..]);
            receipt.keys.retain(|key| self.run.job.overlaps(&KeyRange::of(key)));
            let is_migration = matches!(self.target.kind(), Some(JobKind::Migrate(_)));
            let max_bytes = if is_migration { MIGRATION_PAGE_MAX_BYTES } else { PAGE_MAX_BYTES };
            let reversal = self.receipts.reverse(&receipt, request.now, &self.resolver, max_bytes).await?;
            progress.read += reversal.keys.len() as u64;
            progress.reverted_receipts += u64::from(reversal.next.is_none());
            progress.next = reversal.next.map(|key| key.to_bytes()).unwrap_or_default();
            decision = self.resolver.resolve(request.now, &reversal.keys).await?;
            let cuts = self.run.node.view.current().cuts.clone();
            decision.writes.mark_reverted(receipt.committed_at, |key| cuts.holds_key(key));
            let then = self.run.client.snapshot(receipt.committed_at.previous());
            let copies = std::mem::take(&mut decision.copies);
            decision.writes.copy(&self.run.client, &then, copies, &self.run.rng).await?;
        }
        progress.is_swept = progress.reverted_receipts >= count;
        Ok(page_of(decision, progress))
    }
}
