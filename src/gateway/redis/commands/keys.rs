//! Generic key commands, which apply to every value type: `DEL`, `EXISTS`, `EXPIRE`, `RENAME` and others.

use std::collections::BTreeSet;

use bytes::Bytes;
use nodenomad_client::Error;
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::reply::Reply;

use crate::command_table::Command;
use crate::commands::keyspace::{Keyspace, StoredValue};
use crate::commands::permissions::{RESERVED_KEY, storage_key};
use crate::commands::strings::invalid_time;
use crate::commands::unnamed_keys::Destination;
use crate::error_replies::{NO_SUCH_KEY, NOT_AN_INTEGER};

/// Executes a generic key command. Returns `None` for any other command.
pub async fn run(command: Command, args: &[Bytes], keys: &mut Keyspace) -> Result<Option<Reply>, Error> {
    use Command::*;
    let key = args.get(1).cloned().unwrap_or_default();
    Ok(Some(match command {
        Del | Unlink => {
            let mut deleted = BTreeSet::new();
            for (key, exists) in args[1..].iter().zip(keys.exists_each(&args[1..]).await?) {
                if exists && deleted.insert(key) {
                    keys.delete(key);
                }
            }
            Reply::Integer(deleted.len() as i64)
        }
        Exists | Touch => {
            let present = keys.exists_each(&args[1..]).await?;
            Reply::Integer(present.into_iter().filter(|exists| *exists).count() as i64)
        }
        Type => Reply::Status(match keys.get(&key).await? {
            None => "none",
            Some(stored) => stored.collection().map_or("string", |(kind, _)| kind.name()),
        }),
        Expire | Pexpire | Expireat | Pexpireat => expire(command, keys, &key, &args[2..]).await?,
        Ttl | Pttl | Expiretime | Pexpiretime => ttl(command, keys, &key).await?,
        Persist => match keys.get(&key).await? {
            Some(stored) if stored.expires_at_ms.is_some() => {
                keys.put(&key, StoredValue { expires_at_ms: None, ..stored });
                Reply::Integer(1)
            }
            _ => Reply::Integer(0),
        },
        Rename | Renamenx => rename(command, keys, &key, &args[2]).await?,
        Copy | Move => Box::pin(copy_or_move(command, keys, args)).await?,
        _ => return Ok(None),
    }))
}

/// The `NX`, `XX`, `GT` and `LT` conditions of `EXPIRE`.
#[derive(Default)]
struct ExpireCondition {
    /// `NX`: only if the key has no TTL.
    if_no_ttl: bool,
    /// `XX`: only if the key has a TTL.
    if_has_ttl: bool,
    if_later: bool,
    if_sooner: bool,
}

impl ExpireCondition {
    fn parse(args: &[Bytes]) -> Result<ExpireCondition, Reply> {
        let mut condition = ExpireCondition::default();
        for arg in args {
            match arg.to_ascii_uppercase().as_slice() {
                b"NX" => condition.if_no_ttl = true,
                b"XX" => condition.if_has_ttl = true,
                b"GT" => condition.if_later = true,
                b"LT" => condition.if_sooner = true,
                _ => {
                    let arg = String::from_utf8_lossy(arg);
                    return Err(Reply::error(format!("ERR Unsupported option {arg}")));
                }
            }
        }
        let error = match &condition {
            ExpireCondition { if_no_ttl: true, if_has_ttl, if_later, if_sooner }
                if *if_has_ttl || *if_later || *if_sooner =>
            {
                "ERR NX and XX, GT or LT options at the same time are not compatible"
            }
            ExpireCondition { if_later: true, if_sooner: true, .. } => {
                "ERR GT and LT options at the same time are not compatible"
            }
            _ => return Ok(condition),
        };
        Err(Reply::error(error))
    }

    /// A key without a TTL is treated as expiring later than any other.
    fn allows(&self, old_ms: Option<u64>, new_ms: u64) -> bool {
        !(self.if_no_ttl && old_ms.is_some()
            || self.if_has_ttl && old_ms.is_none()
            || self.if_later && old_ms.is_none_or(|old| new_ms <= old)
            || self.if_sooner && old_ms.is_some_and(|old| new_ms >= old))
    }
}

async fn expire(command: Command, keys: &mut Keyspace, key: &Bytes, args: &[Bytes]) -> Result<Reply, Error> {
    let (name, unit_ms, is_absolute) = match command {
        Command::Expire => ("expire", 1000, false),
        Command::Pexpire => ("pexpire", 1, false),
        Command::Expireat => ("expireat", 1000, true),
        _ => ("pexpireat", 1, true),
    };
    let condition = match ExpireCondition::parse(&args[1..]) {
        Ok(condition) => condition,
        Err(error) => return Ok(error),
    };
    let Some(time) = parse_integer(&args[0]) else { return Ok(Reply::error(NOT_AN_INTEGER)) };
    let now_ms = keys.now_ms().await?;
    let from_ms = if is_absolute { 0 } else { now_ms as i64 };
    let step_ms = if is_absolute || time <= 0 { 0 } else { keys.step_after(now_ms).ms as i64 };
    let at_ms = time.checked_mul(unit_ms).and_then(|ms| ms.checked_add(from_ms + step_ms));
    let Some(at_ms) = at_ms else { return Ok(invalid_time(name)) };
    let at_ms = at_ms.max(0) as u64;
    let Some(stored) = keys.get(key).await? else {
        // Without a condition, a time in the past is a delete.
        if at_ms <= now_ms && args.len() == 1 {
            keys.record_removals(std::slice::from_ref(key)).await?;
        }
        return Ok(Reply::Integer(0));
    };
    if !condition.allows(stored.expires_at_ms, at_ms) {
        return Ok(Reply::Integer(0));
    }
    match at_ms <= now_ms {
        true => keys.delete(key),
        false => keys.put(key, StoredValue { expires_at_ms: Some(at_ms), ..stored }),
    }
    Ok(Reply::Integer(1))
}

async fn ttl(command: Command, keys: &mut Keyspace, key: &Bytes) -> Result<Reply, Error> {
    let Some(stored) = keys.get(key).await? else { return Ok(Reply::Integer(-2)) };
    let Some(at_ms) = stored.expires_at_ms else { return Ok(Reply::Integer(-1)) };
    let now_ms = keys.now_ms().await?;
    let left_ms = keys.step_after(now_ms).deduct(at_ms.saturating_sub(now_ms)) as i64;
    Ok(Reply::Integer(match command {
        // Round to the nearest second.
        Command::Ttl => (left_ms + 500) / 1000,
        Command::Pttl => left_ms,
        Command::Expiretime => (at_ms as i64 + 500) / 1000,
        _ => at_ms as i64,
    }))
}

async fn rename(command: Command, keys: &mut Keyspace, from: &Bytes, to: &Bytes) -> Result<Reply, Error> {
    let Some(stored) = keys.get(from).await? else { return Ok(Reply::error(NO_SUCH_KEY)) };
    let only_if_absent = command == Command::Renamenx;
    if only_if_absent && keys.exists(to).await? {
        return Ok(Reply::Integer(0));
    }
    if from != to {
        keys.copy(from, keys.database().key(to)?, stored).await?;
        keys.delete(from);
    }
    Ok(if only_if_absent { Reply::Integer(1) } else { Reply::OK })
}

async fn copy_or_move(command: Command, keys: &mut Keyspace, args: &[Bytes]) -> Result<Reply, Error> {
    let (from, to) = match Destination::parse(command, args, keys.database()) {
        Ok(destination) => (&args[1], destination),
        Err(error_reply) => return Ok(error_reply),
    };
    if (keys.database(), from) == (to.database, to.name) {
        return Ok(Reply::error("ERR source and destination objects are the same"));
    }
    let Some(target) = storage_key(to.database, to.name) else { return Ok(Reply::error(RESERVED_KEY)) };
    let Some(stored) = keys.get(from).await? else { return Ok(Reply::Integer(0)) };
    if keys.exists_at(&target).await? && !to.replaces {
        return Ok(Reply::Integer(0));
    }
    keys.copy(from, target, stored).await?;
    if command == Command::Move {
        keys.delete(from);
    }
    Ok(Reply::Integer(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expire_conditions_decide_whether_a_ttl_applies() {
        let condition = |line: &str| {
            let args: Vec<Bytes> = line.split(' ').map(|arg| Bytes::from(arg.to_owned())).collect();
            ExpireCondition::parse(&args)
        };
        let allows =
            |line: &str, old, new| condition(line).map(|condition| condition.allows(old, new)).unwrap();
        assert!(allows("nx", None, 5) && !allows("nx", Some(1), 5));
        assert!(allows("xx", Some(1), 5) && !allows("xx", None, 5));
        assert!(allows("gt", Some(1), 5) && !allows("gt", Some(5), 5) && !allows("gt", None, 5));
        assert!(allows("lt", Some(9), 5) && allows("lt", None, 5) && !allows("lt", Some(5), 5));
        assert!(condition("nx gt").is_err() && condition("gt lt").is_err() && condition("soon").is_err());
    }
}
