//! Applies, migrates and removes schemas. A data job does the work. The errors name rows and conflicting changes,
//! which each caller presents in its own way, so they are returned unchanged.

use nodenomad_client::schema::{AppliedSchema, ApplyOptions, Impact, SchemaError, SchemaPlan, StoredSchema};
use nodenomad_client::{Client, Effects, Error};
use nodenomad_model::jobs::data_job::wire::{ApplySchema, Migrate};
use nodenomad_model::jobs::data_job::{JobKind, JobStatus};
use nodenomad_view::escape;
use nodenomad_view::humanize::counted;

use super::jobs::{self, JobOptions};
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
    job: &JobOptions<'_>,
    effects: &Effects,
) -> Result<Outcome<AppliedSchema>, SchemaError> {
    let plan = client.plan_schema(text).await?;
    if plan.is_new_version() || plan.next.has_work_left() {
        plan.require_version(options.expected_version)?;
        require_possible(&plan)?;
        let request =
            ApplySchema { text: plan.next.record.text.clone(), expected_version: plan.current_version() };
        let outcome = match jobs::run(client, JobKind::ApplySchema(request), job, effects).await {
            Err(error @ SchemaError::Request(Error::Conflict(_))) => {
                client.plan_schema(text).await?.require_version(Some(plan.current_version()))?;
                return Err(error);
            }
            outcome => outcome?,
        };
        let is_new_version = plan.is_new_version();
        let stored = client.schema(&plan.next.record.name).await.map_err(|error| effects.error(error))?;
        let applied =
            AppliedSchema { schema: stored.unwrap_or(plan.next), changes: plan.changes, is_new_version };
        let Outcome { summary, result, .. } = describe(applied, "is now at");
        return Ok(outcome.finished(summary, result));
    }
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

/// The dry run of [`remove`]. Returns the version that it would remove.
pub async fn check_remove(
    client: &Client,
    name: &str,
    expected_version: Option<u64>,
) -> Result<Outcome<u64>, SchemaError> {
    let stored = removable(client, name, expected_version).await?;
    let (name, version) = (&stored.record.name, stored.record.version);
    jobs::check(client, JobKind::DropSchema(name.clone()), None).await?;
    let indexes = counted(stored.maintained().count() as u64, "index", "indexes");
    let prefix = escape::cell(&stored.record.prefix);
    let summary = format!(
        "would remove the schema {name} at version {version}, with {indexes}; the rows under {prefix} stay, and are no \
         longer validated"
    );
    Ok(Outcome::new(summary, version).warn(graph_warning(&stored)))
}

/// Removes a schema with its indexes and versions, unless it has another version than the expected one.
pub async fn remove(
    client: &Client,
    name: &str,
    expected_version: Option<u64>,
    job: &JobOptions<'_>,
) -> Result<Outcome, SchemaError> {
    let warning = graph_warning(&removable(client, name, expected_version).await?);
    let summary = format!("removed the schema {name}; its rows are unchanged");
    let kind = JobKind::DropSchema(name.to_ascii_lowercase());
    match jobs::run(client, kind, job, &Effects::default()).await {
        Err(SchemaError::Request(Error::NotFound(_))) => Err(SchemaError::NotFound(name.to_owned())),
        outcome => Ok(outcome?.warn(warning).finished(summary, ())),
    }
}

/// Unlike [`current`], this also finds a schema whose removal was interrupted.
async fn removable(client: &Client, name: &str, expected: Option<u64>) -> Result<StoredSchema, SchemaError> {
    let stored = versions(client, name).await?.pop().expect("the list is not empty");
    let found = stored.record.version;
    match expected.filter(|expected| *expected != found) {
        Some(expected) => Err(SchemaError::Conflict { expected, found, changes: Vec::new() }),
        None => Ok(stored),
    }
}

fn graph_warning(stored: &StoredSchema) -> Option<String> {
    let prefix = escape::cell(&stored.record.prefix);
    stored.schema.graph().map(|_| format!("without its schema, the graph {prefix} cannot be read as a graph"))
}

/// Gives up the unfinished migrations of a schema, and their jobs. The rows stay as they are.
pub async fn abandon(client: &Client, stored: &StoredSchema) -> Result<(), super::Error> {
    let failed =
        |error| super::Error::cluster(format!("cannot migrate the schema {}", stored.record.name), error);
    for job in client.jobs().await.map_err(failed)?.into_iter().filter_map(|status| status.job) {
        if job.is_unfinished()
            && job.subject == stored.record.name
            && matches!(job.kind(), Some(JobKind::Migrate(_)))
        {
            jobs::forget(client, job.id).await?;
        }
    }
    client.abandon_migrations(stored).await.map_err(failed)
}

/// Describes the unfinished migrations of a schema.
pub async fn unfinished(client: &Client, plan: &SchemaPlan) -> Result<Option<String>, SchemaError> {
    let all: Vec<_> =
        client.unfinished_migrations(&plan.next).await?.iter().map(ToString::to_string).collect();
    Ok((!all.is_empty()).then(|| format!("In {}, {}", plan.next.record.name, all.join("; "))))
}

/// Lists the jobs for notes about schemas. A command works without its notes, so an error gives an empty list.
pub async fn visible_jobs(client: &Client) -> Vec<JobStatus> {
    client.jobs().await.unwrap_or_default()
}

/// Rewrites the rows of a schema, and returns the number of changed rows. `effects` counts them meanwhile. `plan` belongs
/// to `request.to`, or else to the current version.
///
/// Call [`jobs::acknowledge`] once the user has the result.
pub async fn migrate(
    client: &Client,
    plan: &SchemaPlan,
    request: Migrate,
    job: &JobOptions<'_>,
    effects: &Effects,
) -> Result<Outcome<u64>, SchemaError> {
    require_possible(plan)?;
    let outcome = jobs::run(client, JobKind::Migrate(request), job, effects).await?;
    let (changed, record) = (effects.committed(), &plan.next.record);
    let rows = counted(changed, "row", "rows");
    Ok(outcome.finished(
        format!("changed {rows}; the schema {} is at version {}", record.name, record.version),
        changed,
    ))
}

fn require_possible(plan: &SchemaPlan) -> Result<(), SchemaError> {
    let refused = plan.changes.iter().find(|change| change.impact == Impact::Refused);
    refused.map_or(Ok(()), |change| Err(SchemaError::Impossible(change.clone())))
}

fn describe(applied: AppliedSchema, verb: &str) -> Outcome<AppliedSchema> {
    let verb = if applied.is_new_version { verb } else { "is already at" };
    let lines: String = applied.changes.iter().map(|change| format!("\n  {change}")).collect();
    let record = &applied.schema.record;
    Outcome::new(format!("the schema {} {verb} version {}{lines}", record.name, record.version), applied)
}
