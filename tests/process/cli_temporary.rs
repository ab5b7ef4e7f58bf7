//! `nomad up --temporary`: the addresses that it reports, and what is left after each way of ending it.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use serde_json::Value;
use tempfile::TempDir;

use crate::support::commands::eventually;
use crate::support::{program, skip};

/// Runs a shell line in which `$0` is the executable. All directories that it could write to are in `home`.
fn shell(home: &TempDir, line: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", line, program()]).stdout(Stdio::piped());
    for name in ["TMPDIR", "HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME"] {
        command.env(name, home.path());
    }
    command
}

fn entries(home: &TempDir) -> usize {
    std::fs::read_dir(home.path()).unwrap().count()
}

/// Starts a cluster, and returns a Redis connection to it that has served a command.
fn start(home: &TempDir, line: &str) -> (Child, TcpStream) {
    let mut child = shell(home, line).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    let addresses: Value = serde_json::from_str(&line).unwrap();
    let address = addresses["redis_url"].as_str().unwrap().strip_prefix("redis://").unwrap();
    let (mut redis, mut reply) = (TcpStream::connect(address).unwrap(), [0; 4]);
    redis.write_all(b"INCR visits\r\n").unwrap();
    redis.read_exact(&mut reply).unwrap();
    assert_eq!(&reply, b":1\r\n");
    (child, redis)
}

#[test]
fn command_gets_a_database_and_its_exit_code_is_passed_on() {
    let home = TempDir::new().unwrap();
    let test = r#""$0" -q kv put k v >/dev/null && "$0" kv get k -o raw; exit 42"#;
    let output =
        shell(&home, &format!(r#"exec "$0" up --temporary -- sh -c '{test}' "$0""#)).output().unwrap();
    assert_eq!((output.status.code(), output.stdout.trim_ascii()), (Some(42), &b"v"[..]), "{output:?}");
    assert_eq!(entries(&home), 0);
}

#[test]
fn the_context_serves_the_sdks_even_after_nomad_has_updated_it() {
    let home = TempDir::new().unwrap();
    let mut child = shell(&home, r#"exec "$0" up --temporary -o jsonl"#).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    let addresses: Value = serde_json::from_str(&line).unwrap();
    let path = addresses["context"].as_str().unwrap();
    let read = || toml::from_str::<toml::Table>(&std::fs::read_to_string(path).unwrap()).unwrap();

    // `nomad` removes the duplicate endpoint.
    let (context, mut outdated) = (read(), read());
    outdated["endpoints"].as_array_mut().unwrap().push(context["endpoints"][0].clone());
    std::fs::write(path, outdated.to_string()).unwrap();
    shell(&home, r#""$0" status"#).env("NODENOMAD_CONTEXT", path).output().unwrap();
    assert!(read() == context);

    let (gateway, token) = (context["gateways"][0].as_str().unwrap(), context["token"].as_str().unwrap());
    let (mut http, mut response) = (TcpStream::connect(gateway).unwrap(), String::new());
    let head = format!("host: {gateway}\r\nauthorization: Bearer {token}\r\nconnection: close");
    write!(http, "GET /v1/whoami HTTP/1.1\r\n{head}\r\n\r\n").unwrap();
    http.read_to_string(&mut response).unwrap();
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(response.contains(r#""admin""#) && response.contains(r#""token""#), "{response}");
}

#[test]
fn another_unix_user_needs_a_credential() {
    const NOBODY: u32 = 65_534;
    if !rustix::process::geteuid().is_root() {
        return skip("root", "only root can run a client as another user");
    }
    let home = TempDir::new().unwrap();
    let mut child = shell(&home, r#"exec "$0" up --temporary -o jsonl"#).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    let addresses: Value = serde_json::from_str(&line).unwrap();
    let first_line = |uid: u32, url: &str, request: &str| {
        let port = addresses[url].as_str().unwrap().rsplit(':').next().unwrap();
        let script = format!(r"exec 3<>/dev/tcp/127.0.0.1/{port}; printf '{request}\r\n' >&3; head -n 1 <&3");
        let output = Command::new("bash").args(["-c", &script]).uid(uid).current_dir("/").output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    let whoami = r"GET /v1/whoami HTTP/1.1\r\nhost: localhost\r\n";
    let [own, other] =
        [0, NOBODY].map(|uid| first_line(uid, "http_url", whoami) + &first_line(uid, "redis_url", "SET k v"));
    child.kill().unwrap();
    child.wait().unwrap();
    assert_eq!(own, "HTTP/1.1 200 OK\r\n+OK\r\n");
    assert!(other.starts_with("HTTP/1.1 401 Unauthorized\r\n-NOAUTH"), "{other}");
}

#[test]
fn nothing_is_left_after_the_process_or_its_parent_is_killed() {
    let home = TempDir::new().unwrap();
    let abandoned = home.path().join("nodenomad-temporary-0");
    std::fs::create_dir(&abandoned).unwrap();
    std::fs::write(abandoned.join("disposable"), "").unwrap();
    let lines = [r#"exec "$0" up --temporary -o jsonl"#, r#""$0" up --temporary -o jsonl & wait"#];
    let clusters = lines.map(|line| start(&home, line));
    eventually(|| !abandoned.exists());
    for (left, (mut child, mut redis)) in [1, 0].into_iter().zip(clusters) {
        assert_eq!(entries(&home), left + 1, "the directory of a running cluster is kept");
        child.kill().unwrap();
        child.wait().unwrap();
        eventually(|| entries(&home) == left);
        assert!(!matches!(redis.read(&mut [0]), Ok(1)), "the node has closed its connections");
    }
}

#[test]
#[ignore = "slow"]
fn three_nodes_are_replicated_when_the_command_starts() {
    let home = TempDir::new().unwrap();
    let line = r#"exec "$0" up --temporary --nodes 3 --split-at d,h,m,t -- "$0" status -o json"#;
    let output = shell(&home, line).output().unwrap();
    let health: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(
        (health["nodes"].as_u64(), health["under_replicated"].as_u64()),
        (Some(3), Some(0)),
        "{output:?}"
    );
}
