//! Logging setup: human-readable or JSON lines, always on stderr.
//!
//! Logging is initialized once, before anything logs. This module does not rotate or ship log files.

use std::io;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt;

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
        LogFormat::Human => lines.try_init(),
        LogFormat::Json => lines.json().flatten_event(true).with_ansi(false).try_init(),
    };
    Ok(())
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
