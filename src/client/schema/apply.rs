//! Changes a schema online, in the steps that [`nodenomad_schema`] lists.
//!
//! Existing rows are checked twice. The first check precedes the change, so that a schema which does not fit the data
//! never affects a writer. The second follows the fence, and finds the rows that were written in between.

use std::time::Duration;

use nodenomad_model::metadata::access::Verb;
use nodenomad_model::wire::{FieldName, SchemaProgress};
use nodenomad_net::compile_once;
use nodenomad_net::wire::{SchemaApply, schema_request};
use nodenomad_schema::{
    Change, Impact, Index, REPLACED_INDEXES_SINCE, RowRole, Schema, StoredSchema, Violation, compare,
};

use super::check::{Duplicates, validate};
use super::error::SchemaError;
use super::pages::{OnProgress, Phase};
use crate::data::range::StoredRow;
use crate::effects::Effects;
use crate::error::Error;
use crate::kv::Client;

/// Minimum time to wait for a change to come into force.
const FENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// Options of [`Client::apply_schema_with`].
#[derive(Clone, Copy, Default)]
pub struct ApplyOptions<'a> {
    /// Fails unless the schema has this version. 0 requires that the schema does not exist.
    pub expected_version: Option<u64>,
    /// Receives the progress.
    pub progress: Option<OnProgress<'a>>,
}

/// The result of applying a schema.
#[derive(Clone, Debug)]
pub struct AppliedSchema {
    /// The schema, with all indexes ready.
    pub schema: StoredSchema,
    /// The differences from the previous version. Empty for the first version.
    pub changes: Vec<Change>,
    /// False if the cluster already had this text.
    pub is_new_version: bool,
}

/// What applying a text would do.
#[derive(Clone, Debug)]
pub struct SchemaPlan {
    /// The current version, if the schema exists.
    pub current: Option<StoredSchema>,
    /// The version that the text describes. It equals `current` if the cluster already has this text.
    pub next: StoredSchema,
    /// The differences between the two.
    pub changes: Vec<Change>,
}

impl SchemaPlan {
    /// Returns the current version number, or 0 if the schema does not exist.
    pub fn current_version(&self) -> u64 {
        self.current.as_ref().map_or(0, |current| current.record.version)
    }

    /// Returns false if the cluster already has this text.
    pub fn is_new_version(&self) -> bool {
        self.next.record.version != self.current_version()
    }

    /// Fails if the current version is not the expected one.
    pub fn require_version(&self, expected: Option<u64>) -> Result<(), SchemaError> {
        let found = self.current_version();
        match expected.filter(|expected| *expected != found) {
            Some(expected) => Err(SchemaError::Conflict { expected, found, changes: self.changes.clone() }),
            None => Ok(()),
        }
    }

    /// Returns the removed fields that the text declares again.
    pub fn reused_fields(&self) -> Vec<FieldName> {
        self.current.as_ref().map(|current| current.reused_by(&self.next.schema)).unwrap_or_default()
    }

    /// Checks the rules that hold only for rows from before the change.
    pub(super) fn check_earlier_row(&self, row: &StoredRow, reused: &[FieldName]) -> Result<(), String> {
        let schema = &self.next.schema;
        // A new graph would hide other keys, and block their writers. Each of its own keys has a name that ends in `00 01`.
        if self.current.is_none() && schema.graph().is_some() {
            let rest = row.key.name().strip_prefix(schema.prefix.as_bytes()).unwrap_or_default();
            if !matches!(rest, [b'D' | b'V', name @ ..] if name.windows(2).any(|end| end == [0, 1])) {
                return Err(
                    "is not a row of a graph; a new graph needs a prefix without other keys".to_owned()
                );
            }
        }
        match schema.role(row.key.name()) {
            RowRole::Edge(edge_type) => {
                let is_blocked =
                    |change: &&Change| matches!(&change.impact, Impact::NoEdges(name) if name == edge_type);
                let change = self.changes.iter().find(is_blocked);
                change.map_or(Ok(()), |change| {
                    Err(format!("an edge exists, which prevents this change: {change}"))
                })
            }
            RowRole::Document if !reused.is_empty() => {
                let Ok(document) = Schema::parse_document(row.value.as_deref().unwrap_or_default()) else {
                    return Ok(());
                };
                let is_left = |name: &&FieldName| {
                    name.label == schema.label_of(&document) && document.get(&name.field).is_some()
                };
                let left = reused.iter().find(is_left).map(|name| {
                    Violation::new("still has a value from before it was removed").inside(&name.field)
                });
                left.map_or(Ok(()), |violation| Err(violation.to_string()))
            }
            _ => Ok(()),
        }
    }
}

impl Client {
    /// Creates a schema or its next version, and returns when the existing rows are validated and all indexes are ready.
    /// Applying the current text again finishes a change that was interrupted.
    ///
    /// # Errors
    /// [`SchemaError::Rows`] if existing rows do not match. The previous version then stays in effect, or is applied
    /// again if the rows were found only after the change.
    pub async fn apply_schema(&self, text: &str) -> Result<AppliedSchema, SchemaError> {
        self.apply_schema_with(text, &ApplyOptions::default()).await
    }

    /// Like [`Client::apply_schema`], with options.
    pub async fn apply_schema_with(
        &self,
        text: &str,
        options: &ApplyOptions<'_>,
    ) -> Result<AppliedSchema, SchemaError> {
        self.apply_schema_counted(text, options, &Effects::default()).await
    }

    /// Like [`Client::apply_schema_with`]. `effects` counts the changes of the schema's record.
    #[doc(hidden)]
    pub async fn apply_schema_counted(
        &self,
        text: &str,
        options: &ApplyOptions<'_>,
        effects: &Effects,
    ) -> Result<AppliedSchema, SchemaError> {
        let (plan, progress) = (self.plan_schema(text).await?, options.progress.unwrap_or(&|_, _| {}));
        plan.require_version(options.expected_version)?;
        if plan.next.has_work_left() {
            self.require_permissions(&[Verb::Config, Verb::Read], &plan.next.range()).await?;
        }
        let is_new_version = plan.is_new_version();
        if is_new_version {
            self.check_plan(&plan, progress).await?;
            self.store_plan(&plan).await?;
            effects.commit(1);
        }
        match self.finish_steps(&plan.next.record.name, progress, effects).await {
            Err(error @ SchemaError::Rows { .. }) if is_new_version => {
                Err(self.roll_back(&plan, progress).await.err().unwrap_or(error).after(effects))
            }
            Err(error) => Err(error.after(effects)),
            Ok(schema) => Ok(AppliedSchema { schema, changes: plan.changes, is_new_version }),
        }
    }

    /// Compares a text with the current version of its schema. Changes nothing.
    pub async fn plan_schema(&self, text: &str) -> Result<SchemaPlan, SchemaError> {
        let text = Schema::decode_file(text.as_bytes())?;
        let schema = Schema::parse(&text)?;
        let current = self.schema(&schema.name).await?;
        let changes = current.as_ref().map(|current| compare(&current.schema, &schema)).unwrap_or_default();
        let mut next = match &current {
            Some(current) if current.record.text == text => current.clone(),
            // The cluster assigns the real number.
            Some(current) => StoredSchema::successor(Some(current), schema, &text, current.record.since + 1),
            None => StoredSchema::successor(None, schema, &text, 1),
        };
        if let Some(current) = &current
            && self.has_version(REPLACED_INDEXES_SINCE).await?
        {
            next.keep_unique_indexes(current, false);
        }
        Ok(SchemaPlan { current, next, changes })
    }

    /// Fails if the change is impossible, or if the existing rows prevent it. Changes nothing.
    pub async fn check_plan(&self, plan: &SchemaPlan, progress: OnProgress<'_>) -> Result<(), SchemaError> {
        if let Some(change) = plan.changes.iter().find(|change| change.impact == Impact::Refused) {
            return Err(SchemaError::Impossible(change.clone()));
        }
        let (reused, mut duplicates) = (plan.reused_fields(), Duplicates::default());
        if plan.next.is_complete()
            && reused.is_empty()
            && plan.changes.iter().all(|change| change.impact == Impact::None)
        {
            return Ok(());
        }
        let rule = |row: &StoredRow| {
            duplicates.validate(&plan.next, row).and_then(|()| plan.check_earlier_row(row, &reused))
        };
        self.check_rows(&plan.next, rule, progress).await?.require_valid_rows()
    }

    /// Stores the next version without looking at the rows. Writers obey it from now on, and it stays unverified until
    /// [`Client::finish_schema`] succeeds.
    pub async fn store_plan(&self, plan: &SchemaPlan) -> Result<(), SchemaError> {
        let (text, expected) = (&plan.next.record.text, plan.current_version());
        let apply = SchemaApply { text: text.clone(), expected_version: expected };
        match self.schema_request(schema_request::Body::Apply(apply)).await {
            Err(error @ Error::Conflict(_)) => {
                self.plan_schema(text).await?.require_version(Some(expected))?;
                // A job has reserved the keys.
                Err(error.into())
            }
            stored => Ok(stored.map(drop)?),
        }
    }

    /// Stops enforcing a schema, and deletes its indexes and its earlier versions. The rows remain.
    pub async fn drop_schema(&self, name: &str) -> Result<(), SchemaError> {
        let name = name.to_ascii_lowercase();
        let stored = self.get_named(&name, false).await?.schemas.pop();
        let stored = stored.ok_or_else(|| SchemaError::NotFound(name.clone()))?;
        self.require_permissions(&[Verb::Config, Verb::Read], &stored.range()).await?;
        let effects = Effects::default();
        effects.record(1, self.schema_request(schema_request::Body::Drop(name.clone())).await)?;
        match self.finish_steps(&name, &|_, _| {}, &effects).await {
            Ok(_) | Err(SchemaError::NotFound(_)) => Ok(()),
            Err(error) => Err(error.after(&effects)),
        }
    }

    /// Does the work that remains after a change: validates the rows, builds new indexes and deletes dropped ones.
    pub async fn finish_schema(
        &self,
        name: &str,
        progress: OnProgress<'_>,
    ) -> Result<StoredSchema, SchemaError> {
        let effects = Effects::default();
        self.finish_steps(name, progress, &effects).await.map_err(|error| error.after(&effects))
    }

    /// Like [`Client::finish_schema`], but the error describes only the step that failed.
    #[compile_once]
    pub(super) async fn finish_steps(
        &self,
        name: &str,
        progress: OnProgress<'_>,
        effects: &Effects,
    ) -> Result<StoredSchema, SchemaError> {
        loop {
            let stored = self.schema_in_force(name, progress).await?;
            let (record, mut done) =
                (&stored.record, SchemaProgress { name: stored.record.name.clone(), ..Default::default() });
            if record.unverified {
                self.check_rows(&stored, |row| validate(&stored.schema, row), progress)
                    .await?
                    .require_valid_rows()?;
                done.verified_since = record.since;
                done.built_at = self.seen().0;
            } else if !stored.is_complete() {
                done.built = record.indexes.iter().map(|index| index.id).collect();
                done.built_at = match self.backfill(&stored, progress).await {
                    Ok(at) => at.0,
                    Err(error) if error.is_stale_claim() => continue,
                    Err(error) => {
                        let examples = error.schema_violation().map(|duplicate| vec![duplicate.to_owned()]);
                        return Err(
                            examples.map_or(error.into(), |examples| SchemaError::Rows { rows: 1, examples })
                        );
                    }
                };
            } else if let Some(id) = record.garbage.first() {
                self.delete_entries(Index::new(&record.prefix, *id, false).all(), progress).await?;
                done.deleted = vec![*id];
            } else {
                return Ok(stored);
            }
            effects.record(1, self.schema_request(schema_request::Body::Progress(done)).await)?;
        }
    }

    /// Returns the current version of a schema once all writers obey it.
    #[doc(hidden)]
    pub async fn schema_in_force(
        &self,
        name: &str,
        progress: OnProgress<'_>,
    ) -> Result<StoredSchema, SchemaError> {
        // An abandoned lock delays a change until it is old enough to be swept.
        let mut retry = self.with_timeout(self.0.timeout.max(FENCE_TIMEOUT)).new_retry();
        loop {
            let mut found = self.get_named(name, false).await?;
            let stored = found.schemas.pop().ok_or_else(|| SchemaError::NotFound(name.to_owned()))?;
            if !found.is_pending {
                return Ok(stored);
            }
            progress(Phase::Fencing, 0);
            retry.attempt().map_err(|_| SchemaError::NotInForce)?;
            retry.back_off(&self.0.rng).await;
        }
    }

    /// Returns to the version before `plan`, unless another client has changed the schema since.
    async fn roll_back(&self, plan: &SchemaPlan, progress: OnProgress<'_>) -> Result<(), SchemaError> {
        let (name, expected_version) = (&plan.next.record.name, plan.next.record.version);
        let Some(previous) = &plan.current else {
            let is_unchanged =
                self.schema(name).await?.is_some_and(|now| now.record.version == expected_version);
            return if is_unchanged { self.drop_schema(name).await } else { Ok(()) };
        };
        let apply = SchemaApply { text: previous.record.text.clone(), expected_version };
        match self.schema_request(schema_request::Body::Apply(apply)).await {
            Err(Error::Conflict(_)) => Ok(()),
            Err(error) => Err(error.into()),
            Ok(_) => self.finish_schema(name, progress).await.map(drop),
        }
    }
}
