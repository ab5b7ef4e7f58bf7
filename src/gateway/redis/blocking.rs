//! Commands that wait for something to come: `BLPOP` and its like, and `XREAD BLOCK`.
//!
//! Each is another command that does not wait, carried out again whenever something may have come. In a `MULTI` or a
//! script that is once.

use std::time::Duration;

use bytes::Bytes;

use super::arguments::is;
use super::collections;
use super::keyspace::Keyspace;
use super::number::integer;
use super::reply::Reply;
use super::table::{Command, Does, Entry, Keys};
use Command::*;
use nodenomad_client::Error;
use nodenomad_model::collection::Kind;

const fn entry(name: &'static str, command: Command, arity: i32, keys: Keys) -> Entry {
    Entry { name, command, arity, keys, does: Does::Both }
}

/// All but the last word are keys.
const MANY: Keys = Keys(1, -2, 1);

/// All of them, by name; `XREAD` is with the others.
pub const TABLE: &[Entry] = &[
    entry("blmove", Blmove, 6, Keys(1, 2, 1)),
    entry("blmpop", Blmpop, -5, Keys(0, 0, 0)),
    entry("blpop", Blpop, -3, MANY),
    entry("brpop", Brpop, -3, MANY),
    entry("brpoplpush", Brpoplpush, 4, Keys(1, 2, 1)),
    entry("bzmpop", Bzmpop, -5, Keys(0, 0, 0)),
    entry("bzpopmax", Bzpopmax, -3, MANY),
    entry("bzpopmin", Bzpopmin, -3, MANY),
];

/// The command of this name, in small letters.
pub fn find(name: &[u8]) -> Option<&'static Entry> {
    TABLE.iter().find(|entry| entry.name.as_bytes() == name)
}

/// How long somebody waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    Forever,
    For(Duration),
}

/// What a waiting command does again and again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blocking {
    /// The command that does not wait.
    pub words: Vec<Bytes>,
    /// Where something may come.
    pub keys: Vec<Bytes>,
    pub patience: Patience,
    shape: Shape,
}

/// What becomes of the other command's reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shape {
    AsItIs,
    /// `[key, [item]]` is told as `[key, item]`.
    One,
    /// `[key, [[member, score]]]` as `[key, member, score]`.
    Scored,
}

impl Blocking {
    /// `None` if the command does not wait.
    pub fn of(entry: &Entry, words: &[Bytes]) -> Option<Result<Blocking, Reply>> {
        let (last, rest) = words.split_last()?;
        Some(match entry.command {
            Blpop => pop("lmpop", "LEFT", &rest[1..], last, Shape::One),
            Brpop => pop("lmpop", "RIGHT", &rest[1..], last, Shape::One),
            Bzpopmin => pop("zmpop", "MIN", &rest[1..], last, Shape::Scored),
            Bzpopmax => pop("zmpop", "MAX", &rest[1..], last, Shape::Scored),
            Blmove => replaced("lmove", &rest[1..], last, vec![words[1].clone()]),
            Brpoplpush => replaced("rpoplpush", &rest[1..], last, vec![words[1].clone()]),
            Blmpop => replaced("lmpop", &words[2..], &words[1], own_keys(entry, words)),
            Bzmpop => replaced("zmpop", &words[2..], &words[1], own_keys(entry, words)),
            Xread => return read(entry, words),
            _ => return None,
        })
    }

    /// Tries it once; `None` if there is nothing.
    pub async fn attempt(&self, keys: &mut Keyspace) -> Result<Option<Reply>, Error> {
        let entry = collections::find(&self.words[0]).expect("each of them stands for one of those");
        let reply = keys.carry_out(entry, &self.words).await?;
        Ok(Some(self.shaped(reply)).filter(|reply| !matches!(reply, Reply::Nil | Reply::NilArray)))
    }

    /// The command without the keys that now hold another type, or `None` if no key is left. A client that is already
    /// waiting gets no error for such a key.
    pub async fn without_replaced(&self, keyspace: &mut Keyspace) -> Result<Option<Blocking>, Error> {
        let name = &self.words[0][..];
        let wanted = match name {
            b"xread" => Kind::Stream,
            b"zmpop" => Kind::SortedSet,
            _ => Kind::List,
        };
        let mut stays = Vec::with_capacity(self.keys.len());
        for key in &self.keys {
            stays.push(keyspace.kind(key).await?.is_none_or(|kind| kind == Some(wanted)));
        }
        let filtered = |words: &[Bytes]| -> Vec<Bytes> {
            words.iter().zip(&stays).filter(|(_, stays)| **stays).map(|(word, _)| word.clone()).collect()
        };
        let (keys, count) = (filtered(&self.keys), self.keys.len());
        let words = match name {
            b"xread" => {
                let (head, ids) = self.words.split_at(self.words.len() - count);
                [&head[..head.len() - count], &keys, &filtered(ids)].concat()
            }
            b"lmpop" | b"zmpop" => {
                [&self.words[..1], &[keys.len().to_string().into()], &keys, &self.words[2 + count..]].concat()
            }
            _ => self.words.clone(),
        };
        Ok((!keys.is_empty()).then_some(Blocking { words, keys, ..*self }))
    }

    /// What is answered if nothing comes.
    pub fn nothing(&self) -> Reply {
        match &self.words[0][..] {
            b"lmove" | b"rpoplpush" => Reply::Nil,
            _ => Reply::NilArray,
        }
    }

    fn shaped(&self, reply: Reply) -> Reply {
        let Reply::Array(mut parts) = reply else { return reply };
        let items = match (self.shape, parts.pop()) {
            (Shape::One, Some(Reply::Array(items))) => items,
            (Shape::Scored, Some(Reply::Array(mut items))) => match items.pop() {
                Some(Reply::Array(item)) => item,
                other => other.into_iter().collect(),
            },
            (_, last) => last.into_iter().collect(),
        };
        parts.extend(items);
        Reply::Array(parts)
    }
}

fn own_keys(entry: &Entry, words: &[Bytes]) -> Vec<Bytes> {
    collections::keys(entry, words).into_iter().cloned().collect()
}

fn pop(
    name: &'static str,
    side: &'static str,
    keys: &[Bytes],
    time: &Bytes,
    shape: Shape,
) -> Result<Blocking, Reply> {
    let head = [Bytes::from_static(name.as_bytes()), Bytes::from(keys.len().to_string())];
    let words = head.into_iter().chain(keys.iter().cloned()).chain([Bytes::from_static(side.as_bytes())]);
    Ok(Blocking { words: words.collect(), keys: keys.to_vec(), patience: patience(time)?, shape })
}

fn replaced(name: &'static str, rest: &[Bytes], time: &Bytes, keys: Vec<Bytes>) -> Result<Blocking, Reply> {
    let words = [Bytes::from_static(name.as_bytes())].into_iter().chain(rest.iter().cloned()).collect();
    Ok(Blocking { words, keys, patience: patience(time)?, shape: Shape::AsItIs })
}

/// `XREAD` without its `BLOCK`; `None` if it has none.
fn read(entry: &Entry, words: &[Bytes]) -> Option<Result<Blocking, Reply>> {
    let streams = words.iter().position(|word| is(word, "STREAMS"))?;
    let at = words[..streams].iter().position(|word| is(word, "BLOCK"))?;
    let time = words.get(at + 1)?;
    let patience = match integer(time) {
        None => return Some(Err(Reply::error("ERR timeout is not an integer or out of range"))),
        Some(..0) => return Some(Err(Reply::error("ERR timeout is negative"))),
        Some(0) => Patience::Forever,
        Some(ms) => Patience::For(Duration::from_millis(ms as u64)),
    };
    let words = [&[Bytes::from_static(b"xread")], &words[1..at], &words[at + 2..]].concat();
    let keys = own_keys(entry, &words);
    Some(Ok(Blocking { words, keys, patience, shape: Shape::AsItIs }))
}

fn patience(seconds: &Bytes) -> Result<Patience, Reply> {
    let wrong = || Reply::error("ERR timeout is not a float or out of range");
    let seconds: f64 =
        std::str::from_utf8(seconds).ok().and_then(|text| text.parse().ok()).ok_or_else(wrong)?;
    match seconds {
        0.0 => Ok(Patience::Forever),
        ..0.0 => Err(Reply::error("ERR timeout is negative")),
        _ => Duration::try_from_secs_f64(seconds).map(Patience::For).map_err(|_| wrong()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocking(line: &str) -> Option<Result<Blocking, Reply>> {
        let words: Vec<Bytes> = line.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
        let name = words[0].to_ascii_lowercase();
        Blocking::of(super::super::catalog::find(&name).unwrap(), &words)
    }

    #[test]
    fn each_stands_for_one_that_does_not_wait() {
        for (line, instead, keys, ms) in [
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
            let joined = |words: &[Bytes]| String::from_utf8(words.join(&b' ')).unwrap();
            assert_eq!(
                (joined(&blocking.words), joined(&blocking.keys)),
                (instead.into(), keys.into()),
                "{line}"
            );
            let patience = ms.map_or(Patience::Forever, |ms| Patience::For(Duration::from_millis(ms)));
            assert_eq!(blocking.patience, patience, "{line}");
        }
        assert_eq!(blocking("xread STREAMS a 0"), None);
        assert_eq!(blocking("lpop a"), None);
        for wrong in ["blpop a x", "blpop a -1", "blpop a nan", "blpop a 1e30", "xread BLOCK 1.5 STREAMS a 0"]
        {
            assert!(
                matches!(blocking(wrong), Some(Err(Reply::Error(text))) if text.contains("timeout")),
                "{wrong}"
            );
        }
    }
}
