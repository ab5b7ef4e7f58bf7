//! The entry point: parses the arguments, runs the command and exits with its code.
//!
//! Guarantees: the process always ends with one of the codes in [`crate::output::exit`]. A panic on any thread ends
//! it immediately, before inconsistent state can spread. This module does not depend on individual commands.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::ErrorKind;
use nodenomad_machine::heap;
use nodenomad_net::containment::OnPanic;
use tokio::runtime::Runtime;

use crate::cli::{self, Cli, Command};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::log;
use crate::output::ui::{ColorChoice, Format, Ui};
use crate::{tab_completion, usage};

/// Scheduler yields that let connections close: one notifies the connection task, the next sends the close
/// frame, and the rest are a margin.
const SHUTDOWN_YIELDS: usize = 8;

/// Runs the command given by `args`.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let args = crate::shell::child::expand_arguments(args.into_iter().collect());
    exit_on_panic();
    match tab_completion::try_complete(&args, cli::command) {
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
    // The monitor decodes large responses on another thread than the one that handles keys. A range holds its
    // history while its output is blocked.
    let mut builder =
        match command.is_long_running() || matches!(command, Command::Top(_) | Command::Range(_)) {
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
        if !matches!(&command, Command::Top(top) if top.draws_over_stderr(&global)) {
            log::start_for_command(&global.ui(), global.verbose)?;
        }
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
pub fn run_boxed(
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
    let failure = usage::failure(&cli::command(), error, args);
    Ui::new(requested_format(args), ColorChoice::Auto, false, false).failure(&failure);
    Exit::Usage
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

/// Makes a panic end the process, unless it is contained.
fn exit_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        let location = panic.location().map_or(String::new(), |at| format!(" ({}:{})", at.file(), at.line()));
        match OnPanic::current() {
            OnPanic::Exit => {}
            OnPanic::FailWork => return tracing::error!("internal error (a bug in nomad){location}"),
            OnPanic::RejectInput => return,
        }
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
    fn a_panic_ends_the_process_unless_it_is_contained() {
        use nodenomad_redis::script::interpreter::Interpreter;
        use nodenomad_redis::script::library::{ScriptHost, ScriptRun};
        use nodenomad_redis::script::source::Script;
        use nodenomad_redis::script::time_limit::{ScriptTimer, StopReason};

        struct Panicking;
        impl ScriptHost for Panicking {
            fn call(&mut self, _: Vec<bytes::Bytes>) -> Option<nodenomad_resp::reply::Reply> {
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
            let blocking = std::pin::pin!(Exec::Threads.blocking(|| panic!("in a blocking job")));
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let caught: Result<(), _> = runtime.block_on(OnPanic::FailWork.catch_async(blocking));
            assert_eq!(caught.unwrap_err().to_string(), "in a blocking job");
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
}
