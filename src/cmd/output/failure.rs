//! Error reporting for commands: what failed, the chain of causes, and a hint.
//!
//! Guarantees: every failure has an [`Exit`] and a hint. Each cause is listed once, outermost first. This
//! module does not print; [`crate::output::ui`] does.

use std::error::Error as StdError;
use std::io;

use crate::output::exit::Exit;
use nodenomad_client as client;
use nodenomad_model::reason::{self, Reason};
use nodenomad_view::escape;

/// The maximum number of causes to report. A longer chain is not useful.
const CAUSES_MAX: usize = 8;

const LOGIN_HINT: &str =
    "nomad login, if your certificate has expired or was revoked; or ask an administrator for a new one";
const UPGRADE_HINT: &str = "nomad upgrade shows what each node supports; install this release on all of them";
const OLD_CLUSTER_HINT: &str =
    "use the nomad of the cluster's release; or stop all nodes, then start all with this release";

/// The hint for a write to a read-only file system. The systemd unit makes all other paths read-only for a node.
pub const READ_ONLY_HINT: &str = "use a writable file system; under systemd, add the directory to ReadWritePaths= (systemctl edit nodenomad)";

/// The result of a command.
pub type CommandResult = Result<Exit, Failure>;

/// The error of a failed command.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Failure {
    /// What failed, in terms that the user knows.
    pub error: String,
    /// The causes, outermost first.
    pub because: Vec<String>,
    /// A command or action that may fix the problem.
    #[serde(rename = "try")]
    pub hint: String,
    #[serde(rename = "exit_code", serialize_with = "as_number")]
    pub exit: Exit,
    /// Boxed to keep results small.
    #[serde(flatten, serialize_with = "as_members")]
    pub reason: Option<Box<Reason>>,
}

impl Failure {
    /// Creates a failure with the default hint for its exit code.
    pub fn new(exit: Exit, error: impl Into<String>) -> Failure {
        let hint = default_hint(exit).to_owned();
        Failure { error: error.into(), because: Vec::new(), hint, exit, reason: None }
    }

    /// Creates a failure for invalid arguments or input.
    pub fn usage(error: impl Into<String>) -> Failure {
        Failure::new(Exit::Usage, error)
    }

    /// Creates a failure for an I/O error on a local file. The cluster is unchanged.
    pub fn from_io(what: String, error: &io::Error) -> Failure {
        match error.kind() {
            io::ErrorKind::PermissionDenied => Failure::new(Exit::Forbidden, what)
                .caused_by(error)
                .hint("rerun as a user with access to the file, or use another path (see `nomad --help`)"),
            io::ErrorKind::ReadOnlyFilesystem => Failure::usage(what).caused_by(error).hint(READ_ONLY_HINT),
            _ => Failure::usage(what).caused_by(error).hint("check that the path exists and is accessible"),
        }
    }

    /// Creates a failure for an error of the client library, with that error's exit code.
    pub fn from_client(what: impl Into<String>, error: &client::Error) -> Failure {
        let failure = Failure::new(Exit::from_code(i64::from(error.exit_code())), what);
        let failure = match error {
            // Skip the outer error, which would wrongly call the request invalid.
            client::Error::Invalid(cause) if cause.is_older_release() => failure.caused_by(cause),
            client::Error::Invalid(
                cause @ (client::Cause::OldCluster { .. } | client::Cause::BoundExceeded { .. }),
            ) => failure.caused_by(cause),
            _ => failure.caused_by(error),
        };
        match error.reason() {
            Some(Reason::Reserved { job }) if failure.exit.guarantees_no_change() => {
                failure.hint(format!("nomad job show {job}"))
            }
            _ => hint_for(error).into_iter().fold(failure, Failure::hint),
        }
    }

    /// The reader of stdout closed the pipe. The command ends successfully and prints no error.
    pub fn broken_pipe() -> Failure {
        Failure::new(Exit::Done, String::new())
    }

    /// Appends a cause.
    pub fn because(mut self, cause: impl Into<String>) -> Failure {
        self.because.push(cause.into());
        self
    }

    /// Appends an error and its chain of sources as causes, and takes the reason of a client error among them.
    pub fn caused_by(mut self, error: &(dyn StdError + 'static)) -> Failure {
        let mut next = Some(error);
        while let Some(error) = next.filter(|_| self.because.len() < CAUSES_MAX) {
            let text = error.to_string();
            // Many libraries repeat the source's message in their own.
            if !text.is_empty() && !self.because.last().is_some_and(|above| above.contains(&text)) {
                self.because.push(text);
            }
            if let Some(reason) = error.downcast_ref().and_then(client::Cause::reason) {
                self.reason = Some(Box::new(reason));
            }
            next = error.source();
        }
        self
    }

    /// Marks a failure that occurred after something was written: an exit code that guarantees no change
    /// becomes [`Exit::Unknown`], and the causes no longer say that nothing was changed.
    pub fn after_changes(mut self) -> Failure {
        for text in self.because.iter_mut().chain([&mut self.error]) {
            *text = client::error::without_outcome(text);
        }
        match self.exit.guarantees_no_change() {
            true => Failure { exit: Exit::Unknown, ..self },
            false => self,
        }
    }

    /// Sets the hint. The hints for a rejected certificate and for an older release are kept, because a
    /// command's own hint cannot help with either.
    pub fn hint(mut self, hint: impl Into<String>) -> Failure {
        if ![LOGIN_HINT, UPGRADE_HINT, OLD_CLUSTER_HINT].contains(&self.hint.as_str()) {
            self.hint = hint.into();
        }
        self
    }

    /// Prefixes the error with its position in the input, such as `line 3`.
    pub fn at(self, position: impl std::fmt::Display) -> Failure {
        Failure { error: format!("{position}: {}", self.error), ..self }
    }

    /// Formats the error and its causes in one line, for a warning.
    pub fn one_line(&self) -> String {
        format!("{}: {}", self.error, self.because.join(": "))
    }

    /// Whether the failure has no message to print.
    pub fn is_silent(&self) -> bool {
        self.error.is_empty()
    }

    /// Formats the error, the causes and the hint. `paint` colors a label. Text from a server is escaped, so
    /// it cannot control the terminal.
    pub fn render(&self, paint: impl Fn(&str) -> String) -> String {
        let printable = |text: &str| escape::value(text.as_bytes());
        let mut text = format!("{} {}\n", paint("error:"), printable(&self.error));
        for cause in &self.because {
            text += &format!("{} {}\n", paint("because:"), printable(cause));
        }
        if !self.hint.is_empty() {
            text += &format!("{} {}\n", paint("try:"), self.hint);
        }
        text
    }
}

/// Converts a library error into a [`Failure`] by adding the operation that failed.
pub trait OrFail<T> {
    /// `what` returns the error message, in terms that the user knows.
    fn or_fail(self, what: impl FnOnce() -> String) -> Result<T, Failure>;
}

impl<T> OrFail<T> for Result<T, client::Error> {
    fn or_fail(self, what: impl FnOnce() -> String) -> Result<T, Failure> {
        self.map_err(|error| Failure::from_client(what(), &error))
    }
}

impl<T> OrFail<T> for io::Result<T> {
    fn or_fail(self, what: impl FnOnce() -> String) -> Result<T, Failure> {
        self.map_err(|error| Failure::from_io(what(), &error))
    }
}

/// Whether a node has named a missing permission, and has not refused for safety.
pub fn is_denial(error: &client::Error) -> bool {
    matches!(error, client::Error::Forbidden(client::Cause::Failure { message, .. }) if reason::is_denial(message))
}

/// Returns a more specific hint than the default for the error's exit code, if there is one.
fn hint_for(error: &client::Error) -> Option<&'static str> {
    match (error, error.reason()) {
        (client::Error::TooOld(_), _) => {
            Some("use a later time; nomad config get retention_ms shows how long old versions are kept")
        }
        // After a write with an unknown outcome, checking that write comes first.
        (client::Error::Forbidden(cause), _) if cause.is_refused_identity() => Some(LOGIN_HINT),
        (client::Error::TimedOut(_), Some(Reason::RateLimited)) => {
            Some("send fewer requests, or ask an operator to raise the limit")
        }
        (client::Error::Invalid(_), Some(Reason::OlderRelease)) => Some(UPGRADE_HINT),
        (client::Error::Invalid(client::Cause::OldCluster { .. }), _) => Some(OLD_CLUSTER_HINT),
        (client::Error::Invalid(_), Some(Reason::MemoryTier)) => {
            Some("use a key outside the prefix, or nomad class set PREFIX ephemeral storage=disk")
        }
        (client::Error::Invalid(_), Some(Reason::SchemaViolation { .. } | Reason::DuplicateValue { .. })) => {
            Some("correct the value; nomad schema show NAME has the rules")
        }
        (client::Error::Invalid(_), Some(Reason::BoundExceeded)) => Some("nomad kv get KEY shows the number"),
        (client::Error::Invalid(_), Some(Reason::FeedBroken)) => {
            Some("remove the feed with nomad feed rm, create it again, and then read the current data")
        }
        (client::Error::Invalid(_), Some(Reason::FeedMoved)) => Some("follow the feed again"),
        (client::Error::Invalid(_), Some(Reason::FeedExists)) => {
            Some("use another name, or remove the feed with nomad feed rm")
        }
        (client::Error::Invalid(_), Some(Reason::HoldsCollection)) => {
            Some("nomad kv get KEY --elements prints the collection")
        }
        _ if error.cause().is_foreign() => Some(
            "-c with a context for that cluster (DIR/admin.toml on its first node), or -e with another \
                 endpoint",
        ),
        (client::Error::Forbidden(client::Cause::Failure { .. }), _) if !is_denial(error) => {
            Some("resolve the reported cause, then retry")
        }
        (client::Error::NotFound(_), _) => Some("use a name that the `ls` subcommand lists"),
        (client::Error::Full(_), Some(Reason::ClassFull)) => {
            Some("delete keys with nomad kv del, or raise max with nomad class set")
        }
        (client::Error::Full(_), _) => {
            Some("free disk space on that node, or delete keys with nomad kv del --prefix P --no-undo")
        }
        (client::Error::TimedOut(_), _) => Some("nomad status, then retry with a longer --timeout"),
        _ => None,
    }
}

fn default_hint(exit: Exit) -> &'static str {
    match exit {
        Exit::Done | Exit::Interrupted => "",
        Exit::No => "nomad status",
        Exit::Usage => "rerun with --help",
        Exit::Unreachable => {
            "nomad up (starts a local cluster), or -e HOST:PORT of a running node (UDP, or its HTTP port over TCP)"
        }
        Exit::Forbidden => "nomad context ls, then -c NAME with a context that has the permission",
        Exit::Conflict => "retry the command",
        Exit::Unknown => "check the result before writing again, for example with nomad kv get",
        Exit::Damaged => "nomad status; keep the damaged files, and rely on the other replicas for the data",
        Exit::Bug => "rerun with -vv, and include the output in a bug report",
    }
}

fn as_number<S: serde::Serializer>(exit: &Exit, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u8(exit.code())
}

fn as_members<S: serde::Serializer>(reason: &Option<Box<Reason>>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(reason.as_deref().into_iter().flat_map(reason::members))
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_model::id::NodeId;
    use nodenomad_net::wire::FailureCode;

    #[derive(Debug, thiserror::Error)]
    #[error("cannot connect")]
    struct Outer(#[source] io::Error);

    #[test]
    fn render_lists_error_causes_and_hint_without_duplicates() {
        let outer = Outer(io::Error::other(Outer(io::Error::other("refused"))));
        let failure = Failure::new(Exit::Unreachable, "cannot read /a").caused_by(&outer).hint("nomad up");
        let text = failure.render(str::to_owned);
        assert_eq!(text, "error: cannot read /a\nbecause: cannot connect\nbecause: refused\ntry: nomad up\n");
        let hostile = Failure::new(Exit::Bug, "x").because("\x1b]0;owned\x07");
        assert!(!hostile.render(str::to_owned).contains(['\x1b', '\x07']));
    }

    #[test]
    fn unsupported_request_names_the_older_release() {
        let (code, message) = (FailureCode::FailureInvalid, "an empty request".to_owned());
        let error = client::Error::Invalid(client::Cause::Failure { node: NodeId(3), code, message });
        let failure = Err::<(), _>(error).or_fail(|| "cannot add ann".to_owned()).unwrap_err();
        assert_eq!(failure.because, ["n3 runs an older release, which does not support this request"]);
        assert_eq!(failure.hint("nomad user ls").hint, UPGRADE_HINT);
    }

    #[test]
    fn every_failure_has_a_hint() {
        for (exit, _) in crate::output::exit::DESCRIPTIONS {
            let quiet = matches!(exit, Exit::Done | Exit::Interrupted);
            assert_eq!(Failure::new(exit, "x").hint.is_empty(), quiet, "{exit:?}");
        }
    }

    #[test]
    fn after_changes_turns_no_change_codes_into_unknown() {
        let exit = |exit| Failure::new(exit, "x").after_changes().exit;
        assert_eq!((exit(Exit::Unreachable), exit(Exit::Usage)), (Exit::Unknown, Exit::Unknown));
        assert_eq!((exit(Exit::Damaged), exit(Exit::Unknown)), (Exit::Damaged, Exit::Unknown));
    }

    #[test]
    fn no_failure_after_changes_says_that_nothing_changed() {
        let failure = |error| Err::<(), client::Error>(error).or_fail(|| "x".to_owned()).unwrap_err();
        let effects = client::Effects::default();
        effects.commit(2);
        for error in typical_errors() {
            for failure in [failure(effects.error(error.clone())), failure(error).after_changes()] {
                let text = failure.render(str::to_owned);
                assert!(
                    !text.contains("nothing was changed") && !failure.exit.guarantees_no_change(),
                    "{text}"
                );
            }
        }
    }

    /// A typical example of each kind of error. The exhaustive match in `kind_index` fails to compile when a
    /// kind is added.
    fn typical_errors() -> Vec<client::Error> {
        use client::{Cause, Error};
        let node = NodeId(2);
        let no_response = || Cause::NoAnswer { who: node.to_string(), waited_ms: 10_000 };
        let rejected = |code| Cause::Failure { node, code, message: String::new() };
        vec![
            Error::Unreachable(Cause::NoRoute),
            Error::TimedOut(no_response()),
            Error::Unknown(no_response()),
            Error::Conflict(rejected(FailureCode::FailureConflict)),
            Error::Conflict(Cause::Changed { key: "/a".into() }),
            Error::Forbidden(rejected(FailureCode::FailureForbidden)),
            Error::Forbidden(Cause::OtherCluster { node, found: "c0ffee".to_owned() }),
            Error::Invalid(Cause::ValueTooLong { bytes: 2 << 20, max: 1 << 20 }),
            Error::Full(rejected(FailureCode::FailureFull)),
            Error::NotFound(rejected(FailureCode::FailureNotFound)),
            Error::TooOld(rejected(FailureCode::FailureTooOld)),
            Error::Damaged(rejected(FailureCode::FailureInternal)),
            Error::Internal(Cause::Senseless { what: "two responses to one request" }),
        ]
    }

    fn kind_index(error: &client::Error) -> usize {
        use client::Error::*;
        match error {
            Unreachable(_) => 0,
            TimedOut(_) => 1,
            Unknown(_) => 2,
            Conflict(_) => 3,
            Forbidden(_) => 4,
            Invalid(_) => 5,
            Full(_) => 6,
            NotFound(_) => 7,
            TooOld(_) => 8,
            Damaged(_) => 9,
            Internal(_) => 10,
        }
    }

    const HEAD: &str = "# Errors\n\nA failed command prints what failed, the cause and a hint, and exits with a code. With \
         `-o json` it prints one object with the\nfields `error`, `because`, `try` and `exit_code`, and \
         possibly a [reason](#reasons).\nThe table lists the errors that a cluster or the network can cause, each with a\ntypical cause.\n\n| \
         code | error | because | try |\n|---|---|---|---|\n";

    /// Checks that the first table of `docs/reference/errors.md` is up to date. Regenerates it if
    /// `NODENOMAD_TEST_WRITE=1` is set.
    #[test]
    fn error_documentation_is_up_to_date() {
        let errors = typical_errors();
        let kinds: std::collections::BTreeSet<usize> = errors.iter().map(kind_index).collect();
        assert!(kinds.into_iter().eq(0..=10), "one of each kind");
        let rows = errors.into_iter().map(|error| {
            let failure = Err::<(), _>(error).or_fail(|| "cannot write /a".to_owned()).unwrap_err();
            assert!(!failure.hint.is_empty() && failure.because.len() >= 2, "{failure:?}");
            let (because, hint) = (failure.because[1..].join(": "), failure.hint);
            format!("| {} | {} | {because} | {hint} |\n", failure.exit.code(), failure.because[0])
        });
        let file = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/errors.md");
        let old = std::fs::read_to_string(&file).unwrap();
        let page = HEAD.to_owned() + &rows.collect::<String>() + &old[old.find("\n## Reasons").unwrap()..];
        if std::env::var_os("NODENOMAD_TEST_WRITE").is_some() {
            std::fs::write(&file, &page).unwrap();
        }
        let actual = std::fs::read_to_string(&file).unwrap_or_default();
        assert!(
            actual == page,
            "docs/reference/errors.md is out of date; regenerate it with NODENOMAD_TEST_WRITE=1"
        );
    }

    #[test]
    fn json_failure_includes_the_exit_code() {
        let json = serde_json::to_value(Failure::usage("no").because("why")).unwrap();
        assert_eq!(json["exit_code"], 2);
        assert_eq!(json["error"], "no");
        assert_eq!(json["because"][0], "why");
        assert!(json["try"].is_string() && json.get("reason").is_none());
    }

    fn refusal(kind: fn(client::Cause) -> client::Error, message: String) -> client::Error {
        kind(client::Cause::Failure { node: NodeId(2), code: FailureCode::FailureInvalid, message })
    }

    #[test]
    fn json_failure_has_the_reason_of_a_wrapped_or_partial_error() {
        let message = reason::violation("users", b"/u/1", "email", reason::NOT_UNIQUE);
        let error = refusal(client::Error::Invalid, message);
        let effects = client::Effects::default();
        effects.commit(2);
        let wrapped = client::schema::SchemaError::Request(error.clone());
        for error in [&error as &dyn StdError, &wrapped, &effects.error(error.clone())] {
            let json = serde_json::to_value(Failure::usage("no").caused_by(error)).unwrap();
            let members = ["reason", "schema", "field"].map(|name| json[name].as_str());
            assert_eq!(members, ["duplicate_value", "users", "email"].map(Some), "{json}");
        }
        let accepted = refusal(client::Error::Unknown, reason::ACCEPTED[0].to_owned());
        assert_eq!(accepted.reason(), Some(Reason::Accepted { copies: 1 }));
        assert_eq!(effects.error(accepted).reason(), None, "the rest of the batch was not accepted");
    }

    #[test]
    fn a_plain_read_of_a_collection_gets_the_hint_to_print_it() {
        let error = refusal(client::Error::Invalid, reason::HOLDS_COLLECTION.to_owned());
        assert!(Failure::from_client("cannot read /a", &error).hint.contains("kv get KEY --elements"));
    }

    #[test]
    fn a_reservation_gets_the_hint_to_show_its_job() {
        let message = reason::fill(reason::RESERVED, &[&7, &"paused", &"resume it"]);
        for kind in [client::Error::Conflict, client::Error::TimedOut, client::Error::Invalid] {
            assert_eq!(Failure::from_client("no", &refusal(kind, message.clone())).hint, "nomad job show 7");
        }
    }

    #[test]
    fn only_a_full_class_gets_the_hint_to_raise_its_limit() {
        let hint = |message: &str| hint_for(&refusal(client::Error::Full, message.to_owned())).unwrap();
        assert!(hint(reason::MEMORY_FULL).contains("raise max"));
        assert!(hint("no space is left in /srv/classic").contains("free disk space"));
    }
}
