//! Applies, migrates and removes schemas. The client library does the work. Its errors name rows and conflicting
//! changes, which each caller presents in its own way, so they are returned unchanged.

use nodenomad_client::schema::{
    AppliedSchema, ApplyOptions, MigrateOptions, Migration, SchemaError, SchemaPlan, StoredSchema,
};
use nodenomad_client::{Client, Effects};
use nodenomad_view::humanize::counted;

use super::outcome::Outcome;

pub async fn current(client: &Client, name: &str) -> Result<StoredSchema, SchemaError> {
    client.schema(name).await?.ok_or_else(|| SchemaError::NotFound(name.to_owned()))
}

/// Returns the stored versions of a schema, oldest first. The list is not empty.
pub async fn versions(client: &Client, name: &str) -> Result<Vec<StoredSchema>, SchemaError> {
    Some(client.schema_versions(name).await?)
        .filter(|all| !all.is_empty())
        .ok_or_else(|| SchemaError::NotFound(name.to_owned()))
}

/// Creates a schema or its next version, and builds its indexes. `effects` counts the changes of its record.
pub async fn apply(
    client: &Client,
    text: &str,
    options: &ApplyOptions<'_>,
    effects: &Effects,
) -> Result<Outcome<AppliedSchema>, SchemaError> {
    let (client, warnings) = client.collecting_warnings();
    let applied = client.apply_schema_counted(text, options, effects).await?;
    Ok(describe(applied, "is now at").warn(warnings.take()))
}

/// The dry run of [`apply`], which checks the existing rows.
pub async fn preview(
    client: &Client,
    text: &str,
    options: &ApplyOptions<'_>,
) -> Result<Outcome<AppliedSchema>, SchemaError> {
    let plan = client.plan_schema(text).await?;
    plan.require_version(options.expected_version)?;
    client.check_plan(&plan, options.progress.unwrap_or(&|_, _| {})).await?;
    let is_new_version = plan.is_new_version();
    Ok(describe(AppliedSchema { schema: plan.next, changes: plan.changes, is_new_version }, "would be at"))
}

/// Removes a schema with its indexes and versions.
pub async fn remove(client: &Client, name: &str) -> Result<Outcome, SchemaError> {
    let (client, warnings) = client.collecting_warnings();
    client.drop_schema(name).await?;
    Ok(Outcome::new(format!("removed the schema {name}; its rows are unchanged"), ()).warn(warnings.take()))
}

/// Describes the unfinished migrations of a schema.
pub async fn unfinished(client: &Client, plan: &SchemaPlan) -> Result<Option<String>, SchemaError> {
    let all: Vec<_> =
        client.unfinished_migrations(&plan.next).await?.iter().map(ToString::to_string).collect();
    Ok((!all.is_empty()).then(|| format!("In {}, {}", plan.next.record.name, all.join("; "))))
}

/// Rewrites the rows of a schema, and returns the number of changed rows. `effects` counts them meanwhile.
pub async fn migrate(
    client: &Client,
    plan: &SchemaPlan,
    migration: &Migration,
    options: &MigrateOptions<'_>,
    effects: &Effects,
) -> Result<Outcome<u64>, SchemaError> {
    let (client, warnings) = client.collecting_warnings();
    let changed = client.migrate_with(plan, migration, options, effects).await?;
    let record = &plan.next.record;
    let rows = counted(changed, "row", "rows");
    let summary = format!("changed {rows}; the schema {} is at version {}", record.name, record.version);
    Ok(Outcome::new(summary, changed).warn(warnings.take()))
}

fn describe(applied: AppliedSchema, verb: &str) -> Outcome<AppliedSchema> {
    let verb = if applied.is_new_version { verb } else { "is already at" };
    let lines: String = applied.changes.iter().map(|change| format!("\n  {change}")).collect();
    let record = &applied.schema.record;
    Outcome::new(format!("the schema {} {verb} version {}{lines}", record.name, record.version), applied)
}
