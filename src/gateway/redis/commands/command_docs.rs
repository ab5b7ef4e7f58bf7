//! Command introspection: `COMMAND`, which clients and `redis-cli` query, and the `HELP` of commands that
//! have subcommands.
//!
//! The syntax and summary of each command come from `commands.txt`. This module executes none of the commands
//! that it describes.

use std::sync::LazyLock;

use bytes::Bytes;

use crate::collections;
use crate::collections::arguments::{is_keyword, script_keys};
use crate::command_table::{Command, CommandEntry, KeyAccess, KeyPositions};
use crate::commands::catalog::{all, find};
use crate::commands::syntax::{Argument, parse};
use crate::reply::Reply;
use nodenomad_gateway::CommandKind;

/// A line of `commands.txt`.
struct CommandDoc {
    /// For a subcommand, both words: `client list`.
    name: &'static str,
    group: &'static str,
    since: &'static str,
    syntax: &'static str,
    arguments: Vec<Argument>,
    summary: &'static str,
}

static DOCS: LazyLock<Vec<CommandDoc>> = LazyLock::new(|| {
    let (mut group, mut all) = ("", Vec::new());
    let lines = include_str!("commands.txt").lines();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with("//")) {
        if let Some(name) = line.strip_prefix('@') {
            group = name;
            continue;
        }
        let mut parts = line.splitn(4, " |").map(str::trim);
        let mut next = || parts.next().expect("each line of commands.txt has four fields");
        let (name, since, syntax, summary) = (next(), next(), next(), next());
        all.push(CommandDoc { name, group, since, syntax, arguments: parse(syntax), summary });
    }
    all
});

/// The maximum number of names in one `COMMAND INFO` or `COMMAND DOCS`. Each can have a reply of several KiB.
const NAMES_MAX: usize = 1000;

/// The name of a command, with its subcommand if it has a known one: `client list`.
pub fn full_name(entry: &'static CommandEntry, args: &[Bytes]) -> &'static str {
    use Command::*;
    let has_subcommands = matches!(
        entry.command,
        Client
            | CommandInfo
            | Config
            | Function
            | Latency
            | Memory
            | Object
            | Pubsub
            | Script
            | Slowlog
            | Xgroup
            | Xinfo
    );
    let named = |arg: &Bytes| {
        subcommands(entry.name).find(|part| is_keyword(arg, &part.name[entry.name.len() + 1..]))
    };
    args.get(1).filter(|_| has_subcommands).and_then(named).map_or(entry.name, |part| part.name)
}

/// Executes `COMMAND`.
pub fn describe(args: &[Bytes]) -> Reply {
    let subcommand = args.get(1).map(|arg| arg.to_ascii_uppercase());
    let named = args.get(2..).unwrap_or_default();
    match (subcommand.as_deref(), named) {
        (None, _) => Reply::Array(all().map(command_info).collect()),
        (Some(b"INFO" | b"DOCS"), _) if named.len() > NAMES_MAX => {
            Reply::error(format!("ERR at most {NAMES_MAX} commands can be described at once"))
        }
        (Some(b"COUNT"), []) => Reply::Integer(all().count() as i64),
        (Some(b"LIST"), []) => Reply::Array(all().map(|entry| Reply::bulk(entry.name)).collect()),
        (Some(b"INFO"), []) => Reply::Array(all().map(command_info).collect()),
        (Some(b"INFO"), named) => {
            let found = named.iter().map(|name| find(name));
            Reply::Array(found.map(|entry| entry.map_or(Reply::NilArray, command_info)).collect())
        }
        (Some(b"DOCS"), []) => Reply::Map(all().filter_map(docs_entry).collect()),
        (Some(b"DOCS"), named) => {
            Reply::Map(named.iter().filter_map(|name| find(name)).filter_map(docs_entry).collect())
        }
        (Some(b"GETKEYS"), [_, ..]) => get_keys(named),
        (Some(b"HELP"), []) => help("command"),
        (Some(_), _) => Reply::unknown_subcommand("COMMAND", &args[1]),
    }
}

/// The `HELP` reply of a command that has subcommands.
pub fn help(command: &str) -> Reply {
    let title = format!("{} <subcommand> [<arg> ...]. Subcommands are:", command.to_uppercase());
    let lines = subcommands(command).flat_map(|part| {
        let name = part.name[command.len() + 1..].to_uppercase();
        [format!("{name} {}", part.syntax).trim_end().to_owned(), format!("    {}.", part.summary)]
    });
    Reply::Array([title].into_iter().chain(lines).map(Reply::bulk).collect())
}

fn subcommands(command: &str) -> impl Iterator<Item = &'static CommandDoc> {
    DOCS.iter().filter(move |part| part.name.split_once(' ').is_some_and(|(name, _)| name == command))
}

/// `COMMAND GETKEYS`: the arguments of the given command that are keys.
fn get_keys(args: &[Bytes]) -> Reply {
    let Some(entry) = find(&args[0]) else { return Reply::error("ERR Invalid command specified") };
    if !entry.accepts_arity(args.len()) {
        return Reply::error("ERR Invalid number of arguments specified for command");
    }
    let keys = match entry.kind() {
        CommandKind::Script => script_keys(args),
        _ => collections::keys(entry, args),
    };
    match keys.is_empty() && entry.kind() != CommandKind::Script {
        true => Reply::error("ERR The command has no key arguments"),
        false => Reply::bulks(keys.into_iter().cloned()),
    }
}

fn command_info(entry: &CommandEntry) -> Reply {
    let flag = match entry.access {
        KeyAccess::None => "fast",
        KeyAccess::Read => "readonly",
        KeyAccess::Write | KeyAccess::ReadWrite => "write",
    };
    let KeyPositions(first, last, step) = entry.keys;
    let numbers = [first, last, step].map(|number| Reply::Integer(number.into()));
    let head = [Reply::bulk(entry.name), Reply::Integer(entry.arity.into())];
    let mut flags = vec![Reply::Status(flag)];
    if has_movable_keys(entry.command) {
        flags.push(Reply::Status("movablekeys"));
    }
    // ACL categories, tips, key specifications and subcommands. Clients fall back on the key positions.
    let details =
        [Reply::Set(Vec::new()), Reply::Set(Vec::new()), Reply::Set(Vec::new()), Reply::Array(Vec::new())];
    Reply::Array(head.into_iter().chain([Reply::Array(flags)]).chain(numbers).chain(details).collect())
}

/// Whether the positions of the keys depend on the arguments, so that clients must ask `COMMAND GETKEYS`.
fn has_movable_keys(command: Command) -> bool {
    use Command::*;
    matches!(
        command,
        Blmpop
            | Bzmpop
            | Eval
            | EvalRo
            | Evalsha
            | EvalshaRo
            | Fcall
            | FcallRo
            | Georadius
            | Georadiusbymember
            | Lmpop
            | Sintercard
            | Sort
            | Xread
            | Xreadgroup
            | Zdiff
            | Zdiffstore
            | Zinter
            | Zintercard
            | Zinterstore
            | Zmpop
            | Zunion
            | Zunionstore
    )
}

/// The `COMMAND DOCS` entry of a command.
fn docs_entry(entry: &CommandEntry) -> Option<(Reply, Reply)> {
    let found = DOCS.iter().find(|manual| manual.name == entry.name)?;
    let mut fields = found.fields();
    let subcommand_docs: Vec<_> = subcommands(entry.name)
        .map(|part| (Reply::bulk(part.name.replace(' ', "|")), Reply::fields(part.fields())))
        .collect();
    if !subcommand_docs.is_empty() {
        fields.push(("subcommands", Reply::Map(subcommand_docs)));
    }
    Some((Reply::bulk(entry.name), Reply::fields(fields)))
}

impl CommandDoc {
    fn fields(&self) -> Vec<(&'static str, Reply)> {
        vec![
            ("summary", Reply::bulk(self.summary)),
            ("since", Reply::bulk(self.since)),
            ("group", Reply::bulk(self.group)),
            ("arguments", Reply::Array(self.arguments.iter().map(Argument::to_reply).collect())),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::syntax;

    #[test]
    fn documented_syntax_matches_each_arity() {
        for entry in all() {
            let manual = DOCS.iter().find(|manual| manual.name == entry.name);
            let manual = manual.unwrap_or_else(|| panic!("`{}` is missing in commands.txt", entry.name));
            if subcommands(entry.name).next().is_some() || entry.name == "cluster" {
                continue;
            }
            let (min, may_be_more) = syntax::arity(&manual.arguments);
            assert_eq!(entry.arity.unsigned_abs() as usize, min + 1, "{}", entry.name);
            // Some commands accept and ignore extra arguments.
            assert!(entry.arity < 0 || !may_be_more, "{}", entry.name);
        }
    }

    #[test]
    fn getkeys_returns_keys_or_an_error() {
        let run = |line: &str| {
            let args: Vec<Bytes> = line.split(' ').map(|arg| Bytes::from(arg.to_owned())).collect();
            format!("{:?}", describe(&args))
        };
        assert!(run("COMMAND GETKEYS MSET a 1 b 2").contains(r#"[Bulk(b"a"), Bulk(b"b")]"#));
        assert!(run("COMMAND GETKEYS EVAL return 2 a b c").contains(r#"[Bulk(b"a"), Bulk(b"b")]"#));
        assert!(run("COMMAND GETKEYS ZUNION 2 a b WITHSCORES").contains(r#"[Bulk(b"a"), Bulk(b"b")]"#));
        assert!(run("COMMAND GETKEYS PING").contains("no key arguments"));
        assert!(run("COMMAND GETKEYS GET").contains("Invalid number"));
        assert!(run("COMMAND GETKEYS NOPE x").contains("Invalid command"));
    }
}
