//! A minimal RESP client, used to import keys from a Redis server and to benchmark the gateway.
//!
//! The size of a reply is bounded, and a malformed reply is a fatal error. The client never retries.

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

pub use nodenomad_resp::request::encode_command;

/// The timeout for connecting, and for each read of a reply.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum size of a string in a reply, in bytes. It exceeds NodeNomad's value limit, so that an
/// oversized value can be distinguished from a protocol error.
const BULK_MAX_BYTES: usize = 512 << 20;
/// The maximum size of a reply, in bytes.
const REPLY_MAX_BYTES: usize = BULK_MAX_BYTES + (1 << 20);
/// The maximum nesting depth of arrays.
const DEPTH_MAX: u32 = 4;
const LINE_MAX_BYTES: usize = 64 << 10;
const READ_BYTES: usize = 64 << 10;

/// A failed request to a RESP server.
#[derive(Debug, thiserror::Error)]
pub enum RespClientError {
    #[error("the connection to the server failed")]
    Io(#[from] io::Error),
    #[error("the server did not respond within {} s", TIMEOUT.as_secs())]
    TimedOut,
    #[error("the server returned an error: {0}")]
    Refused(String),
    #[error("the server's reply is not valid Redis protocol")]
    InvalidReply,
}

/// A reply.
#[derive(Clone, Debug, PartialEq)]
pub enum RespValue {
    Text(Bytes),
    Error(String),
    Integer(i64),
    Nil,
    Array(Vec<RespValue>),
}

/// A connection to a RESP server.
pub struct RespClient {
    stream: Box<dyn AsyncStream>,
    input: BytesMut,
}

/// A TCP or TLS stream.
trait AsyncStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> AsyncStream for T {}

impl RespValue {
    /// The size of the strings in the reply.
    pub(super) fn bytes(&self) -> usize {
        match self {
            RespValue::Text(text) => text.len(),
            RespValue::Array(all) => all.iter().map(RespValue::bytes).sum(),
            _ => 0,
        }
    }

    pub(super) fn into_texts(self) -> Result<Vec<Bytes>, RespClientError> {
        let RespValue::Array(all) = self else { return Err(RespClientError::InvalidReply) };
        let text = |value| {
            if let RespValue::Text(text) = value { Ok(text) } else { Err(RespClientError::InvalidReply) }
        };
        all.into_iter().map(text).collect()
    }

    /// Parses a cursor with its page, or a stream ID with its fields.
    pub(super) fn into_text_and_list(self) -> Result<(Bytes, Vec<Bytes>), RespClientError> {
        let RespValue::Array(both) = self else { return Err(RespClientError::InvalidReply) };
        let Ok([RespValue::Text(text), list]) = <[RespValue; 2]>::try_from(both) else {
            return Err(RespClientError::InvalidReply);
        };
        Ok((text, list.into_texts()?))
    }
}

impl RespClient {
    /// Connects to `HOST:PORT`, using TLS if `tls` is given.
    pub async fn connect(
        address: &str,
        tls: Option<Arc<ClientConfig>>,
    ) -> Result<RespClient, RespClientError> {
        let connect = async {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            let Some(config) = tls else { return Ok::<Box<dyn AsyncStream>, io::Error>(Box::new(stream)) };
            let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
            let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
            let name = name.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
            Ok(Box::new(TlsConnector::from(config).connect(name, stream).await?))
        };
        let stream = timeout(TIMEOUT, connect).await.map_err(|_| RespClientError::TimedOut)??;
        Ok(RespClient { stream, input: BytesMut::new() })
    }

    pub async fn authenticate(&mut self, user: &str, password: &str) -> Result<(), RespClientError> {
        self.request(&["AUTH".into(), user.to_owned().into(), password.to_owned().into()]).await.map(drop)
    }

    /// Sends a command and waits for its reply.
    pub async fn request(&mut self, args: &[Bytes]) -> Result<RespValue, RespClientError> {
        let mut bytes = Vec::new();
        encode_command(&mut bytes, args);
        self.send(&bytes).await?;
        match self.reply().await? {
            RespValue::Error(error) => Err(RespClientError::Refused(error)),
            value => Ok(value),
        }
    }

    /// Sends commands that [`encode_command`] has encoded. The caller must then read one reply for each, in
    /// order.
    pub async fn send(&mut self, commands: &[u8]) -> Result<(), RespClientError> {
        self.stream.write_all(commands).await?;
        Ok(self.stream.flush().await?)
    }

    /// Reads the next reply. An error reply is returned as a value.
    pub async fn reply(&mut self) -> Result<RespValue, RespClientError> {
        loop {
            if let Some((reply, _)) = self.buffered_reply()? {
                return Ok(reply);
            }
            self.receive().await?;
        }
    }

    /// Returns the next reply and its encoded size, if it has arrived completely.
    pub(super) fn buffered_reply(&mut self) -> Result<Option<(RespValue, usize)>, RespClientError> {
        match reply_end(&self.input, 0, DEPTH_MAX)? {
            Some(end) => Ok(Some((parse_reply(&mut self.input.split_to(end).freeze())?, end))),
            None if self.input.len() > REPLY_MAX_BYTES => Err(RespClientError::InvalidReply),
            None => Ok(None),
        }
    }

    /// Waits for more input. This method is cancel-safe.
    pub(super) async fn receive(&mut self) -> Result<(), RespClientError> {
        self.input.reserve(READ_BYTES);
        let read = timeout(TIMEOUT, self.stream.read_buf(&mut self.input));
        if read.await.map_err(|_| RespClientError::TimedOut)?? == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        Ok(())
    }

    /// Reads one line. Skips the newlines with which a primary keeps a replica's connection alive.
    pub(super) async fn line(&mut self) -> Result<String, RespClientError> {
        loop {
            let newlines = self.input.iter().take_while(|byte| **byte == b'\n').count();
            self.input.advance(newlines);
            if let Some((end, ..)) = parse_line(&self.input, 0)? {
                return Ok(String::from_utf8_lossy(&self.input.split_to(end + 2)[..end]).into_owned());
            }
            self.receive().await?;
        }
    }

    /// Reads at least one byte, and at most `max_bytes`.
    pub(super) async fn chunk(&mut self, max_bytes: u64) -> Result<Bytes, RespClientError> {
        if self.input.is_empty() {
            self.receive().await?;
        }
        let bytes = max_bytes.min(self.input.len() as u64);
        Ok(self.input.split_to(bytes as usize).freeze())
    }
}

/// Parses the line that starts at `at`. Returns its end, its type byte, and its number if it has one.
fn parse_line(input: &[u8], at: usize) -> Result<Option<(usize, u8, Option<i64>)>, RespClientError> {
    let Some(end) = input[at..].windows(2).take(LINE_MAX_BYTES).position(|pair| pair == b"\r\n") else {
        return if input.len() - at > LINE_MAX_BYTES { Err(RespClientError::InvalidReply) } else { Ok(None) };
    };
    let (kind, text) = input[at..at + end].split_first().ok_or(RespClientError::InvalidReply)?;
    let number = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    Ok(Some((at + end, *kind, number)))
}

/// Finds the end of the reply that starts at `at`, or returns `None` if the reply is incomplete. `depth` is
/// the permitted nesting of arrays.
fn reply_end(input: &[u8], at: usize, depth: u32) -> Result<Option<usize>, RespClientError> {
    let Some((end, kind, number)) = parse_line(input, at)? else { return Ok(None) };
    let next = end + 2;
    let count =
        || number.and_then(|count| usize::try_from(count.max(0)).ok()).ok_or(RespClientError::InvalidReply);
    match kind {
        b'+' | b'-' | b':' => Ok(Some(next)),
        b'$' if number == Some(-1) => Ok(Some(next)),
        b'$' if count()? > BULK_MAX_BYTES => Err(RespClientError::InvalidReply),
        b'$' => Ok(Some(next + count()? + 2).filter(|end| *end <= input.len())),
        b'*' if depth > 0 => {
            let mut at = next;
            for _ in 0..count()? {
                match reply_end(input, at, depth - 1)? {
                    Some(end) => at = end,
                    None => return Ok(None),
                }
            }
            Ok(Some(at))
        }
        _ => Err(RespClientError::InvalidReply),
    }
}

/// Parses and consumes a complete reply at the start of `input`.
fn parse_reply(input: &mut Bytes) -> Result<RespValue, RespClientError> {
    let (end, kind, number) = parse_line(input, 0)?.ok_or(RespClientError::InvalidReply)?;
    let text = input.split_to(end).slice(1..);
    input.advance(2);
    Ok(match (kind, number) {
        (b'+', _) => RespValue::Text(text),
        (b'-', _) => RespValue::Error(String::from_utf8_lossy(&text).into_owned()),
        (b':', Some(number)) => RespValue::Integer(number),
        (b'$', Some(length @ 0..)) => {
            let value = input.split_to(length as usize);
            input.advance(2);
            RespValue::Text(value)
        }
        (b'$' | b'*', Some(..0)) => RespValue::Nil,
        (b'*', Some(count)) => {
            RespValue::Array((0..count).map(|_| parse_reply(input)).collect::<Result<_, _>>()?)
        }
        _ => return Err(RespClientError::InvalidReply),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_is_parsed_only_when_complete() {
        let complete = b"*2\r\n$1\r\n0\r\n*2\r\n$1\r\na\r\n$-1\r\n";
        for length in 0..complete.len() {
            assert!(reply_end(&complete[..length], 0, 2).unwrap().is_none(), "{length}");
        }
        assert_eq!(reply_end(&[&complete[..], b"+next"].concat(), 0, 2).unwrap(), Some(complete.len()));
        let text = |text: &'static str| RespValue::Text(Bytes::from_static(text.as_bytes()));
        let keys = RespValue::Array(vec![text("a"), RespValue::Nil]);
        assert_eq!(
            parse_reply(&mut Bytes::from_static(complete)).unwrap(),
            RespValue::Array(vec![text("0"), keys])
        );
        for invalid in [&b"HTTP/1.1 400\r\n"[..], b"$x\r\n", b"*1\r\n*1\r\n*1\r\n"] {
            assert!(reply_end(invalid, 0, 2).is_err(), "{}", invalid.escape_ascii());
        }
    }
}
