//! Compares the definitions of the restored time with the cluster's ([`crate::catalog`]), and applies the difference.
//!
//! A restore from a backup adds two rules to those of [`compare`]:
//!
//! - A missing class that can remove keys is created if its prefix has no keys except those of the backup.
//! - A missing class that the cluster refuses also follows the rows ([`DefinitionChanges::late_classes`]). If a class
//!   cannot be set then, the user gets the command that sets it.

use std::collections::BTreeMap;

use bytes::Bytes;
use nodenomad_client::schema::{OnProgress, Schema, UnfinishedMigration};
use nodenomad_client::{Client, Error};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::class::{Classes, PrefixClass, Storage};
use nodenomad_model::wording::counted;
use nodenomad_net::wire::ClassChange;
use nodenomad_node::serve::data::function_rows::catalog_key;

use super::functions::{FunctionChanges, FunctionScope};
use super::translation::{Translation, has_same_rules, is_graph};
use super::{KeyMapping, RestoreJob, Source, request_error};
use crate::catalog::{Catalog, Definition, DefinitionChanges, class_change, compare, set_class};
use crate::catalog_rows::CatalogRows;
use crate::error::{BackupError, format_time};
use crate::row_writes::RowWrites;

/// What the user has asked for, and is allowed to do.
#[derive(Clone, Copy)]
pub(super) struct DefinitionOptions {
    pub replaces: bool,
    pub may_configure: bool,
    pub may_read: bool,
}

/// The changes of definitions, and what the definitions mean for the rows.
#[derive(Debug)]
pub(super) struct DefinitionPlan {
    /// Without the `late_classes`.
    pub changes: DefinitionChanges,
    /// The classes that follow the rows, the inner ones first.
    late_classes: Vec<PrefixClass>,
    pub functions: FunctionChanges,
    /// The progress of the unfinished migrations of the schemas that return.
    migration_rows: BTreeMap<Key, Bytes>,
    /// The rows of the views that are rebuilt, and the keys that were in the memory tier.
    pub skipped: Vec<KeyRange>,
    /// The schemas and views that stay, but that the restored keys did not have.
    pub foreign: Vec<Definition>,
    /// Whether some of the selected keys belong to a graph in the backup.
    pub selects_graph: bool,
}

impl RestoreJob {
    pub(super) async fn plan_definitions(
        &self,
        source: Source<'_>,
        options: DefinitionOptions,
        warnings: &mut Vec<String>,
    ) -> Result<DefinitionPlan, BackupError> {
        let DefinitionOptions { replaces, may_configure, may_read } = options;
        let selected = self.mapping.range()?;
        let target = self.mapping.target()?;
        let manifest = source.manifest;
        let rows = source.changes.catalog(manifest);
        let is_current = rows.is_some() || source.changes.is_empty();
        if !is_current {
            warnings.push(format!(
                "this log has no definitions, so those of its backup from {} are restored",
                format_time(manifest.at)
            ));
        }
        let (mut saved, damaged) = match &rows {
            Some(rows) => Catalog::from_rows(rows),
            None => Catalog::from_lists(&manifest.classes.0, &manifest.schemas, &manifest.views),
        };
        saved = Catalog(saved.overlapping(&selected).cloned().collect());
        if damaged > 0 {
            warnings.push(format!(
                "cannot decode {} of the backup",
                counted(damaged, "definition", "definitions")
            ));
        }
        let mut has_unfinished_job = false;
        for job in rows.iter().flat_map(|rows| rows.unfinished_jobs()) {
            if !job.keys().intersection(&selected).is_empty() {
                has_unfinished_job = true;
                warnings.push(format!(
                    "job {} was unfinished at the restored time, and is not resumed; it had started at {}",
                    job.id,
                    format_time(Timestamp(job.started_at))
                ));
            }
        }

        let current = Catalog::read(&self.client, None).await?;
        let staying =
            Catalog(current.0.iter().filter(|it| !(replaces && it.is_inside(&target))).cloned().collect());
        let is_kept = |it: &Definition| selected == target && current.0.contains(it);
        let has_enclosing = saved.0.iter().any(|it| !it.is_inside(&selected) && !is_kept(it));
        // A mistyped prefix must not get definitions, and neither must keys that never had them.
        let narrows = has_enclosing
            && may_configure
            && may_read
            && self.has_rows(source, &target).await?
            && (replaces || !self.has_other_keys(source, &target).await?);
        let (from, to) = match &self.mapping {
            KeyMapping::All | KeyMapping::Ranges(_) => (&b""[..], &b""[..]),
            KeyMapping::Prefix { from, to } => (&from[..], &to[..]),
        };
        let translation = Translation { from, to, current: &current, staying: &staying, narrows, is_current };
        let wanted = translation.apply(&saved, warnings);
        let mut changes = compare(&wanted, &current, &target, replaces);
        if self.overwrite && may_read {
            self.omit_occupied_views(&mut changes, warnings).await?;
        }
        let classes: Classes = current.classes().cloned().collect();
        if !replaces {
            self.protect_other_keys(source, (&wanted, &classes), &mut changes).await?;
        }
        if let KeyMapping::Ranges(choice) = &self.mapping {
            changes.create.retain(|it| choice.covers(&it.range()));
            changes.remove.retain(|it| choice.covers(&it.range()));
        }
        changes.require_confinement(&self.client, &current)?;
        warnings.extend(changes.warnings());
        let late_classes = self.take_late_classes(&mut changes, &classes, may_configure).await?;

        let migration_rows = match &rows {
            Some(rows) if selected == target => plan_migrations(rows, &saved, &changes.create, warnings),
            Some(rows) if has_unfinished_job => plan_migrations(rows, &saved, &[], warnings),
            _ => BTreeMap::new(),
        };

        let only = (!self.selects_all_functions(warnings).await?).then(|| wanted.merge_functions());
        let libraries = || BTreeMap::from([(catalog_key(), manifest.functions.0.clone())]);
        let function_rows = rows.map_or_else(libraries, |rows| rows.rows);
        let scope =
            FunctionScope { only, replaces: replaces && self.mapping == KeyMapping::All, may_configure };
        let functions = FunctionChanges::plan(&self.client, &function_rows, scope, warnings).await?;

        let rebuilt =
            changes.create.iter().filter(|it| matches!(it, Definition::View(_))).map(Definition::range);
        // The log skips the memory tier, and so lacks the deletions of a prefix that has moved there.
        let wanted_classes: Classes = wanted.classes().cloned().collect();
        let in_memory =
            wanted_classes.spans().iter().filter(|span| span.owner.class.storage == Storage::Memory);
        let skipped = rebuilt.chain(in_memory.map(|span| span.range.clone())).collect();
        let is_foreign = |it: &&Definition| match it {
            Definition::Class(_) => false,
            Definition::Schema { .. } => !saved.0.iter().any(|own| has_same_rules(own, it)),
            Definition::View(_) => selected != target || !saved.0.contains(it),
        };
        let foreign = staying.overlapping(&target).filter(is_foreign).cloned().collect();
        let selects_graph = saved.0.iter().any(is_graph);
        Ok(DefinitionPlan {
            changes,
            late_classes,
            functions,
            migration_rows,
            skipped,
            foreign,
            selects_graph,
        })
    }

    /// The functions are stored after the last key, so they are lost together with a range that extends to the end.
    async fn selects_all_functions(&self, warnings: &mut Vec<String>) -> Result<bool, Error> {
        let all = KeyMapping::All.range()?;
        if !matches!(&self.mapping, KeyMapping::Ranges(choice) if choice.hull().end == Some(Key::FIRST_HIDDEN))
        {
            return Ok(self.mapping == KeyMapping::All);
        }
        match self.client.require_permissions(&[Verb::Read, Verb::Write, Verb::Config], &all).await {
            Err(Error::Forbidden(cause)) => {
                warnings.push(format!("cannot restore missing functions: {cause}"));
                Ok(false)
            }
            allowed => allowed.map(|()| true),
        }
    }

    /// A view can only be created on an empty prefix.
    async fn omit_occupied_views(
        &self,
        changes: &mut DefinitionChanges,
        warnings: &mut Vec<String>,
    ) -> Result<(), Error> {
        let is_view = |it: &Definition| matches!(it, Definition::View(_));
        for view in changes.create.clone().into_iter().filter(is_view) {
            let is_emptied = changes.remove.iter().any(|it| is_view(it) && it.prefix() == view.prefix());
            if !is_emptied && self.client.has_any_key(&[view.range()]).await? {
                warnings.push(format!(
                    "{view} is not restored, because its prefix has keys; its rows return as ordinary keys"
                ));
                changes.create.retain(|it| *it != view);
            }
        }
        Ok(())
    }

    /// Decides for each missing class that could remove keys whether it is created.
    async fn protect_other_keys(
        &self,
        source: Source<'_>,
        (wanted, classes): (&Catalog, &Classes),
        changes: &mut DefinitionChanges,
    ) -> Result<(), BackupError> {
        for definition in &wanted.0 {
            let Some(class) = definition.as_class().filter(|it| classes.get(&it.prefix).is_none()) else {
                continue;
            };
            // Keys are lost when they leave the memory tier.
            let is_in_memory =
                classes.enclosing(&class.range).is_some_and(|it| it.class.storage == Storage::Memory);
            if definition.can_remove_keys() || is_in_memory {
                changes.create.retain(|it| it != definition);
                changes.kept_back.retain(|it| it != definition);
                match self.has_other_keys(source, &class.range).await? {
                    true => changes.kept_back.push(definition.clone()),
                    false => changes.create.push(definition.clone()),
                }
            }
        }
        changes.create.sort_by_cached_key(|it| wanted.0.iter().position(|other| other == it));
        Ok(())
    }

    /// Removes the missing classes that follow the rows from `changes`, and returns them.
    async fn take_late_classes(
        &self,
        changes: &mut DefinitionChanges,
        current: &Classes,
        may_configure: bool,
    ) -> Result<Vec<PrefixClass>, Error> {
        // The dry run of a class that is late in any case could warn of a merge function that is not restored yet.
        let hindering = changes.late_classes(current, &[]);
        let mut refused = Vec::new();
        for owner in changes.missing_classes(current) {
            if !(hindering.contains(&owner) || may_configure && accepts(&self.client, &owner).await?) {
                refused.push(owner);
            }
        }
        let late = changes.late_classes(current, &refused);
        changes.create.retain(|it| it.as_class().is_none_or(|class| !late.contains(class)));
        Ok(late)
    }
}

/// Warns of each unfinished migration, and returns the progress rows of the `created` schemas. The rows of another
/// schema can be a mix of two times, which no position describes.
fn plan_migrations(
    rows: &CatalogRows,
    saved: &Catalog,
    created: &[Definition],
    warnings: &mut Vec<String>,
) -> BTreeMap<Key, Bytes> {
    let mut restored = BTreeMap::new();
    for definition in saved.0.iter().filter(|it| matches!(it, Definition::Schema { .. })) {
        let own = rows.migration_rows(definition.prefix());
        let migrations = UnfinishedMigration::from_rows(definition.prefix(), &own);
        let mut advice = "repeating it can change those rows again";
        if created.iter().any(|it| it.as_class().is_none() && it.prefix() == definition.prefix()) {
            restored.extend(own);
            advice = "repeat its nomad schema migrate command to continue after that key";
        }
        warnings.extend(migrations.iter().map(|it| format!("in {definition}, {it}; {advice}")));
    }
    restored
}

async fn accepts(client: &Client, class: &PrefixClass) -> Result<bool, Error> {
    match client.change_class_and_wait(ClassChange { dry_run: true, ..class_change(class) }).await {
        Ok(_) => Ok(true),
        Err(Error::Forbidden(_) | Error::Invalid(_)) => Ok(false),
        Err(error) => Err(error),
    }
}

impl DefinitionPlan {
    /// Describes each change, as in "restore the schema person".
    pub fn describe(&self) -> Vec<String> {
        let late = self.late_classes.iter().map(|it| format!("restore {}", Definition::Class(it.clone())));
        self.changes.describe().into_iter().chain(late).chain(self.functions.describe()).collect()
    }

    /// The schemas that stay, and that the restored rows were not written under.
    pub fn foreign_schemas(&self) -> Vec<(KeyRange, Schema)> {
        let parse = |definition: &Definition| {
            let Definition::Schema { text, .. } = definition else { return None };
            Some((definition.range(), Schema::parse(text).ok()?))
        };
        self.foreign.iter().filter_map(parse).collect()
    }

    /// Makes the changes that precede the rows, and returns the warnings.
    pub async fn apply_before_rows(
        &self,
        client: &Client,
        progress: OnProgress<'_>,
    ) -> Result<Vec<String>, Error> {
        let warnings = self.functions.apply(client).await?;
        self.changes
            .apply_before_rows(client, progress)
            .await
            .map_err(|error| request_error(client, error))?;
        // This precedes the schemas, because a repeated restore does not create them again.
        if !self.migration_rows.is_empty() {
            let mut writes = RowWrites::new(client.fresh_snapshot().await?.at());
            for (key, value) in &self.migration_rows {
                writes.put(key, value.clone(), RowKind::Value, None);
            }
            client.forward_commit(writes.transaction).await?;
        }
        Ok(warnings)
    }

    /// Sets the classes that follow the rows, and describes those that are not set. The keys are complete, so such a
    /// class does not fail the restore.
    pub async fn set_late_classes(&self, client: &Client) -> Result<Vec<String>, Error> {
        let mut refused: Vec<&PrefixClass> = Vec::new();
        let mut warnings = Vec::new();
        for owner in &self.late_classes {
            let inner = refused.iter().find(|inner| inner.prefix.starts_with(&owner.prefix)).copied();
            let reason = match inner {
                Some(inner) => {
                    format!(
                        "it would also apply to `{}`, whose own class must be set first",
                        inner.prefix.escape_ascii()
                    )
                }
                None => match set_class(client, owner).await {
                    Ok(()) => continue,
                    Err(Error::Forbidden(cause) | Error::Invalid(cause)) => cause.to_string(),
                    Err(error) => return Err(error),
                },
            };
            refused.push(owner);
            let prefix = owner.prefix.escape_ascii().to_string();
            warnings.push(format!(
                "the class of `{prefix}` was not restored: {reason}; to set it, run nomad class set \"{prefix}\" {}",
                owner.class
            ));
        }
        Ok(warnings)
    }
}
