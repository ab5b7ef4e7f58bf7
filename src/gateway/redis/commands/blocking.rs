//! Blocking commands: `BLPOP` and its relatives, `XREAD BLOCK` and `XREADGROUP BLOCK`.
//!
//! Each blocking command is translated into a non-blocking one, which is retried whenever data may have
//! arrived. Inside `MULTI` or a script it is tried only once.

use std::time::Duration;

use Command::*;
use bytes::Bytes;
use nodenomad_client::Error;
use nodenomad_model::data::collection::Kind;
use nodenomad_resp::reply::Reply;

use crate::collections;
use crate::collections::arguments::{is_keyword, timeout_ms};
use crate::collections::streams::read_group::{self, GroupQuery};
use crate::command_table::{Command, CommandEntry, KeyAccess, KeyPositions, NONE, TWO, entry};
use crate::commands::keyspace::Keyspace;
use crate::error_replies::NEGATIVE_TIMEOUT;

/// Every argument except the last is a key.
const ALL_BUT_LAST: KeyPositions = KeyPositions(1, -2, 1);

/// The blocking commands, sorted by name. `XREAD` and `XREADGROUP` are in the table of collection commands.
pub const TABLE: &[CommandEntry] = &[
    entry("blmove", Blmove, 6, TWO, KeyAccess::ReadWrite),
    entry("blmpop", Blmpop, -5, NONE, KeyAccess::ReadWrite),
    entry("blpop", Blpop, -3, ALL_BUT_LAST, KeyAccess::ReadWrite),
    entry("brpop", Brpop, -3, ALL_BUT_LAST, KeyAccess::ReadWrite),
    entry("brpoplpush", Brpoplpush, 4, TWO, KeyAccess::ReadWrite),
    entry("bzmpop", Bzmpop, -5, NONE, KeyAccess::ReadWrite),
    entry("bzpopmax", Bzpopmax, -3, ALL_BUT_LAST, KeyAccess::ReadWrite),
    entry("bzpopmin", Bzpopmin, -3, ALL_BUT_LAST, KeyAccess::ReadWrite),
];

/// A parsed blocking command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockingCommand {
    /// The equivalent non-blocking command.
    pub args: Vec<Bytes>,
    /// The keys to wait on.
    pub keys: Vec<Bytes>,
    /// `None` waits indefinitely.
    pub timeout: Option<Duration>,
    /// The consumer group of an `XREADGROUP`.
    pub group: Option<Bytes>,
    shape: ReplyShape,
}

/// How to convert the reply of the non-blocking command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReplyShape {
    Unchanged,
    /// `[key, [item]]` becomes `[key, item]`.
    SingleItem,
    /// `[key, [[member, score]]]` becomes `[key, member, score]`.
    Scored,
}

impl BlockingCommand {
    fn new(args: Vec<Bytes>, keys: Vec<Bytes>, timeout: Option<Duration>) -> BlockingCommand {
        BlockingCommand { args, keys, timeout, group: None, shape: ReplyShape::Unchanged }
    }

    /// Parses a blocking command. Returns `None` if the command does not block.
    pub fn parse(entry: &CommandEntry, args: &[Bytes]) -> Option<Result<BlockingCommand, Reply>> {
        let (last, rest) = args.split_last()?;
        Some(match entry.command {
            Blpop => translate_pop("lmpop", "LEFT", &rest[1..], last, ReplyShape::SingleItem),
            Brpop => translate_pop("lmpop", "RIGHT", &rest[1..], last, ReplyShape::SingleItem),
            Bzpopmin => translate_pop("zmpop", "MIN", &rest[1..], last, ReplyShape::Scored),
            Bzpopmax => translate_pop("zmpop", "MAX", &rest[1..], last, ReplyShape::Scored),
            Blmove => translate("lmove", &rest[1..], last, vec![args[1].clone()]),
            Brpoplpush => translate("rpoplpush", &rest[1..], last, vec![args[1].clone()]),
            Blmpop => translate("lmpop", &args[2..], &args[1], cloned_keys(entry, args)),
            Bzmpop => translate("zmpop", &args[2..], &args[1], cloned_keys(entry, args)),
            Xread => return translate_xread(entry, args),
            Xreadgroup => return translate_xreadgroup(args).map(Ok),
            _ => return None,
        })
    }

    /// Tries the command once. Returns `None` if no data is available.
    pub async fn attempt(&self, keys: &mut Keyspace) -> Result<Option<Reply>, Error> {
        let entry = collections::find(&self.args[0])
            .expect("every blocking command translates to a collection command");
        self.attempt_as(entry, keys).await
    }

    async fn attempt_as(&self, entry: &CommandEntry, keys: &mut Keyspace) -> Result<Option<Reply>, Error> {
        let reply = keys.run_collection_command(entry, &self.args).await?;
        Ok(Some(self.convert_reply(reply)).filter(|reply| !matches!(reply, Reply::Nil | Reply::NilArray)))
    }

    /// Tries the command again after the client has waited. Returns `None` if it must keep waiting.
    pub async fn retry(&self, keyspace: &mut Keyspace) -> Result<Option<Reply>, Error> {
        // A group does not outlive its stream, so its readers get an error if the key was replaced.
        if self.group.is_some() {
            return self.attempt_as(&read_group::RETRY, keyspace).await;
        }
        match self.without_replaced(keyspace).await? {
            Some(remaining) => remaining.attempt(keyspace).await,
            None => Ok(None),
        }
    }

    /// The command without the keys that now hold another type, or `None` if no key is left. A client that is already
    /// waiting gets no error for such a key.
    async fn without_replaced(&self, keyspace: &mut Keyspace) -> Result<Option<BlockingCommand>, Error> {
        let name = &self.args[0][..];
        let expected_kind = match name {
            b"xread" => Kind::Stream,
            b"zmpop" => Kind::SortedSet,
            _ => Kind::List,
        };
        let mut keep = Vec::with_capacity(self.keys.len());
        for key in &self.keys {
            keep.push(keyspace.kind(key).await?.is_none_or(|kind| kind == Some(expected_kind)));
        }
        let filtered = |args: &[Bytes]| -> Vec<Bytes> {
            args.iter().zip(&keep).filter(|(_, keep)| **keep).map(|(arg, _)| arg.clone()).collect()
        };
        let (keys, count) = (filtered(&self.keys), self.keys.len());
        let args = match name {
            b"xread" => {
                let (head, ids) = self.args.split_at(self.args.len() - count);
                [&head[..head.len() - count], &keys, &filtered(ids)].concat()
            }
            b"lmpop" | b"zmpop" => {
                [&self.args[..1], &[keys.len().to_string().into()], &keys, &self.args[2 + count..]].concat()
            }
            _ => self.args.clone(),
        };
        Ok((!keys.is_empty()).then_some(BlockingCommand { args, keys, group: None, ..*self }))
    }

    /// The reply when the timeout expires.
    pub fn timeout_reply(&self) -> Reply {
        match &self.args[0][..] {
            b"lmove" | b"rpoplpush" => Reply::Nil,
            _ => Reply::NilArray,
        }
    }

    fn convert_reply(&self, reply: Reply) -> Reply {
        let Reply::Array(mut parts) = reply else { return reply };
        let items = match (self.shape, parts.pop()) {
            (ReplyShape::SingleItem, Some(Reply::Array(items))) => items,
            (ReplyShape::Scored, Some(Reply::Array(mut items))) => match items.pop() {
                Some(Reply::Array(item)) => item,
                other => other.into_iter().collect(),
            },
            (_, last) => last.into_iter().collect(),
        };
        parts.extend(items);
        Reply::Array(parts)
    }
}

fn cloned_keys(entry: &CommandEntry, args: &[Bytes]) -> Vec<Bytes> {
    collections::keys(entry, args).into_iter().cloned().collect()
}

fn translate_pop(
    name: &'static str,
    side: &'static str,
    keys: &[Bytes],
    time: &Bytes,
    shape: ReplyShape,
) -> Result<BlockingCommand, Reply> {
    let head = [Bytes::from_static(name.as_bytes()), Bytes::from(keys.len().to_string())];
    let args = head.into_iter().chain(keys.iter().cloned()).chain([Bytes::from_static(side.as_bytes())]);
    Ok(BlockingCommand { shape, ..BlockingCommand::new(args.collect(), keys.to_vec(), parse_timeout(time)?) })
}

fn translate(
    name: &'static str,
    rest: &[Bytes],
    time: &Bytes,
    keys: Vec<Bytes>,
) -> Result<BlockingCommand, Reply> {
    let args = [Bytes::from_static(name.as_bytes())].into_iter().chain(rest.iter().cloned()).collect();
    Ok(BlockingCommand::new(args, keys, parse_timeout(time)?))
}

/// Translates `XREAD` by removing its `BLOCK` option. Returns `None` if it has no such option.
fn translate_xread(entry: &CommandEntry, args: &[Bytes]) -> Option<Result<BlockingCommand, Reply>> {
    let streams = args.iter().position(|arg| is_keyword(arg, "STREAMS"))?;
    let at = args[..streams].iter().position(|arg| is_keyword(arg, "BLOCK"))?;
    let timeout = timeout_ms(args.get(at + 1)?).map(timeout_from_ms);
    let args = [&[Bytes::from_static(b"xread")], &args[1..at], &args[at + 2..]].concat();
    let keys = cloned_keys(entry, &args);
    Some(timeout.map(|timeout| BlockingCommand::new(args, keys, timeout)))
}

/// Returns `None` if the command has no `BLOCK` option, or has invalid options and fails at once. The arguments stay
/// as they are, because the collection command ignores `BLOCK`.
fn translate_xreadgroup(args: &[Bytes]) -> Option<BlockingCommand> {
    let GroupQuery { group, keys, block_ms, .. } = GroupQuery::parse(args).ok()?;
    let timeout = timeout_from_ms(block_ms?);
    Some(BlockingCommand {
        group: Some(group.clone()),
        ..BlockingCommand::new(args.to_vec(), keys.to_vec(), timeout)
    })
}

fn timeout_from_ms(ms: u64) -> Option<Duration> {
    (ms != 0).then(|| Duration::from_millis(ms))
}

fn parse_timeout(seconds: &Bytes) -> Result<Option<Duration>, Reply> {
    let invalid = || Reply::error("ERR timeout is not a float or out of range");
    let seconds: f64 =
        std::str::from_utf8(seconds).ok().and_then(|text| text.parse().ok()).ok_or_else(invalid)?;
    match seconds {
        0.0 => Ok(None),
        ..0.0 => Err(Reply::error(NEGATIVE_TIMEOUT)),
        _ => Duration::try_from_secs_f64(seconds).map(Some).map_err(|_| invalid()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocking(line: &str) -> Option<Result<BlockingCommand, Reply>> {
        let args: Vec<Bytes> = line.split(' ').map(|arg| Bytes::from(arg.to_owned())).collect();
        let name = args[0].to_ascii_lowercase();
        BlockingCommand::parse(crate::commands::catalog::find(&name).unwrap(), &args)
    }

    #[test]
    fn blocking_commands_translate_to_non_blocking_ones() {
        for (line, expected, keys, ms) in [
            ("BLPOP a b 0.5", "lmpop 2 a b LEFT", "a b", Some(500)),
            ("brpop a 0", "lmpop 1 a RIGHT", "a", None),
            ("blmove a b LEFT RIGHT 2", "lmove a b LEFT RIGHT", "a", Some(2000)),
            ("brpoplpush a b 1", "rpoplpush a b", "a", Some(1000)),
            ("blmpop 1 2 a b LEFT COUNT 3", "lmpop 2 a b LEFT COUNT 3", "a b", Some(1000)),
            ("bzpopmin a 1", "zmpop 1 a MIN", "a", Some(1000)),
            ("bzmpop 1 1 a MAX", "zmpop 1 a MAX", "a", Some(1000)),
            ("xread COUNT 1 BLOCK 100 STREAMS a b 0 0", "xread COUNT 1 STREAMS a b 0 0", "a b", Some(100)),
        ] {
            let blocking = blocking(line).unwrap().unwrap();
            let joined = |args: &[Bytes]| String::from_utf8(args.join(&b' ')).unwrap();
            assert_eq!(
                (joined(&blocking.args), joined(&blocking.keys)),
                (expected.into(), keys.into()),
                "{line}"
            );
            let timeout = ms.map(Duration::from_millis);
            assert_eq!(blocking.timeout, timeout, "{line}");
        }
        assert_eq!(blocking("xread STREAMS a 0"), None);
        assert_eq!(blocking("xreadgroup GROUP BLOCK 5 STREAMS a >"), None);
        let reader = blocking("xreadgroup BLOCK 0 GROUP STREAMS c STREAMS a >").unwrap().unwrap();
        assert_eq!((reader.group, reader.keys), (Some("STREAMS".into()), vec!["a".into()]));
        assert_eq!(blocking("lpop a"), None);
        for invalid in
            ["blpop a x", "blpop a -1", "blpop a nan", "blpop a 1e30", "xread BLOCK 1.5 STREAMS a 0"]
        {
            assert!(
                matches!(blocking(invalid), Some(Err(Reply::Error(text))) if text.contains("timeout")),
                "{invalid}"
            );
        }
    }
}
