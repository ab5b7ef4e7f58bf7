//! Decides from the data classes of a command's keys where the command runs.
//!
//! Neither the memory tier nor an outbox can take part in a transaction, so this decision precedes the batching of a
//! pipeline. Safety does not depend on it: a shard refuses what its tier or its fence does not allow.

use bytes::Bytes;
use nodenomad_model::data::key::Database;
use nodenomad_model::metadata::class::{Classes, Storage, Writes};
use nodenomad_model::shard::tier;
use nodenomad_resp::reply::Reply;

use crate::collections;
use crate::command_table::{Command, CommandEntry};
use crate::commands::available;
use crate::commands::permissions::storage_key;
use crate::values;

/// Where a command runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Route {
    #[default]
    Ordinary,
    Memory,
    Outbox,
    /// The keys have different routes, so the command runs once for each key.
    KeyByKey,
}

/// Returns the route of a command of valid arity, or the error if its keys do not support it.
pub fn route(
    classes: &Classes,
    database: Database,
    entry: &CommandEntry,
    args: &[Bytes],
    is_in_multi: bool,
) -> Result<Route, Reply> {
    use Command::*;
    if classes.is_empty() || database != Database::default() {
        return Ok(Route::Ordinary);
    }
    let mut common = None;
    for name in collections::keys(entry, args) {
        let owner = storage_key(database, name).and_then(|key| classes.find(&key));
        let own = match owner {
            Some(owner) if owner.class.storage == Storage::Memory => {
                if is_in_multi
                    || !(works_in_memory(entry.command) || values::fits_one_string(entry.command, args))
                {
                    let name = if is_in_multi { "multi" } else { entry.name };
                    let what = format!("{} commands", name.to_uppercase());
                    return Err(Reply::error(format!("ERR {}", tier::unsupported(&what, &owner.prefix))));
                }
                Route::Memory
            }
            Some(owner) if owner.class.writes == Writes::Available && !is_in_multi => Route::Outbox,
            _ => Route::Ordinary,
        };
        // Reads of an available prefix are ordinary.
        let own = if own == Route::Outbox && matches!(entry.command, Mget | Exists | Touch) {
            Route::Ordinary
        } else {
            own
        };
        common = Some(if common.is_none_or(|common| common == own) { own } else { Route::KeyByKey });
    }
    Ok(match (common.unwrap_or_default(), entry.command) {
        (Route::KeyByKey, Mset) => return Err(Reply::error(MIXED_MSET)),
        (Route::KeyByKey, Mget | Exists | Touch | Del | Unlink) => Route::KeyByKey,
        (Route::Memory, _) => Route::Memory,
        (Route::Outbox, command) if available::translate(command, args).is_some() => Route::Outbox,
        _ => Route::Ordinary,
    })
}

const MIXED_MSET: &str = "ERR MSET cannot mix keys in the memory tier, keys with writes=available, and other keys; use one MSET for each";

fn works_in_memory(command: Command) -> bool {
    use Command::*;
    let strings = [
        Append,
        Decr,
        Decrby,
        Get,
        Getdel,
        Getex,
        Getrange,
        Getset,
        Incr,
        Incrby,
        Incrbyfloat,
        Mget,
        Mset,
        Psetex,
        Set,
        Setex,
        Setnx,
        Setrange,
        Strlen,
        Substr,
    ];
    let keys = [
        Del,
        Exists,
        Expire,
        Expireat,
        Expiretime,
        Persist,
        Pexpire,
        Pexpireat,
        Pexpiretime,
        Pttl,
        Touch,
        Ttl,
        Type,
        Unlink,
    ];
    strings.contains(&command) || keys.contains(&command)
}
