//! Tab completion of commands, options, settings, files, keys and the names of objects in the cluster.
//!
//! `nomad shell` and `top` call [`complete`]. The script of a system shell ([`crate::completions`]) runs this program
//! with [`VARIABLE`] set and with the arguments typed so far, which also select the cluster.
//!
//! Guarantees: completion waits at most half a second for the cluster. Errors are not reported.

pub mod words;
pub mod names;

use std::any::TypeId;
use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use clap::{FromArgMatches, ValueHint};
use clap_complete::engine::{
    self, ArgValueCandidates, ArgValueCompleter, CompletionCandidate, PathCompleter, ValueCompleter,
};
use clap_complete::env::CompleteEnv;
use futures_util::FutureExt;
use nodenomad_model::id::{MigrationId, ShardId};
use nodenomad_model::metadata::config;
use parking_lot::Mutex;

use crate::cluster::context_file::Contexts;
use crate::cluster::global::Global;
use crate::cluster::node_arg::NodeArg;
use crate::cluster::session;
use crate::completions::{LINE_VARIABLE, VARIABLE};
use names::{Kind, Request, TIMEOUT};
use words::PartialLine;

/// Supplies the names in the cluster to clap's engine, which is synchronous.
type Fetch = Arc<dyn Fn(Request) -> Vec<CompletionCandidate> + Send + Sync>;

/// Returns the unquoted words that can follow `args` and that start with `typed`.
pub async fn complete<F: Future<Output = Vec<CompletionCandidate>>>(
    tree: &clap::Command,
    mut args: Vec<OsString>,
    typed: &OsStr,
    list: impl FnOnce(Request) -> F,
) -> Vec<OsString> {
    // The engine only records its request, so that no thread blocks on the cluster.
    let recorded = Arc::new(Mutex::new(None::<Request>));
    let slot = recorded.clone();
    let record: Fetch = Arc::new(move |request| {
        *slot.lock() = Some(request);
        Vec::new()
    });
    let index = args.len();
    args.push(typed.to_owned());
    let directory = std::env::current_dir().ok();
    let mut tree = with_candidates(tree.clone(), "", &record);
    let mut found = engine::complete(&mut tree, args, index, directory.as_deref()).unwrap_or_default();
    let request = recorded.lock().take();
    let is_option = |word: &OsStr| word.as_bytes().starts_with(b"-");
    if let Some(request) = request.filter(|request| !is_option(&request.typed)) {
        // The word can start with an option, such as `--prefix=`.
        let option =
            OsStr::from_bytes(typed.as_bytes().strip_suffix(request.typed.as_bytes()).unwrap_or_default());
        found = list(request).await.into_iter().map(|name| name.add_prefix(option)).collect();
    } else if found.iter().any(|one| !is_option(one.get_value())) {
        found.retain(|one| !is_option(one.get_value()));
    }
    found.iter().map(|one| one.get_value().to_owned()).collect()
}

/// Prints completions if a shell requested them. Returns false for a normal invocation.
pub fn try_complete(args: &[OsString], tree: fn() -> clap::Command) -> clap::error::Result<bool> {
    let Ok(shell) = std::env::var(VARIABLE) else { return Ok(false) };
    let start = args.iter().position(|arg| arg == "--").map_or(args.len(), |at| at + 1);
    let mut args = args.to_vec();
    // Zsh passes all words with their quotes, and fish only the last word.
    let first_quoted = match shell.as_str() {
        "bash" if start < args.len() => {
            let text = complete_for_bash(&tree(), &args[start..]).unwrap_or_default();
            std::io::stdout().write_all(text.as_bytes())?;
            return Ok(true);
        }
        "zsh" => start,
        "fish" => start.max(args.len().saturating_sub(1)),
        _ => args.len(),
    };
    for arg in &mut args[first_quoted..] {
        let partial = PartialLine::new(&arg.to_string_lossy());
        if partial.start == 0 {
            *arg = partial.last;
        }
    }
    let factory = || {
        let global = parse_global(tree(), &args[start..]);
        let fetch: Fetch = Arc::new(move |request| connect_and_list(global.as_ref(), request));
        with_candidates(tree(), "", &fetch)
    };
    let directory = std::env::current_dir().ok();
    CompleteEnv::with_factory(factory).var(VARIABLE).try_complete(&args, directory.as_deref())
}

/// Bash inserts a candidate without quoting it, and replaces only the part of a word after `:`, `=` or an open quote.
fn complete_for_bash(tree: &clap::Command, parts: &[OsString]) -> Option<String> {
    let index: usize = std::env::var("_CLAP_COMPLETE_INDEX").ok()?.parse().ok()?;
    let replaced = parts.get(index)?.to_str()?;
    let line = std::env::var(LINE_VARIABLE).ok()?;
    let kept = PartialLine::new(line.strip_suffix(replaced)?);
    let partial = PartialLine::new(&line);
    let global = parse_global(tree.clone(), &partial.words);
    let list = |request| std::future::ready(connect_and_list(global.as_ref(), request));
    let found = complete(tree, partial.words, &partial.last, list).now_or_never()?;
    let replacements = found.iter().filter_map(|word| {
        let rest = OsStr::from_bytes(word.as_bytes().strip_prefix(kept.last.as_bytes())?);
        match kept.open_quote {
            None => words::escaped(rest),
            Some(quote) => words::printable(rest)
                .filter(|rest| !rest.contains([quote, '$', '`', '\\', '!']))
                .map(str::to_owned),
        }
    });
    let separator = std::env::var("_CLAP_IFS").unwrap_or_else(|_| "\n".to_owned());
    Some(replacements.collect::<Vec<_>>().join(separator.as_str()))
}

/// Extracts the global options, which select the cluster, from the arguments typed so far.
fn parse_global(tree: clap::Command, typed_args: &[OsString]) -> Option<Global> {
    let found = tree.ignore_errors(true).try_get_matches_from(typed_args).ok()?;
    let global = Global::from_arg_matches(&found).ok()?;
    Some(Global { timeout: Some(TIMEOUT), trace: false, ..global })
}

/// Lists names for a system shell, which would print control characters unescaped.
fn connect_and_list(global: Option<&Global>, request: Request) -> Vec<CompletionCandidate> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let (Ok(runtime), Some(global)) = (runtime, global) else { return Vec::new() };
    let found = runtime.block_on(async {
        let listed = async { Some(names::list(&session::connect(global).await.ok()?, request).await) };
        tokio::time::timeout(TIMEOUT, listed).await.ok().flatten()
    });
    runtime.shutdown_background();
    found.into_iter().flatten().filter(|one| words::printable(one.get_value()).is_some()).collect()
}

/// Attaches candidates to every argument that names a key, an object of the cluster, a context or a setting.
fn with_candidates(command: clap::Command, parent: &str, fetch: &Fetch) -> clap::Command {
    let name = command.get_name().to_owned();
    let command = command.mut_args(|arg| {
        let id = arg.get_id().clone();
        let value_type = arg.get_value_parser().type_id();
        let kind = match (parent, name.as_str(), id.as_str()) {
            _ if value_type == TypeId::of::<ShardId>() => Kind::Shard,
            _ if value_type == TypeId::of::<NodeArg>() => Kind::Node,
            _ if value_type == TypeId::of::<MigrationId>() => Kind::Migration,
            (_, _, "context") => return arg.add(ArgValueCompleter::new(contexts_and_files)),
            ("context", "use" | "rm", "name") => return arg.add(ArgValueCandidates::new(contexts)),
            ("config", _, "name") => return arg.add(ArgValueCandidates::new(settings)),
            ("schema", "diff", "subject") | ("redis", "import", "from") => {
                return arg.value_hint(ValueHint::FilePath);
            }
            (_, _, "place") => return arg.value_hint(ValueHint::DirPath),
            ("meta", ..) | ("user", "add", _) | ("kv", "import", "key") => return arg,
            ("job", _, "id") => Kind::Job,
            ("user", _, "name") | ("access" | "context" | "clients", _, "user") => Kind::User,
            (_, "events", "user") => Kind::User,
            (_, _, "key" | "prefix" | "start" | "end") | ("shard", "split", "at") => Kind::Key,
            _ => return arg,
        };
        let fetch = fetch.clone();
        arg.add(ArgValueCompleter::new(move |typed: &OsStr| fetch(Request { kind, typed: typed.to_owned() })))
    });
    command.mut_subcommands(|subcommand| with_candidates(subcommand, &name, fetch))
}

fn contexts() -> Vec<CompletionCandidate> {
    let names = Contexts::for_current_user().and_then(|contexts| contexts.names()).unwrap_or_default();
    names.into_iter().map(CompletionCandidate::new).collect()
}

fn contexts_and_files(typed: &OsStr) -> Vec<CompletionCandidate> {
    let mut found = contexts();
    found.retain(|one| one.get_value().as_bytes().starts_with(typed.as_bytes()));
    if found.is_empty() {
        // Without a slash, only a name that ends in .toml is read as a file.
        let is_path = typed.as_bytes().contains(&b'/');
        let files =
            PathCompleter::any().filter(move |path| is_path || path.extension() == Some(OsStr::new("toml")));
        found = files.complete(typed);
    }
    found
}

fn settings() -> Vec<CompletionCandidate> {
    config::TABLE.iter().map(|setting| names::candidate(setting.name, setting.doc)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offline_tree() -> clap::Command {
        let fetch: Fetch = Arc::new(|_| Vec::new());
        with_candidates(crate::command(), "", &fetch)
    }

    #[test]
    fn completion_uses_the_cluster_selected_on_the_command_line() {
        let typed_args = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
        let typed = parse_global(crate::command(), &typed_args("nomad migrate -c prod --shard ")).unwrap();
        assert_eq!((typed.context.as_deref(), typed.timeout), (Some("prod"), Some(TIMEOUT)));
        assert!(
            parse_global(crate::command(), &typed_args("nomad kv get -e 1.2.3.4:5 --nonsense")).is_some()
        );
    }

    #[test]
    fn names_of_settings_are_completed() {
        let complete = |line: &str| {
            let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let mut tree = offline_tree();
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
    fn every_argument_that_can_be_a_path_completes_paths() {
        let tree = offline_tree();
        let mut commands = vec![&tree];
        while let Some(command) = commands.pop() {
            commands.extend(command.get_subcommands());
            for arg in command.get_arguments() {
                let name = arg.get_value_names().map_or("", |names| names[0].as_str());
                let is_path =
                    matches!(name, "LOCATION" | "FILE" | "DIR") || (name == "SOURCE" && arg.is_positional());
                let has_hint = arg.get_value_hint() != ValueHint::Unknown;
                assert!(has_hint || !is_path, "{} {}", command.get_name(), arg.get_id());
            }
        }
    }

    #[test]
    fn id_arguments_have_candidates() {
        let tree = offline_tree();
        let find = |path: &[&str], arg: &str| {
            let at = path.iter().fold(&tree, |at, name| at.find_subcommand(name).unwrap());
            let arg = at.get_arguments().find(|one| one.get_id() == arg).unwrap();
            arg.get::<ArgValueCandidates>().is_some() || arg.get::<ArgValueCompleter>().is_some()
        };
        for (path, arg) in [
            (&["migrate"][..], "shard"),
            (&["migrate"], "to"),
            (&["migrate", "undo"], "id"),
            (&["node", "drain"], "id"),
            (&["why", "shard"], "id"),
            (&["context", "use"], "name"),
            (&["kv", "get"], "key"),
            (&["job", "undo"], "id"),
            (&["user", "grant"], "name"),
        ] {
            assert!(find(path, arg), "{path:?} {arg}");
        }
        assert!(!find(&["kv", "put"], "value") && !find(&["kv", "import"], "key"));
    }
}
