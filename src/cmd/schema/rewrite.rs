//! `nomad schema migrate`: rewrites the rows of a schema with expressions, optionally together with a new version.

use std::path::PathBuf;

use serde_json::json;

use super::report::{Steps, counted, failure, read_schema, resumable_failure};
use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::path_arg::path_parser;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::ui::Ui;
use nodenomad_client::Client;
use nodenomad_client::schema::{Migration, MigrationPreview, SchemaError, SchemaPlan, SyntaxError};
use nodenomad_view::escape;
use nodenomad_view::humanize::count;
use nodenomad_view::schema::PreviewView;

/// Number of columns of a value in a preview.
const VALUE_COLUMNS: usize = 400;

/// Rewrite rows with expressions, while clients keep writing
///
///   nomad schema migrate person --set "label = city || ' ' || zip" --where "label IS NULL"
///   nomad schema migrate person --to v2.json --set "a = b" --unset b --where "b IS NOT NULL"
///
/// Each row is changed once. Ctrl-C pauses the migration, and the same command continues it.
/// Use --where to skip the rows that clients have already written in the new form.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Rewrite {
    /// Name of the schema
    name: String,
    /// Set a field to the value of an expression of nomad query; can be repeated
    #[arg(long, value_name = "FIELD = EXPRESSION", required_unless_present = "unset")]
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
    /// Show the first five changes and validate all results, but change nothing
    #[arg(long)]
    dry_run: bool,
    /// Start at the first row, even if this migration was interrupted
    #[arg(long, conflicts_with = "dry_run")]
    restart: bool,
}

impl Rewrite {
    pub async fn run(self, global: &Global) -> CommandResult {
        let (ui, migration) = (global.ui(), self.migration()?);
        let text = self.to.as_deref().map(read_schema).transpose()?;
        let (client, what) =
            (session::connect(global).await?, format!("cannot migrate the schema {}", self.name));
        let plan = self.plan(&client, text).await.map_err(|error| failure(&what, error))?;
        if !plan.next.record.name.eq_ignore_ascii_case(&self.name) {
            let other = format!("the file describes the schema {}", plan.next.record.name);
            return Err(Failure::usage(what).because(other).hint("correct the name, or the file's title"));
        }
        if self.dry_run {
            let steps = Steps::new(&ui);
            let preview =
                client.preview_migration(&plan, &migration, &|phase, rows| steps.report(phase, rows)).await;
            steps.finish();
            return show_preview(&ui, &preview.map_err(|error| failure(&what, error))?);
        }
        let steps = Steps::resumable(&ui);
        let changed = self.execute(&ui, &client, &plan, &migration, &steps).await;
        let has_changed = steps.finish();
        let changed = changed.map_err(|error| resumable_failure(&what, error, has_changed))?;
        let (name, version) = (&plan.next.record.name, plan.next.record.version);
        let summary = || {
            format!("changed {}; the schema {name} is at version {version}", counted(changed, "row", "rows"))
        };
        ui.show(&json!({"changed": changed, "version": version}), summary, || changed.to_string())?;
        Ok(Exit::Done)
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
            None => {
                client
                    .schema(&self.name)
                    .await?
                    .ok_or_else(|| SchemaError::NotFound(self.name.clone()))?
                    .record
                    .text
            }
        };
        client.plan_schema(&text).await
    }

    async fn execute(
        &self,
        ui: &Ui,
        client: &Client,
        plan: &SchemaPlan,
        migration: &Migration,
        steps: &Steps,
    ) -> Result<u64, SchemaError> {
        match client.migration_position(&plan.next, migration).await? {
            Some(_) if self.restart => client.reset_migration(&plan.next, migration).await?,
            Some(key) => ui.note(&format!("continuing after {}", escape::cell(&key))),
            None => {}
        }
        client.migrate(plan, migration, &|phase, rows| steps.report(phase, rows)).await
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
