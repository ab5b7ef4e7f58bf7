//! The checks before the first write of a restore: permissions, and whether the target's definitions accept the keys.
//!
//! The backup is read in advance only for the key ranges that have a unique field, a size limit, the memory tier,
//! available writes, or a schema or view that the backup does not have there.

use nodenomad_client::schema::{Schema, Violation};
use nodenomad_client::{Effects, Error, StoredRow};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::jobs::bulk::{self, Action, Kind, Operation, Request};
use nodenomad_model::jobs::data_job::wire::{Range, RestoreBackup};
use nodenomad_model::jobs::data_job::{JobKind, JobRequest, OnConflict, RestoreChoice};
use nodenomad_model::metadata::access::{Permissions, Verb};
use nodenomad_model::reason;
use nodenomad_model::requests::lock;
use nodenomad_model::wording::counted;

use super::accounts::AccountChanges;
use super::definitions::{DefinitionOptions, DefinitionPlan};
use super::lost_writes::LostWrites;
use super::merge::{Merge, Merged};
use super::span_rows::SpanRows;
use super::{RestoreJob, RestoreProgress, Source};
use crate::catalog::{Definition, DefinitionChanges};
use crate::conflicts::{Resolver, after_early_changes};
use crate::cursor::RowCursor;
use crate::error::BackupError;
use crate::log::overlay::LogOverlay;
use crate::manifest::Manifest;
use crate::size_limit::{LimitedClass, counted_bytes, limited_classes};
use crate::views::hidden_views;

/// What a restore does beyond writing the keys and creating the missing definitions.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestoreOptions {
    /// Makes the definitions inside the target as they were.
    pub replace_definitions: bool,
    pub freeze: Freeze,
    /// Adds the missing users and roles.
    pub users: bool,
    /// Applies the settings of the backup.
    pub settings: bool,
    pub on_conflict: OnConflict,
    /// A key that was last written up to this time is no conflict.
    pub changed_after: Timestamp,
}

/// Whether other writers of the target are refused during the restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Freeze {
    /// If the target must be empty, and the user's permissions allow it.
    #[default]
    IfEmpty,
    Always,
    Never,
}

/// What a restore that has passed its checks will do.
#[derive(Debug)]
pub struct RestorePlan {
    pub warnings: Vec<String>,
    /// The number of keys that are not restored, because a view now has their prefix.
    pub displaced: u64,
    /// Whether the target has the rows of a view, which the cluster maintains.
    pub has_view: bool,
    pub(super) definitions: DefinitionPlan,
    pub(super) accounts: AccountChanges,
    /// The ranges whose rows are neither written nor counted.
    pub(super) skipped: Vec<KeyRange>,
    /// The ranges with available writes. They already have the backup's rows.
    pub(super) unchanged: Vec<KeyRange>,
    pub(super) job: JobRequest,
    pub(super) options: RestoreOptions,
    pub(super) lost: LostWrites,
    pub(super) freezes: bool,
    pub(super) may_read: bool,
    pub(super) may_configure: bool,
}

/// The rows of the cluster that a merge join has not passed yet.
struct ExistingRows {
    rows: RowCursor,
    /// The backup's latest key, which replaces the cluster's row and the pages that follow it.
    replaced: Option<Key>,
}

impl RestorePlan {
    /// Describes each change other than that of a key, as in "restore the schema person".
    pub fn describe(&self) -> Vec<String> {
        [self.definitions.describe(), self.accounts.describe()].concat()
    }
}

impl RestoreJob {
    /// Checks that the restore can complete, apart from [`RestoreJob::check_target_empty`]. Changes nothing.
    pub async fn plan(
        &self,
        manifest: &Manifest,
        changes: &LogOverlay,
        options: RestoreOptions,
    ) -> Result<RestorePlan, BackupError> {
        let source = Source { manifest, changes };
        let target = self.mapping.target()?;
        let source_at = if self.mapping.range()? == target { manifest.at.0 } else { 0 };
        let choice = RestoreChoice { source_at, ..self.mapping.choice(options.on_conflict) };
        let is_per_key = choice.is_per_key();
        let verbs: &[Verb] = if is_per_key { &[Verb::Read, Verb::Write] } else { &[Verb::Write] };
        self.client.require_permissions(verbs, &target).await?;
        let may_read = self.is_allowed(Verb::Read, &target).await?;
        let may_configure = self.is_allowed(Verb::Config, &target).await?;
        let freezes = match options.freeze {
            // A freeze would include the keys between the selected ranges.
            Freeze::IfEmpty => may_read && may_configure && !self.overwrite && choice.covers(&target),
            Freeze::Always => true,
            Freeze::Never => false,
        };
        let details = self.cut_details(source, options);
        let restore = RestoreBackup { range: Some(Range::new(&target)), freeze: freezes, ..details };
        let request = JobRequest {
            kind: Some(JobKind::RestoreBackup(restore)),
            choice: Some(choice),
            ..JobRequest::default()
        };
        let mut planned = self.client.plan_job(&request).await?;
        if let Some(other) = planned.superseded.pop() {
            let id = other.job.unwrap_or_default().id;
            let message =
                reason::fill(reason::RESERVED, &[&id, &"unfinished", &"resume, cancel or forget it"]);
            return Err(self.client.refusal(message).into());
        }
        let replaces = options.replace_definitions;
        let mut warnings = Vec::new();
        let lost = Box::pin(self.plan_lost_writes(source, &planned.cut_ranges, &mut warnings)).await?;
        let accounts = self.plan_accounts(source, options, &mut warnings).await?;
        let definition_options = DefinitionOptions { replaces, may_configure, may_read };
        let definitions = self.plan_definitions(source, definition_options, &mut warnings).await?;
        self.client.require_permissions(needed_verbs(&definitions, replaces), &target).await?;
        let mut plan = RestorePlan {
            warnings,
            displaced: 0,
            has_view: false,
            skipped: [&definitions.skipped[..], &lost.deleted].concat(),
            lost,
            definitions,
            accounts,
            unchanged: Vec::new(),
            job: request,
            options,
            freezes,
            may_read,
            may_configure,
        };
        if let Some(locks) = lock::spared_by(&self.mapping.choice(options.on_conflict), &target) {
            plan.warnings
                .extend(self.has_rows(source, &locks).await?.then(|| lock::SPARED_WARNING.to_owned()));
            plan.skipped.push(locks);
        }
        self.check_spans(source, &mut plan).await?;
        if !is_per_key {
            for (range, schema) in plan.definitions.foreign_schemas() {
                self.check_schema(&schema, &plan.skipped, self.span_rows(source, &range)?).await?;
            }
            Box::pin(self.check_unique(source, &plan)).await?;
        }
        self.count_displaced(source, &mut plan).await?;
        Ok(plan)
    }

    /// Counts what a restore would do. Without a plan, the definitions count as they are now.
    pub async fn preview(
        &self,
        (manifest, changes): (&Manifest, &LogOverlay),
        options: RestoreOptions,
        plan: Option<&RestorePlan>,
        report: &(dyn Fn(RestoreProgress) + Sync),
    ) -> Result<Merged, BackupError> {
        let mut merge = self.merge(Source { manifest, changes }, options, plan, None).await?;
        merge.run(&self.mapping.target()?, report).await
    }

    /// Prepares a pass over the backup. Without `effects`, it is a dry run.
    pub(super) async fn merge<'m>(
        &'m self,
        source: Source<'m>,
        options: RestoreOptions,
        plan: Option<&'m RestorePlan>,
        effects: Option<&'m Effects>,
    ) -> Result<Merge<'m>, Error> {
        let choice = RestoreChoice { dry_run: effects.is_none(), ..self.mapping.choice(options.on_conflict) };
        let changes: DefinitionChanges = plan.map(|it| it.definitions.changes.clone()).unwrap_or_default();
        let resolver = Resolver::open(&self.client, choice, OnConflict::Overwrite, &changes).await?;
        let skipped = plan.map(|it| it.skipped.as_slice()).unwrap_or_default();
        let lost = plan.map(|it| it.lost.clone()).unwrap_or_default();
        Ok(Merge {
            job: self,
            source,
            resolver,
            skipped,
            lost,
            changed_after: options.changed_after,
            effects,
        })
    }

    /// Refuses the rows whose unique values now belong to other keys.
    async fn check_unique(&self, source: Source<'_>, plan: &RestorePlan) -> Result<(), BackupError> {
        if !plan.may_read {
            return Ok(());
        }
        let mut merge = self.merge(source, plan.options, Some(plan), None).await?;
        let target = self.mapping.target()?;
        for schema in merge.resolver.unique_spans(&KeyRange::user()) {
            let span = schema.intersection(&target);
            if !span.is_empty()
                && !matches!(self.client.has_any_key(&[schema]).await, Ok(false))
                && let Some(conflicts) = merge.run(&span, &|_| {}).await?.report.warning()
            {
                return Err(BackupError::Conflicts(conflicts));
            }
        }
        Ok(())
    }

    async fn plan_accounts(
        &self,
        source: Source<'_>,
        options: RestoreOptions,
        warnings: &mut Vec<String>,
    ) -> Result<AccountChanges, BackupError> {
        let mut accounts = AccountChanges::default();
        if !options.users && !options.settings {
            return Ok(accounts);
        }
        let saved = source.changes.accounts(&self.repository, source.manifest).await?;
        let Some(saved) = saved.filter(|rows| rows.has_users) else {
            let message = "the backup has no users and settings: it is partial, or was made below cluster version 4 or \
                           without the permission `monitor`";
            return Err(self.client.refusal(message.to_owned()).into());
        };
        if options.settings {
            self.client.require_permissions(&[Verb::Config], &KeyRange::user()).await?;
            accounts.plan_settings(&saved, warnings);
        }
        if options.users {
            accounts.plan_users(&self.client, &saved, warnings).await?;
        }
        Ok(accounts)
    }

    async fn is_allowed(&self, verb: Verb, range: &KeyRange) -> Result<bool, Error> {
        match self.client.require_permissions(&[verb], range).await {
            Err(Error::Forbidden(_)) => Ok(false),
            allowed => allowed.map(|()| true),
        }
    }

    /// Checks the rows against the classes, graphs and views that apply while they are written.
    async fn check_spans(&self, source: Source<'_>, plan: &mut RestorePlan) -> Result<(), BackupError> {
        let target = self.mapping.target()?;
        let catalog = after_early_changes(self.client.catalog().await?, &plan.definitions.changes);
        let request = Request::new(Operation::Restore, target.clone(), &[]);
        let spans = bulk::plan(&request, &catalog, &Permissions::default())
            .map_err(|refusal| self.client.bulk_refusal(&refusal))?;
        let hidden = hidden_views(&self.client, &spans).await?;
        plan.warnings.extend(hidden.iter().map(bulk::Span::skipped));
        // Renamed keys that are not the rows of a graph would damage one.
        let is_foreign = self.mapping.range()? != target && !plan.definitions.selects_graph;
        let is_per_key = plan.options.on_conflict != OnConflict::Unspecified;
        for span in spans.spans {
            let is_skipped = plan.skipped.iter().any(|range| range.intersection(&span.range) == span.range);
            let is_refused = match span.kind {
                _ if span.action == Action::Skip => {
                    plan.has_view = true;
                    plan.skipped.push(span.range.clone());
                    false
                }
                Kind::Available | Kind::Memory if is_per_key => false,
                Kind::Available if plan.may_read => {
                    plan.unchanged.push(span.range.clone());
                    !is_skipped && self.differs(source, &span.range).await?
                }
                Kind::Available | Kind::Memory => !is_skipped && self.has_rows(source, &span.range).await?,
                Kind::Graph => is_foreign && self.has_rows(source, &span.range).await?,
                Kind::Plain | Kind::View => false,
            };
            if is_refused {
                return Err(self.client.bulk_refusal(&span.refusal()).into());
            }
        }
        if is_per_key {
            return Ok(());
        }
        for mut limited in limited_classes(&catalog.classes, &target) {
            for span in std::mem::take(&mut limited.spans) {
                self.measure(&span, self.span_rows(source, &span)?, &mut limited).await?;
            }
            limited.check(&self.client)?;
        }
        Ok(())
    }

    /// Refuses the first row that a schema would reject.
    async fn check_schema(
        &self,
        schema: &Schema,
        skipped: &[KeyRange],
        mut rows: SpanRows<'_>,
    ) -> Result<(), BackupError> {
        while let Some(found) = rows.next().await? {
            for row in found {
                if row.kind == RowKind::Page || self.mapping.maps_into(&row, skipped) {
                    continue;
                }
                let key = self.mapping.map_key(row.key)?;
                let checked = match row.kind {
                    RowKind::Value => schema.validate_row(key.name(), &row.value.unwrap_or_default()),
                    _ => {
                        let problem = "must be a JSON object, not a Redis collection".to_owned();
                        Err(Violation { path: String::new(), problem })
                    }
                };
                if let Err(Violation { path, problem }) = checked {
                    let message = reason::violation(&schema.name, key.name(), &path, &problem);
                    return Err(self.client.refusal(message).into());
                }
            }
        }
        Ok(())
    }

    /// Counts the keys under each view that the backup does not have, and warns of them.
    async fn count_displaced(&self, source: Source<'_>, plan: &mut RestorePlan) -> Result<(), BackupError> {
        for view in &plan.definitions.foreign {
            let Definition::View(_) = view else { continue };
            let mut rows = self.span_rows(source, &view.range())?;
            let mut keys = 0;
            while let Some(found) = rows.next().await? {
                keys += found.iter().filter(|row| row.kind != RowKind::Page).count() as u64;
            }
            if keys > 0 {
                plan.displaced += keys;
                let keys = counted(keys, "key", "keys");
                plan.warnings.push(format!("{keys} cannot be restored, because {view} now has that prefix"));
            }
        }
        Ok(())
    }

    /// Adds the sizes of a span before and after the restore, with a merge join of the backup and the cluster.
    async fn measure(
        &self,
        span: &KeyRange,
        mut rows: SpanRows<'_>,
        limited: &mut LimitedClass,
    ) -> Result<(), BackupError> {
        let now = self.client.fresh_snapshot_of(std::slice::from_ref(span)).await?;
        let mut existing =
            ExistingRows { rows: RowCursor::new(now.stored(span.clone(), Timestamp::ZERO)), replaced: None };
        while let Some(found) = rows.next().await? {
            for row in found {
                if row.kind == RowKind::Page {
                    limited.bytes_after += counted_bytes(&row);
                    continue;
                }
                let key = self.mapping.map_key(row.key.clone())?;
                existing.count_before(Some(&key), limited).await?;
                existing.replaced = Some(key.clone());
                limited.bytes_after += counted_bytes(&StoredRow { key, ..row });
            }
        }
        Ok(existing.count_before(None, limited).await?)
    }
}

/// The permissions that the changes need beyond `write`. A missing class needs none, because it can stay missing.
fn needed_verbs(definitions: &DefinitionPlan, replaces: bool) -> &'static [Verb] {
    let created = &definitions.changes.create;
    let creates_schema = created.iter().any(|it| matches!(it, Definition::Schema { .. }));
    if replaces || creates_schema || definitions.functions.libraries.is_some() {
        &[Verb::Config, Verb::Read]
    } else if created.iter().any(|it| matches!(it, Definition::View(_))) {
        &[Verb::Read]
    } else {
        &[]
    }
}

impl ExistingRows {
    /// Counts the rows before `end`, or all remaining rows.
    async fn count_before(&mut self, end: Option<&Key>, limited: &mut LimitedClass) -> Result<(), Error> {
        loop {
            let row = match self.rows.next_if(|row| end.is_none_or(|end| row.key < *end)).await {
                Ok(Some(row)) => row,
                // A user who may only write can still restore, and a long read of the backup can outlast the snapshot.
                // The backup's own rows must fit in any case.
                Ok(None) | Err(Error::Forbidden(_) | Error::TooOld(_)) => return Ok(()),
                Err(error) => return Err(error),
            };
            let owner = row.key.owner_of_page().filter(|_| row.kind == RowKind::Page);
            let key = owner.as_ref().map_or(&row.key, |(owner, _)| owner);
            limited.bytes_before += counted_bytes(&row);
            if self.replaced.as_ref() != Some(key) {
                limited.bytes_after += counted_bytes(&row);
            }
        }
    }
}
