//! Runs the backend checks against real S3 servers.
//!
//! The SeaweedFS test needs `weed` in the path or in `NODENOMAD_WEED`. The moto test needs `moto_server` in
//! the path or in `NODENOMAD_MOTO_SERVER`. If the program is missing, the test prints a note and passes.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use super::server::SECRET_KEY;
use super::*;

/// How long a server may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const KEYS: &str = r#"{"identities": [{"name": "n", "credentials": [{"accessKey": "MARKED-KEY-ID",
    "secretKey": "MARKED-SECRET"}], "actions": ["Admin", "Read", "Write", "List"]}]}"#;

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

fn free_port() -> u16 {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
}

fn start(variable: &str, default_program: &str, args: &[String], dir: &Path) -> Option<Process> {
    let program = std::env::var(variable).unwrap_or_else(|_| default_program.to_owned());
    let mut command = Command::new(&program);
    let silent =
        command.args(args).current_dir(dir).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    match silent.spawn() {
        Ok(child) => Some(Process(child)),
        Err(error) => {
            eprintln!("skipped: {program}: {error}");
            None
        }
    }
}

/// Repeats an unsigned request until the server accepts it.
fn send_until_accepted(port: u16, request: &str) {
    let send = || {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
        let request =
            format!("{request} HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        response.starts_with("HTTP/1.1 20").then_some(())
    };
    let begin = Instant::now();
    while send().is_none() {
        assert!(begin.elapsed() < START_TIMEOUT, "the server on port {port} did not accept {request}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

async fn check_server(port: u16) {
    let open = |address: &str, secret_key: &'static str| {
        let endpoint = format!("http://127.0.0.1:{port}");
        Location::open_with(address, Exec::Threads, &environment(&endpoint, secret_key), DEFAULT_TIMEOUTS)
            .unwrap()
    };
    check_backend(&open("s3://bucket/some/prefix", SECRET_KEY)).await;
    let location = open("s3://bucket", SECRET_KEY);
    assert_eq!(names(&location, "some/prefix/a-b").await, ["some/prefix/a-b/c"]);
    let longest: Bytes =
        (0..FILE_MAX_BYTES as u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    location.put("longest", longest.clone()).await.unwrap();
    assert!(location.get("longest").await.unwrap() == longest);
    let error = open("s3://no-bucket", SECRET_KEY).get("x").await.unwrap_err();
    assert!(matches!(error, LocationError::Refused { .. }), "{error:?}");
}

#[tokio::test]
async fn seaweedfs_stores_files() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("s3.json"), KEYS).unwrap();
    let at = |name: &str| dir.path().join(name).display().to_string();
    let ports: Vec<u16> = (0..8).map(|_| free_port()).collect();
    let mut args: Vec<String> =
        ["server", "-s3", "-ip=127.0.0.1", "-master.telemetry=false", "-s3.port.iceberg=0"]
            .map(str::to_owned)
            .to_vec();
    let names = ["master.port", "volume.port", "filer.port", "s3.port"];
    args.extend(names.iter().zip(&ports).map(|(name, port)| format!("-{name}={port}")));
    args.extend(names.iter().zip(&ports[4..]).map(|(name, port)| format!("-{name}.grpc={port}")));
    args.push(format!("-dir={}", dir.path().display()));
    args.push(format!("-s3.config={}", at("s3.json")));
    args.push(format!("-s3.localSocket={}", at("s3.sock")));
    args.push(format!("-filer.localSocket={}", at("filer.sock")));
    let Some(_server) = start("NODENOMAD_WEED", "weed", &args, dir.path()) else { return };
    send_until_accepted(ports[2], "POST /buckets/bucket/");
    check_server(ports[3]).await;
    let endpoint = format!("http://127.0.0.1:{}", ports[3]);
    let variable = environment(&endpoint, "not-the-secret");
    let location = Location::open_with("s3://bucket", Exec::Threads, &variable, DEFAULT_TIMEOUTS).unwrap();
    let error = location.put("x", Bytes::new()).await.unwrap_err();
    assert!(matches!(error, LocationError::Refused { .. }), "{error:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn moto_stores_files() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let args = ["-H", "127.0.0.1", "-p", &port.to_string()].map(str::to_owned);
    let Some(_server) = start("NODENOMAD_MOTO_SERVER", "moto_server", &args, dir.path()) else { return };
    send_until_accepted(port, "PUT /bucket");
    check_server(port).await;
}
