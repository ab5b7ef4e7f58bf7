//! Logging setup: human-readable or JSON lines, always on stderr.
//!
//! Logging is initialized once, before anything logs. This module does not rotate or ship log files. A copy of
//! each line, without the fields that can hold users' data, is kept for `nomad debug bundle`.

use std::io;
use std::time::SystemTime;

use nodenomad_node::features::history_recorder::recent_log;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, fmt};

use crate::output::failure::Failure;
use crate::output::ui::Ui;

/// Maps each module path of the library to its log target, without the prefix `nodenomad_`.
const TARGETS: &[(&str, &str)] = &[
    ("backup", "backup"),
    ("client", "client"),
    ("cmd", "cmd"),
    ("gateway", "gateway"),
    ("gateway::api", "api"),
    ("gateway::http", "http"),
    ("gateway::operator", "operator"),
    ("gateway::redis", "redis"),
    ("gateway::redis::script", "lua"),
    ("net", "net"),
    ("node", "node"),
    ("node::disk", "machine::disk"),
    ("node::raft", "replication::raft"),
    ("node::replica", "replication::replica"),
    ("node::shards", "replication::shards"),
    ("node::store", "store"),
    ("node::wal", "wal"),
    ("outbox", "outbox"),
    ("services", "services"),
    ("tui", "tui"),
];

/// The fields, besides numbers, that hold only IDs, addresses, users, or names that this program defines.
const PLAIN_FIELDS: &str = "shard shards node nodes replica child left right job plan migration setting stage worker \
    from to add remove address version segment user caller operation stages";
/// The crates that know no keys, so that their errors contain none.
const KEYLESS_TARGETS: [&str; 2] = ["nodenomad_wal", "nodenomad_machine"];

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LogFormat {
    #[default]
    Human,
    Json,
}

/// Starts logging at `level`: `error`, `warn`, `info`, `debug`, `trace`, or directives such as
/// `info,nodenomad::net=debug`.
pub fn start(ui: &Ui, format: LogFormat, level: &str) -> Result<(), Failure> {
    let filter = EnvFilter::try_new(directives(level)).map_err(|error| {
        Failure::usage(format!("`{level}` is not a log level"))
            .caused_by(&error)
            .hint("--log-level error, warn, info, debug or trace")
    })?;
    let lines = fmt().with_env_filter(filter).with_writer(io::stderr).with_ansi(ui.is_colored());
    // A second initialization has no effect. Only tests initialize twice.
    let _ = match format {
        LogFormat::Human => lines.finish().with(RedactedCopy).try_init(),
        LogFormat::Json => {
            lines.json().flatten_event(true).with_ansi(false).finish().with(RedactedCopy).try_init()
        }
    };
    Ok(())
}

/// Copies lines to [`recent_log`]. Debug lines and those of other libraries can contain anything, and are omitted.
struct RedactedCopy;

impl<S: Subscriber> Layer<S> for RedactedCopy {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let (level, target) = (*event.metadata().level(), event.metadata().target());
        if level <= Level::INFO && target.starts_with("nodenomad") {
            let text = format!("{} {level} {target}:", humantime::format_rfc3339_millis(SystemTime::now()));
            let mut line =
                RedactedLine { text, is_keyless: KEYLESS_TARGETS.iter().any(|it| target.starts_with(it)) };
            event.record(&mut line);
            recent_log::push(&line.text);
        }
    }
}

struct RedactedLine {
    text: String,
    is_keyless: bool,
}

impl Visit for RedactedLine {
    fn record_bool(&mut self, field: &Field, value: bool) {
        self.text += &format!(" {field}={value}");
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.text += &format!(" {field}={value}");
    }

    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        self.text += &match field.name() {
            "message" => format!(" {}", redact(&format!("{value:?}"))),
            name if (self.is_keyless && name == "error") || PLAIN_FIELDS.split(' ').any(|it| it == name) => {
                format!(" {name}={value:?}")
            }
            name => format!(" {name}={REMOVED}"),
        };
    }
}

/// What replaces text that can contain users' data.
pub const REMOVED: &str = "[removed]";

/// Cuts a sentence off at its first quotation, path or URL, which can be a key or contain a credential.
pub fn redact(sentence: &str) -> String {
    let is_plain = |word: &&str| !word.trim_end_matches("/s").contains(['`', '"', '/', '\\', '\n']);
    let words: Vec<&str> = sentence.split(' ').collect();
    let plain = words.iter().copied().take_while(is_plain).count();
    [&words[..plain], if plain < words.len() { &[REMOVED][..] } else { &[][..] }].concat().join(" ")
}

/// Expands `level` into the directives of the filter. openraft warns about a silent node at every heartbeat, so it
/// logs only errors unless `level` names it.
fn directives(level: &str) -> String {
    let mut given: Vec<&str> = level.split(',').collect();
    // Of two directives for one target the last one applies, so the more specific path must come last.
    given.sort_by_key(|directive| directive.matches("::").count());
    let mut all: Vec<String> = given.into_iter().flat_map(with_crate_targets).collect();
    if !level.contains("openraft") {
        all.push("openraft=error".to_owned());
    }
    all.join(",")
}

/// The target of a log line starts with the name of its crate, such as `nodenomad_wal::committer`. A directive may
/// name the module by its path in the library instead, `nodenomad::node::wal::committer`. This returns the directives
/// that select the same lines.
fn with_crate_targets(directive: &str) -> Vec<String> {
    let Some(directive) = directive.strip_prefix("nodenomad::") else { return vec![directive.to_owned()] };
    let (path, rest) = directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()));
    // A directive matches by prefix: it selects the modules below `path`, and `path` itself inside each module
    // that contains it.
    let below = TARGETS.iter().filter(|(module, _)| module.starts_with(path));
    let mut targets: Vec<String> = below.map(|(_, target)| format!("nodenomad_{target}{rest}")).collect();
    let inside = |(module, target): &(&str, &str)| {
        let inner = path.strip_prefix(module).filter(|inner| inner.starts_with("::"))?;
        Some(format!("nodenomad_{target}{inner}{rest}"))
    };
    targets.extend(TARGETS.iter().filter_map(inside));
    targets
}

/// Starts logging for a client command. Nothing is logged without `-v`.
pub fn start_for_command(ui: &Ui, verbose: u8) -> Result<(), Failure> {
    match verbose {
        0 => Ok(()),
        1 => start(ui, LogFormat::Human, "info,nodenomad=debug"),
        _ => start(ui, LogFormat::Human, "debug,nodenomad=trace"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn openraft_logs_only_errors_unless_named() {
        assert_eq!(directives("info"), "info,openraft=error");
        assert_eq!(directives("info,openraft=debug"), "info,openraft=debug");
    }

    #[test]
    fn the_copy_of_a_line_has_no_text_of_users() {
        tracing::subscriber::with_default(fmt().with_writer(io::sink).finish().with(RedactedCopy), || {
            tracing::warn!(shard = %"s1", ms = 7u64, error = %"secret", key = ?b"secret", "copy test of `a secret` at 1 MiB/s");
            tracing::info!(target: "openraft", "copy test secret");
        });
        let lines = recent_log::lines();
        let copied: Vec<&String> = lines.iter().filter(|line| line.contains("copy test")).collect();
        let expected = ": copy test of [removed] shard=s1 ms=7 error=[removed] key=[removed]";
        assert!(copied.len() == 1 && copied[0].ends_with(expected), "{copied:?}");
        assert_eq!(["at 1 MiB/s", "to s3://a:b@c now"].map(redact), ["at 1 MiB/s", "to [removed]"]);
    }

    /// Whether `level` selects a debug line of this target.
    macro_rules! selects {
        ($level:expr, $target:literal) => {{
            let subscriber = fmt().with_env_filter(directives($level)).finish();
            tracing::subscriber::with_default(subscriber, || tracing::enabled!(target: $target, tracing::Level::DEBUG))
        }};
    }

    #[test]
    fn a_directive_with_a_library_path_selects_the_crates_of_that_module() {
        assert!(selects!("info,nodenomad::net=debug", "nodenomad_net::rpc"));
        assert!(!selects!("info,nodenomad::net=debug", "nodenomad_node::start"));
        assert!(selects!("nodenomad=debug", "nodenomad_wal::committer"));
        assert!(selects!("nodenomad::node", "nodenomad_replication::raft::group"));
        assert!(selects!("nodenomad::node::wal::committer=debug", "nodenomad_wal::committer"));
        assert!(!selects!("nodenomad::node::wal::committer=debug", "nodenomad_wal::recover"));
        assert!(selects!("nodenomad::gateway::redis::script=debug", "nodenomad_redis::script::calls"));
        assert!(selects!("nodenomad::gateway=debug", "nodenomad_lua::engine"));
        assert!(selects!("nodenomad_store=debug", "nodenomad_store::flush"));
        // The more specific directive wins, in either order.
        for level in [
            "nodenomad::node=debug,nodenomad::node::wal=warn",
            "nodenomad::node::wal=warn,nodenomad::node=debug",
        ] {
            assert!(
                selects!(level, "nodenomad_store::flush") && !selects!(level, "nodenomad_wal::committer")
            );
        }
    }
}
