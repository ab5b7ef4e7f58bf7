//! Users with partial permissions, and permissions that are revoked during a command.

use super::*;

const OK: &str = r"+OK\r\n";

/// A gateway whose default user is the administrator, and the user `ann` with these rules.
fn with_user(rules: &[&str]) -> (Cluster, u16) {
    let (cluster, port) = start_gateway("admin");
    add_ann(&cluster, rules);
    (cluster, port)
}

fn add_ann(cluster: &Cluster, rules: &[&str]) {
    cluster.nomad(&[&["role", "add", "app"], rules].concat());
    cluster.nomad(&["user", "add", "ann", "--role", "app"]);
    assert_eq!(cluster.nomad_with(&["user", "password", "ann"], b"first-password\n").0, Some(0));
}

fn as_ann(port: u16) -> RespConnection {
    let (mut line, begin) = (RespConnection::open(port), Instant::now());
    while line.request("AUTH ann first-password") != OK {
        assert!(begin.elapsed() < TIMEOUT);
    }
    line
}

/// The input that remains before the gateway closes the connection.
fn rest(mut line: RespConnection) -> String {
    line.stream.read_to_end(&mut line.input).expect("the gateway closes the connection");
    line.input.escape_ascii().to_string()
}

#[test]
fn a_write_only_user_reads_no_values() {
    let (_cluster, port) = with_user(&["write:s/"]);
    let mut ann = as_ann(port);
    assert_eq!((ann.request("SET s/k GET"), ann.request("ZADD s/z 5 INCR")), (OK.into(), r":1\r\n".into()));
    for command in ["SET s/k x NX GET", "SET s/k x get", "ZADD s/z INCR 0 INCR", "ZADD s/z XX ch incr 0 INCR"]
    {
        assert!(ann.request(command).starts_with("-NOPERM"), "{command}");
        assert!(
            ann.request(&format!("EVAL return(redis.call(unpack(ARGV))) 0 {command}"))
                .contains("ACL failure")
        );
    }
}

#[test]
fn a_user_sees_only_permitted_channels() {
    let (_cluster, port) = with_user(&["read:s/"]);
    let (mut admin, mut ann) = (RespConnection::open(port), as_ann(port));
    admin.request("SUBSCRIBE s/open");
    admin.request("SUBSCRIBE secret");
    assert_eq!(ann.request("PUBSUB CHANNELS"), r"*1\r\n$6\r\ns/open\r\n");
    assert!(ann.request("PUBSUB NUMSUB secret").starts_with("-NOPERM"));
    assert_eq!(ann.request("PUBSUB NUMSUB s/open"), r"*2\r\n$6\r\ns/open\r\n:1\r\n");
}

#[test]
fn revoking_a_role_ends_subscriptions_blocked_commands_and_transactions() {
    let (cluster, port) = with_user(&["read:s/", "write:s/"]);
    let mut admin = RespConnection::open(port);
    let [mut channel, mut pattern, mut list, mut stream, mut multi] = [(); 5].map(|()| as_ann(port));
    channel.request("SUBSCRIBE s/c");
    pattern.request("PSUBSCRIBE s/*");
    list.send(&[b"BLPOP", b"s/q", b"0"]);
    stream.send(&[b"XREAD", b"BLOCK", b"0", b"STREAMS", b"s/x", b"$"]);
    multi.request("MULTI");
    assert_eq!(multi.request("SET s/k 1"), r"+QUEUED\r\n");
    while !admin.request("INFO clients").contains("blocked_clients:2") {}

    cluster.nomad(&["user", "revoke", "ann", "app"]);
    assert!(list.reply().starts_with("-NOPERM") && stream.reply().starts_with("-NOPERM"));
    admin.request("PUBLISH s/c secret");
    assert_eq!((rest(channel), rest(pattern)), (String::new(), String::new()));
    assert!(multi.request("EXEC").starts_with("-NOPERM"));
    assert_eq!(admin.request("EXISTS s/k"), r":0\r\n");
}

#[test]
fn changing_a_password_closes_its_connections() {
    let (cluster, port) = with_user(&["read"]);
    let mut ann = as_ann(port);
    assert_eq!(ann.request("EXISTS k"), r":0\r\n");
    assert_eq!(cluster.nomad_with(&["user", "password", "ann"], b"second-password\n").0, Some(0));
    assert_eq!(rest(ann), "");
}

#[test]
fn a_write_only_user_can_still_change_collections_beside_another_user() {
    let (_cluster, port) = with_user(&["write:s/"]);
    std::thread::scope(|scope| {
        for n in 0..8 {
            scope.spawn(move || {
                let mut line = if n % 2 == 0 { as_ann(port) } else { RespConnection::open(port) };
                for _ in 0..25 {
                    assert!(line.request("RPUSH s/q job").starts_with(':'));
                    assert_eq!(line.request("LINDEX s/q 0").starts_with("-NOPERM"), n % 2 == 0);
                }
            });
        }
    });
    let mut ann = as_ann(port);
    let replies = ["SET s/k v NX", "EXPIRE s/q 100", "DEL s/k s/none"].map(|command| ann.request(command));
    assert_eq!(replies, [OK, r":1\r\n", r":1\r\n"]);
    assert_eq!(RespConnection::open(port).request("LLEN s/q"), r":200\r\n");
}

#[test]
fn cursors_and_slots_reveal_no_keys_to_a_restricted_user() {
    let (cluster, port) = start_gateway_with("admin", &["--redis-cluster"]);
    add_ann(&cluster, &["read:s/"]);
    let mut ann = as_ann(port);
    let mut admin = RespConnection::open(port);
    admin.request("MSET s/a 1 s/b 1 secret 1");
    let scanned = admin.request("SCAN 0 COUNT 1");
    let resume = format!("SCAN {} MATCH s/*", scanned.split(r"\r\n").nth(2).unwrap());
    assert!(admin.request(&resume).contains("s/b"));
    assert_eq!(ann.request(&resume), r"-ERR invalid cursor\r\n");
    for command in ["CLUSTER COUNTKEYSINSLOT 1", "CLUSTER GETKEYSINSLOT 1 10"] {
        assert!(ann.request(command).starts_with("-NOPERM"), "{command}");
    }
    assert!(ann.request("CLUSTER SLOTS").contains(&format!(":{port}")));
    assert!(ann.request("EVAL return(redis.call('PUBSUB','NUMSUB','secret')) 0").contains("NOPERM"));
}
