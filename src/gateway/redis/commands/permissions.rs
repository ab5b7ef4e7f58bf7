//! Authorization and key validation for Redis commands.
//!
//! These checks let the gateway reject a command before it starts, with the error text of Redis. The node
//! authorizes every read and write again ([`Caller::client`]). Only one distinction depends on this module
//! alone: a command that returns no data may read a key that its user is only allowed to write
//! ([`read_purpose`]).

use bytes::Bytes;
use nodenomad_gateway::{Caller, ReadPurpose, RequiredPermission};
use nodenomad_model::data::key::{Database, Key};
use nodenomad_model::metadata::access::Verb;
use nodenomad_resp::reply::Reply;

use crate::collections;
use crate::collections::arguments::{is_keyword, is_zadd_increment};
use crate::collections::store_option;
use crate::command_table::{Command, CommandEntry, KeyAccess};
use crate::commands::unnamed_keys;

pub const RESERVED_KEY: &str = "ERR keys that start with `_/` are reserved in database 0";

/// The stored key of a name. `None` if the name is empty or too long, or is reserved for the cluster metadata.
pub fn storage_key(database: Database, name: &[u8]) -> Option<Key> {
    database.key(name).ok().filter(|key| !key.is_system())
}

/// Whether the command reads its keys for the caller, or only in order to update them.
pub fn read_purpose(entry: &CommandEntry, args: &[Bytes]) -> ReadPurpose {
    if entry.access == KeyAccess::Write && !returns_data(entry, args) {
        ReadPurpose::ForUpdate
    } else {
        ReadPurpose::ForCaller
    }
}

/// Whether the command's keys are valid, and the caller has the permissions that it needs on them.
pub fn is_allowed(caller: &Caller, database: Database, entry: &CommandEntry, args: &[Bytes]) -> bool {
    let (reads, writes) =
        (returns_data(entry, args), matches!(entry.access, KeyAccess::Write | KeyAccess::ReadWrite));
    let writes = writes
        && (!store_option::is_accepted(entry.command)
            || store_option::destination(entry.command, args).is_some());
    let unnamed = unnamed_keys::ranges(entry.command, args, database);
    if !unnamed.iter().all(|(verb, range)| caller.is_allowed_on_range(*verb, range)) {
        return false;
    }
    collections::keys(entry, args).into_iter().all(|name| match storage_key(database, name) {
        Some(key) => {
            let has_permission =
                |verb: Verb| caller.is_allowed(RequiredPermission::Key(verb, key.as_bytes()));
            (!reads || has_permission(Verb::Read)) && (!writes || has_permission(Verb::Write))
        }
        None => accepts_any_name(entry),
    })
}

/// The error for a command that is not allowed. A missing permission is audited.
pub fn rejection(caller: &Caller, database: Database, entry: &CommandEntry, args: &[Bytes]) -> Option<Reply> {
    if is_allowed(caller, database, entry, args) {
        return None;
    }
    let mut names = collections::keys(entry, args).into_iter();
    Some(match names.find(|name| !accepts_any_name(entry) && storage_key(database, name).is_none()) {
        Some(name) => Reply::error(match database.key(name) {
            Ok(_) => RESERVED_KEY.to_owned(),
            Err(error) => format!("ERR {error}"),
        }),
        None => deny(caller, entry.name),
    })
}

/// Records a permission denial in the audit log, and returns its error.
pub fn deny(caller: &Caller, command: &str) -> Reply {
    caller.deny(&format!("run {command} at the Redis gateway"));
    no_permission(caller, command)
}

/// The error for a denial that is already in the audit log.
pub fn no_permission(caller: &Caller, command: &str) -> Reply {
    let user = caller.name().unwrap_or("nobody");
    Reply::error(format!(
        "NOPERM User {user} has no permissions to run the '{command}' command on these keys"
    ))
}

/// Reads and deletes treat a key that cannot exist as absent.
fn accepts_any_name(entry: &CommandEntry) -> bool {
    use Command::*;
    matches!(entry.command, Del | Unlink | Getdel)
        || entry.access == KeyAccess::Read && entry.command != Xread
}

/// Whether the reply contains stored data. Two write commands return data only with an option.
fn returns_data(entry: &CommandEntry, args: &[Bytes]) -> bool {
    match entry.command {
        Command::Set => args[3..].iter().any(|option| is_keyword(option, "GET")),
        Command::Zadd => is_zadd_increment(args),
        _ => matches!(entry.access, KeyAccess::Read | KeyAccess::ReadWrite),
    }
}
