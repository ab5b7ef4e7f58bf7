//! Jobs that restore keys: from the cluster's history, or with the rows that a client reads from a backup.

use std::time::Duration;

use nodenomad_backup::catalog::finish_schemas;
use nodenomad_backup::conflicts::{Decision, Resolver};
use nodenomad_backup::graphs::repair_graphs;
use nodenomad_backup::history_restore::{CHANGES_MAX, DefinitionPolicy, HistoryPlan, HistoryRestore};
use nodenomad_client::TRIES_MAX;
use nodenomad_client::schema::SchemaError;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::jobs::bulk::needs;
use nodenomad_model::jobs::data_job::wire::{JobError, RestoreHistory};
use nodenomad_model::jobs::data_job::{JobPhase, JobProgress, JobState, RESTORE_LEASE_MS, grants};
use nodenomad_model::metadata::access::Verb;
use tokio::time::{Instant, sleep};

use super::run::{JobResult, Run};
use super::sweep::{Page, PageRequest, Sweep, remaining_span, sweep};
use super::undo_check::check_history;

/// How often the lease of a restore's client is checked.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

struct Comparison<'a> {
    restore: &'a HistoryRestore,
    plan: &'a HistoryPlan,
    resolver: Resolver,
}

pub(super) async fn from_history(run: &Run, request: &RestoreHistory) -> JobResult<()> {
    let (job, report) = (&run.job, |phase, done| run.report_phase(phase, done));
    let may_define =
        grants(&run.node.view.current().access, job.owner(), &needs(&[Verb::Config], &job.keys())).is_ok();
    let policy = match (request.replace_definitions, may_define) {
        (true, _) => DefinitionPolicy::Replace,
        (false, true) => DefinitionPolicy::Create,
        (false, false) => DefinitionPolicy::Keep,
    };
    let (client, rng) = (run.client.clone(), run.rng.clone());
    let restore =
        HistoryRestore { client, range: job.keys(), at: Timestamp(request.at), dry_run: false, rng };
    run.report(JobPhase::Checking, 0);
    let plan = restore.plan(policy, job.choice(), Some(Timestamp(job.started_at))).await?;
    run.warn(plan.warnings.clone());
    if run.progress().await?.pages == 0 {
        check_history(run, restore.at).await?;
        // Replacing a schema can drop its indexes until the rows are written.
        if !(run.record().has_defined || job.choice().is_per_key() || request.replace_definitions) {
            Box::pin(check_schemas(run, &restore, &plan)).await?;
        }
        plan.definitions.apply_before_rows(&run.client, &report).await?;
    }
    let resolver = restore.resolver(&plan).await?;
    let progress = sweep(run, &mut Comparison { restore: &restore, plan: &plan, resolver }).await?;
    run.warn(restore.finish_definitions(&plan, &report).await?);
    run.unfreeze().await?;
    if progress.changed > 0 {
        run.warn(repair_graphs(&run.client, &job.keys()).await?);
    }
    Ok(())
}

/// Fails if a schema would stop the restore after its first page. The check has the same pages as the restore, so
/// it accepts rows that exchange their unique values within one.
async fn check_schemas(run: &Run, restore: &HistoryRestore, plan: &HistoryPlan) -> JobResult<()> {
    let mut remaining = run.job.keys();
    let preview = HistoryRestore { dry_run: true, ..restore.clone() };
    let mut resolver = preview.resolver(plan).await?;
    let mut checked = 0;
    while resolver.has_schema(&remaining) {
        let now = run.client.fresh_snapshot_of(std::slice::from_ref(&remaining)).await?;
        let page = preview.page((plan, &mut resolver), &now, &remaining, CHANGES_MAX).await?;
        let report = page.decision.report;
        if report.blocked > 0 && checked > 0 {
            return Err(SchemaError::Rows { rows: report.blocked, examples: report.conflicts }.into());
        }
        // A node refuses the first page as a whole, with a reason that programs rely on.
        let Some(next) = page.next.filter(|_| report.blocked == 0) else { break };
        remaining.start = next;
        checked += page.compared;
        run.report(JobPhase::Checking, checked);
    }
    Ok(())
}

impl Sweep for Comparison<'_> {
    const PAGE_ROWS: usize = CHANGES_MAX;

    async fn page(&mut self, request: PageRequest<'_>, progress: &mut JobProgress) -> JobResult<Page> {
        let range = &self.restore.range;
        let remaining =
            remaining_span(std::slice::from_ref(range), progress).unwrap_or_else(|| range.clone());
        // A restore that fits into one page is atomic, so the page shrinks only if nothing else helps.
        let rows = if request.failures < TRIES_MAX { CHANGES_MAX } else { request.rows };
        if request.failures > 0 {
            self.resolver.retry();
        }
        let page = self.restore.page((self.plan, &mut self.resolver), request.now, &remaining, rows).await?;
        progress.read += page.compared;
        match page.next {
            Some(next) => progress.next = next.to_bytes(),
            None => progress.is_swept = true,
        }
        Ok(page_of(page.decision, progress))
    }
}

/// Turns a decision into a page, and adds its report to the progress row.
pub(super) fn page_of(decision: Decision, progress: &mut JobProgress) -> Page {
    progress.report.get_or_insert_default().include(decision.report);
    Page { kept: decision.kept, ..Page::new(decision.writes) }
}

/// Lets the client of a restore from a backup begin, and ends the job if that client falls silent.
pub(super) async fn watch_client(run: &Run) -> JobResult<()> {
    run.update(&|job, _| job.is_ready = true).await?;
    let mut last_report = (Instant::now(), Timestamp::ZERO);
    while last_report.0.elapsed() < Duration::from_millis(RESTORE_LEASE_MS) {
        sleep(LEASE_CHECK_INTERVAL).await;
        let seen_at = run.activity(|activity| activity.caller_seen_at);
        if seen_at != last_report.1 {
            last_report = (Instant::now(), seen_at);
        }
    }
    let progress = run.activity(|activity| activity.progress.clone());
    let message = format!(
        "its client has not reported for {} s, so the restore is incomplete",
        RESTORE_LEASE_MS / 1000
    );
    run.update(&|job, now| {
        job.enter(JobState::Forgotten, now);
        job.error = Some(JobError { message: message.clone(), ..JobError::default() });
        job.progress.clone_from(&progress);
    })
    .await
}

/// Shuts out the client of a restore from a backup, and builds the indexes that it has left unfinished.
pub(super) async fn after_client(run: &Run) -> JobResult<JobProgress> {
    run.raise_fence().await?;
    if run.job.state() != JobState::Done && run.job.has_defined {
        finish_schemas(&run.member, &run.job.keys(), &|phase, done| run.report_phase(phase, done)).await?;
    }
    Ok(run.job.counts())
}
