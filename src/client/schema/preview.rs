//! Checks all results of a migration before its first write. A dry run is this check alone, so it predicts the run.

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::VALUE_MAX_BYTES;
use nodenomad_model::jobs::bulk::{Operation, Request};
use nodenomad_model::metadata::access::Verb;
use nodenomad_net::compile_once;
use nodenomad_schema::{Impact, Schema};

use super::apply::SchemaPlan;
use super::check::{CheckReport, validate};
use super::error::SchemaError;
use super::pages::OnProgress;
use super::progress::{MIGRATION_MARKS_SINCE, Progress};
use super::rewrite::{Migration, Rewriter, ValueWord, parse_row};
use super::unique::{Groups, UniqueValues};
use crate::data::range::StoredRow;
use crate::error::Error;
use crate::kv::Client;

/// Number of changed rows that a preview shows.
pub const PREVIEW_ROWS: usize = 5;

/// One row before and after a migration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowChange {
    /// The row's key.
    pub key: Bytes,
    /// The current value.
    pub before: Bytes,
    /// The value that the migration would write.
    pub after: Bytes,
}

/// What a migration would do.
#[derive(Clone, Debug, Default)]
pub struct MigrationPreview {
    /// The number of rows that would change.
    pub changed: u64,
    /// The first changes, at most [`PREVIEW_ROWS`].
    pub examples: Vec<RowChange>,
    /// The validation of all rows as they would be afterwards.
    pub report: CheckReport,
}

/// Options of a migration and of its preview.
#[doc(hidden)]
#[derive(Clone, Copy)]
pub struct MigrateOptions<'a> {
    /// Starts at the first row, even if the migration was interrupted.
    pub restart: bool,
    /// Starts although another migration of the schema is unfinished.
    pub ignore_unfinished: bool,
    /// An interrupted attempt of this run has stored the current version of the schema.
    pub has_defined: bool,
    /// Receives the progress.
    pub progress: OnProgress<'a>,
}

/// What the check has found out for the run.
pub(super) struct Checked<'a> {
    pub preview: MigrationPreview,
    pub rewriter: Rewriter<'a>,
    pub value_word: ValueWord,
    pub groups: Groups,
    /// If the migration has stored a new version, clients may have written the new form since this timestamp.
    pub new_form_since: Option<Timestamp>,
}

impl<'a> MigrateOptions<'a> {
    /// Returns the default options.
    pub fn new(progress: OnProgress<'a>) -> Self {
        MigrateOptions { restart: false, ignore_unfinished: false, has_defined: false, progress }
    }
}

impl Client {
    /// Computes what a migration would do, and validates the results against `plan.next`. Changes nothing. If the
    /// migration was interrupted, the rows that it has passed are only validated.
    pub async fn preview_migration(
        &self,
        plan: &SchemaPlan,
        migration: &Migration,
        progress: OnProgress<'_>,
    ) -> Result<MigrationPreview, SchemaError> {
        self.preview_migration_with(plan, migration, &MigrateOptions::new(progress)).await
    }

    /// Like [`Client::preview_migration`], with options.
    #[doc(hidden)]
    pub async fn preview_migration_with(
        &self,
        plan: &SchemaPlan,
        migration: &Migration,
        options: &MigrateOptions<'_>,
    ) -> Result<MigrationPreview, SchemaError> {
        self.plan_bulk(&Request::new(Operation::Migrate, plan.next.range(), &[Verb::Read])).await?;
        let resume = self.read_progress(&migration.progress_key(&plan.next), None).await?;
        let resume = resume.filter(|_| !options.restart);
        Ok(self.check_migration(plan, migration, resume.as_ref(), options).await?.preview)
    }

    /// Rewrites and validates all rows in memory. The rows before `resume` are only validated.
    #[compile_once]
    pub(super) async fn check_migration<'a>(
        &self,
        plan: &'a SchemaPlan,
        migration: &'a Migration,
        resume: Option<&Progress>,
        options: &MigrateOptions<'_>,
    ) -> Result<Checked<'a>, SchemaError> {
        let progress = options.progress;
        if let Some(change) = plan.changes.iter().find(|change| change.impact == Impact::Refused) {
            return Err(SchemaError::Impossible(change.clone()));
        }
        if let Some(resume) = resume
            && let Some(key) = self.first_undone_row(resume).await?
        {
            let reason = "an earlier run of this migration has changed the row, but the row has its old value again, \
                          as after a restore; restart the migration to begin at the first row";
            return Err(SchemaError::Migration { key, reason: reason.to_owned() });
        }
        let schema = &plan.next.schema;
        let versions: Vec<&Schema> =
            plan.current.iter().map(|current| &current.schema).chain([schema]).collect();
        let value_word =
            resume.map_or_else(|| ValueWord::in_versions(&versions), |it| it.details.value_word());
        let rewriter =
            Rewriter::new(migration, schema, value_word).map_err(|error| self.refusal(error.to_string()))?;
        // An earlier run has checked the names, and may have removed the fields since.
        let mut unknown = if resume.is_some() { Vec::new() } else { rewriter.undeclared_fields(&versions) };
        // A field that the migration sets has no value left from before it was removed.
        let mut reused = plan.reused_fields();
        reused.retain(|name| !migration.replaces_everywhere(&name.field));
        let max_bytes = self.value_max_bytes().await?;
        let at_ms = plan.next.record.at_ms;
        let new_form_since = match resume.map(|resume| &resume.details) {
            Some(details) if at_ms != 0 && details.version_at_ms == at_ms => {
                Some(Timestamp(details.new_form_since))
            }
            // The exact timestamp is stored only with the first page.
            _ if options.has_defined && self.has_version(MIGRATION_MARKS_SINCE).await? => {
                Some(Timestamp::from_ms(at_ms))
            }
            _ => None,
        };
        let result_of = |row: &StoredRow| -> Result<StoredRow, String> {
            let is_done = resume.is_some_and(|resume| row.key < resume.next)
                || new_form_since
                    .is_some_and(|since| row.stamp > since && rewriter.is_in_new_form(row, None));
            match if is_done { None } else { rewriter.rewrite(row)? } {
                Some(after) if after.len() > max_bytes => {
                    Err(format!("the value would have {} bytes; the maximum is {max_bytes}", after.len()))
                }
                after => Ok(StoredRow { value: after.or_else(|| row.value.clone()), ..row.clone() }),
            }
        };
        let mut preview = MigrationPreview::default();
        let mut unique = UniqueValues::new(&plan.next, migration);
        let rule = |row: &StoredRow| {
            if !unknown.is_empty()
                && let Some((_, document)) = parse_row(schema, row)
            {
                unknown.retain(|path| path.iter().try_fold(&document, |it, name| it.get(name)).is_none());
            }
            let result = result_of(row)?;
            preview.add(row, &result);
            validate(schema, &result)?;
            plan.check_earlier_row(&result, &reused)?;
            unique.add(row, &result)
        };
        preview.report = self.check_rows(&plan.next, rule, progress).await?;
        if let (Some(path), Some(first)) = (unknown.first(), preview.examples.first()) {
            let reason =
                format!("no row has the field `{}`, and the schema does not declare it", path.join("."));
            return Err(SchemaError::Migration { key: first.key.clone(), reason });
        }
        while preview.report.is_clean() && unique.start_next_pass() {
            let rule = |row: &StoredRow| unique.add(row, &result_of(row)?);
            preview.report = self.check_rows(&plan.next, rule, progress).await?;
        }
        Ok(Checked { preview, rewriter, value_word, groups: unique.groups, new_form_since })
    }

    /// Returns the setting `value_max_bytes`, or its upper limit if the user is not allowed to read settings.
    async fn value_max_bytes(&self) -> Result<usize, Error> {
        let settings = match self.config().await {
            Err(Error::Forbidden(_)) => Vec::new(),
            config => config?.settings,
        };
        let setting = settings.into_iter().find(|setting| setting.name == "value_max_bytes");
        Ok(setting.and_then(|setting| setting.value?.parse().ok()).unwrap_or(VALUE_MAX_BYTES))
    }
}

impl MigrationPreview {
    fn add(&mut self, before: &StoredRow, after: &StoredRow) {
        if before.value == after.value {
            return;
        }
        self.changed += 1;
        if self.examples.len() < PREVIEW_ROWS {
            let [old, new] = [before, after].map(|row| row.value.clone().unwrap_or_default());
            self.examples.push(RowChange { key: before.key.to_name(), before: old, after: new });
        }
    }
}
