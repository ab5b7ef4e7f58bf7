//! Shard channels, `WAIT`, `ROLE`, `MONITOR`, `SLOWLOG`, statistics, `CLIENT REPLY` and `CLIENT UNBLOCK`.

use super::pushes::{assert_same_as_redis, restricted_user, transcript};
use super::*;
use crate::support::commands::eventually;
use nodenomad_redis::connection::slow_log::ENTRIES_MAX;

#[test]
fn replies_are_those_of_redis() {
    const COMMANDS: &str = "ROLE; ROLE x; WAIT 0 0; WAIT x 0; WAIT 0 x; WAIT 0 -1; WAIT 0; WAITAOF 2 0 0; \
        WAITAOF x 0 0; WAITAOF 0 -1 0; WAITAOF 0 x 0; WAITAOF 0 0 -1; LASTSAVE x; LATENCY LATEST; LATENCY LATEST x; \
        LATENCY HISTORY command; LATENCY RESET; LATENCY HISTOGRAM lset nonsense; LATENCY x; \
        CONFIG SET slowlog-log-slower-than -1 slowlog-max-len 5; CONFIG SET slowlog-log-slower-than -2; \
        CONFIG SET slowlog-max-len x; CONFIG GET slowlog-max-len; CONFIG GET; CONFIG SET a; SLOWLOG RESET; SLOWLOG LEN; \
        SLOWLOG GET; SLOWLOG GET -1; SLOWLOG GET -2; SLOWLOG GET x; SLOWLOG LEN x; SLOWLOG x; \
        CONFIG SET notify-keyspace-events Elgx; CONFIG GET notify-keyspace-events; CLIENT UNBLOCK 99999; \
        CLIENT UNBLOCK x; CLIENT UNBLOCK 1 x; CLIENT UNBLOCK; CLIENT REPLY ON; CLIENT REPLY x; CLIENT REPLY; \
        MULTI; WAIT 0 0; ROLE; SLOWLOG LEN; SPUBLISH none x; EXEC; \
        SUNSUBSCRIBE; SUNSUBSCRIBE a; SUBSCRIBE a; SSUBSCRIBE a; SSUBSCRIBE a; SSUBSCRIBE b; PSUBSCRIBE *; \
        UNSUBSCRIBE; PUNSUBSCRIBE; GET a; SUNSUBSCRIBE b; PING; SUNSUBSCRIBE; GET a";
    assert_same_as_redis(|port| {
        let mut all = Vec::new();
        for open in [RespConnection::open, RespConnection::open_resp3] {
            let [mut line, mut shard, mut plain] = [port; 3].map(open);
            all.extend(transcript(&mut line, COMMANDS));
            shard.ask("SSUBSCRIBE news");
            plain.pipeline("PSUBSCRIBE *; SUBSCRIBE other");
            all.extend(transcript(
                &mut line,
                "SPUBLISH news a; EVAL return(redis.call('spublish','news','b')) 0; PUBLISH news c; SPUBLISH news d; \
                 PUBSUB CHANNELS; PUBSUB SHARDCHANNELS; PUBSUB SHARDCHANNELS x*; PUBSUB SHARDNUMSUB news other; \
                 PUBSUB NUMSUB news other; PUBSUB SHARDNUMSUB",
            ));
            all.extend([shard.reply(), shard.reply(), shard.reply(), plain.reply()]);
            all.extend([shard.request("RESET"), plain.request("RESET")]);
            line.stream
                .write_all(
                    b"CLIENT REPLY SKIP\r\nECHO a\r\nECHO b\r\nCLIENT REPLY OFF\r\nECHO c\r\nnonsense\r\n",
                )
                .unwrap();
            line.stream
                .write_all(b"CLIENT REPLY SKIP\r\nECHO d\r\nECHO e\r\nCLIENT REPLY ON\r\nECHO end\r\n")
                .unwrap();
            all.push(line.words_until("end").join(","));
            all.push(plain.request("MONITOR"));
            line.send(&[b"echo", b"a \"b\"\n\xff"]);
            all.push(plain.reply().split_once("] ").unwrap().1.to_owned());
        }
        all
    });
}

#[test]
fn shard_channels_are_separate_and_need_permissions() {
    let (cluster, port) = start_gateway("admin");
    let ann = restricted_user(&cluster, port, &["read:app/"]);
    let (mut admin, mut line) = (RespConnection::open(port), ann());
    for command in ["SSUBSCRIBE secret", "SPUBLISH app/news x", "PUBSUB SHARDNUMSUB secret"] {
        assert!(line.ask(command).starts_with("-NOPERM"), "{command}");
    }
    assert!(line.ask("EVAL return(redis.call('spublish','app/news','x')) 0").contains("ACL failure"));
    assert_eq!(line.ask("SSUBSCRIBE app/news"), "ssubscribe app/news :1");
    assert_eq!(admin.pipeline("PUBLISH app/news a; SPUBLISH app/news b"), [":0", ":1"]);
    assert_eq!(line.next_words(), "smessage app/news b");
    admin.ask("SSUBSCRIBE secret");
    assert_eq!(ann().ask("PUBSUB SHARDCHANNELS"), "app/news");
}

#[test]
fn monitor_and_slow_log_show_no_credentials_and_no_commands_of_other_users() {
    let (cluster, port) = start_gateway("admin");
    let mut ann = restricted_user(&cluster, port, &["read:app/", "monitor"])();
    let (mut line, mut monitor) = (RespConnection::open(port), RespConnection::open(port));
    assert!(ann.ask("MONITOR").starts_with("-NOPERM"));
    assert!(ann.ask("CONFIG SET slowlog-max-len 1").starts_with("-NOPERM"));
    assert!(line.ask(&format!("CONFIG SET slowlog-max-len {}", ENTRIES_MAX + 1)).contains("must be between"));
    assert_eq!(monitor.ask("MONITOR"), "+OK");
    line.ask("CONFIG SET slowlog-log-slower-than 0 slowlog-max-len 20");
    line.pipeline("AUTH bob hunter2; HELLO 2 AUTH bob hunter2; AUHT hunter2; CONFIG SET requirepass hunter2");
    line.pipeline("SELECT 1; SET secret 1; GET secret; ECHO end");
    let shown: Vec<String> = monitor.words_until(r#"end\""#);
    assert!(shown[3].contains(&format!(" [1 {}] ", line.stream.local_addr().unwrap())), "{shown:?}");
    let commands = shown.iter().map(|text| text.split_once("] ").unwrap().1.replace(r#"\""#, ""));
    assert_eq!(
        commands.collect::<Vec<_>>().join("; "),
        "AUTH (redacted) (redacted); HELLO 2 (redacted) (redacted) (redacted); SELECT 1; SET secret 1; GET secret"
    );
    line.ask(&format!("DEL {}{}", "k".repeat(130), " k".repeat(40)));
    let log = line.ask("SLOWLOG GET -1");
    for part in ["SET secret 1", "AUTH (redacted)", "k... (2 more bytes) k", "k ... (11 more arguments)"] {
        assert!(log.contains(part) && !log.contains("hunter2"), "{part}: {log}");
    }
    ann.pipeline("SLOWLOG RESET; GET app/a");
    let own = ann.ask("SLOWLOG GET -1");
    assert!(own.contains("GET app/a") && !own.contains("secret"), "{own}");
    assert!(line.ask("SLOWLOG GET -1").contains("secret"));
    line.pipeline(&["PING"; 30].join("; "));
    assert_eq!(line.pipeline("SLOWLOG LEN; SLOWLOG RESET; SLOWLOG LEN"), [":20", "+OK", ":1"]);
}

#[test]
fn statistics_count_each_command() {
    let (_cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    line.pipeline(&["INCR n"; 300].join("; "));
    line.pipeline("LPUSH n x; GET; CLIENT ID");
    let info = line.ask("INFO all");
    let field = |name: &str| info.split(' ').find_map(|part| part.strip_prefix(name)).expect(name);
    assert!(
        field("cmdstat_incr:").starts_with("calls=300,usec=") && !field("cmdstat_incr:").contains("usec=0,")
    );
    assert!(field("cmdstat_lpush:").ends_with("rejected_calls=0,failed_calls=1"));
    assert!(field("cmdstat_get:").ends_with("rejected_calls=1,failed_calls=0"));
    assert!(field("cmdstat_client|id:").starts_with("calls=1,"));
    assert!(field("latency_percentiles_usec_incr:").starts_with("p50="));
    assert_eq!(field("errorstat_WRONGTYPE:"), "count=1");
    let histogram = line.ask("LATENCY HISTOGRAM incr");
    assert!(
        histogram.starts_with("incr calls :300 histogram_usec :") && histogram.ends_with(" :300"),
        "{histogram}"
    );
    assert!(!line.ask("INFO").contains("cmdstat_"));
    line.ask("CONFIG RESETSTAT");
    assert!(!line.ask("INFO commandstats").contains("incr"));
    assert_eq!(line.pipeline("WAIT 5 0; WAITAOF 1 0 0; ROLE"), [":0", ":1 :0", "master :0"]);
    let saved_at: u64 = line.ask("LASTSAVE")[1..].parse().unwrap();
    assert!(saved_at.abs_diff(std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs()) < 60);
}

#[test]
fn clients_are_unblocked_and_replies_are_suppressed() {
    let (cluster, port) = start_gateway("admin");
    let mut ann = restricted_user(&cluster, port, &["read:app/"])();
    let (mut line, mut blocked) = (RespConnection::open(port), RespConnection::open(port));
    let id = blocked.id();
    for (reason, expected) in
        [("TIMEOUT", "nil"), ("ERROR", "-UNBLOCKED client unblocked via CLIENT UNBLOCK")]
    {
        assert_eq!(line.ask(&format!("CLIENT UNBLOCK {id}")), ":0");
        blocked.post("BLPOP q 0");
        eventually(|| line.ask(&format!("CLIENT LIST ID {id}")).contains("flags=b"));
        assert_eq!(ann.ask(&format!("CLIENT UNBLOCK {id}")), ":0");
        assert_eq!(line.ask(&format!("CLIENT UNBLOCK {id} {reason}")), ":1");
        assert_eq!(blocked.next_words(), expected);
    }
    assert_eq!(line.pipeline("RPUSH q a; LLEN q"), [":1", ":1"]);
    let silent = format!("CLIENT REPLY OFF\r\n{}CLIENT REPLY ON\r\n", "INCR n\r\n".repeat(300));
    line.stream.write_all(format!("{silent}CLIENT REPLY SKIP\r\nINCR n\r\nINCR n\r\n").as_bytes()).unwrap();
    assert_eq!([line.next_words(), line.next_words()], ["+OK", ":302"]);
}

#[test]
fn cluster_mode_describes_the_gateway_and_the_slots_of_keys() {
    let (_cluster, port) = start_gateway_with("admin", &["--redis-cluster"]);
    let mut line = RespConnection::open(port);
    let id = format!("{:040x}", 1);
    line.request("MSET foo 1 {foo}x 1 other 1");
    for (command, expected) in [
        ("HELLO 2", r"mode\r\n$7\r\ncluster".to_owned()),
        ("INFO", "cluster_enabled:1".to_owned()),
        ("CLUSTER INFO", "cluster_state:ok".to_owned()),
        ("CLUSTER MYID", id.clone()),
        ("CLUSTER NODES", format!(r"{id} 127.0.0.1:{port}@0 myself,master - 0 0 0 connected 0-16383\n")),
        (
            "CLUSTER SLOTS",
            format!(r"*1\r\n*3\r\n:0\r\n:16383\r\n*4\r\n$9\r\n127.0.0.1\r\n:{port}\r\n$40\r\n{id}"),
        ),
        ("CLUSTER SHARDS", r"role\r\n$6\r\nmaster".to_owned()),
    ] {
        let reply = line.request(command);
        assert!(reply.contains(&expected), "{command}: {reply}");
    }
    for (command, expected) in [
        ("READONLY", "+OK"),
        ("READWRITE", "+OK"),
        ("ASKING", "+OK"),
        (&format!("CLUSTER REPLICAS {id}")[..], "*0"),
        ("CLUSTER KEYSLOT foo", ":12182"),
        ("CLUSTER COUNTKEYSINSLOT 12182", ":2"),
        ("CLUSTER GETKEYSINSLOT 12182 1", r"*1\r\n$3\r\nfoo"),
        ("CLUSTER COUNTKEYSINSLOT 16384", "-ERR Invalid slot"),
        ("CLUSTER GETKEYSINSLOT 1 -1", "-ERR Invalid slot or number of keys"),
    ] {
        assert_eq!(line.request(command), format!(r"{expected}\r\n"), "{command}");
    }
}

#[test]
fn info_reports_the_hit_rate_and_the_load() {
    let (_cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    let field = |line: &mut RespConnection, name: &str| {
        let info = line.request("INFO");
        let value = info.split(r"\r\n").find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        value.unwrap_or_else(|| panic!("no {name} in {info}")).to_owned()
    };
    let lookups =
        |line: &mut RespConnection| ["keyspace_hits", "keyspace_misses"].map(|name| field(line, name));
    for command in ["SET a 1", "HSET h f 1", "GET a", "GET none", "GET h", "TYPE none", "EXISTS a none h"] {
        line.request(command);
    }
    assert_eq!(lookups(&mut line), ["3", "3"]);
    line.pipeline("MGET a none none; HGETALL h; HGETALL none; MULTI; GET a; EXEC");
    assert_eq!(lookups(&mut line), ["6", "6"]);
    for command in ["HGET h none", "HEXISTS h none", "HGET none f"] {
        line.request(command);
    }
    line.pipeline("HMGET h none; LRANGE none 0 -1");
    assert_eq!(lookups(&mut line), ["9", "8"], "a missing field of an existing key is a hit");
    line.request("CONFIG RESETSTAT");
    assert_eq!(lookups(&mut line), ["0", "0"]);

    assert_eq!(["expired_keys", "evicted_keys"].map(|name| field(&mut line, name)), ["0", "0"]);
    assert_eq!(field(&mut line, "run_id").len(), 40);
    let begin = Instant::now();
    while field(&mut line, "instantaneous_ops_per_sec") == "0" {
        assert!(begin.elapsed() < TIMEOUT, "the calls of INFO are not counted");
    }
    if cfg!(target_os = "linux") {
        let seconds =
            ["used_cpu_user", "used_cpu_sys"].map(|name| field(&mut line, name).parse::<f64>().unwrap());
        assert!(seconds[0] + seconds[1] > 0.0, "{seconds:?}");
    }
}

#[test]
fn scripts_can_count_subscribers_and_read_info() {
    let (_cluster, port) = start_gateway("admin");
    let mut subscriber = RespConnection::open(port);
    subscriber.request("SUBSCRIBE c");
    let mut line = RespConnection::open(port);
    assert_eq!(line.request("EVAL return(redis.call('PUBSUB','NUMSUB','c')) 0"), r"*2\r\n$1\r\nc\r\n:1\r\n");
    let info = line.request("EVAL return(redis.call('INFO','server')) 0");
    assert!(info.contains("redis_mode:standalone") && !info.contains("# Memory"), "{info}");
}

#[test]
fn a_killed_connection_runs_no_further_command() {
    let (_cluster, port) = start_gateway("admin");
    let mut killer = RespConnection::open(port);
    let kill_command = |victim: &mut RespConnection| {
        let id = victim.request("CLIENT ID");
        format!("CLIENT KILL ID {} SKIPME no", id.trim_matches(|c: char| !c.is_ascii_digit()))
    };
    for round in 0..100 {
        let mut victim = RespConnection::open(port);
        let kill = kill_command(&mut victim);
        assert_eq!(killer.request(&kill), r":1\r\n");
        assert_eq!(victim.try_request("INCR n"), None, "round {round}");
        assert_eq!(killer.request(&kill), r":0\r\n");
    }
    let mut victim = RespConnection::open(port);
    let kill = kill_command(&mut victim);
    assert_eq!(victim.try_request(&format!("{kill}\r\nINCR n")).as_deref(), Some(r":1\r\n"));
    assert_eq!(victim.try_request("INCR n"), None);
    assert_eq!(killer.request("EXISTS n"), r":0\r\n");
}
