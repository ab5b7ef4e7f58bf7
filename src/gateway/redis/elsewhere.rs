//! Whatever speaks Redis' protocol, as its client: a real Redis, to take its keys over, or a door, to measure it.
//!
//! Promises: what it answers is bounded, and a reply that makes no sense ends it. Does not: try again.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use nodenomad_model::key::VALUE_MAX_BYTES;

/// Keys asked for at once.
const PAGE: &str = "500";
/// How long it may take to answer.
const LIMIT: Duration = Duration::from_secs(30);
/// The largest part of a reply, in bytes: a value that is too large for us must be told from a fault.
const PART_MAX_BYTES: usize = 512 << 20;
/// The largest reply, in bytes.
const REPLY_MAX_BYTES: usize = PART_MAX_BYTES + (1 << 20);
/// Lists within lists.
const DEPTH_MAX: u32 = 4;
const LINE_MAX_BYTES: usize = 64 << 10;
const READ_BYTES: usize = 64 << 10;

/// Why it does not go on.
#[derive(Debug, thiserror::Error)]
pub enum ElsewhereError {
    #[error("the connection to it broke")]
    Io(#[from] io::Error),
    #[error("it did not answer within {} s", LIMIT.as_secs())]
    Silent,
    #[error("it answers: {0}")]
    Refused(String),
    #[error("what it answers is no Redis protocol")]
    NoProtocol,
}

/// A reply.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    Text(Bytes),
    Error(String),
    Number(i64),
    Nothing,
    List(Vec<Value>),
}

/// One connection.
pub struct Elsewhere {
    stream: Box<dyn Wire>,
    input: BytesMut,
}

/// With TLS or without.
trait Wire: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Wire for T {}

/// What a key holds there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    String {
        value: Bytes,
        ttl: Option<Duration>,
    },
    /// Something else than a string.
    Collection,
    /// It went meanwhile.
    Gone,
}

impl Elsewhere {
    /// Connects to `HOST:PORT`, with TLS if it is said how.
    pub async fn connect(address: &str, tls: Option<Arc<ClientConfig>>) -> Result<Elsewhere, ElsewhereError> {
        let connect = async {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            let Some(config) = tls else { return Ok::<Box<dyn Wire>, io::Error>(Box::new(stream)) };
            let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
            let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
            let name = name.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
            Ok(Box::new(TlsConnector::from(config).connect(name, stream).await?))
        };
        let stream = timeout(LIMIT, connect).await.map_err(|_| ElsewhereError::Silent)??;
        Ok(Elsewhere { stream, input: BytesMut::new() })
    }

    pub async fn sign_in(&mut self, user: &str, password: &str) -> Result<(), ElsewhereError> {
        self.ask(&["AUTH".into(), user.to_owned().into(), password.to_owned().into()]).await.map(drop)
    }

    pub async fn select(&mut self, database: u8) -> Result<(), ElsewhereError> {
        self.ask(&["SELECT".into(), database.to_string().into()]).await.map(drop)
    }

    /// How many keys it has.
    pub async fn count(&mut self) -> Result<u64, ElsewhereError> {
        match self.ask(&["DBSIZE".into()]).await? {
            Value::Number(count) => Ok(count.max(0) as u64),
            _ => Err(ElsewhereError::NoProtocol),
        }
    }

    /// Some keys, and where to go on; `0` is the beginning and the end.
    pub async fn scan(&mut self, cursor: Bytes) -> Result<(Bytes, Vec<Bytes>), ElsewhereError> {
        let reply = self.ask(&["SCAN".into(), cursor, "COUNT".into(), PAGE.into()]).await?;
        let Value::List(parts) = reply else { return Err(ElsewhereError::NoProtocol) };
        let [Value::Text(next), Value::List(keys)] = &parts[..] else {
            return Err(ElsewhereError::NoProtocol);
        };
        let key = |key: &Value| match key {
            Value::Text(key) => Ok(key.clone()),
            _ => Err(ElsewhereError::NoProtocol),
        };
        Ok((next.clone(), keys.iter().map(key).collect::<Result<_, _>>()?))
    }

    /// What these keys hold, in their order.
    pub async fn read(&mut self, keys: &[Bytes]) -> Result<Vec<Found>, ElsewhereError> {
        let mut bytes = Vec::new();
        for key in keys {
            write(&mut bytes, &["PTTL".into(), key.clone()]);
            write(&mut bytes, &["GET".into(), key.clone()]);
        }
        self.send(&bytes).await?;
        let mut found = Vec::with_capacity(keys.len());
        for _ in keys {
            let (ttl, value) = (self.reply().await?, self.reply().await?);
            found.push(match (ttl, value) {
                (Value::Number(-1), Value::Text(value)) => Found::String { value, ttl: None },
                (Value::Number(ms @ 1..), Value::Text(value)) => {
                    Found::String { value, ttl: Some(Duration::from_millis(ms as u64)) }
                }
                (_, Value::Error(error)) if error.starts_with("WRONGTYPE") => Found::Collection,
                (_, Value::Error(error)) => return Err(ElsewhereError::Refused(error)),
                _ => Found::Gone,
            });
        }
        Ok(found)
    }

    /// Gives a command, and takes its reply.
    pub async fn ask(&mut self, words: &[Bytes]) -> Result<Value, ElsewhereError> {
        let mut bytes = Vec::new();
        write(&mut bytes, words);
        self.send(&bytes).await?;
        match self.reply().await? {
            Value::Error(error) => Err(ElsewhereError::Refused(error)),
            value => Ok(value),
        }
    }

    /// Sends commands as [`write()`] has put them down. Each has a reply, which is to be taken in this order.
    pub async fn send(&mut self, commands: &[u8]) -> Result<(), ElsewhereError> {
        self.stream.write_all(commands).await?;
        Ok(self.stream.flush().await?)
    }

    /// The next reply, an error included.
    pub async fn reply(&mut self) -> Result<Value, ElsewhereError> {
        loop {
            if let Some(end) = end_of(&self.input, 0, DEPTH_MAX)? {
                return take(&mut self.input.split_to(end).freeze());
            }
            if self.input.len() > REPLY_MAX_BYTES {
                return Err(ElsewhereError::NoProtocol);
            }
            self.input.reserve(READ_BYTES);
            let read = timeout(LIMIT, self.stream.read_buf(&mut self.input));
            if read.await.map_err(|_| ElsewhereError::Silent)?? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
        }
    }
}

/// Puts a command down to be sent.
pub fn write(out: &mut Vec<u8>, words: &[Bytes]) {
    out.extend_from_slice(format!("*{}\r\n", words.len()).as_bytes());
    for word in words {
        out.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        out.extend_from_slice(word);
        out.extend_from_slice(b"\r\n");
    }
}

/// Where the line ends that begins at `at`, its kind, and its number if it has one.
fn line(input: &[u8], at: usize) -> Result<Option<(usize, u8, Option<i64>)>, ElsewhereError> {
    let Some(end) = input[at..].windows(2).take(LINE_MAX_BYTES).position(|pair| pair == b"\r\n") else {
        return if input.len() - at > LINE_MAX_BYTES { Err(ElsewhereError::NoProtocol) } else { Ok(None) };
    };
    let (kind, text) = input[at..at + end].split_first().ok_or(ElsewhereError::NoProtocol)?;
    let number = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    Ok(Some((at + end, *kind, number)))
}

/// Where the reply ends that begins at `at`; `None` if it is not all here. `depth`: how deep lists may be in it.
fn end_of(input: &[u8], at: usize, depth: u32) -> Result<Option<usize>, ElsewhereError> {
    let Some((end, kind, number)) = line(input, at)? else { return Ok(None) };
    let next = end + 2;
    let count =
        || number.and_then(|count| usize::try_from(count.max(0)).ok()).ok_or(ElsewhereError::NoProtocol);
    match kind {
        b'+' | b'-' | b':' => Ok(Some(next)),
        b'$' if number == Some(-1) => Ok(Some(next)),
        b'$' if count()? > PART_MAX_BYTES => Err(ElsewhereError::NoProtocol),
        b'$' => Ok(Some(next + count()? + 2).filter(|end| *end <= input.len())),
        b'*' if depth > 0 => {
            let mut at = next;
            for _ in 0..count()? {
                match end_of(input, at, depth - 1)? {
                    Some(end) => at = end,
                    None => return Ok(None),
                }
            }
            Ok(Some(at))
        }
        _ => Err(ElsewhereError::NoProtocol),
    }
}

/// Takes a reply from the front, which is whole.
fn take(input: &mut Bytes) -> Result<Value, ElsewhereError> {
    let (end, kind, number) = line(input, 0)?.ok_or(ElsewhereError::NoProtocol)?;
    let text = input.split_to(end).slice(1..);
    input.advance(2);
    Ok(match (kind, number) {
        (b'+', _) => Value::Text(text),
        (b'-', _) => Value::Error(String::from_utf8_lossy(&text).into_owned()),
        (b':', Some(number)) => Value::Number(number),
        (b'$', Some(length @ 0..)) => {
            let value = input.split_to(length as usize);
            input.advance(2);
            Value::Text(value)
        }
        (b'$' | b'*', Some(..0)) => Value::Nothing,
        (b'*', Some(count)) => Value::List((0..count).map(|_| take(input)).collect::<Result<_, _>>()?),
        _ => return Err(ElsewhereError::NoProtocol),
    })
}

/// Whether a key and its value can be taken over.
pub fn fits(key: &[u8], value: &[u8]) -> bool {
    let is_key = nodenomad_model::key::Key::from_name(key).is_ok_and(|key| !key.is_system());
    is_key && value.len() <= VALUE_MAX_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_is_taken_when_it_is_whole() {
        let whole = b"*2\r\n$1\r\n0\r\n*2\r\n$1\r\na\r\n$-1\r\n";
        for length in 0..whole.len() {
            assert!(end_of(&whole[..length], 0, 2).unwrap().is_none(), "{length}");
        }
        assert_eq!(end_of(&[&whole[..], b"+next"].concat(), 0, 2).unwrap(), Some(whole.len()));
        let text = |text: &'static str| Value::Text(Bytes::from_static(text.as_bytes()));
        let keys = Value::List(vec![text("a"), Value::Nothing]);
        assert_eq!(take(&mut Bytes::from_static(whole)).unwrap(), Value::List(vec![text("0"), keys]));
        for wrong in [&b"HTTP/1.1 400\r\n"[..], b"$x\r\n", b"*1\r\n*1\r\n*1\r\n"] {
            assert!(end_of(wrong, 0, 2).is_err(), "{}", wrong.escape_ascii());
        }
    }
}
