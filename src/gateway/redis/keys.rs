//! Commands about keys, whatever they hold.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::keyspace::{Held, Keyspace};
use super::number::integer;
use super::reply::Reply;
use super::strings::{NO_INTEGER, SYNTAX, invalid_time};
use super::table::Command;
use nodenomad_client::Error;

const NO_KEY: &str = "ERR no such key";

/// Carries a command out; `None` if it is about something else.
pub async fn run(command: Command, words: &[Bytes], keys: &mut Keyspace) -> Result<Option<Reply>, Error> {
    use Command::*;
    let key = words.get(1).cloned().unwrap_or_default();
    Ok(Some(match command {
        Del | Unlink => {
            let mut gone = BTreeSet::new();
            for (key, is_there) in words[1..].iter().zip(keys.exist(&words[1..]).await?) {
                if is_there && gone.insert(key) {
                    keys.delete(key);
                }
            }
            Reply::Integer(gone.len() as i64)
        }
        Exists | Touch => {
            let there = keys.exist(&words[1..]).await?;
            Reply::Integer(there.into_iter().filter(|is_there| *is_there).count() as i64)
        }
        Type => Reply::Status(match keys.get(&key).await? {
            None => "none",
            Some(held) => held.collection().map_or("string", |(kind, _)| kind.name()),
        }),
        Expire | Pexpire | Expireat | Pexpireat => expire(command, keys, &key, &words[2..]).await?,
        Ttl | Pttl | Expiretime | Pexpiretime => time_left(command, keys, &key).await?,
        Persist => match keys.get(&key).await? {
            Some(held) if held.expires_at_ms.is_some() => {
                keys.put(&key, Held { expires_at_ms: None, ..held });
                Reply::Integer(1)
            }
            _ => Reply::Integer(0),
        },
        Rename | Renamenx => rename(command, keys, &key, &words[2]).await?,
        Copy => copy(keys, &key, &words[2..]).await?,
        _ => return Ok(None),
    }))
}

/// When a new time to live counts.
#[derive(Default)]
struct When {
    /// There was none.
    none: bool,
    /// There was one.
    some: bool,
    later: bool,
    sooner: bool,
}

impl When {
    fn parse(words: &[Bytes]) -> Result<When, Reply> {
        let mut when = When::default();
        for word in words {
            match word.to_ascii_uppercase().as_slice() {
                b"NX" => when.none = true,
                b"XX" => when.some = true,
                b"GT" => when.later = true,
                b"LT" => when.sooner = true,
                _ => {
                    let word = String::from_utf8_lossy(word);
                    return Err(Reply::error(format!("ERR Unsupported option {word}")));
                }
            }
        }
        let refused = match &when {
            When { none: true, some, later, sooner } if *some || *later || *sooner => {
                "ERR NX and XX, GT or LT options at the same time are not compatible"
            }
            When { later: true, sooner: true, .. } => {
                "ERR GT and LT options at the same time are not compatible"
            }
            _ => return Ok(when),
        };
        Err(Reply::error(refused))
    }

    /// A key that never goes is as one that goes after all others.
    fn allows(&self, old_ms: Option<u64>, new_ms: u64) -> bool {
        !(self.none && old_ms.is_some()
            || self.some && old_ms.is_none()
            || self.later && old_ms.is_none_or(|old| new_ms <= old)
            || self.sooner && old_ms.is_some_and(|old| new_ms >= old))
    }
}

async fn expire(command: Command, keys: &mut Keyspace, key: &Bytes, words: &[Bytes]) -> Result<Reply, Error> {
    let (name, unit_ms, is_moment) = match command {
        Command::Expire => ("expire", 1000, false),
        Command::Pexpire => ("pexpire", 1, false),
        Command::Expireat => ("expireat", 1000, true),
        _ => ("pexpireat", 1, true),
    };
    let when = match When::parse(&words[1..]) {
        Ok(when) => when,
        Err(refused) => return Ok(refused),
    };
    let Some(time) = integer(&words[0]) else { return Ok(Reply::error(NO_INTEGER)) };
    let now_ms = keys.now_ms().await?;
    let from_ms = if is_moment { 0 } else { now_ms as i64 };
    let at_ms = time.checked_mul(unit_ms).and_then(|ms| ms.checked_add(from_ms));
    let Some(at_ms) = at_ms else { return Ok(invalid_time(name)) };
    let Some(held) = keys.get(key).await? else { return Ok(Reply::Integer(0)) };
    let at_ms = at_ms.max(0) as u64;
    if !when.allows(held.expires_at_ms, at_ms) {
        return Ok(Reply::Integer(0));
    }
    match at_ms <= now_ms {
        true => keys.delete(key),
        false => keys.put(key, Held { expires_at_ms: Some(at_ms), ..held }),
    }
    Ok(Reply::Integer(1))
}

async fn time_left(command: Command, keys: &mut Keyspace, key: &Bytes) -> Result<Reply, Error> {
    let Some(held) = keys.get(key).await? else { return Ok(Reply::Integer(-2)) };
    let Some(at_ms) = held.expires_at_ms else { return Ok(Reply::Integer(-1)) };
    let left_ms = at_ms.saturating_sub(keys.now_ms().await?) as i64;
    Ok(Reply::Integer(match command {
        // To the nearest second.
        Command::Ttl => (left_ms + 500) / 1000,
        Command::Pttl => left_ms,
        Command::Expiretime => (at_ms as i64 + 500) / 1000,
        _ => at_ms as i64,
    }))
}

async fn rename(command: Command, keys: &mut Keyspace, from: &Bytes, to: &Bytes) -> Result<Reply, Error> {
    let Some(held) = keys.get(from).await? else { return Ok(Reply::error(NO_KEY)) };
    let is_new = command == Command::Renamenx;
    if is_new && keys.exists(to).await? {
        return Ok(Reply::Integer(0));
    }
    if from != to {
        keys.copy(from, to, held).await?;
        keys.delete(from);
    }
    Ok(if is_new { Reply::Integer(1) } else { Reply::OK })
}

async fn copy(keys: &mut Keyspace, from: &Bytes, words: &[Bytes]) -> Result<Reply, Error> {
    let (to, options) = (&words[0], &words[1..]);
    let replaces = match options {
        [] => false,
        [word] if word.eq_ignore_ascii_case(b"REPLACE") => true,
        _ => return Ok(Reply::error(SYNTAX)),
    };
    if from == to {
        return Ok(Reply::error("ERR source and destination objects are the same"));
    }
    let Some(held) = keys.get(from).await? else { return Ok(Reply::Integer(0)) };
    if !replaces && keys.exists(to).await? {
        return Ok(Reply::Integer(0));
    }
    keys.copy(from, to, held).await?;
    Ok(Reply::Integer(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn when_a_new_time_to_live_counts() {
        let when = |line: &str| {
            let words: Vec<Bytes> = line.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
            When::parse(&words)
        };
        let allows = |line: &str, old, new| when(line).map(|when| when.allows(old, new)).unwrap();
        assert!(allows("nx", None, 5) && !allows("nx", Some(1), 5));
        assert!(allows("xx", Some(1), 5) && !allows("xx", None, 5));
        assert!(allows("gt", Some(1), 5) && !allows("gt", Some(5), 5) && !allows("gt", None, 5));
        assert!(allows("lt", Some(9), 5) && allows("lt", None, 5) && !allows("lt", Some(5), 5));
        assert!(when("nx gt").is_err() && when("gt lt").is_err() && when("soon").is_err());
    }
}
