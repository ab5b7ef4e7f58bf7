//! Which commands there are, and what each takes.

use Command::*;

use nodenomad_gateway::CommandKind;

/// A command that this door knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    // About the connection.
    Auth,
    Client,
    Cluster,
    CommandInfo,
    Config,
    Discard,
    Echo,
    Exec,
    Hello,
    Info,
    Multi,
    Ping,
    Quit,
    Readonly,
    Reset,
    Select,
    Time,
    Unwatch,
    Watch,
    // About scripts.
    Eval,
    EvalRo,
    Evalsha,
    EvalshaRo,
    Script,
    // About messages.
    Psubscribe,
    Publish,
    Pubsub,
    Punsubscribe,
    Subscribe,
    Unsubscribe,
    // About keys, whatever they hold.
    Copy,
    Dbsize,
    Del,
    Exists,
    Expire,
    Expireat,
    Expiretime,
    Flushall,
    Flushdb,
    Keys,
    Persist,
    Pexpire,
    Pexpireat,
    Pexpiretime,
    Pttl,
    Rename,
    Renamenx,
    Scan,
    Touch,
    Ttl,
    Type,
    Unlink,
    // About strings.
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
    Msetnx,
    Psetex,
    Set,
    Setex,
    Setnx,
    Setrange,
    Strlen,
    Substr,
    // Those that wait for something to come.
    Blmove,
    Blmpop,
    Blpop,
    Brpop,
    Brpoplpush,
    Bzmpop,
    Bzpopmax,
    Bzpopmin,
    // About how keys are kept.
    Object,
    // About hashes.
    Hdel,
    Hexists,
    Hget,
    Hgetall,
    Hincrby,
    Hincrbyfloat,
    Hkeys,
    Hlen,
    Hmget,
    Hmset,
    Hrandfield,
    Hscan,
    Hset,
    Hsetnx,
    Hstrlen,
    Hvals,
    // About lists.
    Lindex,
    Linsert,
    Llen,
    Lmove,
    Lmpop,
    Lpop,
    Lpos,
    Lpush,
    Lpushx,
    Lrange,
    Lrem,
    Lset,
    Ltrim,
    Rpop,
    Rpoplpush,
    Rpush,
    Rpushx,
    // About sets.
    Sadd,
    Scard,
    Sdiff,
    Sdiffstore,
    Sinter,
    Sintercard,
    Sinterstore,
    Sismember,
    Smembers,
    Smismember,
    Smove,
    Spop,
    Srandmember,
    Srem,
    Sscan,
    Sunion,
    Sunionstore,
    // About sorted sets.
    Zadd,
    Zcard,
    Zcount,
    Zdiff,
    Zdiffstore,
    Zincrby,
    Zinter,
    Zintercard,
    Zinterstore,
    Zlexcount,
    Zmpop,
    Zmscore,
    Zpopmax,
    Zpopmin,
    Zrandmember,
    Zrange,
    Zrangebylex,
    Zrangebyscore,
    Zrangestore,
    Zrank,
    Zrem,
    Zremrangebylex,
    Zremrangebyrank,
    Zremrangebyscore,
    Zrevrange,
    Zrevrangebylex,
    Zrevrangebyscore,
    Zrevrank,
    Zscan,
    Zscore,
    Zunion,
    Zunionstore,
    // About streams.
    Xadd,
    Xdel,
    Xinfo,
    Xlen,
    Xrange,
    Xread,
    Xrevrange,
    Xsetid,
    Xtrim,
}

impl Command {
    /// Whether it runs a script, or has to do with those there are.
    pub fn is_about_scripts(self) -> bool {
        matches!(self, Eval | EvalRo | Evalsha | EvalshaRo | Script)
    }

    /// Whether it can end a `MULTI`, a watch or a subscription.
    pub fn releases_memory(self) -> bool {
        matches!(self, Discard | Exec | Punsubscribe | Unsubscribe | Unwatch)
    }

    /// Whether others see something else of a connection that has sent it.
    pub fn is_about_connection(self) -> bool {
        matches!(
            self,
            Auth | Client | Hello | Psubscribe | Punsubscribe | Reset | Select | Subscribe | Unsubscribe
        )
    }
}

impl Entry {
    /// As it is counted.
    pub fn kind(&self) -> CommandKind {
        match (self.command, self.does) {
            (Exec, _) => CommandKind::Transaction,
            (Eval | EvalRo | Evalsha | EvalshaRo, _) => CommandKind::Script,
            (Blmove | Blmpop | Blpop | Brpop | Brpoplpush | Bzmpop | Bzpopmax | Bzpopmin | Xread, _) => {
                CommandKind::Waiting
            }
            (Command::Keys | Dbsize | Flushall | Flushdb | Scan, _) => CommandKind::Scan,
            (Psubscribe | Publish | Pubsub | Punsubscribe | Subscribe | Unsubscribe, _) => {
                CommandKind::Message
            }
            (_, Does::Reads) => CommandKind::Read,
            (_, Does::Writes | Does::Both) => CommandKind::Write,
            (_, Does::Nothing) => CommandKind::Other,
        }
    }
}

/// Which words of a command are keys: the first, the last (from the end if negative), and every how many.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keys(pub i32, pub i32, pub i32);

/// What a command does to its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Does {
    /// It has none, or is judged by itself.
    Nothing,
    Reads,
    Writes,
    /// It changes what is there, or tells it.
    Both,
}

/// A line of the table.
#[derive(Debug)]
pub struct Entry {
    pub name: &'static str,
    pub command: Command,
    /// Words, the name included; at least so many if negative.
    pub arity: i32,
    pub keys: Keys,
    pub does: Does,
}

const fn entry(name: &'static str, command: Command, arity: i32, keys: Keys, does: Does) -> Entry {
    Entry { name, command, arity, keys, does }
}

const NONE: Keys = Keys(0, 0, 0);
const ONE: Keys = Keys(1, 1, 1);
const ALL: Keys = Keys(1, -1, 1);
const PAIRS: Keys = Keys(1, -1, 2);
const TWO: Keys = Keys(1, 2, 1);

/// All of them, by name.
pub const TABLE: &[Entry] = &[
    entry("append", Append, 3, ONE, Does::Both),
    entry("auth", Auth, -2, NONE, Does::Nothing),
    entry("client", Client, -2, NONE, Does::Nothing),
    entry("cluster", Cluster, -2, NONE, Does::Nothing),
    entry("command", CommandInfo, -1, NONE, Does::Nothing),
    entry("config", Config, -2, NONE, Does::Nothing),
    entry("copy", Copy, -3, TWO, Does::Both),
    entry("dbsize", Dbsize, 1, NONE, Does::Nothing),
    entry("decr", Decr, 2, ONE, Does::Both),
    entry("decrby", Decrby, 3, ONE, Does::Both),
    entry("del", Del, -2, ALL, Does::Writes),
    entry("discard", Discard, 1, NONE, Does::Nothing),
    entry("echo", Echo, 2, NONE, Does::Nothing),
    entry("eval", Eval, -3, NONE, Does::Nothing),
    entry("eval_ro", EvalRo, -3, NONE, Does::Nothing),
    entry("evalsha", Evalsha, -3, NONE, Does::Nothing),
    entry("evalsha_ro", EvalshaRo, -3, NONE, Does::Nothing),
    entry("exec", Exec, 1, NONE, Does::Nothing),
    entry("exists", Exists, -2, ALL, Does::Reads),
    entry("expire", Expire, -3, ONE, Does::Writes),
    entry("expireat", Expireat, -3, ONE, Does::Writes),
    entry("expiretime", Expiretime, 2, ONE, Does::Reads),
    entry("flushall", Flushall, -1, NONE, Does::Nothing),
    entry("flushdb", Flushdb, -1, NONE, Does::Nothing),
    entry("get", Get, 2, ONE, Does::Reads),
    entry("getdel", Getdel, 2, ONE, Does::Both),
    entry("getex", Getex, -2, ONE, Does::Both),
    entry("getrange", Getrange, 4, ONE, Does::Reads),
    entry("getset", Getset, 3, ONE, Does::Both),
    entry("hello", Hello, -1, NONE, Does::Nothing),
    entry("incr", Incr, 2, ONE, Does::Both),
    entry("incrby", Incrby, 3, ONE, Does::Both),
    entry("incrbyfloat", Incrbyfloat, 3, ONE, Does::Both),
    entry("info", Info, -1, NONE, Does::Nothing),
    entry("keys", Command::Keys, 2, NONE, Does::Nothing),
    entry("mget", Mget, -2, ALL, Does::Reads),
    entry("mset", Mset, -3, PAIRS, Does::Writes),
    entry("msetnx", Msetnx, -3, PAIRS, Does::Both),
    entry("multi", Multi, 1, NONE, Does::Nothing),
    entry("persist", Persist, 2, ONE, Does::Writes),
    entry("pexpire", Pexpire, -3, ONE, Does::Writes),
    entry("pexpireat", Pexpireat, -3, ONE, Does::Writes),
    entry("pexpiretime", Pexpiretime, 2, ONE, Does::Reads),
    entry("ping", Ping, -1, NONE, Does::Nothing),
    entry("psetex", Psetex, 4, ONE, Does::Writes),
    entry("psubscribe", Psubscribe, -2, NONE, Does::Nothing),
    entry("pttl", Pttl, 2, ONE, Does::Reads),
    entry("publish", Publish, 3, NONE, Does::Nothing),
    entry("pubsub", Pubsub, -2, NONE, Does::Nothing),
    entry("punsubscribe", Punsubscribe, -1, NONE, Does::Nothing),
    entry("quit", Quit, -1, NONE, Does::Nothing),
    entry("readonly", Readonly, 1, NONE, Does::Nothing),
    entry("rename", Rename, 3, TWO, Does::Both),
    entry("renamenx", Renamenx, 3, TWO, Does::Both),
    entry("reset", Reset, 1, NONE, Does::Nothing),
    entry("scan", Scan, -2, NONE, Does::Nothing),
    entry("script", Script, -2, NONE, Does::Nothing),
    entry("select", Select, 2, NONE, Does::Nothing),
    entry("set", Set, -3, ONE, Does::Writes),
    entry("setex", Setex, 4, ONE, Does::Writes),
    entry("setnx", Setnx, 3, ONE, Does::Both),
    entry("setrange", Setrange, 4, ONE, Does::Both),
    entry("strlen", Strlen, 2, ONE, Does::Reads),
    entry("subscribe", Subscribe, -2, NONE, Does::Nothing),
    entry("substr", Substr, 4, ONE, Does::Reads),
    entry("time", Time, 1, NONE, Does::Nothing),
    entry("touch", Touch, -2, ALL, Does::Reads),
    entry("ttl", Ttl, 2, ONE, Does::Reads),
    entry("type", Type, 2, ONE, Does::Reads),
    entry("unlink", Unlink, -2, ALL, Does::Writes),
    entry("unsubscribe", Unsubscribe, -1, NONE, Does::Nothing),
    entry("unwatch", Unwatch, 1, NONE, Does::Nothing),
    entry("watch", Watch, -2, ALL, Does::Reads),
];

/// The command of this name, however it is written.
pub fn find(name: &[u8]) -> Option<&'static Entry> {
    let name = name.to_ascii_lowercase();
    TABLE.binary_search_by(|entry| entry.name.as_bytes().cmp(&name)).ok().map(|at| &TABLE[at])
}

impl Entry {
    /// Whether a command may have so many words.
    pub fn takes(&self, words: usize) -> bool {
        match usize::try_from(self.arity) {
            Ok(exactly) => words == exactly,
            Err(_) => words >= self.arity.unsigned_abs() as usize,
        }
    }

    /// The keys among its words.
    pub fn keys<'a, T>(&self, words: &'a [T]) -> impl Iterator<Item = &'a T> {
        let Keys(first, last, step) = self.keys;
        let end = if last < 0 { words.len() as i32 + last } else { last };
        let count = if first == 0 { 0 } else { (end + 1 - first).max(0) as usize };
        words.iter().skip(first as usize).take(count).step_by(step.max(1) as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_is_found_however_it_is_written() {
        assert!(TABLE.is_sorted_by_key(|entry| entry.name), "it is searched by halves");
        for entry in TABLE {
            assert_eq!(
                find(entry.name.to_uppercase().as_bytes()).map(|found| found.command),
                Some(entry.command)
            );
        }
        assert!(find(b"gett").is_none());
    }

    #[test]
    fn keys_are_where_the_table_says() {
        let keys = |line: &str| {
            let words: Vec<&str> = line.split(' ').collect();
            let entry = find(words[0].as_bytes()).unwrap();
            assert!(entry.takes(words.len()), "{line}");
            entry.keys(&words).copied().collect::<Vec<_>>().join(" ")
        };
        assert_eq!(keys("set a 1 ex 5"), "a");
        assert_eq!(keys("mset a 1 b 2"), "a b");
        assert_eq!(keys("del a b c"), "a b c");
        assert_eq!(keys("rename a b"), "a b");
        assert_eq!(keys("ping x"), "");
        assert!(!find(b"get").unwrap().takes(3) && !find(b"set").unwrap().takes(2));
    }
}
