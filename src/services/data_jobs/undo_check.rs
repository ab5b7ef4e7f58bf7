//! Checks before its first write that an undo can succeed, so that a refusal changes nothing.

use std::collections::BTreeSet;

use futures_util::TryStreamExt;

use super::receipts::{Receipts, RevertedKey};
use super::run::{Interruption, JobResult, Run};
use nodenomad_backup::catalog::{Definition, DefinitionChanges};
use nodenomad_backup::size_limit::limited_classes;
use nodenomad_client::schema::{EXAMPLES_MAX, Schema, StoredSchema};
use nodenomad_client::{Error, ReadOptions, Snapshot};
use nodenomad_model::data_job::wire::JobError;
use nodenomad_model::data_job::{DataJob, JobKind, JobPhase};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::RowKind;
use nodenomad_model::time::Timestamp;
use nodenomad_net::wire::FailureCode;

/// The old rows of one step of the check have at most about this many bytes.
const STEP_MAX_BYTES: u64 = 8 << 20;

/// The rows that would violate a rule after the undo.
#[derive(Default)]
struct Findings {
    rows: u64,
    examples: Vec<String>,
}

impl Findings {
    fn add(&mut self, key: &Key, problem: &dyn std::fmt::Display) {
        self.rows += 1;
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(format!("{}: {problem}", key.name().escape_ascii()));
        }
    }
}

/// Fails if a shard has discarded history that the undo needs.
pub(super) async fn check_history(run: &Run, target: &DataJob) -> JobResult<()> {
    let cluster = run.node.view.current();
    let spans = target.key_spans();
    let firsts = spans
        .iter()
        .flat_map(|span| cluster.map.shards_in(span).map(|shard| shard.range.intersection(span).start));
    let firsts: Vec<Key> = firsts.collect();
    let options = ReadOptions { at: Some(Timestamp(target.started_at)), ..ReadOptions::default() };
    match run.member.get_many(&firsts, &options).await {
        Err(Error::TooOld(_)) => {
            let message = format!(
                "job {} cannot be undone: a shard has exceeded the limit of its held history",
                target.id
            );
            Err(Interruption::refused(FailureCode::FailureTooOld, message))
        }
        found => Ok(found.map(drop)?),
    }
}

/// Fails if a definition in the job's keys has changed since the job has ended.
pub(super) async fn check_definitions(run: &Run, target: &DataJob) -> JobResult<()> {
    if target.is_unfinished() {
        return Ok(());
    }
    let then = run.catalog(Some(Timestamp(target.ended_at))).await?;
    let now = run.catalog(Some(Timestamp(run.job.started_at))).await?;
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
            if !receipts.is_reverted_write(&row.key, row.stamp).await? {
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
    overwrites: bool,
) -> JobResult<()> {
    let cluster = run.node.view.current();
    let mut rules = RowRules::new(cluster.schemas.iter().filter(|it| target.overlaps(&it.range())), changes);
    let mut limited = limited_classes(cluster.map.classes(), &target.keys());
    if rules.returning.is_empty() && rules.unique.is_empty() && limited.is_empty() {
        return Ok(());
    }
    let count = target.counts().receipts;
    rules.own_stamps = receipts.stamps(target.id, count).await?.into_iter().map(|(_, stamp)| stamp).collect();
    let mut unchecked = target.keys();
    let mut checked = 0;
    for number in 0..count {
        let mut page = receipts.page(number).await?;
        while let Some(last) = page.keys.last().cloned() {
            let now = run.client.fresh_snapshot_of(&[target.keys()]).await?;
            let reversal = receipts.reverse(&page, &now, overwrites, STEP_MAX_BYTES).await?;
            let end = reversal.next.clone().unwrap_or_else(|| last.successor());
            rules
                .check_other_rows(
                    &now,
                    &KeyRange::new(unchecked.start, Some(end.clone())),
                    &reversal.reverted,
                )
                .await?;
            rules.check_unique(run, receipts, &reversal.reverted).await?;
            for class in &mut limited {
                for key in reversal
                    .reverted
                    .iter()
                    .filter(|it| class.spans.iter().any(|span| span.contains(&it.key)))
                {
                    class.bytes_after += key.old_bytes;
                    class.bytes_before += key.current_bytes;
                }
            }
            checked += (reversal.reverted.len() + reversal.kept.len()) as u64;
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
    let Findings { rows, examples } = rules.findings;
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
    /// The current schemas, with only the unique indexes that stay.
    unique: Vec<StoredSchema>,
    /// The timestamps of the pages that are undone.
    own_stamps: BTreeSet<Timestamp>,
    findings: Findings,
}

impl RowRules {
    fn new<'a>(current: impl Iterator<Item = &'a StoredSchema>, changes: &DefinitionChanges) -> RowRules {
        let parse = |it: &Definition| {
            if let Definition::Schema { text, .. } = it { Schema::parse(text).ok() } else { None }
        };
        let returning: Vec<Schema> = changes.create.iter().filter_map(parse).collect();
        let removed: Vec<Schema> = changes.remove.iter().filter_map(parse).collect();
        let mut unique = Vec::new();
        for stored in current.filter(|it| removed.iter().all(|gone| gone.name != it.record.name)) {
            let after = returning.iter().find(|it| it.name == stored.record.name).unwrap_or(&stored.schema);
            let mut stored = stored.clone();
            stored.record.indexes.retain(|index| {
                index.unique
                    && after
                        .indexes
                        .iter()
                        .any(|it| it.is_unique && (&it.label, &it.field) == (&index.label, &index.field))
            });
            unique.extend(Some(stored).filter(|it| !it.record.indexes.is_empty()));
        }
        RowRules { returning, unique, own_stamps: BTreeSet::new(), findings: Findings::default() }
    }

    /// Validates the rows in `range` that the undo leaves as they are.
    async fn check_other_rows(
        &mut self,
        now: &Snapshot,
        range: &KeyRange,
        reverted: &[RevertedKey],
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
                        self.findings.add(&row.key, &violation);
                    }
                }
            }
        }
        Ok(())
    }

    /// Finds the old rows whose unique values another client has given to other rows.
    async fn check_unique(
        &mut self,
        run: &Run,
        receipts: &Receipts<'_>,
        reverted: &[RevertedKey],
    ) -> JobResult<()> {
        let mut wanted = Vec::new();
        for row in reverted.iter().filter_map(|it| it.old.as_ref()) {
            let Some(stored) = self.unique.iter().find(|it| it.range().contains(&row.key)) else { continue };
            let Ok(document) = Schema::parse_document(row.value.as_deref().unwrap_or_default()) else {
                continue;
            };
            wanted.extend(
                stored
                    .entries(row.key.name(), &document)
                    .into_iter()
                    .map(|(index, entry)| (&row.key, &index.field, entry)),
            );
        }
        let entries: Vec<Key> = wanted.iter().map(|(.., entry)| entry.clone()).collect();
        let found = run.client.get_many(&entries, &ReadOptions::default()).await?;
        let holder_of = |entry: &Key| Some(Key::FIRST_USER.sibling(&found.get(entry)?.as_ref()?.value.value));
        let taken: Vec<(&Key, &String, Key)> = wanted
            .iter()
            .filter_map(|(key, field, entry)| Some((*key, *field, holder_of(entry).filter(|it| it != *key)?)))
            .collect();
        let holders: Vec<Key> = taken.iter().map(|(.., holder)| holder.clone()).collect();
        let holders = run.client.get_many(&holders, &ReadOptions::default()).await?;
        for (key, field, holder) in taken {
            let Some(stamp) = holders.get(&holder).and_then(Option::as_ref).map(|row| row.value.stamp) else {
                continue;
            };
            // A row that only the job has written gives its value up in the same undo.
            if !self.own_stamps.contains(&stamp) && !receipts.is_reverted_stamp(stamp) {
                self.findings.add(
                    key,
                    &format!(
                        "its old `{}` now belongs to {}",
                        field.escape_debug(),
                        holder.name().escape_ascii()
                    ),
                );
            }
        }
        Ok(())
    }
}
