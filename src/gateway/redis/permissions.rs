//! Which keys a command may name, and which permissions it needs on them.
//!
//! These checks let the gateway refuse a command before it starts, in the words of Redis. The node authorizes every
//! read and write again ([`Caller::client`]). Only one distinction rests on this module: a command that does not return
//! data may read a key that its user can only write ([`reads`]).

use bytes::Bytes;

use super::arguments::is;
use super::collections;
use super::reply::Reply;
use super::table::{Command, Does, Entry};
use nodenomad_gateway::{Caller, Need, Reads};
use nodenomad_model::access::Verb;
use nodenomad_model::key::{Database, Key};

/// The stored key of a name. `None` if the name is empty or too long, or is reserved for the cluster metadata.
pub fn storable(database: Database, name: &[u8]) -> Option<Key> {
    database.key(name).ok().filter(|key| !key.is_system())
}

/// Why the command reads its keys.
pub fn reads(entry: &Entry, words: &[Bytes]) -> Reads {
    if entry.does == Does::Writes && !returns_data(entry, words) {
        Reads::ForUpdate
    } else {
        Reads::ForCaller
    }
}

/// Whether the command's keys are valid, and the caller has the permissions that it needs on them.
pub fn is_allowed(caller: &Caller, database: Database, entry: &Entry, words: &[Bytes]) -> bool {
    let (reads, writes) = (returns_data(entry, words), matches!(entry.does, Does::Writes | Does::Both));
    collections::keys(entry, words).into_iter().all(|name| match storable(database, name) {
        Some(key) => {
            let may = |verb: Verb| caller.may(Need::Key(verb, key.as_bytes()));
            (!reads || may(Verb::Read)) && (!writes || may(Verb::Write))
        }
        None => accepts_any_name(entry),
    })
}

/// The error for a command that is not allowed. A missing permission is audited.
pub fn refusal(caller: &Caller, database: Database, entry: &Entry, words: &[Bytes]) -> Option<Reply> {
    if is_allowed(caller, database, entry, words) {
        return None;
    }
    let mut names = collections::keys(entry, words).into_iter();
    Some(match names.find(|name| !accepts_any_name(entry) && storable(database, name).is_none()) {
        Some(name) => Reply::error(match database.key(name) {
            Ok(_) => "ERR keys that start with `_/` are reserved in database 0".to_owned(),
            Err(error) => format!("ERR {error}"),
        }),
        None => deny(caller, entry.name),
    })
}

/// Audits the refusal of a command, and returns its error.
pub fn deny(caller: &Caller, command: &str) -> Reply {
    caller.deny(&format!("run {command} at the Redis gateway"));
    no_permission(caller, command)
}

/// The error for a refusal that is already audited.
pub fn no_permission(caller: &Caller, command: &str) -> Reply {
    let user = caller.name().unwrap_or("nobody");
    Reply::error(format!(
        "NOPERM User {user} has no permissions to run the '{command}' command on these keys"
    ))
}

/// Reads and deletes treat a key that cannot exist as absent.
fn accepts_any_name(entry: &Entry) -> bool {
    use Command::*;
    matches!(entry.command, Del | Unlink | Getdel) || entry.does == Does::Reads && entry.command != Xread
}

/// Whether the reply contains stored data. Two write commands return data only with an option.
fn returns_data(entry: &Entry, words: &[Bytes]) -> bool {
    match entry.command {
        Command::Set => words[3..].iter().any(|option| is(option, "GET")),
        // The options end at the first score.
        Command::Zadd => words[2..]
            .iter()
            .take_while(|word| ["NX", "XX", "GT", "LT", "CH", "INCR"].iter().any(|option| is(word, option)))
            .any(|option| is(option, "INCR")),
        _ => matches!(entry.does, Does::Reads | Does::Both),
    }
}
