//! The entry point: parses the arguments, runs the command and exits with its code.
//!
//! Guarantees: the process always ends with one of the codes in [`crate::output::exit`]. A panic on any thread ends
//! it immediately, before inconsistent state can spread. This module does not depend on individual commands.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::{ContextKind, ErrorKind};
use tokio::runtime::Runtime;

use crate::cli::{self, Cli, Command};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::log;
use crate::output::ui::{ColorChoice, Format, Ui};
use crate::tab_completion;
use nodenomad_node::heap;

/// Scheduler yields that let connections close: one notifies the connection task, the next sends the close
/// frame, and the rest are a margin.
const SHUTDOWN_YIELDS: usize = 8;

/// Runs the command given by `args`.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let args: Vec<OsString> = args.into_iter().collect();
    exit_on_panic();
    match tab_completion::try_complete(&args) {
        Ok(false) => {}
        Ok(true) => return ExitCode::SUCCESS,
        // Error messages are not displayed during tab completion.
        Err(_) => return ExitCode::FAILURE,
    }
    let parsed = cli::parse(&args);
    let (ui, result) = match parsed {
        Ok(tree) => (tree.global.ui(), run(tree)),
        Err(error) => return ExitCode::from(report_parse_error(&error, &args).code()),
    };
    let exit = result.unwrap_or_else(|failure| {
        ui.failure(&failure);
        failure.exit
    });
    // Exit instead of returning, because a thread that is blocked on stdin would keep the process alive.
    std::process::exit(exit.code().into())
}

fn run(tree: Cli) -> CommandResult {
    let Cli { global, command } = tree;
    let mut builder = match command.is_long_running() {
        true => tokio::runtime::Builder::new_multi_thread(),
        false => tokio::runtime::Builder::new_current_thread(),
    };
    builder.on_thread_park(heap::collect_on_idle).thread_keep_alive(heap::THREAD_KEEP_ALIVE);
    nodenomad_net::exec::AFTER_BLOCKING_JOB.get_or_init(|| heap::collect_on_idle);
    // Uses one thread per CPU, unless `TOKIO_WORKER_THREADS` is set.
    let runtime = builder.enable_all().build().map_err(|error| {
        Failure::new(Exit::Unreachable, "cannot start the async runtime")
            .caused_by(&error)
            .hint("stop some other programs and retry")
    })?;
    run_to_end(runtime, async {
        // These commands handle Ctrl-C and set up logging themselves.
        if command.is_long_running() {
            return run_boxed(command, &global).await;
        }
        log::start_for_command(&global.ui(), global.verbose)?;
        tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => {}
            result = run_boxed(command, &global) => return result,
        }
        crate::job::follow::pause_interrupted(&global.ui()).await;
        Ok(Exit::Interrupted)
    })
}

/// Runs a command to completion, then yields a few times so that its closed connections can notify their
/// servers. Otherwise each connection would occupy a slot on its server until the idle timeout. Does not wait
/// for an acknowledgment.
fn run_to_end<T>(runtime: Runtime, command: impl Future<Output = T>) -> T {
    let result = runtime.block_on(async {
        let result = command.await;
        for _ in 0..SHUTDOWN_YIELDS {
            tokio::task::yield_now().await;
        }
        result
    });
    runtime.shutdown_background();
    result
}

/// Boxes the future, because the combined future of all commands is large.
#[inline(never)]
fn run_boxed(
    command: Command,
    global: &crate::cluster::global::Global,
) -> futures_util::future::LocalBoxFuture<'_, CommandResult> {
    Box::pin(command.run(global))
}

/// Handles an error from clap: prints the help or version if that was requested, and otherwise a usage error
/// in the standard format.
fn report_parse_error(error: &clap::Error, args: &[OsString]) -> Exit {
    let is_requested = matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion);
    if is_requested || error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        // A closed pipe is not an error.
        let _ = error.print();
        return if is_requested { Exit::Done } else { Exit::Usage };
    }
    let text = error.render().to_string();
    let mut parts = text.split("\n\n");
    let first = parts.next().unwrap_or_default().trim().trim_start_matches("error: ");
    let what = first.split_whitespace().collect::<Vec<_>>().join(" ");
    let path = command_path(args);
    let mut failure = Failure::usage(what).hint(format!("{path} --help"));
    if let Some(usage) = error.get(ContextKind::Usage) {
        let usage = usage.to_string();
        let forms = usage.trim_start_matches("Usage:").lines();
        let forms = forms.map(|form| form.split_whitespace().collect::<Vec<_>>().join(" "));
        let forms: Vec<String> = forms.filter(|form| !form.is_empty()).collect();
        if !forms.is_empty() {
            failure = failure.because(format!("usage: {}", forms.join(", or ")));
        }
    }
    let unknown = error.get(ContextKind::InvalidSubcommand).map(ToString::to_string);
    if let Some(hint) = unknown.and_then(|name| intended_command(&path, &name)) {
        failure = failure.hint(hint);
    } else if let Some(tip) = parts.find_map(|part| part.trim().strip_prefix("tip: ")) {
        let tip = tip.split_whitespace().collect::<Vec<_>>().join(" ");
        failure = failure.because(tip);
    }
    Ui::new(requested_format(args), ColorChoice::Auto, false, false).failure(&failure);
    Exit::Usage
}

/// Returns the command that does what `name` does in other databases. The parser would suggest one with a similar
/// spelling instead, such as `set` for `get`.
fn intended_command(path: &str, name: &str) -> Option<&'static str> {
    match (path, name) {
        ("nomad", "get") => Some("nomad kv get KEY"),
        ("nomad", "put") | ("nomad kv", "set") => Some("nomad kv put KEY VALUE"),
        ("nomad", "del" | "delete") | ("nomad kv", "delete") => Some("nomad kv del KEY"),
        ("nomad", "watch") => Some("nomad kv watch KEY"),
        ("nomad", "keys" | "scan") | ("nomad kv", "ls" | "list" | "keys" | "scan" | "range") => {
            Some("nomad range --prefix PREFIX")
        }
        ("nomad", "start") => Some("nomad up for a local cluster, or nomad serve for one node"),
        ("nomad", "down" | "stop") => Some("press Ctrl-C in the terminal of nomad up or nomad serve"),
        _ => None,
    }
}

/// Returns the subcommand path in `args`, for the hint `... --help`.
fn command_path(args: &[OsString]) -> String {
    let mut path = vec!["nomad".to_owned()];
    let mut at = cli::command();
    for arg in args.iter().skip(1).filter_map(|arg| arg.to_str()) {
        if let Some(found) = at.find_subcommand(arg).cloned() {
            path.push(arg.to_owned());
            at = found;
        }
    }
    path.join(" ")
}

/// Detects a request for JSON output in arguments that could not be parsed.
fn requested_format(args: &[OsString]) -> Option<Format> {
    let arguments: Vec<&str> = args.iter().filter_map(|arg| arg.to_str()).collect();
    let joined_forms = ["-ojson", "-o=json", "--output=json", "-ojsonl", "-o=jsonl", "--output=jsonl"];
    let joined = arguments.iter().any(|arg| joined_forms.contains(arg));
    let separate = arguments.windows(2).any(|pair| matches!(pair, ["-o" | "--output", "json" | "jsonl"]));
    let set = std::env::var("NODENOMAD_OUTPUT").is_ok_and(|value| value.starts_with("json"));
    (joined || separate || set).then_some(Format::Json)
}

/// Makes a panic end the process, because continuing after a violated invariant would act on undefined state.
fn exit_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        if nodenomad_node::store::catches_panics() || nodenomad_redis::script::catches_panics() {
            return;
        }
        let location = panic.location().map_or(String::new(), |at| format!(" ({}:{})", at.file(), at.line()));
        let what = panic.payload_as_str().unwrap_or("no message");
        let failure = Failure::new(Exit::Bug, format!("internal error (a bug in nomad): {what}{location}"));
        Ui::new(None, ColorChoice::Auto, false, false).failure(&failure);
        std::process::exit(Exit::Bug.code().into());
    }));
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use nodenomad_model::id::NodeId;
    use nodenomad_net::exec::Exec;
    use nodenomad_net::transport::quic::{QuicTransport, Security};
    use nodenomad_net::transport::{Address, Class, IDLE_TIMEOUT_MS, Peer, Transport};

    /// The panic hook belongs to the whole process, so this test runs itself in a child process.
    #[test]
    fn a_panic_ends_the_process_unless_it_is_in_a_script_library() {
        use nodenomad_redis::script::interpreter::Interpreter;
        use nodenomad_redis::script::library::{ScriptHost, ScriptRun};
        use nodenomad_redis::script::source::Script;
        use nodenomad_redis::script::time_limit::{ScriptTimer, StopReason};

        struct Panicking;
        impl ScriptHost for Panicking {
            fn call(&mut self, _: Vec<bytes::Bytes>) -> Option<nodenomad_redis::reply::Reply> {
                panic!("in a library");
            }

            fn is_allowed(&mut self, _: Vec<bytes::Bytes>) -> Option<bool> {
                None
            }
        }

        const CHILD: &str = "NODENOMAD_TEST_PANIC_HOOK";
        if std::env::var_os(CHILD).is_some() {
            exit_on_panic();
            let (script, mut host) = (Script::new("redis.call('ping')".into()).unwrap(), Panicking);
            let mut run =
                ScriptRun::new(&mut host, ScriptTimer::start(Duration::from_secs(60), <_>::default()), 0);
            let stopped = Interpreter::new().unwrap().run(&script, &[], &[], &mut run);
            assert_eq!(stopped, Err(StopReason::Panicked));
            panic!("after the script");
        }
        let child = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["a_panic_ends_the_process_unless", "--nocapture"])
            .env(CHILD, "1")
            .output()
            .unwrap();
        let errors = String::from_utf8_lossy(&child.stderr);
        assert_eq!(child.status.code(), Some(Exit::Bug.code().into()), "{errors}");
        assert!(errors.contains("after the script"), "{errors}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn finished_command_closes_its_connection_promptly() {
        let here = Some("127.0.0.1:0".parse().unwrap());
        let security = |claim| Security::Insecure { claim };
        let server = QuicTransport::bind(here, security(Peer::Node(NodeId(1))), Exec::Threads).unwrap();
        let to = Address(server.local_addr().to_string());
        let command = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            run_to_end(runtime, async {
                let claim = security(Peer::Client("c".into()));
                let client = QuicTransport::bind(None, claim, Exec::Threads).unwrap();
                drop(client.connect(&to, Class::Client, None).await.unwrap());
                drop(client);
            });
        });
        let accepted = server.accept().await.unwrap();
        let soon = Duration::from_millis(IDLE_TIMEOUT_MS / 2);
        tokio::time::timeout(soon, accepted.closed()).await.expect("the client closed the connection");
        command.join().unwrap();
    }

    fn args(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn json_output_is_detected_in_invalid_arguments() {
        assert_eq!(requested_format(&args("nomad kv ge -o json")), Some(Format::Json));
        assert_eq!(requested_format(&args("nomad --output=jsonl nope")), Some(Format::Json));
        assert_eq!(requested_format(&args("nomad kv put -- json")), None);
    }

    #[test]
    fn commands_of_other_databases_lead_to_their_equivalents() {
        let hint = |line: &str| {
            let error = cli::command().try_get_matches_from(args(line)).unwrap_err();
            let name = error.get(ContextKind::InvalidSubcommand).expect("an unknown subcommand").to_string();
            intended_command(&command_path(&args(line)), &name)
        };
        assert_eq!(hint("nomad get k"), Some("nomad kv get KEY"));
        assert_eq!(hint("nomad -q kv set k v"), Some("nomad kv put KEY VALUE"));
        assert_eq!(hint("nomad kv list"), Some("nomad range --prefix PREFIX"));
        assert_eq!(hint("nomad node get n1"), None);
    }

    #[test]
    fn help_hint_names_the_subcommand() {
        assert_eq!(command_path(&args("nomad -q kv put k --nope")), "nomad kv put");
        assert_eq!(command_path(&args("nomad nope")), "nomad");
    }
}
