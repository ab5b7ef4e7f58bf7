//! `nomad schema migrate`: rewrites the rows of a schema with expressions, optionally together with a new version.

use std::path::PathBuf;

use nodenomad_admin::jobs::{JobOptions, acknowledge};
use nodenomad_admin::schemas;
use nodenomad_client::schema::{
    MigrateOptions, Migration, MigrationPreview, Placement, SchemaError, SchemaPlan, SyntaxError,
};
use nodenomad_client::{Client, Effects};
use nodenomad_model::jobs::data_job::wire::Migrate;
use nodenomad_view::escape;
use nodenomad_view::humanize::count;
use nodenomad_view::schema::PreviewView;
use serde_json::json;

use super::report::{Steps, counted, failure, read_schema};
use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::path_arg::path_parser;
use crate::job::follow::{Follower, JobArgs, note_undo, show_detached};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::ui::Ui;

/// Number of columns of a value in a preview.
const VALUE_COLUMNS: usize = 400;

/// Rewrite rows with expressions, while clients keep writing
///
///   nomad schema migrate person --set "label = city || ' ' || zip" --where "label IS NULL"
///   nomad schema migrate person --to v2.json --set "a = b" --unset b
///
/// All results are validated first, and each row is then changed once.
/// Ctrl-C pauses the migration, and the same command continues it.
/// nomad job undo reverts it, except in rows that clients have written since.
/// With --to, the migration skips the rows that clients write in the new form.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Rewrite {
    /// Name of the schema
    name: String,
    /// Set a field to the value of an expression of nomad query; can be repeated
    #[arg(long, value_name = "FIELD = EXPRESSION", required_unless_present_any = ["unset", "abandon"])]
    set: Vec<String>,
    /// Remove a field; can be repeated
    #[arg(long, value_name = "FIELD")]
    unset: Vec<String>,
    /// Change only the rows for which this is true
    #[arg(long = "where", value_name = "CONDITION")]
    condition: Option<String>,
    /// Apply this schema file too; the rows must match it after the rewrite
    #[arg(long, value_name = "FILE", value_parser = path_parser())]
    to: Option<PathBuf>,
    /// The prefix of the keys, for a generated --to file without x-prefix
    #[arg(long, requires = "to")]
    prefix: Option<String>,
    /// Show the first five changes and validate all results, but change nothing
    #[arg(long, conflicts_with_all = ["detach", "no_undo"])]
    dry_run: bool,
    /// Start at the first row, even if this migration was interrupted
    #[arg(long)]
    restart: bool,
    /// Give up the unfinished migrations of the schema; their rows stay as they are
    #[arg(long, conflicts_with_all = ["set", "unset", "condition", "to", "dry_run", "restart", "detach", "no_undo"])]
    abandon: bool,

    #[command(flatten)]
    job: JobArgs,
}

impl Rewrite {
    pub async fn run(self, global: &Global) -> CommandResult {
        let (ui, migration) = (global.ui(), self.migration()?);
        let prefix = self.prefix.as_deref();
        let placement = Placement { name: prefix.and(Some(self.name.as_str())), prefix };
        let text = self.to.as_deref().map(|file| read_schema(file, placement)).transpose()?;
        let (client, what) =
            (session::connect(global).await?, format!("cannot migrate the schema {}", self.name));
        let plan = self.plan(&client, text.clone()).await.map_err(|error| failure(&what, error))?;
        if !plan.next.record.name.eq_ignore_ascii_case(&self.name) {
            let other = format!("the file describes the schema {}", plan.next.record.name);
            return Err(Failure::usage(what).because(other).hint("correct the name, or the file's title"));
        }
        if self.abandon {
            return abandon(&ui, &client, &plan, &what).await;
        }
        let failed = |error| migration_failure(&what, error);
        let others = self.other_migrations(&ui, &client, &plan, &migration).await.map_err(failed)?;
        if self.dry_run {
            let steps = Steps::new(&ui);
            let options = MigrateOptions {
                restart: self.restart,
                ignore_unfinished: others.is_some(),
                has_defined: false,
                progress: &|phase, rows| steps.report(phase, rows),
            };
            others.iter().for_each(|others| ui.warn(others));
            let preview = client.preview_migration_with(&plan, &migration, &options).await;
            steps.finish();
            return show_preview(&ui, &preview.map_err(failed)?);
        }
        if let Some(others) = &others
            && !ui.confirm(&format!("{others}. Start a new migration, which may change these rows again?"))?
        {
            return Ok(Exit::No);
        }
        let request = Migrate {
            name: plan.next.record.name.clone(),
            set: self.set,
            unset: self.unset,
            filter: self.condition,
            to: text,
            restart: self.restart,
            ignore_unfinished: others.is_some(),
        };
        let mut follower = Follower::new(&ui, &client, self.job);
        follower.has_confirmed = self.restart || others.is_some();
        let effects = Effects::default();
        let migrate =
            async |job: &JobOptions<'_>| schemas::migrate(&client, &plan, request, job, &effects).await;
        let changed = follower.run(migrate).await.map_err(failed)?;
        let shown = show_detached(&ui, &changed).unwrap_or_else(|| {
            let job = changed.job.as_ref().map(|job| job.id);
            let result = json!({"changed": changed.result, "version": plan.next.record.version, "job": job});
            ui.summarize(&changed, &result, changed.result.to_string()).map(|()| Exit::Done)
        })?;
        if let Some(job) = changed.job.as_ref().filter(|job| !job.is_unfinished()) {
            ui.warn_all(acknowledge(&client, job).await.as_slice());
        }
        note_undo(&ui, &changed);
        Ok(shown)
    }

    fn migration(&self) -> Result<Migration, Failure> {
        let invalid = |option: &str, text: &str, error: SyntaxError| {
            let failure = Failure::usage(format!("invalid {option}")).because(error.to_string());
            let failure = error.excerpt(text).lines().fold(failure, |failure, line| failure.because(line));
            failure.hint(error.hint.unwrap_or("nomad schema migrate --help, for examples".to_owned()))
        };
        let mut migration =
            self.unset.iter().fold(Migration::default(), |migration, field| migration.unset(field));
        for text in &self.set {
            migration = migration.set(text).map_err(|error| invalid("--set", text, error))?;
        }
        match &self.condition {
            Some(text) => migration.filter(text).map_err(|error| invalid("--where", text, error)),
            None => Ok(migration),
        }
    }

    async fn plan(&self, client: &Client, text: Option<String>) -> Result<SchemaPlan, SchemaError> {
        let text = match text {
            Some(text) => text,
            None => schemas::current(client, &self.name).await?.record.text,
        };
        client.plan_schema(&text).await
    }

    /// If this migration is new and others are unfinished, describes them. Notes where a continued migration starts.
    async fn other_migrations(
        &self,
        ui: &Ui,
        client: &Client,
        plan: &SchemaPlan,
        migration: &Migration,
    ) -> Result<Option<String>, SchemaError> {
        let Some(key) = client.migration_position(&plan.next, migration).await? else {
            return schemas::unfinished(client, plan).await;
        };
        if !self.restart {
            ui.note(&format!("continuing after {}", escape::cell(&key)));
        }
        Ok(None)
    }
}

async fn abandon(ui: &Ui, client: &Client, plan: &SchemaPlan, what: &str) -> CommandResult {
    if let Some(unfinished) = schemas::unfinished(client, plan).await.map_err(|error| failure(what, error))?
        && !ui.confirm(&format!("{unfinished}. Give it up, and leave these rows changed?"))?
    {
        return Ok(Exit::No);
    }
    schemas::abandon(client, &plan.next).await?;
    ui.note(&format!("the schema {} has no unfinished migration", plan.next.record.name));
    Ok(Exit::Done)
}

fn migration_failure(what: &str, error: SchemaError) -> Failure {
    match &error {
        SchemaError::Rows { rows, examples } => {
            let summary = format!("{} would be invalid; nothing was changed", counted(*rows, "row", "rows"));
            let failure =
                examples.iter().fold(Failure::new(Exit::No, what).because(summary), Failure::because);
            failure.hint("correct the expressions or the rows, or skip these rows with --where")
        }
        SchemaError::Request(request) => match request.partial() {
            Some((changed, _)) => {
                let what = format!(
                    "{what} completely; the migration has changed {}",
                    counted(changed, "row", "rows")
                );
                failure(&what, error)
            }
            None => failure(what, error),
        },
        _ => failure(what, error),
    }
}

fn show_preview(ui: &Ui, preview: &MigrationPreview) -> CommandResult {
    let view = PreviewView::from(preview);
    let text = || {
        let short = |value: &String| escape::short(value.as_bytes(), VALUE_COLUMNS);
        let changes = view
            .changes
            .iter()
            .map(|row| format!("{}\n  - {}\n  + {}", row.key, short(&row.before), short(&row.after)));
        let (rows, invalid) = (counted(view.check.rows, "row", "rows"), count(view.check.invalid_rows));
        let summary = format!("{} of {rows} would change; {invalid} would be invalid", count(view.changed));
        changes.chain(view.check.examples.iter().cloned()).chain([summary]).collect::<Vec<_>>().join("\n")
    };
    ui.show(&view, text, || view.changed.to_string())?;
    Ok(if preview.report.is_clean() { Exit::Done } else { Exit::No })
}
