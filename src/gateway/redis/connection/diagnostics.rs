//! `MONITOR`, `SLOWLOG` and `LATENCY`, which cover the commands that this node receives.
//!
//! Commands contain keys and values, so a user needs the `monitor` permission and the permission to read all keys to
//! see those of other users. Credentials are never shown.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_gateway::RequiredPermission;
use nodenomad_model::metadata::access::Verb;
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::reply::Reply;

use crate::command_table::{Command, CommandEntry};
use crate::commands::command_docs::help;
use crate::commands::permissions::deny;
use crate::connection::mail_delivery::may_see_all_commands;
use crate::connection::session::Session;
use crate::connection::slow_log::{SlowCommand, abbreviate};
use crate::connection::subcommands::wrong_subcommand;

/// The number of entries that `SLOWLOG GET` returns by default.
const DEFAULT_ENTRIES: usize = 10;

impl Session {
    pub(crate) fn monitor(&mut self) -> Reply {
        if !may_see_all_commands(&self.caller) {
            return deny(&self.caller, "monitor");
        }
        if self.monitor.is_none() {
            self.monitor = Some(self.gateway.monitors.add(&self.connection));
        }
        Reply::OK
    }

    /// Shows a permitted command to the monitors. As in Redis, administrative commands are left out.
    pub(crate) fn show_to_monitors(&self, entry: &CommandEntry, args: &[Bytes]) {
        if !matches!(entry.command, Command::Config | Command::Latency | Command::Monitor | Command::Slowlog)
        {
            let (now_ms, from) = (self.gateway.host.now_ms(), self.connection.peer.from);
            let origin =
                format!("{}.{:03}000 [{} {from}]", now_ms / 1000, now_ms % 1000, self.database.number());
            self.gateway.monitors.show(origin, &without_credentials(entry.command, args));
        }
    }

    /// Adds a command to the slow log if it took long enough. `args` are the first of its `count` arguments.
    pub(crate) fn log_if_slow(&self, command: Command, args: &[Bytes], count: usize, took: Duration) {
        if self.gateway.slow_log.is_slow(took) {
            self.gateway.slow_log.add(SlowCommand {
                at_ms: self.gateway.host.now_ms(),
                took,
                args: abbreviate(&without_credentials(command, args), count),
                from: self.connection.peer.from,
                client_name: self.name.clone(),
                user: self.caller.name().map(str::to_owned),
            });
        }
    }

    /// `SLOWLOG GET [count]`, `LEN`, `RESET`.
    pub(crate) fn slowlog(&self, args: &[Bytes]) -> Reply {
        let (log, sees_all) = (&self.gateway.slow_log, may_see_all_commands(&self.caller));
        let is_own = |command: &SlowCommand| command.user.as_deref() == self.caller.name();
        let is_visible = |command: &SlowCommand| sees_all || is_own(command);
        match (args[1].to_ascii_uppercase().as_slice(), &args[2..]) {
            (b"GET", []) => Reply::Array(log.newest(DEFAULT_ENTRIES, is_visible)),
            (b"GET", [count]) => match parse_integer(count) {
                Some(count @ -1..) => {
                    Reply::Array(log.newest(count.try_into().unwrap_or(usize::MAX), is_visible))
                }
                _ => Reply::error("ERR count should be greater than or equal to -1"),
            },
            (b"LEN", []) => Reply::Integer(log.count(is_visible) as i64),
            (b"RESET", []) => {
                let resets_all = self.caller.is_allowed(RequiredPermission::Cluster(Verb::Operate));
                log.remove(|command| resets_all || is_own(command));
                Reply::OK
            }
            (b"HELP", []) => help("slowlog"),
            _ => wrong_subcommand("slowlog", &["get", "help", "len", "reset"], &args[1]),
        }
    }

    /// `LATENCY HISTOGRAM`, and the subcommands of the latency monitor. That monitor samples events of the Redis event
    /// loop, so it is always off here.
    pub(crate) fn latency(&self, args: &[Bytes]) -> Reply {
        match (args[1].to_ascii_uppercase().as_slice(), &args[2..]) {
            (b"HISTOGRAM", commands) => self.gateway.command_stats.histograms(commands),
            (b"LATEST", []) | (b"HISTORY", [_]) => Reply::Array(Vec::new()),
            (b"RESET", _) => Reply::Integer(0),
            (b"HELP", []) => help("latency"),
            _ => wrong_subcommand("latency", &["help", "history", "latest"], &args[1]),
        }
    }
}

/// Hides every argument that is, or by mistake may be, a password or token.
fn without_credentials(command: Command, args: &[Bytes]) -> Cow<'_, [Bytes]> {
    let shown = match command {
        Command::Auth => 1,
        Command::Hello if args.get(1).is_some_and(|version| version.len() == 1) => 2,
        Command::Hello => 1,
        // Setup scripts send `CONFIG SET requirepass`.
        Command::Config => 3,
        _ => return Cow::Borrowed(args),
    };
    let hidden = std::iter::repeat(Bytes::from_static(b"(redacted)"));
    args.iter().take(shown).cloned().chain(hidden).take(args.len()).collect()
}
