//! Dynamic tab completion of commands, options, settings, and the IDs that currently exist in the cluster.
//!
//! The shell's script ([`crate::completions`]) runs this program with [`VARIABLE`] set and with the arguments
//! typed so far. An argument of an ID type is completed from the cluster that those arguments select.
//!
//! Guarantees: completion takes at most half a second, whether or not a cluster is reachable. Errors are not
//! reported.

use std::any::TypeId;
use std::ffi::OsString;
use std::time::Duration;

use clap::FromArgMatches;
use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};
use clap_complete::env::CompleteEnv;

use crate::cli;
use crate::cluster::context_file::Contexts;
use crate::cluster::global::Global;
use crate::cluster::session;
use crate::completions::VARIABLE;
use nodenomad_client::Client;
use nodenomad_model::config;
use nodenomad_model::id::{MigrationId, NodeId, ShardId};

/// How long to wait for the cluster.
const TIMEOUT: Duration = Duration::from_millis(500);

/// Prints completions if a shell requested them. Returns false for a normal invocation.
pub fn try_complete(args: &[OsString]) -> clap::error::Result<bool> {
    let directory = std::env::current_dir().ok();
    let typed_args = args.iter().skip_while(|arg| *arg != "--").skip(1).cloned().collect();
    let factory = || with_candidates(cli::command(), &parse_global(&typed_args));
    CompleteEnv::with_factory(factory).var(VARIABLE).try_complete(args, directory.as_deref())
}

/// Extracts the global options, which select the cluster, from the arguments typed so far.
fn parse_global(typed_args: &Vec<OsString>) -> Option<Global> {
    let found = cli::command().ignore_errors(true).try_get_matches_from(typed_args).ok()?;
    let global = Global::from_arg_matches(&found).ok()?;
    Some(Global { timeout: Some(TIMEOUT), ..global })
}

/// Attaches completion candidates to every argument that is an ID, or the name of a context or a setting.
fn with_candidates(command: clap::Command, global: &Option<Global>) -> clap::Command {
    let parent = command.get_name().to_owned();
    let command = command.mut_args(|arg| {
        let found = match arg.get_value_parser().type_id() {
            id if id == TypeId::of::<ShardId>() => cluster_candidates(global, shards),
            id if id == TypeId::of::<NodeId>() => cluster_candidates(global, nodes),
            id if id == TypeId::of::<MigrationId>() => cluster_candidates(global, migrations),
            _ if arg.get_id() == "context" => ArgValueCandidates::new(contexts),
            _ => return arg,
        };
        arg.add(found)
    });
    command.mut_subcommands(|subcommand| {
        let names: fn() -> Vec<CompletionCandidate> = match (parent.as_str(), subcommand.get_name()) {
            ("context", "use" | "rm") => contexts,
            ("config", _) => settings,
            _ => return with_candidates(subcommand, global),
        };
        // `mut_arg` would move the argument behind the other positional ones.
        subcommand.mut_args(|arg| match arg.get_id() == "name" {
            true => arg.add(ArgValueCandidates::new(names)),
            false => arg,
        })
    })
}

/// Returns candidates that `fetch` loads from the cluster.
fn cluster_candidates(
    global: &Option<Global>,
    fetch: impl AsyncFn(&Client) -> Vec<CompletionCandidate> + Copy + Send + Sync + 'static,
) -> ArgValueCandidates {
    let global = global.clone();
    ArgValueCandidates::new(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let (Ok(runtime), Some(global)) = (runtime, &global) else { return Vec::new() };
        let found = runtime.block_on(async {
            let request = async { Some(fetch(&session::connect(global).await.ok()?).await) };
            tokio::time::timeout(TIMEOUT, request).await.ok().flatten()
        });
        runtime.shutdown_background();
        found.unwrap_or_default()
    })
}

fn candidate(name: impl ToString, description: String) -> CompletionCandidate {
    CompletionCandidate::new(name.to_string()).help(Some(description.into()))
}

async fn shards(client: &Client) -> Vec<CompletionCandidate> {
    let map = client.map();
    let shards = map.shards().map(|route| {
        let nodes: Vec<String> = route.replicas.iter().map(|replica| replica.node.to_string()).collect();
        candidate(route.shard, format!("on {}", nodes.join(" ")))
    });
    shards.collect()
}

async fn nodes(client: &Client) -> Vec<CompletionCandidate> {
    client.members().into_iter().map(|(node, address)| candidate(node, address.to_string())).collect()
}

async fn migrations(client: &Client) -> Vec<CompletionCandidate> {
    let all = nodenomad_admin::migrations::list(client).await.unwrap_or_default();
    let one = |one: &crate::migrate::MigrationView| {
        let (shard, target) = (ShardId(one.shard), NodeId(one.target));
        candidate(MigrationId(one.id), format!("{shard} to {target}, {}", one.state.word()))
    };
    // List the most recent migration first, because it is the most likely choice.
    all.iter().rev().map(one).collect()
}

fn contexts() -> Vec<CompletionCandidate> {
    let names = Contexts::for_current_user().and_then(|contexts| contexts.names()).unwrap_or_default();
    names.into_iter().map(CompletionCandidate::new).collect()
}

fn settings() -> Vec<CompletionCandidate> {
    config::added::all().into_iter().map(|setting| candidate(setting.name, setting.doc.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completion_uses_the_cluster_selected_on_the_command_line() {
        let typed_args = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
        let typed = parse_global(&typed_args("nomad migrate -c prod --shard ")).unwrap();
        assert_eq!((typed.context.as_deref(), typed.timeout), (Some("prod"), Some(TIMEOUT)));
        assert!(parse_global(&typed_args("nomad kv get -e 1.2.3.4:5 --nonsense")).is_some());
    }

    #[test]
    fn names_of_settings_are_completed() {
        let complete = |line: &str| {
            let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let mut tree = with_candidates(cli::command(), &None);
            let last = args.len() - 1;
            let found = clap_complete::engine::complete(&mut tree, args, last, None).unwrap();
            found.iter().any(|one| one.get_value() == "silent_after_ms")
        };
        for command in ["get", "set", "reset", "history"] {
            assert!(complete(&format!("nomad config {command} sil")), "{command}");
        }
        assert!(!complete("nomad config set replicas sil"));
    }

    #[test]
    fn id_arguments_have_candidates() {
        let tree = with_candidates(cli::command(), &None);
        let find = |path: &[&str], arg: &str| {
            let at = path.iter().fold(&tree, |at, name| at.find_subcommand(name).unwrap());
            let arg = at.get_arguments().find(|one| one.get_id() == arg).unwrap();
            arg.get::<ArgValueCandidates>().is_some()
        };
        for (path, arg) in [
            (&["migrate"][..], "shard"),
            (&["migrate"], "to"),
            (&["migrate", "undo"], "id"),
            (&["node", "drain"], "id"),
            (&["why", "shard"], "id"),
            (&["context", "use"], "name"),
        ] {
            assert!(find(path, arg), "{path:?} {arg}");
        }
        assert!(!find(&["kv", "get"], "key"));
    }
}
