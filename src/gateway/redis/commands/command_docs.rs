//! Command introspection: `COMMAND`, which clients and `redis-cli` query, and the `HELP` of commands that
//! have subcommands.
//!
//! The syntax and summary of each command come from `commands.txt`. This module executes none of the commands
//! that it describes.

use std::sync::LazyLock;

use bytes::Bytes;
use nodenomad_gateway::CommandKind;
use nodenomad_model::requests::glob;
use nodenomad_resp::reply::Reply;

use crate::collections;
use crate::collections::arguments::{is_keyword, script_keys};
use crate::command_table::{Command, CommandEntry, KeyAccess, KeyPositions};
use crate::commands::catalog::{all, find};
use crate::commands::syntax::{Argument, arity, parse};
use crate::error_replies::SYNTAX;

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
            | Cluster
            | CommandInfo
            | Config
            | Function
            | Latency
            | Memory
            | Object
            | Pubsub
            | Script
            | Sentinel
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
        (Some(b"LIST"), options) => list(options),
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

/// `COMMAND LIST [FILTERBY MODULE name|ACLCAT category|PATTERN pattern]`. It lists subcommands too, as `client|list`.
fn list(options: &[Bytes]) -> Reply {
    let (filter, wanted) = match options {
        [] => (b"pattern".to_vec(), b"*".to_vec()),
        [option, filter, wanted] if is_keyword(option, "FILTERBY") => {
            (filter.to_ascii_lowercase(), wanted.to_ascii_lowercase())
        }
        _ => return Reply::error(SYNTAX),
    };
    let mut names: Vec<(String, &CommandEntry)> =
        DOCS.iter().filter_map(|doc| Some((doc.name.replace(' ', "|"), doc.entry()?))).collect();
    match filter.as_slice() {
        b"pattern" => names.retain(|(name, _)| glob::matches(&wanted, name.as_bytes())),
        b"aclcat" => names.retain(|(_, entry)| categories(entry).iter().any(|it| it.as_bytes() == wanted)),
        b"module" => names.clear(),
        _ => return Reply::error(SYNTAX),
    }
    Reply::Array(names.into_iter().map(|(name, _)| Reply::bulk(name)).collect())
}

/// The ACL categories that follow from a command's group and from how it accesses keys.
fn categories(entry: &CommandEntry) -> Vec<&'static str> {
    let group = DOCS.iter().find(|doc| doc.name == entry.name).and_then(|doc| match doc.group {
        "generic" => Some("keyspace"),
        "sorted_set" => Some("sortedset"),
        "transactions" => Some("transaction"),
        "server" | "cluster" => None,
        group => Some(group),
    });
    let access = match (entry.command, entry.access) {
        (Command::Flushall | Command::Flushdb, _) | (_, KeyAccess::Write | KeyAccess::ReadWrite) => {
            Some("write")
        }
        (Command::Watch, _) => None,
        (Command::Dbsize | Command::Keys | Command::Randomkey | Command::Scan, _) | (_, KeyAccess::Read) => {
            Some("read")
        }
        (_, KeyAccess::None) => None,
    };
    let blocking = (entry.kind() == CommandKind::Blocking).then_some("blocking");
    [group, access, blocking].into_iter().flatten().collect()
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

/// The `COMMAND INFO` entry of a command. Cluster clients use it to find the keys that determine a command's slot.
fn command_info(entry: &CommandEntry) -> Reply {
    // A shard channel has a slot like a key.
    let keys = match entry.command {
        Command::Spublish => KeyPositions(1, 1, 1),
        Command::Ssubscribe | Command::Sunsubscribe => KeyPositions(1, -1, 1),
        _ => entry.keys,
    };
    let subcommands = subcommands(entry.name).map(|part| subcommand_info(entry, part));
    info_reply(entry, entry.name, entry.arity.into(), keys, subcommands.collect())
}

fn subcommand_info(entry: &CommandEntry, part: &CommandDoc) -> Reply {
    let (min, may_be_more) = arity(&part.arguments);
    let arg_count = (min as i64 + 2) * if may_be_more { -1 } else { 1 };
    // In all commands on keys that have subcommands, the key follows the subcommand.
    let keys = if entry.access == KeyAccess::None { entry.keys } else { KeyPositions(2, 2, 1) };
    info_reply(entry, &part.name.replace(' ', "|"), arg_count, keys, Vec::new())
}

fn info_reply(
    entry: &CommandEntry,
    name: &str,
    arg_count: i64,
    keys: KeyPositions,
    subcommands: Vec<Reply>,
) -> Reply {
    let flag = match entry.access {
        KeyAccess::None if entry.kind() == CommandKind::Message => "pubsub",
        KeyAccess::None => "fast",
        KeyAccess::Read => "readonly",
        KeyAccess::Write | KeyAccess::ReadWrite => "write",
    };
    let mut flags = vec![Reply::Status(flag)];
    if has_movable_keys(entry.command) {
        flags.push(Reply::Status("movablekeys"));
    }
    let KeyPositions(first, last, step) = keys;
    Reply::Array(vec![
        Reply::bulk(name),
        Reply::Integer(arg_count),
        Reply::Array(flags),
        Reply::Integer(first.into()),
        Reply::Integer(last.into()),
        Reply::Integer(step.into()),
        Reply::Set(categories(entry).into_iter().map(|it| Reply::Line(format!("@{it}"))).collect()),
        // Tips and key specifications. Clients fall back on the key positions.
        Reply::Set(Vec::new()),
        Reply::Set(Vec::new()),
        Reply::Array(subcommands),
    ])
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
    /// The table entry of the command, or of the command that has this subcommand.
    fn entry(&self) -> Option<&'static CommandEntry> {
        find(self.name.split(' ').next()?.as_bytes())
    }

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

    #[test]
    fn documented_syntax_matches_each_arity() {
        for entry in all() {
            let manual = DOCS.iter().find(|manual| manual.name == entry.name);
            let manual = manual.unwrap_or_else(|| panic!("`{}` is missing in commands.txt", entry.name));
            if subcommands(entry.name).next().is_some() {
                continue;
            }
            let (min, may_be_more) = arity(&manual.arguments);
            assert_eq!(entry.arity.unsigned_abs() as usize, min + 1, "{}", entry.name);
            // Some commands accept and ignore extra arguments.
            assert!(entry.arity < 0 || !may_be_more, "{}", entry.name);
        }
    }

    fn run(line: &str) -> String {
        let args: Vec<Bytes> = line.split(' ').map(|arg| Bytes::from(arg.to_owned())).collect();
        format!("{:?}", describe(&args))
    }

    #[test]
    fn the_list_of_commands_can_be_filtered() {
        let listed = |filter: &str| run(&format!("COMMAND LIST FILTERBY {filter}"));
        assert_eq!(listed("PATTERN LLE?"), r#"Array([Bulk(b"llen")])"#);
        assert_eq!(listed("pattern client|setn*"), r#"Array([Bulk(b"client|setname")])"#);
        assert_eq!([listed("MODULE json"), listed("ACLCAT nothing")], ["Array([])", "Array([])"]);
        let sorted_sets = listed("ACLCAT sortedset");
        assert!(sorted_sets.contains("zadd") && !sorted_sets.contains("sadd"), "{sorted_sets}");
        assert!([listed("COLOR red"), listed("PATTERN")].iter().all(|reply| reply.contains(SYNTAX)));
        assert_eq!(run("COMMAND LIST"), listed("PATTERN *"));
    }

    #[test]
    fn cluster_clients_can_find_channels_and_the_keys_of_subcommands() {
        for (command, expected) in [
            ("publish", r#"[Status("pubsub")]), Integer(0), Integer(0), Integer(0)"#),
            ("ssubscribe", r#"[Status("pubsub")]), Integer(1), Integer(-1), Integer(1)"#),
            ("xgroup", r#"b"xgroup|destroy"), Integer(4), Array([Status("write")]), Integer(2), Integer(2)"#),
            (
                "xinfo",
                r#"b"xinfo|stream"), Integer(-3), Array([Status("readonly")]), Integer(2), Integer(2)"#,
            ),
        ] {
            let info = run(&format!("COMMAND INFO {command}"));
            assert!(info.contains(expected), "{info}");
        }
    }

    #[test]
    fn getkeys_returns_keys_or_an_error() {
        assert!(run("COMMAND GETKEYS MSET a 1 b 2").contains(r#"[Bulk(b"a"), Bulk(b"b")]"#));
        assert!(run("COMMAND GETKEYS EVAL return 2 a b c").contains(r#"[Bulk(b"a"), Bulk(b"b")]"#));
        assert!(run("COMMAND GETKEYS ZUNION 2 a b WITHSCORES").contains(r#"[Bulk(b"a"), Bulk(b"b")]"#));
        assert!(run("COMMAND GETKEYS PING").contains("no key arguments"));
        assert!(run("COMMAND GETKEYS GET").contains("Invalid number"));
        assert!(run("COMMAND GETKEYS NOPE x").contains("Invalid command"));
    }
}
