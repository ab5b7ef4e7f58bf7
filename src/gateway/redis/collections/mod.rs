//! The table of collection commands, their key positions, and dispatch to the module for each type.
//!
//! A command either has all the data that it needs in memory, or stops without effect. Its result depends
//! only on that data and on the time and random seed in [`CommandContext`], so executing it again gives the
//! same result.

pub mod range_removal;
pub mod rebuild;
pub mod view;
pub mod arguments;
pub mod reply_budget;
pub mod hashes;
pub mod hash_expiry;
pub mod lists;
pub mod sorted_sets;
pub mod sets;
pub mod streams;
pub mod object_encoding;
pub mod store_option;

use std::sync::LazyLock;

use Command::*;
use bytes::Bytes;
use nodenomad_model::clock::cluster_time::PendingStep;
use nodenomad_model::data::collection::rng::Rng;
use nodenomad_resp::reply::Reply;

use crate::collections::view::{AttemptError, KeyView, attempt};
use crate::command_table::{ALL, Command, CommandEntry, CommandIndex, KeyAccess, NONE, ONE, TWO, entry};

/// The collection commands, sorted by name.
pub const TABLE: &[CommandEntry] = &[
    entry("hdel", Hdel, -3, ONE, KeyAccess::Write),
    entry("hexists", Hexists, 3, ONE, KeyAccess::Read),
    entry("hexpire", Hexpire, -6, ONE, KeyAccess::Write),
    entry("hexpireat", Hexpireat, -6, ONE, KeyAccess::Write),
    entry("hexpiretime", Hexpiretime, -5, ONE, KeyAccess::Read),
    entry("hget", Hget, 3, ONE, KeyAccess::Read),
    entry("hgetall", Hgetall, 2, ONE, KeyAccess::Read),
    entry("hgetdel", Hgetdel, -5, ONE, KeyAccess::ReadWrite),
    entry("hgetex", Hgetex, -5, ONE, KeyAccess::ReadWrite),
    entry("hincrby", Hincrby, 4, ONE, KeyAccess::ReadWrite),
    entry("hincrbyfloat", Hincrbyfloat, 4, ONE, KeyAccess::ReadWrite),
    entry("hkeys", Hkeys, 2, ONE, KeyAccess::Read),
    entry("hlen", Hlen, 2, ONE, KeyAccess::Read),
    entry("hmget", Hmget, -3, ONE, KeyAccess::Read),
    entry("hmset", Hmset, -4, ONE, KeyAccess::Write),
    entry("hpersist", Hpersist, -5, ONE, KeyAccess::Write),
    entry("hpexpire", Hpexpire, -6, ONE, KeyAccess::Write),
    entry("hpexpireat", Hpexpireat, -6, ONE, KeyAccess::Write),
    entry("hpexpiretime", Hpexpiretime, -5, ONE, KeyAccess::Read),
    entry("hpttl", Hpttl, -5, ONE, KeyAccess::Read),
    entry("hrandfield", Hrandfield, -2, ONE, KeyAccess::Read),
    entry("hscan", Hscan, -3, ONE, KeyAccess::Read),
    entry("hset", Hset, -4, ONE, KeyAccess::Write),
    entry("hsetex", Hsetex, -6, ONE, KeyAccess::Write),
    entry("hsetnx", Hsetnx, 4, ONE, KeyAccess::ReadWrite),
    entry("hstrlen", Hstrlen, 3, ONE, KeyAccess::Read),
    entry("httl", Httl, -5, ONE, KeyAccess::Read),
    entry("hvals", Hvals, 2, ONE, KeyAccess::Read),
    entry("lindex", Lindex, 3, ONE, KeyAccess::Read),
    entry("linsert", Linsert, 5, ONE, KeyAccess::ReadWrite),
    entry("llen", Llen, 2, ONE, KeyAccess::Read),
    entry("lmove", Lmove, 5, TWO, KeyAccess::ReadWrite),
    entry("lmpop", Lmpop, -4, NONE, KeyAccess::ReadWrite),
    entry("lpop", Lpop, -2, ONE, KeyAccess::ReadWrite),
    entry("lpos", Lpos, -3, ONE, KeyAccess::Read),
    entry("lpush", Lpush, -3, ONE, KeyAccess::Write),
    entry("lpushx", Lpushx, -3, ONE, KeyAccess::ReadWrite),
    entry("lrange", Lrange, 4, ONE, KeyAccess::Read),
    entry("lrem", Lrem, 4, ONE, KeyAccess::ReadWrite),
    entry("lset", Lset, 4, ONE, KeyAccess::Write),
    entry("ltrim", Ltrim, 4, ONE, KeyAccess::Write),
    entry("object", Object, -2, NONE, KeyAccess::Read),
    entry("rpop", Rpop, -2, ONE, KeyAccess::ReadWrite),
    entry("rpoplpush", Rpoplpush, 3, TWO, KeyAccess::ReadWrite),
    entry("rpush", Rpush, -3, ONE, KeyAccess::Write),
    entry("rpushx", Rpushx, -3, ONE, KeyAccess::ReadWrite),
    entry("sadd", Sadd, -3, ONE, KeyAccess::Write),
    entry("scard", Scard, 2, ONE, KeyAccess::Read),
    entry("sdiff", Sdiff, -2, ALL, KeyAccess::Read),
    entry("sdiffstore", Sdiffstore, -3, ALL, KeyAccess::ReadWrite),
    entry("sinter", Sinter, -2, ALL, KeyAccess::Read),
    entry("sintercard", Sintercard, -3, NONE, KeyAccess::Read),
    entry("sinterstore", Sinterstore, -3, ALL, KeyAccess::ReadWrite),
    entry("sismember", Sismember, 3, ONE, KeyAccess::Read),
    entry("smembers", Smembers, 2, ONE, KeyAccess::Read),
    entry("smismember", Smismember, -3, ONE, KeyAccess::Read),
    entry("smove", Smove, 4, TWO, KeyAccess::ReadWrite),
    entry("spop", Spop, -2, ONE, KeyAccess::ReadWrite),
    entry("srandmember", Srandmember, -2, ONE, KeyAccess::Read),
    entry("srem", Srem, -3, ONE, KeyAccess::Write),
    entry("sscan", Sscan, -3, ONE, KeyAccess::Read),
    entry("sunion", Sunion, -2, ALL, KeyAccess::Read),
    entry("sunionstore", Sunionstore, -3, ALL, KeyAccess::ReadWrite),
    entry("xack", Xack, -4, ONE, KeyAccess::Write),
    entry("xadd", Xadd, -5, ONE, KeyAccess::Write),
    entry("xautoclaim", Xautoclaim, -6, ONE, KeyAccess::ReadWrite),
    entry("xclaim", Xclaim, -6, ONE, KeyAccess::ReadWrite),
    entry("xdel", Xdel, -3, ONE, KeyAccess::Write),
    entry("xgroup", Xgroup, -2, NONE, KeyAccess::Write),
    entry("xinfo", Xinfo, -2, NONE, KeyAccess::Read),
    entry("xlen", Xlen, 2, ONE, KeyAccess::Read),
    entry("xpending", Xpending, -3, ONE, KeyAccess::Read),
    entry("xrange", Xrange, -4, ONE, KeyAccess::Read),
    entry("xread", Xread, -4, NONE, KeyAccess::Read),
    entry("xreadgroup", Xreadgroup, -7, NONE, KeyAccess::ReadWrite),
    entry("xrevrange", Xrevrange, -4, ONE, KeyAccess::Read),
    entry("xsetid", Xsetid, -3, ONE, KeyAccess::Write),
    entry("xtrim", Xtrim, -4, ONE, KeyAccess::Write),
    entry("zadd", Zadd, -4, ONE, KeyAccess::Write),
    entry("zcard", Zcard, 2, ONE, KeyAccess::Read),
    entry("zcount", Zcount, 4, ONE, KeyAccess::Read),
    entry("zdiff", Zdiff, -3, NONE, KeyAccess::Read),
    entry("zdiffstore", Zdiffstore, -4, ONE, KeyAccess::ReadWrite),
    entry("zincrby", Zincrby, 4, ONE, KeyAccess::ReadWrite),
    entry("zinter", Zinter, -3, NONE, KeyAccess::Read),
    entry("zintercard", Zintercard, -3, NONE, KeyAccess::Read),
    entry("zinterstore", Zinterstore, -4, ONE, KeyAccess::ReadWrite),
    entry("zlexcount", Zlexcount, 4, ONE, KeyAccess::Read),
    entry("zmpop", Zmpop, -4, NONE, KeyAccess::ReadWrite),
    entry("zmscore", Zmscore, -3, ONE, KeyAccess::Read),
    entry("zpopmax", Zpopmax, -2, ONE, KeyAccess::ReadWrite),
    entry("zpopmin", Zpopmin, -2, ONE, KeyAccess::ReadWrite),
    entry("zrandmember", Zrandmember, -2, ONE, KeyAccess::Read),
    entry("zrange", Zrange, -4, ONE, KeyAccess::Read),
    entry("zrangebylex", Zrangebylex, -4, ONE, KeyAccess::Read),
    entry("zrangebyscore", Zrangebyscore, -4, ONE, KeyAccess::Read),
    entry("zrangestore", Zrangestore, -5, TWO, KeyAccess::ReadWrite),
    entry("zrank", Zrank, -3, ONE, KeyAccess::Read),
    entry("zrem", Zrem, -3, ONE, KeyAccess::Write),
    entry("zremrangebylex", Zremrangebylex, 4, ONE, KeyAccess::Write),
    entry("zremrangebyrank", Zremrangebyrank, 4, ONE, KeyAccess::Write),
    entry("zremrangebyscore", Zremrangebyscore, 4, ONE, KeyAccess::Write),
    entry("zrevrange", Zrevrange, -4, ONE, KeyAccess::Read),
    entry("zrevrangebylex", Zrevrangebylex, -4, ONE, KeyAccess::Read),
    entry("zrevrangebyscore", Zrevrangebyscore, -4, ONE, KeyAccess::Read),
    entry("zrevrank", Zrevrank, -3, ONE, KeyAccess::Read),
    entry("zscan", Zscan, -3, ONE, KeyAccess::Read),
    entry("zscore", Zscore, 3, ONE, KeyAccess::Read),
    entry("zunion", Zunion, -3, NONE, KeyAccess::Read),
    entry("zunionstore", Zunionstore, -4, ONE, KeyAccess::ReadWrite),
];

/// The inputs of a command other than its arguments and the stored data.
#[derive(Clone, Copy, Debug)]
pub struct CommandContext {
    /// Milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// The step by which a new TTL is extended.
    pub step: PendingStep,
    /// The seed for the command's random choices.
    pub seed: u64,
}

impl CommandContext {
    /// A context without a pending step.
    pub const fn new(now_ms: u64, seed: u64) -> CommandContext {
        CommandContext { now_ms, step: PendingStep { ms: 0 }, seed }
    }
}

/// Looks up a collection command by name, ignoring case.
pub fn find(name: &[u8]) -> Option<&'static CommandEntry> {
    static INDEX: LazyLock<CommandIndex> = LazyLock::new(|| CommandIndex::new(TABLE));
    INDEX.find(name)
}

/// The arguments of a command that are keys.
pub fn keys<'w>(entry: &CommandEntry, args: &'w [Bytes]) -> Vec<&'w Bytes> {
    let counted = |at: usize| {
        let count = args.get(at).and_then(|count| std::str::from_utf8(count).ok()?.parse().ok());
        args.iter().skip(at + 1).take(count.unwrap_or(0))
    };
    match entry.command {
        Lmpop | Sintercard | Zdiff | Zinter | Zintercard | Zmpop | Zunion => counted(1).collect(),
        Zdiffstore | Zinterstore | Zunionstore => args.iter().skip(1).take(1).chain(counted(2)).collect(),
        Blmpop | Bzmpop => counted(2).collect(),
        Memory | Object | Xgroup | Xinfo => args.iter().skip(2).take(1).collect(),
        Sort | Georadius | Georadiusbymember => {
            entry.keys(args).chain(store_option::destination(entry.command, args)).collect()
        }
        Xread => streams::read::keys(args).iter().collect(),
        Xreadgroup => streams::read_group::keys(args).iter().collect(),
        _ => entry.keys(args).collect(),
    }
}

/// Executes a command whose arity has been validated.
///
/// # Errors
///
/// If rows must be read first. The caller reads them and repeats the call.
pub fn run(
    entry: &CommandEntry,
    args: &[Bytes],
    view: &mut dyn KeyView,
    context: CommandContext,
) -> Result<Reply, AttemptError> {
    attempt(view, |buffer| {
        buffer.prefetch(keys(entry, args))?;
        let mut rng = Rng::new(context.seed);
        // The first letter of a command's name identifies the collection type.
        match entry.name.as_bytes()[0] {
            b'h' if hash_expiry::has_fields_clause(entry.command) => {
                hash_expiry::run(entry, args, buffer, context.now_ms, context.step)
            }
            b'h' => hashes::run(entry.command, args, buffer, &mut rng),
            b'o' => object_encoding::run(args, buffer),
            b's' => sets::run(entry.command, args, buffer, &mut rng),
            b'x' => streams::run(entry, args, buffer, context.now_ms),
            b'z' => sorted_sets::run(entry.command, args, buffer, &mut rng),
            _ => lists::run(entry.command, args, buffer),
        }
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use nodenomad_model::data::collection::stream::{Id, Stream};
    use nodenomad_model::data::collection::{Changes, Collection, Sizes};

    use super::*;
    use crate::collections::arguments::{SAMPLE_MAX, SAMPLE_MAX_BYTES};
    use crate::collections::streams::groups::DELIVERED_MAX;
    use crate::collections::view::{CommandError, KeyRow, KeyWrite, MemoryView, WriteBuffer};

    const CONTEXT: CommandContext = CommandContext::new(1_700_000_000_000, 1);

    fn run_command(memory: &mut MemoryView, args: &[&str]) -> Reply {
        let args: Vec<Bytes> = args.iter().map(|arg| Bytes::from((*arg).to_owned())).collect();
        run(find(&args[0]).unwrap(), &args, memory, CONTEXT).unwrap()
    }

    fn run_line(memory: &mut MemoryView, line: &str) -> Reply {
        run_command(memory, &line.split(' ').collect::<Vec<_>>())
    }

    #[test]
    fn ttl_survives_updates_and_is_cleared_by_replacement() {
        let mut memory = MemoryView::default();
        run_line(&mut memory, "SADD a 1 2");
        let expiry =
            |memory: &MemoryView| memory.row(&Bytes::from("a")).ok().flatten().map(|row| row.expires_at_ms);
        let row = memory.row(&Bytes::from("a")).ok().flatten().unwrap();
        let row = Some(KeyRow { expires_at_ms: Some(5), ..row });
        memory.write(Bytes::from("a"), KeyWrite { row, is_new: false, pages: BTreeMap::new() });
        run_line(&mut memory, "SADD a 3");
        assert_eq!(expiry(&memory), Some(Some(5)));
        run_line(&mut memory, "SUNIONSTORE a a");
        assert_eq!(expiry(&memory), Some(None));
        run_line(&mut memory, "SPOP a 3");
        assert_eq!(expiry(&memory), None);
    }

    #[test]
    fn stream_ids_follow_the_clock_and_increase_when_it_stalls() {
        let mut memory = MemoryView::default();
        let mut add = || run_line(&mut memory, "XADD s * a b");
        assert_eq!([add(), add()], ["1700000000000-0", "1700000000000-1"].map(Reply::bulk));
        assert_eq!(run_line(&mut memory, "XADD s 1800000000000-5 a b"), Reply::bulk("1800000000000-5"));
        assert_eq!(run_line(&mut memory, "XADD s * a b"), Reply::bulk("1800000000000-6"));
    }

    #[test]
    fn interrupted_command_changes_nothing() {
        let mut memory = MemoryView::default();
        memory.sizes = Sizes { head_bytes: 160, page_bytes: 160, apart_bytes: 24 };
        for n in 0..100 {
            run_command(&mut memory, &["RPUSH", "a", &n.to_string()]);
            run_command(&mut memory, &["RPUSH", "b", &n.to_string()]);
        }
        memory.is_cold = true;
        for _ in 0..200 {
            let args = ["LMOVE", "a", "b", "LEFT", "RIGHT"].map(Bytes::from);
            memory.evict_all();
            while let Err(AttemptError::Missing(missing)) =
                run(find(b"lmove").unwrap(), &args, &mut memory, CONTEXT)
            {
                memory.read(missing);
            }
        }
        memory.is_cold = false;
        assert_eq!(run_line(&mut memory, "LLEN a"), Reply::Integer(0));
        let all = (0..100).chain(0..100).map(|n: u8| Reply::bulk(n.to_string()));
        assert_eq!(run_line(&mut memory, "LRANGE b 0 -1"), Reply::Array(all.collect()));
    }

    #[test]
    fn intersection_with_a_limit_reads_few_pages() {
        for (add, count) in [("SADD # ", "SINTERCARD"), ("ZADD # 1 ", "ZINTERCARD")] {
            let mut memory = MemoryView::default();
            memory.sizes = Sizes { head_bytes: 320, page_bytes: 160, apart_bytes: 24 };
            for n in 0..1000 {
                run_line(&mut memory, &format!("{}{n}", add.replace('#', "a")));
                run_line(&mut memory, &format!("{}{}", add.replace('#', "b"), n + 997));
            }
            for (limit, common) in [(0, 3), (2, 2), (9, 3)] {
                assert_eq!(
                    run_line(&mut memory, &format!("{count} 2 a b LIMIT {limit}")),
                    Reply::Integer(common)
                );
            }
            memory.is_cold = true;
            let args = [count, "2", "a", "a", "LIMIT", "1"].map(Bytes::from);
            let mut rows = 0;
            while let Err(AttemptError::Missing(missing)) =
                run(find(&args[0]).unwrap(), &args, &mut memory, CONTEXT)
            {
                rows += missing.len();
                memory.read(missing);
            }
            assert!(rows <= 20, "{count} has read {rows} rows");
        }
    }

    #[test]
    fn missing_pages_of_several_sets_are_reported_together() {
        let mut memory = MemoryView::default();
        memory.sizes = Sizes { head_bytes: 160, page_bytes: 160, apart_bytes: 24 };
        let names: Vec<String> = (0..20).map(|n| format!("set{n}")).collect();
        for name in &names {
            (0..100).for_each(|n| drop(run_command(&mut memory, &["SADD", name, &format!("{name}/{n}")])));
        }
        memory.is_cold = true;
        let args: Vec<Bytes> =
            [&["SUNION".to_owned()], &names[..]].concat().into_iter().map(Bytes::from).collect();
        let mut rounds = 0;
        while let Err(AttemptError::Missing(missing)) =
            run(find(b"sunion").unwrap(), &args, &mut memory, CONTEXT)
        {
            memory.read(missing);
            rounds += 1;
        }
        assert!(rounds <= 4, "{rounds}");
    }

    #[test]
    fn oversized_random_samples_are_rejected() {
        let mut memory = MemoryView::default();
        run_line(&mut memory, "SADD s a");
        let refused = |reply: Reply| matches!(reply, Reply::Error(_));
        assert!(refused(run_line(&mut memory, &format!("SRANDMEMBER s -{}", SAMPLE_MAX + 1))));
        assert!(!refused(run_line(&mut memory, "SRANDMEMBER s -1000")));
        let long = "x".repeat(SAMPLE_MAX_BYTES / 1_000);
        run_command(&mut memory, &["HSET", "h", "f", &long]);
        assert!(refused(run_line(&mut memory, "HRANDFIELD h -1001 WITHVALUES")));
    }

    /// Stores the collection that `fill` returns under the key `k`, with a TTL.
    fn filled(fill: impl FnOnce(&WriteBuffer) -> Result<Changes, CommandError>) -> MemoryView {
        let (mut memory, key) = (MemoryView::default(), Bytes::from("k"));
        let created = attempt(&mut memory, |keys| keys.update(&key, fill(keys)?).map(|()| Reply::OK));
        assert_eq!(created, Ok(Reply::OK));
        let row = memory.row(&key).ok().flatten().map(|row| KeyRow { expires_at_ms: Some(5), ..row });
        memory.write(key, KeyWrite { row, is_new: false, pages: BTreeMap::new() });
        memory
    }

    /// A stream with the entries `1-0` to `count-0`.
    fn long_stream(count: u64) -> MemoryView {
        filled(|keys| {
            let mut stream: Stream = keys.create()?;
            (1..=count)
                .try_for_each(|ms| stream.append(Id { ms, sequence: 0 }, &["f".into(), "v".into()]))?;
            Ok(stream.finish()?)
        })
    }

    #[test]
    fn long_backlog_is_delivered_in_parts() {
        let mut memory = long_stream(DELIVERED_MAX + 7);
        run_line(&mut memory, "XGROUP CREATE k g 0");
        for expected in [DELIVERED_MAX, 7] {
            let reply = run_line(&mut memory, "XREADGROUP GROUP g c NOACK STREAMS k >");
            let Reply::Named(streams) = reply else { panic!("{reply:?}") };
            assert!(matches!(&streams[0].1, Reply::Array(entries) if entries.len() as u64 == expected));
        }
    }

    #[test]
    fn polling_a_group_rarely_writes() {
        let mut memory = long_stream(1);
        run_line(&mut memory, "XGROUP CREATE k g $");
        let args = ["XREADGROUP", "GROUP", "g", "c", "STREAMS", "k", ">"].map(Bytes::from);
        let (first, retry) = (find(b"xreadgroup").unwrap(), &streams::read_group::RETRY);
        for (entry, now_ms, writes) in
            [(first, 0, true), (first, 999, false), (retry, 5000, false), (first, 5000, true)]
        {
            let before = memory.row(&args[5]).ok();
            assert_eq!(run(entry, &args, &mut memory, CommandContext::new(now_ms, 1)), Ok(Reply::NilArray));
            assert_eq!(memory.row(&args[5]).ok() != before, writes, "{} at {now_ms}", entry.name);
        }
    }

    #[test]
    fn key_arguments_are_extracted() {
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
            ("xgroup CREATE a g 0", "a"),
            ("xreadgroup GROUP STREAMS STREAMS NOACK STREAMS a b > 0", "a b"),
        ] {
            let args: Vec<Bytes> = line.split(' ').map(|arg| Bytes::from(arg.to_owned())).collect();
            let entry = find(&args[0]).unwrap();
            assert!(entry.accepts_arity(args.len()), "{line}");
            let found: Vec<&str> =
                keys(entry, &args).iter().map(|key| std::str::from_utf8(key).unwrap()).collect();
            assert_eq!(found.join(" "), expected, "{line}");
        }
    }
}
