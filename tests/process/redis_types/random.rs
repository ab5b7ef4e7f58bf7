//! Generates random collection commands, which may be invalid. The commands use few keys, so that they
//! interact.

use nodenomad_model::data::collection::rng::Rng;

use super::value::Value;

const KEYS: [&str; 5] = ["a", "b", "k1", "k2", "z"];

/// Generates random arguments.
struct Generator<'c>(&'c mut Rng);

impl Generator<'_> {
    fn below(&mut self, limit: usize) -> usize {
        self.0.below(limit as u64) as usize
    }

    /// Picks one of the space-separated alternatives.
    fn pick(&mut self, all: &str) -> String {
        let all: Vec<&str> = all.split(' ').collect();
        all[self.below(all.len())].to_owned()
    }

    fn key(&mut self) -> String {
        KEYS[self.below(KEYS.len())].to_owned()
    }

    /// Returns a field, member or element. There are few enough names to collide, and more than fit in one
    /// page.
    fn name(&mut self) -> String {
        match self.below(12) {
            0 => self.pick("x -7 10.5 3.0e3 9223372036854775807 07"),
            1 => format!("longer-than-what-lies-with-others-{}", self.below(5)),
            _ => format!("n{}", self.below(60)),
        }
    }

    fn number(&mut self) -> String {
        self.pick("0 1 2 3 5 10 50 -1 -2 -5 -50 x 9223372036854775807 -9223372036854775808")
    }

    fn count(&mut self) -> String {
        self.pick("0 1 2 3 5 40 -1 -3 x")
    }

    fn score(&mut self) -> String {
        self.pick("0 1 2 2 3 5 -1 2.5 0.1 1e3 inf -inf x 17 100 -4.75")
    }

    fn limit(&mut self) -> String {
        self.pick("0 1 (1 2 (2 3 5 -inf +inf (inf 2.5 x ( 17")
    }

    fn name_limit(&mut self) -> String {
        self.pick("- + [n1 (n1 [n3 (n30 [n5 [n (x x [")
    }

    fn id(&mut self) -> String {
        let ms = self.below(300);
        self.pick(&format!("{ms} {ms}-0 {ms}-1 {ms}-2 {ms}-* 0 0-0 x 5-x"))
    }

    fn id_limit(&mut self) -> String {
        let ms = self.below(300);
        self.pick(&format!("- + {ms} ({ms} {ms}-1 ({ms}-1 (0-0 x"))
    }

    /// Expands a pattern. `%` placeholders become random arguments, a trailing `*` repeats a word, and other
    /// words are copied.
    fn line(&mut self, pattern: &str) -> Vec<String> {
        let mut args = Vec::new();
        for word in pattern.split(' ') {
            let (times, word) = match word.strip_suffix('*') {
                Some(word) if word.len() > 1 => (1 + self.below(8), word),
                _ => (1, word),
            };
            for _ in 0..times {
                match word {
                    "%k" => args.push(self.key()),
                    "%n" => args.push(self.name()),
                    "%i" => args.push(self.number()),
                    "%c" => args.push(self.count()),
                    "%s" => args.push(self.score()),
                    "%l" => args.push(self.limit()),
                    "%m" => args.push(self.name_limit()),
                    "%d" => args.push(self.id()),
                    "%e" => args.push(self.id_limit()),
                    "%nn" => args.extend([self.name(), self.name()]),
                    "%sn" => args.extend([self.score(), self.name()]),
                    // One of the alternatives, which may be empty.
                    option if option.starts_with('?') => {
                        let all: Vec<&str> = option[1..].split('/').collect();
                        let chosen = all[self.below(all.len())].replace('_', " ");
                        args.extend(if chosen.is_empty() { Vec::new() } else { self.line(&chosen) });
                    }
                    plain => args.push(plain.to_owned()),
                }
            }
        }
        args
    }
}

const HASHES: &str = "HSET %k %nn*|HSET %k %nn*|HSET %k %nn*|HSET %k %n %i|HMSET %k %nn*|HGET %k %n|HMGET %k %n*|HDEL %k %n*|\
    HDEL %k %n*|HEXISTS %k %n|HLEN %k|HSTRLEN %k %n|HKEYS %k|HVALS %k|HGETALL %k|HSETNX %k %n %n|HINCRBY %k %n %i|\
    HINCRBYFLOAT %k %n ?0.1/-2.5/1e3/x/3|HRANDFIELD %k|HRANDFIELD %k %c ?/WITHVALUES/nope|\
    HSCAN %k 0 ?/MATCH_n1*/COUNT_3/COUNT_x/nope|HSET %k %n|HGET %k";
const LISTS: &str = "RPUSH %k %n*|LPUSH %k %n*|RPUSH %k %n*|LPUSH %k %n*|RPUSHX %k %n|LPUSHX %k %n|LPOP %k|RPOP %k|LPOP %k %c|\
    RPOP %k %c|LLEN %k|LRANGE %k %i %i|LINDEX %k %i|LSET %k %c %n|LREM %k %i %n|LTRIM %k %i %i|\
    LINSERT %k ?BEFORE/AFTER/nope %n %n|LPOS %k %n ?/RANK_%i ?/COUNT_%c ?/MAXLEN_%c|\
    LMOVE %k %k ?LEFT/RIGHT ?LEFT/RIGHT/nope|RPOPLPUSH %k %k|LMPOP 2 %k %k ?LEFT/RIGHT ?/COUNT_%c|LMPOP %c %k LEFT";
const SETS: &str = "SADD %k %n*|SADD %k %n*|SADD %k %n*|SADD %k %n*|SREM %k %n*|SCARD %k|SISMEMBER %k %n|SMISMEMBER %k %n*|\
    SMEMBERS %k|SMOVE %k %k %n|SPOP %k|SPOP %k %c|SRANDMEMBER %k|SRANDMEMBER %k %c|SINTER %k %k|SUNION %k %k %k|\
    SDIFF %k %k|SINTERSTORE %k %k %k|SUNIONSTORE %k %k %k|SDIFFSTORE %k %k %k|\
    SINTERCARD ?2/1/3/x %k %k ?/LIMIT_%c|SSCAN %k 0 ?/MATCH_n2*/COUNT_5/COUNT_0";
const SORTED: &str = "ZADD %k %sn*|ZADD %k %sn*|ZADD %k %sn*|ZADD %k ?NX/XX/GT/LT/CH/INCR ?/CH/GT/LT/NX %sn*|\
    ZADD %k ?/NX/XX/GT/LT INCR %s %n|ZINCRBY %k %s %n|ZREM %k %n*|ZCARD %k|ZSCORE %k %n|ZMSCORE %k %n*|\
    ZRANK %k %n ?/WITHSCORE/nope|ZREVRANK %k %n ?/WITHSCORE|ZCOUNT %k %l %l|ZPOPMIN %k ?/%c|\
    ZPOPMAX %k ?/%c|ZMPOP 2 %k %k ?MIN/MAX/nope ?/COUNT_%c|ZRANDMEMBER %k|ZRANDMEMBER %k %c ?/WITHSCORES|\
    ZRANGE %k %i %i ?/REV ?/WITHSCORES|ZRANGE %k %l %l BYSCORE ?/REV ?/LIMIT_%c_%c ?/WITHSCORES|ZREVRANGE %k %i %i|\
    ZRANGEBYSCORE %k %l %l ?/LIMIT_%c_%c ?/WITHSCORES|ZREVRANGEBYSCORE %k %l %l ?/LIMIT_%c_%c ?/WITHSCORES|\
    ZRANGESTORE %k %k %i %i ?/REV|ZRANGESTORE %k %k %l %l BYSCORE ?/LIMIT_%c_%c|ZREMRANGEBYRANK %k %i %i|\
    ZREMRANGEBYSCORE %k %l %l|ZUNION 2 %k %k ?/WEIGHTS_2_0.5/WEIGHTS_1 ?/AGGREGATE_MIN/AGGREGATE_MAX ?/WITHSCORES|\
    ZINTER ?2/1/3 %k %k ?/WEIGHTS_2_3 ?/WITHSCORES|ZDIFF 2 %k %k ?/WITHSCORES|ZUNIONSTORE %k 3 %k %k %k ?/AGGREGATE_MAX|\
    ZINTERSTORE %k 2 %k %k|ZDIFFSTORE %k 2 %k %k|ZINTERCARD 2 %k %k ?/LIMIT_%c|ZSCAN %k 0 ?/MATCH_n3*/COUNT_4|SADD %k %n*";
/// All members have the same score, because lexicographic order is undefined otherwise.
const NAMES: &str = "ZADD %k 0 %n 0 %n 0 %n|ZADD %k 0 %n 0 %n 0 %n|ZADD %k 0 %n 0 %n 0 %n 0 %n 0 %n|ZREM %k %n*|ZRANGEBYLEX %k %m %m ?/LIMIT_%c_%c|\
    ZREVRANGEBYLEX %k %m %m ?/LIMIT_%c_%c|ZLEXCOUNT %k %m %m|ZREMRANGEBYLEX %k %m %m|ZRANGE %k %m %m BYLEX ?/REV|\
    ZRANGESTORE %k %k %m %m BYLEX";
const STREAMS: &str = "XADD %k %d %nn|XADD %k %d %nn*|XADD %k %d %nn|XADD %k ?NOMKSTREAM/MAXLEN_%c/MAXLEN_=_%c/MINID_%d %d %nn|\
    XADD %k MAXLEN %c LIMIT 3 %d %nn|XDEL %k %d*|XLEN %k|XRANGE %k %e %e ?/COUNT_%c|XREVRANGE %k %e %e ?/COUNT_%c|\
    XTRIM %k ?MAXLEN/MINID/nope ?/= %i|XREAD ?/COUNT_%c STREAMS %k %k %d %d|XREAD STREAMS %k ?$/0/>|\
    XSETID %k %d ?/ENTRIESADDED_%i ?/MAXDELETEDID_%d|XINFO STREAM %k ?/FULL|XINFO GROUPS %k|XADD %k %d %n";

/// `%g` is a stream and a group, `%u` a consumer, `%p` an ID that may be pending, and `%t` an idle time that is either
/// zero or far from every idle time in the test.
const GROUPS: &str = "XGROUP CREATE %g ?0/$/%p/- ?/MKSTREAM/MKSTREAM_ENTRIESREAD_%c/ENTRIESREAD_%c/nope|\
    XGROUP CREATE %g 0 MKSTREAM|XGROUP SETID %g ?0/$/%p/%p/-/+/x ?//ENTRIESREAD_%c/MKSTREAM|\
    XGROUP ?CREATECONSUMER/CREATECONSUMER/DELCONSUMER/DESTROY/nope %g ?%u/%u/%u/|\
    XREADGROUP GROUP ?g/g/h %u ?/COUNT_%c ?///NOACK STREAMS ?a/a/b >|XREADGROUP GROUP g %u COUNT 3 STREAMS a >|\
    XREADGROUP COUNT %c GROUP ?g/h %u STREAMS a ?b_>/b_0/ ?>/0/%p/%p/$/x|XACK %g %p*|XACK %g %p ?/x|XPENDING %g|\
    XPENDING %g ?/IDLE_%t ?-/-/%p/%e ?+/+/%p/%e %c ?/%u|\
    XCLAIM %g %u %t %p* ?/IDLE_9000000/TIME_5/IDLE_-9000000/IDLE_x ?/RETRYCOUNT_%c ?/FORCE ?/JUSTID ?////LASTID_%p/nope|\
    XAUTOCLAIM %g %u %t ?0/-/%p/%e ?/COUNT_%c/COUNT_1 ?/JUSTID|XINFO GROUPS ?a/b|XINFO CONSUMERS %g|\
    XINFO STREAM ?a/b ?/FULL/FULL_COUNT_%c|XDEL ?a/b %p|XTRIM ?a/b ?MINID_%p/MAXLEN_40/MAXLEN_20/MAXLEN_%c";

/// Returns a command for consumer groups, or one that appends to their streams. IDs grow with `step`.
pub fn group_command(rng: &mut Rng, step: usize) -> Vec<String> {
    let mut generator = Generator(rng);
    let patterns: Vec<&str> = GROUPS.split('|').collect();
    let pattern = match generator.below(300) {
        0 => "?DEL_a/DEL_b/SET_b_x",
        1..80 => "XADD ?a/a/b %a %nn",
        _ => patterns[generator.below(patterns.len())],
    };
    let mut args = Vec::new();
    for arg in generator.line(pattern) {
        match arg.as_str() {
            "%g" => args.extend([generator.pick("a a a b"), generator.pick("g g h")]),
            "%u" => args.push(generator.pick("ann bob STREAMS longer-than-what-lies-with-others")),
            "%p" => args.push(format!(
                "{}-{}",
                (step / 8).saturating_sub(generator.below(20)),
                generator.below(2)
            )),
            "%a" => args.push(format!("{}-*", step / 8)),
            "%t" => args.push(generator.pick("0 0 0 -1 5000000 5000000 x")),
            _ => args.push(arg),
        }
    }
    args
}

/// `%f` is a `FIELDS` clause, and `%v` one with values. All times are far from the clocks of both servers, or zero.
const EXPIRY: &str = "HSET %k %nn*|HSET %k %nn*|HDEL %k %n*|HLEN %k|HGET %k %n|HSETNX %k %n %n|HINCRBY %k %n 1|\
    HRANDFIELD %k ?2/-2|HSCAN %k 0 ?NOVALUES/COUNT_3_NOVALUES/|?HEXPIRE/HPEXPIRE %k ?0/-1/x ?/NX/XX/GT/LT %f|\
    HEXPIREAT %k ?1/4000000000/4000000001/4000000002/99999999999999 ?//NX/XX/GT/LT/GT_LT %f|\
    HPEXPIREAT %k ?1/4000000000000/4000000000500/4000000002000 %f ?//NX/XX/GT/LT/nope|HPERSIST %k %f|\
    ?HTTL/HPTTL/HEXPIRETIME/HPEXPIRETIME %k %f|HPEXPIRETIME %k %f|HGETDEL %k %f|\
    HGETEX %k ?/PERSIST/EX_0/PXAT_1/EXAT_4000000001/PXAT_4000000000500/KEEPTTL/PX_-1 %f ?/////PERSIST|\
    HSETEX %k ?//FNX/FXX ?/KEEPTTL/PX_0/EXAT_4000000001/PXAT_4000000000500/EX_x %v|HSETEX %k %v EXAT 4000000002";

/// Returns a command for hashes with expiring fields.
pub fn expiry_command(rng: &mut Rng) -> Vec<String> {
    let mut generator = Generator(rng);
    let patterns: Vec<&str> = EXPIRY.split('|').collect();
    let pattern = match generator.below(200) {
        0 => "?DEL_%k/DEL_z/SET_z_x",
        _ => patterns[generator.below(patterns.len())],
    };
    let mut args = Vec::new();
    for arg in generator.line(pattern) {
        if arg != "%f" && arg != "%v" {
            args.push(arg);
            continue;
        }
        let count = 1 + generator.below(8);
        let stated = if generator.below(20) == 0 { generator.below(4) } else { count };
        args.extend(["FIELDS".to_owned(), stated.to_string()]);
        args.extend((0..if arg == "%v" { 2 * count } else { count }).map(|_| generator.name()));
    }
    args
}

/// Returns the next command. Each seed mostly uses one data type, and occasionally another.
pub fn command(rng: &mut Rng, seed: u64) -> Vec<String> {
    let types = [HASHES, LISTS, SETS, SORTED, NAMES, STREAMS];
    let mut generator = Generator(rng);
    match generator.below(60) {
        0 => return generator.line("DEL %k"),
        1 => return generator.line("SET %k x"),
        _ => {}
    }
    let own = types[(seed / 2) as usize % types.len()];
    let is_other = own != NAMES && generator.below(40) == 0;
    let from = if is_other { [HASHES, LISTS, SETS, SORTED, STREAMS][generator.below(5)] } else { own };
    let patterns: Vec<&str> = from.split('|').collect();
    let pattern = patterns[generator.below(patterns.len())];
    generator.line(pattern)
}

/// Returns commands that read every key completely.
pub fn read_all_commands(mut execute: impl FnMut(&[String]) -> Value) -> Vec<Vec<String>> {
    let mut all = Vec::new();
    for key in KEYS {
        let kind = execute(&["TYPE".to_owned(), key.to_owned()]);
        let line = match kind.text() {
            Some("hash") => format!("HGETALL {key}"),
            Some("list") => format!("LRANGE {key} 0 -1"),
            Some("set") => format!("SMEMBERS {key}"),
            Some("zset") => format!("ZRANGE {key} 0 -1 WITHSCORES"),
            Some("stream") => format!("XINFO STREAM {key} FULL COUNT 0"),
            _ => continue,
        };
        all.push(line.split(' ').map(str::to_owned).collect());
    }
    all
}
