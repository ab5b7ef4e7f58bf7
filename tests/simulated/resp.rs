//! RESP clients that talk to the Redis gateways of simulated nodes through in-memory pipes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use nodenomad_gateway::Host;
use nodenomad_redis::{GatewayOptions, RedisGateway};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::time::timeout;

use super::World;

/// Timeout for opening a connection and for a reply.
const LIMIT: Duration = Duration::from_secs(10);
/// The capacity of a pipe in each direction.
const PIPE_BYTES: usize = 64 << 10;

/// The Redis gateways of a simulation. A process gets its gateway when the first client connects to it.
pub struct RedisGateways {
    world: Rc<World>,
    options: GatewayOptions,
    /// Keyed by machine and process. A gateway dies with its process.
    open: RefCell<BTreeMap<(usize, u64), Weak<RedisGateway>>>,
}

/// A connection to a Redis gateway.
pub struct RespConnection {
    stream: DuplexStream,
    input: BytesMut,
}

/// A RESP reply.
#[derive(Clone, Debug, PartialEq)]
pub enum RespReply {
    Status(String),
    Error(String),
    Integer(i64),
    Bulk(Option<Bytes>),
    /// `None` is the reply to an aborted transaction.
    Array(Option<Vec<RespReply>>),
}

impl RedisGateways {
    pub fn new(world: &Rc<World>) -> Rc<RedisGateways> {
        RedisGateways::with_options(world, GatewayOptions::default())
    }

    pub fn with_options(world: &Rc<World>, options: GatewayOptions) -> Rc<RedisGateways> {
        Rc::new(RedisGateways { world: world.clone(), options, open: RefCell::default() })
    }

    /// Connects to the gateway of machine `n`. Returns `None` if the machine does not accept the connection.
    pub async fn connect(&self, n: usize) -> Option<RespConnection> {
        let machine = self.world.machine(n);
        if !machine.is_running() {
            return None;
        }
        let process = (n, machine.starts());
        let known = self.open.borrow().get(&process).and_then(Weak::upgrade);
        let (stream, other_end) = duplex(PIPE_BYTES);
        let (address, rng) = (machine.address.clone(), self.world.rng.fork());
        if known.is_none() {
            machine.start_upkeep(rng.clone());
        }
        let options = self.options.clone();
        let started = machine.spawn(|node| async move {
            let gateway = match known {
                Some(gateway) => gateway,
                None => {
                    RedisGateway::without_port(
                        Host::start(node.handle(address), None, rng.fork()),
                        options,
                        rng,
                    )
                    .await
                }
            };
            gateway.connect_in_memory(other_end);
            Arc::downgrade(&gateway)
        });
        let gateway = timeout(LIMIT, started).await.ok()?.ok()?;
        self.open.borrow_mut().insert(process, gateway);
        Some(RespConnection { stream, input: BytesMut::new() })
    }
}

impl RespConnection {
    /// Sends the commands as one pipeline and waits for all replies. Returns `None` if the connection closes
    /// or times out first.
    pub async fn pipeline(&mut self, commands: &[Vec<String>]) -> Option<Vec<RespReply>> {
        self.pipeline_with_timeout(LIMIT, commands).await
    }

    /// Like [`RespConnection::pipeline`], with the given timeout.
    pub async fn pipeline_with_timeout(
        &mut self,
        limit: Duration,
        commands: &[Vec<String>],
    ) -> Option<Vec<RespReply>> {
        let all = Vec::from_iter(commands.iter().flat_map(|args| encode(args)));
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

    /// Waits for a message. Returns `None` if the connection closes or times out first.
    pub async fn receive(&mut self) -> Option<RespReply> {
        timeout(LIMIT, self.reply()).await.ok().flatten()
    }

    async fn reply(&mut self) -> Option<RespReply> {
        loop {
            let mut rest = &self.input[..];
            if let Some(reply) = parse(&mut rest) {
                let length = self.input.len() - rest.len();
                self.input.advance(length);
                return Some(reply);
            }
            if self.stream.read_buf(&mut self.input).await.ok()? == 0 {
                return None;
            }
        }
    }
}

/// Encodes one command.
pub fn encode(args: &[String]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", args.len()).into_bytes();
    for arg in args {
        bytes.extend_from_slice(format!("${}\r\n{arg}\r\n", arg.len()).as_bytes());
    }
    bytes
}

/// Parses one reply. Returns `None` if the reply is incomplete.
pub fn parse(input: &mut &[u8]) -> Option<RespReply> {
    let end = input.windows(2).position(|pair| pair == b"\r\n")?;
    let line = std::str::from_utf8(&input[1..end]).expect("a line is text");
    let (kind, number) = (input[0], || line.parse::<i64>().expect("a number"));
    *input = &input[end + 2..];
    Some(match kind {
        b'+' => RespReply::Status(line.to_owned()),
        b'-' => RespReply::Error(line.to_owned()),
        b':' => RespReply::Integer(number()),
        b'$' if number() < 0 => RespReply::Bulk(None),
        b'$' => {
            let length = number() as usize;
            let bytes = input.get(..length + 2)?;
            *input = &input[length + 2..];
            RespReply::Bulk(Some(Bytes::copy_from_slice(&bytes[..length])))
        }
        b'*' if number() < 0 => RespReply::Array(None),
        b'*' => RespReply::Array(Some((0..number()).map(|_| parse(input)).collect::<Option<_>>()?)),
        other => panic!("a reply begins with {:?}", char::from(other)),
    })
}

/// Splits a command into its space-separated arguments.
pub fn split_args(command: &str) -> Vec<String> {
    command.split(' ').map(str::to_owned).collect()
}
