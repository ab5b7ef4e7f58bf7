//! Checks before its first write that an undo can succeed, so that a refusal changes nothing.

use futures_util::TryStreamExt;
use nodenomad_backup::catalog::{Definition, DefinitionChanges};
use nodenomad_backup::conflicts::{Candidate, Resolver, schemas_of};
use nodenomad_backup::size_limit::limited_classes;
use nodenomad_client::schema::Schema;
use nodenomad_client::{Error, ReadOptions, Snapshot};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::jobs::data_job::wire::JobError;
use nodenomad_model::jobs::data_job::{DataJob, JobKind, JobPhase, OnConflict, RestoreChoice, RestoreReport};
use nodenomad_net::wire::FailureCode;

use super::receipts::Receipts;
use super::run::{Interruption, JobResult, Run};

/// The old rows of one step of the check have at most about this many bytes.
const STEP_MAX_BYTES: u64 = 8 << 20;

/// Fails with [`Error::TooOld`] if a shard has discarded the history of the job's keys at `at`.
pub(super) async fn check_history(run: &Run, at: Timestamp) -> Result<(), Error> {
    let cluster = run.node.view.current();
    let spans = run.job.key_spans();
    let firsts = spans
        .iter()
        .flat_map(|span| cluster.map.shards_in(span).map(|shard| shard.range.intersection(span).start));
    let firsts: Vec<Key> = firsts.collect();
    run.member.get_many(&firsts, &ReadOptions { at: Some(at), ..ReadOptions::default() }).await.map(drop)
}

/// Fails if a definition in the job's keys has changed since the job has ended.
pub(super) async fn check_definitions(run: &Run, target: &DataJob) -> JobResult<()> {
    if target.is_unfinished() {
        return Ok(());
    }
    let mut then = run.catalog(Some(Timestamp(target.ended_at))).await?;
    let mut now = run.catalog(Some(Timestamp(run.job.started_at))).await?;
    // The rows are checked against the current `max`, so raising it resolves a refusal.
    for definition in then.0.iter_mut().chain(&mut now.0).filter(|_| !target.has_defined) {
        if let Definition::Class(owner) = definition {
            owner.class.max_bytes = None;
        }
    }
    let mut changed =
        then.0.iter().filter(|it| !now.0.contains(it)).chain(now.0.iter().filter(|it| !then.0.contains(it)));
    let Some(definition) = changed.find(|it| target.overlaps(&it.range())) else { return Ok(()) };
    let message =
        format!("job {} cannot be undone: {definition} has changed since; change it back first", target.id);
    Err(Interruption::refused(FailureCode::FailureConflict, message))
}

/// Fails if another client has written under the prefix of a dropped graph or view.
pub(super) async fn check_prefix_is_free(
    run: &Run,
    target: &DataJob,
    receipts: &mut Receipts<'_>,
) -> JobResult<()> {
    let is_view = matches!(target.kind(), Some(JobKind::DropView(_)));
    let cluster = run.node.view.current();
    let is_guarded = cluster.fences.guard_of(target.keys().start.as_bytes()).is_some();
    if is_guarded || !is_view && !matches!(target.kind(), Some(JobKind::DropGraph(_))) {
        return Ok(());
    }
    let now = run.client.fresh_snapshot_of(&[target.keys()]).await?;
    let mut pages = now.stored(target.keys(), Timestamp::MAX);
    while let Some(rows) = pages.try_next().await? {
        for row in
            rows.iter().filter(|row| row.kind != RowKind::Page && row.stamp > Timestamp(target.started_at))
        {
            if receipts.excused_writer(&row.key, row.stamp).await?.is_none() {
                let (id, key) = (target.id, row.key.name().escape_ascii());
                let message =
                    format!("job {id} cannot be undone: its prefix now has other keys, such as {key}");
                return Err(Interruption::refused(FailureCode::FailureConflict, message));
            }
        }
    }
    Ok(())
}

/// Fails if the reverted and the kept rows together would violate a schema, a unique field or the `max` of a class.
pub(super) async fn check_rows(
    run: &Run,
    target: &DataJob,
    receipts: &mut Receipts<'_>,
    changes: &DefinitionChanges,
    policy: OnConflict,
) -> JobResult<()> {
    let cluster = run.node.view.current();
    let choice = RestoreChoice { dry_run: true, ..run.job.choice() };
    let mut resolver = Resolver::open(&run.member, choice, policy, changes).await?;
    let mut rules = RowRules { returning: schemas_of(&changes.create), findings: RestoreReport::default() };
    let mut limited = limited_classes(cluster.map.classes(), &target.keys());
    if rules.returning.is_empty() && resolver.unique_spans(&target.keys()).is_empty() && limited.is_empty() {
        return Ok(());
    }
    let count = target.counts().receipts;
    // A row that only the job has written gives its unique values up in the same undo.
    let own = receipts.stamps(target.id, count).await?;
    resolver.yielding =
        Some(own.into_iter().map(|(_, stamp)| stamp).chain(receipts.reverted_stamps()).collect());
    let mut unchecked = target.keys();
    let mut checked = 0;
    for number in 0..count {
        let mut page = receipts.page(number).await?;
        page.keys.retain(|key| run.job.overlaps(&KeyRange::of(key)));
        while let Some(last) = page.keys.last().cloned() {
            let now = run.client.fresh_snapshot_of(&[target.keys()]).await?;
            let mut reversal = receipts.reverse(&page, &now, &resolver, STEP_MAX_BYTES).await?;
            checked += reversal.keys.len() as u64;
            reversal.keys.retain(|key| !key.is_changed || policy == OnConflict::Overwrite);
            let end = reversal.next.clone().unwrap_or_else(|| last.successor());
            rules
                .check_other_rows(&now, &KeyRange::new(unchecked.start, Some(end.clone())), &reversal.keys)
                .await?;
            rules.findings.include(resolver.resolve(&now, &reversal.keys).await?.report);
            for class in &mut limited {
                for key in
                    reversal.keys.iter().filter(|it| class.spans.iter().any(|span| span.contains(&it.key)))
                {
                    class.bytes_after += key.old_bytes;
                    class.bytes_before += key.current_bytes;
                }
            }
            run.report(JobPhase::Checking, checked);
            page.keys.retain(|key| *key >= end);
            unchecked.start = end;
        }
    }
    let now = run.client.fresh_snapshot_of(&[target.keys()]).await?;
    rules.check_other_rows(&now, &unchecked, &[]).await?;
    for class in limited {
        class.check_with_other_keys(&run.client, &now).await?;
    }
    let RestoreReport { kept: rows, conflicts: examples, .. } = rules.findings;
    let message =
        format!("job {} cannot be undone: rows that were written since would break a schema", target.id);
    let error =
        JobError { code: FailureCode::FailureInvalid.into(), message, rows, examples, ..JobError::default() };
    if rows == 0 { Ok(()) } else { Err(Interruption::Stopped(Box::new(error))) }
}

/// The rules of the schemas that apply after the undo.
struct RowRules {
    /// The schemas whose earlier versions return, so that the rows which stay must match them.
    returning: Vec<Schema>,
    findings: RestoreReport,
}

impl RowRules {
    /// Validates the rows in `range` that the undo leaves as they are.
    async fn check_other_rows(
        &mut self,
        now: &Snapshot,
        range: &KeyRange,
        reverted: &[Candidate],
    ) -> JobResult<()> {
        for schema in &self.returning {
            let Ok(own) = KeyRange::with_prefix(schema.prefix.as_bytes()) else { continue };
            let mut pages = now.stored(own.intersection(range), Timestamp::ZERO);
            while let Some(rows) = pages.try_next().await? {
                let stays = |key: &Key| reverted.binary_search_by(|it| it.key.cmp(key)).is_err();
                for row in rows.iter().filter(|row| row.kind != RowKind::Page && stays(&row.key)) {
                    if let Err(violation) =
                        schema.validate_row(row.key.name(), row.value.as_deref().unwrap_or_default())
                    {
                        self.findings.keep(&row.key, &violation.to_string());
                    }
                }
            }
        }
        Ok(())
    }
}
