//! The command table: each command's name, arity, key positions and kind of access.

use Command::*;

use nodenomad_gateway::CommandKind;

/// A command that the gateway supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    // Connection and server commands.
    Asking,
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
    Lastsave,
    Latency,
    Monitor,
    Multi,
    Ping,
    Quit,
    Readonly,
    Readwrite,
    Reset,
    Role,
    Select,
    Sentinel,
    Slowlog,
    Time,
    Unwatch,
    Wait,
    Waitaof,
    Watch,
    // Scripting.
    Eval,
    EvalRo,
    Evalsha,
    EvalshaRo,
    Fcall,
    FcallRo,
    Function,
    Script,
    // Pub/sub.
    Psubscribe,
    Publish,
    Pubsub,
    Punsubscribe,
    Spublish,
    Ssubscribe,
    Subscribe,
    Sunsubscribe,
    Unsubscribe,
    // Generic key commands.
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
    Move,
    Persist,
    Pexpire,
    Pexpireat,
    Pexpiretime,
    Pttl,
    Randomkey,
    Rename,
    Renamenx,
    Scan,
    Touch,
    Ttl,
    Type,
    Unlink,
    // Strings.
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
    // Commands that interpret whole values.
    Bitcount,
    Bitfield,
    BitfieldRo,
    Bitop,
    Bitpos,
    Dump,
    Geoadd,
    Geodist,
    Geohash,
    Geopos,
    Georadius,
    GeoradiusRo,
    Georadiusbymember,
    GeoradiusbymemberRo,
    Geosearch,
    Geosearchstore,
    Getbit,
    Lcs,
    Memory,
    Pfadd,
    Pfcount,
    Pfmerge,
    Restore,
    Setbit,
    Sort,
    SortRo,
    // Blocking commands.
    Blmove,
    Blmpop,
    Blpop,
    Brpop,
    Brpoplpush,
    Bzmpop,
    Bzpopmax,
    Bzpopmin,
    // Value encoding.
    Object,
    // Hashes.
    Hdel,
    Hexists,
    Hexpire,
    Hexpireat,
    Hexpiretime,
    Hget,
    Hgetall,
    Hgetdel,
    Hgetex,
    Hincrby,
    Hincrbyfloat,
    Hkeys,
    Hlen,
    Hmget,
    Hmset,
    Hpersist,
    Hpexpire,
    Hpexpireat,
    Hpexpiretime,
    Hpttl,
    Hrandfield,
    Hscan,
    Hset,
    Hsetex,
    Hsetnx,
    Hstrlen,
    Httl,
    Hvals,
    // Lists.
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
    // Sets.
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
    // Sorted sets.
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
    // Streams.
    Xack,
    Xadd,
    Xautoclaim,
    Xclaim,
    Xdel,
    Xgroup,
    Xinfo,
    Xlen,
    Xpending,
    Xrange,
    Xread,
    Xreadgroup,
    Xrevrange,
    Xsetid,
    Xtrim,
}

impl Command {
    /// Whether the command runs or manages scripts.
    pub fn is_scripting(self) -> bool {
        matches!(self, Eval | EvalRo | Evalsha | EvalshaRo | Fcall | FcallRo | Function | Script)
    }

    /// Whether a command on collections or other structured values depends on the current time.
    pub fn uses_current_time(self) -> bool {
        matches!(self, Restore | Xack | Xadd | Xautoclaim | Xclaim | Xdel | Xgroup | Xinfo | Xlen | Xpending)
            || matches!(self, Xrange | Xread | Xreadgroup | Xrevrange | Xsetid | Xtrim)
            || matches!(self, Hexpire | Hexpireat | Hgetex | Hpexpire | Hpexpireat | Hpttl | Hsetex | Httl)
    }

    /// Whether the command can end a `MULTI`, a watch or a subscription.
    pub fn releases_memory(self) -> bool {
        matches!(self, Discard | Exec | Punsubscribe | Sunsubscribe | Unsubscribe | Unwatch)
    }

    /// Whether the command can change the connection state that other clients see.
    pub fn changes_connection_state(self) -> bool {
        matches!(
            self,
            Auth | Client | Hello | Psubscribe | Punsubscribe | Reset | Select | Subscribe | Unsubscribe
        ) || matches!(self, Monitor | Ssubscribe | Sunsubscribe)
    }
}

impl CommandEntry {
    /// The command's category in metrics.
    pub fn kind(&self) -> CommandKind {
        match (self.command, self.access) {
            (Exec, _) => CommandKind::Transaction,
            (Eval | EvalRo | Evalsha | EvalshaRo | Fcall | FcallRo, _) => CommandKind::Script,
            (Blmove | Blmpop | Blpop | Brpop | Brpoplpush | Bzmpop | Bzpopmax | Bzpopmin | Xread, _) => {
                CommandKind::Blocking
            }
            (Xreadgroup, _) => CommandKind::Blocking,
            (Command::Keys | Dbsize | Flushall | Flushdb | Randomkey | Scan, _) => CommandKind::Scan,
            (Psubscribe | Publish | Pubsub | Punsubscribe | Subscribe | Unsubscribe, _) => {
                CommandKind::Message
            }
            (Spublish | Ssubscribe | Sunsubscribe, _) => CommandKind::Message,
            (_, KeyAccess::Read) => CommandKind::Read,
            (_, KeyAccess::Write | KeyAccess::ReadWrite) => CommandKind::Write,
            (_, KeyAccess::None) => CommandKind::Other,
        }
    }
}

/// Which arguments are keys: the first index, the last index (from the end if negative), and the step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyPositions(pub i32, pub i32, pub i32);

/// How a command accesses its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyAccess {
    /// The command has no keys, or performs its own authorization.
    None,
    Read,
    Write,
    /// The command writes, and also depends on or returns the stored value.
    ReadWrite,
}

/// An entry of a command table.
#[derive(Debug)]
pub struct CommandEntry {
    pub name: &'static str,
    pub command: Command,
    /// The number of arguments, including the command name. A negative number is a minimum.
    pub arity: i32,
    pub keys: KeyPositions,
    pub access: KeyAccess,
}

pub(crate) const fn entry(
    name: &'static str,
    command: Command,
    arity: i32,
    keys: KeyPositions,
    access: KeyAccess,
) -> CommandEntry {
    CommandEntry { name, command, arity, keys, access }
}

/// No keys, or none at fixed positions.
pub(crate) const NONE: KeyPositions = KeyPositions(0, 0, 0);
pub(crate) const ONE: KeyPositions = KeyPositions(1, 1, 1);
pub(crate) const ALL: KeyPositions = KeyPositions(1, -1, 1);
const PAIRS: KeyPositions = KeyPositions(1, -1, 2);
pub(crate) const TWO: KeyPositions = KeyPositions(1, 2, 1);

/// The commands other than collection and blocking commands, sorted by name.
pub const TABLE: &[CommandEntry] = &[
    entry("append", Append, 3, ONE, KeyAccess::ReadWrite),
    entry("asking", Asking, 1, NONE, KeyAccess::None),
    entry("auth", Auth, -2, NONE, KeyAccess::None),
    entry("client", Client, -2, NONE, KeyAccess::None),
    entry("cluster", Cluster, -2, NONE, KeyAccess::None),
    entry("command", CommandInfo, -1, NONE, KeyAccess::None),
    entry("config", Config, -2, NONE, KeyAccess::None),
    entry("copy", Copy, -3, TWO, KeyAccess::ReadWrite),
    entry("dbsize", Dbsize, 1, NONE, KeyAccess::None),
    entry("decr", Decr, 2, ONE, KeyAccess::ReadWrite),
    entry("decrby", Decrby, 3, ONE, KeyAccess::ReadWrite),
    entry("del", Del, -2, ALL, KeyAccess::Write),
    entry("discard", Discard, 1, NONE, KeyAccess::None),
    entry("echo", Echo, 2, NONE, KeyAccess::None),
    entry("eval", Eval, -3, NONE, KeyAccess::None),
    entry("eval_ro", EvalRo, -3, NONE, KeyAccess::None),
    entry("evalsha", Evalsha, -3, NONE, KeyAccess::None),
    entry("evalsha_ro", EvalshaRo, -3, NONE, KeyAccess::None),
    entry("exec", Exec, 1, NONE, KeyAccess::None),
    entry("exists", Exists, -2, ALL, KeyAccess::Read),
    entry("expire", Expire, -3, ONE, KeyAccess::Write),
    entry("expireat", Expireat, -3, ONE, KeyAccess::Write),
    entry("expiretime", Expiretime, 2, ONE, KeyAccess::Read),
    entry("fcall", Fcall, -3, NONE, KeyAccess::None),
    entry("fcall_ro", FcallRo, -3, NONE, KeyAccess::None),
    entry("flushall", Flushall, -1, NONE, KeyAccess::None),
    entry("flushdb", Flushdb, -1, NONE, KeyAccess::None),
    entry("function", Function, -2, NONE, KeyAccess::None),
    entry("get", Get, 2, ONE, KeyAccess::Read),
    entry("getdel", Getdel, 2, ONE, KeyAccess::ReadWrite),
    entry("getex", Getex, -2, ONE, KeyAccess::ReadWrite),
    entry("getrange", Getrange, 4, ONE, KeyAccess::Read),
    entry("getset", Getset, 3, ONE, KeyAccess::ReadWrite),
    entry("hello", Hello, -1, NONE, KeyAccess::None),
    entry("incr", Incr, 2, ONE, KeyAccess::ReadWrite),
    entry("incrby", Incrby, 3, ONE, KeyAccess::ReadWrite),
    entry("incrbyfloat", Incrbyfloat, 3, ONE, KeyAccess::ReadWrite),
    entry("info", Info, -1, NONE, KeyAccess::None),
    entry("keys", Command::Keys, 2, NONE, KeyAccess::None),
    entry("lastsave", Lastsave, 1, NONE, KeyAccess::None),
    entry("latency", Latency, -2, NONE, KeyAccess::None),
    entry("mget", Mget, -2, ALL, KeyAccess::Read),
    entry("monitor", Monitor, 1, NONE, KeyAccess::None),
    entry("move", Move, 3, ONE, KeyAccess::ReadWrite),
    entry("mset", Mset, -3, PAIRS, KeyAccess::Write),
    entry("msetnx", Msetnx, -3, PAIRS, KeyAccess::ReadWrite),
    entry("multi", Multi, 1, NONE, KeyAccess::None),
    entry("persist", Persist, 2, ONE, KeyAccess::Write),
    entry("pexpire", Pexpire, -3, ONE, KeyAccess::Write),
    entry("pexpireat", Pexpireat, -3, ONE, KeyAccess::Write),
    entry("pexpiretime", Pexpiretime, 2, ONE, KeyAccess::Read),
    entry("ping", Ping, -1, NONE, KeyAccess::None),
    entry("psetex", Psetex, 4, ONE, KeyAccess::Write),
    entry("psubscribe", Psubscribe, -2, NONE, KeyAccess::None),
    entry("pttl", Pttl, 2, ONE, KeyAccess::Read),
    entry("publish", Publish, 3, NONE, KeyAccess::None),
    entry("pubsub", Pubsub, -2, NONE, KeyAccess::None),
    entry("punsubscribe", Punsubscribe, -1, NONE, KeyAccess::None),
    entry("quit", Quit, -1, NONE, KeyAccess::None),
    entry("randomkey", Randomkey, 1, NONE, KeyAccess::None),
    entry("readonly", Readonly, 1, NONE, KeyAccess::None),
    entry("readwrite", Readwrite, 1, NONE, KeyAccess::None),
    entry("rename", Rename, 3, TWO, KeyAccess::ReadWrite),
    entry("renamenx", Renamenx, 3, TWO, KeyAccess::ReadWrite),
    entry("reset", Reset, 1, NONE, KeyAccess::None),
    entry("role", Role, 1, NONE, KeyAccess::None),
    entry("scan", Scan, -2, NONE, KeyAccess::None),
    entry("script", Script, -2, NONE, KeyAccess::None),
    entry("select", Select, 2, NONE, KeyAccess::None),
    entry("sentinel", Sentinel, -2, NONE, KeyAccess::None),
    entry("set", Set, -3, ONE, KeyAccess::Write),
    entry("setex", Setex, 4, ONE, KeyAccess::Write),
    entry("setnx", Setnx, 3, ONE, KeyAccess::ReadWrite),
    entry("setrange", Setrange, 4, ONE, KeyAccess::ReadWrite),
    entry("slowlog", Slowlog, -2, NONE, KeyAccess::None),
    entry("spublish", Spublish, 3, NONE, KeyAccess::None),
    entry("ssubscribe", Ssubscribe, -2, NONE, KeyAccess::None),
    entry("strlen", Strlen, 2, ONE, KeyAccess::Read),
    entry("subscribe", Subscribe, -2, NONE, KeyAccess::None),
    entry("substr", Substr, 4, ONE, KeyAccess::Read),
    entry("sunsubscribe", Sunsubscribe, -1, NONE, KeyAccess::None),
    entry("time", Time, 1, NONE, KeyAccess::None),
    entry("touch", Touch, -2, ALL, KeyAccess::Read),
    entry("ttl", Ttl, 2, ONE, KeyAccess::Read),
    entry("type", Type, 2, ONE, KeyAccess::Read),
    entry("unlink", Unlink, -2, ALL, KeyAccess::Write),
    entry("unsubscribe", Unsubscribe, -1, NONE, KeyAccess::None),
    entry("unwatch", Unwatch, 1, NONE, KeyAccess::None),
    entry("wait", Wait, 3, NONE, KeyAccess::None),
    entry("waitaof", Waitaof, 4, NONE, KeyAccess::None),
    entry("watch", Watch, -2, ALL, KeyAccess::Read),
];

/// Finds commands by name, ignoring case. Each command is looked up several times on its way through the gateway, so
/// names are compared as integers and nothing is allocated.
pub struct CommandIndex(Vec<(PackedName, &'static CommandEntry)>);

/// A name in lower case, padded with zeros, and its length.
type PackedName = (u64, u64, u64, usize);

impl CommandIndex {
    pub fn new(entries: impl IntoIterator<Item = &'static CommandEntry>) -> CommandIndex {
        let packed = |entry: &CommandEntry| pack(entry.name.as_bytes()).expect("command names are short");
        let mut index: Vec<_> = entries.into_iter().map(|entry| (packed(entry), entry)).collect();
        index.sort_unstable_by_key(|(name, _)| *name);
        CommandIndex(index)
    }

    pub fn find(&self, name: &[u8]) -> Option<&'static CommandEntry> {
        let at = self.0.binary_search_by_key(&pack(name)?, |(name, _)| *name).ok()?;
        Some(self.0[at].1)
    }
}

fn pack(name: &[u8]) -> Option<PackedName> {
    let mut words = [[0; 8]; 3];
    words.as_flattened_mut().get_mut(..name.len())?.copy_from_slice(name);
    words.as_flattened_mut().make_ascii_lowercase();
    let [first, second, third] = words.map(u64::from_le_bytes);
    Some((first, second, third, name.len()))
}

impl CommandEntry {
    /// Whether the command accepts this number of arguments, including its name.
    pub fn accepts_arity(&self, arg_count: usize) -> bool {
        match usize::try_from(self.arity) {
            Ok(exactly) => arg_count == exactly,
            Err(_) => arg_count >= self.arity.unsigned_abs() as usize,
        }
    }

    /// The arguments that are keys.
    pub fn keys<'a, T>(&self, args: &'a [T]) -> impl Iterator<Item = &'a T> {
        let KeyPositions(first, last, step) = self.keys;
        let end = if last < 0 { args.len() as i32 + last } else { last };
        let count = if first == 0 { 0 } else { (end + 1 - first).max(0) as usize };
        args.iter().skip(first as usize).take(count).step_by(step.max(1) as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(name: &[u8]) -> Option<&'static CommandEntry> {
        CommandIndex::new(TABLE).find(name)
    }

    #[test]
    fn lookup_ignores_case() {
        for entry in TABLE {
            assert_eq!(
                find(entry.name.to_uppercase().as_bytes()).map(|found| found.command),
                Some(entry.command)
            );
        }
        for name in [&b"gett"[..], b"get\0", b"", &[b'x'; 100]] {
            assert!(find(name).is_none(), "{name:?}");
        }
    }

    #[test]
    fn keys_are_extracted_by_position() {
        let keys = |line: &str| {
            let args: Vec<&str> = line.split(' ').collect();
            let entry = find(args[0].as_bytes()).unwrap();
            assert!(entry.accepts_arity(args.len()), "{line}");
            entry.keys(&args).copied().collect::<Vec<_>>().join(" ")
        };
        assert_eq!(keys("set a 1 ex 5"), "a");
        assert_eq!(keys("mset a 1 b 2"), "a b");
        assert_eq!(keys("del a b c"), "a b c");
        assert_eq!(keys("rename a b"), "a b");
        assert_eq!(keys("ping x"), "");
        assert!(!find(b"get").unwrap().accepts_arity(3) && !find(b"set").unwrap().accepts_arity(2));
    }
}
