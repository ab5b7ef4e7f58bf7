//! The steps of a restore that has passed its checks.
//!
//! 1. Start the job, and wait for its freeze.
//! 2. Apply the settings, the functions and the definitions that precede the rows.
//! 3. Write the rows, and verify them.
//! 4. Set the remaining classes, build the indexes and create the views.
//! 5. End the job, repair the graphs and add the users.
//!
//! The verification reads the backup a second time, and compares each row with the cluster's. A difference in a frozen
//! target fails the restore. Without a freeze, another client may have caused it, so it is a warning. The cluster
//! itself changes a hash with expired fields unless it is frozen, so such a hash does not count.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;

use nodenomad_client::schema::Phase;
use nodenomad_client::{Effects, Error, StoredRow};
use nodenomad_model::data::collection::field_expiry::first_expiry_ms;
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::RowKind;
use nodenomad_model::jobs::data_job::{OnConflict, RestoreReport};
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::wording::counted;
use parking_lot::Mutex;

use super::lease::Lease;
use super::plan::{RestoreOptions, RestorePlan};
use super::{RestoreJob, RestoreProgress, RestoreRun, RestoreStep, Source, request_error};
use crate::catalog::{Definition, drop_view};
use crate::error::BackupError;
use crate::graphs::repair_graphs;
use crate::log::overlay::LogOverlay;
use crate::manifest::Manifest;
use crate::row_writes::owner_of;

/// The result of a complete restore.
#[derive(Clone, Debug, Default)]
pub struct RestoreOutcome {
    pub progress: RestoreProgress,
    pub report: RestoreReport,
    pub warnings: Vec<String>,
    /// Whether a second pass has found every row in the cluster.
    pub is_verified: bool,
    /// `None` for a dry run.
    pub job: Option<u64>,
}

/// The rows that the cluster lacks.
#[derive(Default)]
struct Differences {
    rows: u64,
    /// The name of the first key.
    example: Option<String>,
}

impl RestoreJob {
    /// Restores the selected keys of a backup, with the logged `changes` applied, and their missing definitions.
    pub async fn run(
        &self,
        manifest: &Manifest,
        changes: &LogOverlay,
        report: impl FnMut(&RestoreProgress) + Send,
    ) -> Result<RestoreProgress, BackupError> {
        let report = Mutex::new(report);
        let on_step = |step: RestoreStep| {
            if let RestoreStep::Writing(progress) = step {
                let report = &mut *report.lock();
                report(&progress);
            }
        };
        Ok(self.run_with(manifest, changes, RestoreOptions::default(), &on_step).await?.progress)
    }

    /// Like [`RestoreJob::run`], with options. The outcome includes the warnings of the plan.
    pub async fn run_with(
        &self,
        manifest: &Manifest,
        changes: &LogOverlay,
        options: RestoreOptions,
        report: &(dyn Fn(RestoreStep) + Send + Sync),
    ) -> Result<RestoreOutcome, BackupError> {
        self.check_target_empty().await?;
        self.wait_for_earlier_restores(|_| ()).await?;
        let plan = self.plan(manifest, changes, options).await?;
        let outcome = self.run_planned(&plan, manifest, changes, report, &|_| {}).await?;
        Ok(RestoreOutcome { warnings: [plan.warnings, outcome.warnings].concat(), ..outcome })
    }

    /// Runs a restore after [`RestoreJob::check_target_empty`] and [`RestoreJob::plan`] have passed. A caller that may drop
    /// the future keeps the argument of `on_lease`, for [`Lease::release`].
    pub async fn run_planned(
        &self,
        plan: &RestorePlan,
        manifest: &Manifest,
        changes: &LogOverlay,
        report: &(dyn Fn(RestoreStep) + Send + Sync),
        on_lease: &(dyn Fn(&Lease) + Sync),
    ) -> Result<RestoreOutcome, BackupError> {
        let run = RestoreRun {
            source: Source { manifest, changes },
            plan,
            progress: Mutex::default(),
            report,
            on_lease,
            time_lead_ms: self.client.time_lead_ms(),
            effects: Effects::default(),
            has_failed: AtomicBool::new(false),
        };
        // Boxed, so that the futures of callers do not each carry all steps.
        Box::pin(self.all_steps(&run)).await.map_err(|error| match error {
            BackupError::Cluster(error) => BackupError::Cluster(run.effects.error(error)),
            error => error,
        })
    }

    async fn all_steps(&self, run: &RestoreRun<'_>) -> Result<RestoreOutcome, BackupError> {
        let mut outcome = Box::pin(self.restore_as_job(run)).await?;
        // The graph library cannot write for a job.
        let target = self.mapping.target()?;
        let unrepaired = match repair_graphs(&self.client, &target).await {
            Err(Error::TooOld(_)) => {
                vec!["a graph is too large to be checked within retention_ms".to_owned()]
            }
            unrepaired => unrepaired?,
        };
        if !unrepaired.is_empty() {
            // A warning suits a user who may write only a part of a graph, but not one who has lost the permission.
            run.effects.doubt(1);
            self.client.require_permissions(&[Verb::Write], &target).await?;
        }
        outcome.warnings.extend(unrepaired);
        // Last, so that no restored application finds only a part of its keys.
        run.plan.accounts.apply_users(&self.client).await?;
        Ok(outcome)
    }

    async fn restore_as_job(&self, run: &RestoreRun<'_>) -> Result<RestoreOutcome, BackupError> {
        // The worker of a view deletes its rows, which a freeze would refuse. The newest view can read the older ones.
        for definition in run.plan.definitions.changes.remove.iter().rev() {
            if let Definition::View(view) = definition {
                run.effects.doubt(1);
                drop_view(&self.client, &view.name).await?;
            }
        }
        let lease = Lease::acquire(&self.client, &run.plan.job).await?;
        (run.on_lease)(&lease);
        let claimed = RestoreJob { client: self.client.for_job(lease.claim), ..self.clone() };
        let work = async {
            lease.wait_until_ready().await?;
            if run.plan.freezes {
                self.check_target_empty().await?;
            }
            claimed.restore_target(run, &lease).await
        };
        let result: Result<RestoreOutcome, BackupError> = tokio::select! {
            biased;
            result = work => result,
            revoked = lease.keep(&run.progress) => Err(BackupError::Cluster(revoked)),
        };
        let keys = run.progress.lock().rows;
        match &result {
            Ok(_) => lease.finish(keys).await?,
            Err(error) => lease.abandon(keys, error.reason()).await,
        }
        Ok(RestoreOutcome { job: Some(lease.claim.job), ..result? })
    }

    async fn restore_target(
        &self,
        run: &RestoreRun<'_>,
        lease: &Lease,
    ) -> Result<RestoreOutcome, BackupError> {
        let client = &self.client;
        let plan = run.plan;
        let definitions = &plan.definitions;
        let on_phase = |phase: Phase, rows: u64| (run.report)(RestoreStep::Deriving(phase, rows));
        if !plan.describe().is_empty() {
            run.effects.doubt(1);
        }
        // The rows may need a setting such as `value_max_bytes`.
        plan.accounts.apply_settings(client).await?;
        let mut warnings = definitions.apply_before_rows(client, &on_phase).await?;
        let (report, doubt) = if plan.options.on_conflict == OnConflict::Unspecified {
            // The plan has ruled out conflicts, so the parts can be written in parallel, without read sets.
            self.write_all(run).await?;
            let RestoreProgress { rows, unchanged, .. } = *run.progress.lock();
            (
                RestoreReport { restored: rows - unchanged, ..RestoreReport::default() },
                self.verify(run, lease).await?,
            )
        } else {
            Box::pin(self.merge_and_verify(run)).await?
        };
        let is_verified = doubt.is_none();
        warnings.extend(doubt);
        warnings.extend(definitions.set_late_classes(client).await?);
        // Without changes, this finishes the schemas of an interrupted restore.
        if !definitions.changes.is_empty() || plan.may_configure && plan.may_read {
            run.effects.doubt(1);
            let derived =
                definitions.changes.apply_after_rows(client, &self.mapping.target()?, &on_phase).await;
            warnings.extend(derived.map_err(|error| request_error(client, error))?);
        }
        let progress = *run.progress.lock();
        Ok(RestoreOutcome { progress, report, warnings, is_verified, job: None })
    }

    /// Restores the rows with a conflict policy. Returns a warning if a dry run afterwards finds more to restore.
    async fn merge_and_verify(
        &self,
        run: &RestoreRun<'_>,
    ) -> Result<(RestoreReport, Option<String>), BackupError> {
        let options = run.plan.options;
        let plan = Some(run.plan);
        let on_write = |done: RestoreProgress| {
            *run.progress.lock() = done;
            (run.report)(RestoreStep::Writing(done));
        };
        let mut merge = self.merge(run.source, options, plan, Some(&run.effects)).await?;
        let merged = merge.run(&self.mapping.target()?, &on_write).await?;
        on_write(merged.progress);
        let on_read = |done: RestoreProgress| (run.report)(RestoreStep::Verifying(done.bytes));
        let left = self
            .preview((run.source.manifest, run.source.changes), options, plan, &on_read)
            .await?
            .report
            .restored;
        let keys = counted(left, "key differs", "keys differ");
        Ok((
            merged.report,
            (left > 0).then(|| format!("{keys} from the backup; the same command would restore them")),
        ))
    }

    /// Returns a warning unless the cluster has every row.
    async fn verify(&self, run: &RestoreRun<'_>, lease: &Lease) -> Result<Option<String>, BackupError> {
        if !run.plan.may_read {
            return Ok(Some(
                "the restore is unverified, because that needs the permission `read`".to_owned(),
            ));
        }
        let Differences { rows, example: Some(example) } = self.differences(run).await? else {
            return Ok(None);
        };
        if run.plan.freezes {
            // Other clients can write once the lease is lost.
            lease.confirm().await?;
            return Err(BackupError::Unverified { rows, example });
        }
        Ok(Some(format!(
            "{} from the backup, such as {example}; other clients could write during the restore",
            counted(rows, "row differs", "rows differ")
        )))
    }

    async fn differences(&self, run: &RestoreRun<'_>) -> Result<Differences, BackupError> {
        let unwritten = [&run.plan.skipped[..], &run.plan.unchanged[..]].concat();
        let mut rows = self.span_rows(run.source, &self.mapping.target()?)?;
        let mut differences = Differences::default();
        let mut bytes = 0;
        let mut first_expiries = BTreeMap::<Key, u64>::new();
        while let Some(mut found) = rows.next().await? {
            found.retain(|row| !self.mapping.maps_into(row, &unwritten));
            bytes += found.iter().map(StoredRow::bytes).sum::<usize>() as u64;
            let expected = found.into_iter().map(|row| self.mapping.map_row(row, self.salt));
            let expected = expected.collect::<Result<Vec<StoredRow>, Error>>()?;
            if !run.plan.freezes {
                // The pages of the previous batch's last hash can continue in this batch.
                first_expiries = first_expiries.pop_last().into_iter().collect();
                for head in expected.iter().filter(|row| row.kind == RowKind::Collection) {
                    let first_ms = head.value.as_ref().and_then(first_expiry_ms);
                    first_expiries.extend(first_ms.map(|first_ms| (head.key.clone(), first_ms)));
                }
            }
            let mut missing = self.missing(expected).await?;
            let now_ms = self.client.seen().ms();
            missing
                .retain(|row| first_expiries.get(&owner_of(row)).is_none_or(|first_ms| *first_ms > now_ms));
            differences.rows += missing.len() as u64;
            differences.example = differences.example.or_else(|| missing.first().map(name_of));
            (run.report)(RestoreStep::Verifying(bytes));
        }
        Ok(differences)
    }
}

fn name_of(row: &StoredRow) -> String {
    owner_of(row).name().escape_ascii().to_string()
}
