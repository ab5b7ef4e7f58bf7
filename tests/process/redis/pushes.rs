//! Support for the tests of out-of-band messages.

use super::*;
use crate::support::commands::eventually;

/// A reply without its lengths, as words: `message news hello`. A null is `nil`.
fn words(reply: &str) -> String {
    let is_length = |part: &str| {
        part.strip_prefix(['*', '$', '>', '%', '~', '=']).is_some_and(|count| count.parse::<u64>().is_ok())
    };
    let parts = reply.split_terminator(r"\r\n").filter(|part| !is_length(part));
    let parts = parts.map(|part| if matches!(part, "_" | "$-1" | "*-1") { "nil" } else { part });
    parts.collect::<Vec<_>>().join(" ")
}

impl RespConnection {
    pub(super) fn open_resp3(port: u16) -> RespConnection {
        let mut line = RespConnection::open(port);
        line.request("HELLO 3");
        line
    }

    /// Sends a command given as space-separated arguments, without waiting for its reply.
    pub(super) fn post(&mut self, line: &str) {
        self.send(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    }

    /// Sends commands, which are separated by `; `, in one write. Returns their replies as words.
    pub(super) fn pipeline(&mut self, lines: &str) -> Vec<String> {
        self.stream.write_all((lines.replace("; ", "\r\n") + "\r\n").as_bytes()).unwrap();
        lines.split("; ").map(|_| self.next_words()).collect()
    }

    /// Sends a command, and returns the next reply or message as words.
    pub(super) fn ask(&mut self, line: &str) -> String {
        words(&self.request(line))
    }

    /// Connects once, to a server that may be down.
    pub fn try_open(port: u16) -> Option<RespConnection> {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).ok()?;
        stream.set_read_timeout(Some(TIMEOUT)).ok()?;
        Some(RespConnection { stream, input: Vec::new() })
    }

    /// Like [`RespConnection::ask`], but returns `None` if the connection fails.
    pub fn try_ask(&mut self, line: &str) -> Option<String> {
        self.stream.write_all(format!("{line}\r\n").as_bytes()).ok()?;
        while reply_end(&self.input, 0).is_none() {
            let mut more = [0; 4096];
            let read = read_uninterrupted(&mut self.stream, &mut more).ok().filter(|read| *read > 0)?;
            self.input.extend_from_slice(&more[..read]);
        }
        Some(self.next_words())
    }

    pub(super) fn next_words(&mut self) -> String {
        words(&self.reply())
    }

    /// The replies and messages before the first one that ends with `last`.
    pub(super) fn words_until(&mut self, last: &str) -> Vec<String> {
        std::iter::repeat_with(|| self.next_words()).take_while(|words| !words.ends_with(last)).collect()
    }

    pub(super) fn id(&mut self) -> String {
        self.ask("CLIENT ID")[1..].to_owned()
    }

    /// Waits until the server closes the connection.
    pub(super) fn wait_until_closed(&mut self) {
        if let Err(error) = self.stream.read_to_end(&mut self.input) {
            assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
        }
    }
}

/// Creates the user `ann` with these permissions, and returns a function that opens her connections.
pub(super) fn restricted_user(
    cluster: &Cluster,
    port: u16,
    permissions: &[&str],
) -> impl Fn() -> RespConnection + use<> {
    cluster.nomad(&[&["role", "add", "app"], permissions].concat());
    cluster.nomad(&["user", "add", "ann", "--role", "app"]);
    let token = cluster.nomad(&["user", "token", "ann", "--ttl", "1h", "-o", "raw"]);
    move || {
        let mut line = RespConnection::open(port);
        eventually(|| line.ask(&format!("AUTH {}", token.trim())) == "+OK");
        line
    }
}

/// Starts three nodes, of which the first two have gateways that deliver each other's messages.
pub(super) fn two_gateways() -> (Cluster, [u16; 2]) {
    let (mut cluster, ports) = (Cluster::start(3, "m"), [free_port(), free_port()]);
    cluster.wait_until_healthy();
    for (n, port) in ports.iter().enumerate() {
        assert_eq!(cluster.nodes[n].terminate(), Some(0));
        cluster.restart_all_with(&["--redis", &format!("127.0.0.1:{port}"), "--redis-user", "admin"]);
    }
    for [here, there] in [ports, [ports[1], ports[0]]] {
        let mut other = RespConnection::open(there);
        // Until the nodes have reconnected, messages are lost and subscribers are closed. Each node relays some channels.
        eventually(|| {
            let mut subscriber = RespConnection::open(here);
            subscriber.try_request(&format!("PSUBSCRIBE ready{here}/*"));
            (0..20).all(|n| other.ask(&format!("PUBLISH ready{here}/{n} x")) == ":1")
        });
        eventually(|| other.ask("MSET a 0 z 0") == "+OK");
    }
    (cluster, ports)
}

/// Runs `session` against a node and against Redis, and asserts that it returns the same lines. Does nothing if Redis
/// is not installed.
pub(super) fn assert_same_as_redis(session: impl Fn(u16) -> Vec<String>) {
    let Some(redis) = RedisServer::start() else { return };
    let (_cluster, port) = start_gateway("admin");
    let (ours, theirs) = (session(port), session(redis.1));
    let differences = ours.iter().zip(&theirs).filter(|(ours, theirs)| ours != theirs);
    let differences: String =
        differences.map(|(ours, theirs)| format!("\nours   {ours}\ntheirs {theirs}")).collect();
    assert!(differences.is_empty() && ours.len() == theirs.len(), "{differences}");
}

/// Sends each of the commands, which are separated by `; `, and returns it together with its exact reply.
pub(super) fn transcript(line: &mut RespConnection, commands: &str) -> Vec<String> {
    commands.split("; ").map(|command| format!("{command} => {}", line.request(command))).collect()
}
