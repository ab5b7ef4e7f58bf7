//! `nomad context`: manages the current user's saved cluster connections.

mod export;

use std::path::PathBuf;

use clap::Subcommand;
use serde::Serialize;

use crate::cluster::context_file::{Context, Contexts, DEFAULT};
use crate::cluster::global::Global;
use crate::input::path_arg::path_parser;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};

/// Manage contexts (saved cluster addresses and credentials)
#[derive(Debug, Subcommand)]
#[command(name = "context")]
pub enum ContextCommand {
    /// List contexts; * marks the current one
    Ls,
    /// Set the current context
    Use {
        /// Name of the context
        name: String,
    },
    /// Add a context
    ///
    /// Use --from to import a context file such as DIR/admin.toml, or --insecure with -e for a cluster
    /// without TLS.
    Add {
        /// Name of the new context
        name: String,
        /// Context file to import
        #[arg(long, value_name = "FILE", value_parser = path_parser())]
        from: Option<PathBuf>,
        /// The cluster was started with --insecure; requires -e
        #[arg(long, conflicts_with = "from")]
        insecure: bool,
        /// Replace an existing context with the same name
        #[arg(long)]
        force: bool,
    },
    /// Remove a context, including its private key
    Rm {
        /// Name of the context
        name: String,
    },
    Export(export::Export),
}

#[derive(Serialize)]
struct ContextView {
    name: String,
    current: bool,
    cluster_id: String,
    endpoints: Vec<String>,
    insecure: bool,
    file: String,
}

impl ContextCommand {
    pub async fn run(self, global: &Global) -> CommandResult {
        if let ContextCommand::Export(export) = self {
            return export.run(global).await;
        }
        let ui = global.ui();
        let contexts = Contexts::for_current_user()?;
        match self {
            ContextCommand::Export(_) => unreachable!("handled above"),
            ContextCommand::Ls => {
                let views = views(&contexts, &ui)?;
                let row = |view: &ContextView| {
                    let mark = if view.current { "*" } else { "" };
                    let cluster = if view.insecure {
                        format!("{} (insecure)", view.cluster_id)
                    } else {
                        view.cluster_id.clone()
                    };
                    vec![
                        mark.to_owned(),
                        view.name.clone(),
                        cluster.trim().to_owned(),
                        view.endpoints.join(" "),
                    ]
                };
                ui.list(&views, &["", "NAME", "CLUSTER", "ENDPOINTS"], row, |view| view.name.clone())?;
            }
            ContextCommand::Use { name } => {
                contexts.set_current(&name)?;
                ui.note(&format!("commands without -c now use `{name}`"));
            }
            ContextCommand::Add { name, from, insecure, force } => {
                if contexts.path(&name)?.exists() && !force {
                    return Err(Failure::usage(format!("the context `{name}` already exists"))
                        .hint("choose another name, or add --force to replace it"));
                }
                let mut context = context_from_args(global, from, insecure)?;
                context.name = name.clone();
                let file = contexts.save(&context)?;
                // Verify that the new file can be read back.
                Context::read(&file)?;
                ui.note(&format!("added `{name}`; to switch to it, run nomad context use {name}"));
            }
            ContextCommand::Rm { name } => {
                if !contexts.path(&name)?.exists() {
                    return contexts.get(&name).map(|_| Exit::Done);
                }
                if !ui.confirm(&format!("Remove the context `{name}` and its private key?"))? {
                    return Ok(Exit::No);
                }
                contexts.remove(&name)?;
                ui.note(&format!("removed `{name}`"));
            }
        }
        Ok(Exit::Done)
    }
}

/// Builds a context from the options of `add`.
fn context_from_args(global: &Global, from: Option<PathBuf>, insecure: bool) -> Result<Context, Failure> {
    let endpoints = global.endpoint.clone();
    match (from, insecure) {
        (Some(file), _) => {
            let context = Context::read(&file)?;
            Ok(if endpoints.is_empty() { context } else { Context { endpoints, ..context } })
        }
        (None, true) if !endpoints.is_empty() => Ok(Context { endpoints, insecure, ..Context::default() }),
        (None, _) => Err(Failure::usage("no cluster was specified")
            .because("a context needs endpoints, and either credentials or --insecure")
            .hint("--from DIR/admin.toml, or --insecure -e HOST:PORT")),
    }
}

/// Returns all readable contexts, and prints a warning for each unreadable one.
fn views(contexts: &Contexts, ui: &crate::output::ui::Ui) -> Result<Vec<ContextView>, Failure> {
    let current = contexts.current()?;
    let mut views = Vec::new();
    for name in contexts.names()? {
        match contexts.get(&name) {
            Ok(context) => views.push(ContextView {
                current: current.as_deref() == Some(&name),
                file: contexts.path(&name)?.display().to_string(),
                name,
                cluster_id: context.cluster_id,
                endpoints: context.endpoints,
                insecure: context.insecure,
            }),
            Err(failure) => ui.warn(&failure.one_line()),
        }
    }
    if views.is_empty() {
        ui.note(&format!(
            "no contexts; nomad up creates `local`, and nomad serve --bootstrap creates `{DEFAULT}`"
        ));
    }
    Ok(views)
}
