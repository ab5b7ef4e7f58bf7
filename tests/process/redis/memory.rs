//! The memory use of a node with a limit of 1 GiB, while clients request far more.
//!
//! By default, the connections run different workloads for a few seconds. With `NODENOMAD_STRESS_SECONDS=N`,
//! all of them also run each workload together for that long.

use super::*;
use crate::support::LOAD_LOCK;

const MIB: usize = 1 << 20;
const CONNECTIONS: usize = 100;

/// The commands of one round, for connection `n`. `#` in a word stands for `n`, and `@N` for a value of N KiB.
type Workload = (&'static str, fn() -> Vec<String>);

const WORKLOADS: &[Workload] = &[
    ("unread MGET", || vec![format!("MGET{}", " big".repeat(50)); 100]),
    ("unread GET", || vec!["GET huge".to_owned(); 1000]),
    ("unread messages", || vec!["SUBSCRIBE c#".to_owned()]),
    ("unfinished command", || vec!["MSET a @16000 b @16000 c @16000 d -".to_owned()]),
    ("distinct values", || vec![format!("MGET{}", (0..50).map(|n| format!(" big{n}")).collect::<String>())]),
    ("large writes", || vec!["SET own# @16000".to_owned()]),
    ("large messages", || vec!["PUBLISH c# @16000".to_owned()]),
    ("sparse writes", || multi((0..60).map(|n| format!("SETRANGE own#/{n} 16000000 x")))),
    ("long queue", || multi((0..6000).map(|n| format!("SET own#/{n} @10")))),
    ("many replies", || multi((0..5000).map(|_| "COMMAND".to_owned()))),
    ("watched keys", || (0..2000).map(|n| format!("WATCH {n}{}", "k".repeat(4000))).collect()),
    ("small entries", || vec!["SMEMBERS set".to_owned(), "SUNIONSTORE own# set set".to_owned()]),
    ("random entries", || vec!["SRANDMEMBER set -1000000".to_owned()]),
    ("script memory", || script("local\tt={}\tfor\ti=1,28\tdo\tt[i]=('x'):rep(1e6)..i\tend\treturn\tt")),
    ("script writes", || {
        script("local\tv=('x'):rep(1e6)\tfor\ti=1,700\tdo\tredis.call('set','own#/'..i,v)\tend")
    }),
];

fn multi(commands: impl Iterator<Item = String>) -> Vec<String> {
    ["MULTI".to_owned()].into_iter().chain(commands).chain(["EXEC".to_owned()]).collect()
}

fn script(text: &str) -> Vec<String> {
    vec![format!("EVAL {text} 0")]
}

/// Sends one round on a new connection. Unless the workload's name says otherwise, it also reads the replies.
fn run_round(
    port: u16,
    n: usize,
    (name, commands): &Workload,
    filler: &[u8],
    until: Instant,
) -> std::io::Result<()> {
    let stream = TcpStream::connect(("127.0.0.1", port))?;
    let left = || until.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
    let send = || {
        let mut output = std::io::BufWriter::new(&stream);
        for command in commands() {
            stream.set_write_timeout(Some(left()))?;
            write!(output, "*{}\r\n", command.split(' ').count())?;
            for word in command.replace('#', &n.to_string()).split(' ').filter(|word| *word != "-") {
                let word = word
                    .strip_prefix('@')
                    .map_or(word.as_bytes(), |kib| &filler[..kib.parse::<usize>().unwrap() << 10]);
                write!(output, "${}\r\n", word.len())?;
                output.write_all(word)?;
                output.write_all(b"\r\n")?;
            }
        }
        output.flush()
    };
    if name.starts_with("un") {
        let sent = send();
        // Holding the connection is the workload.
        std::thread::sleep(left());
        return sent;
    }
    stream.set_read_timeout(Some(left()))?;
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| std::io::copy(&mut &stream, &mut std::io::sink()));
        send().and_then(|()| (&stream).write_all(b"QUIT\r\n")).and(reader.join().unwrap().map(drop))
    })
}

fn peak_bytes(cluster: &Cluster) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.nodes[0].pid())).unwrap();
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("the node is running");
    kib.trim_end_matches("kB").trim().parse::<usize>().unwrap() << 10
}

#[test]
#[cfg(target_os = "linux")]
fn a_hundred_greedy_connections_stay_within_the_limit() {
    let _load = LOAD_LOCK.blocking_lock();
    let (cluster, port) = start_gateway_with("admin", &["--memory", "1GiB"]);
    let (mut line, filler) = (RespConnection::open(port), vec![b'v'; 16 * MIB]);
    let names = ["huge".to_owned(), "big".to_owned()].into_iter().chain((0..50).map(|n| format!("big{n}")));
    for name in names {
        line.send(&[b"SET", name.as_bytes(), if name == "huge" { &filler } else { &filler[..MIB] }]);
        assert_eq!(line.reply(), r"+OK\r\n");
    }
    for thousand in 0..50 {
        line.request(
            &(0..1000).fold("SADD set".to_owned(), |command, n| format!("{command} {thousand}.{n}")),
        );
    }
    let seconds: Option<u64> =
        std::env::var("NODENOMAD_STRESS_SECONDS").ok().map(|text| text.parse().unwrap());
    for workloads in WORKLOADS.chunks(1).filter(|_| seconds.is_some()).chain([WORKLOADS]) {
        let (until, filler) = (Instant::now() + Duration::from_secs(seconds.unwrap_or(8)), &filler);
        std::thread::scope(|scope| {
            for n in 0..CONNECTIONS {
                scope.spawn(move || {
                    while Instant::now() < until {
                        // Timeouts and evictions are expected.
                        let _ = run_round(
                            port,
                            n / workloads.len(),
                            &workloads[n % workloads.len()],
                            filler,
                            until,
                        );
                    }
                });
            }
        });
        let (name, peak) = (if workloads.len() == 1 { workloads[0].0 } else { "all" }, peak_bytes(&cluster));
        eprintln!("{name}: the peak so far is {} MiB", peak / MIB);
        assert!(peak < 1024 * MIB);
        assert_eq!(line.request("PING"), r"+PONG\r\n");
    }
}

#[test]
fn long_transactions_do_not_stall_other_connections() {
    let _load = LOAD_LOCK.blocking_lock();
    let (_cluster, port) = start_gateway_with("admin", &["--memory", "1GiB"]);
    let threads = std::thread::available_parallelism().unwrap().get().min(8);
    let mut greedy = Vec::from_iter((0..2 * threads).map(|_| RespConnection::open(port)));
    let commands = format!("MULTI\r\n{}", "COMMAND\r\n".repeat(2000));
    for connection in &mut greedy {
        connection.stream.write_all(commands.as_bytes()).unwrap();
        (0..=2000).for_each(|_| drop(connection.reply()));
    }
    let mut line = RespConnection::open(port);
    greedy.iter_mut().for_each(|connection| connection.send(&[b"EXEC"]));
    for _ in 0..5 {
        assert_eq!(line.request("PING"), r"+PONG\r\n");
    }
    for connection in greedy {
        connection.stream.set_nonblocking(true).unwrap();
        assert!(
            connection.stream.peek(&mut [0]).is_err(),
            "a transaction ended before the other connection was served"
        );
    }
}

#[test]
fn a_client_that_never_reads_is_not_buffered_without_bound() {
    let (_cluster, port) = start_gateway_with("admin", &["--memory", "4GiB"]);
    let (line, command) = (RespConnection::open(port), format!("ECHO {}\r\n", "x".repeat(60_000)));
    line.stream.set_write_timeout(Some(Duration::from_secs(2))).unwrap();
    let accepted = (0..4000).take_while(|_| (&line.stream).write_all(command.as_bytes()).is_ok()).count()
        * command.len();
    let limit = nodenomad_redis::READ_AHEAD_MAX_BYTES;
    assert!((limit..2 * limit).contains(&accepted), "{accepted}");
}

#[test]
fn a_command_that_does_not_fit_is_refused_and_its_connection_stays_open() {
    let (_cluster, port) = start_gateway_with("admin", &["--memory", "1GiB"]);
    let (mut holder, mut line, value) =
        (RespConnection::open(port), RespConnection::open(port), vec![b'v'; 15 * MIB]);
    // Three quarters of the budget for requests.
    holder.request("MULTI");
    for _ in 0..3 {
        holder.send(&[b"ECHO", &value]);
        assert_eq!(holder.reply(), r"+QUEUED\r\n");
    }
    let mset = |line: &mut RespConnection| {
        line.send(&[b"MSET", b"a", &value, b"b", &value[..10 * MIB]]);
        line.reply()
    };
    assert!(mset(&mut line).starts_with("-OOM"));
    assert_eq!(line.request("EXISTS a b"), r":0\r\n");
    holder.request("DISCARD");
    assert_eq!(mset(&mut line), r"+OK\r\n");
}

#[test]
#[cfg(target_os = "linux")]
fn an_oversized_transaction_is_refused_as_soon_as_it_reaches_the_limit() {
    let (cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    let replies: Vec<String> = multi((0..60).map(|n| format!("SETRANGE k{n} 16000000 x")))
        .iter()
        .map(|command| line.request(command))
        .collect();
    assert!(replies[61].starts_with("-ERR") || replies[61].starts_with("-OOM"), "{}", replies[61]);
    let rewrite = "local\tv=('x'):rep(1e6)\tfor\ti=1,600\tdo\tredis.call('set','k',v)\tend\treturn\t1";
    assert_eq!(line.request(&script(rewrite)[0]), r":1\r\n");
    assert!(peak_bytes(&cluster) < 400 * MIB, "{} MiB", peak_bytes(&cluster) / MIB);
}
