//! A real Redis, on a port of its own.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::Side;
use super::value::Value;

const LIMIT: Duration = Duration::from_secs(20);

pub struct Redis {
    /// `None`: somebody else has started it.
    child: Option<Child>,
    stream: TcpStream,
    input: Vec<u8>,
}

impl Redis {
    /// `None`: there is none.
    pub fn start() -> Option<Redis> {
        let program = std::env::var("NODENOMAD_REDIS_SERVER").unwrap_or_else(|_| "redis-server".to_owned());
        let port = free_port();
        let port_text = port.to_string();
        let mut command = Command::new(&program);
        command.args(["--port", &port_text, "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"]);
        let child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok()?;
        let mut redis = Redis::connect(port);
        redis.child = Some(child);
        Some(redis)
    }

    /// One that is running, or about to.
    pub fn connect(port: u16) -> Redis {
        let begin = Instant::now();
        let stream = loop {
            match TcpStream::connect(("127.0.0.1", port)) {
                Ok(stream) => break stream,
                Err(error) => assert!(begin.elapsed() < LIMIT, "nobody listens at {port}: {error}"),
            }
        };
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        stream.set_nodelay(true).unwrap();
        Redis { child: None, stream, input: Vec::new() }
    }
}

pub fn free_port() -> u16 {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
}

impl Side for Redis {
    fn clear(&mut self) {
        self.ask(&["FLUSHALL".to_owned()]);
    }

    fn ask(&mut self, words: &[String]) -> Value {
        let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
        for word in words {
            bytes.extend_from_slice(format!("${}\r\n{word}\r\n", word.len()).as_bytes());
        }
        self.stream.write_all(&bytes).unwrap();
        loop {
            if let Some((value, end)) = Value::read(&self.input, 0) {
                self.input.drain(..end);
                return value;
            }
            let mut more = [0; 1 << 16];
            let read = self.stream.read(&mut more).expect("a reply comes");
            assert!(read > 0, "it was closed");
            self.input.extend_from_slice(&more[..read]);
        }
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            _ = child.kill();
            _ = child.wait();
        }
    }
}
