//! `nomad schema`: applies, compares, shows, checks and removes schemas.

pub mod report;
mod rewrite;

use std::path::{Path, PathBuf};

use clap::Subcommand;
use nodenomad_admin::jobs::JobOptions;
use nodenomad_admin::schemas;
use nodenomad_client::schema::{ApplyOptions, Change, Placement, SchemaError, StoredSchema, compare};
use nodenomad_client::{Client, Effects};
use nodenomad_model::jobs::data_job::JobStatus;
use nodenomad_view::escape;
use nodenomad_view::humanize::datetime;
use nodenomad_view::jobs::JobView;
use nodenomad_view::schema::{ChangeView, CheckView, SchemaView};
use serde_json::json;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::path_arg::{expand_tilde, path_parser};
use crate::job::follow::{Follower, JobArgs, note_undo, show_detached};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::ui::Ui;
use report::{Steps, counted, failure, read_schema};

/// Validate, index and migrate the JSON values under a prefix
#[derive(Debug, Subcommand)]
pub enum Schema {
    /// Create a schema or its next version, and build its indexes
    ///
    /// The file is JSON Schema with a name and a key prefix:
    ///
    ///   {"title": "person", "x-prefix": "/person/", "required": ["email"],
    ///    "properties": {"email": {"type": "string", "x-unique": true},
    ///                   "age": {"type": "integer", "x-index": true}}}
    ///
    /// A file that pydantic or zod has generated needs only --prefix:
    ///
    ///   nomad schema apply --prefix /order/ order.json
    ///
    /// Clients can keep writing. If the command is interrupted, run it again.
    #[command(verbatim_doc_comment)]
    Apply {
        /// The schema file, or - for standard input
        #[arg(value_parser = path_parser())]
        file: PathBuf,
        #[command(flatten)]
        placement: PlacementArgs,
        /// Fail with exit code 5 unless the schema is at this version (0: it must not exist)
        #[arg(long, value_name = "N")]
        if_version: Option<u64>,
        /// Check the existing rows against the file, but change nothing
        #[arg(long, conflicts_with_all = ["if_version", "detach", "no_undo"])]
        dry_run: bool,
        #[command(flatten)]
        job: JobArgs,
    },
    /// Compare a file with the cluster's schema, or two stored versions
    ///
    ///   nomad schema diff person.json
    ///   nomad schema diff person 1 3
    #[command(verbatim_doc_comment)]
    #[command(add = crate::input::effect::ReadOnly)]
    Diff {
        /// A schema file; with OLD, the name of a schema
        #[arg(value_name = "FILE|NAME")]
        subject: String,
        /// The earlier version
        #[arg(conflicts_with_all = ["prefix", "name"])]
        old: Option<u64>,
        /// The later version [default: the current one]
        new: Option<u64>,
        #[command(flatten)]
        placement: PlacementArgs,
    },
    /// Print the text of a schema
    Show {
        /// Name of the schema
        name: String,
        /// The version to print [default: the current one]
        #[arg(value_name = "VERSION")]
        number: Option<u64>,
    },
    /// List all schemas, or the versions of one
    Ls {
        /// List the versions of this schema
        name: Option<String>,
    },
    /// Validate all rows and compare the indexes with them; exit code 1 if a problem is found
    #[command(add = crate::input::effect::ReadOnly)]
    Check {
        /// Name of the schema
        name: String,
    },
    Migrate(rewrite::Rewrite),
    /// Remove a schema with its indexes and versions; the rows stay
    Rm {
        /// Name of the schema
        name: String,
        #[command(flatten)]
        job: JobArgs,
    },
}

#[derive(Debug, clap::Args)]
pub struct PlacementArgs {
    /// The prefix of the keys, in place of the file's x-prefix
    #[arg(long)]
    prefix: Option<String>,
    /// The name of the schema [default: the file's title, or else the last part of --prefix]
    #[arg(long)]
    name: Option<String>,
}

impl PlacementArgs {
    fn read(&self, file: &Path) -> Result<String, Failure> {
        read_schema(file, Placement { name: self.name.as_deref(), prefix: self.prefix.as_deref() })
    }
}

impl Schema {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        match self {
            Schema::Apply { file, placement, if_version, dry_run, job } => {
                return apply(global, placement.read(&file)?, if_version, (!dry_run).then_some(job)).await;
            }
            Schema::Diff { subject, old: None, placement, .. } => {
                let text = placement.read(&expand_tilde(Path::new(&subject)))?;
                let plan = session::connect(global).await?.plan_schema(&text).await;
                let plan = plan.map_err(|error| failure("cannot compare the schema", error))?;
                match plan.current {
                    Some(_) => list_changes(&ui, &plan.changes)?,
                    None => {
                        return Err(failure(
                            "cannot compare the schema",
                            SchemaError::NotFound(plan.next.record.name),
                        ));
                    }
                }
            }
            Schema::Diff { subject, old, new, .. } => {
                let all = versions(&session::connect(global).await?, &subject).await?;
                list_changes(&ui, &compare(&select(&all, old)?.schema, &select(&all, new)?.schema))?;
            }
            Schema::Show { name, number } => {
                let all = versions(&session::connect(global).await?, &name).await?;
                let view = SchemaView::from(select(&all, number)?);
                let escaped = || view.text.lines().map(escape_line).collect::<Vec<_>>().join("\n");
                let exact = || view.text.trim_end().to_owned();
                ui.show(&view, || if ui.stdout_is_terminal() { escaped() } else { exact() }, exact)?;
            }
            Schema::Ls { name } => list(&ui, &session::connect(global).await?, name.as_deref()).await?,
            Schema::Check { name } => return check(global, &name).await,
            Schema::Migrate(rewrite) => return rewrite.run(global).await,
            Schema::Rm { name, job } => {
                let client = session::connect(global).await?;
                let name = versions(&client, &name).await?.swap_remove(0).record.name;
                let failed = |error| failure(&format!("cannot remove the schema {name}"), error);
                let checked = schemas::check_remove(&client, &name, None).await.map_err(failed)?;
                ui.warn_all(&checked.warnings);
                if !ui.confirm(&format!("Remove the schema {name} with its indexes and all its versions?"))? {
                    return Ok(Exit::No);
                }
                let removed = Follower::new(&ui, &client, job)
                    .run(async |job| schemas::remove(&client, &name, Some(checked.result), job).await)
                    .await;
                let removed = removed.map_err(failed)?.except(&checked.warnings);
                if let Some(shown) = show_detached(&ui, &removed) {
                    return shown;
                }
                ui.note(&removed.summary);
                ui.warn_all(&removed.warnings);
                note_undo(&ui, &removed);
            }
        }
        Ok(Exit::Done)
    }
}

/// Escapes the characters of a line that a terminal would interpret.
fn escape_line(line: &str) -> String {
    let escape = |c: char| {
        if c.is_control() && c != '\t' { format!("\\u{:04x}", u32::from(c)) } else { c.to_string() }
    };
    line.chars().map(escape).collect()
}

/// Without `job`, this is a dry run.
async fn apply(
    global: &Global,
    text: String,
    expected_version: Option<u64>,
    job: Option<JobArgs>,
) -> CommandResult {
    let ui = global.ui();
    let (client, steps) = (session::connect(global).await?, Steps::resumable(&ui));
    let options = ApplyOptions { expected_version, progress: Some(&|phase, rows| steps.report(phase, rows)) };
    let outcome = match job {
        None => schemas::preview(&client, &text, &options).await,
        Some(job) => {
            let apply = async |job: &JobOptions<'_>| {
                schemas::apply(&client, &text, &options, job, &Effects::default()).await
            };
            Follower::new(&ui, &client, job).run(apply).await
        }
    };
    steps.finish();
    let outcome = outcome.map_err(|error| failure("cannot apply the schema", error))?;
    if let Some(shown) = show_detached(&ui, &outcome) {
        return shown;
    }
    let applied = &outcome.result;
    let mut result =
        json!({"changes": change_views(&applied.changes), "new_version": applied.is_new_version});
    if job.is_some() {
        result["schema"] = json!(SchemaView::from(&applied.schema));
    }
    ui.summarize(&outcome, &result, applied.schema.record.version.to_string()).map(|()| Exit::Done)
}

fn change_views(changes: &[Change]) -> Vec<ChangeView> {
    changes.iter().map(ChangeView::from).collect()
}

fn list_changes(ui: &Ui, changes: &[Change]) -> Result<(), Failure> {
    if changes.is_empty() && !ui.is_json() {
        ui.note("the rules are the same");
        return Ok(());
    }
    let row = |view: &ChangeView| vec![view.subject.clone(), view.change.clone(), view.requires.to_owned()];
    ui.list(&change_views(changes), &["FIELD", "CHANGE", "REQUIRES"], row, |view| row(view).join("\t"))
}

/// Returns the stored versions of a schema, oldest first. The list is not empty.
async fn versions(client: &Client, name: &str) -> Result<Vec<StoredSchema>, Failure> {
    schemas::versions(client, name).await.map_err(|error| failure("cannot read the schema", error))
}

fn select(versions: &[StoredSchema], number: Option<u64>) -> Result<&StoredSchema, Failure> {
    let found = versions.iter().rfind(|stored| number.is_none_or(|number| stored.record.version == number));
    found.ok_or_else(|| {
        let name = &versions[0].record.name;
        Failure::new(Exit::No, format!("the schema {name} has no version {}", number.unwrap_or_default()))
            .hint(format!("nomad schema ls {name}"))
    })
}

async fn list(ui: &Ui, client: &Client, name: Option<&str>) -> Result<(), Failure> {
    let views = |all: Vec<StoredSchema>| all.iter().map(SchemaView::from).collect::<Vec<_>>();
    if let Some(name) = name {
        let row = |view: &SchemaView| {
            let author = view.author.clone().unwrap_or("-".to_owned());
            vec![view.version.to_string(), datetime(view.applied_at_ms), author, view.index_list()]
        };
        let header = [">VERSION", "APPLIED", "BY", "INDEXES"];
        return ui.list(&views(versions(client, name).await?), &header, row, |view| view.version.to_string());
    }
    let schemas = client.schemas().await.map_err(|error| failure("cannot list the schemas", error.into()))?;
    let migrations = client.visible_migrations(&schemas).await;
    let all: Vec<_> = schemas
        .iter()
        .zip(&migrations)
        .map(|(stored, unfinished)| SchemaView::current(stored, unfinished))
        .collect();
    let row = |view: &SchemaView| {
        let (prefix, kind, state) =
            (escape::cell(view.prefix.as_bytes()), view.kind.to_owned(), view.state.to_owned());
        vec![view.name.clone(), prefix, kind, view.version.to_string(), state, view.index_list()]
    };
    ui.list(&all, &["NAME", "PREFIX", "KIND", ">VERSION", "STATE", "INDEXES"], row, |view| {
        view.name.clone()
    })?;
    let jobs = schemas::visible_jobs(client).await;
    for (SchemaView { name, state, .. }, unfinished) in all.iter().zip(&migrations) {
        let is_own = |status: &&JobStatus| {
            status.job.as_ref().is_some_and(|job| job.is_unfinished() && job.subject == *name)
        };
        let job = jobs.iter().find(is_own).map(JobView::from).filter(|job| job.kind.starts_with("schema_"));
        for migration in unfinished {
            ui.note(&format!("{name}: {migration}"));
        }
        if let Some(JobView { id, state, .. }) = job {
            ui.note(&format!("{name}: job {id} is {state}; see nomad job show {id}"));
            continue;
        }
        let command = match *state {
            "ready" => continue,
            "migrating" => {
                format!("the same nomad schema migrate {name} command, or --abandon to give it up")
            }
            "dropping" => format!("nomad schema rm {name}"),
            _ => format!("nomad schema show {name} | nomad schema apply -"),
        };
        ui.note(&format!("if the change of {name} was interrupted, finish it: {command}"));
    }
    Ok(())
}

async fn check(global: &Global, name: &str) -> CommandResult {
    let (ui, client) = (global.ui(), session::connect(global).await?);
    let steps = Steps::new(&ui);
    let report = client.check_schema(name, &|phase, rows| steps.report(phase, rows)).await;
    steps.finish();
    let report = report.map_err(|error| failure("cannot check the schema", error))?;
    let view = CheckView::from(&report);
    let summary = || {
        let rows = format!("{}, {} invalid", counted(view.rows, "row", "rows"), view.invalid_rows);
        let entries = counted(view.index_entries, "index entry", "index entries");
        [&view.examples[..], &[format!("{rows}; {entries}, {} wrong or missing", view.wrong_entries)]]
            .concat()
            .join("\n")
    };
    ui.show(&view, summary, || (view.invalid_rows + view.wrong_entries).to_string())?;
    if view.wrong_entries > 0 {
        ui.note("to rebuild an index, apply the schema without it, and then with it");
    }
    Ok(if report.is_clean() { Exit::Done } else { Exit::No })
}
