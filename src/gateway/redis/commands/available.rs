//! Write commands on prefixes with `writes=available`, which go to the node's outbox.
//!
//! A committed command gets its usual reply. A command that is only accepted has no result yet, so it gets the error
//! [`ACCEPTED`]. A status reply would be unsafe, because client libraries return it as the command's result.

use bytes::Bytes;
use nodenomad_client::WriteState;
use nodenomad_model::data::key::Database;
use nodenomad_model::id::NodeId;
use nodenomad_net::wire::available_write::Change;
use nodenomad_net::wire::{
    AcceptResult, AcceptState, AvailableWrite, DeadLetterReason, Elements, FieldIncrement,
};
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::reply::Reply;

use crate::cluster_errors::to_error_reply;
use crate::command_table::Command;
use crate::commands::memory_tier::{PARTLY_EXECUTED, increment_of};
use crate::commands::strings::{Expiry, SetCondition, SetOptions, expire_time};
use crate::error_replies::WRONG_TYPE;

/// The reply to a write that is durable in an outbox. Client libraries do not retry an error with this code.
pub const ACCEPTED: &str = "ACCEPTED the write is stored but not committed yet; do not repeat it";

/// Translates a command on keys of database 0. Returns `None` if the outbox has no such write or an argument is
/// invalid; the ordinary path then reports the reason.
pub fn translate(command: Command, args: &[Bytes]) -> Option<Vec<AvailableWrite>> {
    use Command::*;
    let write = |name: &Bytes, change, ttl_ms| {
        let key = Database::default().key(name).ok()?.to_bytes();
        Some(AvailableWrite { key, seen: 0, ttl_ms, change: Some(change) })
    };
    let elements = |items: &[Bytes]| Elements { items: items.to_vec() };
    let pairs = |items: &[Bytes]| items.len().is_multiple_of(2).then(|| elements(items));
    let (change, ttl_ms) = match (command, args.get(2..)?) {
        (Del | Unlink, _) => {
            return args[1..].iter().map(|name| write(name, Change::Delete(true), 0)).collect();
        }
        (Mset, _) => {
            return args[1..]
                .chunks(2)
                .map(|pair| write(&pair[0], Change::Put(pair.get(1)?.clone()), 0))
                .collect();
        }
        (Set, [value, options @ ..]) => {
            let ttl_ms = match SetOptions::parse(options).ok()? {
                SetOptions { expiry: Expiry::Never, condition: SetCondition::Always, get: false } => 0,
                SetOptions { expiry: Expiry::After { ms }, condition: SetCondition::Always, get: false } => {
                    ms
                }
                _ => return None,
            };
            (Change::Put(value.clone()), ttl_ms)
        }
        (Setex | Psetex, [time, value]) => {
            (Change::Put(value.clone()), expire_time(time, command == Setex, "setex").ok()?)
        }
        (Expire | Pexpire, [time]) => {
            (Change::Expire(true), expire_time(time, command == Expire, "expire").ok()?)
        }
        (Sadd, members) => (Change::SetAdd(elements(members)), 0),
        (Srem, members) => (Change::SetRemove(elements(members)), 0),
        (Hset | Hmset, fields) => (Change::MapPut(pairs(fields)?), 0),
        (Hdel, fields) => (Change::MapRemove(elements(fields)), 0),
        (Hincrby, [field, by]) => {
            (Change::MapIncrement(FieldIncrement { field: field.clone(), by: parse_integer(by)? }), 0)
        }
        (Lpush, items) => (Change::PushFront(elements(items)), 0),
        (Rpush, items) => (Change::PushBack(elements(items)), 0),
        (Xadd, [id, fields @ ..]) if id == "*" => (Change::StreamAppend(pairs(fields)?), 0),
        (_, rest) => (Change::Increment(increment_of(command, rest)?), 0),
    };
    Some(vec![write(&args[1], change, ttl_ms)?])
}

/// Builds a command's reply from the results of its writes at `node`.
pub fn reply(command: Command, node: NodeId, results: &[AcceptResult]) -> Reply {
    let (mut sum, mut is_committed) = (0, true);
    for result in results {
        match WriteState::from_result(node, result) {
            Ok(WriteState::Committed { number, .. }) => sum += number,
            Ok(WriteState::Accepted { .. }) => is_committed = false,
            Err(_) if results.len() > 1 => return Reply::error(PARTLY_EXECUTED),
            Err(error) if result.state() != AcceptState::AcceptRefused => return to_error_reply(&error),
            Err(error) => {
                return match (result.reason(), command) {
                    (DeadLetterReason::DeadWrongType, _) => Reply::error(WRONG_TYPE),
                    (DeadLetterReason::DeadNotANumber, Command::Hincrby) => {
                        Reply::error("ERR hash value is not an integer")
                    }
                    _ => to_error_reply(&error),
                };
            }
        }
    }
    match command {
        _ if !is_committed => Reply::error(ACCEPTED),
        Command::Set | Command::Setex | Command::Psetex | Command::Mset | Command::Hmset => Reply::OK,
        Command::Xadd => Reply::bulk(results[0].stream_id.clone()),
        _ => Reply::Integer(sum),
    }
}
