//! `COMMAND`: what commands there are, as clients and `redis-cli` ask for them, and the `HELP` of those that have
//! parts.
//!
//! What each takes and does is in `commands.txt`. Does not: carry any out.

use std::sync::LazyLock;

use bytes::Bytes;

use super::arguments::is;
use super::catalog::{all, find};
use super::collections;
use super::number::integer;
use super::reply::Reply;
use super::syntax::{Argument, parse};
use super::table::{Command, Does, Entry, Keys};
use nodenomad_gateway::CommandKind;

/// A line of `commands.txt`.
struct Manual {
    /// Of a part of a command, such as `client list`, both words.
    name: &'static str,
    group: &'static str,
    since: &'static str,
    syntax: &'static str,
    arguments: Vec<Argument>,
    summary: &'static str,
}

static MANUAL: LazyLock<Vec<Manual>> = LazyLock::new(|| {
    let (mut group, mut all) = ("", Vec::new());
    let lines = include_str!("commands.txt").lines();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with("//")) {
        if let Some(name) = line.strip_prefix('@') {
            group = name;
            continue;
        }
        let mut parts = line.splitn(4, " |").map(str::trim);
        let mut next = || parts.next().expect("a line has four parts");
        let (name, since, syntax, summary) = (next(), next(), next(), next());
        all.push(Manual { name, group, since, syntax, arguments: parse(syntax), summary });
    }
    all
});

/// Names in one `COMMAND INFO` or `COMMAND DOCS`. Each can have a reply of several KiB.
const NAMED_MAX: usize = 1000;

/// The name of a command, with its subcommand if it has a known one: `client list`.
pub fn full_name(entry: &'static Entry, words: &[Bytes]) -> &'static str {
    use Command::*;
    let has_parts = matches!(entry.command, Client | CommandInfo | Config | Object | Pubsub | Script | Xinfo);
    let named = |word: &Bytes| parts(entry.name).find(|part| is(word, &part.name[entry.name.len() + 1..]));
    words.get(1).filter(|_| has_parts).and_then(named).map_or(entry.name, |part| part.name)
}

/// Answers `COMMAND`.
pub fn describe(words: &[Bytes]) -> Reply {
    let subject = words.get(1).map(|word| word.to_ascii_uppercase());
    let named = words.get(2..).unwrap_or_default();
    match (subject.as_deref(), named) {
        (None, _) => Reply::Array(all().map(described).collect()),
        (Some(b"INFO" | b"DOCS"), _) if named.len() > NAMED_MAX => {
            Reply::error(format!("ERR at most {NAMED_MAX} commands can be described at once"))
        }
        (Some(b"COUNT"), []) => Reply::Integer(all().count() as i64),
        (Some(b"LIST"), []) => Reply::Array(all().map(|entry| Reply::bulk(entry.name)).collect()),
        (Some(b"INFO"), []) => Reply::Array(all().map(described).collect()),
        (Some(b"INFO"), named) => {
            let found = named.iter().map(|name| find(name));
            Reply::Array(found.map(|entry| entry.map_or(Reply::NilArray, described)).collect())
        }
        (Some(b"DOCS"), []) => Reply::Map(all().filter_map(manual).collect()),
        (Some(b"DOCS"), named) => {
            Reply::Map(named.iter().filter_map(|name| find(name)).filter_map(manual).collect())
        }
        (Some(b"GETKEYS"), [_, ..]) => keys_of(named),
        (Some(b"HELP"), []) => help("command"),
        (Some(_), _) => Reply::unknown_part("COMMAND", &words[1]),
    }
}

/// The `HELP` of a command that has parts.
pub fn help(command: &str) -> Reply {
    let title = format!("{} <subcommand> [<arg> ...]. Subcommands are:", command.to_uppercase());
    let lines = parts(command).flat_map(|part| {
        let name = part.name[command.len() + 1..].to_uppercase();
        [format!("{name} {}", part.syntax).trim_end().to_owned(), format!("    {}.", part.summary)]
    });
    Reply::Array([title].into_iter().chain(lines).map(Reply::bulk).collect())
}

fn parts(command: &str) -> impl Iterator<Item = &'static Manual> {
    MANUAL.iter().filter(move |part| part.name.split_once(' ').is_some_and(|(name, _)| name == command))
}

/// Which of these words are keys.
fn keys_of(words: &[Bytes]) -> Reply {
    let Some(entry) = find(&words[0]) else { return Reply::error("ERR Invalid command specified") };
    if !entry.takes(words.len()) {
        return Reply::error("ERR Invalid number of arguments specified for command");
    }
    let keys = match entry.kind() {
        // What follows the script and the number of keys.
        CommandKind::Script => {
            let count = integer(&words[2]).and_then(|count| usize::try_from(count).ok()).unwrap_or(0);
            words.iter().skip(3).take(count).collect()
        }
        _ => collections::keys(entry, words),
    };
    let keys: Vec<Reply> = keys.into_iter().cloned().map(Reply::Bulk).collect();
    match keys.is_empty() && entry.kind() != CommandKind::Script {
        true => Reply::error("ERR The command has no key arguments"),
        false => Reply::Array(keys),
    }
}

fn described(entry: &Entry) -> Reply {
    let flag = match entry.does {
        Does::Nothing => "fast",
        Does::Reads => "readonly",
        Does::Writes | Does::Both => "write",
    };
    let Keys(first, last, step) = entry.keys;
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
            | Lmpop
            | Sintercard
            | Xread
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

/// What `COMMAND DOCS` tells of a command.
fn manual(entry: &Entry) -> Option<(Reply, Reply)> {
    let found = MANUAL.iter().find(|manual| manual.name == entry.name)?;
    let mut fields = found.fields();
    let parts: Vec<_> = parts(entry.name)
        .map(|part| (Reply::bulk(part.name.replace(' ', "|")), Reply::Map(part.fields())))
        .collect();
    if !parts.is_empty() {
        fields.push((Reply::bulk("subcommands"), Reply::Map(parts)));
    }
    Some((Reply::bulk(entry.name), Reply::Map(fields)))
}

impl Manual {
    fn fields(&self) -> Vec<(Reply, Reply)> {
        let text = |name: &str, value: &str| (Reply::bulk(name), Reply::bulk(value));
        let arguments = self.arguments.iter().map(Argument::described).collect();
        vec![
            text("summary", self.summary),
            text("since", self.since),
            text("group", self.group),
            (Reply::bulk("arguments"), Reply::Array(arguments)),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::super::syntax;
    use super::*;

    #[test]
    fn the_manual_says_of_each_command_what_it_takes() {
        for entry in all() {
            let manual = MANUAL.iter().find(|manual| manual.name == entry.name);
            let manual = manual.unwrap_or_else(|| panic!("`{}` is missing in commands.txt", entry.name));
            if parts(entry.name).next().is_some() || entry.name == "cluster" {
                continue;
            }
            let (least, may_be_more) = syntax::words(&manual.arguments);
            assert_eq!(entry.arity.unsigned_abs() as usize, least + 1, "{}", entry.name);
            // Of some what follows is let pass.
            assert!(entry.arity < 0 || !may_be_more, "{}", entry.name);
        }
    }

    #[test]
    fn keys_are_told_and_what_has_none() {
        let ask = |line: &str| {
            let words: Vec<Bytes> = line.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
            format!("{:?}", describe(&words))
        };
        assert!(ask("COMMAND GETKEYS MSET a 1 b 2").contains(r#"[Bulk(b"a"), Bulk(b"b")]"#));
        assert!(ask("COMMAND GETKEYS EVAL return 2 a b c").contains(r#"[Bulk(b"a"), Bulk(b"b")]"#));
        assert!(ask("COMMAND GETKEYS ZUNION 2 a b WITHSCORES").contains(r#"[Bulk(b"a"), Bulk(b"b")]"#));
        assert!(ask("COMMAND GETKEYS PING").contains("no key arguments"));
        assert!(ask("COMMAND GETKEYS GET").contains("Invalid number"));
        assert!(ask("COMMAND GETKEYS NOPE x").contains("Invalid command"));
    }
}
