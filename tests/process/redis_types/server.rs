//! A connection to a RESP server, which can be a real `redis-server` started on a free port.

use std::io::Write;
use std::net::TcpStream;
use std::process::Child;
use std::time::{Duration, Instant};

use super::Executor;
use super::value::Value;
use crate::support::{read_uninterrupted, spawn_redis_server, start_redis_server};

const TIMEOUT: Duration = Duration::from_secs(20);

pub struct RespServer {
    /// `None` if the server was started elsewhere.
    child: Option<Child>,
    pub port: u16,
    stream: TcpStream,
    input: Vec<u8>,
}

impl RespServer {
    /// Starts `redis-server`, or returns `None` if version 7.2 or later is not installed.
    pub fn start() -> Option<RespServer> {
        start_redis_server().map(RespServer::owning)
    }

    pub fn start_program(program: &str) -> RespServer {
        RespServer::owning(spawn_redis_server(program))
    }

    pub fn owning((child, port): (Child, u16)) -> RespServer {
        let mut redis = RespServer::connect(port);
        redis.child = Some(child);
        redis
    }

    /// Connects to a server that is running or starting.
    pub fn connect(port: u16) -> RespServer {
        let begin = Instant::now();
        let stream = loop {
            match TcpStream::connect(("127.0.0.1", port)) {
                Ok(stream) => break stream,
                Err(error) => assert!(begin.elapsed() < TIMEOUT, "cannot connect to port {port}: {error}"),
            }
        };
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.set_nodelay(true).unwrap();
        RespServer { child: None, port, stream, input: Vec::new() }
    }

    /// Allows for commands that take seconds even on an idle machine.
    pub fn wait_for_slow_replies(&self) {
        self.stream.set_read_timeout(Some(10 * TIMEOUT)).unwrap();
    }

    /// Executes a command given as space-separated arguments.
    pub fn request(&mut self, line: &str) -> Value {
        self.send_line(line);
        self.reply()
    }

    pub fn send_line(&mut self, line: &str) {
        self.send(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
    }

    fn send(&mut self, args: &[String]) {
        let mut bytes = format!("*{}\r\n", args.len()).into_bytes();
        for arg in args {
            bytes.extend_from_slice(format!("${}\r\n{arg}\r\n", arg.len()).as_bytes());
        }
        self.stream.write_all(&bytes).unwrap();
    }

    pub fn reply(&mut self) -> Value {
        loop {
            if let Some((value, end)) = Value::read(&self.input, 0) {
                self.input.drain(..end);
                return value;
            }
            let mut more = [0; 1 << 16];
            let read = read_uninterrupted(&mut self.stream, &mut more).expect("a reply arrives");
            assert!(read > 0, "the connection was closed");
            self.input.extend_from_slice(&more[..read]);
        }
    }
}

impl Executor for RespServer {
    fn clear(&mut self) {
        self.request("FLUSHALL");
    }

    fn execute(&mut self, args: &[String]) -> Value {
        self.send(args);
        self.reply()
    }
}

impl Drop for RespServer {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            _ = child.kill();
            _ = child.wait();
        }
    }
}
