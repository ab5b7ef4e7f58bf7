//! Commands on collections: which there are, where their keys are, and who carries them out.
//!
//! Promises: a command sees what is there, or comes to nothing; what it is told of time and chance decides
//! the rest, so whoever carries it out again gets the same.

use bytes::Bytes;

use super::reply::Reply;
use super::table::{Command, Does, Entry, Keys};
use super::view::{Draft, Halt, Stop, View, attempt};
use super::{encoding, hashes, lists, sets, sorted_sets, streams};
use Command::*;
use nodenomad_model::collection::chance::Chance;

const fn entry(name: &'static str, command: Command, arity: i32, keys: Keys, does: Does) -> Entry {
    Entry { name, command, arity, keys, does }
}

/// Some say how many they have: see [`keys`].
const NONE: Keys = Keys(0, 0, 0);
const ONE: Keys = Keys(1, 1, 1);
const ALL: Keys = Keys(1, -1, 1);
const TWO: Keys = Keys(1, 2, 1);

/// All of them, by name.
pub const TABLE: &[Entry] = &[
    entry("hdel", Hdel, -3, ONE, Does::Writes),
    entry("hexists", Hexists, 3, ONE, Does::Reads),
    entry("hget", Hget, 3, ONE, Does::Reads),
    entry("hgetall", Hgetall, 2, ONE, Does::Reads),
    entry("hincrby", Hincrby, 4, ONE, Does::Both),
    entry("hincrbyfloat", Hincrbyfloat, 4, ONE, Does::Both),
    entry("hkeys", Hkeys, 2, ONE, Does::Reads),
    entry("hlen", Hlen, 2, ONE, Does::Reads),
    entry("hmget", Hmget, -3, ONE, Does::Reads),
    entry("hmset", Hmset, -4, ONE, Does::Writes),
    entry("hrandfield", Hrandfield, -2, ONE, Does::Reads),
    entry("hscan", Hscan, -3, ONE, Does::Reads),
    entry("hset", Hset, -4, ONE, Does::Writes),
    entry("hsetnx", Hsetnx, 4, ONE, Does::Both),
    entry("hstrlen", Hstrlen, 3, ONE, Does::Reads),
    entry("hvals", Hvals, 2, ONE, Does::Reads),
    entry("lindex", Lindex, 3, ONE, Does::Reads),
    entry("linsert", Linsert, 5, ONE, Does::Both),
    entry("llen", Llen, 2, ONE, Does::Reads),
    entry("lmove", Lmove, 5, TWO, Does::Both),
    entry("lmpop", Lmpop, -4, NONE, Does::Both),
    entry("lpop", Lpop, -2, ONE, Does::Both),
    entry("lpos", Lpos, -3, ONE, Does::Reads),
    entry("lpush", Lpush, -3, ONE, Does::Writes),
    entry("lpushx", Lpushx, -3, ONE, Does::Both),
    entry("lrange", Lrange, 4, ONE, Does::Reads),
    entry("lrem", Lrem, 4, ONE, Does::Both),
    entry("lset", Lset, 4, ONE, Does::Writes),
    entry("ltrim", Ltrim, 4, ONE, Does::Writes),
    entry("object", Object, -2, NONE, Does::Reads),
    entry("rpop", Rpop, -2, ONE, Does::Both),
    entry("rpoplpush", Rpoplpush, 3, TWO, Does::Both),
    entry("rpush", Rpush, -3, ONE, Does::Writes),
    entry("rpushx", Rpushx, -3, ONE, Does::Both),
    entry("sadd", Sadd, -3, ONE, Does::Writes),
    entry("scard", Scard, 2, ONE, Does::Reads),
    entry("sdiff", Sdiff, -2, ALL, Does::Reads),
    entry("sdiffstore", Sdiffstore, -3, ALL, Does::Both),
    entry("sinter", Sinter, -2, ALL, Does::Reads),
    entry("sintercard", Sintercard, -3, NONE, Does::Reads),
    entry("sinterstore", Sinterstore, -3, ALL, Does::Both),
    entry("sismember", Sismember, 3, ONE, Does::Reads),
    entry("smembers", Smembers, 2, ONE, Does::Reads),
    entry("smismember", Smismember, -3, ONE, Does::Reads),
    entry("smove", Smove, 4, TWO, Does::Both),
    entry("spop", Spop, -2, ONE, Does::Both),
    entry("srandmember", Srandmember, -2, ONE, Does::Reads),
    entry("srem", Srem, -3, ONE, Does::Writes),
    entry("sscan", Sscan, -3, ONE, Does::Reads),
    entry("sunion", Sunion, -2, ALL, Does::Reads),
    entry("sunionstore", Sunionstore, -3, ALL, Does::Both),
    entry("xadd", Xadd, -5, ONE, Does::Writes),
    entry("xdel", Xdel, -3, ONE, Does::Writes),
    entry("xinfo", Xinfo, -2, NONE, Does::Reads),
    entry("xlen", Xlen, 2, ONE, Does::Reads),
    entry("xrange", Xrange, -4, ONE, Does::Reads),
    entry("xread", Xread, -4, NONE, Does::Reads),
    entry("xrevrange", Xrevrange, -4, ONE, Does::Reads),
    entry("xsetid", Xsetid, -3, ONE, Does::Writes),
    entry("xtrim", Xtrim, -4, ONE, Does::Writes),
    entry("zadd", Zadd, -4, ONE, Does::Writes),
    entry("zcard", Zcard, 2, ONE, Does::Reads),
    entry("zcount", Zcount, 4, ONE, Does::Reads),
    entry("zdiff", Zdiff, -3, NONE, Does::Reads),
    entry("zdiffstore", Zdiffstore, -4, ONE, Does::Both),
    entry("zincrby", Zincrby, 4, ONE, Does::Both),
    entry("zinter", Zinter, -3, NONE, Does::Reads),
    entry("zintercard", Zintercard, -3, NONE, Does::Reads),
    entry("zinterstore", Zinterstore, -4, ONE, Does::Both),
    entry("zlexcount", Zlexcount, 4, ONE, Does::Reads),
    entry("zmpop", Zmpop, -4, NONE, Does::Both),
    entry("zmscore", Zmscore, -3, ONE, Does::Reads),
    entry("zpopmax", Zpopmax, -2, ONE, Does::Both),
    entry("zpopmin", Zpopmin, -2, ONE, Does::Both),
    entry("zrandmember", Zrandmember, -2, ONE, Does::Reads),
    entry("zrange", Zrange, -4, ONE, Does::Reads),
    entry("zrangebylex", Zrangebylex, -4, ONE, Does::Reads),
    entry("zrangebyscore", Zrangebyscore, -4, ONE, Does::Reads),
    entry("zrangestore", Zrangestore, -5, TWO, Does::Both),
    entry("zrank", Zrank, -3, ONE, Does::Reads),
    entry("zrem", Zrem, -3, ONE, Does::Writes),
    entry("zremrangebylex", Zremrangebylex, 4, ONE, Does::Writes),
    entry("zremrangebyrank", Zremrangebyrank, 4, ONE, Does::Writes),
    entry("zremrangebyscore", Zremrangebyscore, 4, ONE, Does::Writes),
    entry("zrevrange", Zrevrange, -4, ONE, Does::Reads),
    entry("zrevrangebylex", Zrevrangebylex, -4, ONE, Does::Reads),
    entry("zrevrangebyscore", Zrevrangebyscore, -4, ONE, Does::Reads),
    entry("zrevrank", Zrevrank, -3, ONE, Does::Reads),
    entry("zscan", Zscan, -3, ONE, Does::Reads),
    entry("zscore", Zscore, 3, ONE, Does::Reads),
    entry("zunion", Zunion, -3, NONE, Does::Reads),
    entry("zunionstore", Zunionstore, -4, ONE, Does::Both),
];

/// What a command is told that is not in the keys.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    /// Milliseconds since 1970.
    pub now_ms: u64,
    /// What it draws by chance follows from here.
    pub seed: u64,
}

/// The command of this name, however it is written.
pub fn find(name: &[u8]) -> Option<&'static Entry> {
    let name = name.to_ascii_lowercase();
    TABLE.binary_search_by(|entry| entry.name.as_bytes().cmp(&name)).ok().map(|at| &TABLE[at])
}

/// The keys among the words of a command.
pub fn keys<'w>(entry: &Entry, words: &'w [Bytes]) -> Vec<&'w Bytes> {
    let counted = |at: usize| {
        let count = words.get(at).and_then(|count| std::str::from_utf8(count).ok()?.parse().ok());
        words.iter().skip(at + 1).take(count.unwrap_or(0))
    };
    match entry.command {
        Lmpop | Sintercard | Zdiff | Zinter | Zintercard | Zmpop | Zunion => counted(1).collect(),
        Zdiffstore | Zinterstore | Zunionstore => words.iter().skip(1).take(1).chain(counted(2)).collect(),
        Blmpop | Bzmpop => counted(2).collect(),
        Object | Xinfo => words.iter().skip(2).take(1).collect(),
        Xread => streams::read::keys(words).iter().collect(),
        _ => entry.keys(words).collect(),
    }
}

/// Carries out a command that has as many words as it should.
///
/// # Errors
///
/// If something must be read first; then the same call is to be made again.
pub fn run(entry: &Entry, words: &[Bytes], view: &mut dyn View, moment: Moment) -> Result<Reply, Stop> {
    attempt(view, |draft| {
        draft.look_for(keys(entry, words))?;
        carry_out(entry, words, draft, moment)
    })
}

/// The same in a draft, which others may have begun.
pub fn carry_out(entry: &Entry, words: &[Bytes], keys: &mut Draft, moment: Moment) -> Result<Reply, Halt> {
    let (command, mut chance) = (entry.command, Chance::new(moment.seed));
    // By its first letter a name tells what the command is about.
    match entry.name.as_bytes()[0] {
        b'h' => hashes::run(command, words, keys, &mut chance),
        b'o' => encoding::run(words, keys),
        b's' => sets::run(command, words, keys, &mut chance),
        b'x' => streams::run(command, words, keys, moment.now_ms),
        b'z' => sorted_sets::run(command, words, keys, &mut chance),
        _ => lists::run(command, words, keys),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::super::arguments::{DRAWN_MAX, DRAWN_MAX_BYTES};
    use super::super::view::{Memory, Row, Written};
    use super::*;
    use nodenomad_model::collection::Sizes;

    const MOMENT: Moment = Moment { now_ms: 1_700_000_000_000, seed: 1 };

    fn ask(memory: &mut Memory, words: &[&str]) -> Reply {
        let words: Vec<Bytes> = words.iter().map(|word| Bytes::from((*word).to_owned())).collect();
        run(find(&words[0]).unwrap(), &words, memory, MOMENT).unwrap()
    }

    fn line(memory: &mut Memory, line: &str) -> Reply {
        ask(memory, &line.split(' ').collect::<Vec<_>>())
    }

    #[test]
    fn a_time_to_live_stays_with_changes_and_goes_with_a_new_value() {
        let mut memory = Memory::default();
        line(&mut memory, "SADD a 1 2");
        let ends =
            |memory: &Memory| memory.row(&Bytes::from("a")).ok().flatten().map(|row| row.expires_at_ms);
        let row = memory.row(&Bytes::from("a")).ok().flatten().unwrap();
        let row = Some(Row { expires_at_ms: Some(5), ..row });
        memory.write(Bytes::from("a"), Written { row, is_new: false, pages: BTreeMap::new() });
        line(&mut memory, "SADD a 3");
        assert_eq!(ends(&memory), Some(Some(5)));
        line(&mut memory, "SUNIONSTORE a a");
        assert_eq!(ends(&memory), Some(None));
        line(&mut memory, "SPOP a 3");
        assert_eq!(ends(&memory), None);
    }

    #[test]
    fn ids_come_from_the_time_and_rise_when_that_stands_still() {
        let mut memory = Memory::default();
        let mut add = || line(&mut memory, "XADD s * a b");
        assert_eq!([add(), add()], ["1700000000000-0", "1700000000000-1"].map(Reply::bulk));
        assert_eq!(line(&mut memory, "XADD s 1800000000000-5 a b"), Reply::bulk("1800000000000-5"));
        assert_eq!(line(&mut memory, "XADD s * a b"), Reply::bulk("1800000000000-6"));
    }

    #[test]
    fn a_command_that_stops_half_way_has_changed_nothing() {
        let mut memory = Memory::default();
        memory.sizes = Sizes { head_bytes: 160, page_bytes: 160, apart_bytes: 24 };
        for n in 0..100 {
            ask(&mut memory, &["RPUSH", "a", &n.to_string()]);
            ask(&mut memory, &["RPUSH", "b", &n.to_string()]);
        }
        memory.is_cold = true;
        for _ in 0..200 {
            let words = ["LMOVE", "a", "b", "LEFT", "RIGHT"].map(Bytes::from);
            memory.cool();
            while let Err(Stop::Missing(missing)) = run(find(b"lmove").unwrap(), &words, &mut memory, MOMENT)
            {
                memory.read(missing);
            }
        }
        memory.is_cold = false;
        assert_eq!(line(&mut memory, "LLEN a"), Reply::Integer(0));
        let all = (0..100).chain(0..100).map(|n: u8| Reply::bulk(n.to_string()));
        assert_eq!(line(&mut memory, "LRANGE b 0 -1"), Reply::Array(all.collect()));
    }

    #[test]
    fn what_several_sets_need_is_named_together() {
        let mut memory = Memory::default();
        memory.sizes = Sizes { head_bytes: 160, page_bytes: 160, apart_bytes: 24 };
        let names: Vec<String> = (0..20).map(|n| format!("set{n}")).collect();
        for name in &names {
            (0..100).for_each(|n| drop(ask(&mut memory, &["SADD", name, &format!("{name}/{n}")])));
        }
        memory.is_cold = true;
        let words: Vec<Bytes> =
            [&["SUNION".to_owned()], &names[..]].concat().into_iter().map(Bytes::from).collect();
        let mut rounds = 0;
        while let Err(Stop::Missing(missing)) = run(find(b"sunion").unwrap(), &words, &mut memory, MOMENT) {
            memory.read(missing);
            rounds += 1;
        }
        assert!(rounds <= 4, "{rounds}");
    }

    #[test]
    fn no_answer_is_larger_than_can_be_sent() {
        let mut memory = Memory::default();
        line(&mut memory, "SADD s a");
        let refused = |reply: Reply| matches!(reply, Reply::Error(_));
        assert!(refused(line(&mut memory, &format!("SRANDMEMBER s -{}", DRAWN_MAX + 1))));
        assert!(!refused(line(&mut memory, "SRANDMEMBER s -1000")));
        let long = "x".repeat(DRAWN_MAX_BYTES / 1_000);
        ask(&mut memory, &["HSET", "h", "f", &long]);
        assert!(refused(line(&mut memory, "HRANDFIELD h -1001 WITHVALUES")));
    }

    #[test]
    fn keys_are_where_the_command_has_them() {
        assert!(TABLE.is_sorted_by_key(|entry| entry.name), "it is searched by halves");
        for (line, expected) in [
            ("HSET a f 1", "a"),
            ("smove a b x", "a b"),
            ("sunion a b c", "a b c"),
            ("zunion 2 a b WEIGHTS 1 2", "a b"),
            ("zunionstore x 2 a b WITHSCORES", "x a b"),
            ("lmpop 2 a b LEFT", "a b"),
            ("lmpop x a b LEFT", ""),
            ("lmpop 99 a b LEFT", "a b LEFT"),
            ("xread COUNT 2 STREAMS a b 0 0", "a b"),
            ("xread COUNT 2 a b", ""),
            ("xinfo STREAM a", "a"),
        ] {
            let words: Vec<Bytes> = line.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
            let entry = find(&words[0]).unwrap();
            assert!(entry.takes(words.len()), "{line}");
            let found: Vec<&str> =
                keys(entry, &words).iter().map(|key| std::str::from_utf8(key).unwrap()).collect();
            assert_eq!(found.join(" "), expected, "{line}");
        }
    }
}
