//! The introspection commands for connections, commands and the server, and compatibility with `redis-cli`.

use std::io::{BufRead, BufReader, Read};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Instant;

use nodenomad_machine::process::{memory_bytes, raise_open_file_limit};
use nodenomad_model::memory::Budgets;

use super::{RedisServer, RespConnection, TIMEOUT, start_gateway};
use crate::support::stalls::repeat_if_stalled;
use crate::support::terminal::Terminal;

#[test]
fn clients_are_listed_and_killed() {
    let (cluster, port) = start_gateway("ann");
    cluster.nomad(&["role", "add", "app", "read:app/", "write:app/"]);
    cluster.nomad(&["user", "add", "ann", "--role", "app"]);
    let (mut line, mut worker, mut admin) =
        (RespConnection::open(port), RespConnection::open(port), RespConnection::open(port));
    worker.request("CLIENT SETNAME worker:1");
    worker.request("CLIENT SETINFO LIB-NAME tester");
    assert!(worker.request("CLIENT SETNAME a\nb").starts_with("-ERR Client names cannot contain"));
    let id = |reply: String| reply.trim_matches([':', '\\', 'r', 'n']).parse::<u64>().unwrap();
    let (own, others) = (id(line.request("CLIENT ID")), id(worker.request("CLIENT ID")));
    cluster.nomad_with(&["user", "password", "admin"], b"open sesame\n");
    admin.send(&[b"AUTH", b"admin", b"open sesame"]);
    assert_eq!(admin.reply(), r"+OK\r\n");
    // A user can list and kill only their own connections. A user with the permission to monitor the cluster
    // sees all connections.
    let list = line.request("CLIENT LIST");
    assert!(list.contains(&format!("id={others} ")) && list.contains(" name=worker:1 "), "{list}");
    assert!(list.contains("cmd=client|id user=ann redir=-1 resp=2 lib-name=tester"), "{list}");
    assert!(!list.contains("user=admin") && admin.request("CLIENT LIST").contains("user=ann"));
    let theirs = id(admin.request("CLIENT ID"));
    assert_eq!(line.request(&format!("CLIENT KILL ID {theirs}")), r":0\r\n");
    assert_eq!(
        line.request(&format!("CLIENT KILL ID {own}")),
        r":0\r\n",
        "a client does not kill itself by default"
    );
    assert_eq!(line.request("CLIENT KILL TYPE pubsub"), r":0\r\n");
    assert_eq!(line.request(&format!("CLIENT KILL ID {others}")), r":1\r\n");
    assert_eq!(worker.stream.read_to_end(&mut Vec::new()).unwrap(), 0, "the idle connection was closed");
    assert_eq!(line.request(&format!("CLIENT KILL ID {own} SKIPME no")), r":1\r\n");
    assert_eq!(line.stream.read_to_end(&mut Vec::new()).unwrap(), 0);
}

#[test]
fn info_and_metrics_report_the_server_state() {
    let (cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    for n in 0..20 {
        line.request(&format!("SET k{n} x"));
    }
    line.request("SELECT 3");
    line.request("SET a 1");
    line.request("GET a b");
    let info = line.request("INFO");
    for field in ["redis_version:7.4.0", "loading:0", "connected_clients:1", "db3:keys=", "db0:keys="] {
        assert!(info.contains(field), "{field}: {info}");
    }
    let clients = line.request("INFO clients server");
    assert!(clients.contains("# Clients") && clients.contains("# Server") && !clients.contains("# Memory"));
    let node = &cluster.nodes[0];
    assert_eq!(node.metric("nodenomad_redis_connections "), 1.0);
    assert_eq!(node.metric("nodenomad_redis_errors_total{code=\"err\"} "), 1.0);
    assert_eq!(node.metric("nodenomad_redis_command_seconds_count{kind=\"write\"} "), 21.0);
}

/// Returns a `redis-cli` command for the gateway at this port, or `None` if `redis-cli` is not installed.
fn redis_cli(port: u16) -> Option<Command> {
    let server = std::env::var("NODENOMAD_REDIS_SERVER").unwrap_or_else(|_| "redis-server".to_owned());
    let program = PathBuf::from(server).with_file_name("redis-cli");
    if Command::new(&program).arg("--version").stdout(Stdio::null()).status().is_err() {
        crate::support::skip("redis", "redis-cli is not installed");
        return None;
    }
    let mut command = Command::new(program);
    command.args(["-p", &port.to_string()]).stdin(Stdio::null());
    Some(command)
}

#[test]
fn redis_cli_help_scan_and_statistics_work() {
    let (_cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    for n in 0..300 {
        line.request(&format!("SET k{n:03} {}", "x".repeat(n + 1)));
    }
    let run = |args: &[&str]| {
        let output = redis_cli(port)?.args(args).output().unwrap();
        let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success(), "{args:?}: {out}{err}");
        Some(out.into_owned())
    };
    let Some(help) = run(&["help", "getex"]) else { return };
    let syntax =
        "key [EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds|PERSIST]";
    assert!(help.contains(syntax) && help.contains("Returns a string and sets"), "{help}");
    assert!(run(&["help", "client", "list"]).unwrap().contains("[TYPE NORMAL|PUBSUB]"));
    assert_eq!(run(&["--scan", "--pattern", "k00*"]).unwrap().lines().count(), 10);
    let biggest = run(&["--bigkeys"]).unwrap();
    assert!(
        biggest.contains("Biggest string found") && biggest.contains("\"k299\"' has 300 bytes"),
        "{biggest}"
    );
    // `redis-cli` shows argument hints while the user types.
    let mut shell = redis_cli(port).unwrap();
    shell.env("HOME", "/nonexistent");
    let mut terminal = Terminal::start(shell, 120, 10);
    terminal.wait_for(&[&format!("127.0.0.1:{port}> ")]);
    terminal.press("getrange k000 ");
    terminal.wait_for(&["getrange k000 start end"]);
    terminal.press("0 0\r");
    terminal.wait_for(&["\"x\""]);
    drop(terminal);
    // `--stat` runs until it is killed.
    let mut stat = redis_cli(port).unwrap();
    let mut stat = stat.args(["--stat", "-i", "0.1"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(stat.stdout.take().unwrap()).lines().map_while(Result::ok);
    let line = lines.find(|line| line.starts_with("300"));
    stat.kill().unwrap();
    stat.wait().unwrap();
    assert!(line.is_some_and(|line| line.split_whitespace().count() > 4));
}

/// Runs the same load against the gateway, with and without TLS, and against a real Redis.
#[test]
fn bench_redis_works_with_any_resp_server() {
    let (cluster, port) = start_gateway("admin");
    RespConnection::open(port);
    let bench = |port: u16, more: &[&str]| {
        let (at, usual) =
            (format!("127.0.0.1:{port}"), "--keys 300 --clients 4 --warm-up 0 --seconds 0.3 -o json");
        let args: Vec<&str> = ["bench", "redis", "--at", &at]
            .into_iter()
            .chain(usual.split(' '))
            .chain(more.iter().copied())
            .collect();
        let report: serde_json::Value = serde_json::from_str(&cluster.nomad(&args)).unwrap();
        let count = |kind: &str| report["operations"][kind]["ops"].as_u64().unwrap();
        assert_eq!(report["errors"], 0, "{report}");
        (count("get"), count("put"))
    };
    // A stall can use up the whole run before a command starts.
    repeat_if_stalled(|| assert!(matches!(bench(port, &["--pipeline", "10"]), (1.., 1..))));
    assert_eq!(bench(port, &["--reads", "100", "--tls"]).1, 0);
    if let Some(redis) = RedisServer::start() {
        RespConnection::open(redis.1);
        assert_eq!(bench(redis.1, &["--reads", "0"]).0, 0);
    }
    // An unreachable server, and a wrong password.
    let unreachable = cluster.nomad_with(&["bench", "redis", "--at", "127.0.0.1:1", "--seconds", "0.1"], b"");
    assert!(
        unreachable.0 == Some(3) && unreachable.2.contains("try: set --at HOST:PORT"),
        "{}",
        unreachable.2
    );
    let args =
        ["bench", "redis", "--at", &format!("127.0.0.1:{port}"), "--user", "admin", "--seconds", "0.1"];
    let wrong = cluster.nomad_with(&args, b"guessed\n");
    assert!(wrong.0 == Some(4) && wrong.2.contains("WRONGPASS"), "{}", wrong.2);
}

/// Opens the maximum number of connections from one address. Most stay idle, as application connections do.
#[test]
#[ignore = "slow"]
fn connections_beyond_the_limit_are_refused_with_an_error() {
    let per_address = Budgets::of(memory_bytes()).gateway_connections / 6 * 5;
    // This process needs as many file descriptors as the node.
    let needed = per_address as u64 + 1000;
    if raise_open_file_limit().is_none_or(|max| max < needed) {
        return crate::support::skip("files", &format!("cannot open {needed} files"));
    }
    let (_cluster, port) = start_gateway("admin");
    let mut connections: Vec<RespConnection> = (0..per_address).map(|_| RespConnection::open(port)).collect();
    for n in [0, per_address / 2, per_address - 1] {
        assert_eq!(connections[n].request("PING"), r"+PONG\r\n");
    }
    assert_eq!(RespConnection::open(port).reply(), r"-ERR max number of clients reached\r\n");
    connections.truncate(10);
    let begin = Instant::now();
    while RespConnection::open(port).try_request("PING").is_none() {
        assert!(begin.elapsed() < TIMEOUT, "closed connections must free their slots");
    }
}

#[test]
fn command_metadata_and_settings_have_the_shape_that_clients_expect() {
    let (_cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    assert!(line.request("COMMAND INFO get").starts_with(r"*1\r\n*10\r\n"));
    assert!(line.request("COMMAND INFO eval").contains("movablekeys"));
    assert!(!line.request("COMMAND INFO mget").contains("movablekeys"));
    assert_eq!(line.request("COMMAND GETKEYS EVAL return 0"), r"*0\r\n");
    assert_eq!(line.request("CONFIG SET maxmemory-policy noeviction APPENDONLY yes"), r"+OK\r\n");
    for refused in ["CONFIG SET maxmemory-policy allkeys-lru", "CONFIG SET unknown 1", "CONFIG SET maxmemory"]
    {
        assert!(line.request(refused).starts_with("-ERR"), "{refused}");
    }
}

#[test]
fn a_deeply_nested_document_fails_only_the_script() {
    let (_cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    for (depth, expected) in [(1_000, "table"), (50_000, "too many nested")] {
        let script = format!(
            "cjson.decode_max_depth(1e6) return type(cjson.decode(('['):rep({depth})..(']'):rep({depth})))"
        );
        line.send(&[b"EVAL", script.as_bytes(), b"0"]);
        assert!(line.reply().contains(expected), "{depth}");
    }
}
