//! Clients of the Redis door, which speak its protocol to the doors of simulated nodes through pipes in memory.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use nodenomad_gateway::Host;
use nodenomad_redis::Door;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::time::timeout;

use super::World;

/// How long a connection may take to begin, and a reply to come; then it is given up.
const LIMIT: Duration = Duration::from_secs(10);
/// What is on its way in one direction, at most.
const PIPE_BYTES: usize = 64 << 10;

/// The doors of a world's nodes: each process that somebody comes to has one.
pub struct Doors {
    world: Rc<World>,
    /// By machine and process. A door dies with its process.
    open: RefCell<BTreeMap<(usize, u64), Weak<Door>>>,
}

/// One connection.
pub struct Line {
    stream: DuplexStream,
    input: BytesMut,
}

/// A reply.
#[derive(Clone, Debug, PartialEq)]
pub enum Told {
    Status(String),
    Error(String),
    Integer(i64),
    Bulk(Option<Bytes>),
    /// `None`: a transaction that did not happen.
    Array(Option<Vec<Told>>),
}

impl Doors {
    pub fn new(world: &Rc<World>) -> Rc<Doors> {
        Rc::new(Doors { world: world.clone(), open: RefCell::default() })
    }

    /// Comes to the door of a machine. `None`: nobody opens.
    pub async fn come(&self, n: usize) -> Option<Line> {
        let machine = self.world.machine(n);
        if !machine.is_running() {
            return None;
        }
        let place = (n, machine.starts());
        let known = self.open.borrow().get(&place).and_then(Weak::upgrade);
        let (stream, other_end) = duplex(PIPE_BYTES);
        let (address, chance) = (machine.address.clone(), self.world.chance.fork());
        let begun = machine.spawn(|node| async move {
            let door = match known {
                Some(door) => door,
                None => {
                    Door::without_port(Host::start(node.handle(address), None, chance.fork()), chance).await
                }
            };
            door.admit(other_end);
            Arc::downgrade(&door)
        });
        let door = timeout(LIMIT, begun).await.ok()?.ok()?;
        self.open.borrow_mut().insert(place, door);
        Some(Line { stream, input: BytesMut::new() })
    }
}

impl Line {
    /// Sends commands in one go and waits for all replies. `None`: not all have come, and none will.
    pub async fn ask(&mut self, commands: &[Vec<String>]) -> Option<Vec<Told>> {
        self.ask_within(LIMIT, commands).await
    }

    /// The same, for as long as this.
    pub async fn ask_within(&mut self, limit: Duration, commands: &[Vec<String>]) -> Option<Vec<Told>> {
        let mut all = Vec::new();
        for words in commands {
            all.extend_from_slice(format!("*{}\r\n", words.len()).as_bytes());
            for word in words {
                all.extend_from_slice(format!("${}\r\n{word}\r\n", word.len()).as_bytes());
            }
        }
        let answered = async {
            self.stream.write_all(&all).await.ok()?;
            let mut replies = Vec::with_capacity(commands.len());
            while replies.len() < commands.len() {
                replies.push(self.reply().await?);
            }
            Some(replies)
        };
        timeout(limit, answered).await.ok().flatten()
    }

    async fn reply(&mut self) -> Option<Told> {
        loop {
            let mut rest = &self.input[..];
            if let Some(told) = parse(&mut rest) {
                let length = self.input.len() - rest.len();
                self.input.advance(length);
                return Some(told);
            }
            if self.stream.read_buf(&mut self.input).await.ok()? == 0 {
                return None;
            }
        }
    }
}

/// Takes one reply; `None` if it is not all there.
fn parse(input: &mut &[u8]) -> Option<Told> {
    let end = input.windows(2).position(|pair| pair == b"\r\n")?;
    let line = std::str::from_utf8(&input[1..end]).expect("a line is text");
    let (kind, number) = (input[0], || line.parse::<i64>().expect("a number"));
    *input = &input[end + 2..];
    Some(match kind {
        b'+' => Told::Status(line.to_owned()),
        b'-' => Told::Error(line.to_owned()),
        b':' => Told::Integer(number()),
        b'$' if number() < 0 => Told::Bulk(None),
        b'$' => {
            let length = number() as usize;
            let bytes = input.get(..length + 2)?;
            *input = &input[length + 2..];
            Told::Bulk(Some(Bytes::copy_from_slice(&bytes[..length])))
        }
        b'*' if number() < 0 => Told::Array(None),
        b'*' => Told::Array(Some((0..number()).map(|_| parse(input)).collect::<Option<_>>()?)),
        other => panic!("a reply begins with {:?}", char::from(other)),
    })
}

/// A command, written with blanks between its words.
pub fn words(command: &str) -> Vec<String> {
    command.split(' ').map(str::to_owned).collect()
}
