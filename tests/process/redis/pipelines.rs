//! Commands that a client sends without waiting for earlier replies, and what arrives while a command blocks.

use super::*;

#[test]
fn a_pipeline_larger_than_the_socket_buffers_is_answered() {
    const ROUNDS: usize = 1_000;
    let (_cluster, port) = start_gateway("admin");
    let (mut line, value) = (RespConnection::open(port), vec![b'v'; 20_000]);
    line.stream.set_write_timeout(Some(TIMEOUT)).unwrap();
    line.send(&[b"INCR", b"once"]);
    for _ in 0..ROUNDS {
        line.send(&[b"ECHO", &value]);
        line.send(&[b"ECHO", &value]);
    }
    line.send(&[b"GET", b"once"]);
    line.stream.shutdown(std::net::Shutdown::Write).unwrap();
    let echo = [b"$20000\r\n", &value[..], b"\r\n"].concat();
    let mut replies = Vec::new();
    line.stream.read_to_end(&mut replies).unwrap();
    assert!(
        replies == [b":1\r\n", &echo.repeat(2 * ROUNDS)[..], b"$1\r\n1\r\n"].concat(),
        "{} bytes",
        replies.len()
    );
}

#[test]
fn a_blocked_command_withholds_no_replies_or_messages() {
    let (_cluster, port) = start_gateway("admin");
    let (mut line, mut other) = (RespConnection::open(port), RespConnection::open(port));
    line.request("HELLO 3");
    line.request("SUBSCRIBE c");
    line.stream.write_all(b"SET p 1\r\nBLPOP q 0\r\n").unwrap();
    assert_eq!(line.reply(), r"+OK\r\n");
    for (command, expected) in
        [("PUBLISH c during", "during"), ("RPUSH q job", "job"), ("PUBLISH c after", "after")]
    {
        other.request(command);
        assert!(line.reply().contains(expected), "{command}");
    }
}

#[test]
fn a_blocked_command_outlasts_a_key_of_another_type() {
    let (_cluster, port) = start_gateway("admin");
    let (mut line, mut other) = (RespConnection::open(port), RespConnection::open(port));
    line.send(&[b"XREAD", b"BLOCK", b"4000", b"STREAMS", b"log", b"$"]);
    eventually(|| other.request("INFO clients").contains("blocked_clients:1"));
    other.request("RPUSH log a");
    assert_eq!(line.reply(), r"*-1\r\n");
    assert!(line.request("XREAD BLOCK 1500 STREAMS log 0").starts_with("-WRONGTYPE"));
}

#[test]
fn a_blocked_command_is_served_by_its_other_keys_when_one_changes_its_type() {
    let (_cluster, port) = start_gateway("admin");
    let (mut line, mut other) = (RespConnection::open(port), RespConnection::open(port));
    for (waiting, replacement, arrival) in [
        ("BLPOP a b 0", "SADD a m", "RPUSH b served"),
        ("BZPOPMIN a b 0", "RPUSH a m", "ZADD b 1 served"),
        ("XREAD BLOCK 0 STREAMS a b 0 0", "RPUSH a m", "XADD b 1-1 f served"),
    ] {
        line.send(&waiting.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        // The command blocks once it has checked its keys for the first time, which takes less time than
        // these round trips.
        eventually(|| other.request("INFO clients").contains("blocked_clients:1"));
        (0..5).for_each(|_| _ = other.request("HSET elsewhere f v"));
        other.request(replacement);
        other.request(arrival);
        assert!(line.reply().contains("served"), "{waiting}");
        other.request("DEL a b");
    }
}
