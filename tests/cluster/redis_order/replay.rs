//! Replays the history of concurrent clients on a real Redis, one command at a time and in commit order.
//!
//! Clients on three nodes send *requests*: a plain `INCR clock`, or random commands in a pipeline, a `MULTI` block or a
//! script. Every request increments `clock`, so its reply contains its position in commit order. Except for the plain
//! `INCR`, a request also appends its ID to `log`, which shows whether one without a reply has committed, and when.
//!
//! Redis must then give the same replies, messages and final state. The messages of a request without a reply are not
//! compared, because they can be lost with the client's node.

#[path = "../../process/support/skip.rs"]
mod skip;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_net::planted_bug::{Bug, plant};
use nodenomad_net::rng::Rng;
use nodenomad_simulation::resp::{RespConnection, RespReply, encode, parse, split_args};
use nodenomad_simulation::{SEED_VARIABLE, run};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::{Cluster, ask, words};

const CLIENTS: usize = 12;
const REQUESTS_PER_CLIENT: usize = 10;
const REDIS_TIMEOUT: Duration = Duration::from_secs(20);
/// In database 0 they are in three shards. In database 1 they are in one, so that their writes share commits.
const KEYS: &str = "clock log text list hash zset";
/// `#` stands for a unique value that starts with the request's ID.
const COMMANDS: [&str; 13] = [
    "SET text #",
    "APPEND text #",
    "GET text",
    "GETDEL text",
    "RPUSH list #",
    "LPOP list",
    "LRANGE list 0 -1",
    "HINCRBY hash count 3",
    "HSET hash last #",
    "HGET hash last",
    "ZADD zset 1 #",
    "ZPOPMIN zset",
    "DEL list zset",
];
const PUBLICATIONS: [&str; 2] = ["PUBLISH news #", "PUBLISH alerts #"];
const SUBSCRIPTIONS: [&str; 2] = ["SUBSCRIBE news", "SUBSCRIBE alerts"];
const LAST_PUBLICATION: &str = "PUBLISH news end";
const LAST_MESSAGE: &str = "message news end";
const STATE: [&str; 6] = [
    "GET clock",
    "LRANGE log 0 -1",
    "GET text",
    "LRANGE list 0 -1",
    "HMGET hash count last",
    "ZRANGE zset 0 -1",
];
/// Runs each of its arguments as a command.
const SCRIPT: &str = "local replies = {} for i, line in ipairs(ARGV) do local args = {} \
    for word in string.gmatch(line, '%S+') do args[#args + 1] = word end \
    replies[i] = redis.call(unpack(args)) end return replies";

/// Commands that take effect at one position in commit order.
struct Request {
    id: String,
    commands: Vec<Vec<String>>,
    /// `None` if the outcome is unknown.
    replies: Option<Vec<RespReply>>,
    sent_at: Instant,
    ended_at: Instant,
}

/// What the clients of a cluster have seen. Requests that have failed without any effect are left out.
struct History {
    requests: Vec<Request>,
    /// For each subscriber.
    messages: Vec<Vec<String>>,
    /// The replies to [`STATE`].
    state: Vec<String>,
}

impl Request {
    fn position(&self) -> Option<i64> {
        self.replies.as_ref()?.iter().find_map(|reply| match reply {
            RespReply::Integer(position) => Some(*position),
            RespReply::Array(Some(items)) => words(items.first()?).parse().ok(),
            _ => None,
        })
    }
}

fn script(lines: &[String]) -> Vec<String> {
    let keys = split_args(KEYS);
    [vec!["EVAL".to_owned(), SCRIPT.to_owned(), keys.len().to_string()], keys, lines.to_vec()].concat()
}

fn writes_same_key(one: &str, other: &str) -> bool {
    let writes = |line: &str, key: &str| {
        !["GET ", "LRANGE ", "HGET "].iter().any(|read| line.starts_with(read))
            && line.split(' ').any(|word| word == key)
    };
    KEYS.split(' ').any(|key| writes(one, key) && writes(other, key))
}

fn random_commands(rng: &Rng, id: &str) -> Vec<Vec<String>> {
    let pick = |choices: &[&'static str]| choices[rng.between(0, choices.len() as u64) as usize];
    let kind = rng.between(0, 5);
    let mut lines = vec!["INCR clock".to_owned(), format!("RPUSH log {id}")];
    for number in 0..4 {
        // `PUBLISH` would end the transaction of a pipeline.
        let line = if kind > 1 && rng.between(0, 2) == 0 { pick(&PUBLICATIONS) } else { pick(&COMMANDS) };
        // So would a second write of a key, because the keys are in several shards.
        if kind == 1 && lines.iter().any(|earlier| writes_same_key(earlier, line)) {
            continue;
        }
        lines.push(line.replace('#', &format!("{id}/{number}")));
    }
    let plain = |lines: &[String]| Vec::from_iter(lines.iter().map(|line| split_args(line)));
    let block =
        |commands: Vec<Vec<String>>| [vec![split_args("MULTI")], commands, vec![split_args("EXEC")]].concat();
    match kind {
        0 => plain(&lines[..1]),
        1 => plain(&lines),
        2 => block(plain(&lines)),
        3 => block([plain(&lines[..3]), vec![script(&lines[3..5])], plain(&lines[5..])].concat()),
        _ => vec![script(&lines)],
    }
}

/// Runs the clients. With `kills_leader`, node 0 crashes after a third of their requests.
async fn record(
    cluster: &Cluster,
    subscribers: &mut [RespConnection],
    database: u8,
    kills_leader: bool,
) -> History {
    let connect = async |n: usize| {
        let mut connection = cluster.connect(n).await;
        assert_eq!(ask(&mut connection, &format!("SELECT {database}")).await, "OK");
        connection
    };
    let mut observer = connect(1).await;
    ask(&mut observer, &format!("DEL {KEYS}")).await;
    let requests = RefCell::new(Vec::new());
    let client = async |n: usize| {
        let mut connection = connect(n).await;
        for number in 0..REQUESTS_PER_CLIENT {
            sleep(cluster.world.random_duration_ms(0, 20)).await;
            let id = format!("{n}-{number}");
            let commands = random_commands(&cluster.world.rng, &id);
            let sent_at = Instant::now();
            let replies = connection.pipeline(&commands).await;
            let is_closed = replies.is_none();
            let replies = match replies.as_ref().and_then(|replies| replies.last()) {
                Some(RespReply::Error(error)) => match error.split(' ').next() {
                    Some("UNCERTAIN") => None,
                    Some("LOADING" | "TRYAGAIN" | "UNAVAILABLE") => continue,
                    _ => panic!("{commands:?}: {error}"),
                },
                _ => replies,
            };
            requests.borrow_mut().push(Request { id, commands, replies, sent_at, ended_at: Instant::now() });
            if kills_leader && requests.borrow().len() == CLIENTS * REQUESTS_PER_CLIENT / 3 {
                cluster.world.machine(0).crash();
            }
            if is_closed {
                break;
            }
        }
    };
    join_all((0..CLIENTS).map(client)).await;
    // Lets the cluster resolve the transactions of the crashed node.
    sleep(Duration::from_secs(if kills_leader { 15 } else { 0 })).await;
    let mut state = Vec::new();
    for command in STATE {
        state.push(ask(&mut observer, command).await);
    }
    ask(&mut observer, LAST_PUBLICATION).await;
    let mut messages = Vec::new();
    for subscriber in subscribers {
        let mut received = Vec::new();
        loop {
            match words(&subscriber.receive().await.expect("the subscriber stays connected")) {
                message if message == LAST_MESSAGE => break,
                message => received.push(message),
            }
        }
        messages.push(received);
    }
    History { requests: requests.into_inner(), messages, state }
}

impl History {
    /// The committed requests. `None` is a plain `INCR` without a reply.
    fn commit_order(&self) -> Result<Vec<Option<&Request>>, String> {
        let mut by_position = BTreeMap::new();
        for request in self.requests.iter().filter(|request| request.replies.is_some()) {
            if by_position.insert(request.position(), request).is_some() {
                return Err(format!("two requests have the position {:?}", request.position()));
            }
        }
        let by_id = BTreeMap::from_iter(self.requests.iter().map(|request| (&request.id[..], request)));
        let mut log = self.state[1].split(' ').filter_map(|id| by_id.get(id).copied()).peekable();
        let mut order = Vec::new();
        for position in
            1..=self.state[0].parse::<i64>().map_err(|_| format!("the clock is {}", self.state[0]))?
        {
            // No other reply depends on whether a plain `INCR` comes before or after a request without a reply.
            let known = by_position.remove(&Some(position));
            let logged =
                log.next_if(|next| known.map_or(next.replies.is_none(), |known| known.id == next.id));
            order.push(known.or(logged));
        }
        let unknown_increments =
            self.requests.iter().filter(|it| it.replies.is_none() && it.commands == [["INCR", "clock"]]);
        if !by_position.is_empty()
            || order.iter().filter(|it| it.is_none()).count() > unknown_increments.count()
        {
            return Err(format!("the clock of {} does not match the requests", self.state[0]));
        }
        Ok(order)
    }

    /// Returns the first difference from Redis.
    fn replay(&self, redis: &Redis) -> Result<(), String> {
        let mut connection = redis.connect();
        connection.ask("FLUSHALL");
        connection.ask("CLIENT KILL TYPE pubsub");
        let mut subscribers = Vec::from_iter(self.messages.iter().map(|_| redis.connect()));
        for subscriber in &mut subscribers {
            SUBSCRIPTIONS.iter().for_each(|command| drop(subscriber.ask(command)));
        }
        let mut last_sent_at = None;
        for request in self.commit_order()? {
            let Some(Request { id, commands, replies, sent_at, ended_at }) = request else {
                connection.ask("INCR clock");
                continue;
            };
            let expected = Vec::from_iter(commands.iter().map(|args| connection.call(args)));
            if let Some(replies) = replies {
                compare(&format!("replies to {commands:?}"), replies, &expected)?;
                if Some(*ended_at) < last_sent_at {
                    return Err(format!("request {id} ended before an earlier one was sent"));
                }
                last_sent_at = last_sent_at.max(Some(*sent_at));
            }
        }
        compare("final state", &self.state, &STATE.map(|command| connection.ask(command)))?;
        connection.ask(LAST_PUBLICATION);
        let unknown =
            BTreeSet::from_iter(self.requests.iter().filter(|it| it.replies.is_none()).map(|it| &it.id[..]));
        let is_compared = |message: &String| !message.split([' ', '/']).any(|word| unknown.contains(word));
        for (subscriber, received) in subscribers.iter_mut().zip(&self.messages) {
            let expected =
                std::iter::repeat_with(|| words(&subscriber.receive())).take_while(|it| it != LAST_MESSAGE);
            let received = Vec::from_iter(received.iter().filter(|message| is_compared(message)).cloned());
            compare("messages", &received, &Vec::from_iter(expected.filter(is_compared)))?;
        }
        Ok(())
    }
}

fn compare<T: Debug + PartialEq>(what: &str, ours: &[T], theirs: &[T]) -> Result<(), String> {
    match (0..ours.len().max(theirs.len())).find(|at| ours.get(*at) != theirs.get(*at)) {
        Some(at) => {
            Err(format!("{what}: number {at} is {:?}, but {:?} in Redis", ours.get(at), theirs.get(at)))
        }
        None => Ok(()),
    }
}

/// A Redis 7.2 server that listens on a socket in its directory.
struct Redis {
    process: Child,
    directory: TempDir,
}

struct RedisConnection {
    stream: UnixStream,
    input: Vec<u8>,
}

impl Redis {
    fn start() -> Option<Redis> {
        let program = std::env::var("NODENOMAD_REDIS_SERVER").unwrap_or_else(|_| "redis-server".to_owned());
        let banner =
            Command::new(&program).arg("--version").output().map(|output| output.stdout).unwrap_or_default();
        if !String::from_utf8_lossy(&banner).contains(" v=7.2.") {
            skip::skip("redis", "Redis 7.2 is not installed");
            return None;
        }
        let directory = TempDir::new().unwrap();
        let mut command = Command::new(&program);
        command.args(["--port", "0", "--save", "", "--maxmemory", "64mb", "--unixsocket"]);
        command.arg(directory.path().join("socket")).arg("--dir").arg(directory.path());
        Some(Redis { process: command.stdout(Stdio::null()).spawn().unwrap(), directory })
    }

    fn connect(&self) -> RedisConnection {
        let begin = std::time::Instant::now();
        let stream = loop {
            match UnixStream::connect(self.directory.path().join("socket")) {
                Ok(stream) => break stream,
                Err(error) => assert!(begin.elapsed() < REDIS_TIMEOUT, "cannot connect to Redis: {error}"),
            }
        };
        stream.set_read_timeout(Some(REDIS_TIMEOUT)).unwrap();
        RedisConnection { stream, input: Vec::new() }
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
    }
}

impl RedisConnection {
    fn ask(&mut self, command: &str) -> String {
        words(&self.call(&split_args(command)))
    }

    fn call(&mut self, args: &[String]) -> RespReply {
        self.stream.write_all(&encode(args)).unwrap();
        self.receive()
    }

    fn receive(&mut self) -> RespReply {
        loop {
            let mut rest = &self.input[..];
            if let Some(reply) = parse(&mut rest) {
                self.input = rest.to_vec();
                return reply;
            }
            let mut more = [0; 4096];
            match self.stream.read(&mut more) {
                Ok(read @ 1..) => self.input.extend_from_slice(&more[..read]),
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                end => panic!("Redis has not replied: {end:?}"),
            }
        }
    }
}

#[test]
fn concurrent_clients_see_what_redis_shows_in_commit_order() {
    const BUGS: [Bug; 2] = [Bug::OwnNodeOvertaken, Bug::OtherNodesOvertaken];
    let Some(redis) = Redis::start() else { return };
    let seed = std::env::var(SEED_VARIABLE).map_or(1, |seed| seed.parse().unwrap());
    let (healthy, with_bugs, with_crash) =
        run("concurrent_clients_see_what_redis_shows_in_commit_order", seed, |world| async move {
            let cluster = Cluster::start(world).await;
            let mut subscribers = [cluster.connect(1).await, cluster.connect(2).await];
            for subscriber in &mut subscribers {
                ask(subscriber, &SUBSCRIPTIONS.join("; ")).await;
            }
            let healthy = [
                record(&cluster, &mut subscribers, 0, false).await,
                record(&cluster, &mut subscribers, 1, false).await,
            ];
            let mut with_bugs = Vec::new();
            for bug in BUGS {
                plant(Some(bug));
                with_bugs.push(record(&cluster, &mut subscribers, 1, false).await);
            }
            plant(None);
            (healthy, with_bugs, record(&cluster, &mut subscribers, 0, true).await)
        });
    for healthy in healthy {
        assert_eq!(
            healthy.requests.iter().filter_map(Request::position).count(),
            CLIENTS * REQUESTS_PER_CLIENT
        );
        assert_eq!(healthy.replay(&redis), Ok(()));
    }
    assert!(with_crash.requests.iter().any(|request| request.replies.is_none()), "all outcomes are known");
    assert_eq!(with_crash.replay(&redis), Ok(()), "with a crash");
    for (bug, history) in BUGS.iter().zip(with_bugs) {
        let result = history.replay(&redis);
        assert!(
            result.as_ref().is_err_and(|difference| difference.starts_with("messages")),
            "{bug:?}: {result:?}"
        );
    }
}
